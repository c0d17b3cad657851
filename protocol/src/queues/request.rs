//! Parses and validates the requests that workers send in order to claim, renew and release tasks.
//! All transports share this code.
//!
//! `sticky_ms` is how long a task stays reserved for the worker that last ran it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::matching::{Addressing, WorkFilter};
use super::testimony::{ReportedClaim, WorkerTestimony};
use crate::agents::agent::check_served_names;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, LossyString};
use crate::base::text::truncate_middle;
use crate::limit;
use crate::limits::Limits;
use crate::step_records::log::NewLogLine;
use crate::step_records::record::StepRecord;
use crate::step_records::writes::StepWrites;
use crate::streams::chunk::NewCheckpoint;
use crate::tasks::events::event::{AwaitedEvents, check_awaited};
use crate::tasks::lifecycle::event::{ProgressReport, WaitRequest, WorkerAction};
use crate::tasks::record::options::{DELAY_MS_RANGE, LEASE_MS_RANGE, check_range, invalid_field};
use crate::tasks::record::policy::DEADLINE_MS_MAX;
use crate::tasks::record::progress::Percent;
use crate::tasks::record::questions::{TaskQuestion, check_questions};
use crate::tasks::record::warnings::NewWarning;
use crate::tasks::steps::versions::ReplaySupport;

/// Maximum slots per connection.
pub const SLOTS_MAX: usize = 100;
const REPORTED_CLAIMS_MAX: usize = 1_000;
const KEPT_TASKS_MAX: usize = 5_000;
const NAME_CHARS_MAX: usize = 200;
const PROCESS_ID_BYTES_MAX: usize = 64;
const HOUR_MS: i64 = 3_600_000;
const SLEEP_MS_MAX: i64 = 100 * DEADLINE_MS_MAX;

/// Identifies a claim in a worker's request.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct ClaimRef {
    pub task_id: TaskId,
    pub attempt: Option<u32>,
}

/// The payload of `work.ready`, with which a worker on a socket asks for tasks.
#[derive(Debug, Deserialize)]
pub struct ReadyRequest {
    slots: i64,
    capabilities: Option<Vec<String>>,
    min_price: Option<Amount>,
    records: Option<ReplaySupport>,
    name: Option<String>,
    process_id: Option<String>,
    sticky_ms: Option<i64>,
    /// The server closes the socket when it has been silent for this long.
    pub silence_ms: Option<i64>,
    /// The claims that the worker's process is still working on, for example after a reconnect.
    pub holding: Option<Vec<ReportedClaim>>,
    /// The parked tasks that the worker's process keeps in its memory.
    pub keeping: Option<Vec<TaskId>>,
}

/// The worker process that a socket belongs to, as the worker has stated it in `work.ready`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WorkerProcess {
    /// The same on all sockets of the process. Unlike the name, no other process has this id.
    pub process_id: String,
    pub name: Option<String>,
    /// Up to 20 of the capabilities and trigger handlers that the socket serves.
    pub handlers: Vec<String>,
}

impl WorkerProcess {
    const HANDLERS_MAX: usize = 20;

    pub fn add_handlers(&mut self, handlers: impl IntoIterator<Item = String>) {
        self.handlers.extend(handlers);
        self.handlers.sort_unstable();
        self.handlers.dedup();
        self.handlers.truncate(Self::HANDLERS_MAX);
    }
}

impl ReadyRequest {
    /// Returns the worker's process, or `None` if the request has no `process_id`.
    #[must_use]
    pub fn process(&self) -> Option<WorkerProcess> {
        let mut process = WorkerProcess {
            process_id: self.process_id.clone()?,
            name: self.name.clone(),
            handlers: Vec::new(),
        };
        process.add_handlers(self.capabilities.iter().flatten().cloned());
        Some(process)
    }

    /// Validates the request. Returns the slot count and the filter.
    pub fn validate(&self, limits: &Limits) -> Result<(usize, WorkFilter), Refusal> {
        check_range("slots", Some(self.slots), 0..=SLOTS_MAX as i64)?;
        if self
            .holding
            .as_ref()
            .is_some_and(|claims| claims.len() > REPORTED_CLAIMS_MAX)
        {
            return Err(invalid_field(
                "holding",
                format!("must list at most {REPORTED_CLAIMS_MAX} claimed tasks"),
            ));
        }

        if self
            .keeping
            .as_ref()
            .is_some_and(|tasks| tasks.len() > KEPT_TASKS_MAX)
        {
            let message = format!("must list at most {KEPT_TASKS_MAX} tasks");
            return Err(invalid_field("keeping", message));
        }

        check_range("silence_ms", self.silence_ms, 1_000..=HOUR_MS)?;
        let sticky_ms = check_range("sticky_ms", self.sticky_ms, 1..=HOUR_MS)?;
        if sticky_ms.is_some() && self.name.is_none() {
            return Err(invalid_field(
                "name",
                "is required when `sticky_ms` is set. Set `name` to identify this worker",
            ));
        }

        let filter = build_filter(
            self.capabilities.clone(),
            self.min_price,
            self.records.clone(),
            self.name.clone(),
            self.process_id.clone(),
            limits,
        )?;

        Ok((
            self.slots as usize,
            WorkFilter {
                sticky_ms,
                ..filter
            },
        ))
    }
}

