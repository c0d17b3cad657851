//! Nodes that speak over Redis where they do not reach each other, or by nothing else. The servers
//! are real.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on ends"
)]

mod redis_failover;
mod secret_rotation;

use std::path::Path;
use std::time::Duration;

use muster_tests::gate::{Gate, Way};
use muster_tests::links::{LinkNode, Links, both_up, until};
use muster_tests::redis::Server;

const SECRET: &str = "MUSTER_CLUSTER_SECRET=0123456789abcdef0123456789abcdef";
/// For tests in which a link or Redis falls silent. A busy machine can only make a node change its
/// transport sooner.
const SUSPECT_SOON: &str = "cluster.suspect_after_ms=900";
/// How old a connection to Redis must be before its count of subscribers is trusted.
const STEADY_MS: u64 = 10_000;
/// More than the silence after which a peer without a subscription is down.
const UNSUBSCRIBED_MS: u64 = 2_000;

/// A node that has Redis, with further settings.
fn start(links: &Links, name: &str, url: &str, settings: &[String]) -> LinkNode {
    let mut all = vec![
        format!("cluster.node={name}"),
        format!("cluster.redis_url={url}"),
    ];
    all.extend_from_slice(settings);
    links.start(name, &["env", SECRET], &all)
}

/// A node without direct links.
fn only_redis(links: &Links, name: &str, url: &str) -> LinkNode {
    start(links, name, url, &["cluster.transport=redis".to_owned()])
}

/// Two nodes, of which a dials b through a gate.
fn pair(links: &Links, url: &str) -> (LinkNode, LinkNode, Gate) {
    let gate = Gate::new(links.port("b"));
    let listen = |name| format!("cluster.listen=127.0.0.1:{}", links.port(name));

    // They are told of no way around it.
    let advertise = |port: u16| format!("cluster.advertise=127.0.0.1:{port}");
    let b = start(
        links,
        "b",
        url,
        &[listen("b"), advertise(gate.port), SUSPECT_SOON.to_owned()],
    );

    let peers = format!("cluster.peers=[\"127.0.0.1:{}\"]", gate.port);
    let a = start(
        links,
        "a",
        url,
        &[listen("a"), advertise(1), peers, SUSPECT_SOON.to_owned()],
    );
    (a, b, gate)
}

fn wait_for_transport(node: &mut LinkNode, of: &str, transport: &str) {
    until(&format!("{of} is reached by {transport}"), || {
        node.status_of(of)
            .is_some_and(|status| status["transport"] == transport)
    });
}

fn wait_for_redis(node: &mut LinkNode, up: bool) {
    until(&format!("Redis is up = {up}"), || {
        node.status()["fallback"]["up"] == up
    });
}

/// Waits until Redis has counted no subscriber for several more heartbeats of this node.
fn wait_for_unheard_heartbeats(node: &mut LinkNode) {
    let mut unheard = || metric(node, "muster_cluster_redis_unheard_total");
    let before = unheard();
    until("five frames have no subscriber", || unheard() >= before + 5);
}

/// Sends numbered messages, without a look at how far the last ones are.
#[derive(Default)]
struct Numbers {
    sent: u64,
    seen: u64,
}

impl Numbers {
    fn send(&mut self, from: &mut LinkNode, to: &str, count: u64) {
        self.send_sized(from, to, count, 200);
    }

    fn send_sized(&mut self, from: &mut LinkNode, to: &str, count: u64, bytes: usize) {
        from.tell(&format!("send {to} {} {count} {bytes}", self.sent));
        assert_eq!(from.next("sent")["taken"], count, "{}", from.log());
        self.sent += count;
    }

    /// All that were sent since the last look have come, once and in order.
    fn check(&mut self, at: &mut LinkNode) {
        let new = at.messages(usize::try_from(self.sent - self.seen).unwrap());
        assert_eq!(
            new,
            (self.seen..self.sent).collect::<Vec<u64>>(),
            "once and in order"
        );
        self.seen = self.sent;
    }
}

