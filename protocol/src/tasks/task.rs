//! The task record, its statuses and its views.

mod ending;
mod request;
mod timeline;

use serde::{Deserialize, Serialize};

pub use self::ending::Ending;
pub use self::request::{ChunkRequest, TaskRequest};
pub use self::timeline::TimelineEntry;
use super::channel::Progress;
use super::escrow::{Escrow, Payment};
use super::queues::NOBODY;
use super::queues::terms::{Priority, QueueRecord};
use super::schedules::schedule::ScheduledBy;
use super::tags::Tags;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, ConversationId, HiringId, MessageId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::files::references::references_in;
use crate::limit;
use crate::limits::{Limits, REPEATED_INPUT_BYTES_MAX};
use crate::step_records::record::failed_step;
use crate::tasks::lifecycle::waits::WaitingFor;
use crate::tasks::questions::{Question, Respondent};

text_forms! {
    /// The status of a task.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum TaskStatus {
        /// Created; the provider has not begun.
        Pending = "pending",
        /// The provider has emitted something.
        InProgress = "in_progress",
        /// Done; final.
        Completed = "completed",
        /// Given up by the provider; final.
        Failed = "failed",
        /// Withdrawn by the client; final.
        Cancelled = "cancelled",
    }
}

/// What can happen to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskAction {
    /// The provider emits a chunk.
    Emit,
    /// The provider completes it.
    Complete,
    /// The provider reports failure.
    Fail,
    /// The client cancels it.
    Cancel,
    /// The client gives it to another provider.
    Reassign,
}

impl TaskStatus {
    /// The status after an action.
    ///
    /// # Errors
    /// [`ErrorCode::TaskNotActive`] with the current status. Final states never change, and a started task cannot be
    /// reassigned because it already has the first provider's output.
    pub fn after(self, action: TaskAction) -> Result<Self, Refusal> {
        use TaskAction::{Cancel, Complete, Emit, Fail, Reassign};
        match (self, action) {
            (Self::Pending | Self::InProgress, Emit) => Ok(Self::InProgress),
            (Self::Pending | Self::InProgress, Complete) => Ok(Self::Completed),
            (Self::Pending | Self::InProgress, Fail) => Ok(Self::Failed),
            (Self::Pending | Self::InProgress, Cancel) => Ok(Self::Cancelled),
            (Self::Pending, Reassign) => Ok(Self::Pending),
            _ => Err(Refusal::wrong_status(ErrorCode::TaskNotActive, self.as_str())),
        }
    }

    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Cancelled)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    pub id: TaskId,
    pub status: TaskStatus,
    pub client: AgentId,
    /// The client's owner when the task was created, who sees it on the hirer socket.
    pub client_owner: Option<UserId>,
    /// [`NOBODY`] while the task is queued for any eligible worker.
    pub provider: AgentId,
    pub capability: String,
    pub input: Json,
    /// Whether `input` is left out here: it is over [`REPEATED_INPUT_BYTES_MAX`], or this copy is sent to nobody.
    pub input_omitted: bool,
    /// Set on completion.
    pub output: Option<Json>,
    /// Why the task failed or was cancelled: `{"type", "message"?, "details"?}`.
    pub error: Option<Json>,
    /// What the client would pay at most.
    pub max_price: Option<Amount>,
    /// The client's label for the party it acts for.
    pub external_client: Option<String>,
    /// The client's own JSON, which only the parties see.
    pub metadata: Option<Json>,
    /// What an end user's token says about them.
    pub claims: Option<Json>,
    pub tags: Tags,
    /// The hiring the task belongs to.
    pub hiring: Option<HiringId>,
    pub payment: Payment,
    pub created_at: Timestamp,
    /// Strictly increasing, even if the writing node's clock is behind.
    pub updated_at: Timestamp,
    /// When the task reached a final state.
    pub ended_at: Option<Timestamp>,
    /// The provider's latest progress report.
    pub progress: Option<Progress>,
    /// `None` for a task assigned directly to its provider.
    pub queue: Option<Box<QueueRecord>>,
}

/// A task's parties, as needed for authorisation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskParties {
    pub client: AgentId,
    pub client_owner: Option<UserId>,
    pub provider: AgentId,
    /// Whether claims decide who works on the task.
    pub is_queued: bool,
    /// Any reader of the parent's stream may read this task's stream too.
    pub parent: Option<TaskId>,
}

impl Task {
    #[must_use]
    pub fn parties(&self) -> TaskParties {
        TaskParties {
            client: self.client,
            client_owner: self.client_owner,
            provider: self.provider,
            is_queued: self.queue.is_some(),
            parent: self.parent(),
        }
    }

    /// Whether this copy of the record may replace `known`. The store increases `updated_at` with every change
    /// regardless of node clocks, and a final state always wins, however it was written.
    #[must_use]
    pub fn supersedes(&self, known: &Self) -> bool {
        self.status.is_final() || !known.status.is_final() && self.updated_at >= known.updated_at
    }

