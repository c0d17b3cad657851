//! Takes the tasks of one capability on one connection, and runs an attempt for each.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::attempt::Attempt;
use super::meters::check_budget;
use super::middleware::{self, Invocation, InvocationKind};
use super::process::{Process, UNWIND_WITHIN};
use super::records::ROOT;
use super::signing::OwnAgent;
use super::state::State;
use super::stopping::StopReason;
use super::supervisor::Supervisor;
use super::waits::milliseconds;
use super::{Handler, HandlerOptions, Task};
use crate::client::api::Backoff;
use crate::client::channel::Channel;
use crate::client::{items, text};
use crate::error::{Error, Result, contain};

const UPGRADE_POLL: Duration = Duration::from_secs(2);
/// How long a draining worker without tasks waits for an answer from the server.
const IDLE_EXIT_WITHIN: Duration = Duration::from_secs(1);

pub struct Consumer {
    pub channel: Arc<Channel>,
    pub agent: Arc<OwnAgent>,
    pub capability: String,
    pub handler: Handler,
    pub options: HandlerOptions,
    pub process: Arc<Process>,
    pub slots: usize,
    /// The server refills a slot as soon as its claim ends, but the handler keeps its permit until
    /// it has unwound.
    pub free_slots: Semaphore,
    pub attempts: watch::Sender<Vec<Arc<Attempt>>>,
}

impl Consumer {
    /// Stays connected until it is refused.
    pub async fn run(self: &Arc<Self>) -> Result {
        let mut backoff = Backoff::default();
        let mut has_joined = false;
        let mut logged = None;
        loop {
            let mut has_rejoined = false;
            let on_join = async {
                self.offer_slots(has_joined)
                    .await
                    .map(|()| has_rejoined = true)
            };
            let error = self
                .channel
                .connect(on_join, &|event, payload| self.on_event(event, payload))
                .await;

            if has_rejoined {
                (self.process.log)("the connection to Muster was lost; reconnecting");
                backoff = Backoff::default();
                has_joined = true;
                logged = None;
            } else if has_joined && error.is_retryable() && logged.as_ref() != Some(&error) {
                (self.process.log)(&error.to_string());
                logged = Some(error.clone());
            }

            if has_joined && error.is_retryable() {
                backoff.pause(&error).await;
            } else {
                backoff.pause_or_fail(error, false).await?;
            }
        }
    }

    /// Withdraws the slots while the program's runtime is blocked. Returns only if the server
    /// refuses that.
    pub async fn follow_health(&self) -> Result {
        let mut is_blocked = self.process.is_blocked.subscribe();
        loop {
            is_blocked.changed().await?;
            self.update_offer().await?;
            if *is_blocked.borrow() {
                // These tasks arrived before the blockage was noticed. Releasing them uses none of
                // their tries.
                for attempt in self
                    .attempts
                    .borrow()
                    .iter()
                    .filter(|held| !held.begun.is_cancelled())
                {
                    attempt.stop(StopReason::Lost);
                }
            }
        }
    }

    /// Tells the server that the worker is draining, and returns when it holds no task.
    pub async fn drain(&self) -> Result {
        if self.attempts.borrow().is_empty() && !*self.channel.is_ready.borrow() {
            return Ok(());
        }

        let sign_off = async {
            self.update_offer().await?;
            // An assignment may have been on its way.
            sleep(Duration::from_millis(200)).await;
            self.attempts.subscribe().wait_for(Vec::is_empty).await?;
            let mut offer = self.offer();
            offer["holding"] = json!([]);
            self.channel.push("work.ready", &offer.to_string()).await
        };

        tokio::select! {
            signed_off = sign_off => signed_off,
            idle = self.stay_idle() => idle,
        }
    }

    async fn stay_idle(&self) -> Result {
        let mut attempts = self.attempts.subscribe();
        loop {
            attempts.wait_for(Vec::is_empty).await?;
            if timeout(IDLE_EXIT_WITHIN, attempts.changed()).await.is_err() {
                return Ok(());
            }
        }
    }

    pub fn release_all(&self) {
        self.attempts
            .borrow()
            .iter()
            .for_each(|attempt| attempt.stop(StopReason::Shutdown));
    }