/// Returns the tasks that were assigned to a worker's socket, but that the worker has not begun.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct UnbegunWorkRequest {
    /// The `connection` from the reply to `work.ready` on that socket.
    pub connection: String,
    /// The tasks to keep. The list must include every task whose handler has begun.
    pub holding: Vec<BegunTask>,
}

/// A task whose handler has begun.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct BegunTask {
    pub task_id: TaskId,
}

impl UnbegunWorkRequest {
    /// Returns the id of the socket.
    pub fn socket_id(&self) -> Result<u64, Refusal> {
        self.connection.parse().map_err(|_| {
            invalid_field(
                "connection",
                "must be the `connection` from a reply to `work.ready`",
            )
        })
    }
}

/// Validates the fields that socket and HTTP requests share, and builds the worker's filter.
fn build_filter(
    capabilities: Option<Vec<String>>,
    min_price: Option<Amount>,
    records: Option<ReplaySupport>,
    name: Option<String>,
    process_id: Option<String>,
    limits: &Limits,
) -> Result<WorkFilter, Refusal> {
    if let Some(id) = &process_id
        && !(1..=PROCESS_ID_BYTES_MAX).contains(&id.len())
    {
        let message = format!("must have 1 to {PROCESS_ID_BYTES_MAX} bytes");
        return Err(invalid_field("process_id", message));
    }

    let is_valid = |name: &str| {
        (1..=NAME_CHARS_MAX).contains(&name.chars().count()) && !name.contains(char::is_control)
    };
    if !name.as_deref().is_none_or(is_valid) {
        return Err(invalid_field(
            "name",
            format!("must have 1 to {NAME_CHARS_MAX} characters, and no control characters"),
        ));
    }

    let capabilities = capabilities.filter(|capabilities| !capabilities.is_empty());
    if let Some(capabilities) = &capabilities {
        check_served_names(capabilities, limits)?;
    }
    if let Some(reader) = &records {
        reader.check()?;
    }

    Ok(WorkFilter {
        addressing: Addressing::Any,
        capabilities,
        min_price,
        records,
        name,
        process_id,
        sticky_ms: None,
    })
}

/// A request to claim tasks over HTTP.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct WorkRequest {
    /// Claims only tasks with these capabilities.
    pub capabilities: Option<Vec<String>>,
    /// Only tasks that pay at least this.
    pub min_price: Option<Amount>,
    /// Declares that the worker can replay step records. Without it, the worker receives only tasks that have no records.
    pub records: Option<ReplaySupport>,
    /// The name of the worker's process, which the task's timeline shows.
    pub name: Option<String>,
    /// A random id of the worker's process. A worker without one can neither hold a task nor continue a held one.
    pub process_id: Option<String>,
    /// Maximum number of tasks; defaults to 1.
    #[schema(minimum = 1, maximum = 10)]
    pub max: Option<i64>,
    /// How long to wait for a task. By default, the request returns immediately.
    #[schema(minimum = 0, maximum = 30000)]
    pub wait_ms: Option<i64>,
    /// How long a claim lasts after each request for the task. Defaults to the task's `lease_ms`.
    #[schema(minimum = 5000, maximum = 3600000)]
    pub lease_ms: Option<i64>,
}

impl WorkRequest {
    /// Validates the request. Returns the maximum task count, the wait in milliseconds and the filter.
    pub fn validate(&self, limits: &Limits) -> Result<(usize, u64, WorkFilter), Refusal> {
        check_range("lease_ms", self.lease_ms, LEASE_MS_RANGE)?;
        let max = check_range("max", self.max, 1..=10)?.unwrap_or(1);
        let wait_ms = check_range("wait_ms", self.wait_ms, 0..=30_000)?.unwrap_or(0);

        let filter = build_filter(
            self.capabilities.clone(),
            self.min_price,
            self.records.clone(),
            self.name.clone(),
            self.process_id.clone(),
            limits,
        )?;
        Ok((max as usize, wait_ms.unsigned_abs(), filter))
    }
}

/// The options for claiming one task.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct LeaseRequest {
    /// How long the claim lasts after each request for the task. Defaults to the task's `lease_ms`.
    #[schema(minimum = 5000, maximum = 3600000)]
    lease_ms: Option<i64>,
}

