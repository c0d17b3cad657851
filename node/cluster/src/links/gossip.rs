//! Address gossip. Nodes send each other their own addresses and the addresses of their peers, so a
//! new node needs only one configured address to find the entire cluster.
//!
//! `ClusterNodes` is this node's view of the cluster, and a peer is any other node. A *sighting*
//! reports whether the sender can reach one particular node.

use std::collections::BTreeMap;

use muster_protocol::cluster::frame::{NodeFrame, NodeFrameHeader, PEER_ADDRESSES_MAX};
use muster_protocol::cluster::reachability::Sighting;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::nodes::ClusterNodes;

/// An address expires this long after it was last announced.
const ADDRESS_TTL_MS: u64 = 60_000;

/// Gossiped addresses, each with the time of its last announcement.
pub struct GossipedAddresses {
    addresses_max: usize,
    addresses: Mutex<BTreeMap<SmolStr, u64>>,
}

impl GossipedAddresses {
    /// Creates a table that stores at most `addresses_max` addresses.
    pub fn new(addresses_max: usize) -> Self {
        Self {
            addresses_max,
            addresses: Mutex::default(),
        }
    }

    pub fn record(&self, address: &SmolStr, now_ms: u64) {
        let mut addresses = self.addresses.lock();
        if let Some(announced_at_ms) = addresses.get_mut(address) {
            *announced_at_ms = now_ms;
            return;
        }
        addresses
            .retain(|_, announced_at_ms| now_ms.saturating_sub(*announced_at_ms) < ADDRESS_TTL_MS);
        if addresses.len() < self.addresses_max {
            addresses.insert(address.clone(), now_ms);
        }
    }

    /// Returns the addresses that have not expired.
    pub fn all(&self, now_ms: u64) -> Vec<SmolStr> {
        let addresses = self.addresses.lock();
        let fresh = addresses.iter().filter(|(_, announced_at_ms)| {
            now_ms.saturating_sub(**announced_at_ms) < ADDRESS_TTL_MS
        });
        fresh.map(|(address, _)| address.clone()).collect()
    }
}

/// The information about the cluster that a node sends with each heartbeat.
pub struct Gossip {
    /// The node's advertised address.
    pub own_address: Option<SmolStr>,
    /// A sample of peer addresses.
    pub peer_addresses: Vec<SmolStr>,
    /// Which other nodes this node can reach.
    pub sightings: Option<Vec<Sighting>>,
    /// The number of the node's last renewal in the registry.
    pub renewal: Option<u64>,
}

impl ClusterNodes {
    /// Returns this node's gossip. If there are many peers, only a random sample of their addresses
    /// is included.
    pub(crate) fn gossip(&self) -> Gossip {
        let mut others: Vec<SmolStr> = self
            .all_peers()
            .iter()
            .filter_map(|peer| peer.address_if_up())
            .collect();
        if others.len() > PEER_ADDRESSES_MAX {
            let random = self.environment.random();
            let offset = u64::from_be_bytes(random) % others.len() as u64;
            others.rotate_left(usize::try_from(offset).unwrap_or(0));
            others.truncate(PEER_ADDRESSES_MAX);
        }

        Gossip {
            own_address: self.address.clone(),
            peer_addresses: others,
            sightings: self.sightings(),
            renewal: self.stored_renewal(),
        }
    }

    /// Announces this node to all other nodes over the fallback transport (Redis).
    pub(crate) fn announce(&self) {
        let Some(fallback) = &self.fallback else {
            return;
        };

        let Gossip {
            own_address,
            peer_addresses,
            ..
        } = self.gossip();
        let header = NodeFrameHeader {
            address: own_address,
            peer_addresses,
            ..self.header(None)
        };
        if let Ok(frame) = NodeFrame::encode(&header, &[]) {
            // Announcements are periodic, so a dropped one needs no retry.
            let _ = fallback.announce(frame);
        }
    }

    /// Records the addresses gossiped in a frame's header.
    pub(crate) fn record_gossiped_addresses(&self, header: &NodeFrameHeader) {
        let announced = header.peer_addresses.iter().chain(&header.address);
        for address in announced.filter(|address| Some(*address) != self.address.as_ref()) {
            if self.config.may_dial(address) {
                self.gossiped_addresses.record(address, self.now_ms());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_few_and_those_that_nobody_tells_any_more_are_forgotten() {
        let hints = GossipedAddresses::new(2);
        for address in ["a:1", "b:1", "c:1"] {
            hints.record(&address.into(), 0);
        }
        assert_eq!(hints.all(0), ["a:1", "b:1"]);
        hints.record(&"b:1".into(), ADDRESS_TTL_MS - 1);
        assert_eq!(hints.all(ADDRESS_TTL_MS), ["b:1"]);
        hints.record(&"c:1".into(), ADDRESS_TTL_MS);
        assert_eq!(hints.all(ADDRESS_TTL_MS), ["b:1", "c:1"]);
    }
}
