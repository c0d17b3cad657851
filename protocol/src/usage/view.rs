//! Usage totals for a task or an owner, as the API returns them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::base::time::{DAY_MS, Timestamp};
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::selection::CommonTaskFilters;

/// A task's usage.
#[derive(Clone, Debug, Default, Serialize, utoipa::ToSchema)]
pub struct TaskUsage {
    pub own: MeterAmounts,
    /// The combined usage of the task and its descendants. For a descendant run by another owner, only its price is
    /// counted.
    pub tree: MeterAmounts,
    /// The part of `own` that was used in steps, by step name.
    pub steps: BTreeMap<String, MeterAmounts>,
    /// The root task's total budget, including approved increases.
    #[schema(required)]
    pub budget: Option<MeterAmounts>,
    /// The meters that a budget of the caller's owner limits for this task. It can be the budget of the task, of an
    /// ancestor or of a rule. Only `GET /tasks/{id}/usage` has this field, and only if there is such a meter.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schema(required = false)]
    pub limited: BTreeSet<String>,
}

/// A length of time in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = UsageInterval)]
pub enum UsageInterval {
    Hour,
    Day,
}

impl UsageInterval {
    #[must_use]
    pub const fn ms(self) -> i64 {
        match self {
            Self::Hour => DAY_MS / 24,
            Self::Day => DAY_MS,
        }
    }
}

/// Selects the usage to add up, and how to group it.
#[derive(Clone, Debug)]
pub struct UsageQuery {
    /// The filters. Their time range refers to when the usage occurred, and not to when the tasks
    /// were created.
    pub selection: CommonTaskFilters,
    pub per: Option<String>,
    pub every: Option<UsageInterval>,
}

/// The usage of one value of a tag in one interval.
#[derive(Clone, Debug, Serialize, utoipa::ToSchema)]
pub struct UsageSum {
    /// The start of the interval; `null` without `every`.
    #[schema(required)]
    pub at: Option<Timestamp>,
    /// The value of the `per` tag. `null` if `per` is not set, or for tasks that lack the tag.
    #[schema(required)]
    pub value: Option<String>,
    pub amounts: MeterAmounts,
}

/// The result of a usage query.
#[derive(Debug)]
pub struct UsageTotals {
    pub sums: Vec<UsageSum>,
    /// Whether some of the totals may be too low.
    pub is_incomplete: bool,
}