/// Messages pass between the nodes a and b in both directions, once and in order.
fn check_both_ways(a: &mut LinkNode, b: &mut LinkNode) {
    let mut forth = Numbers::default();
    let mut back = Numbers::default();
    forth.send(a, "b", 50);
    back.send(b, "a", 50);
    forth.check(b);
    back.check(a);
}

/// Nobody was taken for gone, and nothing was dropped.
fn check_unbroken(nodes: [&mut LinkNode; 2]) {
    for node in nodes {
        for event in ["down", "reset"] {
            assert!(
                !node.comes(event, Duration::ZERO),
                "{event}:\n{}",
                node.log()
            );
        }
    }
}

fn metric(node: &mut LinkNode, name: &str) -> u64 {
    node.tell("metrics");
    let text = node.next("metrics")["text"].as_str().unwrap().to_owned();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.map_or(0, |value| value.parse().unwrap())
}

#[test]
fn traffic_goes_over_redis_while_the_direct_link_is_cut_and_back_again() {
    let redis = Server::start();
    let links = Links::new();
    let (mut a, mut b, gate) = pair(&links, &redis.url());
    both_up(&mut a, &mut b);
    let mut forth = Numbers::default();
    let mut back = Numbers::default();
    for way in [Way::Closed, Way::Silent, Way::SilentForth, Way::Closed] {
        gate.set(Way::Open);
        for (node, peer) in [(&mut a, "b"), (&mut b, "a")] {
            wait_for_transport(node, peer, "direct");
        }

        let mut send = |a: &mut LinkNode, b: &mut LinkNode| {
            forth.send(a, "b", 500);
            back.send(b, "a", 500);
        };
        send(&mut a, &mut b);
        gate.set(way);
        send(&mut a, &mut b);

        for (node, peer) in [(&mut a, "b"), (&mut b, "a")] {
            wait_for_transport(node, peer, "redis");
        }
        send(&mut a, &mut b);
    }

    forth.check(&mut b);
    back.check(&mut a);
    check_unbroken([&mut a, &mut b]);
}

#[test]
fn nobody_notices_that_redis_is_gone_while_direct_links_stand() {
    let mut redis = Server::start();
    let links = Links::new();
    let (mut a, mut b, gate) = pair(&links, &redis.url());
    both_up(&mut a, &mut b);
    wait_for_transport(&mut a, "b", "direct");
    wait_for_redis(&mut a, true);
    let mut forth = Numbers::default();
    forth.send(&mut a, "b", 500);
    redis.stop();
    wait_for_redis(&mut a, false);
    for _ in 0..20 {
        forth.send(&mut a, "b", 100);
        assert_eq!(a.status_of("b").unwrap()["transport"], "direct");
    }
    redis.launch();
    wait_for_redis(&mut a, true);
    forth.send(&mut a, "b", 500);
    forth.check(&mut b);
    check_unbroken([&mut a, &mut b]);

    // One that has stopped takes everything and answers nothing.
    redis.signal("STOP");
    wait_for_redis(&mut a, false);
    a.tell("ping b 50");
    a.next("pinged");
    redis.signal("CONT");
    wait_for_redis(&mut a, true);
    wait_for_redis(&mut b, true);

    // With neither, the other one is suspect, and gone only after its whole silence.
    redis.stop();
    wait_for_redis(&mut a, false);
    gate.set(Way::Silent);
    until("b is suspect", || {
        a.status_of("b").unwrap()["state"] == "suspect"
    });
    check_unbroken([&mut a, &mut b]);
    a.advance_until_down("b");
    b.advance_until_down("a");
    assert_eq!(a.status()["isolated"], true);
    redis.launch();
    both_up(&mut a, &mut b);
    wait_for_transport(&mut a, "b", "redis");
}

