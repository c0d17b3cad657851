//! The dispatcher is the actor that runs a node's queues. It collects all pending commands into a
//! batch, has the store apply the batch in one transaction, and then replies to the callers and
//! notifies the workers. Only one batch runs at a time.
//!
//! To *confirm* a claim is to check with the store that it is still valid.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::conversation::NewTurn;
use muster_protocol::queues::batch::{Batch, BatchResult, ClaimHeartbeat};
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::lifecycle::job::Job;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::task::JoinSet;

use super::Queues;
use super::caller::AppliedEvent;
use super::command::{AddedTurn, BATCH_MAX, BatchReplies, DispatcherCommand, added_turn};
use super::deferred::{self, DeferredCommands};
use super::hints::QueueHints;
use super::notifier::{BatchListener, BatchNotifier};
use super::state::{QueueState, new_random_id};
use super::sticky::StickyTopics;
use super::worker_table::WorkerTable;
use crate::runtime::inbox::Wake;
use crate::runtime::inbox_actor;
use crate::runtime::inbox_actor::InboxProcessor;
use crate::runtime::supervisor::ChildSpec;

/// Interval of the heartbeat that a node with claims writes to the store.
const HEARTBEAT_MS: i64 = 2_000;
/// A node without a heartbeat for this long counts as dead.
pub(super) const HEARTBEAT_TIMEOUT_MS: i64 = 10_000;
/// How long a node assigns no waiting tasks after a database failover that may have lost commits.
///
/// The pause gives the nodes and workers time to report which commits they saw. A report can end a
/// task that looks unfinished in the store, but has already run or was cancelled. The reports can
/// also prove that nothing was lost, and the tasks then need not skip attempt numbers.
const SCAN_PAUSE_AFTER_FAILOVER_MS: i64 = 3_000;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(250);

/// The new jobs that wait for a batch. Each kind has a separate limit per batch, so that a burst of
/// messages does not delay tasks.
#[derive(Default)]
struct PendingAdditions {
    tasks: VecDeque<(Job, Reply<bool>)>,
    children: VecDeque<(Job, TaskId, JobEvent, Reply<AppliedEvent>)>,
    messages: VecDeque<(Vec<Job>, Reply<()>)>,
    turns: VecDeque<(NewTurn, Reply<AddedTurn>)>,
    /// The callers that have sent `CheckDueCounters`, and are waiting for the reply.
    counter_checks: Vec<Reply<()>>,
}

impl PendingAdditions {
    fn is_empty(&self) -> bool {
        self.tasks.is_empty()
            && self.children.is_empty()
            && self.messages.is_empty()
            && self.turns.is_empty()
            && self.counter_checks.is_empty()
    }

    fn move_to_batch(&mut self, batch: &mut Batch, replies: &mut BatchReplies) {
        for (job, reply) in self.tasks.drain(..self.tasks.len().min(BATCH_MAX)) {
            replies.tasks.push((job.id, reply));
            batch.new_jobs.push(job);
        }

        for (job, parent, event, reply) in self.children.drain(..self.children.len().min(BATCH_MAX))
        {
            batch.new_jobs.push(job);
            batch.events.push((parent, event));
            replies.events.push(reply);
        }

        let max_job_count = batch.new_jobs.len() + BATCH_MAX;
        while batch.new_jobs.len() < max_job_count
            && let Some((jobs, reply)) = self.messages.pop_front()
        {
            batch.new_jobs.extend(jobs);
            replies.commits.push(reply);
        }

        for (turn, reply) in self.turns.drain(..self.turns.len().min(BATCH_MAX)) {
            batch.new_turns.push(turn);
            replies.turns.push(reply);
        }

        batch.has_due_counters = !self.counter_checks.is_empty();
        replies.commits.append(&mut self.counter_checks);
    }
}

pub struct QueueDispatcher {
    state: Arc<QueueState>,
    hints: Arc<QueueHints>,
    notifier: BatchNotifier,
    is_ledger_required: bool,
    deferred: Mutex<DeferredCommands>,
}

