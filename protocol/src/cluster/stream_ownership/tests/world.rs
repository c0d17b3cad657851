//! Several simulated nodes, the network between them, and the faults that disturb both.

use smol_str::{SmolStr, format_smolstr};

use super::node::{CallFate, Command, Event, Node, Packet, Surroundings};
use crate::base::node_key::NodeKey;
use crate::cluster::{ClusterMember, ClusterMembers};

/// SplitMix64.
pub struct Dice(pub u64);

impl Dice {
    pub fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % sides as u64) as usize
    }
}

pub struct World {
    pub nodes: Vec<Node>,
    pub around: Surroundings,
}

impl World {
    pub fn new(node_count: usize) -> Self {
        let new_node = |index| {
            Node::new(NodeKey {
                name: format_smolstr!("node-{index}"),
                incarnation: 0,
            })
        };
        let mut world = Self {
            nodes: (0..node_count).map(new_node).collect(),
            around: Surroundings::default(),
        };
        world.tell_all_members();
        world
    }

    pub fn run(&mut self, index: usize, command: Command) {
        self.nodes[index].run(Some(command), &mut self.around);
    }

    /// Sends a new chunk to a node, and returns the chunk's idempotency key.
    pub fn write(&mut self, index: usize) -> SmolStr {
        let key = format_smolstr!("{}", self.around.next_number());
        self.run(index, Command::Write(key.clone()));
        key
    }

    pub fn is_acknowledged(&self, index: usize, key: &SmolStr) -> bool {
        let acknowledged = &self.nodes[index].acknowledged;
        acknowledged.iter().any(|(known, _)| known == key)
    }

    pub fn owners(&self) -> Vec<usize> {
        let indexes = 0..self.nodes.len();
        indexes.filter(|at| self.nodes[*at].is_owner()).collect()
    }

    /// Tells a node who is up. The node does not see `hidden`, unless that is the node itself.
    fn tell_members(&mut self, index: usize, hidden: usize) {
        let mut members = ClusterMembers::default();
        for (at, node) in self.nodes.iter().enumerate() {
            if at == index || at != hidden {
                members.nodes.push(ClusterMember {
                    key: node.key.clone(),
                    draining: false,
                    suspect: false,
                    is_reached_by_all: true,
                    can_work: node.has_store,
                });
            }
        }

        members.isolated = members.nodes.len() == 1;
        self.nodes[index].members = members;
        self.run(index, Command::Apply(Event::MembersChanged));
    }

    pub fn tell_all_members(&mut self) {
        for index in 0..self.nodes.len() {
            self.tell_members(index, index);
        }
    }

    /// Tells a node that its messages to and from another node may have been lost.
    fn reset_link(&mut self, index: usize, other: usize) {
        if index != other {
            let other_key = self.nodes[other].key.clone();
            self.run(index, Command::Apply(Event::NodeChanged(other_key)));
        }
    }

    pub fn crash(&mut self, index: usize) {
        let old_key = self.nodes[index].key.clone();
        self.nodes[index] = Node::new(NodeKey {
            name: old_key.name.clone(),
            incarnation: old_key.incarnation + 1,
        });
        self.tell_members(index, index);
        for other in 0..self.nodes.len() {
            self.run(other, Command::Apply(Event::NodeChanged(old_key.clone())));
        }
    }

    fn deliver(&mut self, packet: Packet) {
        let index_of = |key: &NodeKey| self.nodes.iter().position(|node| node.key == *key);
        match (index_of(&packet.from), index_of(&packet.to)) {
            (_, Some(index)) => self.run(index, Command::Receive(packet)),
            (Some(index), None) => {
                let Packet { to, number, .. } = packet;
                self.run(index, Command::Apply(Event::SendFailed { to, number }));
            }
            (None, None) => {}
        }
    }

    /// Moves the clock, and fires the timers that are due.
    fn advance(&mut self, ms: u64) {
        let has_tick = (self.around.now_ms + ms) / 5_000 > self.around.now_ms / 5_000;
        self.around.now_ms += ms;
        for node in &mut self.nodes {
            let due_ms = node.stream.as_ref().and_then(|stream| stream.timer_due_ms);
            if has_tick {
                node.run(Some(Command::Apply(Event::Tick)), &mut self.around);
            } else if due_ms.is_some_and(|due_ms| due_ms <= self.around.now_ms) {
                node.run(None, &mut self.around);
            }
        }
    }

    /// Performs one random action. `producer` is the node that receives most of the chunks.
    pub fn step(&mut self, dice: &mut Dice, producer: usize) {
        let node_count = self.nodes.len();
        let index = dice.roll(node_count);
        let store = &mut self.around.store;
        match dice.roll(100) {
            0..40 => {
                if let Some(packet) = self.around.packets.pop_front() {
                    self.deliver(packet);
                }
            }
            40..60 => self.nodes[index].run_store_call(CallFate::Succeeds, store),
            60..80 => self.nodes[index].receive_result(&mut self.around),
            80..85 => drop(self.write(producer)),
            85 => drop(self.write(index)),
            86..89 => self.run(index, Command::Read),
            89 => self.nodes[index].detach_reader(),
            90..94 => self.advance([20, 100, 100, 1_100][dice.roll(4)]),
            94 => self.tell_members(index, index),
            _ => self.disturb(dice, index),
        }
    }

    fn disturb(&mut self, dice: &mut Dice, index: usize) {
        let other = dice.roll(self.nodes.len());
        let packets = &mut self.around.packets;
        let packet_index = dice.roll(packets.len().max(1));
        let store = &mut self.around.store;
        match dice.roll(20) {
            0..3 => drop(packets.remove(packet_index)),
            3..6 => packets.extend(packets.get(packet_index).cloned()),
            6..9 => {
                let delayed = packets.remove(packet_index);
                packets.extend(delayed);
            }
            9..11 => self.tell_members(index, other),
            11 => self.reset_link(index, other),
            12 => self.crash(index),
            13 => self.nodes[index].run_store_call(CallFate::FailsBeforeCommit, store),
            14 => self.nodes[index].run_store_call(CallFate::FailsAfterCommit, store),
            // The first node always keeps its store, so that some node can work.
            15 => self.nodes[index].has_store = index == 0 || dice.roll(2) == 0,
            16 => store.fail_over(0),
            17 => store.fail_over(dice.roll(6)),
            _ => self.notice_era(index),
        }
    }

    /// Lets an idle node notice a failover.
    fn notice_era(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if node.has_store {
            node.era = self.around.store.era;
            node.run(None, &mut self.around);
        }
    }

    /// Ends the disturbances, and tells every node what the cluster would tell it about them.
    pub fn heal(&mut self) {
        self.run_until_quiet();
        self.tell_all_members();
        for index in 0..self.nodes.len() {
            self.notice_era(index);
            for other in 0..self.nodes.len() {
                self.reset_link(index, other);
            }
        }
    }

    /// Delivers all messages and finishes all store calls, without moving the clock.
    pub fn run_until_quiet(&mut self) {
        for _ in 0..10_000 {
            if self.around.packets.is_empty() && !self.nodes.iter().any(Node::awaits_store) {
                return;
            }
            if let Some(packet) = self.around.packets.pop_front() {
                self.deliver(packet);
            }
            for node in &mut self.nodes {
                node.run_store_call(CallFate::Succeeds, &mut self.around.store);
                node.receive_result(&mut self.around);
            }
        }
        panic!("the nodes keep each other busy for ever");
    }

    pub fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.run_until_quiet();
            self.advance(100);
        }
        self.run_until_quiet();
    }
}
