//! Enforces cluster-wide limits without a round trip to other nodes. Sockets and requests are
//! limited per credential, and chunks are limited per agent. The credential or agent that a limit
//! applies to is called a *key*.
//!
//! Every second, each node reports its usage to the others. A node that receives a report adds the
//! reported sockets to its own count. It subtracts the reported requests and chunks from its own
//! token buckets. That can make a bucket's balance negative, but by at most one burst.
//!
//! The alternative is to divide each limit by the number of nodes. That would be exact, but a
//! client with a single connection could then use only a fraction of its limit.
//!
//! The shared limits are approximate:
//!
//! * Each node starts with a full burst, and sees the others' usage up to a second late. A client
//!   can therefore briefly exceed a limit. Excess requests and chunks are deducted later, but
//!   excess sockets stay open.
//! * To keep reports small, a node omits keys whose usage is below [`report_threshold`].
//! * A node that is cut off from the others enforces the limits on its own.
//!
//! The limits per address, per socket and per stream are not shared. For some of them, a single
//! node sees all the traffic. The others exist only to protect the individual node.

use std::collections::HashMap;
use std::hash::Hash;

use serde::{Deserialize, Serialize};

use crate::base::ids::{AgentId, CredentialId};
use crate::base::node_key::NodeKey;
use crate::limits::rate_limiter::Rate;

/// Sets the threshold below which a node does not report a client's usage to the other nodes.
/// Omitting small usage keeps the reports small. With the value 8, the unreported usage on all
/// nodes adds up to at most one eighth of the client's limit.
const UNREPORTED_DIVISOR: usize = 8;
pub const KEYS_PER_REPORT_MAX: usize = 20_000;
/// The maximum number of keys that a node reports, and that a peer stores for that node.
pub const KEYS_PER_NODE_MAX: usize = 100_000;

/// A node's usage report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsageReport {
    /// Whether `sockets` is a full snapshot that replaces earlier reports.
    #[serde(default)]
    #[serde(rename = "whole")]
    pub is_snapshot: bool,
    /// Open sockets per credential.
    #[serde(default)]
    pub sockets: Vec<(CredentialId, u32)>,
    /// Requests per credential since the last report.
    #[serde(default)]
    pub requests: Vec<(CredentialId, u32)>,
    /// Chunks per agent since the last report.
    #[serde(default)]
    pub chunks: Vec<(AgentId, u32)>,
}

impl NodeUsageReport {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.is_snapshot
            && self.sockets.is_empty()
            && self.requests.is_empty()
            && self.chunks.is_empty()
    }
}

/// Returns the usage at which a node starts to report a key to the other nodes. `limit` is the
/// cluster-wide limit, and `nodes` is the number of nodes.
#[must_use]
pub fn report_threshold(limit: usize, nodes: usize) -> usize {
    (limit / (UNREPORTED_DIVISOR * nodes.max(1))).max(1)
}

/// Like [`report_threshold`] for a rate, in tokens per second.
#[must_use]
pub fn rate_report_threshold(rate: Rate, nodes: usize) -> u32 {
    let per_second = u64::from(rate.tokens) * 1_000 / u64::from(rate.period_ms.max(1));
    let limit = usize::try_from(per_second).unwrap_or(usize::MAX);
    u32::try_from(report_threshold(limit, nodes)).unwrap_or(u32::MAX)
}

/// The counts that this node last reported. They are stored so that only changes need to be sent.
#[derive(Debug)]
pub struct ReportedCounts<K>(HashMap<K, u32>);

impl<K> Default for ReportedCounts<K> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Copy + Eq + Hash> ReportedCounts<K> {
    /// Returns the counts to send in the next report. If `is_snapshot` is true, these are all
    /// counts. Otherwise, they are only the counts that changed since the last report. A key that
    /// has disappeared is then sent with the count 0.
    pub fn changes(
        &mut self,
        counts: impl Iterator<Item = (K, u32)>,
        is_snapshot: bool,
    ) -> Vec<(K, u32)> {
        let current: HashMap<K, u32> = counts.take(KEYS_PER_NODE_MAX).collect();
        let before = std::mem::replace(&mut self.0, current);
        let removed = before
            .keys()
            .filter(|key| !is_snapshot && !self.0.contains_key(key))
            .map(|key| (*key, 0));

        let changed = self
            .0
            .iter()
            .filter(|(key, count)| is_snapshot || before.get(key) != Some(count));
        changed
            .map(|(key, count)| (*key, *count))
            .chain(removed)
            .collect()
    }
}

