//! Admission and failure detection, without a registry.

use super::*;

const TIMING: LivenessTimeouts = LivenessTimeouts {
    heartbeat_ms: 1_000,
    suspect_after_ms: 3_000,
    down_after_ms: 5_000,
};

fn key(name: &str, incarnation: u64) -> NodeKey {
    NodeKey {
        name: name.into(),
        incarnation,
    }
}

fn membership() -> ClusterMembership {
    ClusterMembership::new(key("a", 10), TIMING, 3)
}

fn from(name: &str, incarnation: u64) -> LivenessReport {
    LivenessReport {
        key: key(name, incarnation),
        draining: false,
        goodbye: false,
        cannot_work: false,
        renewal: None,
        sightings: None,
    }
}

fn up(name: &str, incarnation: u64) -> MembershipChange {
    MembershipChange::Up(key(name, incarnation))
}

fn down(name: &str, incarnation: u64) -> MembershipChange {
    MembershipChange::Down(key(name, incarnation))
}

#[test]
fn silence_makes_a_node_suspect_then_gone_and_a_word_brings_it_back() {
    let mut members = membership();
    assert_eq!(members.record_frame(&from("b", 1), 0), Ok(vec![up("b", 1)]));
    assert_eq!(members.record_frame(&from("b", 1), 1_000), Ok(vec![]));
    assert_eq!(members.tick("b", 3_999), None);
    assert!(!members.members().nodes[1].suspect);
    assert_eq!(members.tick("b", 4_000), None);
    assert!(members.members().nodes[1].suspect && members.members().isolated);
    assert_eq!(members.tick("b", 6_000), Some(down("b", 1)));
    assert_eq!(members.tick("b", 7_000), None);

    let view = members.members();
    assert_eq!((view.nodes.len(), view.isolated), (1, true));
    assert_eq!(
        members.record_frame(&from("b", 1), 8_000),
        Ok(vec![up("b", 1)])
    );
    assert!(!members.members().isolated);
}

#[test]
fn what_members_gives_does_not_change_unnoticed_and_most_of_what_is_heard_changes_nothing() {
    let mut members = membership();
    assert!(members.take_changed());
    let mut known = members.members();
    let mut noticed = 0;
    let mut look = |members: &mut ClusterMembership, what: &str| {
        let now = members.members();
        let changed = members.take_changed();
        assert!(
            changed || now == known,
            "{what} changed something unnoticed"
        );
        noticed += u32::from(changed);
        known = now;
    };

    for at_ms in 0..100 {
        members.record_frame(&from("b", 1), at_ms).unwrap();
        look(&mut members, "a word");
    }

    members
        .record_frame(
            &LivenessReport {
                draining: true,
                ..from("b", 1)
            },
            100,
        )
        .unwrap();

    look(&mut members, "draining");
    for (at_ms, what) in [
        (200, "a moment"),
        (3_200, "silence"),
        (6_200, "long silence"),
    ] {
        members.tick("b", at_ms);
        look(&mut members, what);
    }

    members.record_frame(&from("b", 2), 7_000).unwrap();
    look(&mut members, "another process");
    members
        .record_frame(
            &LivenessReport {
                goodbye: true,
                ..from("b", 2)
            },
            7_001,
        )
        .unwrap();

    look(&mut members, "a goodbye");
    members.set_unresponsive_addresses(1);
    look(&mut members, "an address where nobody answers");
    members.drain();
    look(&mut members, "draining oneself");
    assert_eq!(noticed, 8);
}

#[test]
fn a_later_process_replaces_at_once_and_an_older_one_is_refused() {
    let mut members = membership();
    members.record_frame(&from("b", 5), 0).unwrap();
    assert_eq!(
        members.record_frame(&from("b", 6), 1),
        Ok(vec![down("b", 5), up("b", 6)])
    );

    let refused = members.record_frame(&from("b", 5), 2);
    assert_eq!(
        refused,
        Err(AdmissionError::OlderIncarnation {
            key: key("b", 5),
            known: 6
        })
    );

    members.tick("b", 5_001);
    assert!(members.record_frame(&from("b", 5), 5_002).is_err());
    assert_eq!(
        members.record_frame(&from("b", 5), 1 + OLDER_INCARNATION_REJECTED_MS),
        Ok(vec![up("b", 5)])
    );
}

#[test]
fn a_goodbye_is_the_last_word_and_leaves_nobody_cut_off() {
    let mut members = membership();
    members.record_frame(&from("b", 1), 0).unwrap();
    let draining = LivenessReport {
        draining: true,
        ..from("b", 1)
    };
    assert_eq!(members.record_frame(&draining, 1), Ok(vec![]));
    assert!(members.members().nodes[1].draining);

    let goodbye = LivenessReport {
        goodbye: true,
        ..from("b", 1)
    };
    assert_eq!(members.record_frame(&goodbye, 2), Ok(vec![down("b", 1)]));
    assert_eq!(
        members.record_frame(&from("b", 1), 3),
        Ok(vec![]),
        "late words do not bring it back"
    );

    assert_eq!(members.members().nodes.len(), 1);
    assert!(!members.members().isolated);
    assert_eq!(members.record_frame(&from("b", 2), 4), Ok(vec![up("b", 2)]));
}

