//! The events on `agent:<id>` with which a worker claims tasks, and then renews, releases,
//! completes or fails them. The worker loses a claim unless it keeps renewing it.
//!
//! Terms used here:
//! * A worker's *slots* are the number of tasks that it can run at once.
//! * A *lease* is the time until which a claim stays valid without a renewal.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use muster_platform::reply::Reply;
use muster_protocol::agents::connection_role::ConnectionRole;
use muster_protocol::base::database_history::CommitLoss;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::queues::request::{ClaimRef, ReadyRequest, ReleaseRequest, RenewRequest};
use muster_protocol::queues::testimony::ReportedClaim;
use muster_protocol::tasks::damage::must_end_task;
use muster_protocol::tasks::finish_requests::{CompleteRequest, FailRequest, FinishOptions};
use muster_protocol::tasks::lifecycle::event::{JobEvent, ProgressReport, WorkerAction};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::TaskOutcome;
use muster_protocol::tasks::record::claim_kind::ClaimKind;
use muster_protocol::wire::phoenix::encode::ReplyStatus;
use muster_protocol::wire::topic::event;
use muster_protocol::wire::websocket::CloseCode;
use serde_json::json;

use super::{AgentChannel, PushReply};
use crate::egress::Sink;
use crate::files::attaching::attach_output;
use crate::phoenix::channels::ClientPush;
use crate::pubsub::Subscription;
use crate::queues::{
    AppliedEvent, ClaimCaller, WorkerEvent, WorkerHandle, pool_topic, process_topic,
    revoked_payload, sticky_topic, version_topic,
};
use crate::runtime::span;

pub(super) const WORKER_EVENTS: [&str; 6] = [
    event::WORK_READY,
    event::TASK_CLAIM,
    event::TASK_RENEW,
    event::TASK_RELEASE,
    event::TASK_COMPLETE,
    event::TASK_FAIL,
];

/// The state of a client that acts as a worker. It is created by the client's first worker event.
pub(super) struct WorkerJoinState {
    worker: WorkerHandle,
    /// A subscription that carries no events and serves only as a marker. Every node can see that
    /// the subscription exists, and so knows that this agent has connected workers.
    pool_marker: Option<Subscription>,
    /// Subscriptions that carry no events, keyed by topic. Every node can see which topics have
    /// subscribers, so these subscriptions pass information about this worker to the other nodes.
    /// Some show which handler versions the worker can run. Others show that the worker is *sticky*
    /// for a capability, which means that it wants its own tasks back when they resume.
    markers: HashMap<String, Subscription>,
    sink: Arc<Sink>,
    message_bytes_max: usize,
}

impl Drop for WorkerJoinState {
    fn drop(&mut self) {
        if self.sink.close_code() == Some(CloseCode::TooBig) {
            let limit = self.message_bytes_max;
            self.worker.record_rejection(format!(
                "a message exceeded `limits.message_bytes_max` ({limit})"
            ));
        }
    }
}