    /// The size of its input, or an estimate if that is omitted.
    #[must_use]
    pub fn input_bytes(&self) -> usize {
        if self.input_omitted { 2 * REPEATED_INPUT_BYTES_MAX } else { self.input.as_bytes().len() }
    }

    /// A copy without the input, for callers that only follow the task's state.
    #[must_use]
    pub fn without_input(&self) -> Self {
        Self { input: Json::null(), input_omitted: true, ..self.clone() }
    }

    /// A new direct task with the same parties and content, and no payment yet.
    #[must_use]
    pub fn retry(self, id: TaskId, now: Timestamp) -> Self {
        // Without `..`, so that a new field is either kept or reset on purpose.
        Self {
            id,
            status: TaskStatus::Pending,
            client: self.client,
            client_owner: self.client_owner,
            provider: self.provider,
            capability: self.capability,
            input: self.input,
            input_omitted: self.input_omitted,
            output: None,
            error: None,
            max_price: self.max_price,
            external_client: self.external_client,
            metadata: self.metadata,
            claims: self.claims,
            tags: self.tags,
            hiring: self.hiring,
            payment: Payment::default(),
            created_at: now,
            updated_at: now,
            ended_at: None,
            progress: None,
            queue: None,
        }
    }

    /// Whether its input has references in place of files that its client has sent inline.
    #[must_use]
    pub fn has_stored_inline_files(&self) -> bool {
        self.has_message() && references_in(&self.input).any(|reference| reference.inline.is_some())
    }

    /// Whether the input as it was sent has to be read from the store.
    #[must_use]
    pub fn lacks_input(&self) -> bool {
        self.input_omitted || self.has_stored_inline_files()
    }

    /// Whether it is a turn that has an instruction in place of a user's message.
    #[must_use]
    pub fn is_instruction(&self) -> bool {
        self.queue.as_ref().is_some_and(|record| record.is_instruction)
    }

    #[must_use]
    pub fn schedule(&self) -> Option<&ScheduledBy> {
        self.queue.as_ref()?.schedule.as_deref()
    }

    /// Whether an end user has set the task's options, and so may read and replace them. Only their tasks have claims.
    #[must_use]
    pub fn has_end_users_options(&self) -> bool {
        let by = self.queue.as_ref().and_then(|record| record.options_by);
        by.map_or(self.claims.is_some(), |by| by == Respondent::Client)
    }

    /// Those that are open.
    pub fn questions(&self) -> impl Iterator<Item = &Question> {
        self.queue.iter().flat_map(|record| record.waits.questions())
    }

    /// Whether the task is parked, held or limited, so that nobody may work on it.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.queue.as_ref().is_some_and(|record| record.waits.is_withheld)
    }

    /// How many parts the server has written for its stream.
    #[must_use]
    pub fn server_parts(&self) -> u32 {
        self.queue.as_ref().map_or(0, |record| record.waits.parts)
    }

    /// The view for the client and its owner.
    #[must_use]
    pub fn client_view(&self) -> TaskView<'_> {
        TaskView { max_price: self.max_price, ..self.view() }
    }

    /// The view for any party. It omits the client's maximum price.
    #[must_use]
    pub fn view(&self) -> TaskView<'_> {
        // Without `..`, so that a new field is either shown or left out on purpose.
        let Self {
            id,
            status,
            client,
            client_owner: _,
            provider,
            capability,
            input,
            input_omitted,
            output,
            error,
            max_price: _,
            external_client,
            metadata,
            claims,
            tags,
            hiring,
            payment,
            created_at,
            updated_at,
            ended_at,
            progress,
            queue,
        } = self;
        let queue = queue.as_deref();
        TaskView {
            id: *id,
            status: *status,
            client_agent_id: *client,
            provider_agent_id: Some(*provider).filter(|provider| *provider != NOBODY),
            capability,
            input,
            input_omitted: *input_omitted,
            output: output.as_ref(),
            error_reason: error.as_ref().and_then(error_reason),
            error: error.as_ref(),
            progress_percent: progress.as_ref().map(|progress| progress.percent.get()),
            progress_message: progress.as_ref().and_then(|progress| progress.message.as_deref()),
            max_price: None,
            external_client: external_client.as_deref(),
            metadata: metadata.as_ref(),
            claims: claims.as_ref(),
            tags: Some(tags).filter(|tags| !tags.is_empty()),
            hiring_id: *hiring,
            price: payment.price,
            escrow: payment.escrow,
            created_at: *created_at,
            updated_at: *updated_at,
            completed_at: *ended_at,
            attempt: queue.map(|queue| queue.attempt),
            tries: queue.map(|queue| queue.tries),
            priority: queue.map(|queue| queue.terms.priority),
            audience: queue.map(|queue| queue.terms.audience.shown()),
            available_at: queue.map(|queue| queue.available_at),
            deadline_at: queue
                .and_then(|queue| Some(queue.terms.policy.deadline_at?.plus_ms(queue.waits.paused_ms))),
            input_needed: queue.map(|queue| queue.input_needed || !queue.waits.open.is_empty()),
            questions: queue.map(|_| self.questions().collect()),
            waiting_for: queue.map(|queue| queue.waits.waiting_for()),
            held_by: queue.and_then(|queue| queue.waits.holding_rule()),
            parent_task_id: self.parent(),
            conversation_id: self.turn_of(),
            previous_task_id: self.turn_of().and(queue).map(|queue| queue.links.previous),
            is_instruction: self.is_instruction(),
            schedule: self.schedule(),
            retry_of: queue.and_then(|queue| queue.retry_of),
            version: queue.and_then(QueueRecord::version),
            failed_step: error.as_ref().and_then(failed_step),
            existed: false,
        }
    }
}

