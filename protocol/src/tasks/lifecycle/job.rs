//! Defines a job, which contains the state machine's state and either a task or a realtime message.
//!
//! A transaction loads jobs, applies events to them, and then stores what has changed. After each
//! event, [`Job::apply`] copies the changes from the state to the task's *record*, which is the
//! task's stored data.

mod assignment;
mod descendants;
mod interruptions;
mod prerequisites;
mod progress_owner;
mod queue_position;
mod reassignment;
mod records;
mod refunds;
mod sticky_worker;
mod warnings;

use std::sync::Arc;

use serde::Deserialize;
use smol_str::SmolStr;

use super::era::{DoubtfulFailover, EraEntry};
use super::event::{ClaimEndReason, JobEffect, JobEvent, Signal, WaitRequest, WorkerAction};
use super::machine::{DEADLINE_EXCEEDED, INPUT_EXPIRED, claim_lost};
use super::state::{ClaimLiveness, JobClaim, JobPhase, JobState};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AppId, ConversationId, TaskId};
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};
use crate::money::ledger::LedgerEntry;
use crate::tasks::position;
use crate::tasks::record::key_seed::derive_key_seed;
use crate::tasks::record::links::TaskLinks;
use crate::tasks::record::policy::JobPolicy;
use crate::tasks::record::progress::{Checkpoint, Percent, TaskProgress};
use crate::tasks::record::questions::TaskQuestion;
use crate::tasks::record::queue_record::{HandoffStage, Lane, QueueAudience, QueueRecord};
use crate::tasks::record::{NOBODY, Task, TaskAction, TaskStatus};
use crate::tasks::steps::retry::InheritedRecords;

pub use self::assignment::Assignment;
pub use self::interruptions::Interruption;
pub use self::reassignment::SavedProgress;

const RECENT_WORKERS_MAX: usize = 32;
/// How long a realtime message waits for a subscriber of its group. A group without subscribers is
/// also deleted after this time.
pub const MESSAGE_RETENTION_MS: i64 = DAY_MS;

#[derive(Clone, Debug)]
pub enum JobSubject {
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
    pub state: JobState,
}

/// Whether a job has a row in the queue table.
#[derive(Clone, Debug)]
pub enum QueuePlacement {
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
    pub state: JobState,
    pub subject: JobSubject,
    pub placement: QueuePlacement,
    /// A copy of the task as it was submitted. It is set only for a new task that is not stored
    /// yet.
    pub as_created: Option<Arc<Task>>,
    /// The size of the task's input. It is set even if the input itself was not loaded.
    pub input_bytes: usize,
    /// The effects of the events applied so far, in order.
    pub effects: Vec<JobEffect>,
    /// Whether the task's record has changed.
    pub is_changed: bool,
    /// Whether the claim's socket or lease has changed.
    pub has_claim_liveness_changed: bool,
    /// Whether to put the job at the front of its lane (queue). A job that has been claimed before
    /// goes to the front even if this is `false`.
    pub goes_first: bool,
    /// The ledger entry that pays the provider or refunds the client, if the task has just ended.
    pub settlement: Option<LedgerEntry>,
    /// The ledger entries for the worker's new usage charges. They are posted before the
    /// settlement.
    pub charges: Vec<LedgerEntry>,
    /// The sequence number of the last chunk in the task's output stream. It is `None` if the
    /// stream does not exist or was not loaded. Setting it on a new task makes the store create the
    /// stream together with the task.
    pub last_seq: Option<u64>,
    /// The node that will own a new task's output stream. It is set only in a cluster, and only if
    /// the stream is created together with the task.
    pub stream_owner: Option<SmolStr>,
    pub checkpoint: Option<Checkpoint>,
    /// The step records that a new task copies from the task that it retries.
    pub inheritance: Option<Arc<InheritedRecords>>,
    /// Whether the job is a new retry that a client has asked for, rather than a replaying parent. The
    /// store rejects such a retry if another retry of the same work is open.
    pub is_requested_retry: bool,
    /// The progress that the store has of the task. It is loaded only for a reassignment.
    pub saved_progress: SavedProgress,
    /// Whether a reassignment in this transaction has discarded the task's progress.
    pub has_discarded_progress: bool,
    /// The name of the conversation to which the task belongs. It is set only if this transaction
    /// has locked that conversation.
    pub conversation_name: Option<String>,
    /// Whether one of the rules that apply to the task has a budget.
    pub has_rule_budget: bool,
    /// Whether the transaction found that every rule that applies to the task has budget left.
    pub are_rule_budgets_unspent: bool,
    /// Whether the job's new claim belongs to a different worker process than its previous claim.
    pub has_changed_worker: bool,
    /// Set if the stored attempt's claim was taken from its worker, or given back.
    pub interruption: Option<Interruption>,
    /// The database failover in which the task may have lost commits. See [`Self::enter_era`].
    pub failover: Option<DoubtfulFailover>,
}