#[test]
fn three_nodes_find_each_other_by_redis_alone() {
    let redis = Server::start();
    let links = Links::new();
    let mut nodes = ["a", "b", "c"].map(|name| only_redis(&links, name, &redis.url()));
    for (at, name) in ["a", "b", "c"].into_iter().enumerate() {
        for other in ["a", "b", "c"].into_iter().filter(|other| *other != name) {
            nodes[at].wait_for("up", other);
        }
        assert!(nodes[at].sockets("0A").is_empty(), "nothing listens");
        assert_eq!(nodes[at].connections_of(&[redis.port]), 1);
    }
    let [mut a, mut b, mut c] = nodes;
    let mut to_b = Numbers::default();
    let mut to_c = Numbers::default();
    to_b.send(&mut a, "b", 2_000);
    to_c.send(&mut a, "c", 2_000);
    to_b.check(&mut b);
    to_c.check(&mut c);

    // One that leaves is gone at once, one that is killed after its silence, and one that comes
    // again is another.
    c.tell("close");
    a.wait_for("down", "c");
    let first = b.status()["nodes"][1]["incarnation"].as_u64().unwrap();
    b.kill();
    a.advance(UNSUBSCRIBED_MS);
    wait_for_unheard_heartbeats(&mut a);
    let is_up = a.status_of("b").unwrap()["state"] == "up";
    let is_steady = a.status()["fallback"]["since_ms"].as_u64().unwrap() >= STEADY_MS;
    assert!(
        is_up || is_steady,
        "a young connection's count of subscribers was trusted"
    );
    a.advance_until_down("b");
    let mut again = only_redis(&links, "b", &redis.url());
    both_up(&mut a, &mut again);
    assert!(again.status()["nodes"][1]["incarnation"].as_u64().unwrap() > first);
    Numbers::default().send(&mut a, "b", 10);
    assert_eq!(again.messages(10).len(), 10);
}

#[test]
fn a_node_that_is_killed_is_gone_before_one_that_is_only_silent() {
    let redis = Server::start();
    let links = Links::new();
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(|name| only_redis(&links, name, &redis.url()));
    both_up(&mut a, &mut b);
    a.wait_for("up", "c");
    c.wait_for("up", "a");
    c.signal("STOP");
    b.kill();
    a.advance(STEADY_MS);

    // Redis knows that b has no subscription any more.
    a.wait_for("down", "b");
    assert_eq!(a.status_of("c").unwrap()["state"], "up");
    a.advance_until_down("c");
    c.signal("CONT");
    a.wait_for("up", "c");
}

/// Two servers of one Redis Cluster: what is published at one reaches who listens at the other, and
/// is not counted.
fn redis_cluster() -> [Server; 2] {
    let servers = [(); 2].map(|()| {
        let bus = muster_tests::free_port().to_string();
        let server = Server::start_with(&["--cluster-enabled", "yes", "--cluster-port", &bus]);
        (server, bus)
    });
    let [(first, first_bus), (second, _)] = &servers;
    let port = first.port.to_string();
    let met = second.command(&[
        b"CLUSTER",
        b"MEET",
        b"127.0.0.1",
        port.as_bytes(),
        first_bus.as_bytes(),
    ]);

    assert_eq!(met, "+OK");
    for (server, from, to) in [(first, "0", "8191"), (second, "8192", "16383")] {
        let taken = server.command(&[b"CLUSTER", b"ADDSLOTSRANGE", from.as_bytes(), to.as_bytes()]);
        assert_eq!(taken, "+OK");
    }
    servers.map(|(server, _)| server)
}

