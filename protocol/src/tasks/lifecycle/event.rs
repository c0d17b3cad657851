//! The inputs (events) and outputs (effects) of a job's state machine.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::era::TaskLoss;
use super::processes::Keeper;
use super::suspects::WorkerLoad;
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::{DAY_MS, Timestamp};
use crate::step_records::writes::StepWrites;
use crate::streams::chunk::{NewCheckpoint, ServerPart};
use crate::tasks::cleanups::CleanupChange;
use crate::tasks::events::event::{AwaitedEvents, NewEvent};
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::record::budget::{BudgetIncreaseRequest, RuleIncreaseRequest};
use crate::tasks::record::prerequisite::Prerequisite;
use crate::tasks::record::private_error::PrivateError;
use crate::tasks::record::progress::Percent;
use crate::tasks::record::questions::{
    AnswerPermissions, AnsweredBy, AnswersRequest, Respondent, TaskAnswer, TaskQuestion,
};
use crate::tasks::record::queue_record::{Lane, SenderSettings};
use crate::tasks::record::task_hold::Divergence;
use crate::tasks::record::tool_lease::ToolRun;
use crate::tasks::record::warnings::{NewWarning, TaskWarning};
use crate::tasks::record::{TaskMessage, TaskOutcome};
use crate::tasks::refunds::{PaymentAction, Refund};

/// A worker's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerSocket {
    /// Identifies the node that serves the socket. The node sends heartbeats to the store under
    /// this id.
    #[serde(rename = "holder")]
    pub node_id: u64,
    /// The socket's id, which is unique in the cluster.
    pub id: u64,
}

/// The caller that claims or acts on a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerIdentity {
    pub agent: AgentId,
    /// The worker's socket, or `None` if it calls over REST or MCP.
    pub socket: Option<WorkerSocket>,
}

/// An action that a worker performs on a job that it has claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerAction {
    /// Extends the claim.
    Renew(ProgressReport),
    /// Moves the claim to the worker's new connection.
    Reattach,
    /// Writes output to the task's channel. If `resume` is set, the new output is appended to the
    /// output of earlier attempts. Otherwise, it replaces their output.
    Output { resume: bool },
    /// Returns the job to the queue.
    Release {
        /// How long this worker must wait before it may claim the job again.
        delay_ms: Option<i64>,
        message: Option<String>,
    },
    /// Completes the job with this result.
    Complete(Json),
    Fail {
        error: Json,
        /// Whether to retry the job.
        retry: Option<bool>,
        retry_in_ms: Option<i64>,
    },
    /// Fails the job permanently with this error, even if the job has tries left.
    GiveUp(Json),
    /// Reports that the worker's code does not match the task's step records.
    Diverge {
        /// The task's error, in case it cannot be held.
        error: Json,
        /// Whether the handler has only raised an error before reaching its records. That error may be
        /// transient, so the task uses its tries before it is held.
        retry: bool,
        retry_in_ms: Option<i64>,
        /// What the worker's side may read. The server adds this before the action is applied.
        divergence: Option<Box<Divergence>>,
        /// Whether the task's client has another owner than the worker. The server sets this too.
        is_from_seller: bool,
    },
    /// Reports that the worker passed the job to a host process, and then lost that host. The
    /// worker itself is still alive.
    HostLost(WorkerLoad),
    /// Renews or releases the claim, and also stores data or starts waiting for something.
    Wait(Box<WaitRequest>),
}

/// A worker's request to store data for its task, or to wait for something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitRequest {
    /// What to do with the claim, which is `Renew` or `Release`, or the failure that belongs to
    /// `private_error`.
    pub action: WorkerAction,
    pub questions: Vec<TaskQuestion>,
    /// The time until the questions expire.
    pub expires_ms: i64,
    /// The child tasks to wait for.
    pub children: Option<Vec<TaskId>>,
    pub sleep_ms: Option<i64>,
    pub events: AwaitedEvents,
    pub checkpoint: Option<NewCheckpoint>,
    pub steps: Option<Arc<StepWrites>>,
    /// How much more time the task needs. A default deadline is extended to allow for it.
    pub needs_ms: Option<i64>,
    /// A task can wait for several things at once, such as an answer and the end of a child. If
    /// this field is set, the task wakes as soon as any one of them happens. The list contains the
    /// ids of the questions that the worker believes are still unanswered.
    pub until_any: Option<Vec<String>>,
    /// Whether a steering message (an extra instruction from the client) also wakes the task. This
    /// applies only if `until_any` is set.
    pub wakes_on_steering: bool,
    /// Whether the worker's process keeps the parked task in its memory.
    pub is_kept: bool,
    /// The new total that the worker charges for a task that is paid by usage.
    pub charged: Option<Amount>,
    pub warnings: Vec<NewWarning>,
    /// The owner of the worker's agent. It is set only if the request has warnings or questions.
    pub worker_owner: Option<UserId>,
    /// The whole error of a seller whose `action` fails the task.
    pub private_error: Option<Box<PrivateError>>,
    pub cleanup: Option<Arc<CleanupChange>>,
}

