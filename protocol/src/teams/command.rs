//! Team commands: membership changes and members' actions.

use serde::{Deserialize, Serialize};

use crate::base::ids::{AgentId, EntryId, TaskId, VoteId};
use crate::base::json::Json;

/// The severity of an escalation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Nothing works.
    Critical,
    /// Something does not work.
    #[default]
    Error,
    /// Something may not work soon.
    Warning,
    /// Nothing is wrong.
    Info,
}

/// A command to a team. The caller generates any new ids that the command needs, so that the state
/// machine stays pure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TeamCommand {
    /// The owner adds a member.
    AddMember { by: AgentId, agent: AgentId },
    /// The owner removes a member, or a member leaves.
    RemoveMember { by: AgentId, agent: AgentId },
    /// A member's action.
    MemberAction {
        by: AgentId,
        /// The id for the resulting log entry.
        entry: EntryId,
        action: TeamAction,
    },
    /// Closes votes that are past their deadline.
    CloseExpiredVotes,
    /// Closes a vote without a winner, because the task that was waiting for the result has ended.
    WithdrawVote(VoteId),
    /// Stops waiting for the ballots of these members, because they are gone.
    ExcuseVoters { vote: VoteId, members: Vec<AgentId> },
    /// Stops waiting for the ballot of a member whose vote handler has failed.
    FailVoter { vote: VoteId, member: AgentId },
}

/// An action of a team member. Each action corresponds to an event that the member pushes on the
/// team's topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TeamAction {
    SendMessage(Json),
    OpenVote(VoteId, VoteRequest),
    CastBallot(VoteId, VoteChoice),
    AddKnowledge(KnowledgeRequest),
    /// Escalates an issue to the owner.
    Escalate(EscalationRequest),
    /// The owner resolves an escalation.
    Resolve(ResolutionRequest),
}

/// A vote to open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
pub struct VoteRequest {
    pub question: String,
    pub options: Vec<String>,
    /// Defaults to one day.
    pub period_s: Option<u32>,
    /// An idempotency key. If the same member repeats it, no second vote is opened.
    pub key: Option<String>,
    /// The task that waits for the vote's result. The caller must be working on that task. The task
    /// receives the result as the event `muster:deal:<vote id>`. If this field is set, the vote
    /// closes early when all members have voted, or when the task ends.
    pub waiting_task_id: Option<TaskId>,
    /// If ballots are missing that could have changed the result, the waiting task gets no winner,
    /// unless at least this many ballots were cast. Requires `waiting_task_id`.
    pub quorum: Option<u16>,
    /// Whether the vote may close without a ballot from the agent that opens it. The server sets
    /// this if that agent has no handler for votes.
    #[serde(skip)]
    pub opener_abstains: bool,
}

/// The option that a member votes for, given by its zero-based index or by its text.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum VoteChoice {
    Index(usize),
    Text(String),
    /// The member casts no ballot, and the vote does not wait for one. It is `null` in JSON.
    Abstention,
}

/// An addition to the team's shared knowledge.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct KnowledgeRequest {
    pub topic: String,
    pub content: Json,
}

/// The owner's decision on an escalation.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ResolutionRequest {
    pub escalation_id: EntryId,
    /// Any JSON.
    pub decision: Json,
}

/// An issue that a member cannot resolve.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct EscalationRequest {
    pub reason: String,
    #[serde(default)]
    pub severity: Severity,
    pub details: Option<Json>,
    /// An idempotency key. If the same member repeats the key within a day, no second escalation is
    /// created.
    pub key: Option<String>,
}
