//! A job is an entry in a queue. It combines the state machine's state with either a task or a
//! realtime message that only one subscriber in a group should process.
//!
//! A transaction loads jobs, applies events to them, and then stores what has changed.
//! [`Job::apply`] keeps the task's record consistent with the state.
//!
//! A *lane* is one queue of tasks that need the same capability. A *direct* task bypasses the
//! queues. A *turn* is a task that answers one message of a conversation.

mod assignment;
mod place;
mod records;
mod worker_names;

use std::sync::Arc;

use serde::Deserialize;
use smol_str::SmolStr;

use super::event::{Act, Effect, Event, Reason, Signal, Wait};
use super::machine::{DEADLINE_EXCEEDED, INPUT_EXPIRED, claim_lost};
use super::state::{Claim, Hold, Phase, Work};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AppId, ConversationId, TaskId};
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};
use crate::money::ledger::Entry;
use crate::tasks::position;
use crate::tasks::record::links::Links;
use crate::tasks::record::policy::Policy;
use crate::tasks::record::progress::{Checkpoint, Percent, Progress};
use crate::tasks::record::questions::Question;
use crate::tasks::record::terms::{HandoffStage, Lane, QueueAudience, QueueRecord, Recorded};
use crate::tasks::record::{NOBODY, Task, TaskAction, TaskStatus};
use crate::tasks::steps::retry::Inheritance;

pub use self::assignment::Assignment;

const WORKERS_MAX: usize = 32;
/// How long a realtime message waits for a subscriber of its group, and how long a group without
/// subscribers is retained.
pub const MESSAGE_KEPT_MS: i64 = DAY_MS;

#[derive(Clone, Debug)]
pub enum Subject {
    Task(Box<Task>),
    /// A message that was published to a realtime channel.
    Message(Json),
}

/// A job's row in the queue table, as it was when the job was loaded.
#[derive(Clone, Debug)]
pub struct QueueEntry {
    pub lane: Lane,
    /// The job's position in its lane, set only while the job waits for a worker or a rule.
    pub position: Option<i64>,
    pub due_at: Option<Timestamp>,
    pub work: Work,
}

/// Whether a job has a row in the queue table.
#[derive(Clone, Debug)]
pub enum Placement {
    /// A direct task, which is in no queue.
    Direct,
    /// The job has no row, because it is new to its queue or has ended.
    Absent {
        owner: [u8; 16],
        /// Set only for a realtime message, whose position is its time of publication.
        position: Option<i64>,
    },
    Stored(Box<QueueEntry>),
}

/// A job, with the changes made since it was loaded.
#[derive(Clone, Debug)]
pub struct Job {
    /// The id of the task, or of the message's delivery.
    pub id: TaskId,
    pub lane: Lane,
    pub work: Work,
    pub subject: Subject,
    pub placement: Placement,
    /// The task as it was submitted, if it is not stored yet.
    pub as_created: Option<Arc<Task>>,
    /// The size of the task's input, even if that was not read.
    pub input_bytes: usize,
    /// The effects of the events applied so far, in order.
    pub effects: Vec<Effect>,
    /// Whether the task's record has changed.
    pub is_changed: bool,
    /// Whether the claim's socket or lease has changed.
    pub has_moved: bool,
    /// Whether the job should go to the front of its lane, although it has never been claimed.
    pub goes_first: bool,
    /// The ledger entry that pays the provider or refunds the client, if the task has just ended.
    pub settlement: Option<Entry>,
    /// The ledger entries for the worker's new usage charges. They are posted before the
    /// settlement.
    pub charges: Vec<Entry>,
    /// The last sequence number of the task's stream, if the stream exists and was loaded. If this
    /// is set for a new task, the stream is created together with the task.
    pub last_seq: Option<u64>,
    /// In a cluster, the node that will own the stream which is created with a new task.
    pub stream_owner: Option<SmolStr>,
    pub checkpoint: Option<Checkpoint>,
    /// The step records that a new task copies from the task that it retries.
    pub inheritance: Option<Arc<Inheritance>>,
    /// The name of a turn's conversation, if this transaction has locked the conversation.
    pub conversation_name: Option<String>,
    /// Whether one of the rules that apply to the task has a budget.
    pub has_rule_budget: bool,
    /// Whether the transaction found that none of those rules' budgets is spent.
    pub rules_have_room: bool,
    /// Whether this is a direct task that its provider accepted in a handoff.
    pub is_accepted_handoff: bool,
    /// Whether the job was just assigned to a different worker process than the one that last ran
    /// it.
    pub has_changed_worker: bool,
}

