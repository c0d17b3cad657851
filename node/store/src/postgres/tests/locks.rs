//! Tests that lock waits are short and do not block unrelated calls.

use super::*;
use crate::migrations::tests::migrate_beyond;
use crate::tables::streams::tickets;
use crate::types::StreamTicket;

#[tokio::test]
async fn a_migration_that_waits_for_a_long_reader_keeps_nobody_else_from_reading() {
    let server = Server::start_without_fsync();
    let store = &open(&server.database("read")).await;
    add_agent(store, 1, None).await;
    let is_locked = &AtomicBool::new(false);
    let waiting =
        "SELECT count(*) FROM pg_locks WHERE relation = 'credentials'::regclass AND NOT granted";
    let is_migration_waiting = || server.query("read", waiting) != "0";

    // Lock the table as a backup would, until another call has overtaken the waiting migration.
    let reading = pool(store).run_once(|c| async move {
        c.batch("BEGIN; SET LOCAL idle_in_transaction_session_timeout = 0")
            .await?;
        c.batch("LOCK TABLE credentials IN ACCESS SHARE MODE")
            .await?;
        is_locked.store(true, Ordering::SeqCst);
        until("the migration waits for the table", is_migration_waiting).await;
        let caller = store.caller_by_hash(hash(1)).await;
        assert!(caller.is_ok(), "{caller:?}");
        c.batch("COMMIT").await
    });

    let next = "ALTER TABLE credentials ADD COLUMN colour text";
    let migrating = async {
        until("the table is locked", || is_locked.load(Ordering::SeqCst)).await;
        pool(store)
            .run_once(|c| async move { migrate_beyond(&Sql::Postgres(&c), next).await })
            .await
    };
    assert_eq!(tokio::join!(reading, migrating), (Ok(()), Ok(())));
    assert_eq!(
        server.query("read", "SELECT count(*) - count(colour) FROM credentials"),
        "1"
    );
    store.close().await;
}

#[tokio::test]
async fn making_a_ticket_keeps_nobody_from_using_another_of_its_owner() {
    let server = Server::start_without_fsync();
    let store = &open(&server.database("tickets")).await;
    let ticket = |n| StreamTicket {
        end_user: None,
        hash: hash(n),
        task: TaskId::new(at(0), entropy(n)),
        issuer_hash: hash(100),
        owner: CredentialOwner::Agent(agent(1, None).id),
        agent: None,
        is_used: false,
        expires_at: at(10_000),
    };

    let first = &ticket(1);
    let second = &ticket(2);
    store
        .create_stream_ticket(first.clone(), 10, at(0))
        .await
        .unwrap();

    let both = pool(store).write(|c| async move {
        tickets::create(&Sql::Postgres(&c), second, 10, at(1)).await?;
        Ok(store
            .use_stream_ticket(first.hash, first.task, at(1), at(100))
            .await)
    });
    assert_eq!(
        both.await,
        Ok(Ok(first.clone())),
        "while the other is not even committed"
    );
    store.close().await;
}
