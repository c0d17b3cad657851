//! Claims tasks for a hosted agent, and reports their outcomes.
//!
//! The agent's instance runs on one host at a time, so the stand-in claims tasks on behalf of that
//! host. The host's session counts as the worker process: it can keep a parked task, and it gets no
//! task whose step records it has failed to match. A host's code cannot change during a session.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::hosted::relay::InstanceFailure;
use muster_protocol::queues::matching::{Addressing, WorkFilter};
use muster_protocol::tasks::finish_requests::FinishOptions;
use muster_protocol::tasks::lifecycle::event::{WaitRequest, WorkerAction};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::processes::ProcessKey;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};
use muster_protocol::tasks::steps::versions::ReplaySupport;
use muster_store::types::{PageRequest, TaskFilter};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::notifications::NotificationForwarder;
use super::stand_in::StandIn;
use crate::files::attaching::attach_output;
use crate::hosted::offers::TaskHost;
use crate::pubsub::Subscription;
use crate::queues::{
    ALL_CAPABILITIES, ClaimCaller, WorkSource, WorkerEvent, WorkerHandle, process_topic,
};

const RETRY_DELAY: Duration = Duration::from_millis(250);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
const TASKS_PER_READ: usize = 100;

struct HostedWorkers {
    stand_in: Arc<StandIn>,
    forwarder: Arc<NotificationForwarder>,
    /// A class's `task_slots` limits only the tasks from shared queues, so the addressed tasks need
    /// a worker of their own.
    shared_worker: WorkerHandle,
    addressed_worker: WorkerHandle,
    /// The host for which the workers claim tasks. Without one, they have no slots.
    host: Option<TaskHost>,
    /// The latest host's process and its topic. The subscription outlasts a short disconnect, as do
    /// the tasks that the host keeps.
    keeper: Option<(ProcessKey, Subscription)>,
    /// Maps each claimed `(task, attempt)` to a token that is cancelled when the claim ends.
    claims: HashMap<(TaskId, u32), CancellationToken>,
}

/// Claims and runs tasks until the stand-in ends, and then waits for the claimed tasks to finish.
pub(super) async fn claim_and_run(stand_in: Arc<StandIn>, forwarder: Arc<NotificationForwarder>) {
    let registry = &stand_in.services.core.queues.workers;
    let (shared_worker, mut shared_events) = registry.register(stand_in.agent);
    let (addressed_worker, mut addressed_events) = registry.register(stand_in.agent);
    let mut workers = HostedWorkers {
        stand_in: stand_in.clone(),
        forwarder,
        shared_worker,
        addressed_worker,
        host: None,
        keeper: None,
        claims: HashMap::new(),
    };

    workers.follow_host().await;
    while !stand_in.ended.is_cancelled() || !workers.claims.is_empty() || workers.host.is_some() {
        let received = tokio::select! {
            Some(event) = shared_events.recv() => Some((workers.shared_worker.caller(), event)),
            Some(event) = addressed_events.recv() => Some((workers.addressed_worker.caller(), event)),
            () = tokio::time::sleep(RETRY_DELAY) => None,
        };

        workers.follow_host().await;
        match received {
            Some((caller, WorkerEvent::Assigned(job))) => workers.start(caller, job).await,
            Some((_, WorkerEvent::Revoked(task_id, attempt, _))) => {
                if let Some(claim_ended) = workers.claims.get(&(task_id, attempt)) {
                    claim_ended.cancel();
                }
            }
            None => {}
        }
        workers.claims.retain(|_, ended| !ended.is_cancelled());
    }
}

impl HostedWorkers {
    /// Updates the workers' slots and filters if the agent's tasks now go to another host, or to none.
    async fn follow_host(&mut self) {
        let StandIn { services, key, .. } = &*self.stand_in;
        // Before taking the first tasks, wait until the instance's previous node has stopped
        // running it.
        let may_claim = !self.stand_in.ended.is_cancelled()
            && (self.host.is_some() || services.handovers.wait_for_handover(key).await);
        let host = services.offers.task_host(key).filter(|_| may_claim);
        if host == self.host {
            return;
        }

        self.host = None;
        self.shared_worker.set_slots(0, WorkSource::default());
        self.addressed_worker.set_slots(0, WorkSource::default());
        // If the store fails, the next call tries again.
        if let Some(host) = host
            && self.open_slots(&host).await.is_ok()
        {
            self.host = Some(host);
        }
    }

    async fn open_slots(&mut self, host: &TaskHost) -> Result<(), Refusal> {
        let core = &self.stand_in.services.core;
        let agent = self.stand_in.agent;
        let shared_filter = work_filter(host, Addressing::Shared);
        if let Some(process) = shared_filter.process(agent)
            && self.keeper.as_ref().is_none_or(|(key, _)| *key != process)
        {
            let topic = process_topic(agent, process, ALL_CAPABILITIES);
            let subscription = core.pubsub.listen(topic, 0, self.forwarder.clone()).await;
            self.keeper = Some((process, subscription));
        }

        requeue_unclaimed_tasks(&self.stand_in, self.addressed_worker.caller()).await?;

        let addressed_filter = work_filter(host, Addressing::Addressed);
        let shared_source = self.shared_worker.source(shared_filter).await?;
        let addressed_source = self.addressed_worker.source(addressed_filter).await?;

        // Neither kind of task may use up the instance's limit on concurrent events.
        let slots_max = core.limits.hosted_events_per_instance_max.div_ceil(2);
        let shared_slots = host.class.task_slots.min(slots_max);
        self.shared_worker.set_slots(shared_slots, shared_source);
        self.addressed_worker.set_slots(slots_max, addressed_source);
        Ok(())
    }

