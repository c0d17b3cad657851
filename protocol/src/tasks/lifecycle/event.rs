//! Input events and effects of the life cycle's state machine.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::suspects::Load;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::{DAY_MS, Timestamp};
use crate::step_records::writes::StepWrites;
use crate::streams::chunk::{NewCheckpoint, ServerPart};
use crate::tasks::cleanups::CleanupChange;
use crate::tasks::events::event::{AwaitedEvents, NewEvent};
use crate::tasks::record::amounts::Amounts;
use crate::tasks::record::budget::Asked;
use crate::tasks::record::progress::Percent;
use crate::tasks::record::questions::{
    Answer, AnsweredBy, AnswersRequest, Authority, Question, Respondent,
};
use crate::tasks::record::terms::{Lane, SenderTerms};
use crate::tasks::record::{Ending, Note};

/// A worker's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Socket {
    /// The id under which its node sends heartbeats to the store.
    pub holder: u64,
    /// Unique in the cluster.
    pub id: u64,
}

/// The caller that claims or acts on a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Worker {
    pub agent: AgentId,
    /// `None` over REST and MCP.
    pub socket: Option<Socket>,
}

/// A worker's action on its claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Act {
    /// Extends the claim.
    Renew(Report),
    /// Resumes the claim on a new connection.
    Hold,
    /// Sends output on the task's channel. With `resume` it continues the output of earlier
    /// attempts.
    Output { resume: bool },
    /// Returns the job to the queue.
    Release {
        /// How long before this worker may get the job again.
        delay_ms: Option<i64>,
        message: Option<String>,
    },
    /// Done, with this result.
    Complete(Json),
    Fail {
        error: Json,
        /// Whether to retry the job.
        retry: Option<bool>,
        retry_in_ms: Option<i64>,
    },
    /// Fails with this error as a dead letter, whatever tries are left.
    GiveUp(Json),
    /// The process that ran the job for this worker was lost. The worker itself goes on.
    Interrupt(Load),
    /// Renews or releases, with something to wait for or to store.
    Wait(Box<Wait>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// A renewal or a release.
    pub act: Act,
    pub questions: Vec<Question>,
    pub expires_ms: i64,
    pub children: Option<Vec<TaskId>>,
    pub sleep_ms: Option<i64>,
    pub events: AwaitedEvents,
    pub checkpoint: Option<NewCheckpoint>,
    pub steps: Option<Arc<StepWrites>>,
    /// The time that the task needs from now on.
    pub needs_ms: Option<i64>,
    /// Set if the task is to wake when any one wait has ended: the questions that the worker takes
    /// to be open.
    pub until_first: Option<Vec<String>>,
    /// With `until_first`: whether a steering message wakes the task.
    pub listens: bool,
    /// How much of its `up_to` the task pays in all from now on.
    pub charged: Option<Amount>,
    pub cleanup: Option<Arc<CleanupChange>>,
}

impl Wait {
    /// A wait that adds nothing to `act` yet.
    #[must_use]
    pub const fn new(act: Act) -> Self {
        Self {
            act,
            questions: Vec::new(),
            expires_ms: 7 * DAY_MS,
            children: None,
            sleep_ms: None,
            events: AwaitedEvents::new(),
            checkpoint: None,
            steps: None,
            needs_ms: None,
            until_first: None,
            listens: false,
            charged: None,
            cleanup: None,
        }
    }

    /// Whether a node that knows no step records would misread it.
    #[must_use]
    pub fn needs_records(&self) -> bool {
        self.steps.is_some()
            || self.needs_ms.is_some()
            || self.until_first.is_some()
            || !self.events.is_empty()
    }
}

/// An event that a related task, the conversation or a rule causes in a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Marks the task as cancelled, with this error.
    Cancel(Json),
    /// Like `Cancel`, because an ancestor has failed. The task still accepts events, since that
    /// ancestor's retry continues it.
    Orphan(Json),
    /// Like `Cancel`, but only if the task waits for its end user's answer, and for no other
    /// person's.
    CancelIfAsking(Json),
    /// Like `Cancel`, for the turns that a new one follows. A batch does not deliver it to a held
    /// instruction.
    Interrupt(Json),
    /// All older turns have ended, or the cleanup that runs before this one has.
    Begin,
    /// This child has ended, and whether it has completed.
    ChildEnded(TaskId, bool),
    /// The client has sent a steering message that was stored outside the batch.
    Steered,
    /// A descendant sleeps for this many milliseconds.
    NeedsTime(i64),
    /// A descendant is parked for this many milliseconds, which may be well within its own
    /// deadline.
    DescendantSleeps(i64),
    /// Whether this descendant has open questions.
    DescendantAsks(TaskId, bool),
    /// A descendant's questions, and when they expire.
    Ask(Vec<Question>, Timestamp),
    /// A question that two related tasks show was answered on the other task.
    Answer(Box<Answer>, AnsweredBy),
    /// This descendant has ended with open questions.
    Withdraw(TaskId),
    /// This rule has no room for the task, which moves to this wait lane.
    Limit { lane: Lane, rule: String },
    /// The rules have room, so the task returns to its lane.
    Admit,
    /// This task of the root's tree has found the budget spent after so many grants.
    Stopped {
        task: TaskId,
        grants: u32,
        question: Option<Box<Question>>,
    },
    /// The root's client has given its budget these totals.
    ChangeBudget(Amounts),
    /// A descendant's price was refunded to this owner, whose budgets may have room again.
    Refunded([u8; 16]),
    /// The task has found a rule's budget spent, and is the one to ask.
    AskForRule(Asked),
    /// The rule no longer needs an answer.
    ExpireRuleQuestion,
    /// The budget that has stopped the task has changed.
    Resume,
    /// The task has a new event of this name.
    Event(String),
}

