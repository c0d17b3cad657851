//! Worker requests, shared by all transports.

use serde::Deserialize;

use super::matching::WorkFilter;
use super::terms::{DELAY_MS, LEASE_MS, misfit, within};
use crate::agents::agent::check_capabilities;
use crate::base::amount::Amount;
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::LossyString;
use crate::base::text::cut_middle;
use crate::limits::Limits;
use crate::tasks::channel::Percent;
use crate::tasks::lifecycle::event::{Act, Report};
use crate::tasks::task::{Ending, TaskStatus};

/// Maximum slots per connection.
pub const SLOTS_MAX: usize = 100;
const HOLDING_MAX: usize = 1_000;

/// A request's reference to a claim.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Named {
    pub task_id: TaskId,
    pub attempt: Option<u32>,
}

/// `work.ready`
#[derive(Debug, Deserialize)]
pub struct Ready {
    slots: i64,
    capabilities: Option<Vec<String>>,
    min_price: Option<Amount>,
    /// The claims that the process is still working on.
    pub holding: Option<Vec<Named>>,
}

impl Ready {
    /// Validates the request. Returns the slot count and the filter.
    pub fn read(&self, limits: &Limits) -> Result<(usize, WorkFilter), Refusal> {
        within("slots", Some(self.slots), 0..=SLOTS_MAX as i64)?;
        if self.holding.as_ref().is_some_and(|holding| holding.len() > HOLDING_MAX) {
            return Err(misfit("holding", format!("at most {HOLDING_MAX} claims")));
        }
        Ok((self.slots as usize, filter(self.capabilities.clone(), self.min_price, limits)?))
    }
}

fn filter(
    capabilities: Option<Vec<String>>,
    min_price: Option<Amount>,
    limits: &Limits,
) -> Result<WorkFilter, Refusal> {
    let capabilities = capabilities.filter(|capabilities| !capabilities.is_empty());
    capabilities.as_ref().map(|capabilities| check_capabilities(capabilities, limits)).transpose()?;
    Ok(WorkFilter { capabilities, min_price })
}

/// Which tasks a worker without a socket asks for.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct WorkRequest {
    /// Only these of the agent's capabilities.
    pub capabilities: Option<Vec<String>>,
    /// Only tasks that pay at least this.
    pub min_price: Option<Amount>,
    /// Maximum number of tasks; defaults to 1.
    #[schema(minimum = 1, maximum = 10)]
    pub max: Option<i64>,
    /// How long to wait for the first; not at all when absent.
    #[schema(minimum = 0, maximum = 30000)]
    pub wait_ms: Option<i64>,
    /// How long a claim lasts after each call about it; the task's `lease_ms` when absent.
    #[schema(minimum = 5000, maximum = 3600000)]
    pub lease_ms: Option<i64>,
}

impl WorkRequest {
    /// Validates the request. Returns the maximum task count, the wait in milliseconds and the filter.
    pub fn read(&self, limits: &Limits) -> Result<(usize, u64, WorkFilter), Refusal> {
        within("lease_ms", self.lease_ms, LEASE_MS)?;
        let max = within("max", self.max, 1..=10)?.unwrap_or(1);
        let wait_ms = within("wait_ms", self.wait_ms, 0..=30_000)?.unwrap_or(0);
        Ok((max as usize, wait_ms.unsigned_abs(), filter(self.capabilities.clone(), self.min_price, limits)?))
    }
}

/// How one task is claimed.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct LeaseRequest {
    /// How long the claim lasts after each call about it; the task's `lease_ms` when absent.
    #[schema(minimum = 5000, maximum = 3600000)]
    lease_ms: Option<i64>,
}

impl LeaseRequest {
    /// Validates and returns the lease, in milliseconds.
    pub fn read(&self) -> Result<Option<i64>, Refusal> {
        within("lease_ms", self.lease_ms, LEASE_MS)
    }
}

/// Renews a claim, optionally reporting progress.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct Renewal {
    /// The claim's attempt number.
    attempt: Option<u32>,
    /// Progress, from 0 to 100.
    percent: Option<f64>,
    /// A progress message.
    message: Option<LossyString>,
    /// Whether it waits for a message of the client. Meanwhile a socket may be silent about the task.
    input_needed: Option<bool>,
}

impl Renewal {
    /// Validates the request. Returns the attempt and the progress report.
    pub fn read(self, limits: &Limits) -> Result<(Option<u32>, Report), Refusal> {
        let read = |percent| Percent::new(percent).ok_or_else(|| misfit("percent", "a number from 0 to 100"));
        let (message, chars_max) = (self.message.map(|text| text.0), limits.progress_message_chars_max);
        if message.as_ref().is_some_and(|message| message.chars().count() > chars_max) {
            return Err(misfit("message", format!("at most {chars_max} characters")));
        }
        Ok((
            self.attempt,
            Report { percent: self.percent.map(read).transpose()?, message, input_needed: self.input_needed },
        ))
    }
}

/// Returns a task to its queue.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct Release {
    /// The claim's attempt number.
    pub attempt: Option<u32>,
    /// How long this worker does not get it again; 30 s when absent.
    pub delay_ms: Option<i64>,
    /// The reason, sent to the client in `task.requeued`.
    pub reason: Option<LossyString>,
}

impl Release {
    /// Returns the attempt and the release action. Fails if the delay is out of range.
    pub fn read(self, limits: &Limits) -> Result<(Option<u32>, Act), Refusal> {
        let message =
            self.reason.map(|text| cut_middle(&text.0, limits.progress_message_chars_max).into_owned());
        Ok((self.attempt, Act::Release { delay_ms: within("delay_ms", self.delay_ms, DELAY_MS)?, message }))
    }
}

/// The queue fields that accompany a task's result or error.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct Closing {
    pub attempt: Option<u32>,
    /// Whether to retry after a failure.
    pub retry: Option<bool>,
    pub retry_in_ms: Option<i64>,
}

impl Closing {
    /// The action for this ending. Fails if `retry_in_ms` is out of range.
    pub fn act(self, ending: Ending) -> Result<Act, Refusal> {
        if ending.status == TaskStatus::Completed {
            return Ok(Act::Complete(ending.document));
        }
        let retry_in_ms = within("retry_in_ms", self.retry_in_ms, DELAY_MS)?;
        Ok(Act::Fail { error: ending.document, retry: self.retry, retry_in_ms })
    }
}