#[test]
fn who_is_alone_by_configuration_is_not_cut_off_and_who_waits_for_others_is() {
    let mut members = membership();
    assert!(!members.members().isolated);
    members.set_unresponsive_addresses(2);
    assert!(members.members().isolated);
    members.record_frame(&from("c", 1), 0).unwrap();
    assert!(!members.members().isolated);
}

#[test]
fn names_are_ones_own_and_room_is_bounded() {
    let mut members = membership();
    assert_eq!(
        members.check_admission(&key("a", 10), 0),
        Err(AdmissionError::Loopback)
    );
    assert!(matches!(
        members.record_frame(&from("a", 11), 0),
        Err(AdmissionError::DuplicateName { .. })
    ));

    for name in ["b", "c", "d"] {
        members.record_frame(&from(name, 1), 0).unwrap();
    }

    assert_eq!(
        members.record_frame(&from("e", 1), 1),
        Err(AdmissionError::Full { most: 3 })
    );
    members.tick("c", 5_000);
    assert_eq!(
        members.record_frame(&from("e", 1), 5_001),
        Ok(vec![up("e", 1)])
    );
    assert_eq!(members.peers().count(), 3);
}

#[test]
fn where_a_link_is_cut_between_two_the_one_that_hears_both_is_central_and_they_know_it() {
    let mut members = membership();
    let says = |name: &str, heard: &[(&str, u64, u64)]| LivenessReport {
        sightings: Some(
            heard
                .iter()
                .map(|(name, life, ms)| Sighting((*name).into(), *life, *ms))
                .collect(),
        ),
        ..from(name, 1)
    };

    let central = |members: &ClusterMembership| -> Vec<SmolStr> {
        members
            .members()
            .nodes
            .into_iter()
            .filter(|node| node.is_reached_by_all)
            .map(|node| node.key.name)
            .collect()
    };

    members.record_frame(&from("b", 1), 0).unwrap();
    members.record_frame(&from("c", 1), 0).unwrap();
    assert_eq!(central(&members), ["a", "b", "c"]);

    // From now on c is not heard here, but by b.
    for at_ms in (1_000..=6_000).step_by(1_000) {
        members
            .record_frame(&says("b", &[("a", 10, 0), ("c", 1, 200)]), at_ms)
            .unwrap();
        members.tick("c", at_ms);
    }

    assert_eq!(members.members().nodes.len(), 2);
    assert_eq!(central(&members), ["b"]);
    members.record_frame(&from("c", 1), 7_000).unwrap();
    assert_eq!(central(&members), ["a", "b", "c"]);
    assert_eq!(
        members.sightings(7_500).unwrap(),
        [Sighting("b".into(), 1, 1_500), Sighting("c".into(), 1, 500)]
    );
}

#[test]
fn a_node_where_nobody_listens_any_more_is_gone_soon_unless_it_is_heard() {
    let mut members = ClusterMembership::new(
        NodeKey {
            name: "a".into(),
            incarnation: 1,
        },
        TIMING,
        8,
    );

    let key = NodeKey {
        name: "b".into(),
        incarnation: 1,
    };
    let heard = LivenessReport {
        key: key.clone(),
        draining: false,
        goodbye: false,
        cannot_work: false,
        renewal: None,
        sightings: None,
    };

    members.record_frame(&heard, 0).unwrap();
    members.record_refused_connection("b");
    assert_eq!(members.tick("b", 1_499), None);

    // By another way.
    members.record_frame(&heard, 1_499).unwrap();
    assert_eq!(members.tick("b", 4_000), None);

    // The absence of another process of the same name says nothing about this process.
    let other = NodeKey {
        incarnation: 2,
        ..key.clone()
    };
    members.record_unreachable(&other, 3_000);
    members.record_unreachable(&other, 4_000);
    assert_eq!(members.tick("b", 4_000), None);

    // The node may be about to connect again.
    members.record_unreachable(&key, 3_800);
    assert_eq!(members.tick("b", 4_000), None);
    members.record_unreachable(&key, 4_300);
    assert_eq!(members.tick("b", 4_300), Some(MembershipChange::Down(key)));
}

#[test]
fn between_rare_heartbeats_a_node_is_not_gone_because_nobody_listens() {
    let timing = LivenessTimeouts {
        heartbeat_ms: 5_000,
        suspect_after_ms: 12_000,
        down_after_ms: 20_000,
    };
    let mut members = ClusterMembership::new(key("a", 1), timing, 8);
    for beat in 0..3 {
        assert_eq!(
            members
                .record_frame(&from("b", 1), beat * 5_000)
                .unwrap()
                .len(),
            usize::from(beat == 0)
        );
        // The node is heard over another transport than the one that is refused.
        members.record_refused_connection("b");
        assert_eq!(members.tick("b", beat * 5_000 + 4_999), None);
    }

    assert_eq!(members.tick("b", 15_500), Some(down("b", 1)));
}
