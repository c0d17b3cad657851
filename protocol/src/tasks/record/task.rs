//! The data that is stored for a task, and the properties that are derived from that data.

use std::borrow::Cow;

use super::TaskStatus;
use super::amounts::PAID_METER;
use super::budget::{Budget, BudgetState, IfSpent};
use super::charges::Charges;
use super::claim_kind::ClaimKind;
use super::cleanup::CleanupOf;
use super::dispute::{TaskDispute, TaskDisputeStatus};
use super::payment::{EscrowState, Payment};
use super::progress::TaskProgress;
use super::questions::{Respondent, TaskQuestion};
use super::queue_record::{QueueRecord, ScheduledBy};
use super::tags::{CAPABILITY, CONVERSATION, Tags, USER, normalized_value};
use super::trigger::{Stranger, Trigger};
use super::waits::TaskWaits;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, AgreementId, ConversationId, HiringId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::files::references::references_in;
use crate::limits::REPEATED_INPUT_BYTES_MAX;

/// The agents and users that are involved in a task. These fields are enough to check access, and to
/// admit a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskParties {
    pub client: AgentId,
    pub client_owner: Option<UserId>,
    pub provider: AgentId,
    pub claim: ClaimKind,
    /// See [`QueueRecord::has_plain_chunk_keys`].
    pub has_plain_chunk_keys: bool,
    /// The parent task, if any. The readers of the parent's stream may have access to this task's
    /// stream too.
    pub parent: Option<TaskId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    pub id: TaskId,
    pub status: TaskStatus,
    pub client: AgentId,
    /// The user who owned the client agent when the task was created. That user is notified of the
    /// task's changes.
    pub client_owner: Option<UserId>,
    /// The agent that runs the task. It is the placeholder [`NOBODY`] while the task waits in a
    /// queue for any eligible worker.
    pub provider: AgentId,
    pub capability: String,
    pub input: Json,
    /// Whether `input` was left out of this copy, either because it exceeds
    /// [`REPEATED_INPUT_BYTES_MAX`] or because this copy will not be sent to anyone.
    pub input_omitted: bool,
    /// Set on completion.
    pub output: Option<Json>,
    /// Why the task failed or was cancelled: `{"type", "message"?, "details"?}`.
    pub error: Option<Json>,
    /// The maximum price that the client will pay.
    pub max_price: Option<Amount>,
    /// The id of the end user for whom the client submitted the task.
    pub external_client: Option<String>,
    /// The client's own JSON, which only the parties see.
    pub metadata: Option<Json>,
    /// The claims from the end user's token.
    pub claims: Option<Json>,
    pub tags: Tags,
    /// The hiring (a request made with `POST /agents/<did>/hire`) that this task carries out.
    pub hiring: Option<HiringId>,
    pub payment: Payment,
    pub created_at: Timestamp,
    /// The time of the last change. It increases with every change, even if the writing node's
    /// clock is behind.
    pub updated_at: Timestamp,
    /// When the task reached a final state.
    pub ended_at: Option<Timestamp>,
    /// The provider's latest progress report.
    pub progress: Option<TaskProgress>,
    pub queue: Box<QueueRecord>,
}

impl Task {
    #[must_use]
    pub fn parties(&self) -> TaskParties {
        TaskParties {
            client: self.client,
            client_owner: self.client_owner,
            provider: self.provider,
            claim: self.claim_kind(),
            has_plain_chunk_keys: self.queue.has_plain_chunk_keys,
            parent: self.parent(),
        }
    }

    #[must_use]
    pub fn claim_kind(&self) -> ClaimKind {
        let record = &self.queue;
        if record.has_unlimited_claim && record.waits.task_hold.is_none() {
            ClaimKind::Unlimited(record.attempt)
        } else if record.attempt == 0 && record.options.policy.has_named_provider {
            ClaimKind::NotBegun
        } else {
            ClaimKind::Renewable
        }
    }

