//! Runs membership, presence and ownership for many nodes on a simulated network, and counts what
//! they send.
//!
//! A message takes 10 to 30 ms and keeps its order. Bytes are those of presence messages, without
//! their frames. Links and their acknowledgements are not simulated.

use std::collections::BTreeMap;

use super::simulation::Dice;
use super::*;
use crate::base::ids::TaskId;
use crate::cluster;
use crate::cluster::membership::{self, ClusterMembership, LivenessReport, LivenessTimeouts};
use crate::cluster::owner::owner_of;

const STEP_MS: u64 = 10;
/// How often a node's presence actor flushes.
const FLUSH_MS: u64 = 50;
const TIMING: LivenessTimeouts = LivenessTimeouts {
    heartbeat_ms: 1_000,
    suspect_after_ms: 3_000,
    down_after_ms: 5_000,
};

struct Node {
    key: NodeKey,
    membership: ClusterMembership,
    replicas: PresenceReplicator,
    /// Where in a second its timers fire.
    phase_ms: u64,
    delay_ms: u64,
    next_push_ms: u64,
}

impl Node {
    fn apply(
        &mut self,
        changes: impl IntoIterator<Item = membership::MembershipChange>,
        out: &mut ReplicationEffects,
    ) {
        for change in changes {
            match change {
                membership::MembershipChange::Up(peer) => self.replicas.add_peer(&peer, out),
                membership::MembershipChange::Down(peer) => self.replicas.remove_peer(&peer, out),
            }
        }
    }
}

/// A heartbeat has no message.
type Frame = (LivenessReport, Option<PresenceMessage>);

struct World {
    dice: Dice,
    now_ms: u64,
    keys: Vec<NodeKey>,
    nodes: Vec<Node>,
    under_way: BTreeMap<(u64, NodeKey), Vec<Frame>>,
    messages: usize,
    bytes: usize,
}

impl World {
    fn new(count: usize) -> Self {
        let mut dice = Dice(7);
        let keys: Vec<_> = (0..count)
            .map(|n| key_of(&format!("node-{n}"), 1))
            .collect();
        let node = |key: &NodeKey| {
            let mut replicas =
                PresenceReplicator::new(key, ReplicationLimits::from(&Limits::default()));
            replicas.start_recording(std::iter::empty());
            let membership =
                ClusterMembership::new(key.clone(), TIMING, Limits::default().cluster_peers_max);
            let phase_ms = dice.roll(100) as u64 * STEP_MS;
            let delay_ms = (1 + dice.roll(3) as u64) * STEP_MS;
            Node {
                key: key.clone(),
                membership,
                replicas,
                phase_ms,
                delay_ms,
                next_push_ms: 0,
            }
        };

        let nodes = keys.iter().map(node).collect();
        Self {
            dice,
            now_ms: 0,
            keys,
            nodes,
            under_way: BTreeMap::new(),
            messages: 0,
            bytes: 0,
        }
    }

    fn step(&mut self) {
        self.now_ms += STEP_MS;
        let now_ms = self.now_ms;
        for node in &mut self.nodes {
            let mut out = ReplicationEffects::default();
            for (heard, message) in self
                .under_way
                .remove(&(now_ms, node.key.clone()))
                .unwrap_or_default()
            {
                let changes = node.membership.record_frame(&heard, now_ms).unwrap();
                node.apply(changes, &mut out);
                message
                    .into_iter()
                    .for_each(|message| node.replicas.receive(&heard.key, message, &mut out));
            }

            let heard = LivenessReport {
                key: node.key.clone(),
                draining: false,
                goodbye: false,
                cannot_work: false,
                renewal: None,
                sightings: None,
            };

            let mut frames = Vec::new();
            if now_ms % TIMING.heartbeat_ms == node.phase_ms {
                let heartbeat = LivenessReport {
                    sightings: node.membership.sightings(now_ms),
                    ..heard.clone()
                };

                for peer in self.keys.iter().filter(|key| **key != heard.key) {
                    let change = node.membership.tick(&peer.name, now_ms);
                    node.apply(change, &mut out);
                    frames.push((peer.clone(), (heartbeat.clone(), None)));
                }

                node.membership.update_reachability(now_ms);
                node.replicas.send_digests(&mut out);
            }

            if (now_ms + node.phase_ms).is_multiple_of(FLUSH_MS)
                && now_ms >= node.next_push_ms
                && node.replicas.has_unsent_changes()
            {
                node.next_push_ms = now_ms + node.replicas.push_interval_ms();
                node.replicas.push(&mut out);
            }

            for (to, message) in out.messages {
                self.bytes += cluster::NodeMessage::Presence(message.clone())
                    .encode()
                    .unwrap()
                    .len();
                frames.push((to, (heard.clone(), Some(message))));
            }

            self.messages += frames.len();
            for (to, frame) in frames {
                self.under_way
                    .entry((now_ms + node.delay_ms, to))
                    .or_default()
                    .push(frame);
            }
        }
    }

