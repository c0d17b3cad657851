//! The work queue events on `agent:<id>`: claiming tasks and ending claims.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::read;
use muster_protocol::tasks::outcome::{Completion, Failure};
use muster_protocol::tasks::queues::event::{Act, Event, Report};
use muster_protocol::tasks::queues::job::Job;
use muster_protocol::tasks::queues::request::{Closing, Named, Ready, Release, Renewal};
use muster_protocol::tasks::task::Ending;
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::Status;
use muster_protocol::wire::topic::event;
use serde_json::json;

use super::{AgentChannel, Answer};
use crate::egress::Outlet;
use crate::phoenix::socket::Socket;
use crate::pubsub::Subscription;
use crate::tasks::queues::{Caller, Heard, WorkerHandle, pool_topic, revoked};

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
    door: WorkerHandle,
    /// Shows all nodes that the agent has a pool.
    pool: Option<Subscription>,
}

/// A push, and where its answer goes.
#[derive(Clone, Copy)]
pub(super) struct Push<'a> {
    pub socket: &'a Arc<Socket>,
    pub outlet: &'a Arc<Outlet>,
    pub reference: &'a Ref,
}

impl Push<'_> {
    /// Replies asynchronously, so that the calls of one socket can share a transaction.
    async fn submit(self, task: TaskId, event: Event, response: fn(&Job) -> Json) -> Answer {
        let (outlet, reference) = (self.outlet.clone(), self.reference.clone());
        let queues = &self.socket.core.tasks.queues;
        let submitted = queues.submit(task, event, move |answer| {
            match answer {
                Ok((job, _)) => outlet.reply_soon(&reference, Status::Ok, &response(&job)),
                Err(refusal) => outlet.reply_soon(&reference, Status::Error, &refusal.response()),
            };
        });
        submitted.await;
        Answer::Later
    }

    async fn end_claim(
        self,
        caller: Caller,
        task: TaskId,
        attempt: Option<u32>,
        act: Act,
    ) -> Result<Answer, Refusal> {
        let event = self.socket.core.tasks.queues.after_chunks_stored(caller, task, attempt, act).await?;
        Ok(self.submit(task, event, |_| Json::empty_object()).await)
    }

    async fn finish(
        self,
        caller: Caller,
        task: TaskId,
        closing: Closing,
        ending: Ending,
    ) -> Result<Answer, Refusal> {
        let tasks = &self.socket.core.tasks;
        tasks.check_ending(&ending)?;
        if tasks.queues.renew_here(caller, task, closing.attempt).is_none() {
            let parties = tasks.streams.parties(task).await?;
            let parties = parties.filter(|parties| parties.is_queued || parties.provider == caller.agent);
            if !parties.ok_or(ErrorCode::NotFound)?.is_queued {
                let by = Some(caller.agent);
                return Box::pin(tasks.finish(task, ending, by, by))
                    .await
                    .map(|_| Answer::Now(Json::empty_object()));
            }
        }
        self.end_claim(caller, task, closing.attempt, closing.act(ending)?).await
    }
}

impl AgentChannel {
    /// The join's worker id, if it is registered as a worker.
    pub(super) fn door(&self) -> Option<u64> {
        self.working.as_ref()?.door.caller().door
    }

    fn working(&mut self, Push { socket, outlet, .. }: Push<'_>) -> Result<&mut Working, Refusal> {
        socket.principal.require(Scope::Write)?;
        let agent = socket.principal.acting_agent()?;
        Ok(self.working.get_or_insert_with(|| {
            let (door, mut hearing) = socket.core.tasks.queues.open(agent);
            let (outlet, patience) =
                (outlet.clone(), Duration::from_millis(socket.core.limits.reader_stall_timeout_ms));
            tokio::spawn(async move {
                while let Some(heard) = hearing.recv().await {
                    let (event, payload) = match heard {
                        Heard::Assigned(job) => (event::TASK_ASSIGNED, Json::of(&job.assignment())),
                        Heard::Revoked(task, attempt, reason) => {
                            (event::TASK_REVOKED, revoked(task, attempt, reason))
                        }
                    };
                    if let Err(stalled) = outlet.push_in_turn(event, &payload, patience).await {
                        return outlet.fail(stalled.reason());
                    }
                }
            });
            Box::new(Working { door, pool: None })
        }))
    }

    pub(super) async fn work(
        &mut self,
        push: Push<'_>,
        name: &str,
        payload: &str,
    ) -> Result<Answer, Refusal> {
        let (core, caller) = (&push.socket.core, self.working(push)?.door.caller());
        if name == event::WORK_READY {
            return self.ready(push, &read(payload)?).await;
        }
        let task = read::<Named>(payload)?.task_id;
        match name {
            event::TASK_CLAIM => Ok(push
                .submit(task, Event::Claim(caller.into(), None), |job| Json::of(&job.assignment()))
                .await),
            event::TASK_RENEW => {
                let (attempt, report) = read::<Renewal>(payload)?.read(&core.limits)?;
                if core.tasks.queues.renew_here(caller, task, attempt).is_some()
                    && report == Report::default()
                {
                    return Ok(Answer::Now(Json::of(&json!({ "lease_expires_at": null }))));
                }
                let response =
                    |job: &Job| Json::of(&json!({ "lease_expires_at": job.work.lease_expires_at() }));
                Ok(push.submit(task, Event::Call(caller.into(), attempt, Act::Renew(report)), response).await)
            }
            event::TASK_RELEASE => {
                let (attempt, act) = read::<Release>(payload)?.read(&core.limits)?;
                push.end_claim(caller, task, attempt, act).await
            }
            event::TASK_COMPLETE => {
                let done: Completion = read(payload)?;
                push.finish(caller, task, done.closing(), done.ending()).await
            }
            _ => {
                let failure: Failure = read(payload)?;
                push.finish(caller, task, failure.closing(), failure.ending()).await
            }
        }
    }

    async fn ready(&mut self, push: Push<'_>, ready: &Ready) -> Result<Answer, Refusal> {
        let core = &push.socket.core;
        let (slots, wishes) = ready.read(&core.limits)?;
        self.joined.join_pool();
        let Working { door, pool } = self.working(push)?;
        if pool.is_none() {
            *pool = Some(core.pubsub.subscribe(&pool_topic(door.caller().agent), push.outlet).await);
        }
        let reach = door.reach(wishes).await?;
        let lost = match &ready.holding {
            Some(holding) => door.hold(holding).await,
            None => Ok(Vec::new()),
        };
        // Reply before filling slots, or a worker stopping a lost task could stop a new claim of the same task.
        let answered = lost
            .map(|lost| push.outlet.reply(push.reference, Status::Ok, &Json::of(&json!({ "lost": lost }))));
        door.take(slots, reach);
        answered?;
        Ok(Answer::Later)
    }
}