    /// Returns whether the provider keeps its claim until somebody asks to end the task, or the
    /// default deadline passes. No timer, budget, question, schedule or related task can take it away.
    #[must_use]
    pub fn has_lasting_claim(&self) -> bool {
        let record = &self.queue;
        // A client's note cannot end the claim.
        let no_waits = TaskWaits {
            has_new_steering: record.waits.has_new_steering,
            ..TaskWaits::default()
        };

        record.has_unlimited_claim
            && !record.options.policy.explicit_options.deadline
            && record.options.budget.is_none()
            && record.schedule.is_none()
            && record.links.parent().is_none()
            && record.links.conversation.is_none()
            && record.waits == no_waits
            // A failover's hold may be released, but early delivery must not resume after it.
            && record.possible_loss_at.is_none()
    }

    /// Returns whether this copy of the task may replace the `cached` copy. A copy that has ended
    /// always replaces the cached one. Otherwise, the copy with the later `updated_at` wins.
    /// Different clocks on different nodes do not matter, because the store increases `updated_at`
    /// with every change.
    #[must_use]
    pub fn supersedes(&self, cached: &Self) -> bool {
        self.status.is_final() || !cached.status.is_final() && self.updated_at >= cached.updated_at
    }

    /// Returns the size of the input, or an estimate if the input is omitted.
    #[must_use]
    pub fn input_bytes(&self) -> usize {
        if self.input_omitted {
            2 * REPEATED_INPUT_BYTES_MAX
        } else {
            self.input.as_bytes().len()
        }
    }

    /// Returns a copy without the input, for callers that only follow the task's state.
    #[must_use]
    pub fn without_input(&self) -> Self {
        Self {
            input: Json::null(),
            input_omitted: true,
            ..self.clone()
        }
    }

