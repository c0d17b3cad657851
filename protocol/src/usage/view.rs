//! Sums of usage, for a task and for an owner.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::time::{DAY_MS, Timestamp};
use crate::tasks::record::amounts::Amounts;
use crate::tasks::selection::Selection;

/// What a task has used.
#[derive(Clone, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct TaskUsage {
    pub own: Amounts,
    /// Together with its descendants, except those of other owners. One that another owner does for a price adds only that price.
    pub tree: Amounts,
    /// The part of `own` that steps have used, by their names.
    pub steps: BTreeMap<String, Amounts>,
    /// All that a root was granted so far.
    #[schema(required)]
    pub budget: Option<Amounts>,
}

/// A length of time in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = UsageInterval)]
pub enum Interval {
    Hour,
    Day,
}

impl Interval {
    #[must_use]
    pub const fn ms(self) -> i64 {
        match self {
            Self::Hour => DAY_MS / 24,
            Self::Day => DAY_MS,
        }
    }
}

/// Which usage to add up, and by what.
#[derive(Clone, Debug)]
pub struct UsageQuery {
    /// Its times are those of the usage, not of the tasks.
    pub selection: Selection,
    pub per: Option<String>,
    pub every: Option<Interval>,
}

/// The usage of one value of a tag in one interval.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct UsageSum {
    /// The start of the interval; `null` without `every`.
    #[schema(required)]
    pub at: Option<Timestamp>,
    /// `null` without `per`, and for the tasks without that tag.
    #[schema(required)]
    pub value: Option<String>,
    pub amounts: Amounts,
}
