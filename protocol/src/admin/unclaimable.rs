//! Explains why no connected worker may claim a task.
//!
//! The explanation depends on who is connected at the moment. It is therefore computed when somebody
//! reads the task, and is never stored. If some worker might claim the task, or the facts are
//! incomplete, there is no explanation.
//!
//! A task's *audience* is the set of agents to which the task is open. An agent's *pool* is the set
//! of its connected workers for one capability.

use super::live::WorkerPoolRow;
use crate::base::time::Timestamp;
use crate::queues::matching::{CandidateAgent, WorkFilter, meets_min_price};
use crate::tasks::record::claim_kind::ClaimKind;
use crate::tasks::record::queue_record::QueueRecord;
use crate::tasks::record::warnings::WarningView;
use crate::tasks::record::{Task, TaskStatus};
use crate::tasks::steps::versions::ReplaySupport;

/// Most tasks are claimed sooner than this, so reading them needs no explanation.
const USUAL_WAIT_MS: i64 = 1_000;
/// A provider that asks for no claims may work without a connection, so its absence is reported later.
const USUAL_OFFLINE_WAIT_MS: i64 = 30_000;

/// What is known about an online agent's workers for one capability.
#[derive(Clone, Debug)]
pub enum AgentWorkers {
    /// The agent polls or claims tasks one at a time, or a node has not reported its workers.
    Unknown,
    /// All of the agent's workers serve other capabilities.
    Absent,
    Pool(WorkerPoolRow),
}

/// The online agents that have one capability and are visible to one client. An agent whose worker
/// polls over HTTP counts as online while that worker is running a task.
#[derive(Clone, Debug, Default)]
pub struct OnlineAgents {
    pub in_audience: Vec<(CandidateAgent, AgentWorkers)>,
    /// Whether the audience has too many online agents to examine them all.
    pub is_truncated: bool,
    pub has_agents_outside_audience: bool,
}

/// Why a task is not claimed. A later variant is closer to a claim, and so more useful to report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimObstacle {
    /// The task is addressed to one agent, which is not connected.
    ProviderOffline,
    /// The task is addressed to one agent, whose connected workers all serve other capabilities.
    ProviderLacksWorker,
    /// The task is addressed to another owner's agent, which does not list the capability.
    ProviderLacksCapability,
    NoWorker,
    OtherOwner,
    /// Another owner's worker has saved progress in the task.
    BegunElsewhere,
    NotAllowed,
    Price,
    Version,
}

/// Returns the queue record of a task that has been free to claim for longer than is usual.
#[must_use]
pub fn record_if_overdue(task: &Task, now: Timestamp) -> Option<&QueueRecord> {
    let record: &QueueRecord = &task.queue;
    let is_overdue = task.status == TaskStatus::Pending
        && !task.is_blocked()
        && now.ms_since(record.available_at) >= USUAL_WAIT_MS;
    is_overdue.then_some(record)
}

/// Returns whether a task has waited longer than is usual for a provider that may begin it without
/// asking for a claim.
#[must_use]
pub fn is_overdue_for_provider(task: &Task, now: Timestamp) -> bool {
    task.claim_kind() == ClaimKind::NotBegun
        && task.queue.options.policy.may_run_unclaimed
        && record_if_overdue(task, now).is_some()
}

/// Returns whether a task that is overdue for its provider has waited long enough to report that the
/// provider is offline.
#[must_use]
pub fn may_report_offline_provider(task: &Task, now: Timestamp) -> bool {
    now.ms_since(task.queue.available_at) >= USUAL_OFFLINE_WAIT_MS
}

/// Rewords the warning of a cleanup that no worker claims, for a task that waits for that cleanup.
#[must_use]
pub fn about_awaited_cleanup(warning: WarningView, cleanup: &Task) -> WarningView {
    let undone_step = cleanup.cleanup().and_then(|of| of.undoes.as_ref());
    let name = match undone_step {
        Some(step) => format!("undo of the step {:?}", step.name),
        None => "cleanup".to_owned(),
    };

    WarningView {
        message: format!(
            "This task waits for the {name}, which is the task {}. {}",
            cleanup.id, warning.message
        ),
        remedy: format!("{} To go on without that task, cancel it.", warning.remedy),
        ..warning
    }
}

impl OnlineAgents {
    /// Returns why none of these agents may claim the task, or `None` if one of them might.
    #[must_use]
    pub fn obstacle(&self, task: &Task, is_ledger_required: bool) -> Option<ClaimObstacle> {
        if self.is_truncated {
            return None;
        }

        let mut closest = if self.has_agents_outside_audience {
            ClaimObstacle::OtherOwner
        } else {
            ClaimObstacle::NoWorker
        };
        for (candidate, workers) in &self.in_audience {
            let obstacle = agent_obstacle(task, candidate, workers, is_ledger_required)?;
            closest = closest.max(obstacle);
        }
        Some(closest)
    }
}

fn agent_obstacle(
    task: &Task,
    candidate: &CandidateAgent,
    workers: &AgentWorkers,
    is_ledger_required: bool,
) -> Option<ClaimObstacle> {
    if matches!(workers, AgentWorkers::Absent) {
        return Some(ClaimObstacle::NoWorker);
    }

    // This filter accepts the task, so only the agent itself can be unsuitable.
    let version = task.queue.version();
    let filter = WorkFilter {
        records: Some(ReplaySupport {
            version,
            ..ReplaySupport::default()
        }),
        ..WorkFilter::default()
    };
    if !candidate.may_claim(task, &filter, is_ledger_required) {
        return Some(name_refusal(task, candidate, is_ledger_required));
    }

    let AgentWorkers::Pool(pool) = workers else {
        return None;
    };
    if version.is_some_and(|version| !pool.versions.contains(&version)) {
        return Some(ClaimObstacle::Version);
    }
    (!meets_min_price(task, &candidate.agent, pool.min_price)).then_some(ClaimObstacle::Price)
}

