//! Tests failovers, in which a standby is promoted and the old server's host name is moved to it.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU16;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::registry::Registration;

use super::*;
use crate::types::AnalyticsStore;

/// Simulates a host name that moves between servers. New connections to its port go to the server
/// that was set last, while open connections stay with their server.
struct Name {
    port: u16,
    target: Arc<AtomicU16>,
}

impl Name {
    async fn of(server: &Server) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let target = Arc::new(AtomicU16::new(server.port));
        let moving = target.clone();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let port = moving.load(Ordering::SeqCst);
                tokio::spawn(async move {
                    let Ok(mut server) = TcpStream::connect(("127.0.0.1", port)).await else {
                        return;
                    };
                    let _ended = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                });
            }
        });
        Self { port, target }
    }

    fn url(&self, server: &Server, database: &str) -> String {
        server
            .url(database)
            .replace(&format!(":{}/", server.port), &format!(":{}/", self.port))
    }

    fn move_to(&self, server: &Server) {
        self.target.store(server.port, Ordering::SeqCst);
    }
}

/// Increments a counter in the database until `stop` is set. Returns the number of acknowledged
/// increments, and the number with an unknown outcome.
async fn count(store: &Store, n: i64, stop: &AtomicBool) -> (i64, i64) {
    let mut done = 0;
    let mut unknown = 0;
    while !stop.load(Ordering::Relaxed) {
        let sql = "UPDATE counted SET n = n + 1 WHERE id = $1";
        match pool(store)
            .write(|c| async move { c.execute(sql, &[&n]).await })
            .await
        {
            Ok(1) => done += 1,
            other => {
                assert!(
                    matches!(other, Err(StoreError::Unavailable(_))),
                    "{other:?}"
                );
                unknown += 1;
            }
        }
    }

    (done, unknown)
}

