//! The work queue events on `agent:<id>`: claiming tasks and ending claims.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::read;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::queues::request::{ClaimRef, Ready, Release, Renewal};
use muster_protocol::tasks::damage::stops;
use muster_protocol::tasks::lifecycle::event::{Act, Event, Report};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::outcome::{Closing, Completion, Failure};
use muster_protocol::tasks::record::Ending;
use muster_protocol::wire::phoenix::encode::Status;
use muster_protocol::wire::topic::event;
use muster_protocol::wire::websocket::CloseCode;
use serde_json::json;

use super::{AgentChannel, Answer};
use crate::egress::Sink;
use crate::files::holding::attach_output;
use crate::phoenix::channels::Push;
use crate::pubsub::Subscription;
use crate::queues::{
    Answered, Caller, WorkerEvent, WorkerHandle, pool_topic, revoked, sticky_topic, version_topic,
};
use crate::runtime::reply::Reply;
use crate::runtime::span;

pub(super) const EVENTS: [&str; 6] = [
    event::WORK_READY,
    event::TASK_CLAIM,
    event::TASK_RENEW,
    event::TASK_RELEASE,
    event::TASK_COMPLETE,
    event::TASK_FAIL,
];

/// A join's worker state, created by its first work queue event.
pub(super) struct Working {
    worker: WorkerHandle,
    /// Shows all nodes that the agent has a pool.
    pool: Option<Subscription>,
    /// Shows all nodes which versions it continues, and for which capabilities it is sticky. The
    /// keys are the topics.
    markers: HashMap<String, Subscription>,
    sink: Arc<Sink>,
    message_bytes_max: usize,
}

impl Drop for Working {
    fn drop(&mut self) {
        if self.sink.close_code() == Some(CloseCode::TooBig) {
            let limit = self.message_bytes_max;
            self.worker.note_refusal(format!(
                "a message exceeded `limits.message_bytes_max` ({limit})"
            ));
        }
    }
}

impl Push<'_> {
    /// Replies asynchronously, so that the calls of one socket can share a transaction.
    async fn submit(self, task: TaskId, event: Event, response: fn(&Job) -> Json) -> Answer {
        let reply = self.reply_later(move |(job, _): &Answered| response(job));
        self.socket
            .core
            .queues
            .calls
            .submit(task, event, reply)
            .await;
        Answer::Later
    }

    /// `task.claim`
    async fn claim(self, caller: Caller, task: TaskId) -> Answer {
        let reply = self.reply_later(Json::clone);
        let loader = self.socket.core.tasks.clone();
        let claimed = Reply::<Answered>::new(move |answer| match answer {
            Ok((job, _))
                if job.task().is_some_and(|task| {
                    task.needs_loading() || stops(task, job.checkpoint.as_ref())
                }) =>
            {
                span::spawn(async move { reply.send(loader.assignments.of_claim(&job).await) });
            }
            answer => reply.send(answer.map(|(job, _)| Json::of(&job.assignment()))),
        });

        self.socket
            .core
            .queues
            .calls
            .submit(task, Event::Claim(caller.into(), None), claimed)
            .await;
        Answer::Later
    }

    async fn end_claim(
        self,
        caller: Caller,
        task: TaskId,
        attempt: Option<u32>,
        act: Act,
    ) -> Result<Answer, Refusal> {
        let event = self
            .socket
            .core
            .queues
            .calls
            .after_chunks_stored(caller, task, attempt, act)
            .await?;
        Ok(self.submit(task, event, |_| Json::empty_object()).await)
    }

    /// `task.complete` or `task.fail`
    async fn end(
        self,
        caller: Caller,
        task: TaskId,
        name: &str,
        payload: &str,
    ) -> Result<Answer, Refusal> {
        if name == event::TASK_COMPLETE {
            let done: Completion = read(payload)?;
            return self
                .finish(caller, task, done.closing(), done.ending())
                .await;
        }
        let failure: Failure = read(payload)?;
        self.finish(caller, task, failure.closing(), failure.ending())
            .await
    }

    async fn finish(
        self,
        caller: Caller,
        task: TaskId,
        closing: Closing,
        ending: Ending,
    ) -> Result<Answer, Refusal> {
        let core = &self.socket.core;
        let ending = ending.within(&self.socket.core.limits)?;
        attach_output(&core.context, caller.agent, task, &ending.document).await?;
        if core
            .queues
            .calls
            .renew_in_memory(caller, task, closing.attempt)
            .is_none()
        {
            let parties = core.streams.parties(task).await?;
            let parties =
                parties.filter(|parties| parties.is_queued || parties.provider == caller.agent);
            if !parties.ok_or(ErrorCode::NotFound)?.is_queued {
                let by = Some(caller.agent);
                return Box::pin(core.tasks.endings.finish(task, ending, by, by))
                    .await
                    .map(|_| Answer::Now(Json::empty_object()));
            }
        }

        self.end_claim(caller, task, closing.attempt, closing.act(ending)?)
            .await
    }
}

impl AgentChannel {
    /// The join's worker id, if it is registered as a worker.
    pub(super) fn worker_id(&self) -> Option<u64> {
        self.working.as_ref()?.worker.caller().worker_id
    }

