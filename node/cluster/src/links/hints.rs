//! Address gossip: nodes share their own and their peers' addresses, so one seed is enough to find
//! the cluster.

use std::collections::BTreeMap;

use muster_protocol::cluster::frame::{Frame, Header, OTHERS_MAX};
use muster_protocol::cluster::reachability::Sighting;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::nodes::Nodes;

/// An address expires this long after it was last announced.
const KEPT_MS: u64 = 60_000;

/// Gossiped addresses, each with the time of its last announcement.
pub struct Hints {
    most: usize,
    addresses: Mutex<BTreeMap<SmolStr, u64>>,
}

impl Hints {
    /// Holds at most `most` addresses.
    pub fn new(most: usize) -> Self {
        Self {
            most,
            addresses: Mutex::default(),
        }
    }

    pub fn note(&self, address: &SmolStr, now_ms: u64) {
        let mut addresses = self.addresses.lock();
        if let Some(told_at_ms) = addresses.get_mut(address) {
            *told_at_ms = now_ms;
            return;
        }
        addresses.retain(|_, told_at_ms| now_ms.saturating_sub(*told_at_ms) < KEPT_MS);
        if addresses.len() < self.most {
            addresses.insert(address.clone(), now_ms);
        }
    }

    /// The unexpired addresses.
    pub fn all(&self, now_ms: u64) -> Vec<SmolStr> {
        let addresses = self.addresses.lock();
        let fresh = addresses
            .iter()
            .filter(|(_, told_at_ms)| now_ms.saturating_sub(**told_at_ms) < KEPT_MS);
        fresh.map(|(address, _)| address.clone()).collect()
    }
}

/// The periodic gossip of a node.
pub struct Gossip {
    /// The node's advertised address.
    pub own: Option<SmolStr>,
    /// A sample of peer addresses.
    pub others: Vec<SmolStr>,
    pub sightings: Option<Vec<Sighting>>,
}

impl Nodes {
    /// This node's gossip, with a varying sample of peer addresses.
    pub(crate) fn known_nodes(&self) -> Gossip {
        let mut others: Vec<SmolStr> = self
            .all_peers()
            .iter()
            .filter_map(|peer| peer.address_if_up())
            .collect();
        if others.len() > OTHERS_MAX {
            let random = self.environment.random();
            let offset = u64::from_be_bytes(random) % others.len() as u64;
            others.rotate_left(usize::try_from(offset).unwrap_or(0));
            others.truncate(OTHERS_MAX);
        }

        Gossip {
            own: self.address.clone(),
            others,
            sightings: self.sightings(),
        }
    }

    /// Broadcasts this node's presence over the fallback transport.
    pub(crate) fn announce(&self) {
        let Some(fallback) = &self.fallback else {
            return;
        };

        let Gossip { own, others, .. } = self.known_nodes();
        let header = Header {
            address: own,
            others,
            ..self.header(None)
        };
        if let Ok(frame) = Frame::encode(&header, &[]) {
            // Announcements are periodic, so a dropped one needs no retry.
            let _taken = fallback.announce(frame);
        }
    }

    /// Records the addresses gossiped in a frame's header.
    pub(crate) fn note_addresses(&self, header: &Header) {
        let told = header.others.iter().chain(&header.address);
        for address in told.filter(|address| Some(*address) != self.address.as_ref()) {
            if self.config.may_dial(address) {
                self.hints.note(address, self.now_ms());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_few_and_those_that_nobody_tells_any_more_are_forgotten() {
        let hints = Hints::new(2);
        for address in ["a:1", "b:1", "c:1"] {
            hints.note(&address.into(), 0);
        }
        assert_eq!(hints.all(0), ["a:1", "b:1"]);
        hints.note(&"b:1".into(), KEPT_MS - 1);
        assert_eq!(hints.all(KEPT_MS), ["b:1"]);
        hints.note(&"c:1".into(), KEPT_MS);
        assert_eq!(hints.all(KEPT_MS), ["b:1", "c:1"]);
    }
}