impl Job {
    const fn new(
        id: TaskId,
        lane: Lane,
        state: Work,
        subject: Subject,
        placement: Placement,
    ) -> Self {
        Self {
            id,
            lane,
            work: state,
            subject,
            placement,
            as_created: None,
            input_bytes: 0,
            effects: Vec::new(),
            is_changed: false,
            has_moved: false,
            goes_first: false,
            settlement: None,
            charges: Vec::new(),
            last_seq: None,
            stream_owner: None,
            checkpoint: None,
            inheritance: None,
            conversation_name: None,
            has_rule_budget: false,
            rules_have_room: false,
            is_accepted_handoff: false,
            has_changed_worker: false,
        }
    }

    /// Creates the job for a realtime message that has just been published. Messages are queued in
    /// order of time.
    #[must_use]
    pub fn new_message(id: TaskId, app: AppId, lane: Lane, message: Json, now: Timestamp) -> Self {
        let policy = Policy {
            deadline_at: Some(now.plus_ms(MESSAGE_KEPT_MS)),
            ..Policy::default()
        };
        let placement = Placement::Absent {
            owner: *app.as_bytes(),
            position: Some(position::first(now)),
        };
        Self::new(
            id,
            lane,
            Work::new(policy, Phase::Queued),
            Subject::Message(message),
            placement,
        )
    }

    #[must_use]
    pub fn of_message(id: TaskId, message: Json, entry: QueueEntry) -> Self {
        Self::new(
            id,
            entry.lane,
            entry.work.clone(),
            Subject::Message(message),
            Placement::Stored(Box::new(entry)),
        )
    }

    /// Creates the job for a task that has just been submitted.
    #[must_use]
    pub fn new_task(task: Arc<Task>) -> Self {
        let job = Self::of_task(Task::clone(&task), None);
        Self {
            as_created: Some(task),
            is_changed: true,
            ..job
        }
    }

    /// Creates the job for a stored task, given its row in the queue table if it has one.
    #[must_use]
    pub fn of_task(task: Task, mut entry: Option<QueueEntry>) -> Self {
        let Some(record) = task.queue.as_deref() else {
            return Self::direct(task);
        };

        let is_delayed = record.available_at > task.created_at;
        let first_phase = if is_delayed {
            Phase::Delayed(record.available_at)
        } else {
            Phase::Queued
        };

        let mut state = match &mut entry {
            Some(entry) => {
                entry.work.waits = record.waits.clone();
                entry.work.policy.infer_given(task.created_at);
                entry.work.clone()
            }
            None => {
                let mut policy = record.terms.policy;
                policy.infer_given(task.created_at);
                Work {
                    waits: record.waits.clone(),
                    ..Work::new(policy, first_phase)
                }
            }
        };

        // The task's record says that it has ended, but the state does not. Either the queue row
        // was already deleted, or the task was ended as a direct task while a worker was claiming
        // it.
        if task.status.is_final() && !state.status().is_final() {
            state.phase = Phase::Ended(task.status);
            state.attempt = record.attempt;
            state.claim = Some(Claim::new(
                task.provider,
                None,
                Hold::Unwatched,
                task.updated_at,
            ));
        }

        let placement = match entry {
            Some(entry) => Placement::Stored(Box::new(entry)),
            None => Placement::Absent {
                owner: position::quota_key(&task),
                position: None,
            },
        };

        let lane = record.lane(&task.capability);
        let input_bytes = task.input_bytes();
        Self {
            input_bytes,
            ..Self::new(
                task.id,
                lane,
                state,
                Subject::Task(Box::new(task)),
                placement,
            )
        }
    }

    /// Creates the job for a direct task, whose state follows from its status alone.
    #[must_use]
    pub fn direct(task: Task) -> Self {
        let mut state = Work::new(
            Policy {
                is_named: true,
                ..Policy::default()
            },
            Phase::Queued,
        );

        if task.status != TaskStatus::Pending {
            state.phase = if task.status.is_final() {
                Phase::Ended(task.status)
            } else {
                Phase::Claimed
            };
            state.attempt = 1;
            state.claim = Some(Claim::new(
                task.provider,
                None,
                Hold::Unwatched,
                task.updated_at,
            ));
        }

        let lane = *task.provider.as_bytes();
        let input_bytes = task.input_bytes();
        Self {
            input_bytes,
            ..Self::new(
                task.id,
                lane,
                state,
                Subject::Task(Box::new(task)),
                Placement::Direct,
            )
        }
    }

