//! Redis fails over, with real replicas and Sentinels.

use muster_tests::free_port;
use muster_tests::gate::Gate;
use muster_tests::links::{LinkNode, Links, both_up, until};
use muster_tests::redis::Server;

use super::{SECRET, check_both_ways, check_unbroken, metric, only_redis, self_signed_certificate};

/// Starts a primary and its replica, and waits until the replica is in sync.
fn primary_and_replica(arguments: &[&str]) -> (Server, Server) {
    let arguments = [arguments, &["--repl-diskless-sync-delay", "0"]].concat();
    let primary = Server::start_with(&arguments);
    let port = primary.port.to_string();
    let replica =
        Server::start_with(&[&arguments[..], &["--replicaof", "127.0.0.1", &port]].concat());
    wait_for_sync(&primary);
    (primary, replica)
}

fn wait_for_sync(primary: &Server) {
    until("the replica is in sync", || {
        primary.replication_info().contains("state=online")
    });
}

/// Lets a primary and its replica swap roles. Redis closes no subscriber's connection for this.
fn switch_over(primary: &Server, replica: &Server) {
    assert_eq!(primary.command(&[b"FAILOVER"]), "+OK");
    wait_for_sync(replica);
}

fn wait_for_problem(node: &mut LinkNode, expected: &str) {
    until(&format!("the status says {expected:?}"), || {
        let status = node.status();
        let problem = status["fallback"]["problem"].as_str();
        problem.is_some_and(|problem| problem.contains(expected))
    });
}

/// Waits until the server counts this many subscribers of the cluster's broadcast channel.
fn wait_for_nodes_at(server: &Server, count: u64) {
    until(&format!("{count} nodes use port {}", server.port), || {
        server.subscribers("muster:muster") == count
    });
}

#[test]
fn nodes_use_a_demoted_primary_only_until_their_address_leads_to_the_new_primary() {
    let (old, new) = primary_and_replica(&[]);
    let service = Gate::new(old.port);
    let url = format!("redis://127.0.0.1:{}", service.port);
    let links = Links::new();
    let [mut a, mut b] = ["a", "b"].map(|name| only_redis(&links, name, &url));
    both_up(&mut a, &mut b);

    switch_over(&old, &new);
    wait_for_problem(&mut a, "replica");
    check_both_ways(&mut a, &mut b);

    service.redirect(new.port);
    check_both_ways(&mut a, &mut b);
    wait_for_nodes_at(&new, 2);
    wait_for_nodes_at(&old, 0);
    check_both_ways(&mut a, &mut b);
    check_unbroken([&mut a, &mut b]);
    assert!(a.status()["fallback"]["problem"].is_null());

    let mut c = only_redis(&links, "c", &url);
    c.wait_for("up", "a");
    a.wait_for("up", "c");
}

#[test]
fn a_node_that_is_left_on_a_replica_is_isolated_although_it_hears_the_others() {
    let (old, new) = primary_and_replica(&[]);
    let service = Gate::new(old.port);
    let links = Links::new();
    let mut a = only_redis(&links, "a", &old.url());
    let mut b = only_redis(&links, "b", &format!("redis://127.0.0.1:{}", service.port));
    both_up(&mut a, &mut b);

    service.redirect(new.port);
    switch_over(&old, &new);
    wait_for_nodes_at(&new, 1);
    wait_for_problem(&mut a, "replica");
    b.advance_until_down("a");

    // The announcements of b still reach a, by replication.
    let received = |node: &mut LinkNode| metric(node, "muster_cluster_redis_received_total");
    let before = received(&mut a);
    until("b is silent while its announcements arrive", || {
        let silent_ms = a.status_of("b").unwrap()["heard_ms_ago"].as_u64().unwrap();
        silent_ms > 1_500 && received(&mut a) > before + 5
    });
    a.advance_until_down("b");
    assert_eq!(a.status()["isolated"], true);

    service.redirect(old.port);
    switch_over(&new, &old);
    both_up(&mut a, &mut b);
    assert_eq!(a.status()["isolated"], false);
}

