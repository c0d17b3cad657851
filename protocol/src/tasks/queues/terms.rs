//! A task's queue options, and the queue history kept in its record.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{Lane, id_of};
use crate::agents::capability::normalized;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId, TeamId, UserId};
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::state::{Given, Policy};
use crate::tasks::lifecycle::waits::{Links, Waits};
use crate::tasks::metering::budget::Budget;
use crate::tasks::questions::Respondent;
use crate::tasks::schedules::schedule::ScheduledBy;
use crate::tasks::steps::versions::Recorded;
use crate::tasks::task::TaskRequest;

pub(crate) const DAY_MS: i64 = 86_400_000;
pub(super) const DELAY_MS: RangeInclusive<i64> = 0..=30 * DAY_MS;
pub(super) const LEASE_MS: RangeInclusive<i64> = 5_000..=3_600_000;
/// The longest that a task may have until its deadline.
pub const DEADLINE_MS_MAX: i64 = 365 * DAY_MS;
/// The time until the deadline of a task that names no provider, after its delay.
pub const DEADLINE_MS_DEFAULT: i64 = 7 * DAY_MS;
const AGENTS_MAX: usize = 100;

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
}

impl QueueAudience {
    /// The lane for this audience and a capability.
    #[must_use]
    pub fn lane(self, capability: &str) -> Lane {
        let of = |id: &[u8]| id_of(&[id, normalized(capability).as_bytes()]);
        match self {
            Self::Owner(user) => of(user.as_bytes()),
            Self::Team(team) => of(team.as_bytes()),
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
            Self::Provider(_) => "provider".into(),
        }
    }

    fn read(value: Option<&Json>, owner: Option<UserId>) -> Result<Self, Refusal> {
        let word = value.map_or_else(|| "owner".into(), word);
        match word.as_str() {
            "anybody" | "everybody" => Ok(Self::Anybody),
            "owner" => owner.map(Self::Owner).ok_or_else(|| {
                let message = "an agent without an owner names provider_agent_id, or an audience: \"anybody\" or a team's id";
                misfit(if value.is_some() { "audience" } else { "provider_agent_id" }, message)
            }),
            id => id.parse().map(Self::Team).map_err(|_| misfit("audience", "must be \"owner\", \"anybody\" or a team's id")),
        }
    }
}

/// Orders the tasks of one client among themselves.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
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
        self.agents.as_ref().is_none_or(|agents| agents.contains(&agent))
            && self.min_reputation.is_none_or(|least| reputation >= least)
    }
}

/// The queue history in a task's record, kept after the task ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRecord {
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
    /// Who has set the options in the task's input. Earlier releases did not note it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options_by: Option<Respondent>,
    /// Whether it is a turn whose message is for the worker alone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_instruction: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Box<ScheduledBy>>,
}

