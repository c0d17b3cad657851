//! The timeouts and the retry limit of a job.

use serde::{Deserialize, Serialize};

use crate::base::json::is_default;
use crate::base::time::{DAY_MS, Timestamp};

/// The longest that a task may have until its deadline.
pub const DEADLINE_MS_MAX: i64 = 365 * DAY_MS;

/// The time until the deadline of a task that names no provider, after its delay.
pub const DEADLINE_MS_DEFAULT: i64 = 7 * DAY_MS;

/// A job's timeouts and retry limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Whether the task names its provider, whose processes need no claim to work on it.
    pub is_named: bool,
    /// When the job fails if still unfinished.
    pub deadline_at: Option<Timestamp>,
    /// Tries until the job is a dead letter.
    pub tries_max: u32,
    /// The lease that the client asked for.
    pub lease_ms: Option<i64>,
    /// How long a socket may be inactive on the job.
    pub quiet_ms: i64,
    /// How long the task's price stays held after the result.
    pub review_ms: i64,
    /// `None` in the tasks of older nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<Given>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            is_named: false,
            deadline_at: None,
            tries_max: 3,
            lease_ms: None,
            quiet_ms: 600_000,
            review_ms: 0,
            given: None,
        }
    }
}

impl Policy {
    #[must_use]
    pub fn given(&self) -> Given {
        self.given.unwrap_or_default()
    }

    /// Older nodes did not note what the client had set, so whatever differs from a default counts
    /// as set.
    pub(crate) fn infer_given(&mut self, created_at: Timestamp) {
        let tries = self.tries_max != Self::default().tries_max;
        let deadline = self.deadline_at != Some(created_at.plus_ms(DEADLINE_MS_DEFAULT));
        self.given.get_or_insert(Given { tries, deadline });
    }

    /// Whether the client sees claim changes. Which process of a named provider holds a task is
    /// hidden by default.
    #[must_use]
    pub const fn shows_claims(&self) -> bool {
        !self.is_named || self.lease_ms.is_some()
    }
}

/// Which parts of the policy the client has set. The others give way to a task that makes progress
/// or sleeps long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Given {
    #[serde(skip_serializing_if = "is_default")]
    pub tries: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub deadline: bool,
}