    #[must_use]
    pub const fn is_direct(&self) -> bool {
        matches!(self.placement, Placement::Direct)
    }

    /// Converts a direct task into a queued task in its provider's lane.
    pub fn enqueue(&mut self) {
        let Subject::Task(task) = &mut self.subject else {
            return;
        };

        let record = task
            .queue
            .insert(QueueRecord::named(task.provider, task.created_at, None));
        record.attempt = self.work.attempt;
        record.handoff = self.is_accepted_handoff.then_some(HandoffStage::Accepted);
        record.recorded = self.work.completed_steps.map(|_| Recorded::default());
        self.placement = Placement::Absent {
            owner: position::owner_of(task),
            position: None,
        };
        self.is_changed = true;
    }

    /// Adds a new task to a conversation. If `must_wait` is set, the task cannot be claimed until
    /// the earlier turns have ended.
    pub(crate) fn make_turn(
        &mut self,
        conversation: ConversationId,
        previous: Option<TaskId>,
        must_wait: bool,
    ) {
        let Subject::Task(task) = &mut self.subject else {
            return;
        };
        let Some(record) = &mut task.queue else {
            return;
        };

        record.links = Links {
            conversation: Some(conversation),
            previous,
            ..Links::default()
        };
        self.hold_if(must_wait);
    }

    /// If `must_wait` is set, blocks a new task until the tasks before it have ended. In either
    /// case, saves the current record as the one that was submitted.
    pub fn hold_if(&mut self, must_wait: bool) {
        let Subject::Task(task) = &mut self.subject else {
            return;
        };
        let Some(record) = &mut task.queue else {
            return;
        };

        if must_wait && !task.status.is_final() {
            record.waits.is_withheld = true;
            record.waits.paused_at = Some(task.created_at);
            self.work.waits = record.waits.clone();
            self.work.phase = Phase::Held(record.available_at);
        }

        self.as_created = Some(Arc::new(Task::clone(task)));
    }

    /// Returns the conversation if this job is one of its turns.
    #[must_use]
    pub fn turn_of(&self) -> Option<ConversationId> {
        self.task()?.turn_of()
    }

    /// In a turn, converts a progress report with `input_needed` into a question, whose prompt is
    /// the report's message. Returns `None` if the event needs no conversion.
    #[must_use]
    pub fn as_question(&self, event: &Event) -> Option<Event> {
        let Event::Call(worker, attempt, action) = event else {
            return None;
        };

        self.turn_of()?;
        let mut request = match action {
            Act::Wait(request) if request.questions.is_empty() => request.clone(),
            Act::Renew(_) => Box::new(Wait::new(action.clone())),
            _ => return None,
        };
        let Act::Renew(report) = &mut request.act else {
            return None;
        };

        if report.input_needed.take() != Some(true) {
            return None;
        }

        if !self.work.waits.is_asking() {
            request.questions.push(Question::input(
                format!("input-{}", self.work.waits.count + 1),
                report.message.clone(),
            ));
        }

        Some(Event::Call(*worker, *attempt, Act::Wait(request)))
    }

    /// Returns whether one of the events applied since loading has ended the job.
    #[must_use]
    pub fn has_just_ended(&self) -> bool {
        self.effects
            .iter()
            .any(|effect| matches!(effect, Effect::Ended(..)))
    }

    #[must_use]
    pub fn task(&self) -> Option<&Task> {
        match &self.subject {
            Subject::Task(task) => Some(task),
            Subject::Message(_) => None,
        }
    }

    /// Returns the task's queue record.
    #[must_use]
    pub fn record(&self) -> Option<&QueueRecord> {
        self.task()?.queue.as_deref()
    }