impl ClientPush<'_> {
    /// Submits a task event without waiting until the event is stored, so that several calls from
    /// one socket can share a transaction. The reply is sent once that transaction has committed.
    async fn submit(
        self,
        task_id: TaskId,
        event: JobEvent,
        response: fn(&Job) -> Json,
    ) -> PushReply {
        let reply = self.reply_later(move |(job, _): &AppliedEvent| response(job));
        self.socket
            .core
            .queues
            .calls
            .submit(task_id, event, reply)
            .await;
        PushReply::Later
    }

    /// Handles `task.claim`.
    async fn claim(self, caller: ClaimCaller, task_id: TaskId) -> PushReply {
        let reply = self.reply_later(Json::clone);
        let tasks = self.socket.core.tasks.clone();
        let on_claimed = Reply::<AppliedEvent>::new(move |result| match result {
            // The reply is an *assignment*, which describes the task to the worker. Building it
            // needs the store if some of the task's data is not loaded yet, or if the task is
            // damaged and must be ended. In those two cases, build it in a separate tokio task.
            Ok((job, _))
                if job.task().is_some_and(|task| {
                    task.needs_loading() || must_end_task(task, job.checkpoint.as_ref())
                }) =>
            {
                span::spawn(async move {
                    reply.send(tasks.assignments.assignment_for_claim(&job).await)
                });
            }
            result => reply.send(result.map(|(job, _)| Json::from_value(&job.assignment()))),
        });

        self.socket
            .core
            .queues
            .calls
            .submit(task_id, JobEvent::Claim(caller.into(), None), on_claimed)
            .await;
        PushReply::Later
    }

    /// Moves the claims that a worker still holds to its socket. Returns the tasks that the worker
    /// has lost.
    ///
    /// A database failover may have lost some of these tasks' commits. So the worker's report of
    /// each claim is first compared with the store.
    async fn resume_claims(
        self,
        worker: &WorkerHandle,
        held_claims: &[ReportedClaim],
    ) -> Result<Vec<TaskId>, Refusal> {
        let witnesses = &self.socket.core.queues.witnesses;
        witnesses
            .warn_of_unmarked_restore(worker.caller().agent, held_claims)
            .await?;

        let mut claims = Vec::new();
        for held in held_claims {
            witnesses.hear_worker(worker.caller().agent, held).await?;
            claims.push(ClaimRef {
                task_id: held.task_id,
                attempt: held.attempt,
            });
        }
        worker.resume_claims(&claims).await
    }

    async fn end_claim(
        self,
        caller: ClaimCaller,
        task_id: TaskId,
        attempt: Option<u32>,
        action: WorkerAction,
    ) -> Result<PushReply, Refusal> {
        let event = self
            .socket
            .core
            .queues
            .calls
            .event_after_chunks_stored(caller, task_id, attempt, action)
            .await?;
        Ok(self.submit(task_id, event, |_| Json::empty_object()).await)
    }

    /// Handles `task.complete` and `task.fail`.
    async fn complete_or_fail(
        self,
        caller: ClaimCaller,
        task_id: TaskId,
        event_name: &str,
        payload: &str,
    ) -> Result<PushReply, Refusal> {
        if event_name == event::TASK_COMPLETE {
            let completion: CompleteRequest = parse_checked(payload)?;
            return self
                .finish(
                    caller,
                    task_id,
                    completion.finish_options(),
                    completion.into_outcome(),
                )
                .await;
        }
        let failure: FailRequest = parse_checked(payload)?;
        self.finish(
            caller,
            task_id,
            failure.finish_options(),
            failure.into_outcome(),
        )
        .await
    }

    /// Ends a task whose provider has not asked for a claim, and waits for the commit. Its chunks do
    /// not pass through the dispatcher, so the socket's next chunk could otherwise overtake the ending.
    async fn finish_unclaimed(
        self,
        caller: ClaimCaller,
        task_id: TaskId,
        options: FinishOptions,
        outcome: TaskOutcome,
    ) -> Result<PushReply, Refusal> {
        let calls = &self.socket.core.queues.calls;
        let action = options.into_action(outcome)?;
        calls.call(caller, task_id, options.attempt, action).await?;
        Ok(PushReply::Now(Json::empty_object()))
    }

    async fn finish(
        self,
        caller: ClaimCaller,
        task_id: TaskId,
        options: FinishOptions,
        outcome: TaskOutcome,
    ) -> Result<PushReply, Refusal> {
        let core = &self.socket.core;
        let outcome = outcome.apply_size_limits(&self.socket.core.limits)?;
        attach_output(&core.context, caller.agent, task_id, &outcome.document).await?;

        let is_known_claim = core
            .queues
            .calls
            .renew_in_memory(caller, task_id, options.attempt)
            .is_some();
        if !is_known_claim {
            // Only a task with renewable claims can have former workers, whose late results may
            // still count. Any other task is hidden from all agents but its provider.
            let parties = core.streams.parties(task_id).await?;
            let parties = parties.ok_or(ErrorCode::NotFound)?;
            if parties.claim != ClaimKind::Renewable {
                if parties.provider != caller.agent {
                    return Err(ErrorCode::NotFound.into());
                }
                return Box::pin(self.finish_unclaimed(caller, task_id, options, outcome)).await;
            }
        }

        self.end_claim(
            caller,
            task_id,
            options.attempt,
            options.into_action(outcome)?,
        )
        .await
    }
}

impl AgentChannel {
    /// Returns the worker id, or `None` if the client has not acted as a worker.
    pub(super) fn worker_id(&self) -> Option<u64> {
        self.worker_state.as_ref()?.worker.caller().worker_id
    }