impl Act {
    /// Whether the worker is free afterwards.
    #[must_use]
    pub fn ends_claim(&self) -> bool {
        match self {
            Self::Wait(wait) => wait.act.ends_claim(),
            Self::Release { .. }
            | Self::Complete(_)
            | Self::Fail { .. }
            | Self::GiveUp(_)
            | Self::Interrupt(_) => true,
            Self::Renew(_) | Self::Hold | Self::Output { .. } => false,
        }
    }

    /// Whether the worker's earlier chunks must be stored first.
    #[must_use]
    pub fn follows_chunks(&self) -> bool {
        self.ends_claim()
            || matches!(
                self,
                Self::Wait(_)
                    | Self::Renew(Report {
                        input_needed: Some(true),
                        ..
                    })
            )
    }
}

/// A worker's progress report for the client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub percent: Option<Percent>,
    pub message: Option<String>,
    /// Whether the worker is waiting for the client's input.
    pub input_needed: Option<bool>,
}

/// An input to a job's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Tick,
    /// A worker claims the job. One without a socket may request a lease, in milliseconds.
    Claim(Worker, Option<i64>),
    /// A worker acts on an attempt.
    Call(Worker, Option<u32>, Act),
    /// A node confirms that a socket is alive, with the time of its last activity on the job.
    Confirm(Socket, Timestamp),
    /// A socket closed. Its worker may reconnect before `until`.
    SocketLost {
        socket: u64,
        heard_at: Timestamp,
        until: Timestamp,
        load: Load,
    },
    /// All sockets of a holder were lost.
    HolderLost {
        holder: u64,
        until: Timestamp,
        load: Load,
    },
    /// What this agent sent as output was refused, for this reason.
    Refused(AgentId, String),
    /// This attempt has never reached its worker.
    Undelivered(u32),
    /// This agent is no longer eligible.
    Disqualify(AgentId),
    /// The store was restored from a backup at this time, and the task was open in that backup.
    Restored {
        at: Timestamp,
        /// Whether it is the direct task of a handoff that has not been accepted.
        is_only_offered: bool,
    },
    /// The provider of a direct task sends its first output.
    Start(AgentId),
    /// Ends the task regardless of any claim: its client cancels it, or the provider of a direct
    /// task finishes it.
    End(Ending, Option<AgentId>),
    /// The client assigns the task to another provider.
    Reassign {
        provider: AgentId,
        by: AgentId,
    },
    /// The client has written to the worker.
    Answer,
    /// The client accepts the result.
    Accept,
    /// The client answers questions.
    Answers(Box<AnswersRequest>, Respondent),
    /// The client writes to a turn, or to a task with questions.
    Message(Box<Note>, Authority, Box<SenderTerms>),
    /// The worker creates a child, which is one of the same batch's new jobs.
    AddChild {
        child: TaskId,
        by: AgentId,
        /// How long the child waits before it can be claimed.
        delay_ms: i64,
    },
    /// A client retries one of the task's children. The retry is one of the same batch's new jobs.
    AddRetriedChild(TaskId),
    /// An event from outside reaches the task. A batch stores it, and the job gets only a
    /// [`Signal::Event`].
    Deliver(Arc<NewEvent>),
    Signal(Signal),
}

impl Event {
    /// The new job that it makes a child of its task.
    #[must_use]
    pub const fn new_child(&self) -> Option<TaskId> {
        if let Self::AddChild { child, .. } | Self::AddRetriedChild(child) = self {
            Some(*child)
        } else {
            None
        }
    }

    /// The questions that it asks.
    #[must_use]
    pub fn questions(&self) -> &[Question] {
        if let Self::Call(_, _, Act::Wait(wait)) = self {
            &wait.questions
        } else {
            &[]
        }
    }

    /// The events that it parks the task for, if any.
    #[must_use]
    pub fn awaited_events(&self) -> Option<&AwaitedEvents> {
        let Self::Call(_, _, Act::Wait(wait)) = self else {
            return None;
        };
        Some(&wait.events).filter(|events| !events.is_empty())
    }