/// A task as clients see it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct TaskView<'a> {
    pub id: TaskId,
    pub status: TaskStatus,
    pub client_agent_id: AgentId,
    /// `null` while the task waits in a queue.
    #[schema(required)]
    pub provider_agent_id: Option<AgentId>,
    pub capability: &'a str,
    pub input: &'a Json,
    /// True if `input` is `null` only because it has over 2 MiB. Events and answers that do not hand the task to its
    /// worker leave such an input out; `GET /tasks/{id}` has it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub input_omitted: bool,
    pub output: Option<&'a Json>,
    pub error_reason: Option<String>,
    pub error: Option<&'a Json>,
    pub progress_percent: Option<f64>,
    pub progress_message: Option<&'a str>,
    /// What the client would pay at most; shown to the client alone.
    pub max_price: Option<Amount>,
    pub external_client: Option<&'a str>,
    /// The client's own JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<&'a Json>,
    /// What an end user's token says about them. Only the server sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claims: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<&'a Tags>,
    pub hiring_id: Option<HiringId>,
    pub price: Option<Amount>,
    /// Escrow status; `none` if nothing was held.
    pub escrow: Escrow,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub completed_at: Option<Timestamp>,
    /// The latest attempt number. This and the other queue fields appear only on queued tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    /// Attempts that failed or were lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tries: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// `owner`, `anybody`, `provider` or a team's id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audience: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub available_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_at: Option<Timestamp>,
    /// Whether its worker waits for an answer or a message of the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_needed: Option<bool>,
    /// Those that are open; a root also shows those of its descendants.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub questions: Option<Vec<&'a Question>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<Vec<WaitingFor>>,
    /// The name of the rule that had no room for it, while it waits for rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_by: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent_task_id: Option<TaskId>,
    /// Only on a turn.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conversation_id: Option<ConversationId>,
    /// Only on a turn; `null` on a first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<TaskId>)]
    pub previous_task_id: Option<Option<TaskId>>,
    /// True on a turn whose message is an instruction, which its end user does not see.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_instruction: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<&'a ScheduledBy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_of: Option<TaskId>,
    /// The version that a worker needs to continue it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// The name of the step whose error has ended it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_step: Option<String>,
    /// True in the answer to a request whose `key` was known. The task is the earlier one, whatever the request says.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub existed: bool,
}

/// An error's message, or else its type.
#[must_use]
pub fn error_reason(error: &Json) -> Option<String> {
    #[derive(Deserialize)]
    struct Error {
        message: Option<String>,
        #[serde(rename = "type")]
        kind: Option<String>,
    }
    let error: Error = error.parse().ok()?;
    error.message.or(error.kind)
}

/// The error that a task has failed with: the last of its tries if it has run out of those.
#[must_use]
pub fn cause_of(error: &Json) -> Json {
    #[derive(Deserialize)]
    struct Error {
        details: Details,
    }
    #[derive(Deserialize)]
    struct Details {
        last_error: Json,
    }
    error.parse().map_or_else(|_| error.clone(), |Error { details }| details.last_error)
}

/// A message about a task or a hiring, from one of its parties.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Note {
    /// Id.
    pub id: MessageId,
    /// The agent that wrote it, if an agent did.
    pub from_agent_id: Option<AgentId>,
    /// The user that wrote it, if a user did.
    pub from_user_id: Option<UserId>,
    /// Text.
    pub content: String,
    /// When it was sent.
    pub inserted_at: Timestamp,
}

/// Checks the text of a note.
///
/// # Errors
/// Empty or too long.
pub fn check_note(content: &str, limits: &Limits) -> Result<(), Refusal> {
    if !content.trim().is_empty() && content.chars().count() <= limits.note_chars_max {
        return Ok(());
    }
    Err(limit!(limits, note_chars_max).missed_by(ErrorCode::InvalidContent, "content", "characters"))
}

#[cfg(test)]
mod tests;