    /// Returns the worker state. The first call registers the worker, and spawns a task that
    /// forwards assignments and revocations to the client.
    fn worker_state(
        &mut self,
        ClientPush {
            socket, subscriber, ..
        }: ClientPush<'_>,
    ) -> Result<&mut WorkerJoinState, Refusal> {
        let agent = socket.principal.acting_agent()?;
        Ok(self.worker_state.get_or_insert_with(|| {
            let (worker, mut events) = socket.core.queues.workers.register(agent);
            let subscriber = subscriber.clone();
            let timeout = Duration::from_millis(socket.core.limits.reader_stall_timeout_ms);
            let tasks = socket.core.tasks.clone();
            let calls = socket.core.queues.calls.clone();
            let mut history = socket.core.context.history.changes();
            history.mark_unchanged();
            span::spawn(async move {
                loop {
                    let received = tokio::select! {
                        received = events.recv() => received,
                        Ok(()) = history.changed() => {
                            // The database may have failed over and lost commits. Ask the worker
                            // which of its writes were acknowledged. The nodes may not know all of
                            // them, because a node that served the worker may have died in the
                            // failover.
                            let loss = history.borrow_and_update().loss;
                            let empty = Json::empty_object();
                            if loss >= CommitLoss::Possible
                                && let Err(stalled) = subscriber
                                    .push_when_ready(event::WORK_VERIFY, &empty, timeout)
                                    .await
                            {
                                return subscriber.fail(stalled.reason());
                            }
                            continue;
                        }
                    };
                    let Some(received) = received else { return };

                    let (event, payload) = match received {
                        WorkerEvent::Assigned(job) => {
                            match tasks.assignments.assignment_for_claim(&job).await {
                                Ok(assignment) => (event::TASK_ASSIGNED, assignment),
                                Err(_) => {
                                    calls.release_undelivered(&[job]).await;
                                    continue;
                                }
                            }
                        }
                        WorkerEvent::Revoked(task_id, attempt, reason) => (
                            event::TASK_REVOKED,
                            revoked_payload(task_id, attempt, reason),
                        ),
                    };
                    if let Err(stalled) = subscriber.push_when_ready(event, &payload, timeout).await
                    {
                        return subscriber.fail(stalled.reason());
                    }
                }
            });

            let message_bytes_max = socket.core.limits.message_bytes_max;
            Box::new(WorkerJoinState {
                worker,
                pool_marker: None,
                markers: HashMap::new(),
                sink: socket.sink().clone(),
                message_bytes_max,
            })
        }))
    }

    pub(super) async fn handle_worker_event(
        &mut self,
        push: ClientPush<'_>,
        event_name: &str,
        payload: &str,
    ) -> Result<PushReply, Refusal> {
        let core = &push.socket.core;
        let caller = self.worker_state(push)?.worker.caller();
        if event_name == event::WORK_READY {
            return self.handle_ready(push, &parse_checked(payload)?).await;
        }

        if event_name == event::TASK_CLAIM {
            let task_id = parse_checked::<ClaimRef>(payload)?.task_id;
            return Ok(push.claim(caller, task_id).await);
        }

        let task_id = parse_object::<ClaimRef>(payload)?.task_id;
        match event_name {
            event::TASK_RENEW => {
                let mut renewal: RenewRequest = parse_checked(payload)?;
                if let Some(claim) = renewal.take_testimony(task_id) {
                    Box::pin(core.queues.witnesses.hear_worker(caller.agent, &claim)).await?;
                }

                let (attempt, action) = renewal.into_action(&core.limits)?;
                let is_known_claim = core
                    .queues
                    .calls
                    .renew_in_memory(caller, task_id, attempt)
                    .is_some();
                // A renewal that reports no progress changes nothing in the store, so the reply is
                // immediate.
                if is_known_claim && action == WorkerAction::Renew(ProgressReport::default()) {
                    return Ok(PushReply::Now(Json::from_value(
                        &json!({ "lease_expires_at": null }),
                    )));
                }

                let response = |job: &Job| {
                    Json::from_value(&json!({ "lease_expires_at": job.state.lease_expires_at() }))
                };
                let event = core
                    .queues
                    .calls
                    .event_after_chunks_stored(caller, task_id, attempt, action)
                    .await?;
                Ok(push.submit(task_id, event, response).await)
            }
            event::TASK_RELEASE => {
                let (attempt, action) =
                    parse_checked::<ReleaseRequest>(payload)?.into_action(&core.limits)?;
                push.end_claim(caller, task_id, attempt, action).await
            }
            _ => {
                let result = push
                    .complete_or_fail(caller, task_id, event_name, payload)
                    .await;
                result.inspect_err(|refusal| {
                    core.queues
                        .calls
                        .record_rejection(&push.socket.principal, task_id, refusal)
                })
            }
        }
    }