    /// Applies an event, and updates the task's record to match. `jitter` is a random number that
    /// varies the delay before a retry.
    ///
    /// # Errors
    /// Fails if the state machine rejects the event. An agent that has never claimed the task gets
    /// `not_found`.
    pub fn apply(&mut self, event: &Event, now: Timestamp, jitter: u8) -> Result<(), Refusal> {
        if let Some((task, record)) = self.task().zip(self.record()) {
            match event {
                Event::Call(worker, ..)
                    if worker.agent == task.client && !task.admits_own_client() =>
                {
                    return Err(ErrorCode::Forbidden.into());
                }
                Event::Call(worker, ..)
                    if worker.agent != task.provider && !record.workers.contains(&worker.agent) =>
                {
                    return Err(ErrorCode::NotFound.into());
                }
                Event::Call(_, _, Act::Wait(request)) => {
                    task.check_charge(request.charged.unwrap_or_default())?
                }
                Event::Refused(agent, _) if *agent != task.provider => {
                    return Err(ErrorCode::NotFound.into());
                }
                Event::AddChild { by, .. } if *by != task.provider => {
                    return Err(claim_lost(record.attempt));
                }
                Event::AddRetriedChild(_) if record.is_erased => {
                    return Err(ErrorCode::NotFound.into());
                }
                // Reassigning is forbidden, because the new provider would gain access to the
                // children.
                Event::Reassign { .. } if record.links.has_children => {
                    return Err(Refusal::saying(
                        ErrorCode::TaskNotActive,
                        "a task with children cannot be reassigned",
                    ));
                }
                // After a refund, the budget may no longer be spent. Setting its current totals
                // again wakes the stopped tasks, and withdraws the request for more budget.
                Event::Signal(Signal::Refunded(owner))
                    if *owner == position::owner_of(task)
                        && task.paid_limit().is_some()
                        && task.waits_if_spent() =>
                {
                    let totals = task
                        .budget()
                        .map(|(budget, waits)| budget.total(waits))
                        .unwrap_or_default();
                    return self.apply(&Event::Signal(Signal::ChangeBudget(totals)), now, jitter);
                }
                Event::Reassign { .. } => {
                    task.status.after(TaskAction::Reassign)?;
                }
                _ => {}
            }
        }

        let claim_liveness = |state: &Work| state.held().map(|claim| (claim.socket, claim.hold));
        let liveness_before = claim_liveness(&self.work);

        // The jitter differs per job, or jobs that fail together would also retry together.
        let job_jitter = jitter ^ self.id.as_bytes()[15];
        let (effects, result) = self.work.after(event, now, job_jitter);
        self.has_moved |= liveness_before != claim_liveness(&self.work);

        if !effects.is_empty() || self.is_record_outdated() {
            self.update_task(&effects, now);
            self.update_record(&effects);
        }

        self.effects.extend(effects);
        result
    }

    /// Returns whether the state has changes that the queue record must copy. Some changes have no
    /// effect to announce them.
    fn is_record_outdated(&self) -> bool {
        let Some(record) = self.record() else {
            return false;
        };

        let state = &self.work;
        record.input_needed != state.input_needed
            || record.waits != state.waits
            || state
                .restored_at
                .is_some_and(|at| record.restored_at != Some(at))
            || !record.links.has_children && !state.children.is_empty()
    }

    /// Applies a signal that has no effect on other tasks.
    pub(crate) fn take_signal(&mut self, signal: Signal, now: Timestamp) {
        // A signal is never rejected.
        let _ = self.apply(&Event::Signal(signal), now, 0);
    }

    fn update_task(&mut self, effects: &[Effect], now: Timestamp) {
        let Subject::Task(task) = &mut self.subject else {
            return;
        };

        self.is_changed = true;
        task.updated_at = now.max(task.updated_at.plus_ms(1));
        for effect in effects {
            match effect {
                Effect::Claimed(agent) => {
                    task.status = TaskStatus::InProgress;
                    task.provider = *agent;
                }
                Effect::Requeued(..) | Effect::Parked(_) => {
                    if self.work.policy.shows_claims() || matches!(effect, Effect::Parked(_)) {
                        task.status = TaskStatus::Pending;
                    }
                    if !self.work.policy.is_named {
                        task.provider = NOBODY;
                    }
                }
                Effect::Reassigned { provider, .. } => {
                    task.provider = *provider;
                    self.lane = *provider.as_bytes();
                }
                Effect::Reported(report)
                    if report.percent.is_some() || report.message.is_some() =>
                {
                    let previous_percent = task.progress.as_ref().map(|progress| progress.percent);
                    let percent = report.percent.or(previous_percent).or(Percent::new(0.0));
                    task.progress = percent.map(|percent| Progress {
                        percent,
                        message: report.message.clone(),
                    });
                }
                Effect::Ended(outcome, _) => {
                    let (output, error) = outcome.documents();
                    task.output = output.cloned();
                    task.error = error.cloned();
                    task.status = outcome.status;
                    task.ended_at = Some(task.updated_at);
                }
                Effect::Charge(total) => self.charges.extend(task.charge(*total, now)),
                Effect::Settle => {
                    let (entry, escrow) = task.settlement(task.status, now);
                    self.settlement = entry;
                    task.payment.escrow = escrow;
                }
                _ => {}
            }
        }
    }