impl Job {
    const fn new(
        id: TaskId,
        lane: Lane,
        state: JobState,
        subject: JobSubject,
        placement: QueuePlacement,
    ) -> Self {
        Self {
            id,
            lane,
            state,
            subject,
            placement,
            as_created: None,
            input_bytes: 0,
            effects: Vec::new(),
            is_changed: false,
            has_claim_liveness_changed: false,
            goes_first: false,
            settlement: None,
            charges: Vec::new(),
            last_seq: None,
            stream_owner: None,
            checkpoint: None,
            inheritance: None,
            is_requested_retry: false,
            saved_progress: SavedProgress::Nothing,
            has_discarded_progress: false,
            conversation_name: None,
            has_rule_budget: false,
            are_rule_budgets_unspent: false,
            has_changed_worker: false,
            interruption: None,
            failover: None,
        }
    }

    /// Creates the job for a realtime message that has just been published. Messages are queued in
    /// order of time.
    #[must_use]
    pub fn new_message(id: TaskId, app: AppId, lane: Lane, message: Json, now: Timestamp) -> Self {
        let policy = JobPolicy {
            deadline_at: Some(now.plus_ms(MESSAGE_RETENTION_MS)),
            ..JobPolicy::default()
        };
        let placement = QueuePlacement::Absent {
            owner: *app.as_bytes(),
            position: Some(position::first_position(now)),
        };
        Self::new(
            id,
            lane,
            JobState::new(policy, JobPhase::Queued),
            JobSubject::Message(message),
            placement,
        )
    }

    #[must_use]
    pub fn from_stored_message(id: TaskId, message: Json, entry: QueueEntry) -> Self {
        Self::new(
            id,
            entry.lane,
            entry.state.clone(),
            JobSubject::Message(message),
            QueuePlacement::Stored(Box::new(entry)),
        )
    }

    /// Creates the job for a task that has just been submitted.
    #[must_use]
    pub fn new_task(task: Arc<Task>) -> Self {
        let mut job = Self::from_stored_task(Task::clone(&task), None);
        job.effects
            .extend(task.current_hold().map(|_| JobEffect::Held));
        job.as_created = Some(task);
        job.is_changed = true;
        job
    }

    /// Creates the job for a stored task, given its row in the queue table if it has one.
    #[must_use]
    pub fn from_stored_task(task: Task, mut entry: Option<QueueEntry>) -> Self {
        let record = &task.queue;
        let is_delayed = record.available_at > task.created_at;
        let first_phase = if is_delayed {
            JobPhase::Delayed(record.available_at)
        } else if record.waits.needs_release() {
            JobPhase::Unreleased
        } else {
            JobPhase::Queued
        };

        let mut state = match &mut entry {
            Some(entry) => {
                entry.state.waits = record.waits.clone();
                entry.state.clone()
            }
            None => JobState {
                waits: record.waits.clone(),
                ..JobState::new(record.options.policy, first_phase)
            },
        };

        // The task's record says that the task has ended, but the queue state does not. Trust the
        // record, and update the state to match. The two differ if the queue row was already
        // deleted, or if the task was created as failed.
        if task.status.is_final() && !state.status().is_final() {
            state.phase = JobPhase::Ended(task.status);
            state.attempt = record.attempt;
            state.claim = Some(JobClaim::new(
                task.provider,
                None,
                ClaimLiveness::Unlimited,
                task.updated_at,
            ));
        }

        let placement = match entry {
            Some(entry) => QueuePlacement::Stored(Box::new(entry)),
            None => QueuePlacement::Absent {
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
                JobSubject::Task(Box::new(task)),
                placement,
            )
        }
    }

