//! Claims tasks from the work queues for a hosted agent, and reports their outcomes. To *claim* a
//! task is to take it from a queue in order to run it. The claims are made by the agent's
//! *stand-in*, which is the proxy on this node that acts as a worker for the agent. The agent
//! therefore counts as one worker, however many hosts (processes that run its code) are connected.
//!
//! Terms used here:
//!
//! * A *hosted agent* is a long-lived object with state, such as a chat room. Its code is a
//!   *class*, and each named object of the class is an *instance*.
//! * An *offer* announces a host's classes and free capacity to all nodes.
//! * A *handover* moves an instance to another node after a node has joined or left the cluster.
//! * A *slot* is the capacity to run one task. *Step records* are a task's saved progress, which
//!   not every host can read.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::hosted::relay::InstanceFailure;
use muster_protocol::tasks::finish_requests::FinishOptions;
use muster_protocol::tasks::lifecycle::event::WorkerAction;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::record::Task;
use tokio_util::sync::CancellationToken;

use super::stand_in::{StandIn, rejected_outcome};
use super::task_limits::TaskLimits;
use crate::files::attaching::attach_output;
use crate::queues::{ClaimCaller, WorkSource, WorkerEvent};
use crate::runtime;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Claims and runs tasks until the stand-in ends, and then waits for the claimed tasks to finish.
pub(super) async fn claim_and_run(stand_in: Arc<StandIn>) {
    let StandIn { services, key, .. } = &*stand_in;
    let (worker, mut events) = services.core.queues.workers.register(stand_in.agent);
    // Maps each claimed `(task, attempt)` to a token that is cancelled when the claim ends.
    let mut claims = HashMap::<(TaskId, u32), CancellationToken>::new();
    let mut slots = 0;
    let mut replay_support = None;

    while !stand_in.ended.is_cancelled() || !claims.is_empty() || slots > 0 {
        // Before taking the first tasks, wait until the instance's previous node has stopped
        // running it.
        let may_claim = !stand_in.ended.is_cancelled()
            && (slots > 0 || services.handovers.wait_for_handover(key).await);
        let new_slots = if may_claim {
            available_slots(&stand_in)
        } else {
            0
        };
        let filter = stand_in.work_filter();
        let new_replay_support = filter.records.clone();

        let has_changed = new_slots != slots || new_replay_support != replay_support;
        if has_changed
            && let Ok(source) = worker
                .source(filter)
                .await
                .map(WorkSource::without_addressed_tasks)
        {
            worker.set_slots(new_slots, source);
            slots = new_slots;
            replay_support = new_replay_support;
        }

        match tokio::time::timeout(RETRY_DELAY, events.recv()).await {
            Ok(Some(WorkerEvent::Assigned(job))) => {
                let stand_in = stand_in.clone();
                let caller = worker.caller();
                let attempt = job.state.attempt;
                let claim_ended = claims.entry((job.id, attempt)).or_default().clone();

                runtime::spawn(async move {
                    let _end_claim_on_drop = claim_ended.clone().drop_guard();
                    let Some(task) = job.task() else { return };

                    let running_tasks = &stand_in.services.running_tasks;
                    running_tasks.insert(task.id, &stand_in.key);
                    let limits = TaskLimits {
                        check_budget: job.assignment().is_some_and(|claim| claim.check_budget),
                        bypasses_rule: false,
                    };
                    let run = Box::pin(run_claimed_task(&stand_in, caller, task, limits, attempt));
                    claim_ended.run_until_cancelled(run).await;
                    running_tasks.remove(task.id);
                });
            }
            Ok(Some(WorkerEvent::Revoked(task_id, attempt, _))) => {
                if let Some(claim_ended) = claims.get(&(task_id, attempt)) {
                    claim_ended.cancel();
                }
            }
            Ok(None) => return,
            Err(_) => {}
        }

        claims.retain(|_, claim_ended| !claim_ended.is_cancelled());
    }
}

/// Returns how many claimed tasks the agent is allowed to hold at once. Each host declares its own
/// `task_slots`. The instance may run on any host that accepts work, so the lowest value applies.
fn available_slots(stand_in: &StandIn) -> usize {
    let lowest_declared = stand_in
        .services
        .offers
        .all()
        .into_iter()
        .filter(|offer| offer.accepts_instances && offer.agent == stand_in.agent)
        .flat_map(|offer| offer.classes)
        .filter(|class| class.class == stand_in.key.class)
        .map(|class| class.task_slots)
        .min();

    lowest_declared
        .unwrap_or(0)
        .min(stand_in.concurrent_tasks_max())
}

/// Runs one attempt of a task, and reports the result to its queue.
async fn run_claimed_task(
    stand_in: &StandIn,
    caller: ClaimCaller,
    task: &Task,
    limits: TaskLimits,
    attempt: u32,
) {
    let core = &stand_in.services.core;
    let default_options = FinishOptions::default();
    let release = WorkerAction::Release {
        delay_ms: Some(1_000),
        message: None,
    };

    let run = async {
        let assignment = core.tasks.assignments.load_for_worker(task, None).await?;
        let result = stand_in
            .run_attempt(&assignment, limits, attempt > 1, Some(attempt))
            .await?;
        if let Ok(outcome) = &result {
            attach_output(&core.context, caller.agent, task.id, &outcome.document).await?;
        }
        Ok::<_, Refusal>(result)
    };

    let action = match run.await {
        Ok(Ok(outcome)) => {
            let outcome = outcome
                .apply_size_limits(&core.context.limits)
                .unwrap_or_else(|refusal| rejected_outcome(&refusal));
            default_options.into_action(outcome)
        }
        Ok(Err(InstanceFailure::Moved | InstanceFailure::NotRun)) => Ok(release),
        // The default load is a placeholder. The queue replaces it with the worker's real load.
        Ok(Err(_)) => Ok(WorkerAction::HostLost(WorkerLoad::default())),
        // The node could not store a chunk, which is not the task's fault.
        Err(refusal) if refusal.code.retryable() => Ok(release),
        Err(refusal) => default_options.into_action(rejected_outcome(&refusal)),
    };
    let Ok(action) = action else { return };

    let report = || {
        core.queues
            .calls
            .call(caller, task.id, Some(attempt), action.clone())
    };
    while report()
        .await
        .is_err_and(|refusal| refusal.code.retryable())
    {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
