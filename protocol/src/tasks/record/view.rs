//! A task as clients see it.

use std::collections::BTreeMap;

use serde::Serialize;

use super::cleanup::{CleanupOf, CleanupOutcome};
use super::dispute::TaskDispute;
use super::hold_view::HoldView;
use super::payment::EscrowState;
use super::prerequisite::AwaitedCleanup;
use super::questions::TaskQuestion;
use super::queue_record::{Priority, QueueRecord, ScheduledBy};
use super::tags::Tags;
use super::trigger::Trigger;
use super::waits::WaitingFor;
use super::warnings::WarningView;
use super::{NOBODY, Side, Task, TaskReader, TaskStatus, error_reason};
use crate::agents::audience::Viewer;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, AgreementId, ConversationId, HiringId, TaskId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::step_records::record::failed_step;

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
    /// True if `input` was replaced by `null` because it exceeds 2 MiB. The worker still receives the full input, and
    /// `GET /tasks/{id}` returns it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub input_omitted: bool,
    pub output: Option<&'a Json>,
    pub error_reason: Option<String>,
    pub error: Option<&'a Json>,
    pub progress_percent: Option<f64>,
    pub progress_message: Option<&'a str>,
    /// The maximum price that the client will pay. Visible only to the client.
    pub max_price: Option<Amount>,
    pub external_client: Option<&'a str>,
    /// The client's own JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<&'a Json>,
    /// The claims from the end user's token. Only the server sets them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claims: Option<&'a Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<&'a Tags>,
    pub hiring_id: Option<HiringId>,
    pub price: Option<Amount>,
    /// The maximum total that the worker can charge. For a retry, earlier charges are subtracted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub up_to: Option<Amount>,
    /// How much of `up_to` has been paid.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub charged: Option<Amount>,
    /// The total that went back to the client through the provider's refunds or the operator's decision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refunded: Option<Amount>,
    /// The time until which the client can open a dispute. Present only during the review period, and only if the provider
    /// allows disputes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disputable_until: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dispute: Option<&'a TaskDispute>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trigger: Option<Trigger>,
    /// The outcome of the task that registered this cleanup. Present only on a cleanup task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<CleanupOutcome<'a>>,
    /// The agreement that set the task's provider and price.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agreement_id: Option<AgreementId>,
    /// Escrow status; `none` if nothing was held.
    pub escrow: EscrowState,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub completed_at: Option<Timestamp>,
    /// The latest attempt number, or 0 if no worker has begun the task.
    pub attempt: u32,
    /// Attempts that failed or were lost.
    pub tries: u32,
    pub priority: Priority,
    /// `owner`, `anybody`, `provider` or a team's id.
    pub audience: String,
    pub available_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_at: Option<Timestamp>,
    /// Whether the worker is waiting for an answer or a message from the client.
    pub input_needed: bool,
    /// The open questions. A root task also lists its descendants' questions.
    pub questions: Vec<&'a TaskQuestion>,
    pub waiting_for: Vec<WaitingFor>,
    /// The questions that have expired without failing the task, as a map from question id to
    /// expiry time. The task has not failed because the handler might no longer need these answers:
    /// something else that it was waiting for might have happened first. The worker must withdraw
    /// these questions before parking the task. Otherwise, the task fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expired_questions: Option<BTreeMap<String, Timestamp>>,
    /// The name of the rule that is keeping the task queued. Visible only to the client's owner and its agents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_by: Option<&'a str>,
    /// Present while the task is held, because running it could repeat, skip or mismatch an effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<HoldView>,
    /// The cleanup of an earlier task that must end before this retry starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for_cleanup: Option<&'a AwaitedCleanup>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent_task_id: Option<TaskId>,
    /// True if the task is part of a seller's work for another owner. That owner can read the task's stream only if a
    /// `task` part in the parent's stream names the task.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_private: bool,
    /// The conversation. Present only on a turn.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conversation_id: Option<ConversationId>,
    /// The previous turn, or `null` for a first turn. Present only on a turn.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<TaskId>)]
    pub previous_task_id: Option<Option<TaskId>>,
    /// True if the turn's message is an instruction for the worker. The end user does not see such
    /// a message.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_instruction: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<&'a ScheduledBy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_of: Option<TaskId>,
    /// The newest retry of this failed or cancelled task, if it has one. Only the client sees this field, and only when it
    /// reads the task by its id or submits the task's `key` again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest_retry: Option<TaskId>,
    /// The tasks that this task retries, directly or through earlier retries, oldest first. The first id is therefore the
    /// same in every retry. Of a longer chain, only the first task and the 100 newest are listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub earlier_task_ids: Vec<TaskId>,
    /// The handler version that a worker needs in order to continue the task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// The name of the step that caused the task to fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_step: Option<String>,
    /// The time of a database failover that may have lost some of the task's output. Present only if the task kept
    /// its output although nobody could confirm that the output is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub possible_loss_at: Option<Timestamp>,
    /// The task's warnings, oldest first. If no connected worker may claim the task, `GET /tasks/{id}` adds a warning
    /// whose code begins with `no_worker`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<WarningView>,
    /// True if a task with the request's `key` already existed. That task is returned unchanged.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub existed: bool,
}

/// Returns the expiry times of those of `questions` that have expired, or `None` if none has.
fn expired_among(
    record: &QueueRecord,
    questions: &[&TaskQuestion],
) -> Option<BTreeMap<String, Timestamp>> {
    let mut expired = BTreeMap::new();
    for (id, at) in record.waits.expired_questions() {
        if questions.iter().any(|question| question.id == id) {
            expired.insert(id.to_owned(), at);
        }
    }
    (!expired.is_empty()).then_some(expired)
}

