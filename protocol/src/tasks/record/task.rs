//! The task record, and what can be derived from it.

use std::borrow::Cow;

use super::TaskStatus;
use super::amounts::PAID;
use super::budget::{Budget, BudgetWaits, IfSpent};
use super::charges::Charges;
use super::cleanup::CleanupOf;
use super::payment::Payment;
use super::progress::Progress;
use super::questions::{Question, Respondent};
use super::tags::{CAPABILITY, CONVERSATION, Tags, USER, comparable};
use super::terms::{QueueRecord, ScheduledBy};
use super::trigger::Trigger;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, AgreementId, ConversationId, HiringId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::files::references::references_in;
use crate::limits::REPEATED_INPUT_BYTES_MAX;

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
    /// Whether `input` is left out here: it is over [`REPEATED_INPUT_BYTES_MAX`], or this copy is
    /// sent to nobody.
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

    /// Whether this copy of the record may replace `known`. The store increases `updated_at` with
    /// every change regardless of node clocks, and a final state always wins, however it was
    /// written.
    #[must_use]
    pub fn supersedes(&self, known: &Self) -> bool {
        self.status.is_final() || !known.status.is_final() && self.updated_at >= known.updated_at
    }

    /// The size of its input, or an estimate if that is omitted.
    #[must_use]
    pub fn input_bytes(&self) -> usize {
        if self.input_omitted {
            2 * REPEATED_INPUT_BYTES_MAX
        } else {
            self.input.as_bytes().len()
        }
    }

    /// A copy without the input, for callers that only follow the task's state.
    #[must_use]
    pub fn without_input(&self) -> Self {
        Self {
            input: Json::null(),
            input_omitted: true,
            ..self.clone()
        }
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
        self.queue
            .as_ref()
            .is_some_and(|record| record.is_instruction)
    }

    #[must_use]
    pub fn schedule(&self) -> Option<&ScheduledBy> {
        self.queue.as_ref()?.schedule.as_deref()
    }

    /// Whether an end user has set the task's options, and so may read and replace them. Only their
    /// tasks have claims.
    #[must_use]
    pub fn has_end_users_options(&self) -> bool {
        let by = self.queue.as_ref().and_then(|record| record.options_by);
        by.map_or(self.claims.is_some(), |by| by == Respondent::Client)
    }

    #[must_use]
    pub fn has_forwarded_options(&self) -> bool {
        self.queue
            .as_ref()
            .is_some_and(|record| record.has_forwarded_options)
    }

    /// Those that are open.
    pub fn questions(&self) -> impl Iterator<Item = &Question> {
        self.queue
            .iter()
            .flat_map(|record| record.waits.questions())
    }

    /// Whether the task is parked, held or limited, so that nobody may work on it.
    #[must_use]
    pub fn is_withheld(&self) -> bool {
        self.queue
            .as_ref()
            .is_some_and(|record| record.waits.is_withheld)
    }

    /// How many parts the server has written for its stream.
    #[must_use]
    pub fn server_parts(&self) -> u32 {
        self.queue.as_ref().map_or(0, |record| record.waits.parts)
    }

    /// The generation of the task's stream. It is 0 unless the task has continued after a restore.
    #[must_use]
    pub fn stream_generation(&self) -> u64 {
        self.queue
            .as_ref()
            .and_then(|record| record.restored_at)
            .map_or(0, |at| at.unix_ms_unsigned())
    }

    /// The value of one of its tags, or of an implied one.
    #[must_use]
    pub fn tag(&self, name: &str) -> Option<Cow<'_, str>> {
        match name {
            CAPABILITY => Some(comparable(name, &self.capability)),
            USER => self.external_client.as_deref().map(Cow::from),
            CONVERSATION => Some(self.queue.as_ref()?.links.conversation?.to_string().into()),
            _ => self.tags.get(name).map(Cow::from),
        }
    }

    #[must_use]
    pub fn has_tags(&self, wanted: &Tags) -> bool {
        wanted
            .iter()
            .all(|(name, value)| self.tag(name) == Some(comparable(name, value)))
    }

    #[must_use]
    pub fn parent(&self) -> Option<TaskId> {
        self.queue.as_ref()?.links.parent()
    }

    /// `None` for a root itself.
    #[must_use]
    pub fn root(&self) -> Option<TaskId> {
        self.queue.as_ref()?.links.root()
    }

    /// The earlier tasks whose work this retry continues, newest first. Their children are its own.
    pub fn predecessors(&self) -> impl Iterator<Item = TaskId> {
        self.queue
            .iter()
            .flat_map(|record| record.continues.iter().chain(&record.continues_in_part))
            .copied()
    }

    /// All tasks that this retry follows, also across a retry that started anew. Their steering
    /// messages are its own.
    pub fn earlier_tasks(&self) -> impl Iterator<Item = TaskId> {
        self.predecessors().chain(
            self.queue
                .iter()
                .flat_map(|record| &record.replaces)
                .copied(),
        )
    }

    #[must_use]
    pub fn is_retry(&self) -> bool {
        self.queue
            .as_ref()
            .is_some_and(|record| record.retry_of.is_some())
    }

    /// Whether it has failed, or was cancelled only because a task above it failed. A retry is then
    /// expected to continue it.
    #[must_use]
    pub fn was_stopped_by_failure(&self) -> bool {
        let is_orphaned = self
            .queue
            .as_ref()
            .is_some_and(|record| record.waits.is_orphaned);
        self.status == TaskStatus::Failed || self.status == TaskStatus::Cancelled && is_orphaned
    }

    /// The conversation that it is a turn of.
    #[must_use]
    pub fn turn_of(&self) -> Option<ConversationId> {
        self.queue.as_ref()?.links.turn_of()
    }

    /// Whether the task's input has the form of a turn's.
    #[must_use]
    pub fn has_message(&self) -> bool {
        self.queue
            .as_ref()
            .is_some_and(|record| record.links.has_message || record.links.turn_of().is_some())
    }

    /// Its own budget, with its grants and changes.
    #[must_use]
    pub fn budget(&self) -> Option<(&Budget, &BudgetWaits)> {
        let record = self.queue.as_ref()?;
        Some((record.terms.budget.as_ref()?, &record.waits.budget))
    }

    /// Whether its own budget, once it is spent, makes tasks wait instead of failing them.
    #[must_use]
    pub fn waits_if_spent(&self) -> bool {
        !self.status.is_final()
            && self
                .budget()
                .is_some_and(|(budget, _)| budget.if_spent != IfSpent::Fail)
    }

    /// What its own budget allows for prices, in millionths.
    #[must_use]
    pub fn paid_limit(&self) -> Option<i64> {
        self.budget()
            .and_then(|(budget, waits)| budget.total(waits).get(PAID))
    }

    /// The part of its price that an ended task does not owe. No agent pays itself.
    #[must_use]
    pub fn refund(&self) -> Amount {
        let price = self
            .payment
            .price
            .filter(|_| self.status.is_final())
            .unwrap_or_default();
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

    #[must_use]
    pub fn charges(&self) -> Option<Charges> {
        self.queue.as_ref()?.charges
    }

    /// What its completion pays. A task with `up_to` has no such price.
    #[must_use]
    pub fn fixed_price(&self) -> Option<Amount> {
        self.payment.price.filter(|_| self.charges().is_none())
    }

    #[must_use]
    pub fn trigger(&self) -> Option<Trigger> {
        self.queue.as_ref()?.trigger
    }

    /// The ended task, if this task is one of its cleanups.
    #[must_use]
    pub fn cleanup(&self) -> Option<&CleanupOf> {
        self.queue.as_ref()?.cleanup_of.as_deref()
    }

    #[must_use]
    pub fn has_cleanups(&self) -> bool {
        self.queue
            .as_ref()
            .is_some_and(|record| record.has_cleanups)
    }

    /// Whether the task's own client may work on it. This is true of the tasks that are created for
    /// a worker.
    #[must_use]
    pub fn admits_own_client(&self) -> bool {
        self.parent().is_some() || self.trigger().is_some() || self.cleanup().is_some()
    }

    /// Whether something has to be read from the store before a worker can be sent this task.
    #[must_use]
    pub fn needs_loading(&self) -> bool {
        self.lacks_input() || self.cleanup().is_some()
    }

    #[must_use]
    pub fn agreement(&self) -> Option<AgreementId> {
        self.queue.as_ref()?.agreement
    }

    /// The task whose budget covers this one: itself, or else the nearest ancestor that has one.
    #[must_use]
    pub fn budget_root(&self) -> Option<TaskId> {
        let links = &self.queue.as_ref()?.links;
        let ancestor = links
            .ancestors
            .get(links.budget_depth)
            .filter(|_| links.has_budget);
        self.budget().map(|_| self.id).or(ancestor.copied())
    }
}

/// The provider of an unclaimed task. It has a row in the agents table, so that older nodes can
/// read such tasks.
pub const NOBODY: AgentId = AgentId::from_bytes([0; 16]);
