//! Links whose packets are dropped. These tests need root, for a network namespace, and `iptables`.

use std::time::Duration;

use muster_tests::links::{Links, Namespace, both_up, until};
use serde_json::json;

#[test]
fn a_link_that_is_cut_in_one_direction_goes_down_at_both_ends_and_comes_back() {
    let space = Namespace::create();
    let links = Links::new();
    let start = |name: &str, peers: &[&str]| {
        links.start(name, &space.prefix(), &links.settings(name, peers))
    };
    let mut a = start("a", &["b"]);
    let mut b = start("b", &[]);
    both_up(&mut a, &mut b);

    // What a says to b, and not what b says to a.
    links.shut(&space, "a", "b", true);
    b.advance_until_down("a");
    a.advance_until_down("b");
    assert_eq!(
        (&a.status()["isolated"], &b.status()["isolated"]),
        (&json!(true), &json!(true))
    );

    links.shut(&space, "a", "b", false);
    both_up(&mut a, &mut b);
    a.tell("send b 1 3 10");
    assert_eq!(b.messages(3), [1, 2, 3]);
}

#[test]
fn a_link_that_one_end_has_lost_is_replaced_although_the_other_still_holds_it() {
    let space = Namespace::create();
    let links = Links::new();
    let start = |name: &str, peers: &[&str]| {
        links.start(name, &space.prefix(), &links.settings(name, peers))
    };

    // b dials, a decides.
    let (mut a, mut b) = (start("a", &[]), start("b", &["a"]));
    both_up(&mut a, &mut b);

    // Both may dial, and the spare connection takes a moment to close. It may also open only after
    // this look.
    let mut sockets = Vec::new();
    until("one connection", || {
        sockets = b.sockets("01");
        sockets.len() == 1
    });

    let local = sockets[0].0.to_string();
    // Its end is closed by the kernel, and the other end never hears of it.
    space.run(&[
        "iptables", "-A", "INPUT", "-p", "tcp", "--sport", &local, "-j", "DROP",
    ]);
    space.run(&["ss", "-K", "src", &format!("127.0.0.1:{local}")]);
    until("another connection", || {
        b.sockets("01")
            .iter()
            .any(|(port, _)| port.to_string() != local)
    });

    a.tell("send b 0 20 10");
    assert_eq!(b.messages(20), (0..20).collect::<Vec<u64>>());
    assert!(
        !a.comes("down", Duration::from_millis(100))
            && !b.comes("down", Duration::from_millis(100))
    );
}