    fn update_record(&mut self, effects: &[Effect]) {
        if self.is_direct() {
            return;
        }
        let Subject::Task(task) = &mut self.subject else {
            return;
        };
        let Some(record) = &mut task.queue else {
            return;
        };

        record.attempt = self.work.attempt;
        record.tries = self.work.tries_used();
        record.restored_at = self.work.restored_at.or(record.restored_at);
        record.input_needed = self.work.input_needed;
        record.waits.clone_from(&self.work.waits);
        if let Some(sender) = &self.work.steered_by {
            record.steering_limits = Some(sender.limits());
        }

        record.links.has_children |= !self.work.children.is_empty();
        worker_names::note_effects(record, effects);
        for effect in effects {
            match effect {
                Effect::Claimed(agent) => {
                    record.workers.retain(|worker| worker != agent);
                    record.workers.truncate(WORKERS_MAX - 1);
                    record.workers.insert(0, *agent);
                    record.handoff = record.handoff.and(Some(HandoffStage::Accepted));
                }
                Effect::Requeued(_, _, at, _) => record.available_at = *at,
                Effect::Reassigned { provider, .. } => {
                    let new_audience = QueueAudience::Provider(*provider);
                    let has_audience_changed = record.terms.audience != new_audience;
                    record.terms.audience = new_audience;
                    if has_audience_changed {
                        record.handoff = None;
                    }

                    // Step records are kept only if the task stays with the agent that wrote them.
                    if has_audience_changed && record.workers.first() != Some(provider) {
                        record.recorded = None;
                        self.work.completed_steps = None;
                        record.continues.clear();
                        record.continues_in_part.clear();
                        record.replaces.clear();
                    }

                    record.terms.policy = self.work.policy;
                    record.workers.clear();
                }
                Effect::Woken | Effect::Admitted => record.available_at = task.updated_at,
                Effect::OutputRestarted => record.output_restart = Some(self.work.attempt),
                Effect::Cleanup(_) => record.has_cleanups = true,
                Effect::DeadLetter => record.is_dead_letter = true,
                Effect::Options {
                    by, is_forwarded, ..
                } => record.note_new_options(*by, *is_forwarded),
                _ => {}
            }
        }
    }

    /// Returns why an attempt's claim was taken away. Returns `None` if the attempt is still
    /// active, or if the worker ended it.
    #[must_use]
    pub fn why_revoked(&self, attempt: u32) -> Option<Reason> {
        #[derive(Deserialize)]
        struct Error {
            r#type: String,
        }
        if let Some(failed_attempt) = self
            .work
            .tries
            .iter()
            .find(|failed_attempt| failed_attempt.attempt == attempt)
        {
            return Some(failed_attempt.reason).filter(|reason| *reason != Reason::Failed);
        }

        let is_newest = attempt == self.work.attempt;
        match self.work.status() {
            TaskStatus::Cancelled => Some(Reason::Cancelled),
            TaskStatus::Failed if self.record()?.is_dead_letter => {
                let error: Error = self.task()?.error.as_ref()?.parse().ok()?;
                let has_timed_out =
                    [DEADLINE_EXCEEDED, INPUT_EXPIRED].contains(&error.r#type.as_str());
                Some(if has_timed_out {
                    Reason::Deadline
                } else {
                    Reason::Lease
                })
            }
            TaskStatus::Completed | TaskStatus::Failed => (!is_newest).then_some(Reason::Lease),
            TaskStatus::InProgress if is_newest => None,
            TaskStatus::InProgress | TaskStatus::Pending => Some(Reason::Released),
        }
    }
}