#[test]
fn a_node_that_is_silent_for_a_moment_is_not_gone_because_one_server_of_a_cluster_does_not_count_it()
 {
    let servers = redis_cluster();
    let links = Links::new();
    let mut a = only_redis(&links, "a", &servers[0].url());
    let b = only_redis(&links, "b", &servers[1].url());
    a.wait_for("up", "b");
    b.signal("STOP");
    a.advance(STEADY_MS);

    // A frame of b may have been under way.
    wait_for_unheard_heartbeats(&mut a);
    a.advance(UNSUBSCRIBED_MS);
    wait_for_unheard_heartbeats(&mut a);
    assert_eq!(a.status_of("b").unwrap()["state"], "up");
}

#[test]
fn what_redis_loses_is_sent_again() {
    let mut redis = Server::start();
    let links = Links::new();
    let mut a = only_redis(&links, "a", &redis.url());
    let mut b = only_redis(&links, "b", &redis.url());
    both_up(&mut a, &mut b);
    let mut forth = Numbers::default();
    for _ in 0..4 {
        forth.send(&mut a, "b", 100);
        // As when what waits for a subscriber is too much.
        assert!(
            redis
                .command(&[b"CLIENT", b"KILL", b"TYPE", b"pubsub"])
                .starts_with(':')
        );
        forth.send(&mut a, "b", 100);
        forth.check(&mut b);
    }

    wait_for_redis(&mut a, true);
    redis.stop();
    forth.send(&mut a, "b", 100);
    redis.launch();
    forth.send(&mut a, "b", 100);
    forth.check(&mut b);
    check_unbroken([&mut a, &mut b]);
}

#[test]
fn repeated_forged_and_malformed_envelopes_are_refused_and_counted() {
    let redis = Server::start();
    let links = Links::new();
    let mut listener = redis.listen("muster:muster");
    let mut a = only_redis(&links, "a", &redis.url());
    let mut b = only_redis(&links, "b", &redis.url());
    both_up(&mut a, &mut b);

    let mut forth = Numbers::default();
    // Large, so that the envelope picked below exists however they are split.
    forth.send_sized(&mut a, "b", 10, 2_000);
    forth.check(&mut b);
    let (to_b, envelope) = std::iter::repeat_with(|| listener.next())
        .find(|(channel, envelope)| {
            channel.starts_with("muster:muster:b#") && envelope.len() > 1_000
        })
        .unwrap();

    let to_a = std::iter::repeat_with(|| listener.next().0)
        .find(|channel| channel.starts_with("muster:muster:a#"))
        .unwrap();
    assert!(
        !envelope.windows(5).any(|part| part == b"xxxxx"),
        "Redis does not see what is said"
    );

    let refused = |node: &mut LinkNode, reason: &str| {
        metric(
            node,
            &format!("muster_cluster_redis_refused_total{{reason=\"{reason}\"}}"),
        )
    };

    // Again; changed; to another node; to all; and what is no envelope.
    let mut changed = envelope.clone();
    *changed.last_mut().unwrap() ^= 1;
    assert!(redis.publish(&to_b, &envelope) > 0);
    assert!(redis.publish(&to_b, &changed) > 0);
    assert!(redis.publish(&to_a, &envelope) > 0);
    assert!(redis.publish("muster:muster", &envelope) > 1);
    assert!(redis.publish(&to_b, b"{}") > 0);
    assert!(redis.publish(&to_b, &vec![1; 1_000_000]) > 0);
    forth = Numbers::default();
    forth.send(&mut a, "b", 10);
    forth.check(&mut b);

    // Behind the envelopes that were published to a.
    let mut back = Numbers::default();
    back.send(&mut b, "a", 1);
    back.check(&mut a);
    assert_eq!(
        [refused(&mut b, "repeated"), refused(&mut b, "malformed")],
        [1, 1]
    );

    assert_eq!(
        [refused(&mut b, "forged"), refused(&mut a, "forged")],
        [3, 2]
    );
    assert!(b.log().contains("rejected messages from Redis"));
    check_unbroken([&mut a, &mut b]);
}

