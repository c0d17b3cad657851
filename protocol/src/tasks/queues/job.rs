//! A job joins queue state with its subject: a task, whose record follows that state, or a group message at `/v1`.

use serde::{Deserialize, Serialize};

use super::event::{Effect, Event, Reason};
use super::machine::DEADLINE_EXCEEDED;
use super::state::{Claim, Hold, Phase, Rules, Work};
use super::terms::{DAY_MS, QueueAudience, QueueRecord};
use super::{Lane, NOBODY};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::money::ledger::Entry;
use crate::tasks::channel::{Checkpoint, Percent, Progress};
use crate::tasks::task::{Task, TaskAction, TaskStatus, TaskView};

const WORKERS_MAX: usize = 32;
/// How long a message waits for its group, and a group for its members.
pub const MESSAGE_KEPT_MS: i64 = DAY_MS;

#[derive(Clone, Debug)]
pub enum Subject {
    Task(Box<Task>),
    /// A message of a channel.
    Message(Json),
}

/// A job, with the changes made since it was loaded.
#[derive(Clone, Debug)]
pub struct Job {
    /// The id of the task, or of the message's delivery.
    pub id: TaskId,
    pub lane: Lane,
    pub work: Work,
    pub subject: Subject,
    /// In order.
    pub effects: Vec<Effect>,
    /// Whether the task's record has changed.
    pub is_changed: bool,
    /// Whether the way its claim is held has changed.
    pub has_moved: bool,
    pub settlement: Option<Entry>,
    /// Where earlier attempts left the stream; read with a claim.
    pub last_seq: u64,
    pub checkpoint: Option<Checkpoint>,
}

/// A claim, as its worker gets it.
#[derive(Serialize, utoipa::ToSchema)]
pub struct Assignment<'a> {
    /// The task, including its input.
    pub task: TaskView<'a>,
    /// The attempt number to pass in calls about this claim.
    pub attempt: u32,
    /// When the claim ends without a further call; `null` on a socket.
    pub lease_expires_at: Option<Timestamp>,
    /// The last chunk of earlier attempts; 0 when there is none.
    pub last_seq: u64,
    /// The last checkpoint of earlier attempts.
    pub checkpoint: Option<&'a Checkpoint>,
}

impl Job {
    #[must_use]
    pub const fn new(id: TaskId, lane: Lane, work: Work, subject: Subject) -> Self {
        Self {
            id,
            lane,
            work,
            subject,
            effects: Vec::new(),
            is_changed: false,
            has_moved: false,
            settlement: None,
            last_seq: 0,
            checkpoint: None,
        }
    }

    /// A message that has just been published.
    #[must_use]
    pub fn of_message(id: TaskId, lane: Lane, message: Json, now: Timestamp) -> Self {
        let rules = Rules { deadline_at: Some(now.plus_ms(MESSAGE_KEPT_MS)), ..Rules::default() };
        Self::new(id, lane, Work::new(rules, Phase::Queued), Subject::Message(message))
    }

    /// `work` is the stored queue state; `None` if the task is new, has ended, or is only now being queued.
    #[must_use]
    pub fn of_task(mut task: Task, work: Option<Work>) -> Self {
        let is_changed = task.queue.is_none();
        let standing =
            task.queue.get_or_insert_with(|| QueueRecord::named(task.provider, task.created_at, None));
        let mut work = work.unwrap_or_else(|| {
            let is_delayed = standing.available_at > task.created_at;
            Work::new(
                standing.terms.rules,
                if is_delayed { Phase::Delayed(standing.available_at) } else { Phase::Queued },
            )
        });
        // Older nodes end a task without updating its queue state.
        if task.status.is_final() && !work.status().is_final() {
            (work.phase, work.attempt) = (Phase::Ended(task.status), standing.attempt);
            work.claim = Some(Claim::new(task.provider, None, Hold::Unwatched, task.updated_at));
        }
        let lane = standing.terms.circle.lane(&task.capability);
        Self { is_changed, ..Self::new(task.id, lane, work, Subject::Task(Box::new(task))) }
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
    pub fn standing(&self) -> Option<&QueueRecord> {
        self.task()?.queue.as_deref()
    }

    /// The payload for the worker that claimed the task.
    #[must_use]
    pub fn assignment(&self) -> Option<Assignment<'_>> {
        Some(Assignment {
            task: self.task()?.view(),
            attempt: self.work.attempt,
            lease_expires_at: self.work.lease_expires_at(),
            last_seq: self.last_seq,
            checkpoint: self.checkpoint.as_ref(),
        })
    }

