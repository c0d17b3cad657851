//! Checks that every table is in the catalog, which erasure and copying use, and in the manual.

use std::collections::BTreeSet;

use muster_protocol::limits::Limits;
use muster_test_postgres::Server;

use super::*;
use crate::Store;
use crate::sql::sqlite::SqliteConnection;
use crate::sql::{Sql, ready, transaction};

/// The tables that exist in only one database, and are not copied. The journal tables are compacted
/// before a copy, and cleared by an erasure. The other tables describe running nodes.
const ONLY_SQLITE: [&str; 2] = ["chunk_journal", "loads"];
const ONLY_POSTGRES: [&str; 7] = [
    "clocks",
    "loads",
    "cluster_members",
    "muster_schema",
    "stream_journal_rows",
    "stream_journals",
    "writes",
];

fn known(others: &[&str]) -> BTreeSet<String> {
    TABLES
        .iter()
        .map(|table| table.name)
        .chain(others.iter().copied())
        .map(String::from)
        .collect()
}

/// Creates one in-memory database with the tables of both of the embedded store's files.
fn embedded() -> SqliteConnection {
    let database = SqliteConnection::new(rusqlite::Connection::open_in_memory().unwrap());
    crate::sqlite::configure(&database.lock()).unwrap();
    crate::migrations::migrate_sqlite(&database).unwrap();
    database
        .lock()
        .pragma_update(None, "user_version", 0)
        .unwrap();
    crate::migrations::migrate_analytics(&database).unwrap();
    database
}

fn texts(database: &SqliteConnection, query: &str) -> BTreeSet<String> {
    ready(Sql::Sqlite(database).many(query, &[], |row| row.take()))
        .unwrap()
        .into_iter()
        .collect()
}

#[tokio::test]
async fn every_table_is_in_the_catalog_with_the_same_columns_in_both_databases() {
    let embedded = embedded();
    assert_eq!(
        texts(
            &embedded,
            "SELECT name FROM sqlite_schema WHERE type = 'table'"
        ),
        known(&ONLY_SQLITE)
    );

    let server = Server::start_without_fsync();
    let store = Store::postgres(&server.database("catalog"), None, &Limits::default())
        .await
        .unwrap();
    let listed = |query| {
        server
            .query("catalog", query)
            .lines()
            .map(String::from)
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(
        listed("SELECT tablename FROM pg_tables WHERE schemaname = 'public'"),
        known(&ONLY_POSTGRES)
    );
    let set_by_the_copy = ["message_seqs", "stream_epochs"].map(String::from).into();
    assert_eq!(
        listed("SELECT sequencename FROM pg_sequences WHERE sequencename <> 'writers'"),
        set_by_the_copy
    );
    let names = |columns: Vec<(String, String)>| {
        columns
            .into_iter()
            .map(|(name, _)| name)
            .collect::<Vec<_>>()
    };
    for CatalogTable { name, .. } in TABLES {
        let in_postgres = store
            .read(transaction!(|sql| sql.columns(name).await))
            .await
            .unwrap();
        assert_eq!(
            names(ready(Sql::Sqlite(&embedded).columns(name)).unwrap()),
            names(in_postgres),
            "{name}"
        );
    }
}

#[test]
fn a_table_comes_after_those_that_it_refers_to() {
    let embedded = embedded();
    for (at, CatalogTable { name, .. }) in TABLES.iter().enumerate() {
        for referred in texts(
            &embedded,
            &format!("SELECT \"table\" FROM pragma_foreign_key_list('{name}')"),
        ) {
            assert!(
                TABLES[..at].iter().any(|earlier| earlier.name == referred),
                "{name} refers to {referred}"
            );
        }
    }
}

#[test]
fn deleting_a_task_reads_no_whole_table() {
    for (table, rule) in erasure_rules() {
        let WithTask(condition, _) = rule else {
            continue;
        };
        let plan = crate::sqlite::tests::plan(&format!("DELETE FROM {table} WHERE {condition}"), 1);
        assert!(
            !plan
                .iter()
                .any(|step| step.starts_with("SCAN") && !step.contains("rarray")),
            "{table}: {plan:?}"
        );
    }
}

#[test]
fn the_manual_lists_every_table() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/data.md"))
        .unwrap();
    let rows: String = page
        .lines()
        .filter(|line| line.starts_with("| `"))
        .collect();

    for table in known(&ONLY_SQLITE).union(&known(&ONLY_POSTGRES)) {
        assert!(
            rows.contains(&format!("`{table}`")),
            "docs/data.md says nothing of {table}"
        );
    }
}
