//! A job joins a state with its subject: a task, whose record follows that state, or a group
//! message at `/v1`.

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
/// How long a message waits for its group, and a group for its members.
pub const MESSAGE_KEPT_MS: i64 = DAY_MS;

#[derive(Clone, Debug)]
pub enum Subject {
    Task(Box<Task>),
    /// A message of a channel.
    Message(Json),
}

/// A job's entry in its queue, as it was read.
#[derive(Clone, Debug)]
pub struct QueueEntry {
    pub lane: Lane,
    /// The job's position in its lane, set only while the job waits for a worker or a rule.
    pub position: Option<i64>,
    pub due_at: Option<Timestamp>,
    pub work: Work,
}

/// What the store has of a job's place in a queue.
#[derive(Clone, Debug)]
pub enum Placement {
    /// A direct task, which is in no queue.
    Direct,
    /// No entry: the job is new to its queue, or has ended. A message brings its position.
    Absent {
        owner: [u8; 16],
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
    /// In order.
    pub effects: Vec<Effect>,
    /// Whether the task's record has changed.
    pub is_changed: bool,
    /// Whether the way its claim is held has changed.
    pub has_moved: bool,
    /// Whether its next position is at the front, though it has had no claim.
    pub goes_first: bool,
    pub settlement: Option<Entry>,
    /// The payments out of its `up_to`, which precede its settlement.
    pub charges: Vec<Entry>,
    /// The last seq of the task's stream, if the task has a stream and it was read. A new task with
    /// a seq here is stored with its stream.
    pub last_seq: Option<u64>,
    /// In a cluster, the node that owns the stream which is stored with a new task.
    pub stream_owner: Option<SmolStr>,
    pub checkpoint: Option<Checkpoint>,
    /// The records that a new task copies from the task that it retries.
    pub inheritance: Option<Arc<Inheritance>>,
    /// The name of a turn's conversation, if a batch has locked that.
    pub conversation_name: Option<String>,
    /// Whether a batch has found a budget among its rules.
    pub has_rule_budget: bool,
    /// Whether that batch has found none of its rules spent.
    pub rules_have_room: bool,
    /// Whether a direct task came with a handoff that was accepted.
    pub is_accepted_handoff: bool,
    /// Whether the job was just assigned to another worker than the one on which its work last ran.
    pub has_changed_worker: bool,
}

impl Job {
    const fn new(
        id: TaskId,
        lane: Lane,
        work: Work,
        subject: Subject,
        placement: Placement,
    ) -> Self {
        Self {
            id,
            lane,
            work,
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

    /// A message that has just been published. Messages are ordered by time.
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

    /// A task that has just been submitted.
    #[must_use]
    pub fn new_task(task: Arc<Task>) -> Self {
        let job = Self::of_task(Task::clone(&task), None);
        Self {
            as_created: Some(task),
            is_changed: true,
            ..job
        }
    }

    /// A stored task, with its entry if it has one.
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

        let mut work = match &mut entry {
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

        // The task has ended but its state has not: its entry is deleted, or it was ended as a
        // direct task while a pool claimed it.
        if task.status.is_final() && !work.status().is_final() {
            work.phase = Phase::Ended(task.status);
            work.attempt = record.attempt;
            work.claim = Some(Claim::new(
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
                work,
                Subject::Task(Box::new(task)),
                placement,
            )
        }
    }

    /// The job of a direct task, whose state follows from its status alone.
    #[must_use]
    pub fn direct(task: Task) -> Self {
        let mut work = Work::new(
            Policy {
                is_named: true,
                ..Policy::default()
            },
            Phase::Queued,
        );

        if task.status != TaskStatus::Pending {
            work.phase = if task.status.is_final() {
                Phase::Ended(task.status)
            } else {
                Phase::Claimed
            };
            work.attempt = 1;
            work.claim = Some(Claim::new(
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
                work,
                Subject::Task(Box::new(task)),
                Placement::Direct,
            )
        }
    }

    #[must_use]
    pub const fn is_direct(&self) -> bool {
        matches!(self.placement, Placement::Direct)
    }

    /// Puts a direct task into its provider's lane.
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

    /// Gives a new task its place in a conversation. A held one cannot be claimed before
    /// [`Signal::Begin`].
    ///
    /// [`Signal::Begin`]: super::event::Signal::Begin
    pub(crate) fn make_turn(
        &mut self,
        conversation: ConversationId,
        previous: Option<TaskId>,
        is_held: bool,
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
        self.hold_if(is_held);
    }

    /// Makes a new task wait for [`Signal::Begin`] if `is_held`, and notes its record as the
    /// submitted one.
    pub fn hold_if(&mut self, is_held: bool) {
        let Subject::Task(task) = &mut self.subject else {
            return;
        };
        let Some(record) = &mut task.queue else {
            return;
        };

        if is_held && !task.status.is_final() {
            record.waits.is_withheld = true;
            record.waits.paused_at = Some(task.created_at);
            self.work.waits = record.waits.clone();
            self.work.phase = Phase::Held(record.available_at);
        }

        self.as_created = Some(Arc::new(Task::clone(task)));
    }

    /// The conversation that it is a turn of.
    #[must_use]
    pub fn turn_of(&self) -> Option<ConversationId> {
        self.task()?.turn_of()
    }

    /// In a turn, `input_needed` asks one question, with the report's message as its prompt.
    #[must_use]
    pub fn as_question(&self, event: &Event) -> Option<Event> {
        let Event::Call(worker, attempt, act) = event else {
            return None;
        };

        self.turn_of()?;
        let mut wait = match act {
            Act::Wait(wait) if wait.questions.is_empty() => wait.clone(),
            Act::Renew(_) => Box::new(Wait::new(act.clone())),
            _ => return None,
        };
        let Act::Renew(report) = &mut wait.act else {
            return None;
        };

        report.input_needed.take().filter(|is_needed| *is_needed)?;
        if !self.work.waits.is_asking() {
            wait.questions.push(Question::input(
                format!("input-{}", self.work.waits.count + 1),
                report.message.clone(),
            ));
        }

        Some(Event::Call(*worker, *attempt, Act::Wait(wait)))
    }

    /// Whether the job's effects include its end.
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

    /// The task's queue record.
    #[must_use]
    pub fn record(&self) -> Option<&QueueRecord> {
        self.task()?.queue.as_deref()
    }

    /// Applies an event.
    ///
    /// # Errors
    /// Those of the state machine; `not_found` for an agent that never held the task.
    pub fn apply(&mut self, event: &Event, now: Timestamp, chance: u8) -> Result<(), Refusal> {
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
                Event::Call(_, _, Act::Wait(wait)) => {
                    task.check_charge(wait.charged.unwrap_or_default())?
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
                // The task's next provider would become a party to the children.
                Event::Reassign { .. } if record.links.has_children => {
                    return Err(Refusal::saying(
                        ErrorCode::TaskNotActive,
                        "a task with children cannot be reassigned",
                    ));
                }
                // Setting the same totals wakes the stopped tasks, and withdraws a question that
                // they may no longer need.
                Event::Signal(Signal::Refunded(owner))
                    if *owner == position::owner_of(task)
                        && task.paid_limit().is_some()
                        && task.waits_if_spent() =>
                {
                    let totals = task
                        .budget()
                        .map(|(budget, waits)| budget.total(waits))
                        .unwrap_or_default();
                    return self.apply(&Event::Signal(Signal::ChangeBudget(totals)), now, chance);
                }
                Event::Reassign { .. } => _ = task.status.after(TaskAction::Reassign)?,
                _ => {}
            }
        }

        let holding = |work: &Work| work.held().map(|claim| (claim.socket, claim.hold));
        let before = holding(&self.work);

        // Jitter differs per job, or jobs that fail together would retry together.
        let (effects, answer) = self.work.after(event, now, chance ^ self.id.as_bytes()[15]);
        self.has_moved |= before != holding(&self.work);
        let is_outdated = |record: &QueueRecord| {
            record.input_needed != self.work.input_needed
                || record.waits != self.work.waits
                || self
                    .work
                    .restored_at
                    .is_some_and(|at| record.restored_at != Some(at))
                || !record.links.has_children && !self.work.children.is_empty()
        };

        if !effects.is_empty() || self.record().is_some_and(is_outdated) {
            self.update_task(&effects, now);
            self.update_record(&effects);
        }

        self.effects.extend(effects);
        answer
    }

    /// Applies a signal that has no effect on other tasks.
    pub(crate) fn take_signal(&mut self, signal: Signal, now: Timestamp) {
        let _never_refused = self.apply(&Event::Signal(signal), now, 0);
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
                    let before = task.progress.as_ref().map(|progress| progress.percent);
                    let percent = report.percent.or(before).or(Percent::new(0.0));
                    task.progress = percent.map(|percent| Progress {
                        percent,
                        message: report.message.clone(),
                    });
                }
                Effect::Ended(ending, _) => {
                    let (output, error) = ending.documents();
                    task.output = output.cloned();
                    task.error = error.cloned();
                    task.status = ending.status;
                    task.ended_at = Some(task.updated_at);
                }
                Effect::Charge(total) => self.charges.extend(task.charge(*total, now)),
                Effect::Settle => {
                    (self.settlement, task.payment.escrow) = task.settlement(task.status, now)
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
                    record.workers.retain(|known| known != agent);
                    record.workers.truncate(WORKERS_MAX - 1);
                    record.workers.insert(0, *agent);
                    record.handoff = record.handoff.and(Some(HandoffStage::Accepted));
                }
                Effect::Requeued(_, _, at, _) => record.available_at = *at,
                Effect::Reassigned { provider, .. } => {
                    let audience = std::mem::replace(
                        &mut record.terms.audience,
                        QueueAudience::Provider(*provider),
                    );
                    record.handoff = record.handoff.filter(|_| audience == record.terms.audience);

                    // An agent keeps its own step records.
                    if audience != record.terms.audience && record.workers.first() != Some(provider)
                    {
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

    /// Why an attempt was revoked; `None` if it is still active or the worker ended it.
    #[must_use]
    pub fn why_revoked(&self, attempt: u32) -> Option<Reason> {
        #[derive(Deserialize)]
        struct Error {
            r#type: String,
        }
        if let Some(used) = self.work.tries.iter().find(|used| used.attempt == attempt) {
            return Some(used.reason).filter(|reason| *reason != Reason::Failed);
        }

        let is_newest = attempt == self.work.attempt;
        match self.work.status() {
            TaskStatus::Cancelled => Some(Reason::Cancelled),
            TaskStatus::Failed if self.record()?.is_dead_letter => {
                let error: Error = self.task()?.error.as_ref()?.parse().ok()?;
                Some(
                    if [DEADLINE_EXCEEDED, INPUT_EXPIRED].contains(&error.r#type.as_str()) {
                        Reason::Deadline
                    } else {
                        Reason::Lease
                    },
                )
            }
            TaskStatus::Completed | TaskStatus::Failed => (!is_newest).then_some(Reason::Lease),
            TaskStatus::InProgress if is_newest => None,
            TaskStatus::InProgress | TaskStatus::Pending => Some(Reason::Released),
        }
    }
}
