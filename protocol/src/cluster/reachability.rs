//! Detects partial network partitions.
//!
//! Each node reports which peers it receives frames from. From these reports, this module finds the
//! nodes that all other nodes can reach. Those nodes are preferred as the owners of streams and
//! hosted agents. For example, if A and B lose their connection but both reach C, then C becomes
//! the owner. Without this rule, A and B would keep taking ownership from each other.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::base::node_key::NodeKey;

/// A safety margin, in heartbeats. Two nodes detect the same failure at slightly different times,
/// and the margin is longer than that difference. It is used in two checks:
///
/// * When this node has lost a peer, another node's report can show that the peer is still alive.
///   The report must be newer than this node's last contact by at least the margin.
/// * A connection between two nodes counts as broken only after one has been missing from the
///   other's reports for the whole margin.
const MARGIN_HEARTBEATS: u64 = 2;
/// For how many heartbeats a node's last report stays valid.
const REPORT_VALID_HEARTBEATS: u64 = 5;
/// The maximum size of a report. A larger report is not sent.
pub const SIGHTINGS_BYTES_MAX: usize = 1_024;

/// Each node sends a report that lists the peers that it hears from. This is one line of that
/// report. The fields are the peer's name, the peer's start time (incarnation), and the
/// milliseconds since the peer's last frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting(pub SmolStr, pub u64, pub u64);

/// Whether the sightings fit in about [`SIGHTINGS_BYTES_MAX`].
#[must_use]
pub fn fit_in_header(sightings: &[Sighting]) -> bool {
    names_fit(sightings.iter().map(|Sighting(name, ..)| name))
}

fn names_fit<'a>(names: impl Iterator<Item = &'a SmolStr>) -> bool {
    // The encoded size of a sighting's numbers and array header.
    const OVERHEAD_BYTES: usize = 20;
    names.map(|name| name.len() + OVERHEAD_BYTES).sum::<usize>() <= SIGHTINGS_BYTES_MAX
}

/// When this node last received a frame from another node.
#[derive(Clone, Copy, Debug)]
pub struct LastContact<'a> {
    pub key: &'a NodeKey,
    /// The time of the last frame, in milliseconds on the monotonic clock.
    pub last_seen_ms: u64,
}

/// The peers' latest reachability reports.
#[derive(Debug)]
pub struct Reachability {
    heartbeat_ms: u64,
    /// The reports, by the name of the reporting node.
    reports: BTreeMap<SmolStr, PeerReport>,
}

#[derive(Debug, Default)]
struct PeerReport {
    received_at_ms: u64,
    /// When the reporting node last saw each node.
    last_seen_ms: BTreeMap<NodeKey, u64>,
    /// The nodes that are missing from the peer's reports, although the local node considers them
    /// up. The value is the time at which each node first went missing.
    missing_since_ms: BTreeMap<NodeKey, u64>,
}

impl Reachability {
    #[must_use]
    pub const fn new(heartbeat_ms: u64) -> Self {
        Self {
            heartbeat_ms,
            reports: BTreeMap::new(),
        }
    }

    /// Returns a node's latest report, unless it has expired.
    fn current_report(&self, node: &NodeKey, now_ms: u64) -> Option<&PeerReport> {
        let report = self.reports.get(&node.name)?;
        (now_ms.saturating_sub(report.received_at_ms) < REPORT_VALID_HEARTBEATS * self.heartbeat_ms)
            .then_some(report)
    }

