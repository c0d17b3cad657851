//! Decides a node's *standing*, which says whether the node can work. The decision depends on the
//! node's links to the other nodes in the [registry](super::registry). The registry is a database
//! table in which each running node regularly rewrites (*renews*) its own row.
//!
//! A node that cannot work is not ready, and owns no stream, hosted agent or periodic job. The
//! decision affects only availability. The data stays correct while nodes disagree, because the
//! store rejects the writes of a former owner.
//!
//! * A node starts to work once it is linked to every working node. If no node works, the node that
//!   started first goes ahead, so a cluster can start from nothing.
//! * A working node stops if it is cut off from a larger group that contains at least half of the
//!   working nodes. Of two equal groups, the group with the oldest process continues.
//! * If no group contains half of the working nodes, all nodes continue. Otherwise, an outage of
//!   Redis would send the clients of a whole cluster to one node.

use std::collections::BTreeSet;

use crate::base::node_key::NodeKey;

/// Whether a node can work, and the reason if it cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The node has started, and is still linking to the registered nodes.
    Joining,
    Working,
    /// The node is cut off from working nodes that are certainly alive.
    Unlinked,
    /// The node cannot reach the database, although the database itself is up.
    WithoutStore,
}

/// The state of the link to a registered node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerLink {
    /// Frames arrive in both directions.
    Linked,
    /// There is no link. The peer may have just started or just died.
    Missing,
    /// There is no link, although the peer has kept renewing its row.
    Broken,
}

/// Another node whose row in the registry has not expired.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegisteredPeer<'a> {
    pub key: &'a NodeKey,
    pub is_working: bool,
    /// Whether the peer has missed a renewal of its row.
    pub is_overdue: bool,
    pub link: PeerLink,
    /// The registered nodes that the peer receives no frames from.
    pub unheard: &'a BTreeSet<NodeKey>,
}

/// Returns the standing that the links give this node.
pub(super) fn next_standing(
    me: &NodeKey,
    current: Standing,
    peers: &[RegisteredPeer<'_>],
) -> Standing {
    if current == Standing::Working {
        return if is_outnumbered(me, peers) {
            Standing::Unlinked
        } else {
            Standing::Working
        };
    }

    let awaited = awaited_peers(me, peers);
    if awaited.is_empty() {
        Standing::Working
    } else if awaited.iter().any(|peer| peer.link == PeerLink::Broken) {
        Standing::Unlinked
    } else {
        current
    }
}

/// Returns the peers that this node must link to before it may start to work.
fn awaited_peers<'a>(me: &NodeKey, peers: &[RegisteredPeer<'a>]) -> Vec<RegisteredPeer<'a>> {
    let has_working_peer = peers.iter().any(|peer| peer.is_working);
    let has_working_link = peers
        .iter()
        .any(|peer| peer.is_working && peer.link == PeerLink::Linked);

    let mut awaited = Vec::new();
    for peer in peers.iter().filter(|peer| peer.link != PeerLink::Linked) {
        // An overdue peer has probably died. So wait for that peer only if this node has reached no
        // other working node.
        let is_awaited = if has_working_peer {
            peer.is_working && !(peer.is_overdue && has_working_link)
        } else {
            start_order(peer.key) < start_order(me)
        };
        if is_awaited {
            awaited.push(*peer);
        }
    }
    awaited
}

/// Returns whether this node must stop, because it is cut off from a group that takes precedence.
fn is_outnumbered(me: &NodeKey, peers: &[RegisteredPeer<'_>]) -> bool {
    let working_peers = || peers.iter().filter(|peer| peer.is_working);
    let working_count = working_peers().count() + 1;
    let own_group: Vec<&NodeKey> = working_peers()
        .filter(|peer| peer.link == PeerLink::Linked)
        .map(|peer| peer.key)
        .chain([me])
        .collect();

    for rival in working_peers().filter(|peer| peer.link == PeerLink::Broken) {
        // Check the `unheard` lists at both ends of a link, because one node may notice the loss
        // before the other.
        let rival_group: Vec<&NodeKey> = working_peers()
            .filter(|peer| peer.link == PeerLink::Broken)
            .filter(|peer| !rival.unheard.contains(peer.key) && !peer.unheard.contains(rival.key))
            .map(|peer| peer.key)
            .collect();
        let wins = if rival_group.len() == own_group.len() {
            first_started(&rival_group) < first_started(&own_group)
        } else {
            rival_group.len() > own_group.len()
        };
        if wins && 2 * rival_group.len() >= working_count {
            return true;
        }
    }
    false
}

fn first_started<'a>(group: &[&'a NodeKey]) -> Option<(u64, &'a str)> {
    group.iter().map(|key| start_order(key)).min()
}

/// Orders processes by their start times. A wrong clock changes only who wins a tie, and all nodes
/// still agree on the winner.
fn start_order(key: &NodeKey) -> (u64, &str) {
    (key.incarnation, key.name.as_str())
}