#[test]
fn a_publication_larger_than_any_message_is_not_read_and_the_node_reconnects() {
    // Redis itself lets go of nobody for what waits.
    let lenient = ["--client-output-buffer-limit", "pubsub 0 0 0"];
    let redis = Server::start_with(&lenient);
    let links = Links::new();
    let settings = [
        "cluster.transport=redis",
        "limits.cluster_message_bytes_max=1048576",
    ]
    .map(str::to_owned);
    let [mut a, mut b] = ["a", "b"].map(|name| start(&links, name, &redis.url(), &settings));
    both_up(&mut a, &mut b);

    let to_b = format!(
        "muster:muster:{}",
        b.next("started")["node"].as_str().unwrap()
    );
    let before = b.peak_memory();
    assert_eq!(redis.publish(&to_b, &vec![1; 30_000_000]), 1);

    let mut forth = Numbers::default();
    forth.send(&mut a, "b", 10);
    forth.check(&mut b);
    assert_eq!(metric(&mut b, "muster_cluster_redis_connected_total"), 2);
    let grown = b.peak_memory() - before;
    assert!(grown < 10_000_000, "{grown} bytes");
    check_unbroken([&mut a, &mut b]);
}

#[test]
fn a_node_of_another_secret_or_cluster_is_not_heard() {
    let redis = Server::start();
    let links = Links::new();
    let mut a = only_redis(&links, "a", &redis.url());
    let url = format!("cluster.redis_url={}", redis.url());
    let settings = |name: &str, more: &str| {
        [
            "cluster.transport=redis",
            &url,
            &format!("cluster.node={name}"),
            more,
        ]
        .map(str::to_owned)
    };

    let other = "MUSTER_CLUSTER_SECRET=another-secret-of-thirty-two-bytes";
    let mut b = links.start(
        "b",
        &["env", other],
        &settings("b", "cluster.heartbeat_ms=200"),
    );

    let mut c = links.start("c", &["env", SECRET], &settings("c", "cluster.name=other"));
    let mut d = only_redis(&links, "d", &redis.url());
    a.wait_for("up", "d");
    d.wait_for("up", "a");

    for node in [&mut a, &mut b] {
        until("the other secret is refused", || {
            metric(
                node,
                "muster_cluster_redis_refused_total{reason=\"forged\"}",
            ) > 2
        });
    }

    until("c has announced itself", || {
        metric(&mut c, "muster_cluster_redis_published_total") > 2
    });
    for node in [&mut a, &mut b, &mut c] {
        assert!(!node.comes("up", Duration::ZERO), "{}", node.log());
    }
}

#[test]
fn memory_is_bounded_while_redis_takes_nothing() {
    let redis = Server::start();
    let links = Links::new();
    let mut a = only_redis(&links, "a", &redis.url());
    let mut b = only_redis(&links, "b", &redis.url());
    both_up(&mut a, &mut b);
    redis.signal("STOP");

    let before = a.peak_memory();
    // 200 MB, three times what may wait.
    for _ in 0..20 {
        a.tell("send b 0 1000 10000");
        a.next("sent");
    }

    let grown = a.peak_memory() - before;
    assert!(grown < 80_000_000, "{grown} bytes");
    redis.signal("CONT");
    wait_for_redis(&mut a, true);
    wait_for_redis(&mut b, true);

    // The session is reset, which may drop the first of these.
    until("messages come again", || {
        a.tell("send b 7 1 10");
        a.next("sent")["taken"] == 1 && b.comes("message", Duration::from_secs(1))
    });
}