    /// Records a node's report. `live_nodes` lists the nodes that this node considers up, including
    /// itself.
    pub fn record_report<'a>(
        &mut self,
        reporter: &NodeKey,
        sightings: &[Sighting],
        live_nodes: impl Iterator<Item = &'a NodeKey>,
        now_ms: u64,
    ) {
        let report = self.reports.entry(reporter.name.clone()).or_default();
        report.received_at_ms = now_ms;
        report.last_seen_ms = sightings
            .iter()
            .map(|Sighting(name, incarnation, silent_ms)| {
                let key = NodeKey {
                    name: name.clone(),
                    incarnation: *incarnation,
                };
                (key, now_ms.saturating_sub(*silent_ms))
            })
            .collect();

        let mut missed = BTreeMap::new();
        for node in live_nodes {
            if node != reporter && !report.last_seen_ms.contains_key(node) {
                let since_ms = report.missing_since_ms.get(node).copied().unwrap_or(now_ms);
                missed.insert(node.clone(), since_ms);
            }
        }
        report.missing_since_ms = missed;
    }

    /// Drops a node's report.
    pub fn forget(&mut self, reporter: &str) {
        self.reports.remove(reporter);
    }

    /// Returns the names of the nodes that every live node can reach. The candidates are this node
    /// (`me`) and `live_nodes`. `silent_nodes` lists the nodes that this node has declared down
    /// after a timeout.
    ///
    /// A candidate is left out if it has lost its connection to another candidate. A candidate is
    /// also left out if it cannot reach a node in `silent_nodes` that some other peer can still
    /// reach.
    #[must_use]
    pub fn nodes_reached_by_all(
        &self,
        me: &NodeKey,
        live_nodes: &[LastContact<'_>],
        silent_nodes: &[LastContact<'_>],
        now_ms: u64,
    ) -> BTreeSet<SmolStr> {
        // If the cluster has too many nodes, the reports do not fit in a frame's header and are no
        // longer sent. The reports received before then are outdated, because they lack the nodes
        // that joined later. So ignore all reports, and count every node as reachable.
        if !names_fit(live_nodes.iter().map(|node| &node.key.name)) {
            return live_nodes
                .iter()
                .map(|node| node.key)
                .chain([me])
                .map(|key| key.name.clone())
                .collect();
        }

        let margin_ms = MARGIN_HEARTBEATS * self.heartbeat_ms;
        let has_seen_later = |reporter: &NodeKey, node: LastContact<'_>| {
            let last_seen_ms = self
                .current_report(reporter, now_ms)
                .and_then(|report| report.last_seen_ms.get(node.key));
            last_seen_ms.is_some_and(|at_ms| *at_ms >= node.last_seen_ms + margin_ms)
        };
        let alive_elsewhere: Vec<LastContact<'_>> = silent_nodes
            .iter()
            .copied()
            .filter(|node| {
                live_nodes
                    .iter()
                    .any(|reporter| has_seen_later(reporter.key, *node))
            })
            .collect();

        let has_lost_connection = |reporter: &NodeKey, node: LastContact<'_>| {
            let since_ms = self
                .current_report(reporter, now_ms)
                .and_then(|report| report.missing_since_ms.get(node.key));
            // The reporter stopped hearing from `node` at `since_ms`. If the local node has heard
            // from `node` after that time, then `node` has not crashed. Only the connection between
            // the reporter and `node` is broken.
            since_ms.is_some_and(|since_ms| {
                now_ms >= since_ms + margin_ms && node.last_seen_ms > *since_ms
            })
        };

        let myself = LastContact {
            key: me,
            last_seen_ms: now_ms,
        };
        let all_nodes = || live_nodes.iter().copied().chain([myself]);

        // Usually no report lacks any node, so no pairs of nodes have to be checked.
        let reporters_with_gaps = all_nodes().filter(|reporter| {
            self.current_report(reporter.key, now_ms)
                .is_some_and(|report| !report.missing_since_ms.is_empty())
        });
        let mut cut_off = BTreeSet::new();
        for reporter in reporters_with_gaps {
            for node in all_nodes()
                .filter(|node| node.key != reporter.key && has_lost_connection(reporter.key, *node))
            {
                cut_off.extend([reporter.key, node.key]);
            }
        }

        // `alive_elsewhere` lists the nodes that the local node cannot reach, but that some peer
        // can. They are still alive, so a candidate counts as reached by all only if it has
        // recently heard from each of them. The local node has not heard from them, so it qualifies
        // only if the list is empty.
        let is_reached_by_all = |node: LastContact<'_>| {
            !cut_off.contains(node.key)
                && alive_elsewhere
                    .iter()
                    .all(|other| node.key != me && has_seen_later(node.key, *other))
        };
        all_nodes()
            .filter(|node| is_reached_by_all(*node))
            .map(|node| node.key.name.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> NodeKey {
        NodeKey {
            name: name.into(),
            incarnation: 1,
        }
    }

    /// What a sees: which nodes are up and silent, by when they were heard.
    fn central(
        sights: &Reachability,
        up: &[(&str, u64)],
        silent: &[(&str, u64)],
        now_ms: u64,
    ) -> Vec<String> {
        let keys: Vec<_> = up
            .iter()
            .chain(silent)
            .map(|(name, at_ms)| (key(name), *at_ms))
            .collect();
        let seen: Vec<_> = keys
            .iter()
            .map(|(key, heard_at_ms)| LastContact {
                key,
                last_seen_ms: *heard_at_ms,
            })
            .collect();

        let (up, silent) = seen.split_at(up.len());
        sights
            .nodes_reached_by_all(&key("a"), up, silent, now_ms)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn note(sights: &mut Reachability, by: &str, heard: &[(&str, u64)], up: &[&str], now_ms: u64) {
        let sightings: Vec<_> = heard
            .iter()
            .map(|(name, ms)| Sighting((*name).into(), 1, *ms))
            .collect();
        let up: Vec<_> = up.iter().map(|name| key(name)).collect();
        sights.record_report(&key(by), &sightings, up.iter(), now_ms);
    }

    #[test]
    fn while_nobody_says_otherwise_all_are_central() {
        let mut sights = Reachability::new(1_000);
        assert_eq!(
            central(&sights, &[("b", 0), ("c", 0)], &[], 0),
            ["a", "b", "c"]
        );
        note(&mut sights, "b", &[("a", 0), ("c", 0)], &["a", "b", "c"], 0);
        assert_eq!(
            central(&sights, &[("b", 0), ("c", 0)], &[], 60_000),
            ["a", "b", "c"]
        );
    }

    #[test]
    fn of_two_that_do_not_hear_each_other_neither_is_and_the_one_that_hears_both_knows_it_too() {
        // a and c are cut off from each other; b hears both. As a sees it, once it has given c up:
        let mut sights = Reachability::new(1_000);
        note(
            &mut sights,
            "b",
            &[("a", 100), ("c", 100)],
            &["a", "b"],
            15_000,
        );

        assert_eq!(
            central(&sights, &[("b", 15_000)], &[("c", 10_000)], 15_000),
            ["b"]
        );

        // The view of a, which is between b and c.
        let mut sights = Reachability::new(1_000);
        note(&mut sights, "b", &[("a", 0)], &["a", "b", "c"], 15_000);
        note(&mut sights, "c", &[("a", 0)], &["a", "b", "c"], 15_000);
        let at = |now_ms| central(&sights, &[("b", now_ms), ("c", now_ms)], &[], now_ms);
        assert_eq!(at(16_999), ["a", "b", "c"], "it may just have come");
        assert_eq!(at(17_000), ["a"]);

        // The peers stop reporting, as in a large cluster, and their old reports expire.
        assert_eq!(at(20_000), ["a", "b", "c"]);

        // b and c hear each other again.
        note(
            &mut sights,
            "b",
            &[("a", 0), ("c", 0)],
            &["a", "b", "c"],
            18_000,
        );

        note(
            &mut sights,
            "c",
            &[("a", 0), ("b", 0)],
            &["a", "b", "c"],
            18_000,
        );

        assert_eq!(
            central(&sights, &[("b", 18_000), ("c", 18_000)], &[], 18_000),
            ["a", "b", "c"]
        );
    }

    #[test]
    fn a_node_that_has_died_makes_nobody_less_central_whoever_notices_first() {
        // c was heard last at 10,000. a has given it up, b has not yet.
        let mut sights = Reachability::new(1_000);
        note(
            &mut sights,
            "b",
            &[("a", 0), ("c", 1_400)],
            &["a", "b"],
            11_900,
        );

        assert_eq!(
            central(&sights, &[("b", 11_900)], &[("c", 10_000)], 11_900),
            ["a", "b"]
        );

        // The other way round: b has, a has not.
        let mut sights = Reachability::new(1_000);
        note(&mut sights, "b", &[("a", 0)], &["a", "b", "c"], 11_600);
        assert_eq!(
            central(&sights, &[("b", 14_000), ("c", 10_000)], &[], 14_000),
            ["a", "b", "c"]
        );
    }

    #[test]
    fn the_rarer_heartbeats_are_the_later_one_may_notice() {
        let central_at = |heartbeat_ms| {
            let mut sights = Reachability::new(heartbeat_ms);
            note(
                &mut sights,
                "b",
                &[("a", 0), ("c", 500)],
                &["a", "b"],
                15_000,
            );
            central(&sights, &[("b", 15_000)], &[("c", 10_000)], 15_000)
        };

        assert_eq!(central_at(1_000), ["b"]);
        assert_eq!(
            central_at(5_000),
            ["a", "b"],
            "b may just not have heard of c again"
        );
    }

    #[test]
    fn what_is_told_of_another_life_or_was_told_long_ago_does_not_count() {
        let mut sights = Reachability::new(1_000);
        let sightings = [Sighting("c".into(), 2, 0)];
        sights.record_report(&key("b"), &sightings, [key("a"), key("b")].iter(), 15_000);
        assert_eq!(
            central(&sights, &[("b", 15_000)], &[("c", 10_000)], 15_000),
            ["a", "b"]
        );

        note(&mut sights, "b", &[("c", 0)], &["a", "b"], 15_000);
        assert_eq!(
            central(&sights, &[("b", 15_000)], &[("c", 10_000)], 15_000),
            ["b"]
        );
        sights.forget("b");
        assert_eq!(
            central(&sights, &[("b", 15_000)], &[("c", 10_000)], 15_000),
            ["a", "b"]
        );
    }

    #[test]
    fn a_large_cluster_tells_nothing() {
        let sightings = |count: u32| {
            (0..count)
                .map(|n| Sighting(format!("muster-{n}").into(), 1, 0))
                .collect::<Vec<_>>()
        };
        assert!(fit_in_header(&sightings(30)));
        assert!(!fit_in_header(&sightings(100)));
    }
}
