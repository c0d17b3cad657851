//! Tests that a hung server is abandoned and a slow one is not.

use std::collections::BTreeSet;

use tokio::sync::watch;

use super::*;

/// Makes the store's pool open four connections, and leaves them idle.
async fn four_connections(store: &Store) {
    let borrowed = &AtomicUsize::new(0);
    let borrow = |_| {
        pool(store).read(|connection| async move {
            borrowed.fetch_add(1, Ordering::Relaxed);
            until("four are borrowed", || {
                borrowed.load(Ordering::Relaxed) >= 4
            })
            .await;
            connection.batch("SELECT 1").await
        })
    };

    assert_eq!(
        join_all((0..4).map(borrow)).await,
        [Ok(()), Ok(()), Ok(()), Ok(())]
    );
}

/// Runs many short sleeps. Each is far below the statement timeout, but together they far exceed
/// the call timeout.
async fn wait_often(c: pool::PooledConnection) -> Result<(), pool::SqlFailure> {
    for _ in 0..400 {
        c.count("SELECT 1::bigint FROM pg_sleep(0.05)", &[]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_call_that_waits_several_times_costs_no_other_connection() {
    let server = Server::start_without_fsync();
    let store = Store::postgres(&server.database("slow"), None, &impatient())
        .await
        .unwrap();
    store.create_user(user(1)).await.unwrap();
    Box::pin(four_connections(&store)).await;

    let open = || -> BTreeSet<String> {
        let sql = "SELECT pid FROM pg_stat_activity WHERE application_name = 'muster'";
        server
            .query("slow", sql)
            .lines()
            .map(str::to_owned)
            .collect()
    };
    let before = open();
    assert!(before.len() >= 4, "{before:?}");

    let read = pool(&store).read(wait_often).await;
    assert!(matches!(read, Err(StoreError::Unavailable(_))), "{read:?}");
    let tries = AtomicU64::new(0);
    let tries = &tries;
    let written = pool(&store).write(|c| async move {
        if tries.fetch_add(1, Ordering::Relaxed) == 0 {
            c.batch("DO $$ BEGIN RAISE EXCEPTION 'x' USING ERRCODE = '40001'; END $$")
                .await?;
        }
        wait_often(c).await
    });

    let written = written.await;
    assert!(
        matches!(written, Err(StoreError::Unavailable(_))),
        "{written:?}"
    );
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

/// Starts a proxy to a server. On a signal, the proxy stops forwarding on its open connections,
/// while later connections still reach the server. `asked_in_vain` counts the stopped connections
/// on which the client has sent a request.
async fn way_to(server: &Server, asked_in_vain: Arc<AtomicUsize>) -> (u16, watch::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server_port = server.port;
    let (silence, told) = watch::channel(());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut told = told.clone();
            let asked_in_vain = asked_in_vain.clone();
            told.mark_unchanged();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", server_port))
                    .await
                    .unwrap();
                tokio::select! {
                    _ended = tokio::io::copy_bidirectional(&mut client, &mut server) => return,
                    Ok(()) = told.changed() => {}
                }

                // `X` is the Terminate message, which is not a request.
                if client.read_u8().await.is_ok_and(|kind| kind != b'X') {
                    asked_in_vain.fetch_add(1, Ordering::SeqCst);
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (port, silence)
}

#[tokio::test]
async fn connections_to_a_server_that_hangs_are_made_anew_in_the_same_call() {
    let server = Server::start_without_fsync();
    let asked_in_vain = Arc::new(AtomicUsize::new(0));
    let (port, silence) = way_to(&server, asked_in_vain.clone()).await;
    let url = server
        .database("silent")
        .replace(&format!(":{}/", server.port), &format!(":{port}/"));
    let limits = Limits {
        store_call_timeout_ms: PATIENCE_MS,
        ..impatient()
    };
    let store = Store::postgres(&url, None, &limits).await.unwrap();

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
        assert!(
            first_ms >= limits.store_statement_timeout_ms,
            "a server may take this long: {first_ms} ms"
        );

        for _ in 0..3 {
            assert_eq!(store.user(user(n).id).await, Ok(user(n)));
        }

        assert_eq!(
            asked_in_vain.swap(0, Ordering::SeqCst),
            1,
            "the other silent connections are not tried"
        );
    }

    store.close().await;
}