#[test]
fn a_password_is_needed_used_and_never_shown() {
    let redis = Server::start_with(&["--requirepass", "hush-hush"]);
    let links = Links::new();
    let url = format!("redis://:hush-hush@127.0.0.1:{}", redis.port);
    let mut a = only_redis(&links, "a", &url);
    let mut b = only_redis(&links, "b", &url);
    both_up(&mut a, &mut b);

    let wrong = format!("redis://:hush-hash@127.0.0.1:{}", redis.port);
    let mut c = only_redis(&links, "c", &wrong);
    c.next("started");
    let has_tried =
        |status: &serde_json::Value| status["fallback"]["problem"] != "not connected yet";

    // It cannot know whether it is alone.
    until("c has failed and is isolated", || {
        has_tried(&c.status()) && c.status()["isolated"] == true
    });

    for node in [&mut a, &mut b, &mut c] {
        let shown = format!("{}{}", node.status(), node.log());
        assert!(!shown.contains("hush"), "{shown}");
    }
}

/// Makes a certificate for loopback. Returns the paths of the certificate and of its key.
fn self_signed_certificate(folder: &Path, name: &str) -> (String, String) {
    let certificate = format!("{}/{name}.pem", folder.display());
    let key = format!("{}/{name}.key", folder.display());
    let made = std::process::Command::new("openssl")
        .args(["req", "-x509", "-nodes", "-days", "2"])
        .args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"])
        .args(["-subj", "/CN=localhost"])
        .args(["-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"])
        .args(["-addext", "basicConstraints=critical,CA:FALSE"])
        .args(["-keyout", &key, "-out", &certificate])
        .output()
        .expect("this test needs openssl");

    assert!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );
    (certificate, key)
}

#[test]
fn redis_is_reached_by_tls_only_with_a_trusted_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let (pem, key) = self_signed_certificate(folder.path(), "redis");
    let (other_pem, _) = self_signed_certificate(folder.path(), "other");
    let port = muster_tests::free_port().to_string();
    let tls = [
        "--tls-port",
        &port,
        "--tls-cert-file",
        &pem,
        "--tls-key-file",
        &key,
        "--tls-auth-clients",
        "no",
    ];

    let _redis = Server::start_with(&tls);
    let links = Links::new();
    let url = format!("rediss://localhost:{port}");
    let node = |name: &str, ca: &str| {
        let settings = [
            "cluster.transport=redis".to_owned(),
            format!("cluster.redis_ca={ca}"),
        ];
        start(&links, name, &url, &settings)
    };

    let mut a = node("a", &pem);
    let mut b = node("b", &pem);
    let mut c = node("c", &other_pem);
    both_up(&mut a, &mut b);
    let mut forth = Numbers::default();
    forth.send(&mut a, "b", 500);
    forth.check(&mut b);
    until("c refuses the certificate", || {
        c.status()["fallback"]["problem"]
            .as_str()
            .is_some_and(|problem| problem.contains("certificate"))
    });
    assert!(!c.comes("up", Duration::ZERO));
}

#[test]
fn a_bad_secret_or_url_is_refused_by_name_without_the_password() {
    let links = Links::new();
    let secret = ["env", SECRET];
    let short = ["env", "MUSTER_CLUSTER_SECRET=short"];
    let cases: [(&[&str], &str, &str); 4] = [
        (
            &["env", "-u", "MUSTER_CLUSTER_SECRET"],
            "redis://127.0.0.1:1",
            "MUSTER_CLUSTER_SECRET",
        ),
        (&short, "redis://127.0.0.1:1", "at least 32 bytes"),
        (
            &secret,
            "http://a:hush@127.0.0.1:1",
            "cluster.redis_url: must be redis://",
        ),
        (
            &secret,
            "rediss://a:hush@127.0.0.1:1/#insecure",
            "cluster.redis_ca",
        ),
    ];

    for (wrapper, url, expected) in cases {
        let settings = [
            "cluster.transport=redis",
            &format!("cluster.redis_url={url}"),
            "cluster.node=a",
        ]
        .map(str::to_owned);
        let mut node = links.start("a", wrapper, &settings);
        let error = node.next("failed")["error"].as_str().unwrap().to_owned();
        assert!(
            error.contains(expected) && !error.contains("hush"),
            "{error}"
        );
    }
}