    /// Adds a new task to a conversation. If `must_wait` is set, the task cannot be claimed until
    /// the earlier turns have ended.
    pub(crate) fn make_turn(
        &mut self,
        conversation: ConversationId,
        previous: Option<TaskId>,
        must_wait: bool,
    ) {
        let JobSubject::Task(task) = &mut self.subject else {
            return;
        };
        let record = &mut task.queue;

        record.links = TaskLinks {
            conversation: Some(conversation),
            previous,
            purchase_max: record.links.purchase_max,
            ..TaskLinks::default()
        };
        self.wait_for_predecessors_if(must_wait);
    }

    /// Finishes setting up a new task, and saves a copy of the task in `as_created`. Conversation
    /// turns and cleanup tasks run one after another. If `must_wait` is set, the new task is
    /// blocked until the earlier ones have ended.
    pub fn wait_for_predecessors_if(&mut self, must_wait: bool) {
        let JobSubject::Task(task) = &mut self.subject else {
            return;
        };
        let record = &mut task.queue;

        if must_wait && !task.status.is_final() {
            record.waits.is_blocked = true;
            record.waits.paused_at = Some(task.created_at);
            self.state.waits = record.waits.clone();
            self.state.phase = JobPhase::BehindEarlierTask(record.available_at);
        }

        self.as_created = Some(Arc::new(Task::clone(task)));
    }

    /// Returns the conversation if this job is one of its turns.
    #[must_use]
    pub fn conversation_if_turn(&self) -> Option<ConversationId> {
        self.task()?.conversation_if_turn()
    }

    /// In a conversation turn, a worker may request input by sending a progress report with
    /// `input_needed`. This function converts such a report into a question for the client. The
    /// report's message becomes the question's prompt. Returns `None` for any other event.
    #[must_use]
    pub fn convert_input_request(&self, event: &JobEvent) -> Option<JobEvent> {
        let JobEvent::WorkerCall(worker, attempt, action) = event else {
            return None;
        };

        self.conversation_if_turn()?;
        let mut request = match action {
            WorkerAction::Wait(request) if request.questions.is_empty() => request.clone(),
            WorkerAction::Renew(_) => Box::new(WaitRequest::new(action.clone())),
            _ => return None,
        };
        let WorkerAction::Renew(report) = &mut request.action else {
            return None;
        };

        if report.input_needed.take() != Some(true) {
            return None;
        }

        if !self.state.waits.has_own_open_questions() {
            request.questions.push(TaskQuestion::input(
                format!("input-{}", self.state.waits.times_asked + 1),
                report.message.clone(),
            ));
        }

        Some(JobEvent::WorkerCall(
            *worker,
            *attempt,
            WorkerAction::Wait(request),
        ))
    }

    /// Returns whether one of the events applied since loading has ended the job.
    #[must_use]
    pub fn has_just_ended(&self) -> bool {
        self.effects
            .iter()
            .any(|effect| matches!(effect, JobEffect::Ended(..)))
    }

    #[must_use]
    pub fn task(&self) -> Option<&Task> {
        match &self.subject {
            JobSubject::Task(task) => Some(task),
            JobSubject::Message(_) => None,
        }
    }

    /// Returns the task's queue record, or `None` if the job is a realtime message.
    #[must_use]
    pub fn record(&self) -> Option<&QueueRecord> {
        self.task().map(|task| &*task.queue)
    }