    pub fn needs_slot(&self) -> bool {
        !self.process.takes_tasks() || self.attempts.borrow().len() >= self.slots
    }

    /// The payload of `work.ready` for the worker's current state.
    fn offer(&self) -> Value {
        let HandlerOptions {
            version,
            continues,
            is_raw,
            sticky,
            ..
        } = &self.options;

        let mut offer =
            json!({ "slots": 0, "capabilities": [self.capability], "name": self.process.name });
        if self.process.takes_tasks() {
            offer["slots"] = self.slots.into();
            offer["sticky_ms"] = sticky.map(milliseconds).into();
        }
        if !is_raw {
            offer["records"] = json!({ "version": version, "continues": continues });
        }
        offer
    }

    /// Each try builds the offer anew, so that an outdated one cannot replace a newer one.
    async fn update_offer(&self) -> Result {
        let mut backoff = Backoff::default();
        loop {
            self.channel.ready().await;
            match self
                .channel
                .push_once("work.ready", &self.offer().to_string())
                .await
            {
                Err(error) if error.is_retryable() => backoff.pause(&error).await,
                reply => return reply.map(drop),
            }
        }
    }

    /// An older node would drop the records without a word, so the worker asks before it takes any
    /// task.
    async fn await_upgrade(&self) -> Result {
        let question = json!({ "slots": 0, "records": {}, "name": self.process.name }).to_string();
        for asked in 0_u64.. {
            match self.channel.push_once("work.ready", &question).await {
                Ok(reply) if reply["records"] == true => break,
                Err(error) if error.code() != Some("upgrade_pending") => return Err(error),
                _ if asked == 0 => (self.process.log)(
                    "Waiting until all nodes of Muster are upgraded. This library needs step records, \
                     which older nodes do not support.",
                ),
                _ => {}
            }
            sleep(UPGRADE_POLL).await;
        }

        Ok(())
    }

    async fn offer_slots(&self, has_joined: bool) -> Result {
        if !has_joined && !self.options.is_raw {
            self.await_upgrade().await?;
        }

        let held = self.attempts.borrow().clone();
        let mut ready = self.offer();
        ready["holding"] = held
            .iter()
            .map(|attempt| attempt.with_claim(json!({})))
            .collect();

        let reply = self
            .channel
            .push_once("work.ready", &ready.to_string())
            .await?;

        for attempt in held {
            attempt.change(|state| {
                state.outcomes.message_news += 1;
                state.note_events(None);
                state.outcomes.refresh_soon();
            });
            if items(&reply["lost"]).contains(&attempt.task["id"]) {
                attempt.lose(StopReason::of_revocation(text(
                    &reply["reasons"][attempt.id()],
                )));
            }
        }

        Ok(())
    }

    fn on_event(self: &Arc<Self>, event: &str, payload: Value) {
        let task = &payload["task"];
        let number = payload["attempt"].as_u64().unwrap_or_default();
        match event {
            "task.assigned" => {
                self.revoke(&task["id"], number, StopReason::Lost);
                self.start(payload);
            }
            "task.revoked" => self.revoke(
                &payload["task_id"],
                number,
                StopReason::of_revocation(text(&payload["reason"])),
            ),
            "task.answered" => self.announce(&payload["task_id"], |state| {
                state.answered(
                    text(&payload["question"]),
                    payload["answer"].clone(),
                    &payload["answered_at"],
                )
            }),
            "task.event" => self.announce(&payload["task_id"], |state| {
                state.note_events(payload["name"].as_str())
            }),
            "task.completed" | "task.failed" | "task.cancelled" => {
                self.announce(&task["parent_task_id"], |state| state.child_ended(task));
            }
            "new_message" => self.announce(&payload["payload"]["task_id"], |state| {
                state.outcomes.message_news += 1
            }),
            _ => {}
        }
    }

    fn revoke(&self, task: &Value, number: u64, reason: StopReason) {
        for attempt in self
            .attempts
            .borrow()
            .iter()
            .filter(|held| task == held.id() && held.number <= number)
        {
            attempt.lose(reason);
        }
    }

    fn announce(&self, task: &Value, news: impl Fn(&mut State)) {
        for attempt in self
            .attempts
            .borrow()
            .iter()
            .filter(|held| task == held.id())
        {
            attempt.change(&news);
        }
    }