impl QueueDispatcher {
    /// Returns the specification with which the supervisor starts this actor.
    #[must_use]
    pub(crate) fn child_spec(queues: &Queues, listener: Arc<dyn BatchListener>) -> ChildSpec {
        inbox_actor::child(&Arc::new(Self {
            state: queues.state.clone(),
            hints: queues.hints.clone(),
            notifier: queues.notifier(listener),
            is_ledger_required: queues.is_ledger_required,
            deferred: Mutex::default(),
        }))
    }

    fn handle_command(
        &self,
        workers: &mut WorkerTable,
        command: DispatcherCommand,
        additions: &mut PendingAdditions,
    ) {
        match command {
            DispatcherCommand::ApplyEvent(task_id, event, reply) => {
                workers.pending_events.push_back((task_id, event, reply))
            }
            DispatcherCommand::AddTask(job, reply) => additions.tasks.push_back((*job, reply)),
            DispatcherCommand::AddChild(job, parent, event, reply) => {
                additions.children.push_back((*job, parent, event, reply))
            }
            DispatcherCommand::AddTurn(turn, reply) => additions.turns.push_back((*turn, reply)),
            DispatcherCommand::AddMessages(jobs, reply) => {
                additions.messages.push_back((jobs, reply))
            }
            DispatcherCommand::CheckDueCounters(reply) => additions.counter_checks.push(reply),
            DispatcherCommand::RegisterWorker(worker_id, registration) => {
                workers.register(worker_id, registration)
            }
            DispatcherCommand::SetDemand(worker_id, demand) => {
                workers.set_demand(worker_id, *demand)
            }
            DispatcherCommand::RefreshAgents(candidates) => workers.refresh_agents(&candidates),
            DispatcherCommand::StopWaiting(worker_id) => workers.planner.mark_finishing(worker_id),
            DispatcherCommand::UnregisterWorker(worker_id) => {
                workers.unregister(worker_id, self.state.grace_until())
            }
            DispatcherCommand::RecordRejection(worker_id, reason) => {
                workers.record_rejection(worker_id, &reason)
            }
            DispatcherCommand::JobQueued(lane, position) => {
                workers.planner.record_queued_job(lane, position)
            }
            DispatcherCommand::LanesPolled(lanes) => {
                for (lane, position) in lanes {
                    workers
                        .planner
                        .record_poll(lane, position, self.state.monotonic_ms());
                }
            }
            DispatcherCommand::TasksChanged(tasks) => {
                for task_id in tasks {
                    workers.renewals.remove(&task_id);
                    workers.confirm_claim(task_id);
                }
            }
            DispatcherCommand::HintsLost => {
                workers.confirm_all_claims();
                self.state.changed_agents.lock().extend(workers.agents());
            }
            DispatcherCommand::CheckSilentWorkers => {
                let now = self.state.now();
                workers.confirm_silent_claims(now, self.state.serving().since);
                workers.renewals.retain(|_, renewal| renewal.is_recent(now));
            }
        }
    }