    /// Applies an event.
    ///
    /// # Errors
    /// Those of the state machine; `not_found` for an agent that never held the task.
    pub fn apply(&mut self, event: &Event, now: Timestamp, chance: u8) -> Result<(), Refusal> {
        if let Some((task, standing)) = self.task().zip(self.standing()) {
            match event {
                Event::Call(worker, ..) if worker.agent == task.client => {
                    return Err(ErrorCode::Forbidden.into());
                }
                Event::Call(worker, ..)
                    if worker.agent != task.provider && !standing.workers.contains(&worker.agent) =>
                {
                    return Err(ErrorCode::NotFound.into());
                }
                Event::Reassign(_) => _ = task.status.after(TaskAction::Reassign)?,
                _ => {}
            }
        }
        let holding = |work: &Work| work.held().map(|claim| (claim.socket, claim.hold));
        let before = holding(&self.work);
        // Jitter differs per job, or jobs that fail together would retry together.
        let (effects, answer) = self.work.after(event, now, chance ^ self.id.as_bytes()[15]);
        self.has_moved |= before != holding(&self.work);
        self.follow(&effects, now);
        self.effects.extend(effects);
        answer
    }

    fn follow(&mut self, effects: &[Effect], now: Timestamp) {
        let (Subject::Task(task), work) = (&mut self.subject, &self.work) else { return };
        let is_news = |standing: &mut Box<QueueRecord>| {
            !effects.is_empty() || standing.input_needed != work.input_needed
        };
        let Some(mut standing) = task.queue.take_if(is_news) else { return };
        self.is_changed = true;
        task.updated_at = now.max(task.updated_at.plus_ms(1));
        (standing.attempt, standing.tries, standing.input_needed) =
            (work.attempt, work.tries_used(), work.input_needed);
        for effect in effects {
            match effect {
                Effect::Claimed(agent) => {
                    (task.status, task.provider) = (TaskStatus::InProgress, *agent);
                    standing.workers.retain(|known| known != agent);
                    standing.workers.truncate(WORKERS_MAX - 1);
                    standing.workers.insert(0, *agent);
                }
                Effect::Requeued(_, _, at, _) => {
                    standing.available_at = *at;
                    if work.rules.shows_claims() {
                        task.status = TaskStatus::Pending;
                    }
                    if !work.rules.is_named {
                        task.provider = NOBODY;
                    }
                }
                Effect::Reassigned(provider) => {
                    (task.provider, self.lane) = (*provider, *provider.as_bytes());
                    (standing.terms.circle, standing.terms.rules) =
                        (QueueAudience::Provider(*provider), work.rules);
                    standing.workers.clear();
                }
                Effect::Reported(report) if report.percent.is_some() || report.message.is_some() => {
                    let percent = report.percent.or(task.progress.as_ref().map(|before| before.percent));
                    task.progress = percent
                        .or(Percent::new(0.0))
                        .map(|percent| Progress { percent, message: report.message.clone() });
                }
                Effect::OutputRestarted => standing.output_restart = Some(work.attempt),
                Effect::Ended(ending, _) => {
                    let (output, error) = ending.documents();
                    (task.output, task.error) = (output.cloned(), error.cloned());
                    (task.status, task.ended_at) = (ending.status, Some(task.updated_at));
                }
                Effect::DeadLetter => standing.is_dead_letter = true,
                Effect::Settle => (self.settlement, task.payment.escrow) = task.settlement(task.status, now),
                Effect::Due | Effect::Revoked(..) | Effect::Strike(_) | Effect::Reported(_) => {}
            }
        }
        task.queue = Some(standing);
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
            TaskStatus::Failed if self.standing()?.is_dead_letter => {
                let error: Error = self.task()?.error.as_ref()?.parse().ok()?;
                Some(if error.r#type == DEADLINE_EXCEEDED { Reason::Deadline } else { Reason::Lease })
            }
            TaskStatus::Completed | TaskStatus::Failed => (!is_newest).then_some(Reason::Lease),
            TaskStatus::InProgress if is_newest => None,
            TaskStatus::InProgress | TaskStatus::Pending => Some(Reason::Released),
        }
    }
}
