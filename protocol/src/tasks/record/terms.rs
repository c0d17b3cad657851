//! A task's queue options, and the queue history kept in its record.

use serde::{Deserialize, Serialize};

use super::budget::Budget;
use super::charges::Charges;
use super::cleanup::CleanupOf;
use super::last_worker::LastWorker;
use super::links::Links;
use super::policy::{Given, Policy};
use super::post_chain::PostChain;
use super::questions::Respondent;
use super::tags::Tags;
use super::trigger::Trigger;
use super::waits::Waits;
use crate::agents::capability::normalized;
use crate::base::idempotency::id_of;
use crate::base::ids::{AgentId, AgreementId, TaskId, TeamId, UserId};
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;

/// What an end user's token and app give each of that user's turns. For a backend, all fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SenderTerms {
    pub tags: Option<Tags>,
    pub claims: Option<Json>,
    pub budget: Option<Budget>,
}

/// The agents that may take a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueAudience {
    /// The agents of a user.
    Owner(UserId),
    /// The members of a team who have joined its channel.
    Team(TeamId),
    Anybody,
    /// The processes of the agent that the task names.
    Provider(AgentId),
    /// The processes of an agent that serve one of its trigger handlers.
    Handler(AgentId),
}

impl QueueAudience {
    /// The lane for this audience and a capability.
    #[must_use]
    pub fn lane(self, capability: &str) -> Lane {
        let of = |id: &[u8]| id_of(&[id, normalized(capability).as_bytes()]);
        match self {
            Self::Owner(user) => of(user.as_bytes()),
            Self::Team(team) => of(team.as_bytes()),
            Self::Handler(agent) => of(agent.as_bytes()),
            Self::Anybody => of(&[]),
            Self::Provider(agent) => *agent.as_bytes(),
        }
    }

    /// The lane of the tasks that need a version. They wait apart, so that a version without workers blocks no other.
    #[must_use]
    pub fn lane_of_version(self, capability: &str, version: Option<u32>) -> Lane {
        let lane = self.lane(capability);
        match (self, version) {
            (Self::Provider(_), _) | (_, None) => lane,
            (_, Some(version)) => id_of(&[&lane, &version.to_be_bytes()]),
        }
    }

    /// The audience as clients see it in `audience`.
    #[must_use]
    pub fn shown(self) -> String {
        match self {
            Self::Owner(_) => "owner".into(),
            Self::Team(team) => team.to_string(),
            Self::Anybody => "anybody".into(),
            Self::Provider(_) | Self::Handler(_) => "provider".into(),
        }
    }
}

/// The priority of a task relative to the same client's other tasks.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
#[schema(as = TaskPriority)]
pub enum Priority {
    /// Before the others.
    Urgent,
    /// In the order in which they came.
    #[default]
    Normal,
    /// After the others.
    Idle,
}

/// A task's queue options.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Terms {
    /// The agents that may take the task.
    #[serde(rename = "circle")]
    pub audience: QueueAudience,
    /// Restricts the audience to these agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agents: Option<Vec<AgentId>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_reputation: Option<f64>,
    /// Relative to the same client's other tasks.
    pub priority: Priority,
    #[serde(rename = "rules")]
    pub policy: Policy,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget: Option<Budget>,
}

// No JSON number is NaN.
impl Eq for Terms {}

impl Terms {
    /// Whether an agent in the audience passes the allowlist and the minimum reputation.
    #[must_use]
    pub fn admit(&self, agent: AgentId, reputation: f64) -> bool {
        self.agents
            .as_ref()
            .is_none_or(|agents| agents.contains(&agent))
            && self.min_reputation.is_none_or(|least| reputation >= least)
    }
}