    /// Handles `work.ready`, with which a worker reports its capabilities, its free slots and the
    /// tasks that it is still running.
    async fn handle_ready(
        &mut self,
        push: ClientPush<'_>,
        ready: &ReadyRequest,
    ) -> Result<PushReply, Refusal> {
        let core = &push.socket.core;
        let (slots, filter) = ready.validate(&core.limits)?;
        let reads_records = filter.records.is_some();
        if let Some(process) = ready.process() {
            push.socket.set_worker_process(process);
        }
        if let Some(silence_ms) = ready.silence_ms {
            push.socket.close_after_silence(silence_ms.unsigned_abs());
        }

        // This client is now a worker, and receives its tasks as assignments. It no longer needs
        // the notifications that announce, offer and revoke tasks, so `join_pool` turns them off.
        self.notifications.join_pool();
        match &filter.capabilities {
            Some(served) => self
                .online_guard
                .set_role(&ConnectionRole::worker(served.clone(), self.ignores_offers)),
            None if slots > 0 => self.online_guard.set_role(&ConnectionRole::Provider),
            // A worker that is shutting down need not repeat its capabilities.
            None => {}
        }

        let WorkerJoinState {
            worker,
            pool_marker: pool,
            markers,
            ..
        } = self.worker_state(push)?;
        if pool.is_none() {
            *pool = Some(
                core.pubsub
                    .subscribe(&pool_topic(worker.caller().agent), push.subscriber)
                    .await,
            );
        }

        // The source is the set of queues from which this worker takes tasks.
        let source = worker.source(filter.clone()).await?;
        let agent = worker.caller().agent;
        let mut topics = Vec::new();
        for capability in source.capabilities() {
            if slots > 0 {
                for version in filter.versions() {
                    topics.push(version_topic(agent, capability, version));
                }
                topics.extend(
                    filter
                        .process(agent)
                        .map(|key| process_topic(agent, key, capability)),
                );
            }
            if filter.sticky_ms.is_some()
                && let Some(name) = &filter.name
            {
                topics.push(sticky_topic(agent, name, capability));
            }
        }

        // Other nodes see from the marker subscriptions that this worker is connected. If a marker
        // disappeared even briefly, they could give this worker's reserved tasks to another worker.
        // So a marker that is still needed is kept, not recreated.
        markers.retain(|topic, _| topics.contains(topic));
        for topic in topics {
            if let Entry::Vacant(marker) = markers.entry(topic) {
                let subscription = core.pubsub.subscribe(marker.key(), push.subscriber).await;
                marker.insert(subscription);
            }
        }

        let lost_task_ids = match &ready.holding {
            Some(running_tasks) => Box::pin(push.resume_claims(worker, running_tasks)).await,
            None => Ok(Vec::new()),
        };
        if let Ok(lost_task_ids) = &lost_task_ids {
            let mut reply = json!({
                "lost": lost_task_ids,
                "connection": worker.connection(),
                "now": core.environment.now(),
            });
            if reads_records {
                reply["records"] = true.into();
            }
            if filter.name.is_some() && !lost_task_ids.is_empty() {
                let reasons = worker.revocation_reasons(lost_task_ids).await;
                reply["reasons"] = json!(reasons);
            }
            if let Some(kept_task_ids) = &ready.keeping {
                let dropped = worker.no_longer_kept(filter.process(agent), kept_task_ids);
                reply["dropped"] = json!(Box::pin(dropped).await);
            }

            // Send the reply before `set_slots` allows new assignments. The reply lists the tasks
            // that the worker has lost and must cancel. If one of those tasks were assigned again
            // first, the worker would cancel the new attempt by mistake.
            push.subscriber
                .reply(push.reference, ReplyStatus::Ok, &Json::from_value(&reply));
        }

        worker.set_slots(slots, source);
        lost_task_ids.map(|_| PushReply::Later)
    }
}