impl LeaseRequest {
    /// Validates and returns the lease, in milliseconds.
    pub fn validate(&self) -> Result<Option<i64>, Refusal> {
        check_range("lease_ms", self.lease_ms, LEASE_MS_RANGE)
    }
}

/// Renews a claim, optionally reporting progress.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[schema(as = Renewal)]
pub struct RenewRequest {
    /// The claim's attempt number.
    attempt: Option<u32>,
    /// Progress, from 0 to 100.
    percent: Option<f64>,
    /// A progress message.
    message: Option<LossyString>,
    /// Whether the worker is waiting for a message from the client. While it waits, a worker on a socket does not have to
    /// send updates.
    input_needed: Option<bool>,
    /// Questions for the client. The worker keeps its claim, and reads the answers from the stream.
    questions: Option<Vec<TaskQuestion>>,
    /// How long the questions stay open, up to 30 days. Defaults to 7 days.
    expires_ms: Option<i64>,
    /// Any JSON. It arrives with the next claim, as `checkpoint.state`, and the client never sees it.
    checkpoint: Option<Json>,
    /// Step records that are new or have changed.
    records: Option<Vec<StepRecord>>,
    /// New lines of the handler's log.
    logs: Option<Vec<NewLogLine>>,
    /// The length of a sleep that the task begins now. If the task has the default deadline, the
    /// server extends the deadline to fit the sleep. If the client set the deadline and the sleep
    /// would end after it, the request is rejected.
    needs_ms: Option<i64>,
    /// The total amount that the worker has charged so far, out of the task's spending cap
    /// (`up_to`). If the total has increased, the difference is paid in the same transaction that
    /// stores the `records`.
    charged: Option<Amount>,
    /// Warnings to store with the task. A task keeps the first 3 of each code, and 16 in all. Each text is cut to 500
    /// characters.
    warnings: Option<Vec<NewWarning>>,
    /// The last things that the server has confirmed to this attempt. If a database failover has
    /// lost one of them, the claim ends. Otherwise, the claim is known to be intact.
    seen: Option<WorkerTestimony>,
}

impl RenewRequest {
    /// Removes and returns the field `seen`, together with the claim that it describes. The field
    /// is the worker's *testimony*: its report of what the server has confirmed to it.
    pub fn take_testimony(&mut self, task_id: TaskId) -> Option<ReportedClaim> {
        Some(ReportedClaim {
            task_id,
            attempt: self.attempt,
            seen: Some(self.seen.take()?),
        })
    }

    /// Validates the request. Returns the attempt and the action.
    pub fn into_action(self, limits: &Limits) -> Result<(Option<u32>, WorkerAction), Refusal> {
        let parse_percent = |percent| {
            Percent::new(percent)
                .ok_or_else(|| invalid_field("percent", "must be a number from 0 to 100"))
        };

        let message = self.message.map(|text| text.0);
        let chars_max = limits.progress_message_chars_max;
        if message
            .as_ref()
            .is_some_and(|message| message.chars().count() > chars_max)
        {
            return Err(invalid_field(
                "message",
                format!("must have at most {chars_max} characters"),
            ));
        }

        // If the request has questions, ignore `input_needed`.
        let has_questions = self
            .questions
            .as_ref()
            .is_some_and(|questions| !questions.is_empty());
        let input_needed = if has_questions {
            None
        } else {
            self.input_needed
        };
        let report = ProgressReport {
            percent: self.percent.map(parse_percent).transpose()?,
            message,
            input_needed,
        };

        let wait = WaitRequest {
            steps: StepWrites::from_request(self.records, self.logs, limits)?.map(Arc::new),
            needs_ms: check_range("needs_ms", self.needs_ms, 0..=SLEEP_MS_MAX)?,
            charged: self.charged,
            warnings: NewWarning::check_all(self.warnings.unwrap_or_default())?,
            ..WaitRequest::new(WorkerAction::Renew(report))
        };
        let action = build_action(
            wait,
            self.questions,
            self.expires_ms,
            self.checkpoint,
            limits,
        )?;
        Ok((self.attempt, action))
    }
}