/// The counts that peers have reported.
#[derive(Debug)]
pub struct PeerCounts<K>(HashMap<NodeKey, HashMap<K, u32>>);

impl<K> Default for PeerCounts<K> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Eq + Hash> PeerCounts<K> {
    /// Records a node's report.
    pub fn record_report(&mut self, node: &NodeKey, is_snapshot: bool, counts: Vec<(K, u32)>) {
        let node_counts = self.0.entry(node.clone()).or_default();
        if is_snapshot {
            node_counts.clear();
        }

        for (key, count) in counts {
            if count == 0 {
                node_counts.remove(&key);
            } else if node_counts.len() < KEYS_PER_NODE_MAX || node_counts.contains_key(&key) {
                node_counts.insert(key, count);
            }
        }

        if node_counts.is_empty() {
            self.0.remove(node);
        }
    }

    /// Drops the counts of a node that is down.
    pub fn forget(&mut self, node: &NodeKey) {
        self.0.remove(node);
    }

    /// Returns a key's total over all peers.
    #[must_use]
    pub fn sum(&self, key: &K) -> usize {
        self.0
            .values()
            .filter_map(|node_counts| node_counts.get(key))
            .map(|count| *count as usize)
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node(name: &str) -> NodeKey {
        NodeKey {
            name: name.into(),
            incarnation: 1,
        }
    }

    #[test]
    fn nodes_together_leave_little_untold_and_of_few_nothing() {
        for (limit, nodes) in [(25_000, 4), (100, 3), (8, 8), (1, 5)] {
            let untold = (report_threshold(limit, nodes) - 1) * nodes;
            assert!(
                untold <= limit / UNREPORTED_DIVISOR,
                "{untold} of {limit} at {nodes} nodes"
            );
        }

        assert_eq!(
            rate_report_threshold(
                Rate {
                    tokens: 6_000,
                    period_ms: 60_000,
                    burst: 9
                },
                2
            ),
            6
        );
    }

    #[test]
    fn a_node_that_is_gone_and_one_that_begins_anew_leave_nothing_behind() {
        let mut elsewhere = PeerCounts::default();
        elsewhere.record_report(&node("a"), true, vec![(1, 5), (2, 7)]);
        elsewhere.record_report(&node("b"), false, vec![(1, 1)]);
        assert_eq!(
            (elsewhere.sum(&1), elsewhere.sum(&2), elsewhere.sum(&3)),
            (6, 7, 0)
        );

        elsewhere.record_report(&node("a"), true, vec![(2, 1)]);
        assert_eq!((elsewhere.sum(&1), elsewhere.sum(&2)), (1, 1));
        elsewhere.forget(&node("a"));
        elsewhere.record_report(&node("b"), false, vec![(1, 0)]);
        assert_eq!((elsewhere.sum(&1), elsewhere.sum(&2)), (0, 0));
        assert!(elsewhere.0.is_empty());
    }

    proptest! {
        #[test]
        fn changes_add_up_to_what_there_is(
            seconds in proptest::collection::vec(
                (proptest::collection::hash_map(0_u8..6, 1_u32..4, 0..6), any::<bool>()), 1..20
            )
        ) {
            let (mut told, mut elsewhere) = (ReportedCounts::default(), PeerCounts::default());
            for (numbers, whole) in seconds {
                let changes = told.changes(numbers.clone().into_iter(), whole);
                elsewhere.record_report(&node("a"), whole, changes);
                for key in 0..6 {
                    prop_assert_eq!(elsewhere.sum(&key), numbers.get(&key).copied().unwrap_or(0) as usize);
                }
            }
        }
    }
}