    /// Handles the pending commands, and builds the next batch. Returns `None` if there is nothing
    /// to do.
    fn build_batch(&self, additions: &mut PendingAdditions) -> Option<(Batch, BatchReplies)> {
        let context = &self.state.context;
        let workers = &mut *self.state.workers.lock();

        // If the previous batch failed, it may still have committed claims that this node does not
        // know about.
        let last_batch_failed = std::mem::take(&mut workers.has_unconfirmed_batch);
        // A failover may have lost the commit that ended a claim. The store then still has that
        // claim, although this node has forgotten it. The *era* is a number that changes with each
        // failover.
        let era = context.history.era();
        let events_era = std::mem::replace(&mut workers.era, era);
        let has_failed_over = events_era != era;
        if last_batch_failed || has_failed_over {
            // Each stored claim refers to its node's heartbeat row. Switch to a new row, and stop
            // updating the old one. Any claims that this node does not know about then look like
            // the claims of a dead node, and are recovered in the same way.
            workers.replace_holder(new_random_id(&context.environment));
        }

        for command in self.state.inbox.take() {
            self.handle_command(workers, command, additions);
        }

        if has_failed_over {
            workers.refuse_calls_that_rely_on_chunks();
        }

        let now = self.state.now();
        workers.end_expired_requests(last_batch_failed, now);

        let heartbeat_age_ms = workers.heartbeat_at.map(|at| now.ms_since(at).abs());
        if heartbeat_age_ms.is_some_and(|ms| ms > HEARTBEAT_TIMEOUT_MS - HEARTBEAT_MS) {
            // The heartbeat is long overdue, which happens if this process was paused. Other nodes
            // may have declared this node dead and taken its claims, so check them all.
            workers.confirm_all_claims();
        }

        let [jitter] = context.environment.random();
        let mut batch = Batch {
            now,
            serving: self.state.serving(),
            jitter,
            claims_max: self.state.settings.claims_per_agent_max,
            is_ledger_required: self.is_ledger_required,
            sticky_workers: Some(Arc::new(StickyTopics(context.pubsub.clone()))),
            failovers: Some(self.state.clone()),
            events_era,
            may_defer: true,
            limits: context.limits.clone(),
            ..Batch::default()
        };

        let mut replies = BatchReplies::default();
        let now_ms = self.state.monotonic_ms();
        let mut deferred = self.deferred.lock();
        if deferred.is_due(now_ms) || !workers.pending_events.is_empty() || !additions.is_empty() {
            deferred.move_to_batch(
                &mut batch,
                &mut replies,
                workers,
                now_ms,
                context.limits.store_call_timeout_ms,
            );
        }
        drop(deferred);

        // The batch may already hold deferred events, which are being retried because their tasks
        // were locked. They do not count against the limit. Otherwise, one client's locked tasks
        // could fill every batch.
        let events_max = batch.events.len() + BATCH_MAX;
        while batch.events.len() < events_max
            && let Some((task_id, event, reply)) = workers.pending_events.pop_front()
        {
            workers.add_event(&mut batch, task_id, event);
            replies.events.push(reply);
        }

        additions.move_to_batch(&mut batch, &mut replies);
        let is_scanning_paused = batch.doubtful_failover().is_some_and(|failover| {
            now.ms_since(failover.noticed_at()).abs() < SCAN_PAUSE_AFTER_FAILOVER_MS
        });
        if !is_scanning_paused {
            batch.scans = workers.planner.plan();
        }
        workers.add_free_workers(&mut batch);

        let has_claims_or_work = batch.has_work() || !workers.claims.is_empty();
        let is_heartbeat_due = heartbeat_age_ms.is_none_or(|ms| ms >= HEARTBEAT_MS);
        if has_claims_or_work && is_heartbeat_due {
            batch.heartbeat = Some(ClaimHeartbeat {
                holder_id: workers.holder_id,
                node: context.cluster.me().name.clone(),
            });
            workers.heartbeat_at = Some(now);
        }

        let is_needed = batch.has_work() || batch.heartbeat.is_some();
        workers.has_unconfirmed_batch = is_needed;
        is_needed.then_some((batch, replies))
    }

