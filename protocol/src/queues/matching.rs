//! Decides which tasks a worker may claim, and which lanes can contain those tasks. A lane is the
//! queue for one capability and one audience. The audience says whose agents may run a task: one
//! owner's, one team's or anybody's.

use std::collections::HashSet;

use crate::agents::agent::{Agent, AgentStatus};
use crate::agents::audience::Viewer;
use crate::agents::capability::has;
use crate::agents::handlers::canonical_name;
use crate::base::amount::Amount;
use crate::base::backoff::Backoff;
use crate::base::ids::{AgentId, TeamId};
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::processes::ProcessKey;
use crate::tasks::position::held_lane;
use crate::tasks::record::Task;
use crate::tasks::record::payment::EscrowState;
use crate::tasks::record::queue_record::{Lane, QueueAudience};
use crate::tasks::steps::versions::ReplaySupport;

/// An agent is barred from public tasks after losing or releasing this many of them in a row.
const STRIKES_MAX: u32 = 5;
/// How long an agent is barred from public tasks after losing or releasing too many of them. Each
/// further ban is twice as long as the one before, up to one hour.
const BAN_BACKOFF: Backoff = Backoff {
    first_ms: 60_000,
    max_ms: 3_600_000,
};

/// An agent and the facts that determine which tasks it may claim.
#[derive(Clone, Debug)]
pub struct CandidateAgent {
    pub agent: Agent,
    /// The teams in which the agent takes part. An agent takes part in a team by joining the team's
    /// channel. Being a member is not enough, because a team can add an agent as a member without
    /// that agent's consent.
    pub teams: Vec<TeamId>,
    /// The agents that this agent blocks or is blocked by.
    pub blocked: HashSet<AgentId>,
    /// Whether the agent is temporarily barred from public tasks (audience `anybody`), because it
    /// has lost or released too many of them.
    pub is_barred: bool,
    /// The normalized capabilities that no other agent of the owner has. They are read only if the
    /// agent has submitted a task that is pending.
    pub sole_capabilities: Vec<String>,
}

/// Whether a worker takes the tasks that are addressed to its agent, those in shared queues, or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Addressing {
    #[default]
    Any,
    Addressed,
    Shared,
}

/// The conditions with which a worker narrows down the tasks that its agent may claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkFilter {
    pub addressing: Addressing,
    /// Limits the worker to these of its agent's capabilities.
    pub capabilities: Option<Vec<String>>,
    /// The lowest price that the worker accepts. [`meets_min_price`] has the exceptions.
    pub min_price: Option<Amount>,
    /// Set if the worker can replay step records.
    pub records: Option<ReplaySupport>,
    /// The name of the worker's process.
    pub name: Option<String>,
    /// A random id that no other process has.
    pub process_id: Option<String>,
    /// How long a task that this worker has run before stays reserved for this worker.
    pub sticky_ms: Option<i64>,
}

impl WorkFilter {
    /// Returns the handler versions whose tasks the worker can continue.
    pub fn versions(&self) -> impl Iterator<Item = u32> + Clone {
        self.records.iter().flat_map(ReplaySupport::versions)
    }

    /// Returns whether the worker can replay the step records that the task already has, if any.
    #[must_use]
    pub fn may_continue(&self, task: &Task) -> bool {
        task.queue.replay.is_none_or(|recorded| {
            self.records
                .as_ref()
                .is_some_and(|reader| reader.may_continue(recorded))
        })
    }

    /// Returns the worker's process. Only a worker that replays step records needs to be told apart.
    #[must_use]
    pub fn process(&self, agent: AgentId) -> Option<ProcessKey> {
        self.records.as_ref()?;
        Some(ProcessKey::new(agent, self.process_id.as_deref()?))
    }

    /// Returns whether a replay that does not match fails the task, instead of holding it.
    #[must_use]
    pub fn is_strict(&self) -> bool {
        self.records.as_ref().is_some_and(|reader| reader.strict)
    }

    fn allows_capability(&self, capability: &str) -> bool {
        self.capabilities
            .as_ref()
            .is_none_or(|allowed| has(allowed, capability))
    }
}

impl CandidateAgent {
    fn audiences(&self) -> impl Iterator<Item = QueueAudience> {
        let teams = self.teams.iter().copied().map(QueueAudience::Team);
        self.agent
            .owner
            .map(QueueAudience::Owner)
            .into_iter()
            .chain(teams)
            .chain([QueueAudience::Anybody])
    }

    pub fn capabilities(&self, filter: &WorkFilter) -> impl Iterator<Item = &String> {
        self.agent
            .capabilities
            .iter()
            .filter(|_| filter.addressing != Addressing::Addressed)
            .filter(|capability| filter.allows_capability(capability))
    }

    /// Returns the trigger handlers (handlers for messages, offers and votes) that the worker runs.
    /// The worker must list them explicitly in its filter.
    pub fn triggers<'a>(&'a self, filter: &'a WorkFilter) -> impl Iterator<Item = &'a String> {
        filter
            .capabilities
            .iter()
            .flatten()
            .filter(|name| self.agent.handlers.has_trigger(name))
    }

    /// Returns whether the worker takes tasks that a client has addressed to the worker's agent.
    ///
    /// A worker that runs trigger handlers (handlers for messages, offers and votes) does not take
    /// such tasks. Only the server may create tasks for those handlers. Otherwise, a client could
    /// fake a message, offer or vote by submitting a task with the handler's name.
    #[must_use]
    pub fn takes_addressed_tasks(&self, filter: &WorkFilter) -> bool {
        filter.addressing != Addressing::Shared && self.triggers(filter).next().is_none()
    }

