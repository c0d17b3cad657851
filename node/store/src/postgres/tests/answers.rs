//! Tests that a hung server is abandoned and a slow one is not.

use std::collections::BTreeSet;

use tokio::sync::watch;

use super::*;

/// Has four connections at rest.
async fn four_connections(store: &SqlStore) {
    let sleep = async || {
        let sql = "SELECT 1::bigint FROM pg_sleep(0.3)";
        pool(store).read(|c| async move { c.count(sql, &[]).await }).await
    };
    assert_eq!(tokio::join!(sleep(), sleep(), sleep(), sleep()), (Ok(1), Ok(1), Ok(1), Ok(1)));
}

/// Each wait is shorter than a statement may take, and all together are longer than a call.
async fn wait_thrice(c: pool::Connection) -> Result<(), pool::Failure> {
    for _ in 0..3 {
        c.count("SELECT 1::bigint FROM pg_sleep(0.8)", &[]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_call_that_waits_several_times_costs_no_other_connection() {
    let server = Server::start();
    let store = SqlStore::postgres(&server.database("slow"), None, &impatient()).await.unwrap();
    store.create_user(user(1)).await.unwrap();
    Box::pin(four_connections(&store)).await;
    let open = || -> BTreeSet<String> {
        let sql = "SELECT pid FROM pg_stat_activity WHERE application_name = 'muster'";
        server.query("slow", sql).lines().map(str::to_owned).collect()
    };
    let before = open();
    assert!(before.len() >= 4, "{before:?}");
    let read = pool(&store).read(wait_thrice).await;
    assert!(matches!(read, Err(StoreError::Unavailable(_))), "{read:?}");
    let tries = AtomicU64::new(0);
    let tries = &tries;
    let written = pool(&store).write(|c| async move {
        if tries.fetch_add(1, Ordering::Relaxed) == 0 {
            c.batch("DO $$ BEGIN RAISE EXCEPTION 'x' USING ERRCODE = '40001'; END $$").await?;
        }
        wait_thrice(c).await
    });
    let written = written.await;
    assert!(matches!(written, Err(StoreError::Unavailable(_))), "{written:?}");
    assert_eq!(store.user(user(1).id).await, Ok(user(1)));
    tokio::time::sleep(Duration::from_millis(1_000)).await;
    let kept = open().intersection(&before).count();
    assert!(
        kept >= before.len() - 2,
        "only {kept} of {} are left, not all but those of the two calls",
        before.len()
    );
    store.close().await;
}

/// A proxy to a server. On a signal its open connections fall silent; later connections still reach the server.
async fn way_to(server: &Server) -> (u16, watch::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, server_port) = (listener.local_addr().unwrap().port(), server.port);
    let (silence, told) = watch::channel(());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut told = told.clone();
            told.mark_unchanged();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", server_port)).await.unwrap();
                tokio::select! {
                    _ended = tokio::io::copy_bidirectional(&mut client, &mut server) => return,
                    Ok(()) = told.changed() => {}
                }
                tokio::time::sleep(Duration::from_secs(60)).await;
            });
        }
    });
    (port, silence)
}

#[tokio::test]
async fn connections_to_a_server_that_hangs_are_made_anew_in_the_same_call() {
    let server = Server::start();
    let (port, silence) = way_to(&server).await;
    let url = server.database("silent").replace(&format!(":{}/", server.port), &format!(":{port}/"));
    let limits = Limits { store_call_timeout_ms: 8_000, ..impatient() };
    let store = SqlStore::postgres(&url, None, &limits).await.unwrap();
    for (n, writes) in [(1, false), (2, true)] {
        store.create_user(user(n)).await.unwrap();
        Box::pin(four_connections(&store)).await;
        silence.send(()).unwrap();
        let begun = monotonic_ms();
        if writes {
            assert_eq!(store.create_user(user(n + 10)).await, Ok(()));
        } else {
            assert_eq!(store.user(user(n).id).await, Ok(user(n)));
        }
        let first_ms = monotonic_ms() - begun;
        assert!(first_ms >= limits.store_statement_timeout_ms, "a server may take this long: {first_ms} ms");
        // Had they found another silent connection, these would have taken as long again, each.
        let begun = monotonic_ms();
        for _ in 0..3 {
            assert_eq!(store.user(user(n).id).await, Ok(user(n)));
        }
        assert!(monotonic_ms() - begun < 1_500, "the others are let go of, too");
    }
    store.close().await;
}