    fn working(&mut self, Push { socket, outlet, .. }: Push<'_>) -> Result<&mut Working, Refusal> {
        let agent = socket.principal.acting_agent()?;
        Ok(self.working.get_or_insert_with(|| {
            let (worker, mut events) = socket.core.queues.workers.register(agent);
            let outlet = outlet.clone();
            let timeout = Duration::from_millis(socket.core.limits.reader_stall_timeout_ms);
            let tasks = socket.core.tasks.clone();
            let calls = socket.core.queues.calls.clone();
            span::spawn(async move {
                while let Some(received) = events.recv().await {
                    let (event, payload) = match received {
                        WorkerEvent::Assigned(job) => {
                            match tasks.assignments.of_claim(&job).await {
                                Ok(assignment) => (event::TASK_ASSIGNED, assignment),
                                Err(_) => {
                                    calls.release_undelivered(&[job]).await;
                                    continue;
                                }
                            }
                        }
                        WorkerEvent::Revoked(task, attempt, reason) => {
                            (event::TASK_REVOKED, revoked(task, attempt, reason))
                        }
                    };
                    if let Err(stalled) = outlet.push_when_ready(event, &payload, timeout).await {
                        return outlet.fail(stalled.reason());
                    }
                }
            });

            let message_bytes_max = socket.core.limits.message_bytes_max;
            Box::new(Working {
                worker,
                pool: None,
                markers: HashMap::new(),
                sink: socket.sink().clone(),
                message_bytes_max,
            })
        }))
    }

    pub(super) async fn work(
        &mut self,
        push: Push<'_>,
        name: &str,
        payload: &str,
    ) -> Result<Answer, Refusal> {
        let core = &push.socket.core;
        let caller = self.working(push)?.worker.caller();
        if name == event::WORK_READY {
            return self.ready(push, &read(payload)?).await;
        }

        let task = read::<ClaimRef>(payload)?.task_id;
        match name {
            event::TASK_CLAIM => Ok(push.claim(caller, task).await),
            event::TASK_RENEW => {
                let (attempt, act) = read::<Renewal>(payload)?.read(&core.limits)?;
                if core
                    .queues
                    .calls
                    .renew_in_memory(caller, task, attempt)
                    .is_some()
                    && act == Act::Renew(Report::default())
                {
                    return Ok(Answer::Now(Json::of(&json!({ "lease_expires_at": null }))));
                }

                let response = |job: &Job| {
                    Json::of(&json!({ "lease_expires_at": job.work.lease_expires_at() }))
                };
                let event = core
                    .queues
                    .calls
                    .after_chunks_stored(caller, task, attempt, act)
                    .await?;
                Ok(push.submit(task, event, response).await)
            }
            event::TASK_RELEASE => {
                let (attempt, act) = read::<Release>(payload)?.read(&core.limits)?;
                push.end_claim(caller, task, attempt, act).await
            }
            _ => {
                let ended = push.end(caller, task, name, payload).await;
                ended.inspect_err(|refusal| {
                    core.queues
                        .calls
                        .note_refusal(&push.socket.principal, task, refusal)
                })
            }
        }
    }

    async fn ready(&mut self, push: Push<'_>, ready: &Ready) -> Result<Answer, Refusal> {
        let core = &push.socket.core;
        let (slots, filter) = ready.read(&core.limits)?;
        let reads_records = filter.records.is_some();
        if reads_records {
            core.upgrades.require(Feature::StepRecords).await?;
        }
        if let Some(ms) = ready.silence_ms {
            push.socket.close_after_silence(ms.unsigned_abs());
        }

        self.joined.join_pool();
        let Working {
            worker,
            pool,
            markers,
            ..
        } = self.working(push)?;
        if pool.is_none() {
            *pool = Some(
                core.pubsub
                    .subscribe(&pool_topic(worker.caller().agent), push.outlet)
                    .await,
            );
        }

        let source = worker.source(filter.clone()).await?;
        let agent = worker.caller().agent;
        let mut topics = Vec::new();
        for capability in source.capabilities() {
            topics.extend(
                filter
                    .versions()
                    .filter(|_| slots > 0)
                    .map(|version| version_topic(agent, capability, version)),
            );

            topics.extend(
                filter
                    .sticky_ms
                    .and(filter.name.as_ref())
                    .map(|name| sticky_topic(agent, name, capability)),
            );
        }

        // A marker that stays must have no gap, in which another worker could take this one's
        // sticky tasks.
        markers.retain(|topic, _| topics.contains(topic));
        for topic in topics {
            if let Entry::Vacant(marker) = markers.entry(topic) {
                let subscription = core.pubsub.subscribe(marker.key(), push.outlet).await;
                marker.insert(subscription);
            }
        }

        let lost = match &ready.holding {
            Some(holding) => worker.hold(holding).await,
            None => Ok(Vec::new()),
        };
        if let Ok(lost) = &lost {
            let mut reply = json!({ "lost": lost });
            if reads_records {
                reply["records"] = true.into();
            }
            if filter.name.is_some() && !lost.is_empty() {
                let reasons = worker.reasons_for(lost).await;
                reply["reasons"] = json!(reasons);
            }

            // Reply before filling slots, or a worker stopping a lost task could stop a new claim
            // of the same task.
            push.outlet
                .reply(push.reference, Status::Ok, &Json::of(&reply));
        }

        worker.set_slots(slots, source);
        lost.map(|_| Answer::Later)
    }
}
