//! The timeouts and the retry limit of a job.

use serde::{Deserialize, Serialize};

use crate::base::json::is_default;
use crate::base::time::{DAY_MS, Timestamp};

/// The longest allowed time from a task's creation to its deadline.
pub const DEADLINE_MS_MAX: i64 = 365 * DAY_MS;

/// The default time until a task's deadline. If the task has a start delay, this time begins when
/// the delay ends. For a task that is addressed to one specific agent, a setting can change it.
pub const DEADLINE_MS_DEFAULT: i64 = 7 * DAY_MS;

/// The duration of a lease, unless the client or the worker chooses one.
pub const LEASE_MS_DEFAULT: i64 = 60_000;

/// A job's timeouts and retry limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobPolicy {
    /// Whether the task is addressed to one specific agent. That agent's processes may work on the
    /// task without claiming it first.
    #[serde(rename = "is_named")]
    pub has_named_provider: bool,
    /// Whether the named provider is not known to ask for claims. The rules then count the task as
    /// running from the moment at which the provider is told about it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_run_unclaimed: bool,
    /// When the job fails if still unfinished.
    pub deadline_at: Option<Timestamp>,
    /// How many attempts may fail before the job itself fails.
    pub tries_max: u32,
    /// The duration of a lease, if the client specified one.
    pub lease_ms: Option<i64>,
    /// How long a worker on a socket may go without sending an update about the job. After that
    /// time, the worker loses the job.
    pub quiet_ms: i64,
    /// How long the task's price stays in escrow after the task has completed.
    pub review_ms: i64,
    /// Which options the client set explicitly.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "given")]
    pub explicit_options: ExplicitOptions,
}

impl Default for JobPolicy {
    fn default() -> Self {
        Self {
            has_named_provider: false,
            may_run_unclaimed: false,
            deadline_at: None,
            tries_max: 3,
            lease_ms: None,
            quiet_ms: 600_000,
            review_ms: 0,
            explicit_options: ExplicitOptions::default(),
        }
    }
}

impl JobPolicy {
    /// Returns the deadline of a job whose pauses and extensions add up to `paused_ms`.
    #[must_use]
    pub fn deadline_after_pauses(&self, paused_ms: i64) -> Option<Timestamp> {
        if self.explicit_options.hard_deadline {
            return self.deadline_at;
        }
        Some(self.deadline_at?.plus_ms(paused_ms))
    }

    /// Returns whether the client gives a worker less time than usual to show that it is alive.
    #[must_use]
    pub fn has_short_timeout(&self) -> bool {
        self.quiet_ms < Self::default().quiet_ms
            || self
                .lease_ms
                .is_some_and(|lease_ms| lease_ms < LEASE_MS_DEFAULT)
    }

    /// Returns whether the client sees the task return to `pending` when a worker loses or releases
    /// the task. This is true for most tasks. It is false for a task that is addressed to one agent
    /// and has no lease. Such a task stays `in_progress` while it moves between that agent's
    /// processes, unless the agent may have to be told of the task again.
    #[must_use]
    pub const fn are_claims_visible(&self) -> bool {
        !self.has_named_provider || self.lease_ms.is_some()
    }
}

/// Records which parts of the policy the client set explicitly, because the server relaxes only
/// default values. It resets the count of failed attempts when a task makes progress, and extends
/// the deadline for a long sleep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExplicitOptions {
    #[serde(skip_serializing_if = "is_default")]
    pub tries: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub deadline: bool,
    /// Whether the deadline also runs while the task waits for an answer or for earlier tasks.
    #[serde(skip_serializing_if = "is_default")]
    pub hard_deadline: bool,
}
