//! Tests the order of the migrations, and what they do to rows, on SQLite.

use super::runner::run;
use super::*;
use crate::sqlite::configure;
use crate::sqlite::upgrade::without_table_checks;

/// Brings a database to the newest of all steps and one more.
pub async fn migrate_beyond(sql: &Sql<'_>, next: &'static str) -> Result<(), SqlFailure> {
    let mut steps = store_steps(sql.dialect());
    steps.push(step_after(&steps, Action::Sql(next), false));
    run(sql, &steps).await
}

fn step_after(steps: &[Step], action: Action, stops_older_nodes: bool) -> Step {
    let migration = Migration {
        name: "next",
        stops_older_nodes,
        sqlite: Some(action),
        postgres: Some(action),
    };
    Step {
        number: STORE_MIGRATIONS.len() + 1,
        version: steps.len() + 1,
        migration: Box::leak(Box::new(migration)),
        action,
    }
}

fn in_memory() -> SqliteConnection {
    let connection = Connection::open_in_memory().unwrap();
    configure(&connection).unwrap();
    SqliteConnection::new(connection)
}

#[test]
fn migrating_twice_changes_nothing_and_a_newer_database_without_a_record_is_refused() {
    let database = in_memory();
    migrate_sqlite(&database).unwrap();
    migrate_sqlite(&database).unwrap();
    database
        .lock()
        .pragma_update(None, "user_version", newest_version(Dialect::Sqlite) + 1)
        .unwrap();
    migrate_sqlite(&database).unwrap();
    database.lock().execute_batch("DELETE FROM meta").unwrap();
    let error = migrate_sqlite(&database).unwrap_err();
    assert!(error.to_string().contains("Use a newer release"), "{error}");
}

#[test]
fn adding_a_column_reads_no_rows() {
    let mut database = in_memory();
    // Reading this row would fail the migration.
    let invalid =
        "CREATE TABLE t (a INTEGER CHECK (a > 0)) STRICT; PRAGMA ignore_check_constraints = ON;
            INSERT INTO t VALUES (0); PRAGMA ignore_check_constraints = OFF";
    database.lock().execute_batch(invalid).unwrap();
    without_table_checks(&mut database, |database| {
        ready(
            Sql::Sqlite(database).execute_batch("ALTER TABLE t ADD COLUMN b INTEGER CHECK (b > 0)"),
        )
    })
    .unwrap();

    assert!(
        database
            .lock()
            .execute_batch("ALTER TABLE t ADD COLUMN c INTEGER CHECK (c > 0)")
            .is_err()
    );
}

#[test]
fn what_was_released_has_the_versions_it_had() {
    let released = |dialect, version: usize, table: &str| {
        let steps = store_steps(dialect);
        assert!(
            steps[version - 1].sql().contains(table),
            "{dialect:?} {version}"
        );
    };
    released(Dialect::Sqlite, 14, "deliveries_by_part");
    released(Dialect::Postgres, 12, "deliveries_by_part");
    released(Dialect::Sqlite, 30, "work_groups_by_use");
    released(Dialect::Postgres, 28, "work_groups_by_use");
    released(Dialect::Sqlite, 55, "CREATE TABLE cleanups");
    released(Dialect::Postgres, 54, "CREATE TABLE cleanups");
    released(Dialect::Sqlite, 67, "ALTER TABLE apps ADD COLUMN lost_at");
    released(Dialect::Postgres, 67, "ALTER TABLE apps ADD COLUMN lost_at");
}

#[test]
fn tables_that_are_replaced_keep_their_columns_indexes_triggers_and_references() {
    let database = in_memory();
    let all = store_steps(Dialect::Sqlite);
    let step = all
        .iter()
        .position(|step| step.sql().contains("new_tasks"))
        .unwrap();

    let shape = "SELECT type || name FROM sqlite_schema WHERE sql IS NOT NULL
            UNION SELECT t.name || c.name || c.type || c.\"notnull\" || coalesce(c.dflt_value, '')
                FROM sqlite_schema t, pragma_table_info(t.name) c
            UNION SELECT t.name || k.\"from\" || k.\"table\" FROM sqlite_schema t, pragma_foreign_key_list(t.name) k
            UNION SELECT 'checked' || foreign_keys FROM pragma_foreign_keys";
    let shape_at = |version: usize| -> Vec<String> {
        let sql = Sql::Sqlite(&database);
        ready(run(&sql, &all[..version])).unwrap();
        ready(sql.many(shape, &[], |row| row.take())).unwrap()
    };
    let before = shape_at(step);
    assert!(before.contains(&"checked1".into()));
    assert_eq!(shape_at(step + 1), before);
}