    /// Sends the replies of a committed batch. Returns the jobs whose notifications have yet to be
    /// published.
    ///
    /// The order matters:
    ///
    /// * A stream must learn of a claim before the worker does.
    /// * A client must learn that a task was created before it learns that the task was claimed.
    /// * A worker must get its replies before it gets its next task.
    fn handle_commit(
        &self,
        batch: &Batch,
        replies: BatchReplies,
        mut result: BatchResult,
    ) -> Vec<Arc<Job>> {
        let grace_until = self.state.grace_until();
        let worker_events = self
            .state
            .workers
            .lock()
            .record_claims(batch, &result, grace_until);

        self.hints.announce_batch(&result);
        for (task_id, reply) in replies.tasks {
            let task_result = match result.rejected.remove(&task_id) {
                Some(refusal) => Err(refusal),
                None => Ok(!result.duplicates.contains(&task_id)),
            };
            reply.send(task_result);
        }

        for reply in replies.commits {
            reply.send(Ok(()));
        }

        for (index, (turn, reply)) in batch.new_turns.iter().zip(replies.turns).enumerate() {
            reply.send(added_turn(&result, index, turn.job.id));
        }

        self.notifier.notify_conversations(&result);
        let (notify_later, notify_now): (Vec<_>, _) = result
            .jobs
            .values()
            .cloned()
            .partition(|job| BatchNotifier::may_notify_after_replies(job));
        self.notifier.notify(&notify_now);

        let event_results = std::mem::take(&mut result.event_results);
        for (((task_id, _), reply), event_result) in
            batch.events.iter().zip(replies.events).zip(event_results)
        {
            let job = result.jobs.get(task_id).cloned().ok_or(ErrorCode::NotFound);
            reply.send(event_result.and_then(|attempt| Ok((job?, attempt))));
        }

        let mut workers = self.state.workers.lock();
        for (worker_id, event) in worker_events {
            workers.notify(worker_id, event);
        }

        workers.finish_batch(batch, &result, grace_until);
        notify_later
    }

    async fn handle_failure(&self, batch: &Batch, replies: BatchReplies) {
        let refusal = Refusal::new(ErrorCode::StoreUnavailable);
        Reply::refuse_all(replies.events, &refusal);
        Reply::refuse_all(
            replies.tasks.into_iter().map(|(_, reply)| reply).collect(),
            &refusal,
        );
        Reply::refuse_all(replies.commits, &refusal);
        Reply::refuse_all(replies.turns, &refusal);

        tokio::time::sleep(PAUSE_AFTER_FAILURE).await;

        // The transaction may have committed despite the error.
        self.hints
            .may_have_changed(batch.events.iter().map(|(task_id, _)| *task_id));
    }
}

impl InboxProcessor for QueueDispatcher {
    const NAME: &'static str = "queues";

    fn attach(&self, actor: ActorRef<Wake>) {
        self.state.inbox.attach(actor);
    }

    async fn drain_inbox(self: &Arc<Self>, actor: &ActorRef<Wake>, _wake: Wake) {
        let mut additions = PendingAdditions::default();
        let mut pending_notifications = JoinSet::new();
        while let Some((batch, mut replies)) = self.build_batch(&mut additions) {
            let mut batch = Arc::new(batch);
            self.state.context.metrics.work_rounds.inc();
            let result = self.state.context.store.apply_batch(batch.clone()).await;
            self.state.record_store_result(result.is_ok());

            match result {
                Ok(result) => {
                    self.state.remember_changes(&result);

                    // If another transaction has locked a task, the store leaves out (defers) that
                    // task's commands. Keep those commands for a later batch.
                    if !(batch.deferred.is_empty() && result.deferred.is_empty()) {
                        self.deferred.lock().defer(
                            &batch,
                            &mut replies,
                            &result.deferred,
                            self.state.monotonic_ms(),
                        );
                        batch = Arc::new(batch.without(&result.deferred));
                        actor.send_after(deferred::RETRY_DELAY + Duration::from_millis(1), || {
                            Wake::Work
                        });
                    }

                    // Each batch's notifications are sent in the background, while the next
                    // transaction runs. Wait for the previous batch's notifications here, so that
                    // they stay in order.
                    pending_notifications.join_next().await;
                    let jobs = self.handle_commit(&batch, replies, result);
                    let notifier = self.notifier.clone();
                    pending_notifications.spawn(async move { notifier.notify(&jobs) });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot write the task queues to the store");
                    self.handle_failure(&batch, replies).await;
                }
            }
        }

        pending_notifications.join_next().await;
    }
}