impl WaitRequest {
    /// Creates a request that only performs `action`.
    #[must_use]
    pub const fn new(action: WorkerAction) -> Self {
        Self {
            action,
            questions: Vec::new(),
            expires_ms: 7 * DAY_MS,
            children: None,
            sleep_ms: None,
            events: AwaitedEvents::new(),
            checkpoint: None,
            steps: None,
            needs_ms: None,
            until_any: None,
            wakes_on_steering: false,
            is_kept: false,
            charged: None,
            warnings: Vec::new(),
            worker_owner: None,
            private_error: None,
            cleanup: None,
        }
    }
}

/// An internal notification to a task from a related task, the task's conversation or a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Marks the task as cancelled, with this error.
    Cancel(Json),
    /// Like `Cancel`, but sent because an ancestor has failed. The cancelled task still accepts
    /// external events, because a retry of the ancestor will continue this task.
    Orphan(Json),
    /// Like `Cancel`, but applies only if the task is held, or has open questions that the end user
    /// is all allowed to answer.
    CancelIfAskingOrHeld(Json),
    /// Cancels a conversation turn (a task that answers one message), because a new turn interrupts
    /// it. A turn ignores this signal if it is still waiting to start and was created by the
    /// application's backend or by another task. Otherwise, a turn such as a scheduled reminder
    /// would be lost.
    Interrupt(Json),
    /// The task was waiting for earlier tasks to end, and may now start. A turn waits for the
    /// earlier turns of its conversation, and a cleanup waits for the previous cleanup.
    PredecessorsEnded,
    /// Like `PredecessorsEnded`, but the task must first wait for this prerequisite.
    AwaitPrerequisite(Box<Prerequisite>),
    /// This child has ended. The flag says whether it completed successfully.
    ChildEnded(TaskId, bool),
    /// The client has sent a steering message, which another transaction has already stored.
    Steered,
    /// A descendant needs this many more milliseconds, so this task's deadline must be extended
    /// too.
    NeedsTime(i64),
    /// A descendant of this task will sleep for this many milliseconds. If this task's deadline
    /// would pass in the meantime, the deadline may have to be extended.
    DescendantSleeps(i64),
    /// Reports whether this descendant has open questions.
    DescendantAsks(TaskId, bool),
    /// Forwards a descendant's questions, and their expiry time, to the root task.
    Ask(Vec<TaskQuestion>, Timestamp),
    /// Copies an answer between a descendant task and its root task. Both tasks have a copy of the
    /// descendant's question, and either copy can be answered.
    Answer(Box<TaskAnswer>, AnsweredBy),
    /// This descendant has ended with open questions.
    WithdrawQuestions(TaskId),
    /// Starting the task would exceed the limit of the named rule. The task therefore moves to
    /// `lane`, a separate queue in which it waits until the rule allows it to start.
    BlockedByRule { lane: Lane, rule: String },
    /// The rules now allow the task to start, so it returns to its normal queue.
    AllowedByRules,
    /// The descendant `task` has stopped because a budget is used up. This signal goes to the task
    /// on which that budget was set.
    StoppedByBudget {
        task: TaskId,
        /// How many times the budget had been raised when the task stopped.
        grants: u32,
        request: Option<Box<BudgetIncreaseRequest>>,
    },
    /// The client has changed the task's budget to these totals.
    ChangeBudget(MeterAmounts),
    /// A descendant's price was refunded to the owner with this id. The refund lowers the amount
    /// spent, so an exhausted budget may have money left again.
    Refunded([u8; 16]),
    /// A spending limit that is set by a rule has been reached. This signal makes the task ask its
    /// client whether to raise the limit.
    AskToRaiseRule(RuleIncreaseRequest),
    /// The question about a rule's budget no longer needs an answer.
    ExpireRuleQuestion,
    /// The budget that stopped this task has changed.
    BudgetRaised,
    /// A child has started or written output, which this task relays to its own stream.
    RelayedChildActive,
    /// An external event with this name has been stored for the task.
    ExternalEventStored(String),
    /// The server has noticed something about this task while it was changing another record.
    Warn(Box<TaskWarning>),
    /// Like `Warn`, but the warning is stored even if the task has ended.
    WarnEvenIfEnded(Box<TaskWarning>),
}