#[test]
fn hirings_of_before_have_the_state_of_their_task() {
    let database = in_memory();
    let all = store_steps(Dialect::Sqlite);
    ready(run(&Sql::Sqlite(&database), &all[..12])).unwrap();
    let rows = "PRAGMA foreign_keys = OFF;
            INSERT INTO tasks (id, status, client, provider, capability, input, hiring, created_at, updated_at)
            VALUES (zeroblob(16), 'failed', x'01', x'02', 'code', '{}', x'03', 1, 1);
            INSERT INTO hirings (id, client, agent, agent_did, task, created_at, updated_at)
            VALUES (x'03', x'01', x'02', 'did', zeroblob(16), 1, 1);";
    database.lock().execute_batch(rows).unwrap();
    migrate_sqlite(&database).unwrap();

    let status = || -> String {
        database
            .lock()
            .query_row("SELECT status FROM hirings", [], |row| row.get(0))
            .unwrap()
    };
    assert_eq!(status(), "failed");
    database
        .lock()
        .execute("UPDATE tasks SET status = 'cancelled'", [])
        .unwrap();
    assert_eq!(status(), "cancelled", "whoever changes the task");
}

/// Migrates a store that had these rows before the migration `name`, and returns a query's results.
fn texts_after_migration(name: &str, rows: &str, query: &str) -> Vec<String> {
    let database = in_memory();
    let sql = Sql::Sqlite(&database);
    let all = store_steps(Dialect::Sqlite);
    let position = all.iter().position(|step| step.migration.name == name);
    ready(run(&sql, &all[..position.unwrap()])).unwrap();

    database.lock().execute_batch(rows).unwrap();
    ready(run(&sql, &all)).unwrap();
    ready(sql.many(query, &[], |row| row.take())).unwrap()
}

#[test]
fn a_limit_counter_keeps_its_newest_state_from_either_table() {
    let rows = "INSERT INTO allowances (id, owner, state) VALUES (x'01', x'09', 'only'), (x'02', x'09', 'stale');
        INSERT INTO allowance_versions (id, version, owner, claims, state) VALUES (x'02', 7, x'09', 3, 'newest')";
    let query =
        "SELECT state || ' ' || coalesce(claims, 'uncounted') FROM allowance_versions ORDER BY id";
    assert_eq!(
        texts_after_migration("82_single_layouts", rows, query),
        ["only uncounted", "newest 3"]
    );
}

#[test]
fn a_hosted_class_keeps_its_access_and_its_project() {
    let rows = r#"INSERT INTO hosted_classes (class, owner, needs_credential, project) VALUES
        ('open', x'01', 0, '["shop","location: /a","location: /b"]'), ('vault', x'01', 1, '["shop"]')"#;
    let query = "SELECT is_public_by_default || ' ' || project FROM hosted_classes ORDER BY class";
    assert_eq!(
        texts_after_migration("87_class_packages", rows, query),
        [r#"1 ["shop"]"#, r#"0 ["shop"]"#]
    );
}

#[test]
fn every_capability_gets_its_folded_name_and_its_price() {
    let rows = r#"WITH new (name, handlers, capabilities) AS (VALUES
            ('damaged', '{', '["Draw"]'),
            ('plain', NULL, '["Draw"]'),
            ('priced', '{"ätzen": {"price": "2"}, "carve": {"metered": true}}', '["Ätzen", "Carve", "Draw"]'))
        INSERT INTO agents (id, name, did, capabilities, handlers, pricing_model, base_price, protocol_versions,
            metadata, status, reputation, created_at, updated_at)
        SELECT randomblob(16), name, name, capabilities, handlers, 'fixed', 5, '[]', '{}', 'active', 0, 1, 1 FROM new;
        INSERT INTO agent_capabilities (capability, agent) SELECT value, a.id FROM agents a, json_each(a.capabilities)"#;
    let query = "SELECT name || ' ' || folded || ' ' || coalesce(price, 'unknown')
        FROM agents JOIN agent_capabilities ON agent = id ORDER BY name, folded";
    assert_eq!(
        texts_after_migration("capability_index", rows, query),
        [
            "damaged draw unknown",
            "plain draw 5",
            "priced carve -1",
            "priced draw 5",
            "priced ätzen 2000000"
        ]
    );
}
