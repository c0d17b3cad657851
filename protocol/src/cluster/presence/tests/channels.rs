//! Which nodes get the entries of a channel.

use std::collections::{BTreeSet, VecDeque};

use super::*;

const ROOM: SmolStr = SmolStr::new_static("v1:app/room");

/// Three nodes, of which the first has the entries.
struct Trio {
    names: [NodeKey; 3],
    nodes: [PresenceReplicator; 3],
    seen: [BTreeSet<SmolStr>; 3],
    bytes: [usize; 3],
    leaves: usize,
}

impl Trio {
    fn new() -> Self {
        let names = ["a", "b", "c"].map(|name| key_of(name, 1));
        let mut nodes = names
            .each_ref()
            .map(|name| PresenceReplicator::new(name, BOUNDS));
        nodes
            .iter_mut()
            .for_each(|node| node.start_recording(std::iter::empty()));
        let mut trio = Self {
            names,
            nodes,
            seen: Default::default(),
            bytes: [0; 3],
            leaves: 0,
        };

        for (at, other) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
            trio.meet(at, other, PresenceReplicator::add_peer);
        }
        trio
    }

    fn meet(
        &mut self,
        at: usize,
        other: usize,
        act: fn(&mut PresenceReplicator, &NodeKey, &mut ReplicationEffects),
    ) {
        let name = self.names[other].clone();
        self.step(at, |node, out| act(node, &name, out));
    }

    fn step(
        &mut self,
        at: usize,
        act: impl FnOnce(&mut PresenceReplicator, &mut ReplicationEffects),
    ) {
        let mut out = ReplicationEffects::default();
        act(&mut self.nodes[at], &mut out);
        let mut outcomes = VecDeque::from([(at, out)]);
        while let Some((from, out)) = outcomes.pop_front() {
            for EntryChange { id, meta } in out.changes {
                assert_eq!(id.topic, ROOM);
                if meta.is_some() {
                    self.seen[from].insert(id.key);
                } else {
                    self.leaves += usize::from(self.seen[from].remove(&id.key));
                }
            }

            for (to, message) in out.messages {
                let to = self.names.iter().position(|name| *name == to).unwrap();
                let mut out = ReplicationEffects::default();
                self.bytes[to] += message.bytes();
                self.nodes[to].receive(&self.names[from], message, &mut out);
                outcomes.push_back((to, out));
            }
        }
    }

    fn enter(&mut self, n: u64) {
        self.nodes[0].put(
            id(&ROOM, &format!("k{n}"), n),
            meta(n, &format!("r{n}"), "{}"),
        );
    }

    fn push(&mut self) -> [usize; 2] {
        (0..3)
            .rev()
            .for_each(|at| self.step(at, PresenceReplicator::push));
        [self.seen[1].len(), self.seen[2].len()]
    }
}

#[test]
fn only_watchers_get_entries_and_all_get_their_count() {
    let mut trio = Trio::new();
    (0..500).for_each(|n| trio.enter(n));
    assert_eq!(trio.push(), [0, 0]);
    trio.nodes[1].watch(&ROOM, true);
    assert_eq!(trio.push(), [500, 0]);
    trio.enter(500);
    assert_eq!(trio.push(), [501, 0]);
    assert!(
        trio.bytes[2] < 1_000 && trio.bytes[1] > 10_000,
        "{:?}",
        trio.bytes
    );

    assert_eq!(trio.nodes[2].count(&ROOM, [7].into_iter()), 502);
    assert_eq!(
        trio.nodes[1].count(&ROOM, (0..501).map(|n| track_id(1, n))),
        501
    );
    trio.nodes[1].watch(&ROOM, false);
    assert_eq!(trio.push(), [0, 0]);
}

proptest! {
    #[test]
    fn a_watcher_converges_after_losses_and_one_sided_failures(steps in prop::collection::vec((0..7_u8, 0..6_u64), 0..60)) {
        let mut trio = Trio::new();
        let mut truth = BTreeSet::new();
        for (kind, n) in steps {
            let side = usize::from(n % 2 == 0);
            let key = SmolStr::from(format!("k{n}"));
            match kind {
                0 | 1 => {
                    trio.enter(n);
                    truth.insert(key);
                }
                2 => {
                    trio.nodes[0].remove(id(&ROOM, &key, n));
                    truth.remove(&key);
                }
                3 => trio.nodes[1].watch(&ROOM, n > 1),
                4 => trio.nodes[side].push(&mut ReplicationEffects::default()),
                5 => [PresenceReplicator::remove_peer, PresenceReplicator::add_peer].into_iter().for_each(|act| trio.meet(side, 1 - side, act)),
                _ => _ = trio.push(),
            }
        }
        trio.nodes[1].watch(&ROOM, true);
        (0..9).for_each(|round| trio.step(round % 3, PresenceReplicator::send_digests));
        prop_assert_eq!(&trio.seen[1], &truth);
        prop_assert!(trio.seen[2].is_empty());
        prop_assert_eq!(trio.nodes[2].count(&ROOM, std::iter::empty()), truth.len());
    }
}
