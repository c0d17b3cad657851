//! Chooses the node that owns a task's stream or a hosted agent.
//!
//! Each node's name is hashed together with the id of the stream or agent. The hash is the node's
//! score, and the live node with the highest score is the owner (rendezvous hashing). When a node
//! joins or leaves, only the streams and agents that this node gains or loses get a new owner.
//!
//! It is safe for nodes to disagree about the owner, because the store rejects writes from a former
//! owner. Each change of owner increments the epoch in the store, and a write that carries an older
//! epoch fails.

use super::ClusterMember;
use super::hash::hash;
use crate::base::ids::TaskId;
use crate::base::node_key::NodeKey;
use crate::hosted::names::InstanceKey;

/// Returns the node that owns a task's stream. Nodes that are shutting down are chosen only as a
/// last resort. A node that every other node can reach is preferred over one that some cannot.
/// Returns `None` if no node can work.
#[must_use]
pub fn owner_of(task_id: TaskId, nodes: &[ClusterMember]) -> Option<&NodeKey> {
    highest_scoring_node(task_id.as_bytes(), nodes)
}

/// Returns the node that owns a task's stream, preferring the node that the task's worker is
/// connected to. `producer_node` is the `NodeKey` of the worker's node, as text. If that node is
/// not among the `candidates`, for example because it is shutting down, the result is the same as
/// that of `owner_of`.
#[must_use]
pub fn owner_with_producer<'a>(
    task_id: TaskId,
    producer_node: Option<&str>,
    nodes: &'a [ClusterMember],
) -> Option<&'a NodeKey> {
    let producer = producer_node.and_then(|name| {
        candidates(nodes).find(|key| name.starts_with(key.name.as_str()) && key.to_string() == name)
    });
    producer.or_else(|| owner_of(task_id, nodes))
}

/// Returns the node that runs a hosted agent. The node is chosen in the same way as in `owner_of`.
#[must_use]
pub fn owner_of_agent<'a>(agent: &InstanceKey, nodes: &'a [ClusterMember]) -> Option<&'a NodeKey> {
    highest_scoring_node(agent.to_string().as_bytes(), nodes)
}

fn highest_scoring_node<'a>(item_key: &[u8], nodes: &'a [ClusterMember]) -> Option<&'a NodeKey> {
    candidates(nodes).max_by_key(|key| (score(&key.name, item_key), &key.name))
}

/// Returns the nodes that are best suited to own streams and hosted agents. The nodes are ranked by
/// two criteria. First, a node that keeps running is better than a node that is shutting down.
/// Second, a node that all other nodes can reach is better than a node that some cannot reach. Only
/// the nodes with the best rank are returned. A node that cannot work is never returned.
fn candidates(nodes: &[ClusterMember]) -> impl Iterator<Item = &NodeKey> {
    let rank = |member: &ClusterMember| (!member.draining, member.is_reached_by_all);
    let working_nodes = || nodes.iter().filter(|member| member.can_work);
    let best_rank = working_nodes().map(rank).max();
    working_nodes()
        .filter(move |member| Some(rank(member)) == best_rank)
        .map(|member| &member.key)
}

/// Returns a node's score for a stream or agent. This function must never change, because nodes of
/// two versions run side by side and must choose the same owner. The score depends on the node's
/// name but not on its start time, so a restarted node gets its streams back.
fn score(name: &str, item_key: &[u8]) -> u64 {
    hash(name.bytes().chain([0xff]).chain(item_key.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Timestamp;

    fn member(name: &str, draining: bool) -> ClusterMember {
        ClusterMember {
            key: NodeKey {
                name: name.into(),
                incarnation: 1,
            },
            draining,
            suspect: false,
            is_reached_by_all: true,
            can_work: true,
        }
    }

    fn task(n: u32) -> TaskId {
        let mut entropy = [0; 10];
        entropy[6..].copy_from_slice(&n.to_be_bytes());
        TaskId::new(Timestamp::from_unix_ms(1_764_000_000_000), entropy)
    }

    #[test]
    fn streams_are_spread_evenly_and_only_those_of_a_node_that_goes_move() {
        let nodes: Vec<_> = (0..5)
            .map(|n| member(&format!("muster-{n}"), false))
            .collect();
        let mut counts = std::collections::HashMap::<_, u32>::new();
        for n in 0..10_000 {
            let owner = owner_of(task(n), &nodes).unwrap();
            *counts.entry(owner.name.clone()).or_default() += 1;
            let without: Vec<_> = nodes
                .iter()
                .filter(|node| node.key.name != "muster-3")
                .cloned()
                .collect();
            let next = owner_of(task(n), &without).unwrap();
            assert!(owner.name == "muster-3" || owner == next);
        }

        assert!(
            counts.values().all(|count| (1_700..2_300).contains(count)),
            "{counts:?}"
        );
    }

    #[test]
    fn a_node_going_away_takes_nothing_while_there_is_another() {
        let nodes = [member("a", true), member("b", false)];
        assert!((0..100).all(|n| owner_of(task(n), &nodes).unwrap().name == "b"));
        assert_eq!(owner_of(task(1), &nodes[..1]).unwrap().name, "a");
        assert_eq!(owner_of(task(1), &[]), None);
    }

    #[test]
    fn a_node_that_cannot_work_owns_nothing_even_as_a_last_resort() {
        let broken = ClusterMember {
            can_work: false,
            ..member("a", false)
        };
        let nodes = [broken, member("b", true)];
        let owner = owner_with_producer(task(1), Some("a#1"), &nodes);
        assert_eq!(owner.unwrap().name, "b");
        assert_eq!(owner_of(task(1), &nodes[..1]), None);
    }

    #[test]
    fn the_score_is_the_same_at_every_version() {
        assert_eq!(score("muster-0", &[0; 16]), FIXED);
    }

    /// Nodes that compute different scores would choose different owners.
    const FIXED: u64 = 11_375_039_162_614_763_010;
}
