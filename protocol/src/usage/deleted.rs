//! The hourly totals that remain of the usage of deleted tasks.

use std::borrow::Cow;

use serde::Serialize;

use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, ConversationId};
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};
use crate::tasks::record::tags::{CAPABILITY, CONVERSATION, Tags, USER, normalized_value};

/// How long the totals are kept. This covers a year's bills, with time to settle them.
pub const RETENTION_MS: i64 = 400 * DAY_MS;
/// How many totals with labels an owner can have for one hour.
const LABELLED_TOTALS_MAX: usize = 10_000;
/// How many more totals the hour can have, each for one meter without labels.
const UNLABELLED_TOTALS_MAX: usize = 1_000;
/// The meter for all further usage. No report can use this name.
const OTHER_METER: &str = "@other";

/// The values by which usage can be selected and grouped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UsageLabels {
    /// `None` if the labels were dropped.
    pub capability: Option<String>,
    /// The agent whose end user `user` is.
    pub client: Option<AgentId>,
    pub user: Option<String>,
    pub conversation: Option<ConversationId>,
    pub tags: Tags,
}

impl UsageLabels {
    /// Returns the value that the deleted tasks had for a tag, including the built-in tags.
    #[must_use]
    pub fn tag(&self, name: &str) -> Option<Cow<'_, str>> {
        match name {
            CAPABILITY => Some(normalized_value(name, self.capability.as_ref()?)),
            USER => self.user.as_deref().map(Cow::from),
            CONVERSATION => Some(self.conversation?.to_string().into()),
            _ => self.tags.get(name).map(Cow::from),
        }
    }

    #[must_use]
    pub fn has_tags(&self, required: &Tags) -> bool {
        required
            .iter()
            .all(|(name, value)| self.tag(name) == Some(normalized_value(name, value)))
    }
}

/// One meter's total for one hour and one set of labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedUsage {
    pub meter: String,
    pub amount: i64,
    /// The time of the latest usage in the total.
    pub last_at: Timestamp,
    pub labels: UsageLabels,
}

impl DeletedUsage {
    /// Identifies the total within its hour.
    #[must_use]
    pub fn hash(&self) -> [u8; 16] {
        derive_id(&[Json::from_value(&(&self.meter, &self.labels)).as_bytes()])
    }

    pub fn add(&mut self, other: &Self) {
        self.amount = self.amount.saturating_add(other.amount);
        self.last_at = self.last_at.max(other.last_at);
    }

    /// Drops the labels, and then the meter, if an hour that has `total_count` totals has no room for
    /// another one. `exists` tells whether the hour has a total with a given hash.
    #[must_use]
    pub fn fitted(mut self, total_count: usize, exists: impl Fn(&[u8; 16]) -> bool) -> Self {
        if total_count >= LABELLED_TOTALS_MAX && !exists(&self.hash()) {
            self.labels = UsageLabels::default();
        }
        if total_count >= LABELLED_TOTALS_MAX + UNLABELLED_TOTALS_MAX && !exists(&self.hash()) {
            self.meter = OTHER_METER.into();
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_hour_drops_the_labels_and_then_the_meter_but_never_the_amount() {
        let usage = DeletedUsage {
            meter: "cost".into(),
            amount: 5,
            last_at: Timestamp::default(),
            labels: UsageLabels {
                capability: Some("chat".into()),
                user: Some("ada".into()),
                ..UsageLabels::default()
            },
        };

        let full = LABELLED_TOTALS_MAX + UNLABELLED_TOTALS_MAX;
        for (count, is_stored, user, meter) in [
            (LABELLED_TOTALS_MAX - 1, false, Some("ada"), "cost"),
            (LABELLED_TOTALS_MAX, false, None, "cost"),
            (full, true, Some("ada"), "cost"),
            (full, false, None, OTHER_METER),
        ] {
            let fitted = usage.clone().fitted(count, |_| is_stored);
            assert_eq!(fitted.labels.user.as_deref(), user);
            assert_eq!((fitted.meter.as_str(), fitted.amount), (meter, 5));
        }
    }
}
