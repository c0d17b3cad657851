//! Links between nodes, each a process of its own: how they come about, who is kept out, and what
//! faults do to them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on ends"
)]

mod as_root;

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use muster_tests::links::{LinkNode, Links, both_up, tls_without_trust, until};
use serde::Serialize;
use serde_json::json;

const MIB: u64 = 1 << 20;

/// What a node of another version says first.
#[derive(Serialize)]
enum Greeting {
    Hello {
        version: u16,
        version_min: u16,
        cluster: &'static str,
        node: &'static str,
        incarnation: u64,
        connection: u64,
        from_the_future: [&'static str; 1],
    },
}

#[test]
fn two_nodes_that_dial_each_other_at_once_have_one_link() {
    for _ in 0..5 {
        let links = Links::new();
        let (mut a, mut b) = (links.node("a", &["b"]), links.node("b", &["a"]));
        both_up(&mut a, &mut b);
        a.tell("send b 0 1000 100");
        assert_eq!(a.next("sent")["taken"], 1_000);
        let taken = b.messages(1_000);
        assert_eq!(taken, (0..1_000).collect::<Vec<u64>>(), "once and in order");

        let ports = [links.port("a"), links.port("b")];
        until("one connection between the two", || {
            [&a, &b].iter().all(|node| node.connections_of(&ports) == 1)
        });
    }
}

#[test]
fn four_nodes_that_dial_all_addresses_including_their_own_have_three_links_each() {
    let links = Links::new();
    let names = ["a", "b", "c", "d"];
    let mut nodes: Vec<LinkNode> = names.iter().map(|name| links.node(name, &names)).collect();
    for (node, name) in nodes.iter_mut().zip(names) {
        for peer in names.iter().filter(|peer| **peer != name) {
            node.wait_for("up", peer);
        }

        node.tell("remotable");
        assert_eq!(
            node.next("remotable")["count"],
            1,
            "one actor can be reached from outside"
        );

        // Some were not there yet when others dialled them; nothing else went wrong.
        let log = node.log();
        let problems: Vec<&str> = log
            .lines()
            .filter(|line| line.contains("WARN") && !line.contains("refused (os error"))
            .collect();
        assert!(problems.is_empty(), "{problems:?}");
    }

    let ports = names.map(|name| links.port(name));
    until("three links each", || {
        nodes.iter().all(|node| node.connections_of(&ports) == 3)
    });
}

#[test]
fn nodes_that_are_told_of_one_peer_find_all() {
    let links = Links::new();
    let mut nodes = [
        ("a", None),
        ("b", Some("a")),
        ("c", Some("b")),
        ("d", Some("a")),
    ]
    .map(|(name, peer)| {
        let peers: Vec<&str> = peer.into_iter().collect();
        (name, links.node(name, &peers))
    });

    for (name, node) in &mut nodes {
        for peer in ["a", "b", "c", "d"].iter().filter(|peer| *peer != name) {
            node.wait_for("up", peer);
        }
        assert_eq!(node.status()["isolated"], false);
    }
}

#[test]
fn a_node_that_was_killed_is_back_as_another_process_before_its_silence_counts() {
    let links = Links::new();
    let (mut a, mut b) = (links.node("a", &["b"]), links.node("b", &["a"]));
    both_up(&mut a, &mut b);
    for _ in 0..3 {
        b.kill();
        b = links.node("b", &["a"]);
        let gone = a.wait_for("down", "b");
        let came = a.wait_for("up", "b");
        b.wait_for("up", "a");
        assert_ne!(gone, came);
        a.tell("send b 7 1 10");
        assert_eq!(b.messages(1), [7]);
    }
}

#[test]
fn peers_see_that_a_node_drains_and_that_it_has_left() {
    let links = Links::new();
    let mut a = links.node("a", &["b"]);
    let mut b = links.node("b", &[]);
    both_up(&mut a, &mut b);
    b.tell("drain");
    until("a sees that b drains", || {
        a.status_of("b").unwrap()["draining"] == true
    });
    assert_eq!(a.status_of("b").unwrap()["state"], "up");
    b.tell("close");
    a.wait_for("down", "b");
    assert_eq!(a.status_of("b").unwrap()["state"], "left");
    assert_eq!(a.status()["isolated"], false, "who left is not missed");
    b.next("closed");
}

#[test]
fn a_node_delivers_its_last_messages_before_it_leaves() {
    let links = Links::new();
    let mut a = links.node("a", &["b"]);
    let mut b = links.node("b", &[]);
    both_up(&mut a, &mut b);
    b.tell("send a 0 200 20000\nclose");
    assert_eq!(a.messages(200), (0..200).collect::<Vec<_>>());
    a.wait_for("down", "b");
}

#[test]
fn a_node_that_has_stopped_is_suspect_then_gone_and_costs_little_memory() {
    let links = Links::new();
    let settings = |name: &str, peer: &str| -> Vec<String> { links.settings(name, &[peer]) };
    let mut a = links.start("a", &[], &settings("a", "b"));
    let mut b = links.start(
        "b",
        &["env"],
        &[settings("b", "a"), vec!["quiet".to_owned()]].concat(),
    );
    both_up(&mut a, &mut b);
    a.tell("send b 0 1000 1000");
    a.next("sent");

    let linked = a.sockets("01");
    b.signal("STOP");
    let before = a.peak_memory();

    // 80 MB, which is more than the outbox holds.
    let flood = |a: &mut LinkNode| {
        a.tell("send b 0 8000 10000");
        a.next("sent");
    };
    flood(&mut a);
    assert_eq!(a.status_of("b").unwrap()["state"], "up");
    a.advance_until_suspect("b");
    flood(&mut a);
    a.advance_until_down("b");
    flood(&mut a);

    let grown = a.peak_memory() - before;
    // The outbox of 64 MiB, and what the allocator keeps.
    assert!(grown < 112 * MIB, "{grown} bytes");
    assert_eq!(a.status()["isolated"], true);
    until("its connection is closed", || {
        a.sockets("01")
            .iter()
            .all(|socket| !linked.contains(socket))
    });

    b.signal("CONT");
    a.wait_for("up", "b");
    until("both are up for each other", || {
        a.status_of("b").unwrap()["state"] == "up" && b.status_of("a").unwrap()["state"] == "up"
    });
    b.tell("taken");

    let taken = b.next("taken")["count"].as_u64().unwrap();
    a.tell("send b 0 100 10");
    assert_eq!(a.next("sent")["taken"], 100);
    until("what is sent from here on arrives", || {
        b.tell("taken");
        b.next("taken")["count"].as_u64().unwrap() >= taken + 100
    });
}

#[test]
fn too_much_for_a_node_that_pauses_resets_the_session_on_both_sides_and_it_goes_on() {
    let links = Links::new();
    let (mut a, mut b) = (links.node("a", &["b"]), links.node("b", &["a"]));
    both_up(&mut a, &mut b);
    b.signal("STOP");

    // 64 MiB wait at most.
    a.tell("send b 0 500 200000");
    let refused = a.next("sent")["refused"].as_u64().unwrap();
    assert!(refused > 0);
    a.wait_for("reset", "b");
    b.signal("CONT");
    b.wait_for("reset", "a");
    a.tell("send b 5000 10 10");
    until("what comes after the reset arrives", || {
        b.messages(1)[0] == 5_009
    });
    assert!(
        !a.comes("down", Duration::from_millis(100)),
        "it was never gone"
    );
}

#[test]
fn another_cluster_is_turned_away_and_both_sides_say_so() {
    let links = Links::new();
    let a = links.node("a", &[]);
    let mut settings = links.settings("b", &["a"]);
    settings.push("cluster.name=other".to_owned());
    let mut b = links.start("b", &[], &settings);
    until("b says it", || b.log().contains("belongs to cluster"));
    until("a says it", || a.log().contains("belongs to cluster"));
    assert!(!b.comes("up", Duration::from_secs(1)));
    assert!(
        b.log().matches("WARN").count() <= 2,
        "it is said once:\n{}",
        b.log()
    );
}

#[test]
fn of_two_processes_with_one_name_the_older_is_kept_out() {
    let links = Links::new();
    let (mut a, mut old) = (links.node("a", &[]), links.node("b", &["a"]));
    let first = a.wait_for("up", "b");
    old.wait_for("up", "a");
    let mut settings = links.settings("c", &["a"]);
    settings.extend(["cluster.node=b".to_owned()]);

    let mut new = links.start("c", &[], &settings);
    assert_eq!(a.wait_for("down", "b"), first);
    assert_ne!(a.wait_for("up", "b"), first);
    new.wait_for("up", "a");
    until("the older hears why", || {
        old.log().contains("a newer node has the same name")
    });
    until("and a says it", || {
        a.log().contains("a newer node has the same name")
    });
    old.advance_until_down("a");
    assert!(
        !a.comes("down", Duration::from_secs(2)),
        "the newer one stays"
    );

    // And nobody links to a process of its own name.
    let mut settings = links.settings("d", &["b"]);
    settings.extend(["cluster.node=b".to_owned()]);
    let twin = links.start("d", &[], &settings);
    until("the twin hears why", || {
        twin.log().contains("Set a unique `cluster.node`")
    });
}

#[test]
fn with_certificates_nobody_else_gets_in_on_any_port() {
    let links = Links::new();
    let ours = links.folder().join("ours");
    let theirs = links.folder().join("theirs");
    links.certificates(&ours, &["a", "b"]);
    links.certificates(&theirs, &["c"]);
    let secured = |name: &str, peers: &[&str], folder: &std::path::Path, certificate: &str| {
        let file = |name: &str| json!(folder.join(name)).to_string();
        let mut settings = links.settings(name, peers);
        settings.push(format!("cluster.ca={}", file("ca.pem")));
        settings.push(format!(
            "cluster.certificate={}",
            file(&format!("{certificate}.pem"))
        ));

        settings.push(format!(
            "cluster.key={}",
            file(&format!("{certificate}-key.pem"))
        ));
        links.start(name, &[], &settings)
    };
    let (mut a, mut b) = (
        secured("a", &["b"], &ours, "a"),
        secured("b", &["a"], &ours, "b"),
    );
    both_up(&mut a, &mut b);
    a.tell("send b 0 100 10000");
    assert_eq!(b.messages(100), (0..100).collect::<Vec<u64>>());

    // Certificates that are replaced are shown without a new start.
    let before = links.folder().join("before");
    std::fs::rename(&ours, &before).unwrap();
    links.certificates(&ours, &["a", "b"]);
    let mut b = {
        b.kill();
        a.wait_for("down", "b");
        secured("b", &["a"], &ours, "b")
    };
    a.wait_for("up", "b");
    b.wait_for("up", "a");
    let old = secured("c", &["a"], &before, "a");
    until("what was signed before is nothing now", || {
        old.log().contains("cannot connect to another node")
    });
    drop(old);

    // Another authority; a certificate that names another node; no TLS at all.
    let mut stranger = secured("c", &["a"], &theirs, "c");
    let mut masked = secured("d", &["a"], &ours, "b");
    until("a says who is masked", || {
        a.log().contains("issued for another node")
    });
    until("the masked one hears it", || {
        masked.log().contains("issued for another node")
    });
    until("the stranger hears it", || {
        stranger.log().contains("cannot connect to another node")
    });
    let mut plain = links.start("d", &[], &links.settings("d", &["a"]));
    for node in [&mut stranger, &mut masked, &mut plain] {
        assert!(!node.comes("up", Duration::from_millis(500)));
    }
    drop((stranger, masked, plain));

    let mut listening: Vec<u16> = a
        .sockets("0A")
        .into_iter()
        .map(|(local, _)| local)
        .collect();
    listening.sort_unstable();
    assert!(
        listening.contains(&links.port("a")) && listening.len() == 2,
        "{listening:?}"
    );
    for port in listening {
        let mut hello = b"muster-l".to_vec();
        hello.extend([0, 1, 0xc0]);
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();

        // It may be shut while this writes.
        let _sent = stream.write_all(&hello);
        let mut said = Vec::new();
        let _ended = stream.read_to_end(&mut said);
        assert!(
            said.len() < 64 && !said.starts_with(b"muster-l"),
            "port {port}: {said:?}"
        );

        assert_eq!(
            tls_without_trust(port, &hello),
            Vec::<u8>::new(),
            "port {port} talks to anybody"
        );
    }
    assert!(!a.comes("down", Duration::from_millis(100)));
}

#[test]
fn a_neighbouring_version_is_understood_and_a_far_one_is_told() {
    let links = Links::new();
    let a = links.node("a", &[]);
    until("a listens", || {
        TcpStream::connect(("127.0.0.1", links.port("a"))).is_ok()
    });
    let greet = |version: u16, version_min: u16| {
        let hello = Greeting::Hello {
            version,
            version_min,
            cluster: "muster",
            node: "z",
            incarnation: 5,
            connection: 77,
            from_the_future: ["x"],
        };
        let bytes = rmp_serde::to_vec_named(&hello).unwrap();
        let mut stream = TcpStream::connect(("127.0.0.1", links.port("a"))).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        stream.write_all(b"muster-l").unwrap();
        stream
            .write_all(&u16::try_from(bytes.len()).unwrap().to_be_bytes())
            .unwrap();
        stream.write_all(&bytes).unwrap();

        let mut head = [0; 10];
        stream.read_exact(&mut head).unwrap();
        assert_eq!(&head[..8], b"muster-l");
        let mut answer = vec![0; usize::from(u16::from_be_bytes([head[8], head[9]]))];
        stream.read_exact(&mut answer).unwrap();
        rmp_serde::from_slice::<serde_json::Value>(&answer).unwrap()
    };

    assert_eq!(greet(2, 1)["Hello"]["connection"], 77);
    let told = greet(9, 8)["Refused"]["reason"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(told.contains("supports protocol versions 8 to 9"), "{told}");
    until("a says it too", || {
        a.log().contains("supports protocol versions 8 to 9")
    });
}

/// Starts a node with room for four handshakes, and opens forty connections to it that say nothing.
fn with_silent_connections(links: &Links, handshake_timeout_ms: u64) -> (LinkNode, Vec<TcpStream>) {
    let mut settings = links.settings("a", &[]);
    settings.push("limits.cluster_handshakes_max=4".to_owned());
    settings.push(format!(
        "limits.handshake_timeout_ms={handshake_timeout_ms}"
    ));
    let mut a = links.start("a", &[], &settings);
    a.next("started");
    (
        a,
        (0..40)
            .map(|_| TcpStream::connect(("127.0.0.1", links.port("a"))).unwrap())
            .collect(),
    )
}

fn count_open(connections: &[TcpStream]) -> usize {
    let is_open = |connection: &&TcpStream| {
        connection.set_nonblocking(true).unwrap();
        connection
            .peek(&mut [0])
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    connections.iter().filter(is_open).count()
}

#[test]
fn silent_connections_beyond_the_limit_of_handshakes_are_closed() {
    let links = Links::new();
    let (_a, silent) = with_silent_connections(&links, 600_000);
    until("four are left", || count_open(&silent) == 4);
}

#[test]
fn silent_connections_time_out_and_make_room_for_a_peer() {
    let links = Links::new();
    let (_a, silent) = with_silent_connections(&links, 1_000);
    until("all are closed", || count_open(&silent) == 0);
    links.node("b", &["a"]).wait_for("up", "a");
}

#[test]
fn a_message_does_not_wait_for_the_next_tick() {
    let links = Links::new();
    let (mut a, mut b) = (links.node("a", &["b"]), links.node("b", &["a"]));
    both_up(&mut a, &mut b);
    a.tell("ping b 200");
    // Ticks come every 100 ms. Waiting for them would delay every round trip, and a busy machine
    // delays only some.
    let fastest_us = a.next("pinged")["fastest_us"].as_u64().unwrap();
    assert!(fastest_us < 50_000, "{fastest_us} µs");
}

#[test]
fn several_nodes_do_not_share_an_embedded_store() {
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(muster_tests::binary())
        .args([
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--set",
            "cluster.listen=127.0.0.1:0",
            "--data-dir",
        ])
        .arg(folder.path().join("data"))
        .output()
        .unwrap();

    assert!(!output.status.success());
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(
        said.contains("cluster.listen") && said.contains("store"),
        "{said}"
    );
    assert!(!folder.path().join("data").exists(), "nothing was begun");
}
