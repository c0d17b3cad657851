//! Matches workers to the tasks they may claim.

use std::collections::HashSet;

use crate::agents::agent::{Agent, AgentStatus};
use crate::agents::audience::Viewer;
use crate::agents::capability::has;
use crate::agents::handlers::canonical_name;
use crate::base::amount::Amount;
use crate::base::backoff::Backoff;
use crate::base::ids::{AgentId, TeamId};
use crate::base::time::Timestamp;
use crate::tasks::record::Task;
use crate::tasks::record::terms::{Lane, QueueAudience};
use crate::tasks::steps::versions::RecordReader;

const STRIKES_MAX: u32 = 5;
const BARRED: Backoff = Backoff {
    first_ms: 60_000,
    max_ms: 3_600_000,
};

/// An agent and the facts that determine which tasks it may claim.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub agent: Agent,
    /// Only teams whose channel the agent has joined, because teams add members without their
    /// consent.
    pub teams: Vec<TeamId>,
    /// The agents that the worker's agent blocks or is blocked by.
    pub blocked: HashSet<AgentId>,
    /// Whether the agent is temporarily barred from `anybody` tasks after losing or releasing too
    /// many.
    pub is_barred: bool,
}

/// A worker's filter on the tasks it is eligible for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkFilter {
    /// Limits the worker to these of its agent's capabilities.
    pub capabilities: Option<Vec<String>>,
    /// Does not apply to cleanups, or to tasks that name this provider.
    pub min_price: Option<Amount>,
    /// Set if the worker reads step records.
    pub records: Option<RecordReader>,
    /// The name of the worker's process.
    pub name: Option<String>,
    /// How long the work that this worker has begun waits for it.
    pub sticky_ms: Option<i64>,
}

impl WorkFilter {
    /// The versions whose tasks the worker continues.
    pub fn versions(&self) -> impl Iterator<Item = u32> + Clone {
        self.records.iter().flat_map(RecordReader::versions)
    }

    #[must_use]
    pub fn may_continue(&self, task: &Task) -> bool {
        let recorded = task.queue.as_ref().and_then(|record| record.recorded);
        recorded.is_none_or(|task| {
            self.records
                .as_ref()
                .is_some_and(|reader| reader.may_continue(task))
        })
    }

    fn cover(&self, capability: &str) -> bool {
        self.capabilities
            .as_ref()
            .is_none_or(|wanted| has(wanted, capability))
    }
}

impl Candidate {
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
            .filter(|capability| filter.cover(capability))
    }

    /// The trigger handlers that a worker serves. It has to name them.
    pub fn triggers<'a>(&'a self, filter: &'a WorkFilter) -> impl Iterator<Item = &'a String> {
        filter
            .capabilities
            .iter()
            .flatten()
            .filter(|name| self.agent.handlers.has_trigger(name))
    }

    /// Whether a worker takes the tasks that name its agent. Anybody can give those the name of a
    /// trigger handler, so the workers of such handlers take none.
    #[must_use]
    pub fn takes_named(&self, filter: &WorkFilter) -> bool {
        self.triggers(filter).next().is_none()
    }

    /// The lanes that may hold tasks for this agent, other than those that name a provider.
    #[must_use]
    pub fn lanes(&self, filter: &WorkFilter) -> Vec<Lane> {
        let mut lanes = Vec::new();
        for version in filter.versions().map(Some).chain([None]) {
            for capability in self.capabilities(filter) {
                lanes.extend(
                    self.audiences()
                        .map(|audience| audience.lane_of_version(capability, version)),
                );
            }

            let own = QueueAudience::Handler(self.agent.id);
            lanes.extend(
                self.triggers(filter)
                    .map(|name| own.lane_of_version(&canonical_name(name), version)),
            );
        }

        lanes
    }

    /// Whether the agent may keep a claimed task of this capability. An inactive agent may, but
    /// cannot claim new ones.
    #[must_use]
    pub fn may_keep(&self, capability: &str) -> bool {
        self.agent.status.may_connect()
            && (has(&self.agent.capabilities, capability)
                || self.agent.handlers.has_trigger(capability))
    }

    /// Whether the agent is eligible for a task and its filter matches.
    #[must_use]
    pub fn may_claim(&self, task: &Task, filter: &WorkFilter, require_base_price: bool) -> bool {
        let Some(terms) = task.queue.as_ref().map(|record| &record.terms) else {
            return false;
        };

        let agent = &self.agent;
        if !filter.may_continue(task) {
            return false;
        }

        if terms.policy.is_named {
            return agent.id == task.provider
                && agent.status.may_connect()
                && filter.cover(&task.capability);
        }

        if let QueueAudience::Handler(recipient) = terms.audience {
            let is_served = self
                .triggers(filter)
                .any(|name| canonical_name(name) == task.capability);
            return agent.id == recipient && agent.status.may_connect() && is_served;
        }

        // A handler's raised price does not apply to work that the agent has begun. A required base
        // price always applies.
        let keeps_its_price = task
            .queue
            .as_ref()
            .is_some_and(|record| record.workers.contains(&agent.id))
            && agent.handlers.terms(&task.capability).price.is_some();

        let client = Viewer {
            agent: Some(task.client),
            owner: task.client_owner,
        };
        (agent.id != task.client || task.admits_own_client())
            && agent.status == AgentStatus::Active
            && has(&agent.capabilities, &task.capability)
            && self.audiences().any(|audience| audience == terms.audience)
            && (terms.audience != QueueAudience::Anybody
                || !self.is_barred && agent.is_visible_to(&client))
            && terms.admit(agent.id, agent.reputation())
            && !self.blocked.contains(&task.client)
            && agent.takes_work_from.admits(agent.id, agent.owner, &client)
            && (keeps_its_price
                || task.cleanup().is_some()
                || task.pays_enough(agent, require_base_price))
            && filter
                .min_price
                .filter(|_| task.cleanup().is_none())
                .is_none_or(|least| task.fixed_price().unwrap_or_default() >= least)
    }
}

/// Until when an agent is barred from `anybody` tasks after losing or releasing so many in a row.
#[must_use]
pub fn barred_until(in_a_row: u32, now: Timestamp) -> Option<Timestamp> {
    let doublings = (in_a_row / STRIKES_MAX)
        .checked_sub(1)
        .filter(|_| in_a_row.is_multiple_of(STRIKES_MAX))?;
    Some(now.plus_ms(BARRED.delay_ms(doublings).cast_signed()))
}