impl WorkerAction {
    /// Makes a seller's failure also store the whole error for the seller's side.
    #[must_use]
    pub fn with_private_error(mut self, error: PrivateError) -> Self {
        if let Self::Diverge { is_from_seller, .. } = &mut self {
            *is_from_seller = true;
        }
        Self::Wait(Box::new(WaitRequest {
            worker_owner: error.seller.owner,
            private_error: Some(Box::new(error)),
            ..WaitRequest::new(self)
        }))
    }

    /// Returns whether this action completes or fails the job.
    #[must_use]
    pub fn reports_outcome(&self) -> bool {
        match self {
            Self::Wait(wait) => wait.action.reports_outcome(),
            _ => matches!(
                self,
                Self::Complete(_) | Self::Fail { .. } | Self::GiveUp(_) | Self::Diverge { .. }
            ),
        }
    }

    #[must_use]
    pub fn reports_divergence(&self) -> bool {
        match self {
            Self::Wait(wait) => wait.action.reports_divergence(),
            _ => matches!(self, Self::Diverge { .. }),
        }
    }

    /// Returns whether the worker no longer has the job after this action.
    #[must_use]
    pub fn ends_claim(&self) -> bool {
        match self {
            Self::Wait(wait) => wait.action.ends_claim(),
            Self::Release { .. }
            | Self::Complete(_)
            | Self::Fail { .. }
            | Self::GiveUp(_)
            | Self::Diverge { .. }
            | Self::HostLost(_) => true,
            Self::Renew(_) | Self::Reattach | Self::Output { .. } => false,
        }
    }

    /// Returns whether the worker's earlier output chunks must be stored before this action is
    /// applied.
    #[must_use]
    pub fn must_follow_stored_chunks(&self) -> bool {
        self.ends_claim()
            || matches!(
                self,
                Self::Wait(_)
                    | Self::Renew(ProgressReport {
                        input_needed: Some(true),
                        ..
                    })
            )
    }
}

/// A worker's progress report for the client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgressReport {
    pub percent: Option<Percent>,
    pub message: Option<String>,
    /// Whether the worker is waiting for the client's input.
    pub input_needed: Option<bool>,
}

/// An input to a job's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobEvent {
    /// Applies the timeouts that are due, and does nothing else.
    Tick,
    /// A worker claims the job. A worker without a socket may specify the length of its lease, in
    /// milliseconds.
    Claim(WorkerIdentity, Option<i64>),
    /// A worker performs an action on its claim, and may specify its attempt number.
    WorkerCall(WorkerIdentity, Option<u32>, WorkerAction),
    /// A node confirms that a socket is still open, and reports the socket's last activity on the
    /// job.
    SocketAlive(WorkerSocket, Timestamp),
    /// A socket closed. Its worker may reconnect before `until`.
    SocketLost {
        socket: u64,
        last_seen_at: Timestamp,
        until: Timestamp,
        load: WorkerLoad,
    },
    /// A node has stopped sending heartbeats, so all of its sockets are lost.
    NodeLost {
        node_id: u64,
        until: Timestamp,
        load: WorkerLoad,
    },
    /// This agent's output was rejected for this reason.
    OutputRejected(AgentId, String),
    /// The assignment for this attempt never reached its worker.
    Undelivered(u32),
    /// The worker reports that it has not begun the attempt that was assigned to this socket, and
    /// never will.
    NeverBegan {
        socket: u64,
        attempt: u32,
    },
    /// This agent is no longer allowed to run the job.
    Disqualify(AgentId),
    /// The store was restored from a backup at this time, and the task was open in that backup.
    Restored {
        at: Timestamp,
        /// Whether the task had been offered to its provider by another agent, and the provider had
        /// not accepted the offer yet.
        is_unaccepted_handoff: bool,
    },
    /// A database failover has lost one of the task's commits, or may have lost one. The report
    /// comes from a *witness*, which is a node or a worker that saw the commit.
    CommitLost(TaskLoss),
    /// The server has checked that the store still has everything that this attempt's worker has
    /// seen. `era` is the era of the check. Each database failover begins a new era.
    ClaimVerified {
        agent: AgentId,
        attempt: u32,
        era: u64,
    },
    /// Ends the task, whichever worker has claimed it.
    End {
        outcome: TaskOutcome,
        by: Option<AgentId>,
        /// If set, the event is rejected unless the task still has this provider.
        provider: Option<AgentId>,
    },
    /// The client assigns the task to another provider.
    Reassign {
        provider: AgentId,
        by: AgentId,
        /// Whether the client has asked to discard the task's progress.
        starts_over: bool,
        /// Whether the new provider is not known to ask for claims.
        may_run_unclaimed: bool,
    },
    /// A person lets the held task continue.
    ReleaseHold,
    /// The client has sent the input that the worker was waiting for.
    InputProvided,
    /// The client accepts the result.
    AcceptResult,
    /// A refund or a step of a dispute. The job applies this event itself, because the state
    /// machine does not know the task's payment.
    Payment(Box<PaymentAction>),
    /// The client answers questions.
    Answers(Box<AnswersRequest>, Respondent),
    /// The client's device with this id asks to run one of the task's client-side tools.
    LeaseTools(String, ToolRun),
    /// The client sends a text message to a turn, or to a task with open questions.
    Message(Box<TaskMessage>, AnswerPermissions, Box<SenderSettings>),
    /// The worker creates a child task, which is stored in the same transaction.
    AddChild {
        child: TaskId,
        by: AgentId,
        /// How long the child waits before it can be claimed.
        delay_ms: i64,
    },
    /// A client retries one of the task's children. The retry is stored in the same transaction.
    AddRetriedChild(TaskId),
    /// An external event, such as a webhook, arrives for the task. The state machine ignores this
    /// variant. The transaction stores the external event, and then sends
    /// [`Signal::ExternalEventStored`] to wake the task.
    ExternalEvent(Arc<NewEvent>),
    Signal(Signal),
}