impl Task {
    /// Returns the task's client as a viewer.
    #[must_use]
    pub const fn client_viewer(&self) -> Viewer {
        Viewer {
            agent: Some(self.client),
            owner: self.client_owner,
        }
    }

    /// Returns the task's warnings. `may_read` says whether the reader may see an author's text.
    #[must_use]
    pub fn warnings(&self, may_read: impl Fn(Side) -> bool) -> Vec<WarningView> {
        let stored = self.queue.warnings.iter();
        stored.map(|warning| warning.view(&may_read)).collect()
    }

    fn blocking_rule(&self) -> Option<&str> {
        self.queue.waits.blocking_rule()
    }

    /// Returns the view for the client and the client's owner.
    #[must_use]
    pub fn client_view(&self) -> TaskView<'_> {
        TaskView {
            max_price: self.max_price,
            held_by: self.blocking_rule(),
            hold: self.hold_view(|worker| worker.trusts(&self.client_viewer())),
            warnings: self.warnings(|author| author.trusts(&self.client_viewer())),
            ..self.view()
        }
    }

    /// Returns the view for the task's worker, which includes the questions with `to: "provider"`.
    #[must_use]
    pub fn worker_view(&self) -> TaskView<'_> {
        let mut view = self.view();
        if self.asked_provider().is_some() {
            let questions: Vec<_> = self.all_open_questions().collect();
            view.expired_questions = expired_among(&self.queue, &questions);
            view.questions = questions;
        }
        view
    }

    /// Returns the task's error, with a seller's private details if the reader is on that side.
    #[must_use]
    pub fn error_for(&self, reader: TaskReader) -> Option<&Json> {
        let public_error = self.error.as_ref()?;
        match &self.queue.private_error {
            Some(private) if reader.is_on(private.seller) => Some(&private.error),
            _ => Some(public_error),
        }
    }

    /// Returns [`Self::view`], together with whatever is private to the reader's side.
    #[must_use]
    pub fn view_for(&self, reader: TaskReader) -> TaskView<'_> {
        let is_asked = self.asked_provider().is_some_and(|side| reader.is_on(side));
        let mut view = if is_asked {
            self.worker_view()
        } else {
            self.view()
        };
        view.warnings = self.warnings(|author| reader.is_on(author));
        view.hold = self.hold_view(|worker| reader.is_on(worker));
        view.held_by = self
            .blocking_rule()
            .filter(|_| reader.is_on(self.client_side()));
        view.error = self.error_for(reader);
        view.error_reason = view.error.and_then(error_reason);
        view.failed_step = view.error.and_then(failed_step);
        view
    }

    /// Returns the view that both the client and the provider may see. It omits the client's
    /// maximum price.
    #[must_use]
    pub fn view(&self) -> TaskView<'_> {
        // Every field is listed, so that the author of a new field has to decide whether clients
        // see it.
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

        let mut earlier_task_ids: Vec<TaskId> = self.earlier_tasks().collect();
        let first_task = self.first_task();
        if earlier_task_ids.last().copied() != first_task {
            earlier_task_ids.extend(first_task);
        }
        earlier_task_ids.reverse();
        let policy = &queue.options.policy;
        let questions: Vec<_> = self.open_questions().collect();
        let is_on_both_sides = |author: Side| {
            [author.agent, NOBODY].contains(provider) && author.trusts(&self.client_viewer())
        };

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
            progress_message: progress
                .as_ref()
                .and_then(|progress| progress.message.as_deref()),
            max_price: None,
            external_client: external_client.as_deref(),
            metadata: metadata.as_ref(),
            claims: claims.as_ref(),
            tags: Some(tags).filter(|tags| !tags.is_empty()),
            hiring_id: *hiring,
            price: self.fixed_price(),
            up_to: self.charges().and(payment.price),
            charged: self.charges().map(|charges| charges.charged),
            refunded: Some(self.refunded()).filter(|amount| *amount > Amount::ZERO),
            disputable_until: self.disputable_until(),
            dispute: self.dispute(),
            trigger: self.trigger(),
            outcome: self.cleanup().map(CleanupOf::outcome),
            agreement_id: self.agreement(),
            escrow: payment.escrow,
            created_at: *created_at,
            updated_at: *updated_at,
            completed_at: *ended_at,
            attempt: queue.attempt,
            tries: queue.tries,
            priority: queue.options.priority,
            audience: queue.options.audience.api_name(),
            available_at: queue.available_at,
            deadline_at: policy.deadline_after_pauses(queue.waits.paused_ms),
            input_needed: queue.input_needed || !questions.is_empty(),
            expired_questions: expired_among(queue, &questions),
            questions,
            waiting_for: queue.waits.waiting_for(),
            held_by: None,
            hold: self.hold_view(is_on_both_sides),
            waiting_for_cleanup: self.awaited_cleanup(),
            parent_task_id: self.parent(),
            is_private: self.has_foreign_ancestor(),
            conversation_id: self.conversation_if_turn(),
            previous_task_id: self.conversation_if_turn().map(|_| queue.links.previous),
            is_instruction: self.is_instruction(),
            schedule: self.schedule(),
            retry_of: queue.retry_of,
            latest_retry: None,
            earlier_task_ids,
            version: queue.version(),
            failed_step: error.as_ref().and_then(failed_step),
            possible_loss_at: queue.possible_loss_at,
            warnings: self.warnings(is_on_both_sides),
            existed: false,
        }
    }
}