impl QueueRecord {
    fn new(terms: Terms, available_at: Timestamp) -> Box<Self> {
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
            options_by: None,
            is_instruction: false,
            schedule: None,
        })
    }

    /// The version that a worker needs to continue the task.
    #[must_use]
    pub fn version(&self) -> Option<u32> {
        self.recorded?.version
    }

    #[must_use]
    pub fn lane(&self, capability: &str) -> Lane {
        self.terms.audience.lane_of_version(capability, self.version())
    }

    /// The record for a task with a named provider and default options.
    #[must_use]
    pub fn named(provider: AgentId, created_at: Timestamp, deadline_at: Option<Timestamp>) -> Box<Self> {
        let policy =
            Policy { is_named: true, deadline_at, given: Some(Given::default()), ..Policy::default() };
        let (audience, priority) = (QueueAudience::Provider(provider), Priority::Normal);
        Self::new(
            Terms { audience, agents: None, min_reputation: None, priority, policy, budget: None },
            created_at,
        )
    }

    /// The record for a request; `None` if it names a provider and uses no queue option.
    pub fn requested(
        request: &TaskRequest,
        owner: Option<UserId>,
        now: Timestamp,
    ) -> Result<Option<Box<Self>>, Refusal> {
        let TaskRequest { delay_ms, deadline_ms, tries_max, lease_ms, quiet_ms, review_ms, .. } = *request;
        let is_named = request.provider_agent_id.is_some();
        let priority = match request.priority.as_ref().map(word).as_deref() {
            Some("urgent") => Priority::Urgent,
            Some("idle") => Priority::Idle,
            None | Some("normal") => Priority::Normal,
            // Clients that name a provider may use this field for their own purposes.
            Some(_) if is_named => Priority::Normal,
            Some(_) => return Err(misfit("priority", "must be \"urgent\", \"normal\" or \"idle\"")),
        };
        let numbers = [delay_ms, deadline_ms, tries_max, lease_ms, quiet_ms, review_ms];
        let budget = Budget::requested(request)?;
        if is_named && priority == Priority::Normal && budget.is_none() && numbers.iter().all(Option::is_none)
        {
            return Ok(None);
        }
        let delay_ms = within("delay_ms", delay_ms, DELAY_MS)?.unwrap_or(0);
        let deadline_ms = within("deadline_ms", deadline_ms, 1..=DEADLINE_MS_MAX)?;
        let usual = Policy::default();
        let policy = Policy {
            is_named,
            deadline_at: deadline_ms
                .or((!is_named).then_some(delay_ms + DEADLINE_MS_DEFAULT))
                .map(|ms| now.plus_ms(ms)),
            tries_max: within("tries_max", tries_max, 1..=20)?.map_or(usual.tries_max, |tries| tries as u32),
            lease_ms: within("lease_ms", lease_ms, LEASE_MS)?,
            quiet_ms: within("quiet_ms", quiet_ms, 10_000..=DAY_MS)?.unwrap_or(usual.quiet_ms),
            review_ms: within("review_ms", review_ms, DELAY_MS)?.unwrap_or(0),
            given: Some(Given { tries: tries_max.is_some(), deadline: deadline_ms.is_some() }),
        };
        let (audience, agents, min_reputation) = match request.provider_agent_id {
            Some(provider) => (QueueAudience::Provider(provider), None, None),
            None => (
                QueueAudience::read(request.audience.as_ref(), owner)?,
                request.agents.as_ref().map(read_agents).transpose()?,
                request.min_reputation,
            ),
        };
        if min_reputation.is_some_and(|least| !(0.0..=5.0).contains(&least)) {
            return Err(misfit("min_reputation", "must be a number from 0 to 5"));
        }
        Ok(Some(Self::new(
            Terms { audience, agents, min_reputation, priority, policy, budget },
            now.plus_ms(delay_ms),
        )))
    }

    /// The record for a retry of the task, with the same time to its deadline and no delay.
    #[must_use]
    pub fn for_retry(&self, task: TaskId, created_at: Timestamp, now: Timestamp) -> Box<Self> {
        let mut record = Self::new(self.terms.clone(), now);
        record.terms.policy.deadline_at =
            self.terms.policy.deadline_at.map(|at| now.plus_ms(at.ms_since(created_at)));
        record.retry_of = Some(task);
        record.links.has_message = self.links.has_message;
        record.options_by = self.options_by;
        record.is_instruction = self.is_instruction;
        record.schedule.clone_from(&self.schedule);
        record
    }
}

fn read_agents(value: &Json) -> Result<Vec<AgentId>, Refusal> {
    let agents = value.parse::<Vec<AgentId>>().ok().filter(|agents| (1..=AGENTS_MAX).contains(&agents.len()));
    agents.ok_or_else(|| misfit("agents", format!("must have 1 to {AGENTS_MAX} ids of agents")))
}

fn word(value: &Json) -> String {
    value.parse::<String>().unwrap_or_default().trim().to_lowercase()
}

pub(super) fn misfit(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

pub(super) fn within(
    field: &'static str,
    value: Option<i64>,
    range: RangeInclusive<i64>,
) -> Result<Option<i64>, Refusal> {
    if value.is_none_or(|number| range.contains(&number)) {
        return Ok(value);
    }
    Err(misfit(field, format!("must be a whole number from {} to {}", range.start(), range.end())))
}