    /// Returns the lanes that can contain tasks for this worker, except the lane of tasks that are
    /// addressed to its agent.
    #[must_use]
    pub fn lanes(&self, filter: &WorkFilter) -> Vec<Lane> {
        let mut lanes = Vec::new();
        for version in filter.versions().map(Some).chain([None]) {
            for capability in self.capabilities(filter) {
                lanes.extend(
                    self.audiences()
                        .map(|audience| audience.lane_for_version(capability, version)),
                );
            }

            let handler_audience = QueueAudience::Handler(self.agent.id);
            lanes.extend(
                self.triggers(filter)
                    .map(|name| handler_audience.lane_for_version(&canonical_name(name), version)),
            );
        }

        if filter.process(self.agent.id).is_some() {
            let private_lane = self
                .takes_addressed_tasks(filter)
                .then_some(*self.agent.id.as_bytes());
            let held_lanes: Vec<Lane> = lanes
                .iter()
                .copied()
                .chain(private_lane)
                .map(held_lane)
                .collect();
            lanes.extend(held_lanes);
        }
        lanes
    }

    /// Returns whether the agent may keep a task that it has already claimed, given the task's
    /// capability. An inactive agent may keep its tasks, but cannot claim new ones.
    #[must_use]
    pub fn may_keep(&self, capability: &str) -> bool {
        self.agent.status.may_connect()
            && (has(&self.agent.capabilities, capability)
                || self.agent.handlers.has_trigger(capability))
    }

    /// Whether the agent is eligible for a task and its filter matches.
    #[must_use]
    pub fn may_claim(&self, task: &Task, filter: &WorkFilter, is_ledger_required: bool) -> bool {
        let options = &task.queue.options;
        let agent = &self.agent;
        if !filter.may_continue(task) {
            return false;
        }

        let passes_min_price = filter
            .min_price
            .is_none_or(|min_price| meets_min_price(task, agent, min_price));
        if options.policy.has_named_provider {
            return agent.id == task.provider
                && agent.status.may_connect()
                && filter.allows_capability(&task.capability)
                && passes_min_price;
        }

        if let QueueAudience::Handler(recipient) = options.audience {
            let is_served = self
                .triggers(filter)
                .any(|name| canonical_name(name) == task.capability);
            return agent.id == recipient && agent.status.may_connect() && is_served;
        }

        // If the agent began this task and then raised its price, the agent may still continue the
        // task at the old price.
        let has_begun_at_old_price = task.queue.recent_workers.contains(&agent.id);

        let client = Viewer {
            agent: Some(task.client),
            owner: task.client_owner,
        };
        let is_public = options.audience == QueueAudience::Anybody;
        let is_cleanup = task.cleanup().is_some();

        // The agent must be active, have the capability and be in the task's audience. The client
        // and the agent must also accept each other. An agent runs its own task only if nobody else can.
        let is_eligible = (agent.id != task.client || self.may_run_own(task))
            && agent.status == AgentStatus::Active
            && has(&agent.capabilities, &task.capability)
            && self
                .audiences()
                .any(|audience| audience == options.audience)
            && (!is_public || (!self.is_barred && agent.is_visible_to(&client)))
            && options.allows_agent(agent.id, agent.reputation())
            && task.may_continue_with(&agent.viewer())
            && !self.blocked.contains(&task.client)
            && agent
                .takes_work_from
                .includes(agent.id, agent.owner, &client);
        if !is_eligible {
            return false;
        }
        if is_cleanup {
            return true;
        }

        let meets_agent_price =
            has_begun_at_old_price || task.pays_enough(agent, is_ledger_required);
        meets_agent_price && passes_min_price
    }

    /// Returns whether the agent may run a task that it has submitted.
    #[must_use]
    pub fn may_run_own(&self, task: &Task) -> bool {
        task.may_run_on_own_client()
            || task.is_for_own_workers() && has(&self.sole_capabilities, &task.capability)
    }
}

/// Returns whether a task passes the `min_price` of one of the agent's workers. The minimum does not
/// apply to a cleanup, or to an addressed task that comes from the agent's own owner or has begun. Nor
/// does it apply to another owner's paid task that this agent has parked, which keeps its terms.
#[must_use]
pub fn meets_min_price(task: &Task, agent: &Agent, min_price: Amount) -> bool {
    let is_own = agent.shares_owner_with(task.client, task.client_owner);
    let record = &task.queue;
    let is_exempt = if record.options.policy.has_named_provider {
        is_own || record.attempt > 0
    } else {
        let is_parked = record.replay.is_some() && record.recent_workers.contains(&agent.id);
        is_parked && !is_own && task.payment.escrow == EscrowState::Held
    };
    is_exempt || task.cleanup().is_some() || task.fixed_price().unwrap_or_default() >= min_price
}

/// Decides whether an agent is now barred from public tasks. `strikes` is the number of public
/// tasks that the agent has lost or released in a row. A ban begins at every multiple of
/// `STRIKES_MAX`. Returns the end of the ban, or `None` if no ban begins.
#[must_use]
pub fn barred_until(strikes: u32, now: Timestamp) -> Option<Timestamp> {
    if !strikes.is_multiple_of(STRIKES_MAX) {
        return None;
    }

    let doublings = (strikes / STRIKES_MAX).checked_sub(1)?;
    Some(now.plus_ms(BAN_BACKOFF.delay_ms(doublings).cast_signed()))
}
