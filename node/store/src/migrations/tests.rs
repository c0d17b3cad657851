//! Tests the order of the migrations, and what they do to rows, mostly on SQLite.

use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Limits;
use muster_protocol::tasks::lifecycle::state::{ClaimLiveness, JobClaim, JobPhase, JobState};
use muster_protocol::tasks::record::queue_record::{HandoffStage, QueueRecord};
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_test_postgres::Server;

use super::runner::run;
use super::*;
use crate::Store;
use crate::conformance::{self, agent};
use crate::postgres::PostgresSettings;
use crate::postgres::direct::with_connection;
use crate::sql::transaction;
use crate::sqlite::upgrade::without_table_checks;
use crate::sqlite::{configure, folder, vacuum};
use crate::tables::tasks::flags;

/// The version of both databases in release 0.2.0.
const VERSION_OF_0_2: usize = 67;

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

/// The tasks of [`store_direct_tasks`], oldest first.
#[derive(Clone, Copy)]
enum OldTask {
    Pending = 1,
    Running,
    Offered,
    Accepted,
    /// A handoff that was offered to another agent than its provider.
    Reassigned,
    /// The only task whose provider has handlers.
    ForWorkers,
}

impl OldTask {
    const ALL: [Self; 6] = [
        Self::Pending,
        Self::Running,
        Self::Offered,
        Self::Accepted,
        Self::Reassigned,
        Self::ForWorkers,
    ];

    fn task(self) -> Task {
        let provider = match self {
            Self::ForWorkers => agent(3, None),
            _ => agent(2, None),
        };
        conformance::task(self as u8, &agent(1, None), &provider)
    }

    /// Returns the record and the queue state that the task must have after the upgrade.
    fn expected(self) -> (Box<QueueRecord>, JobState) {
        let task = self.task();
        let mut record = QueueRecord::for_named_provider(task.provider, task.created_at, None);
        record.options.policy.may_run_unclaimed = !matches!(self, Self::ForWorkers);
        let mut state = JobState::new(record.options.policy, JobPhase::Queued);

        match self {
            Self::Pending | Self::Reassigned | Self::ForWorkers => {}
            Self::Offered => record.handoff = Some(HandoffStage::Offered),
            Self::Accepted => record.handoff = Some(HandoffStage::Accepted),
            Self::Running => {
                record.attempt = 1;
                record.unclaimed_attempt = Some(1);
                record.has_unlimited_claim = true;
                record.has_plain_chunk_keys = true;
                record.recent_workers.push(task.provider);

                let liveness = ClaimLiveness::Unlimited;
                state.phase = JobPhase::Claimed;
                state.attempt = 1;
                state.claim = Some(JobClaim::new(
                    task.provider,
                    None,
                    liveness,
                    task.created_at,
                ));
            }
        }
        (record, state)
    }
}