    /// The ids of the questions that it asks or answers.
    #[must_use]
    pub fn question_ids(&self) -> Vec<&str> {
        match self {
            Self::Answers(request, _) => request
                .answers
                .iter()
                .map(|answer| &*answer.question)
                .collect(),
            _ => self
                .questions()
                .iter()
                .map(|question| &*question.id)
                .collect(),
        }
    }

    /// Bytes of the large documents that it carries.
    #[must_use]
    pub fn document_bytes(&self) -> usize {
        match self {
            Self::Call(
                _,
                _,
                Act::Complete(document)
                | Act::Fail {
                    error: document, ..
                }
                | Act::GiveUp(document),
            ) => document.as_bytes().len(),
            Self::Call(_, _, Act::Wait(wait)) => {
                Json::of(&(
                    &wait.questions,
                    &wait.checkpoint,
                    &wait.until_first,
                    &wait.events,
                ))
                .as_bytes()
                .len()
                    + wait.steps.as_ref().map_or(0, |writes| writes.bytes())
                    + wait.cleanup.as_ref().map_or(0, |change| change.bytes())
            }
            Self::Answers(request, _) => request.bytes(),
            _ => 0,
        }
    }

    /// Whether the event only keeps a claim alive, checks timeouts or is stored beside the task,
    /// which usually stays as it is.
    #[must_use]
    pub fn is_upkeep(&self) -> bool {
        match self {
            Self::Tick
            | Self::Confirm(..)
            | Self::SocketLost { .. }
            | Self::HolderLost { .. }
            | Self::Refused(..)
            | Self::Deliver(_) => true,
            Self::Call(_, _, Act::Renew(report)) => *report == Report::default(),
            _ => false,
        }
    }
}

text_forms! {
    /// Why a claim has ended without a result.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Reason {
        /// The client cancelled the task.
        Cancelled = "cancelled",
        /// The task's deadline passed.
        Deadline = "deadline",
        /// The worker is connected, but was inactive on the job for too long.
        Silent = "silent",
        /// The worker's lease or grace period expired.
        Lease = "lease",
        /// The worker released the job.
        Released = "released",
        /// The worker reported a failure.
        Failed = "failed",
    }
}

/// A change for the caller to record and publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The task's delay or backoff is over, or the turns before it have ended.
    Due,
    Claimed(AgentId),
    /// This agent's leased attempt was revoked. Sockets are notified by their own nodes.
    Revoked(AgentId, u32, Reason),
    /// This agent lost or released the job.
    Strike(AgentId),
    /// The job is available again from this time, with an optional explanation.
    Requeued(AgentId, Reason, Timestamp, Option<String>),
    Reassigned {
        provider: AgentId,
        by: AgentId,
    },
    /// The worker reported progress.
    Reported(Report),
    /// The output on the task's channel restarted.
    OutputRestarted,
    /// The task has ended. Names the agent that ended it, if an agent did.
    Ended(Ending, Option<AgentId>),
    /// The task has run out of tries or time.
    DeadLetter,
    /// Pay the worker or refund the client.
    Settle,
    /// Pay the worker what is missing from this total.
    Charge(Amount),
    /// Questions of the task or of a descendant, and when they expire.
    Asked(Vec<Question>, Timestamp),
    Answered {
        answer: Box<Answer>,
        by: AnsweredBy,
        descendant: Option<TaskId>,
        /// When the answer was given, or when its question expired.
        at: Timestamp,
    },
    /// The task has ended with open questions of its own.
    QuestionsWithdrawn,
    /// This question takes no answer any more, although its task stays open until a worker has
    /// replayed it.
    QuestionExpired(String),
    /// This agent's claim has ended, and the task waits without a worker.
    Parked(AgentId),
    /// A parked task is back in its queue.
    Woken,
    /// The task waits for this rule.
    Limited(String),
    /// A task that has waited for a rule is back in its queue.
    Admitted,
    /// These tasks need no longer wait for this root's budget.
    Resumed(Vec<TaskId>),
    Part(ServerPart),
    Checkpoint(NewCheckpoint),
    /// Store what this agent has written.
    Steps(AgentId, Arc<StepWrites>),
    /// Store this change to the task's cleanups.
    Cleanup(Arc<CleanupChange>),
    /// The task sleeps for this many milliseconds, so its ancestors need that time too.
    NeedsTime(i64),
    /// The task is parked for this many milliseconds, during which its ancestors must not expire.
    Sleeps(i64),
    /// Store the client's message.
    Noted(Box<Note>),
    /// Replace the turn's options.
    Options {
        options: Json,
        by: Respondent,
        is_forwarded: bool,
    },
}

impl Effect {
    #[must_use]
    pub fn note(&self) -> Option<&Note> {
        if let Self::Noted(note) = self {
            Some(note)
        } else {
            None
        }
    }
}