impl JobEvent {
    /// Returns the id of the child task that this event adds, if any.
    #[must_use]
    pub const fn new_child(&self) -> Option<TaskId> {
        if let Self::AddChild { child, .. } | Self::AddRetriedChild(child) = self {
            Some(*child)
        } else {
            None
        }
    }

    /// Returns whether this event relies on an earlier check that the worker's chunks are stored.
    #[must_use]
    pub fn relies_on_stored_chunks(&self) -> bool {
        matches!(self, Self::WorkerCall(_, _, action) if action.must_follow_stored_chunks())
    }

    /// Returns the questions that this event asks.
    #[must_use]
    pub fn questions(&self) -> &[TaskQuestion] {
        if let Self::WorkerCall(_, _, WorkerAction::Wait(wait)) = self {
            &wait.questions
        } else {
            &[]
        }
    }

    /// Returns the external events that the worker asks to wait for, if any.
    #[must_use]
    pub fn awaited_events(&self) -> Option<&AwaitedEvents> {
        let Self::WorkerCall(_, _, WorkerAction::Wait(wait)) = self else {
            return None;
        };
        Some(&wait.events).filter(|events| !events.is_empty())
    }

    /// Returns the ids of the questions that this event asks or answers.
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

    /// Returns the size of the potentially large documents in this event.
    #[must_use]
    pub fn document_bytes(&self) -> usize {
        match self {
            Self::WorkerCall(
                _,
                _,
                WorkerAction::Complete(document)
                | WorkerAction::Fail {
                    error: document, ..
                }
                | WorkerAction::Diverge {
                    error: document, ..
                }
                | WorkerAction::GiveUp(document),
            ) => document.as_bytes().len(),
            Self::WorkerCall(_, _, WorkerAction::Wait(wait)) => {
                let inline_fields = (
                    &wait.questions,
                    &wait.checkpoint,
                    &wait.until_any,
                    &wait.events,
                    &wait.private_error,
                );
                let inline_bytes = Json::from_value(&inline_fields).as_bytes().len();
                let step_bytes = wait.steps.as_ref().map_or(0, |writes| writes.bytes());
                let cleanup_bytes = wait.cleanup.as_ref().map_or(0, |change| change.bytes());
                inline_bytes + step_bytes + cleanup_bytes
            }
            Self::Answers(request, _) => request.bytes(),
            _ => 0,
        }
    }

    /// Returns whether this event usually leaves the stored task unchanged. That is true of events
    /// that only keep a claim alive or only check timeouts. It is also true of `ExternalEvent`,
    /// whose data is stored in a separate table.
    #[must_use]
    pub fn is_housekeeping(&self) -> bool {
        match self {
            Self::Tick
            | Self::SocketAlive(..)
            | Self::SocketLost { .. }
            | Self::NodeLost { .. }
            | Self::OutputRejected(..)
            | Self::ClaimVerified { .. }
            | Self::ExternalEvent(_) => true,
            Self::WorkerCall(_, _, WorkerAction::Renew(report)) => {
                *report == ProgressReport::default()
            }
            _ => false,
        }
    }
}