    /// Notes how the task was found, if this is the first transaction to load it after a failover
    /// that may have lost commits. Call this before changing the job.
    pub fn enter_era(&mut self, failover: Option<DoubtfulFailover>) {
        let Some(task) = self.task().filter(|task| !task.status.is_final()) else {
            return;
        };
        let found_version = task.updated_at;
        self.failover = failover.filter(|failover| failover.may_affect(task.created_at));

        let Some(failover) = self.failover else {
            self.state.era = None;
            return;
        };
        if self.state.era.is_none_or(|entry| entry.era < failover.era) {
            self.state.era = Some(EraEntry {
                era: failover.era,
                found_version,
                found_socket: self.state.claim.and_then(|claim| claim.socket),
                is_settled: self.as_created.is_some(),
                was_settled_before: self.state.era.is_some_and(|entry| entry.is_settled),
                has_restarted: false,
                was_held: false,
                possible_loss_at: None,
            });
        }

        // The entry's failover has proved lossless, so only an earlier one is still in doubt.
        if let Some(entry) = &mut self.state.era
            && entry.era > failover.era
        {
            entry.is_settled |= entry.was_settled_before;
        }
    }

    fn possible_loss_at(&self) -> Option<Timestamp> {
        self.state.era?.possible_loss_at
    }

    /// Returns whether a failover may have lost the commit in which the provider began the task
    /// without asking for a claim. A handoff is left out, because it may have been accepted only
    /// after the failover.
    fn may_have_lost_start(&self) -> bool {
        let Some((failover, record)) = self.failover.zip(self.record()) else {
            return false;
        };

        self.state.has_unsettled_era()
            && self.state.attempt == 0
            && self.state.policy.may_run_unclaimed
            && record.handoff.is_none()
            && record.available_at < failover.noticed_at()
    }

    /// Marks a completed task, which would have been stopped if a loss had been reported earlier.
    fn note_late_loss(&mut self, now: Timestamp) {
        if let JobSubject::Task(task) = &mut self.subject
            && task.queue.possible_loss_at.is_none()
        {
            task.queue.possible_loss_at = Some(now);
            self.update_task(&[], now);
        }
    }

