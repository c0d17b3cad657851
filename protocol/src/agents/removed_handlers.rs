//! Remembers the capabilities and trigger handlers that an agent has unregistered.
//!
//! An agent may take tasks for a capability that it never listed, and may vote without a handler.
//! A name that is missing from its profile therefore proves nothing, but a removed name does.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::base::time::Timestamp;

/// The time of each removal, by the handler's canonical name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RemovedHandlers(BTreeMap<String, Timestamp>);

impl RemovedHandlers {
    /// Records the removal of the `candidates` that are not `registered`, and forgets earlier removals
    /// of the `registered` names. Beyond `names_max`, the oldest removals are forgotten.
    pub(super) fn record_change(
        &mut self,
        candidates: &BTreeSet<String>,
        registered: &BTreeSet<String>,
        now: Timestamp,
        names_max: usize,
    ) {
        self.0.retain(|name, _| !registered.contains(name));
        for name in candidates.difference(registered) {
            self.0.insert(name.clone(), now);
        }

        let excess = self.0.len().saturating_sub(names_max);
        let mut oldest_first: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
        oldest_first.sort_by_key(|(_, removed_at)| *removed_at);
        self.0 = oldest_first.into_iter().skip(excess).collect();
    }

    pub(super) fn contains(&self, canonical_name: &str) -> bool {
        self.0.contains_key(canonical_name)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names that were removed at or after `time`.
    pub fn since(&self, time: Timestamp) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(_, removed_at)| **removed_at >= time)
            .map(|(name, _)| name.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(removed: &mut RemovedHandlers, before: &[&str], after: &[&str], ms: i64) {
        let names = |names: &[&str]| names.iter().copied().map(String::from).collect();
        removed.record_change(
            &names(before),
            &names(after),
            Timestamp::from_unix_ms(ms),
            2,
        );
    }

    #[test]
    fn a_name_is_remembered_until_it_returns_or_newer_removals_displace_it() {
        let mut removed = RemovedHandlers::default();
        change(&mut removed, &["a", "b", "z"], &["a", "b"], 1);
        change(&mut removed, &["a", "b"], &["a"], 2);
        assert!(removed.contains("z") && removed.contains("b") && !removed.contains("a"));
        assert!(removed.since(Timestamp::from_unix_ms(2)).eq(["b"]));

        change(&mut removed, &["a"], &[], 3);
        assert!(removed.since(Timestamp::default()).eq(["a", "b"]));

        change(&mut removed, &[], &["b"], 4);
        assert!(removed.since(Timestamp::default()).eq(["a"]));
    }
}