/// Names the reason for which [`CandidateAgent::may_claim`] has refused a task.
fn name_refusal(
    task: &Task,
    candidate: &CandidateAgent,
    is_ledger_required: bool,
) -> ClaimObstacle {
    let agent = &candidate.agent;
    let client = task.client_viewer();
    let takes_clients_work = agent
        .takes_work_from
        .includes(agent.id, agent.owner, &client);

    if agent.id == task.client && !candidate.may_run_own(task) {
        ClaimObstacle::NoWorker
    } else if !task.may_continue_with(&agent.viewer()) {
        ClaimObstacle::BegunElsewhere
    } else if !takes_clients_work {
        ClaimObstacle::OtherOwner
    } else if task.cleanup().is_none() && !task.pays_enough(agent, is_ledger_required) {
        ClaimObstacle::Price
    } else {
        ClaimObstacle::NotAllowed
    }
}

impl ClaimObstacle {
    /// Describes the obstacle. All codes begin with `no_worker`, by which clients recognize them.
    #[must_use]
    pub fn to_warning(self, capability: &str, waiting_since: Timestamp) -> WarningView {
        let (code, message, remedy) = match self {
            Self::ProviderOffline => (
                "no_worker",
                "The agent to which the task is addressed is not online.".to_owned(),
                "Start that agent's worker, or send the task to another agent.",
            ),
            Self::ProviderLacksWorker => (
                "no_worker",
                format!(
                    "The agent to which the task is addressed is online, but has no worker for {capability:?}."
                ),
                "Wait for that worker, or cancel the task. If the agent is yours and its handler is gone for \
                 good, unregister the handler.",
            ),
            Self::ProviderLacksCapability => (
                "no_worker",
                format!(
                    "The agent to which the task is addressed does not list the capability {capability:?}, \
                     and may never run the task."
                ),
                "Cancel the task, which refunds its price. If the agent is yours and its handler is gone for \
                 good, unregister the handler.",
            ),
            Self::NoWorker => (
                "no_worker",
                format!("No worker for {capability:?} is online."),
                "Start a worker with this capability, or check the capability's spelling.",
            ),
            Self::OtherOwner => (
                "no_worker_other_owner",
                format!(
                    "The online workers for {capability:?} belong to another owner, and may not claim this task."
                ),
                "Give the client and the worker the same owner. To hire another owner's agent that takes \
                 your work, address the task to that agent, or set `audience` to `anybody`.",
            ),
            Self::BegunElsewhere => (
                "no_worker_other_owner",
                format!(
                    "The task waits for the owner whose worker has begun it, and that owner has no online \
                     worker for {capability:?}."
                ),
                "Wait for that worker. To let another owner do the work, cancel the task, and retry it with \
                 `from` set to \"start\".",
            ),
            Self::NotAllowed => (
                "no_worker_allowed",
                format!("No online worker for {capability:?} is allowed to claim this task."),
                "Check the task's `agents` and `min_reputation`, and whether the worker's agent is blocked \
                 or barred from public tasks.",
            ),
            Self::Price => (
                "no_worker_price",
                format!(
                    "The task's price is lower than the online workers for {capability:?} accept."
                ),
                "Submit the task again with a higher `price`, or lower the worker's price.",
            ),
            Self::Version => (
                "no_worker_version",
                format!(
                    "No online worker for {capability:?} can continue the task's handler version."
                ),
                "Start a worker with the task's `version`, or add that version to a worker's `continues`.",
            ),
        };

        WarningView {
            code: code.to_owned(),
            message,
            remedy: remedy.to_owned(),
            at: waiting_since,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{AgentId, TaskId};
    use crate::tasks::fixture::TaskBuilder;

    fn at(ms: i64) -> Timestamp {
        Timestamp::from_unix_ms(ms)
    }

    fn task_for_plain_provider() -> Task {
        let mut task = TaskBuilder::new(TaskId::from_bytes([1; 16]), AgentId::from_bytes([2; 16]))
            .created_at(at(0))
            .for_provider(AgentId::from_bytes([3; 16]));
        task.queue.options.policy.may_run_unclaimed = true;
        task
    }

    #[test]
    fn the_wait_for_a_provider_begins_when_the_task_becomes_available() {
        let mut task = task_for_plain_provider();
        task.queue.available_at = at(60_000);

        assert!(!is_overdue_for_provider(&task, at(60_999)));
        assert!(is_overdue_for_provider(&task, at(61_000)));
        assert!(!may_report_offline_provider(&task, at(89_999)));
        assert!(may_report_offline_provider(&task, at(90_000)));
    }

    #[test]
    fn a_task_is_overdue_for_its_provider_only_if_the_provider_could_simply_begin_it() {
        let is_overdue_after = |change: fn(&mut QueueRecord)| {
            let mut task = task_for_plain_provider();
            change(&mut task.queue);
            is_overdue_for_provider(&task, at(USUAL_WAIT_MS))
        };

        assert!(is_overdue_after(|_| {}));
        assert!(!is_overdue_after(|record| record.attempt = 1));
        assert!(!is_overdue_after(|record| record.waits.is_blocked = true));
        assert!(!is_overdue_after(|record| {
            record.options.policy.may_run_unclaimed = false;
        }));
    }
}