    async fn start(&mut self, caller: ClaimCaller, job: Arc<Job>) {
        // The host may have changed since the task was claimed.
        let is_claimed_for = |host: &TaskHost| {
            work_filter(host, Addressing::Any).process(caller.agent) == job.state.processes.current
        };
        let Some(host) = self.host.clone().filter(is_claimed_for) else {
            let calls = &self.stand_in.services.core.queues.calls;
            return calls.release_undelivered(&[job]).await;
        };

        let stand_in = self.stand_in.clone();
        let claim = (job.id, job.state.attempt);
        let claim_ended = self.claims.entry(claim).or_default().clone();
        muster_platform::spawn(async move {
            let _end_claim_on_drop = claim_ended.clone().drop_guard();
            tokio::select! {
                () = claim_ended.cancelled() => {}
                () = Box::pin(run_claimed_task(&stand_in, caller, &job, &host)) => {}
                // Only a task from a shared queue times out while its handler is silent.
                () = keep_renewing(&stand_in, caller, &job), if job.state.policy.has_named_provider => {}
            }
        });
    }
}

fn work_filter(host: &TaskHost, addressing: Addressing) -> WorkFilter {
    let replay_support = ReplaySupport {
        strict: host.class.is_strict,
        reports_stops: host.class.reports_stops,
        ..ReplaySupport::default()
    };
    WorkFilter {
        addressing,
        records: host.class.reads_step_records.then_some(replay_support),
        process_id: Some(host.session.to_string()),
        ..WorkFilter::default()
    }
}

async fn keep_renewing(stand_in: &StandIn, caller: ClaimCaller, job: &Job) {
    let calls = &stand_in.services.core.queues.calls;
    loop {
        tokio::time::sleep(RENEW_INTERVAL).await;
        calls.renew_in_memory(caller, job.id, Some(job.state.attempt));
    }
}

/// Runs one attempt of a task, and reports the result to its queue.
async fn run_claimed_task(stand_in: &StandIn, caller: ClaimCaller, job: &Job, host: &TaskHost) {
    let core = &stand_in.services.core;
    let default_options = FinishOptions::default();
    let release = WorkerAction::Release {
        delay_ms: Some(1_000),
        message: None,
    };

    let run = async {
        let result = stand_in.run_attempt(job, host).await?;
        if let Ok(outcome) = &result {
            attach_output(&core.context, caller.agent, job.id, &outcome.document).await?;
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
        Ok(Err(InstanceFailure::Moved)) => Ok(release),
        // If the host has kept the task's handler, it still does.
        Ok(Err(InstanceFailure::NotRun)) => Ok(WorkerAction::Wait(Box::new(WaitRequest {
            is_kept: job.assignment().is_some_and(|claim| claim.is_kept),
            ..WaitRequest::new(release)
        }))),
        // The default load is a placeholder. The queue replaces it with the worker's real load.
        Ok(Err(_)) => Ok(WorkerAction::HostLost(WorkerLoad::default())),
        // The node could not store a chunk, which is not the task's fault.
        Err(refusal) if refusal.code.retryable() => Ok(release),
        Err(refusal) => default_options.into_action(rejected_outcome(&refusal)),
    };
    let Ok(action) = action else { return };

    let result = report(stand_in, caller, job, &action).await;
    // The stream asks what to do with the unfinished output of an earlier attempt, if this one has
    // written nothing. A host that continues such output says so itself.
    if result.is_err_and(|refusal| refusal.code == ErrorCode::InvalidPayload)
        && stand_in.discard_unfinished_output(job).await.is_ok()
    {
        // If this is rejected too, the claim expires, and the task gets another attempt.
        let _ = report(stand_in, caller, job, &action).await;
    }
}

/// Ends the claim with this action, as soon as the store is available.
async fn report(
    stand_in: &StandIn,
    caller: ClaimCaller,
    job: &Job,
    action: &WorkerAction,
) -> Result<(), Refusal> {
    let calls = &stand_in.services.core.queues.calls;
    let attempt = Some(job.state.attempt);
    loop {
        match calls.call(caller, job.id, attempt, action.clone()).await {
            Err(refusal) if refusal.code.retryable() => tokio::time::sleep(RETRY_DELAY).await,
            result => return result.map(drop),
        }
    }
}

/// Returns to the queue the agent's tasks that were begun without a claim, as the stores of 0.2.0
/// have them. No host is running such a task, and nothing would ever offer it again.
async fn requeue_unclaimed_tasks(stand_in: &StandIn, caller: ClaimCaller) -> Result<(), Refusal> {
    let core = &stand_in.services.core;
    let filter = TaskFilter {
        agent: Some(stand_in.agent),
        provider: Some(stand_in.agent),
        status: Some(TaskStatus::InProgress),
        ..TaskFilter::default()
    };
    let is_unclaimed = |task: &&Task| task.queue.unclaimed_attempt == Some(task.queue.attempt);

    let mut after = None;
    loop {
        let request = PageRequest {
            limit: TASKS_PER_READ,
            after,
        };
        let page = core.store.tasks(filter.clone(), request).await?;
        for task in page.items.iter().filter(is_unclaimed) {
            let release = WorkerAction::Release {
                delay_ms: Some(0),
                message: None,
            };
            match core.queues.calls.call(caller, task.id, None, release).await {
                Err(refusal) if refusal.code.retryable() => return Err(refusal),
                // Any other refusal means that the task has ended meanwhile.
                _ => {}
            }
        }

        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Returns the outcome of a task whose output the server has rejected.
fn rejected_outcome(refusal: &Refusal) -> TaskOutcome {
    let error = json!({ "type": refusal.code.reason(), "message": refusal.message_or_default() });
    TaskOutcome::failed(Json::from_value(&error))
}
