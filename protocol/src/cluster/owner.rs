//! Assigns task streams and hosted agents to nodes by rendezvous hashing: the live node with the
//! highest score is the owner. When a node joins or leaves, only its own share moves. Nodes need
//! not agree: if two claim ownership, the store's epochs fence one off.

use super::Member;
use super::hash::hash;
use crate::base::ids::TaskId;
use crate::base::node_key::NodeKey;
use crate::hosted::names::Key;

/// The owner of a task's stream. Prefers nodes that everyone reaches, then partly reachable ones,
/// then draining ones.
#[must_use]
pub fn owner_of(task: TaskId, nodes: &[Member]) -> Option<&NodeKey> {
    owner(task.as_bytes(), nodes)
}

/// Like [`owner_of`] for a stream that may have been moved to its producer's node, which is named
/// as [`NodeKey`] displays it. That process owns it for as long as it could own any.
#[must_use]
pub fn owner_with_producer<'a>(
    task: TaskId,
    producer_node: Option<&str>,
    nodes: &'a [Member],
) -> Option<&'a NodeKey> {
    let producer = producer_node.and_then(|name| {
        candidates(nodes).find(|key| name.starts_with(key.name.as_str()) && key.to_string() == name)
    });
    producer.or_else(|| owner_of(task, nodes))
}

/// Like [`owner_of`] for a hosted agent.
#[must_use]
pub fn owner_of_agent<'a>(agent: &Key, nodes: &'a [Member]) -> Option<&'a NodeKey> {
    owner(agent.to_string().as_bytes(), nodes)
}

fn owner<'a>(what: &[u8], nodes: &'a [Member]) -> Option<&'a NodeKey> {
    candidates(nodes).max_by_key(|key| (score(&key.name, what), &key.name))
}

fn candidates(nodes: &[Member]) -> impl Iterator<Item = &NodeKey> {
    let rank = |member: &Member| (!member.draining, member.central);
    let first = nodes.iter().map(rank).max();
    nodes
        .iter()
        .filter(move |member| Some(rank(member)) == first)
        .map(|member| &member.key)
}

/// Must never change, because nodes of two versions run side by side. Uses the node's name, not its
/// incarnation, so a restarted node gets its streams back.
fn score(name: &str, what: &[u8]) -> u64 {
    hash(name.bytes().chain([0xff]).chain(what.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Timestamp;

    fn member(name: &str, draining: bool) -> Member {
        Member {
            key: NodeKey {
                name: name.into(),
                incarnation: 1,
            },
            draining,
            suspect: false,
            central: true,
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
    fn the_score_is_the_same_at_every_version() {
        assert_eq!(score("muster-0", &[0; 16]), FIXED);
    }

    /// What version 0.1.0 computed.
    const FIXED: u64 = 11_375_039_162_614_763_010;
}