    /// Applies an event, and updates the task's record to match. `jitter` is a random number that
    /// varies the delay before a retry.
    ///
    /// # Errors
    /// Fails if the state machine rejects the event. An agent that has never claimed the task gets
    /// `not_found`.
    pub fn apply(&mut self, event: &JobEvent, now: Timestamp, jitter: u8) -> Result<(), Refusal> {
        if let JobEvent::Payment(action) = event {
            return self.apply_payment_action(action, now);
        }

        if let Some(task) = self.task() {
            let record = &task.queue;
            match event {
                JobEvent::WorkerCall(worker, ..)
                    if worker.agent == task.client
                        && worker.agent != task.provider
                        && !task.may_run_on_own_client()
                        && !record.recent_workers.contains(&worker.agent) =>
                {
                    return Err(ErrorCode::Forbidden.into());
                }
                JobEvent::WorkerCall(worker, ..)
                    if worker.agent != task.provider
                        && !record.recent_workers.contains(&worker.agent) =>
                {
                    return Err(ErrorCode::NotFound.into());
                }
                JobEvent::WorkerCall(_, _, WorkerAction::Wait(request)) => {
                    task.check_charge(request.charged.unwrap_or_default())?
                }
                JobEvent::OutputRejected(agent, _) if *agent != task.provider => {
                    return Err(ErrorCode::NotFound.into());
                }
                JobEvent::End {
                    provider: Some(provider),
                    ..
                } if *provider != task.provider => {
                    return Err(ErrorCode::NotFound.into());
                }
                JobEvent::AddChild { by, .. } if *by != task.provider => {
                    return Err(claim_lost(record.attempt));
                }
                JobEvent::AddRetriedChild(_) if record.is_erased => {
                    return Err(ErrorCode::NotFound.into());
                }
                // A task with children cannot be reassigned, because the new provider would gain
                // access to those children.
                JobEvent::Reassign { .. } if record.links.has_children => {
                    return Err(Refusal::with_message(
                        ErrorCode::TaskNotActive,
                        "a task with children cannot be reassigned",
                    ));
                }
                // The new provider would gain access to the questions and their answers.
                JobEvent::Reassign { .. } if record.waits.asked_provider.is_some() => {
                    return Err(Refusal::with_message(
                        ErrorCode::TaskNotActive,
                        "a task that has asked its provider a question cannot be reassigned",
                    ));
                }
                // A refund can put money back into a budget that was used up. The tasks that were
                // waiting for that budget must then wake, and the request for more budget must be
                // withdrawn. `ChangeBudget` already does both, so send that signal with the
                // budget's current totals.
                JobEvent::Signal(Signal::Refunded(owner))
                    if *owner == position::owner_of(task)
                        && task.paid_limit().is_some()
                        && task.waits_if_spent() =>
                {
                    let totals = task
                        .budget()
                        .map(|(budget, waits)| budget.total(waits))
                        .unwrap_or_default();
                    return self.apply(
                        &JobEvent::Signal(Signal::ChangeBudget(totals)),
                        now,
                        jitter,
                    );
                }
                JobEvent::Reassign {
                    provider,
                    starts_over,
                    ..
                } => {
                    task.status.after(TaskAction::Reassign)?;
                    if !reassignment::keeps_progress(record, *provider, *starts_over) {
                        self.check_discarding_progress(*starts_over)?;
                    }
                }
                _ => {}
            }
        }

        if let JobEvent::CommitLost(loss) = event
            && loss.is_overtaken_by(self.state.status())
        {
            self.note_late_loss(now);
        }

        let claim_liveness = |state: &JobState| {
            state
                .active_claim()
                .map(|claim| (claim.socket, claim.liveness))
        };
        let liveness_before = claim_liveness(&self.state);
        let attempt_before = self.stored_attempt();
        let attempt_number_before = self.state.attempt;
        let may_have_lost_start = self.may_have_lost_start();

        // Mix in the job's id, so that jobs which fail in the same transaction are retried at
        // different times.
        let job_jitter = jitter ^ self.id.as_bytes()[15];
        let (mut effects, result) =
            self.state
                .apply_event_after(self.failover, event, now, job_jitter);
        self.has_claim_liveness_changed |= liveness_before != claim_liveness(&self.state);
        if let Some(before) = attempt_before {
            self.note_interruption(before, event, result.is_ok(), &effects);
        }

        // A worker's call begins an attempt only if the worker has no claim.
        if matches!(event, JobEvent::WorkerCall(..) | JobEvent::AddChild { .. })
            && self.state.attempt > attempt_number_before
            && let JobSubject::Task(task) = &mut self.subject
        {
            task.queue.unclaimed_attempt = Some(self.state.attempt);
            // The provider may be continuing a lost attempt, so its new claim proves nothing.
            if may_have_lost_start {
                self.state.unsettle_era();
            }
        }

        // A completed task is never checked again, so it must keep the doubt about its start.
        if may_have_lost_start
            && self.state.status() == TaskStatus::Completed
            && let Some(failover) = self.failover
            && let JobSubject::Task(task) = &mut self.subject
            && failover.may_hide_loss(task.created_at)
        {
            task.queue.possible_loss_at = Some(failover.noticed_at());
        }

        self.store_warnings(&mut effects);
        self.note_former_provider(&mut effects);
        if !effects.is_empty() || self.is_record_outdated() {
            self.update_task(&effects, now);
            self.update_record(&effects);
        }
        if liveness_before.is_none_or(|(socket, _)| socket.is_none()) {
            self.reopen_if_requeued(&effects);
        }

        self.effects.extend(effects);
        result
    }

    /// Returns a requeued task to `pending` if its provider may have no worker that would take it
    /// from the queue. The provider is then told of the task again.
    fn reopen_if_requeued(&mut self, effects: &[JobEffect]) {
        let is_requeued = |effect: &JobEffect| matches!(effect, JobEffect::Requeued(..));
        if self.state.policy.may_run_unclaimed
            && self.state.status() == TaskStatus::Pending
            && effects.iter().any(is_requeued)
            && let JobSubject::Task(task) = &mut self.subject
        {
            task.status = TaskStatus::Pending;
        }
    }