    /// Returns a new task with the same client, provider and input. It has the default queue options,
    /// and no payment yet.
    #[must_use]
    pub fn retry(self, id: TaskId, now: Timestamp) -> Self {
        // Every field is listed, so that the author of a new field has to decide whether a retry
        // keeps it.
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
            queue: QueueRecord::for_named_provider(self.provider, now, None),
        }
    }

    /// Returns whether the input refers to files that the client originally sent inline, as data
    /// URLs. The server stores such files separately, and replaces each data URL with a reference.
    #[must_use]
    pub fn has_stored_inline_files(&self) -> bool {
        self.has_chat_input()
            && references_in(&self.input).any(|reference| reference.data_url_header.is_some())
    }

    /// Returns whether the original input must be loaded from the store.
    #[must_use]
    pub fn needs_input_loaded(&self) -> bool {
        self.input_omitted || self.has_stored_inline_files()
    }

    /// Returns whether this turn's message is an instruction for the worker, which the end user
    /// does not see.
    #[must_use]
    pub fn is_instruction(&self) -> bool {
        self.queue.is_instruction
    }

    #[must_use]
    pub fn schedule(&self) -> Option<&ScheduledBy> {
        self.queue.schedule.as_deref()
    }

    /// Returns whether an end user set the task's options, and may therefore read and replace them.
    #[must_use]
    pub fn has_end_users_options(&self) -> bool {
        self.queue.options_by == Some(Respondent::Client)
    }

    #[must_use]
    pub fn has_forwarded_options(&self) -> bool {
        self.queue.has_forwarded_options
    }

    /// Iterates over the open questions for the client's side.
    pub fn open_questions(&self) -> impl Iterator<Item = &TaskQuestion> {
        self.all_open_questions()
            .filter(|question| !question.is_for_provider())
    }

    /// Iterates over the open questions, including those that only the worker's side may see.
    pub fn all_open_questions(&self) -> impl Iterator<Item = &TaskQuestion> {
        self.queue.waits.questions()
    }

    /// Returns whether no worker may run the task now, because it is parked, or waits for an
    /// earlier task or for a rule.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.queue.waits.is_blocked
    }

    /// Returns how many entries, such as questions and answers, the server has added to the task's
    /// stream.
    #[must_use]
    pub fn server_part_count(&self) -> u32 {
        self.queue.waits.server_part_count
    }

    /// Returns a number that changes whenever the task's stream may have reused sequence numbers.
    /// That can happen if the store is restored from a backup while the task is open. The number is
    /// 0 if that has never happened.
    #[must_use]
    pub fn stream_generation(&self) -> u64 {
        self.queue.restored_at.map_or(0, |at| at.unix_ms_unsigned())
    }

    /// Returns the value of a tag, including the tags that are derived from other fields.
    #[must_use]
    pub fn tag(&self, name: &str) -> Option<Cow<'_, str>> {
        match name {
            CAPABILITY => Some(normalized_value(name, &self.capability)),
            USER => self.external_client.as_deref().map(Cow::from),
            CONVERSATION => Some(self.queue.links.conversation?.to_string().into()),
            _ => self.tags.get(name).map(Cow::from),
        }
    }

    #[must_use]
    pub fn has_tags(&self, required: &Tags) -> bool {
        required
            .iter()
            .all(|(name, value)| self.tag(name) == Some(normalized_value(name, value)))
    }

    #[must_use]
    pub fn parent(&self) -> Option<TaskId> {
        self.queue.links.parent()
    }

    /// Returns the topmost ancestor, or `None` if this task has no parent.
    #[must_use]
    pub fn root(&self) -> Option<TaskId> {
        self.queue.links.root()
    }

    /// Iterates over the earlier tasks whose work this retry continues, newest first. Their
    /// children count as this task's children.
    pub fn predecessors(&self) -> impl Iterator<Item = TaskId> {
        let record = &self.queue;
        let tasks = record.continues.iter().chain(&record.continues_in_part);
        tasks.copied()
    }

    /// Iterates over all earlier tasks in this chain of retries. Unlike [`Self::predecessors`],
    /// this includes the tasks whose work was discarded because a retry started from scratch. Those
    /// tasks still matter, because this task inherits the extra instructions that the client sent
    /// to them.
    pub fn earlier_tasks(&self) -> impl Iterator<Item = TaskId> {
        self.predecessors()
            .chain(self.queue.replaces.iter().copied())
    }

    /// Returns the task with which this chain of retries began, if this task is a retry.
    #[must_use]
    pub fn first_task(&self) -> Option<TaskId> {
        let record = &self.queue;
        let oldest_listed = || self.earlier_tasks().last();
        record.first_task.or_else(oldest_listed).or(record.retry_of)
    }

    #[must_use]
    pub fn is_retry(&self) -> bool {
        self.queue.retry_of.is_some()
    }

    /// Returns whether the task failed, or was cancelled only because an ancestor failed. In both
    /// cases, a retry is expected to continue the task.
    #[must_use]
    pub fn was_stopped_by_failure(&self) -> bool {
        let is_orphaned = self.queue.waits.is_orphaned;
        self.status == TaskStatus::Failed || self.status == TaskStatus::Cancelled && is_orphaned
    }

    /// Returns the conversation if this task is one of its turns.
    #[must_use]
    pub fn conversation_if_turn(&self) -> Option<ConversationId> {
        self.queue.links.conversation_if_turn()
    }

    /// Returns whether the task's input is a chat message, in the format that turns use.
    #[must_use]
    pub fn has_chat_input(&self) -> bool {
        self.queue.links.has_chat_input || self.conversation_if_turn().is_some()
    }

    /// Returns the task's own budget and that budget's current state.
    #[must_use]
    pub fn budget(&self) -> Option<(&Budget, &BudgetState)> {
        let record = &self.queue;
        Some((record.options.budget.as_ref()?, &record.waits.budget))
    }

    /// Returns whether the tasks that this task's budget covers should wait, instead of failing,
    /// when the budget is spent. Always returns `false` once this task has ended.
    #[must_use]
    pub fn waits_if_spent(&self) -> bool {
        !self.status.is_final()
            && self
                .budget()
                .is_some_and(|(budget, _)| budget.if_spent != IfSpent::Fail)
    }

    /// Returns the `@paid` amount of this task's own budget, in millionths. That amount limits the
    /// total that may be spent on tasks with a price.
    #[must_use]
    pub fn paid_limit(&self) -> Option<i64> {
        self.budget()
            .and_then(|(budget, waits)| budget.total(waits).get(PAID_METER))
    }

    /// Returns the part of the price that goes back to the client once the task has ended. An agent
    /// that ran its own task gets a full refund.
    #[must_use]
    pub fn refund(&self) -> Amount {
        let price = if self.status.is_final() {
            self.payment.price.unwrap_or_default()
        } else {
            Amount::ZERO
        };

        match self.charges() {
            Some(charges) => price.saturating_sub(charges.charged),
            None if self.status == TaskStatus::Completed && self.provider != self.client => {
                Amount::ZERO
            }
            None => price,
        }
    }

    #[must_use]
    pub fn is_refunded(&self) -> bool {
        self.refund() > Amount::ZERO
    }

    /// Returns the total that went back to the client after the provider had earned it. This does
    /// not include [`Self::refund`], which the provider never earned.
    #[must_use]
    pub fn refunded(&self) -> Amount {
        self.queue.refunded
    }

    /// Returns what the ended task costs its client after all refunds, including the fee. During
    /// the review period, this amount is still in escrow.
    #[must_use]
    pub fn kept_amount(&self) -> Amount {
        let has_paid = matches!(
            self.payment.escrow,
            EscrowState::Held | EscrowState::Released
        );
        if !has_paid || !self.status.is_final() {
            return Amount::ZERO;
        }

        let price = self.payment.price.unwrap_or_default();
        price
            .saturating_sub(self.refund())
            .saturating_sub(self.refunded())
    }

    #[must_use]
    pub fn dispute(&self) -> Option<&TaskDispute> {
        self.queue.dispute.as_deref()
    }

    /// Returns whether the task has an open dispute.
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.dispute()
            .is_some_and(|dispute| dispute.status == TaskDisputeStatus::Open)
    }

    /// Returns the end of the review period, if the client may open a dispute until then.
    #[must_use]
    pub fn disputable_until(&self) -> Option<Timestamp> {
        let record = &self.queue;
        let is_in_review =
            self.status == TaskStatus::Completed && self.payment.escrow == EscrowState::Held;
        let is_allowed = record.disputes_allowed_by == Some(self.provider);
        if !is_in_review || !is_allowed || record.dispute.is_some() {
            return None;
        }
        Some(self.ended_at?.plus_ms(record.options.policy.review_ms))
    }

    #[must_use]
    pub fn charges(&self) -> Option<Charges> {
        self.queue.charges
    }

    /// Returns the price that is paid on completion, or `None` for a task that is paid by usage.
    #[must_use]
    pub fn fixed_price(&self) -> Option<Amount> {
        if self.charges().is_some() {
            None
        } else {
            self.payment.price
        }
    }

    /// Returns the incoming message, offer or vote that this task handles, if the server created
    /// the task for one.
    #[must_use]
    pub fn trigger(&self) -> Option<Trigger> {
        self.queue.trigger
    }

    /// Returns the other owner whose message, offer, vote or unpaid order has caused this task.
    #[must_use]
    pub fn stranger(&self) -> Option<Stranger> {
        self.queue.links.stranger
    }

    /// If this is a cleanup task, returns its link to the ended task that registered it.
    #[must_use]
    pub fn cleanup(&self) -> Option<&CleanupOf> {
        self.queue.cleanup_of.as_deref()
    }

    #[must_use]
    pub fn has_cleanups(&self) -> bool {
        self.queue.has_cleanups
    }

    /// Returns whether the agent that submitted this task may also run it. This is allowed only for
    /// child tasks, cleanup tasks, and tasks that handle an incoming message, offer or vote.
    #[must_use]
    pub fn may_run_on_own_client(&self) -> bool {
        self.parent().is_some() || self.trigger().is_some() || self.cleanup().is_some()
    }

    /// Returns whether more data must be loaded from the store before this task can be sent to a
    /// worker.
    #[must_use]
    pub fn needs_loading(&self) -> bool {
        self.needs_input_loaded() || self.cleanup().is_some()
    }

    #[must_use]
    pub fn agreement(&self) -> Option<AgreementId> {
        self.queue.agreement
    }

    /// Returns the task whose budget covers this task. That is the task itself if it has a budget,
    /// or else the nearest ancestor with a budget.
    #[must_use]
    pub fn budget_task_id(&self) -> Option<TaskId> {
        let links = &self.queue.links;
        if self.budget().is_some() {
            Some(self.id)
        } else if links.inherits_budget {
            links.ancestors.get(links.budget_ancestor_index).copied()
        } else {
            None
        }
    }
}

/// The placeholder provider of an unclaimed task. The agents table has a row with this id, because
/// every task refers to its provider.
pub const NOBODY: AgentId = AgentId::from_bytes([0; 16]);
