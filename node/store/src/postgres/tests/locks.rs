//! Tests that lock waits are short and do not block unrelated calls.

use muster_actors::ports::store::{StreamTicket, StreamTicketStore};

use super::*;
use crate::migrations::tests::migrate_beyond;
use crate::tables::stream_tickets;

#[tokio::test]
async fn a_migration_that_waits_for_a_long_reader_keeps_nobody_else_from_reading() {
    let server = Server::start();
    let store = &open(&server.database("read")).await;
    add_agent(store, 1, None).await;
    let (is_read, is_migrated) = (&AtomicBool::new(false), &AtomicBool::new(false));
    // As a backup does, for longer than a statement of a node may wait.
    let reading = pool(store).once(|c| async move {
        c.batch("BEGIN; SET LOCAL statement_timeout = 0; LOCK TABLE credentials IN ACCESS SHARE MODE")
            .await?;
        c.count("SELECT 1::bigint FROM pg_sleep(8)", &[]).await?;
        is_read.store(true, Ordering::SeqCst);
        c.batch("COMMIT").await
    });
    let next = "ALTER TABLE credentials ADD COLUMN colour text";
    let migrating = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let migrated =
            pool(store).once(|c| async move { migrate_beyond(&Sql::Postgres(&c), next).await }).await;
        is_migrated.store(true, Ordering::SeqCst);
        (migrated, is_read.load(Ordering::SeqCst))
    };
    let calling = async {
        let begun = monotonic_ms();
        while !is_migrated.load(Ordering::SeqCst) {
            let caller = store.caller_by_hash(hash(1)).await;
            assert!(caller.is_ok(), "{caller:?} after {} ms", monotonic_ms() - begun);
            assert!(monotonic_ms() - begun < 60_000, "it is migrated when the reader is done");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let (read, migrated, ()) = tokio::join!(reading, migrating, calling);
    assert_eq!((read, migrated), (Ok(()), (Ok(()), true)));
    assert_eq!(server.query("read", "SELECT count(*) - count(colour) FROM credentials"), "1");
    store.close().await;
}

#[tokio::test]
async fn making_a_ticket_keeps_nobody_from_using_another_of_its_owner() {
    let server = Server::start();
    let store = &SqlStore::postgres(&server.database("tickets"), None, &impatient()).await.unwrap();
    let ticket = |n| StreamTicket {
        end_user: None,
        hash: hash(n),
        task: TaskId::new(at(0), entropy(n)),
        maker: hash(100),
        owner: Owner::Agent(agent(1, None).id),
        agent: None,
        is_used: false,
        expires_at: at(10_000),
    };
    let (first, second) = (&ticket(1), &ticket(2));
    store.create_stream_ticket(first.clone(), 10, at(0)).await.unwrap();
    let both = pool(store).write(|c| async move {
        stream_tickets::create(&Sql::Postgres(&c), second, 10, at(1)).await?;
        Ok(store.use_stream_ticket(first.hash, first.task, at(1), at(100)).await)
    });
    assert_eq!(both.await, Ok(Ok(first.clone())), "while the other is not even committed");
    store.close().await;
}