    /// Returns whether the state has changes that must be copied to the queue record. Checking the
    /// effects is not enough, because some changes produce no effect.
    fn is_record_outdated(&self) -> bool {
        let Some(record) = self.record() else {
            return false;
        };

        let state = &self.state;
        let is_open = !state.status().is_final();
        record.input_needed != state.input_needed
            || is_open && record.has_unlimited_claim != state.has_unlimited_claim()
            || record.waits != state.waits
            || state
                .restored_at
                .is_some_and(|at| record.restored_at != Some(at))
            || self.possible_loss_at() > record.possible_loss_at
            || !record.links.has_children && !state.open_children.is_empty()
    }

    /// Applies a signal that has no effect on other tasks.
    pub(crate) fn apply_signal(&mut self, signal: Signal, now: Timestamp) {
        // A signal is never rejected.
        let _ = self.apply(&JobEvent::Signal(signal), now, 0);
    }

    fn update_task(&mut self, effects: &[JobEffect], now: Timestamp) {
        let JobSubject::Task(task) = &mut self.subject else {
            return;
        };

        self.is_changed = true;
        task.updated_at = now.max(task.updated_at.plus_ms(1));
        for effect in effects {
            match effect {
                JobEffect::Claimed(agent) => {
                    task.status = TaskStatus::InProgress;
                    task.provider = *agent;
                }
                JobEffect::Requeued(..) | JobEffect::Parked(_) => {
                    if self.state.policy.are_claims_visible()
                        || matches!(effect, JobEffect::Parked(_))
                    {
                        task.status = TaskStatus::Pending;
                    }
                    if !self.state.policy.has_named_provider {
                        task.provider = NOBODY;
                    }
                }
                JobEffect::Held if self.state.active_claim().is_none() => {
                    task.status = TaskStatus::Pending
                }
                JobEffect::Reassigned { provider, .. } => {
                    task.provider = *provider;
                    self.lane = *provider.as_bytes();
                }
                JobEffect::Reported(report)
                    if report.percent.is_some() || report.message.is_some() =>
                {
                    let previous_percent = task.progress.as_ref().map(|progress| progress.percent);
                    let percent = report.percent.or(previous_percent).or(Percent::new(0.0));
                    task.progress = percent.map(|percent| TaskProgress {
                        percent,
                        message: report.message.clone(),
                    });
                }
                JobEffect::Ended(outcome, _) => {
                    let (output, error) = outcome.output_and_error();
                    task.output = output.cloned();
                    task.error = error.cloned();
                    task.status = outcome.status;
                    task.ended_at = Some(task.updated_at);
                }
                JobEffect::Charge(total) => self.charges.extend(task.charge(*total, now)),
                JobEffect::Settle => {
                    let (entry, escrow) = task.settlement(task.status, now);
                    self.settlement = entry;
                    task.payment.escrow = escrow;
                }
                _ => {}
            }
        }
    }