/// The queue history in a task's record, kept after the task ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRecord {
    /// Set on a cleanup task. The store's query for a bulk cancellation expects this to be the first field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleanup_of: Option<Box<CleanupOf>>,
    pub terms: Terms,
    /// The newest claim; 0 before the first.
    pub attempt: u32,
    /// Attempts that failed or were lost.
    pub tries: u32,
    /// When the task becomes, or last became, claimable.
    pub available_at: Timestamp,
    /// The most recent agents to hold the task. Unlike other agents, they may learn its outcome.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<AgentId>,
    /// The task of which it is a copy. The store's query for a worker's retries looks for this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_of: Option<TaskId>,
    /// Whether the task is waiting for the client's input.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub input_needed: bool,
    /// Whether the task ran out of tries or time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dead_letter: bool,
    /// The last attempt that restarted the output on the task's channel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_restart: Option<u32>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: Links,
    #[serde(default, skip_serializing_if = "is_default")]
    pub waits: Waits,
    /// Set once an attempt with step records has ended, and on a retry that takes records over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recorded: Option<Recorded>,
    /// The tasks that it continues without a `from`, newest first. Their children are its own, even those that no record names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub continues: Vec<TaskId>,
    /// The tasks that it continues across a retry with `from`, newest first. They are older than all of `continues`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub continues_in_part: Vec<TaskId>,
    /// The tasks from before a retry that started anew. Only their steering messages still count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<TaskId>,
    /// Who has set the options in the task's input. Earlier releases did not note it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options_by: Option<Respondent>,
    /// Whether it is a turn whose message is for the worker alone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_instruction: bool,
    /// Whether all options in the task's input came with requests that a backend forwarded from an end user's page.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_forwarded_options: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Box<ScheduledBy>>,
    /// Set on a turn that follows from a task with a budget through one or more posts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post_chain: Option<Box<PostChain>>,
    /// Whether its content was erased with its conversation. The store's query for tasks to retry looks for this name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_erased: bool,
    /// Whether steering messages have become this turn. The store's query for a failed turn's followers looks for this name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_follow_up: bool,
    /// Of a turn that an end user has derived from another: those of its tags that the backend has set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_tags: Option<Tags>,
    /// The tags and budget of whoever has last steered this turn. A retry needs them for the messages that it takes over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steering_limits: Option<Box<SenderTerms>>,
    /// The agreement that has set its provider and price.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreement: Option<AgreementId>,
    /// Set if the task came with a handoff.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handoff: Option<HandoffStage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trigger: Option<Trigger>,
    /// Set if the task's price is a maximum, of which it pays what its worker charges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub charges: Option<Charges>,
    /// Whether each claim of this child wakes its parent.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wakes_parent: bool,
    /// Whether the store may have deferred cleanups for this task. The end of any other task does not look for them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_cleanups: bool,
    /// Read this through [`Self::last_worker`], because a claim without a name does not replace it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_worker: Option<Box<LastWorker>>,
    /// When the store was last restored while the task was open. Its stream has given out seqs again since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<Timestamp>,
}

/// Whether the task of a handoff may be assigned to its recipient's pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandoffStage {
    Offered,
    /// The recipient has accepted the handoff, or has begun the task.
    Accepted,
}

impl QueueRecord {
    pub(super) fn new(terms: Terms, available_at: Timestamp) -> Box<Self> {
        Box::new(Self {
            terms,
            attempt: 0,
            tries: 0,
            available_at,
            workers: Vec::new(),
            retry_of: None,
            input_needed: false,
            is_dead_letter: false,
            output_restart: None,
            links: Links::default(),
            waits: Waits::default(),
            recorded: None,
            continues: Vec::new(),
            continues_in_part: Vec::new(),
            options_by: None,
            is_instruction: false,
            has_forwarded_options: false,
            schedule: None,
            post_chain: None,
            is_erased: false,
            is_follow_up: false,
            backend_tags: None,
            steering_limits: None,
            replaces: Vec::new(),
            agreement: None,
            handoff: None,
            trigger: None,
            charges: None,
            wakes_parent: false,
            cleanup_of: None,
            has_cleanups: false,
            named_worker: None,
            restored_at: None,
        })
    }

    /// The worker of the newest attempt, if it has a name. Before the first attempt, this is the inherited worker.
    #[must_use]
    pub fn last_worker(&self) -> Option<&LastWorker> {
        self.named_worker
            .as_deref()
            .filter(|worker| worker.attempt == self.attempt)
    }

    /// Notes who has set the options of a new task.
    pub const fn set_options_source(&mut self, by: Option<Respondent>, is_forwarded: bool) {
        self.options_by = by;
        self.has_forwarded_options = is_forwarded;
    }

    /// A forwarded request replaces only its own protocol's options, so it must not make the backend's others visible.
    pub(crate) fn note_new_options(&mut self, by: Respondent, is_forwarded: bool) {
        let were_visible =
            self.has_forwarded_options || self.options_by == Some(Respondent::Client);
        self.has_forwarded_options = is_forwarded && were_visible;
        self.options_by = Some(if is_forwarded { Respondent::Owner } else { by });
    }

    /// The version that a worker needs to continue the task.
    #[must_use]
    pub fn version(&self) -> Option<u32> {
        self.recorded?.version
    }

    #[must_use]
    pub fn lane(&self, capability: &str) -> Lane {
        self.terms
            .audience
            .lane_of_version(capability, self.version())
    }

    /// The record for a task with a named provider and default options.
    #[must_use]
    pub fn named(
        provider: AgentId,
        created_at: Timestamp,
        deadline_at: Option<Timestamp>,
    ) -> Box<Self> {
        let policy = Policy {
            is_named: true,
            deadline_at,
            given: Some(Given::default()),
            ..Policy::default()
        };

        let audience = QueueAudience::Provider(provider);
        let priority = Priority::Normal;
        Self::new(
            Terms {
                audience,
                agents: None,
                min_reputation: None,
                priority,
                policy,
                budget: None,
            },
            created_at,
        )
    }
}

/// A lane id. Tasks that name a provider use the provider's id.
pub type Lane = [u8; 16];

/// The schedule that has started a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ScheduledBy {
    pub name: String,
    /// The time at which the run was due.
    pub due_at: Timestamp,
}

/// What a task with records asks of its next worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    /// The highest version among the workers that have written records.
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: Option<u32>,
}