#[test]
fn nodes_follow_the_failover_of_a_sentinel_and_never_show_its_passwords() {
    let passwords = ["--requirepass", "hush-data", "--masterauth", "hush-data"];
    let (mut old, new) = primary_and_replica(&passwords);
    let sentinel = Server::start_sentinel(
        &format!(
            "sentinel monitor main 127.0.0.1 {} 1\n\
             sentinel auth-pass main hush-data\n\
             sentinel down-after-milliseconds main 2000\n\
             sentinel failover-timeout main 5000\n\
             sentinel known-replica main 127.0.0.1 {}\n",
            old.port, new.port
        ),
        &["--requirepass", "hush-watch"],
    );

    // The first Sentinel of the list is down.
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", free_port(), sentinel.port);
    let url = |password: &str| {
        format!("redis+sentinel://:hush-data@{hosts}/main?sentinel_password={password}")
    };
    let links = Links::new();
    let [mut a, mut b] = ["a", "b"].map(|name| only_redis(&links, name, &url("hush-watch")));
    let mut c = only_redis(&links, "c", &url("hush-wrong"));
    both_up(&mut a, &mut b);
    wait_for_problem(&mut c, "through Sentinel");

    old.stop();
    check_both_ways(&mut a, &mut b);
    wait_for_nodes_at(&new, 2);
    check_unbroken([&mut a, &mut b]);

    for node in [&mut a, &mut b, &mut c] {
        let shown = format!("{}{}", node.status(), node.log());
        assert!(!shown.contains("hush"), "{shown}");
    }
}

#[test]
fn nodes_leave_a_primary_that_sentinel_has_replaced_over_tls_and_outlast_the_sentinel() {
    let links = Links::new();
    let (certificate, key) = self_signed_certificate(links.folder(), "redis");
    let (stranger, _) = self_signed_certificate(links.folder(), "stranger");
    let [old_port, new_port, sentinel_port] = [(); 3].map(|()| free_port().to_string());
    let tls = [
        ["--tls-cert-file", certificate.as_str()],
        ["--tls-key-file", key.as_str()],
        ["--tls-ca-cert-file", certificate.as_str()],
        ["--tls-auth-clients", "no"],
        ["--tls-replication", "yes"],
    ]
    .concat();

    // The user has only the permissions that the manual lists.
    let user = "--user app on >hush &muster:* +publish +subscribe +role";
    let user: Vec<&str> = user.split(' ').collect();
    let [old, new] = [&old_port, &new_port].map(|port| {
        Server::start_with(&[&tls[..], &user[..], &["--tls-port", port.as_str()]].concat())
    });
    let mut sentinel = Server::start_sentinel(
        &format!("sentinel monitor main 127.0.0.1 {old_port} 1\n"),
        &[&tls[..], &["--tls-port", sentinel_port.as_str()]].concat(),
    );

    // The Redis client reads the system's certificates for each connection, which is slow.
    let system_certificates = format!("SSL_CERT_FILE={stranger}");
    let node = |name: &str, ca: &str| {
        let settings = [
            format!("cluster.node={name}"),
            "cluster.transport=redis".to_owned(),
            format!("cluster.redis_url=rediss+sentinel://app:hush@localhost:{sentinel_port}/main"),
            format!("cluster.redis_ca={ca}"),
        ];
        let environment = ["env", "-u", "SSL_CERT_DIR", SECRET, &system_certificates];
        links.start(name, &environment, &settings)
    };
    let [mut a, mut b] = ["a", "b"].map(|name| node(name, &certificate));
    both_up(&mut a, &mut b);
    wait_for_problem(&mut node("c", &stranger), "certificate");

    // The old server is never told, and keeps calling itself a primary.
    assert_eq!(sentinel.command(&[b"SENTINEL", b"REMOVE", b"main"]), "+OK");
    let monitor = ["SENTINEL", "MONITOR", "main", "127.0.0.1", &new_port, "1"];
    assert_eq!(sentinel.command(&monitor.map(str::as_bytes)), "+OK");
    wait_for_nodes_at(&new, 2);
    wait_for_nodes_at(&old, 0);

    // A node looks for the primary on every heartbeat, and publishes at least as often.
    sentinel.stop();
    let published = |node: &mut LinkNode| metric(node, "muster_cluster_redis_published_total");
    let before = published(&mut a);
    until("several heartbeats pass", || {
        published(&mut a) > before + 10
    });
    check_both_ways(&mut a, &mut b);
    check_unbroken([&mut a, &mut b]);
}