text_forms! {
    /// Why a claim has ended without a result.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ClaimEndReason {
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
pub enum JobEffect {
    /// The task's delay or backoff is over, or the turns before it have ended.
    BecameAvailable,
    Claimed(AgentId),
    /// The server revoked a claim. Contains the claim's agent and attempt number, and the reason.
    /// This effect is emitted only for a worker without a socket. A worker with a socket is
    /// notified by the node that serves the socket.
    Revoked(AgentId, u32, ClaimEndReason),
    /// The process that keeps the parked task must drop the task, for this reason.
    KeeperDismissed(Keeper, ClaimEndReason),
    /// The task is now held.
    Held,
    HoldReleased,
    /// This agent lost or released the job. Muster counts these incidents, called strikes, for each
    /// agent.
    Strike(AgentId),
    /// The job is back in its queue. Contains the agent whose claim ended, the reason, the time
    /// from which the job can be claimed again, and an optional explanation.
    Requeued(AgentId, ClaimEndReason, Timestamp, Option<String>),
    Reassigned {
        provider: AgentId,
        /// Only the task knows this agent, so `Job::apply` fills it in. It is `NOBODY` if the task
        /// had no provider.
        former_provider: AgentId,
        by: AgentId,
        starts_over: bool,
    },
    /// The worker reported progress.
    Reported(ProgressReport),
    /// The output on the task's channel restarted.
    OutputRestarted,
    /// The task has ended. Includes the agent that ended it, if any.
    Ended(TaskOutcome, Option<AgentId>),
    /// The task has run out of tries or time.
    DeadLetter,
    /// Pay the worker or refund the client.
    Settle,
    /// Pay the worker the difference between this total and what it has already been paid.
    Charge(Amount),
    /// Return this money to the client.
    Refunded(Box<Refund>),
    DisputeOpened,
    DisputeClosed,
    /// The task or a descendant has asked these questions, which expire at this time.
    Asked(Vec<TaskQuestion>, Timestamp),
    /// The task has asked a question with `to: "provider"`.
    AskedProvider,
    Answered {
        answer: Box<TaskAnswer>,
        by: AnsweredBy,
        descendant: Option<TaskId>,
        /// When the answer was given, or when its question expired.
        at: Timestamp,
    },
    /// The task has ended with open questions of its own.
    QuestionsWithdrawn,
    /// The question with this id has expired, and no longer accepts an answer. The task does not
    /// fail yet, because its handler might not need the answer when the handler runs again.
    QuestionExpired(String),
    /// This agent's claim has ended, and the task waits without a worker.
    Parked(AgentId),
    /// A parked task is back in its queue.
    Woken,
    /// The task cannot start yet, because it would exceed the limit of the rule with this name.
    BlockedByRule(String),
    /// A task that has waited for a rule is back in its queue.
    AllowedByRules,
    /// The task's budget is spent, and has stopped the first task.
    BudgetWaitBegan,
    /// These tasks had stopped because this task's budget was spent. They may now continue.
    Resumed(Vec<TaskId>),
    /// The task gets this warning. The job drops the effect if the warning is a repeat.
    Warned(Box<TaskWarning>),
    /// Add this entry to the task's output stream.
    Part(ServerPart),
    /// Store this answer to a question with `to: "provider"`, but keep it out of the stream. These
    /// answers are numbered separately.
    ProviderAnswer(ServerPart),
    /// Keep this error in the queue record.
    PrivateError(Box<PrivateError>),
    Checkpoint(NewCheckpoint),
    /// Store the step records and log lines that this agent has written.
    Steps(AgentId, Arc<StepWrites>),
    /// Store this change to the task's cleanups.
    Cleanup(Arc<CleanupChange>),
    /// The task needs this many more milliseconds, so its ancestors' deadlines must be extended
    /// too.
    NeedsTime(i64),
    /// The task will sleep for this many milliseconds. Its ancestors are told, so that their
    /// deadlines do not pass in the meantime.
    Sleeps(i64),
    /// Store the client's message.
    MessageReceived(Box<TaskMessage>),
    /// Replace the turn's options.
    ReplaceOptions {
        options: Json,
        by: Respondent,
        is_forwarded: bool,
    },
}

impl JobEffect {
    #[must_use]
    pub fn task_message(&self) -> Option<&TaskMessage> {
        if let Self::MessageReceived(note) = self {
            Some(note)
        } else {
            None
        }
    }
}