    fn start(self: &Arc<Self>, mut claim: Value) {
        let attempt = Arc::new(Attempt::new(
            self.channel.clone(),
            self.agent.clone(),
            self.process.clone(),
            &mut claim,
        ));

        if !self.process.takes_tasks() {
            attempt.stop(StopReason::Shutdown);
        }

        self.attempts
            .send_modify(|attempts| attempts.push(attempt.clone()));
        let (result, handler) = oneshot::channel();
        self.process
            .handlers
            .spawn(self.clone().run_handler(attempt.clone(), claim, result));

        let consumer = self.clone();
        tokio::spawn(async move {
            let supervisor = Supervisor {
                attempt: &attempt,
                consumer: &consumer,
            };
            if let Some(Err(error)) = attempt
                .lost
                .run_until_cancelled(Box::pin(supervisor.run(handler)))
                .await
            {
                (attempt.log)(&format!(
                    "task {}: cannot tell the server that the attempt has ended: {error}",
                    attempt.id()
                ));
            }

            consumer
                .attempts
                .send_modify(|attempts| attempts.retain(|held| !Arc::ptr_eq(held, &attempt)));
        });
    }

    /// Runs the handler on the program's runtime, and occupies a slot until it has unwound.
    async fn run_handler(
        self: Arc<Self>,
        attempt: Arc<Attempt>,
        claim: Value,
        result: oneshot::Sender<Result<Value>>,
    ) {
        let process = &self.process;
        let admission = async {
            let _overdue = timeout(UNWIND_WITHIN, process.await_predecessors(&attempt)).await;
            self.free_slots.acquire().await
        };
        let _slot = tokio::select! {
            biased;
            () = attempt.ended.cancelled() => return,
            () = process.drain.cancelled() => return attempt.stop(StopReason::Shutdown),
            slot = admission => slot,
        };

        let handler = contain(call_handler(self.clone(), Task(attempt.clone()), claim));
        #[cfg(feature = "opentelemetry")]
        let handler = crate::trace::in_span(&attempt.task, handler);
        let handler = handler.map(|returned| drop(result.send(returned)));
        let handler = AbortOnDropHandle::new(attempt.running.spawn_on(handler, &process.runtime));
        attempt.ended.cancelled().await;
        drop(handler);
        process.unwind(&attempt).await;
    }

    async fn call_with_middleware(&self, task: Task) -> Result<Value> {
        if self.process.middleware.is_empty() {
            return (self.handler)(task).await;
        }
        let call = Invocation {
            kind: InvocationKind::Handler,
            name: self.capability.clone(),
            task: task.clone(),
        };
        let handler = self.handler.clone();
        middleware::wrap(&call, Box::pin(contain(async move { handler(task).await }))).await
    }
}

async fn call_handler(consumer: Arc<Consumer>, task: Task, claim: Value) -> Result<Value> {
    task.0.begun.cancel();
    if let Some(why) = task.0.task["unreadable"].as_str() {
        return Err(Error::fatal(format!(
            "the task's input cannot be read: {why}"
        )));
    }

    let attempt = task.0.clone();
    if let Err(error) = attempt.load(claim).await {
        (attempt.log)(&format!(
            "task {}: cannot read the step records: {error}",
            attempt.id()
        ));
        attempt.stop(StopReason::Lost);
        return Ok(Value::Null);
    }

    // A replay may have nothing new to pay for.
    if attempt.state.lock().replay.records.all().is_empty() {
        check_budget(&attempt, ROOT).await?;
    }

    let mut running = pin!(attempt.run_in(ROOT, consumer.call_with_middleware(task)));
    let counted = poll_fn(|context| {
        let polled = running.as_mut().poll(context);
        let polls = &mut attempt.state.lock().anchored_polls;
        *polls = polls.saturating_sub(1);
        if *polls > 0 {
            // Otherwise a poll for a timer or for I/O, much later, would count as anchored.
            context.waker().wake_by_ref();
        }
        polled
    });

    tokio::select! {
        // First, so that the handler never sees the end as an error of its wait, which it might act
        // on.
        biased;
        () = attempt.ended.cancelled() => Ok(Value::Null),
        outcome = counted => outcome,
    }
}
