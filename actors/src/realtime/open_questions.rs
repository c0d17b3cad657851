//! Tracks whether an app may have questions that wait for a person's answer. Most apps have none,
//! and their new connections then need no store query.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub(super) struct OpenQuestionTracker {
    /// Incremented whenever a question was, or may have been, opened.
    version: AtomicU64,
    /// The lowest `version` at which the app may have open questions. When a store query at version
    /// N finds none, this field becomes N + 1. No further query is then needed until `version`
    /// increases.
    first_unchecked_version: AtomicU64,
}

impl OpenQuestionTracker {
    pub fn record_possible_question(&self) {
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the current version if the store must be checked, or `None` if no question is open.
    pub fn unchecked_version(&self) -> Option<u64> {
        let version = self.version.load(Ordering::Acquire);
        (self.first_unchecked_version.load(Ordering::Acquire) <= version).then_some(version)
    }

    /// Records that a query that began at `version` found no open questions.
    pub fn record_none_open(&self, version: u64) {
        self.first_unchecked_version
            .fetch_max(version + 1, Ordering::AcqRel);
    }
}