    fn update_record(&mut self, effects: &[JobEffect]) {
        let possible_loss_at = self.possible_loss_at();
        let JobSubject::Task(task) = &mut self.subject else {
            return;
        };
        let record = &mut task.queue;

        // The state of a task that ended earlier may have been rebuilt without its failed attempts.
        let is_ending = |effect: &JobEffect| matches!(effect, JobEffect::Ended(..));
        if !task.status.is_final() || effects.iter().any(is_ending) {
            record.tries = self.state.tries_used();
        }

        // An ended task keeps the value that it had while it was open.
        if !task.status.is_final() {
            record.has_unlimited_claim = self.state.has_unlimited_claim();
        }

        record.attempt = self.state.attempt;
        record.restored_at = self.state.restored_at.or(record.restored_at);
        record.possible_loss_at = possible_loss_at.max(record.possible_loss_at);
        record.input_needed = self.state.input_needed;
        record.waits.clone_from(&self.state.waits);
        if let Some((_, end_user)) = &self.state.earlier_end_user_steering {
            record.steering_limits = Some(end_user.without_claims());
        } else if let Some(sender) = &self.state.steered_by {
            record.steering_limits = Some(sender.without_claims());
        }

        record.links.has_children |= !self.state.open_children.is_empty();
        sticky_worker::update_last_worker(record, effects);
        for effect in effects {
            match effect {
                JobEffect::Claimed(agent) => {
                    record.recent_workers.retain(|worker| worker != agent);
                    record.recent_workers.truncate(RECENT_WORKERS_MAX - 1);
                    record.recent_workers.insert(0, *agent);
                    record.handoff = record.handoff.and(Some(HandoffStage::Accepted));
                }
                JobEffect::Requeued(_, _, at, _) => record.available_at = *at,
                JobEffect::Reassigned {
                    provider,
                    starts_over,
                    ..
                } => {
                    let keeps_progress =
                        reassignment::keeps_progress(record, *provider, *starts_over);
                    let new_audience = QueueAudience::Provider(*provider);
                    let has_audience_changed = record.options.audience != new_audience;
                    record.options.audience = new_audience;
                    if has_audience_changed {
                        record.handoff = None;
                    }

                    if !keeps_progress {
                        self.has_discarded_progress = true;
                        record.last_abandoned_attempt = Some(self.state.attempt);
                        record.replay = None;
                        record.key_seed = Some(derive_key_seed(
                            task.id,
                            &task.updated_at.unix_ms_unsigned().to_be_bytes(),
                        ));
                        record.progress_owner = None;
                        self.state.completed_steps = None;
                        // The task's step records are gone, so it no longer continues the work of
                        // earlier tasks. Clear the lists of those earlier tasks.
                        record.continues.clear();
                        record.continues_in_part.clear();
                        record.replaces.clear();
                    }

                    record.options.policy = self.state.policy;
                    record.recent_workers.clear();
                }
                JobEffect::HoldReleased => {
                    record.available_at = record.available_at.max(task.updated_at)
                }
                JobEffect::Woken | JobEffect::AllowedByRules => {
                    record.available_at = task.updated_at
                }
                JobEffect::OutputRestarted => record.output_restart = Some(self.state.attempt),
                JobEffect::Cleanup(_) => record.has_cleanups = true,
                JobEffect::DeadLetter => record.is_dead_letter = true,
                JobEffect::PrivateError(error) => record.private_error = Some(error.clone()),
                JobEffect::Ended(outcome, _) => {
                    let reported = record.private_error.take();
                    let ending = reported.and_then(|error| error.for_ending(&outcome.document));
                    record.private_error = ending.map(Box::new);
                }
                JobEffect::ReplaceOptions {
                    by, is_forwarded, ..
                } => record.record_options_change(*by, *is_forwarded),
                _ => {}
            }
        }
    }

    /// Returns why an attempt's claim was taken away. Returns `None` if the attempt is still
    /// active, or if the worker ended it.
    #[must_use]
    pub fn revocation_reason(&self, attempt: u32) -> Option<ClaimEndReason> {
        #[derive(Deserialize)]
        struct Error {
            r#type: String,
        }
        if let Some(failed_attempt) = self
            .state
            .failed_attempts
            .iter()
            .find(|failed_attempt| failed_attempt.attempt == attempt)
        {
            return Some(failed_attempt.reason).filter(|reason| *reason != ClaimEndReason::Failed);
        }

        let is_newest = attempt == self.state.attempt;
        match self.state.status() {
            TaskStatus::Cancelled => Some(ClaimEndReason::Cancelled),
            TaskStatus::Failed if self.record()?.is_dead_letter => {
                let error: Error = self.task()?.error.as_ref()?.parse().ok()?;
                let has_timed_out =
                    [DEADLINE_EXCEEDED, INPUT_EXPIRED].contains(&error.r#type.as_str());
                Some(if has_timed_out {
                    ClaimEndReason::Deadline
                } else {
                    ClaimEndReason::Lease
                })
            }
            TaskStatus::Completed | TaskStatus::Failed => {
                (!is_newest).then_some(ClaimEndReason::Lease)
            }
            TaskStatus::InProgress if is_newest => None,
            TaskStatus::InProgress | TaskStatus::Pending => Some(ClaimEndReason::Released),
        }
    }
}