/// Gives up a worker's claim. The task either returns to its queue, or is parked, which means that
/// it waits without a worker. If the request lists several things to wait for, the task wakes when
/// the first of them happens.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
#[schema(as = Release)]
pub struct ReleaseRequest {
    /// The claim's attempt number.
    pub attempt: Option<u32>,
    /// How long to wait before this worker can receive the task again. Defaults to 30 s.
    pub delay_ms: Option<i64>,
    /// The reason, sent to the client in `task.requeued`.
    pub reason: Option<LossyString>,
    /// Parks the task until the client has answered these questions.
    pub questions: Option<Vec<TaskQuestion>>,
    /// Parks the task until these children have ended.
    pub tasks: Option<Vec<TaskId>>,
    /// Parks the task for this long, up to 30 days.
    pub sleep_ms: Option<i64>,
    /// Parks the task until one of these events arrives. Map each event name to the highest event number that the worker
    /// has seen, or 0. If a later event already exists, the task wakes immediately.
    #[schema(value_type = Option<Object>)]
    pub events: Option<AwaitedEvents>,
    /// How long the questions stay open, up to 30 days. Defaults to 7 days.
    pub expires_ms: Option<i64>,
    /// Any JSON. It arrives with the next claim, as `checkpoint.state`, and the client never sees it.
    pub checkpoint: Option<Json>,
    /// Step records that are new or have changed.
    pub records: Option<Vec<StepRecord>>,
    /// New lines of the handler's log.
    pub logs: Option<Vec<NewLogLine>>,
    /// Whether to wake the task as soon as any one question is answered or any one child ends. By
    /// default, the task waits for all of them. With this option, the output that the task has
    /// written so far is not marked as final.
    pub wake_at_first: Option<bool>,
    /// The ids of the questions that the worker believes are open. If any is no longer open, the task wakes immediately.
    /// Used with `wake_at_first`.
    pub unanswered: Option<Vec<String>>,
    /// Whether a steering message also wakes the task. If a message arrived during this attempt, the task wakes
    /// immediately. Used with `wake_at_first`.
    pub wake_at_message: Option<bool>,
    /// Whether the worker keeps the parked task in its memory. While that process stays connected, no other process can
    /// claim the task. This needs a socket with a `process_id`.
    pub keep: Option<bool>,
}

impl ReleaseRequest {
    /// Returns the attempt and the release action. Fails if the delay is out of range.
    pub fn into_action(self, limits: &Limits) -> Result<(Option<u32>, WorkerAction), Refusal> {
        let message = self
            .reason
            .map(|text| truncate_middle(&text.0, limits.progress_message_chars_max).into_owned());

        let limit = limit!(limits, open_children_max);
        if self
            .tasks
            .as_ref()
            .is_some_and(|tasks| tasks.len() > limit.value)
        {
            return Err(limit.too_large_error(ErrorCode::InvalidPayload, "tasks", "items"));
        }

        if self
            .unanswered
            .as_ref()
            .is_some_and(|ids| ids.len() > limits.questions_per_task_max())
        {
            return Err(invalid_field(
                "unanswered",
                format!(
                    "must have at most {} question ids",
                    limits.questions_per_task_max()
                ),
            ));
        }

        let events = self.events.unwrap_or_default();
        check_awaited(&events)?;

        // If the task also waits for something else, an empty list of children is treated as
        // absent.
        let has_no_other_wait = self.sleep_ms.is_none()
            && events.is_empty()
            && self.questions.as_ref().is_none_or(Vec::is_empty);
        let wait = WaitRequest {
            children: self
                .tasks
                .filter(|tasks| has_no_other_wait || !tasks.is_empty()),
            sleep_ms: check_range("sleep_ms", self.sleep_ms, DELAY_MS_RANGE)?,
            events,
            steps: StepWrites::from_request(self.records, self.logs, limits)?.map(Arc::new),
            until_any: (self.wake_at_first == Some(true))
                .then(|| self.unanswered.unwrap_or_default()),
            wakes_on_steering: self.wake_at_first == Some(true)
                && self.wake_at_message == Some(true),
            is_kept: self.keep == Some(true),
            ..WaitRequest::new(WorkerAction::Release {
                delay_ms: check_range("delay_ms", self.delay_ms, DELAY_MS_RANGE)?,
                message,
            })
        };

        let action = build_action(
            wait,
            self.questions,
            self.expires_ms,
            self.checkpoint,
            limits,
        )?;
        Ok((self.attempt, action))
    }
}

/// Builds the action for a request that renews or releases a claim. The fields that both kinds of
/// request share are validated and added to `wait`.
///
/// If the request has something to store or to wait for, the result is `WorkerAction::Wait`.
/// Otherwise, the result is just `wait.action`.
fn build_action(
    mut wait: WaitRequest,
    questions: Option<Vec<TaskQuestion>>,
    expires_ms: Option<i64>,
    checkpoint: Option<Json>,
    limits: &Limits,
) -> Result<WorkerAction, Refusal> {
    wait.questions = questions.unwrap_or_default();
    check_questions(&mut wait.questions, limits)?;
    wait.expires_ms = check_range("expires_ms", expires_ms, 1..=*DELAY_MS_RANGE.end())?
        .unwrap_or(wait.expires_ms);
    wait.checkpoint = checkpoint
        .map(|state| NewCheckpoint::parse(state, limits))
        .transpose()?;

    let is_plain_action = wait == WaitRequest::new(wait.action.clone());
    if is_plain_action {
        Ok(wait.action)
    } else {
        Ok(WorkerAction::Wait(Box::new(wait)))
    }
}