/// Waits until a store takes writes over every pool.
async fn until_writable(store: &Store, figures: &SqlAnalytics) {
    let begun = monotonic_ms();
    loop {
        let (calls, loads) = tokio::join!(
            store.check(at(1)),
            figures.exchange_load("node", 0.5, at(1))
        );
        if calls.is_ok() && loads.is_ok() {
            return;
        }
        assert!(monotonic_ms() - begun < PATIENCE_MS, "{calls:?} {loads:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_takes_over_under_load_and_nothing_acknowledged_is_lost_or_done_twice() {
    let mut primary = Server::start_without_fsync();
    let name = Name::of(&primary).await;
    let _url = primary.database("fleet");
    let url = name.url(&primary, "fleet");
    let nodes = [Arc::new(open(&url).await), Arc::new(open(&url).await)];
    let figures = nodes
        .each_ref()
        .map(|node| node.open_analytics(&Limits::default()).unwrap());
    let client = add_agent(&nodes[0], 1, None).await;
    let provider = add_agent(&nodes[0], 2, None).await;
    let sql = "CREATE TABLE counted (id bigint PRIMARY KEY, n bigint); INSERT INTO counted SELECT n, 0 FROM generate_series(0, 7) n";
    let _none = primary.query("fleet", sql);
    let standby = primary.standby();
    primary.confirm_by_standby(true);

    let stop = Arc::new(AtomicBool::new(false));
    let mut producers = Vec::new();
    let mut counters = Vec::new();
    for n in 0..8_u8 {
        let store = nodes[usize::from(n % 2)].clone();
        producers.push(Producer::start(store.clone(), task(n + 1, &client, &provider)).await);
        let stop = stop.clone();
        counters.push(tokio::spawn(async move {
            count(&store, i64::from(n), &stop).await
        }));
    }
    until_each_has_written(&producers).await;
    primary.stop_immediately();
    standby.promote();
    name.move_to(&standby);
    for (store, figures) in nodes.iter().zip(&figures) {
        until_writable(store, figures).await;
    }
    until_each_has_written(&producers).await;
    stop.store(true, Ordering::Relaxed);

    for producer in producers {
        producer.stop_and_check(&nodes[0]).await;
    }
    for (n, counter) in counters.into_iter().enumerate() {
        let (done, unknown) = counter.await.unwrap();
        let stored: i64 = standby
            .query("fleet", &format!("SELECT n FROM counted WHERE id = {n}"))
            .parse()
            .unwrap();
        assert!(
            done > 0 && (done..=done + unknown).contains(&stored),
            "{stored} stored, {done} done, {unknown} unknown"
        );
    }
    for node in nodes {
        node.close().await;
    }
}

#[tokio::test]
async fn connections_to_a_server_that_takes_no_writes_any_more_are_made_anew() {
    let old = Server::start_without_fsync();
    let name = Name::of(&old).await;
    let _url = old.database("fleet");
    let store = open(&name.url(&old, "fleet")).await;
    let figures = store.open_analytics(&Limits::default()).unwrap();
    // Open several connections in each pool.
    let sleep = || {
        pool(&store)
            .read(|c| async move { c.count("SELECT 1::bigint FROM pg_sleep(0.2)", &[]).await })
    };
    assert!(
        join_all((0..8).map(|_| sleep()))
            .await
            .iter()
            .all(Result::is_ok)
    );
    until_writable(&store, &figures).await;
    let order = task(
        1,
        &add_agent(&store, 1, None).await,
        &add_agent(&store, 2, None).await,
    );
    store.create_task(order.clone(), None).await.unwrap();
    let epoch = store.claim_stream(order.id, 0, 0).await.unwrap().epoch;
    append(&store, append_of(order.id, epoch, 1..=1))
        .await
        .unwrap();

    let new = old.standby();
    old.confirm_by_standby(true);
    store.create_user(user(1)).await.unwrap();
    old.confirm_by_standby(false);
    new.promote();
    // The old server now answers, but refuses every write.
    old.set("default_transaction_read_only", "on");
    name.move_to(&new);
    assert_eq!(
        append(&store, append_of(order.id, epoch, 2..=2)).await,
        Ok(()),
        "in the same call"
    );
    assert_eq!(store.create_user(user(2)).await, Ok(()));
    until_writable(&store, &figures).await;
    assert_eq!(store.user(user(1).id).await, Ok(user(1)));
    assert_eq!(new.query("fleet", "SELECT count(*) FROM users"), "2");
    let left = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'muster'";
    until("no connection to the old server is left", || {
        old.query("fleet", left) == "0"
    })
    .await;
    store.close().await;
}

#[tokio::test]
async fn of_several_hosts_the_one_that_takes_writes_is_found() {
    let mut primary = Server::start_without_fsync();
    let _url = primary.database("fleet");
    let standby = primary.standby();
    primary.confirm_by_standby(true);

    // A host that accepts connections and never answers, like a machine that hangs.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hosts = [
        silent.local_addr().unwrap().port(),
        standby.port,
        primary.port,
    ]
    .map(|port| format!("127.0.0.1:{port}"));

    let several = format!("{}/", hosts.join(","));
    let url = primary
        .url("fleet")
        .replace(&format!("127.0.0.1:{}/", primary.port), &several);
    let store = open(&url).await;
    assert_eq!(store.create_user(user(1)).await, Ok(()));
    primary.stop_immediately();
    standby.promote();
    assert_eq!(store.create_user(user(2)).await, Ok(()), "in the same call");
    assert_eq!(standby.query("fleet", "SELECT count(*) FROM users"), "2");
    store.close().await;

    let refused = Store::postgres(
        &format!("{url}?target_session_attrs=read-only"),
        None,
        &impatient(),
    )
    .await;
    assert!(
        refused
            .err()
            .unwrap()
            .to_string()
            .contains("selects a read-only server")
    );
}

#[tokio::test]
async fn what_no_standby_has_confirmed_is_not_acknowledged() {
    let primary = Server::start_without_fsync();
    let url = primary.database("fleet");
    let mut standby = primary.standby();
    primary.confirm_by_standby(true);
    let store = Store::postgres(&url, None, &impatient()).await.unwrap();
    assert_eq!(store.create_user(user(1)).await, Ok(()));
    standby.stop_immediately();

    let unconfirmed = store.create_user(user(2)).await;
    assert!(
        matches!(unconfirmed, Err(StoreError::Unavailable(_))),
        "{unconfirmed:?}"
    );
    standby.launch();

    let begun = monotonic_ms();
    while store.check(at(1)).await.is_err() {
        assert!(
            monotonic_ms() - begun < PATIENCE_MS,
            "it goes on when the standby is back"
        );
    }

    store.close().await;
}

#[tokio::test]
async fn all_pools_together_open_no_more_connections_than_the_limit() {
    for most in [5, 6, 8, 20] {
        let shares = PoolSizes::divide(most);
        assert_eq!(
            shares.calls + shares.appends + shares.analytics + shares.registry,
            most,
            "{shares:?}"
        );
        assert!(
            shares.calls > 0 && shares.appends > 0 && shares.analytics > 0 && shares.registry == 1,
            "{shares:?}"
        );
    }

    let server = Server::start_without_fsync();
    let limits = patient();
    let store = Store::postgres(&server.database("counted"), None, &limits)
        .await
        .unwrap();
    let figures = store.open_analytics(&limits).unwrap();
    let order = task(
        1,
        &add_agent(&store, 1, None).await,
        &add_agent(&store, 2, None).await,
    );

    store.create_task(order.clone(), None).await.unwrap();
    let epoch = store.claim_stream(order.id, 0, 0).await.unwrap().epoch;
    let calls_max = PoolSizes::divide(limits.store_connections_max).calls;
    let borrowed = &AtomicUsize::new(0);
    let is_counted = &AtomicBool::new(false);

    // Start more calls than there are connections. Each call holds on to the connection that it
    // gets.
    let calls = (0..40).map(|_| {
        pool(&store).read(|connection| async move {
            borrowed.fetch_add(1, Ordering::Relaxed);
            until("the connections are counted", || {
                is_counted.load(Ordering::Relaxed)
            })
            .await;
            connection.batch("SELECT 1").await
        })
    });

    let count = async {
        until("the calls have their share", || {
            borrowed.load(Ordering::Relaxed) >= calls_max
        })
        .await;
        let appends = (1..=40).map(|seq| append(&store, append_of(order.id, epoch, seq..=seq)));
        let loads = (0..40).map(|n| figures.exchange_load("node", 0.5, at(n)));
        let (appended, shared) = tokio::join!(join_all(appends), join_all(loads));
        assert!(appended.iter().all(Result::is_ok) && shared.iter().all(Result::is_ok));
        assert_eq!(borrowed.load(Ordering::Relaxed), calls_max);

        let sql = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'muster'";
        let open: usize = server.query("counted", sql).parse().unwrap();
        is_counted.store(true, Ordering::Relaxed);
        open
    };

    let (called, open) = tokio::join!(join_all(calls), count);
    assert!(called.iter().all(Result::is_ok));
    assert!(
        (calls_max + 2..=limits.store_connections_max).contains(&open),
        "{open} connections"
    );
    store.close().await;
}

#[tokio::test]
async fn a_node_renews_its_membership_while_calls_hold_all_their_connections() {
    let server = Server::start_without_fsync();
    let limits = Limits {
        store_connections_max: 5,
        ..Limits::default()
    };
    assert_eq!(PoolSizes::divide(limits.store_connections_max).calls, 1);
    let store = &Store::postgres(&server.database("busy"), None, &limits)
        .await
        .unwrap();
    let registration = &Registration {
        key: NodeKey {
            name: "a".into(),
            incarnation: 1,
        },
        renewal: 1,
        is_working: true,
        unheard: BTreeSet::new(),
    };

    let renewed = pool(store)
        .run_once(|connection| async move {
            let renewed = store.renew_registration(registration).await;
            connection.batch("SELECT 1").await?;
            Ok(renewed)
        })
        .await;
    assert!(matches!(renewed, Ok(Ok(_))), "{renewed:?}");
    assert_eq!(
        server.query("busy", "SELECT count(*) FROM cluster_members"),
        "1"
    );
    store.close().await;
}

#[tokio::test]
async fn a_role_that_may_not_make_tables_is_told_the_grant() {
    let server = Server::start_without_fsync();
    let url = server.database("fleet");
    let _none = server.query(
        "fleet",
        "CREATE ROLE ada LOGIN PASSWORD 'only-for-ada'; REVOKE CREATE ON SCHEMA public FROM PUBLIC",
    );

    let own = url.replace(
        &format!("postgres:{}@", muster_test_postgres::PASSWORD),
        "ada:only-for-ada@",
    );
    let refused = Store::postgres(&own, None, &impatient())
        .await
        .err()
        .unwrap()
        .to_string();

    let grant = "GRANT USAGE, CREATE ON SCHEMA public TO \"ada\"";
    assert!(
        refused.contains(grant) && !refused.contains("only-for-ada"),
        "{refused}"
    );
    let _none = server.query("fleet", grant);
    let store = open(&own).await;
    assert_eq!(store.create_user(user(1)).await, Ok(()));
    store.close().await;

    // A role that may create nothing can still use the tables that exist.
    let _none = server.query("fleet", "REVOKE CREATE ON SCHEMA public FROM ada");
    let store = open(&own).await;
    assert_eq!(store.user(user(1).id).await, Ok(user(1)));
    store.close().await;
}