    /// Prints and returns the milliseconds until `is_done`, and the messages of one node meanwhile.
    fn phase(
        &mut self,
        name: &str,
        mut is_done: impl FnMut(&mut Self, u64) -> bool,
    ) -> (u64, usize) {
        let began_ms = self.now_ms;
        self.messages = 0;
        self.bytes = 0;
        while !is_done(self, self.now_ms - began_ms) {
            assert!(
                self.now_ms - began_ms < 20_000,
                "{name}: the nodes do not converge"
            );
            self.step();
        }

        let count = self.keys.len();
        let ms = self.now_ms - began_ms;
        println!(
            "{count} nodes, {name}: {ms} ms; each sent {} messages, {} bytes",
            self.messages / count,
            self.bytes / count
        );
        (ms, self.messages / count)
    }

    fn has_converged(&self) -> bool {
        let entries: usize = self
            .nodes
            .iter()
            .map(|node| node.replicas.local().len())
            .sum();
        self.nodes.iter().all(|node| {
            node.membership
                .peers()
                .filter(|known| known.is_up())
                .count()
                == self.nodes.len() - 1
                && node.replicas.remote_entries() + node.replicas.local().len() == entries
        })
    }

    /// The owners of some streams, on which all nodes must agree.
    fn owners(&self) -> Vec<NodeKey> {
        let mut views = self.nodes.iter().map(|node| {
            let members = node.membership.members().nodes;
            (0..=u8::MAX)
                .map(|n| {
                    owner_of(TaskId::from_bytes([n; 16]), &members)
                        .unwrap()
                        .clone()
                })
                .collect::<Vec<_>>()
        });
        let owners = views.next().unwrap();
        assert!(views.all(|view| view == owners));
        owners
    }
}

fn simulate(count: usize) {
    let mut world = World::new(count);
    assert!(world.phase("starting", |world, _| world.has_converged()).0 <= 2_000);
    (0..5_000 / STEP_MS).for_each(|_| world.step());
    assert_eq!(
        world.phase("idle", |_, ms| ms == 1_000).1,
        (count - 1) + 2,
        "a heartbeat for each peer, and a digest for two of them"
    );

    let (ms, messages) = world.phase("1,000 joins in a second", |world, ms| {
        for number in (ms..ms + STEP_MS).filter(|number| *number < 1_000) {
            let node = &mut world.nodes[world.dice.roll(count)];
            node.replicas.put(
                id("discovery", &format!("agent-{number}"), number),
                meta(number, "ref", r#"{"name":"Agent"}"#),
            );
        }
        ms >= 1_000 && world.has_converged()
    });
    assert!(
        ms <= 1_000 + 250 - FLUSH_MS,
        "the last join is seen everywhere within 250 ms"
    );
    assert!(messages <= 12 * count, "changes travel in batches");

    let before = world.owners();
    world.nodes.retain(|node| node.key != before[0]);
    assert!(
        world
            .phase("a node is lost", |world, _| world.has_converged())
            .0
            <= TIMING.down_after_ms + 1_100
    );
    for (old, new) in before.iter().zip(world.owners()) {
        assert_eq!(
            *old != new,
            *old == before[0],
            "only the streams of the lost node move"
        );
    }
}

#[test]
fn fifty_nodes_converge() {
    simulate(50);
}

#[test]
#[ignore = "takes a minute; scripts/bench simulation runs it"]
fn two_hundred_nodes_converge() {
    simulate(200);
}