/// Makes an empty database a store of release 0.2.0 with open direct tasks.
async fn store_direct_tasks(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    let steps = store_steps(sql.dialect());
    Box::pin(run(sql, &steps[..VERSION_OF_0_2])).await?;

    let insert =
        "INSERT INTO agents (id, name, did, handlers, capabilities, pricing_model, base_price,
            protocol_versions, metadata, status, reputation, created_at, updated_at)
        VALUES (?1, 'agent', ?2, ?3, '[]', 'fixed', 0, '[]', '{}', 'active', 0, 1, 1)";
    for (n, handlers) in [(1, None), (2, Some("{}")), (3, Some(r#"{"code":{}}"#))] {
        let row = values![agent(n, None).id, format!("did:x:{n}"), handlers];
        sql.execute(insert, &row).await?;
    }

    let insert = "INSERT INTO tasks (id, status, client, provider, capability, input, created_at, updated_at)
        VALUES (?1, ?2, ?3, ?4, 'code', '{}', ?5, ?5)";
    for old in OldTask::ALL {
        let task = old.task();
        let status = match old {
            OldTask::Running => "in_progress",
            _ => "pending",
        };
        let row = values![task.id, status, task.client, task.provider, task.created_at];
        sql.execute(insert, &row).await?;
    }

    let insert = "INSERT INTO handoffs (message, task, from_agent, to_agent, required_capabilities, created_at, accepted_at)
        VALUES (?1, ?1, ?2, ?3, '[]', 1, ?4)";
    for (old, recipient, accepted_at) in [
        (OldTask::Offered, 2, None),
        (OldTask::Accepted, 2, Some(2_i64)),
        (OldTask::Reassigned, 3, None),
    ] {
        let task = old.task();
        let recipient = agent(recipient, None).id;
        let row = values![task.id, task.client, recipient, accepted_at];
        sql.execute(insert, &row).await?;
    }
    Ok(())
}

async fn count_of(store: &Store, rows: &str) -> u64 {
    let query = format!("SELECT count(*) FROM {rows}");
    let counting = store.read(transaction!(|sql| sql.count(&query, &[]).await));
    counting.await.unwrap()
}

async fn check_upgraded_tasks(store: &Store) {
    for old in OldTask::ALL {
        let id = old.task().id;
        let (record, state) = old.expected();
        assert_eq!(store.task(id).await.unwrap().queue, record);
        assert_eq!(store.job_state(id).await.unwrap(), Some(state));

        let stored_flags = store.read(transaction!(|sql| {
            let query = "SELECT flags FROM tasks WHERE id = ?1";
            sql.one(query, &values![id], |row| row.take::<i64>()).await
        }));
        assert_eq!(stored_flags.await.unwrap(), flags::of(&record));
    }

    // A new task joins the older ones in their lane and their fairness group, and waits behind them.
    let provider = agent(2, None);
    let new = conformance::task(9, &agent(1, None), &provider);
    let new_id = new.id;
    store.create_task(new, None).await.unwrap();
    let groups = "(SELECT DISTINCT lane, owner, party, priority FROM work) kinds";
    assert_eq!(count_of(store, groups).await, 2, "one for each provider");

    let lane = provider.id;
    let waiting = store.read(transaction!(|sql| {
        let query = "SELECT id FROM work WHERE lane = ?1 AND turn IS NOT NULL ORDER BY turn, id";
        sql.many(query, &values![lane], |row| row.take::<TaskId>())
            .await
    }));
    let mut expected = [
        OldTask::Pending,
        OldTask::Offered,
        OldTask::Accepted,
        OldTask::Reassigned,
    ]
    .map(|old| old.task().id)
    .to_vec();
    expected.push(new_id);
    assert_eq!(waiting.await.unwrap(), expected);

    for old in OldTask::ALL {
        let id = old.task().id;
        conformance::cancel_task(store, id, 100).await;
        assert_eq!(store.task(id).await.unwrap().status, TaskStatus::Cancelled);
        assert_eq!(store.job_state(id).await.unwrap(), None);
    }
}

#[tokio::test]
async fn open_direct_tasks_get_a_record_and_a_queue_entry_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let connection = Connection::open(directory.path().join(folder::STORE_FILE)).unwrap();
    vacuum::configure(&connection).unwrap();
    configure(&connection).unwrap();
    let database = SqliteConnection::new(connection);
    ready(store_direct_tasks(&Sql::Sqlite(&database))).unwrap();
    drop(database);

    let store = Store::embedded(directory.path(), &Limits::default()).unwrap();
    Box::pin(check_upgraded_tasks(&store)).await;
    store.close().await;
}

#[tokio::test]
async fn open_direct_tasks_get_a_record_a_queue_entry_and_a_stream_on_postgres() {
    let server = Server::start_without_fsync();
    let url = server.database("direct");
    let settings = PostgresSettings {
        url: &url,
        ..PostgresSettings::default()
    };
    let fill = async |sql: Sql<'_>, _: Option<&str>| store_direct_tasks(&sql).await;
    Box::pin(with_connection(&settings, fill)).await.unwrap();

    let limits = Limits::default();
    let opening = Box::pin(Store::postgres(&url, None, &limits));
    let store = opening.await.unwrap();
    let with_stream = "tasks JOIN streams ON task = id WHERE has_chunks";
    assert_eq!(count_of(&store, with_stream).await, 6);
    Box::pin(check_upgraded_tasks(&store)).await;
    store.close().await;
}
