//! Claims queued tasks for a hosted agent. Its stand-in counts as one worker, however many hosts
//! serve its class.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::hosted::relay::Failure;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::tasks::lifecycle::event::Act;
use muster_protocol::tasks::lifecycle::suspects::Load;
use muster_protocol::tasks::outcome::Closing;
use muster_protocol::tasks::record::Task;
use tokio_util::sync::CancellationToken;

use super::marketplace::{Running, StandIn};
use super::task_runner::refused;
use crate::files::holding::attach_output;
use crate::queues::{Caller, WorkSource, WorkerEvent};
use crate::runtime;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Claims tasks until the stand-in ends, then keeps running claims until they finish.
pub(super) async fn take_claims(stand_in: Arc<StandIn>) {
    let StandIn {
        marketplace, key, ..
    } = &*stand_in;
    let (worker, mut events) = marketplace.core.queues.workers.register(stand_in.agent);
    let mut claims = HashMap::<(TaskId, u32), CancellationToken>::new();
    let mut slots = 0;
    let mut reads_records = false;

    while !stand_in.ended.is_cancelled() || !claims.is_empty() || slots > 0 {
        let may_claim = !stand_in.ended.is_cancelled()
            && (slots > 0 || marketplace.handovers.may_claim(key).await);
        let wanted = if may_claim { stand_in.slots() } else { 0 };
        let filter = stand_in.filter();
        let reads_now = filter.records.is_some();
        if (wanted, reads_now) != (slots, reads_records)
            && let Ok(source) = worker.source(filter).await.map(WorkSource::without_named)
        {
            worker.set_slots(wanted, source);
            slots = wanted;
            reads_records = reads_now;
        }

        match tokio::time::timeout(RETRY_DELAY, events.recv()).await {
            Ok(Some(WorkerEvent::Assigned(job))) => {
                let stand_in = stand_in.clone();
                let caller = worker.caller();
                let over = claims
                    .entry((job.id, job.work.attempt))
                    .or_default()
                    .clone();

                runtime::spawn(async move {
                    let _over = over.clone().drop_guard();
                    let Some(task) = job.task() else { return };
                    let running = &stand_in.marketplace.running;
                    running
                        .lock()
                        .insert(task.id, Running::in_instance(&stand_in.key));
                    over.run_until_cancelled(Box::pin(stand_in.work_under(
                        caller,
                        task,
                        job.work.attempt,
                    )))
                    .await;
                    running.lock().remove(&task.id);
                });
            }
            Ok(Some(WorkerEvent::Revoked(task, attempt, _))) => claims
                .get(&(task, attempt))
                .into_iter()
                .for_each(CancellationToken::cancel),
            Ok(None) => return,
            Err(_) => {}
        }

        claims.retain(|_, over| !over.is_cancelled());
    }
}

impl StandIn {
    /// An instance may run on any of its class's hosts, so it reads step records only if all of
    /// them do.
    pub(super) fn filter(&self) -> WorkFilter {
        let offers = self
            .marketplace
            .offers
            .all()
            .into_iter()
            .filter(|offer| offer.agent == self.agent);
        let mut classes = offers
            .flat_map(|offer| offer.classes)
            .filter(|class| class.class == self.key.class);
        WorkFilter {
            records: classes.all(|class| class.records).then(Default::default),
            ..WorkFilter::default()
        }
    }

    /// The lowest `task_slots` among hosts accepting work, capped at half the instance's in-flight
    /// event limit.
    fn slots(&self) -> usize {
        let marketplace = &self.marketplace;
        let offers = marketplace
            .offers
            .all()
            .into_iter()
            .filter(|offer| offer.is_open && offer.agent == self.agent);
        let declared = offers
            .flat_map(|offer| offer.classes)
            .filter(|class| class.class == self.key.class)
            .map(|class| class.task_slots);
        declared.min().unwrap_or(0).min(
            marketplace
                .core
                .limits
                .hosted_events_per_instance_max
                .div_ceil(2),
        )
    }

    async fn work_under(&self, caller: Caller, task: &Task, attempt: u32) {
        let core = &self.marketplace.core;
        let usual = Closing::default();
        let release = Act::Release {
            delay_ms: Some(1_000),
            message: None,
        };

        let tried = async {
            let ended = self
                .try_once(
                    &*core.tasks.assignments.for_worker(task, None).await?,
                    attempt > 1,
                    Some(attempt),
                )
                .await?;
            if let Ok(ending) = &ended {
                attach_output(&core.context, caller.agent, task.id, &ending.document).await?;
            }
            Ok::<_, Refusal>(ended)
        };

        let act = match tried.await {
            Ok(Ok(ending)) => usual.act(
                ending
                    .within(&core.context.limits)
                    .unwrap_or_else(|refusal| refused(&refusal)),
            ),
            Ok(Err(Failure::Moved | Failure::NotRun)) => Ok(release),
            // The worker table fills in the load.
            Ok(Err(_)) => Ok(Act::Interrupt(Load::default())),
            // The node could not store a chunk, which is not the task's fault.
            Err(refusal) if refusal.code.retryable() => Ok(release),
            Err(refusal) => usual.act(refused(&refusal)),
        };

        let Ok(act) = act else { return };
        let report = || {
            core.queues
                .calls
                .call(caller, task.id, Some(attempt), act.clone())
        };

        while report()
            .await
            .is_err_and(|refusal| refusal.code.retryable())
        {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
