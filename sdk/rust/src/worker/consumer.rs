//! Takes the tasks of one capability on one connection, and runs an attempt for each.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::attempt::Attempt;
use super::meters::check_budget;
use super::records::ROOT;
use super::signing::OwnAgent;
use super::state::State;
use super::supervisor::Supervisor;
use super::{Handler, HandlerOptions, Task};
use crate::Log;
use crate::client::api::Backoff;
use crate::client::channel::Channel;
use crate::client::{items, text};
use crate::error::{Error, Result, contain};

const UPGRADE_POLL: Duration = Duration::from_secs(2);

pub struct Consumer {
    pub channel: Arc<Channel>,
    pub agent: Arc<OwnAgent>,
    pub capability: String,
    pub handler: Handler,
    pub options: HandlerOptions,
    /// The runtime of the program, on which handlers run.
    pub runtime: Handle,
    pub slots: AtomicUsize,
    pub attempts: watch::Sender<Vec<Arc<Attempt>>>,
    pub log: Log,
}

impl Consumer {
    /// Stays connected until it is refused.
    pub async fn run(self: &Arc<Self>) -> Result {
        let mut backoff = Backoff::default();
        let mut has_joined = false;
        let mut logged = None;
        loop {
            let mut has_rejoined = false;
            let on_join = async { self.offer_slots(has_joined).await.map(|()| has_rejoined = true) };
            let error = self.channel.connect(on_join, &|event, payload| self.on_event(event, payload)).await;
            if has_rejoined {
                (self.log)("the connection to Muster was lost; reconnecting");
                (backoff, has_joined, logged) = (Backoff::default(), true, None);
            } else if has_joined && error.is_retryable() && logged.as_ref() != Some(&error) {
                (self.log)(&error.to_string());
                logged = Some(error.clone());
            }
            if has_joined && error.is_retryable() {
                backoff.pause(&error).await;
            } else {
                backoff.pause_or_fail(error, false).await?;
            }
        }
    }

    /// Takes no more tasks, and returns when it holds none.
    pub async fn drain(&self) -> Result {
        self.slots.store(0, Ordering::Relaxed);
        if self.attempts.borrow().is_empty() && !*self.channel.is_ready.borrow() {
            return Ok(());
        }
        self.channel.push("work.ready", r#"{"slots":0}"#).await?;
        // An assignment may have been on its way.
        tokio::time::sleep(Duration::from_millis(200)).await;
        self.attempts.subscribe().wait_for(Vec::is_empty).await?;
        self.channel.push("work.ready", r#"{"slots":0,"holding":[]}"#).await
    }

    pub fn release_all(&self) {
        self.attempts.borrow().iter().for_each(|attempt| attempt.ended.cancel());
    }

    pub fn needs_slot(&self) -> bool {
        self.attempts.borrow().len() >= self.slots.load(Ordering::Relaxed)
    }

    /// An older node would drop the records without a word, so the worker asks before it takes any task.
    async fn await_upgrade(&self) -> Result {
        for asked in 0_u64.. {
            match self.channel.push_once("work.ready", r#"{"slots":0,"records":{}}"#).await {
                Ok(reply) if reply["records"] == true => break,
                Err(error) if error.code() != Some("upgrade_pending") => return Err(error),
                _ if asked == 0 => (self.log)(
                    "Waiting until all nodes of Muster are upgraded: this library needs step records.",
                ),
                _ => {}
            }
            tokio::time::sleep(UPGRADE_POLL).await;
        }
        Ok(())
    }

    async fn offer_slots(&self, has_joined: bool) -> Result {
        let HandlerOptions { version, continues, is_raw, .. } = &self.options;
        if !has_joined && !is_raw {
            self.await_upgrade().await?;
        }
        let held = self.attempts.borrow().clone();
        let holding: Vec<_> = held.iter().map(|attempt| attempt.with_claim(json!({}))).collect();
        let mut ready = json!({ "slots": self.slots, "capabilities": [self.capability], "holding": holding });
        if !is_raw {
            ready["records"] = json!({ "version": version, "continues": continues });
        }
        let reply = self.channel.push_once("work.ready", &ready.to_string()).await?;
        for attempt in held {
            attempt.change(|state| {
                state.outcomes.message_news += 1;
                state.note_events(None);
                state.outcomes.refresh_soon();
            });
            if items(&reply["lost"]).contains(&attempt.task["id"]) {
                attempt.lost.cancel();
            }
        }
        Ok(())
    }

    fn on_event(self: &Arc<Self>, event: &str, payload: Value) {
        let task = &payload["task"];
        let number = payload["attempt"].as_u64().unwrap_or_default();
        match event {
            "task.assigned" => {
                self.revoke(&task["id"], number);
                self.start(payload);
            }
            "task.revoked" => self.revoke(&payload["task_id"], number),
            "task.answered" => self.announce(&payload["task_id"], |state| {
                state.answered(text(&payload["question"]), payload["answer"].clone(), &payload["answered_at"])
            }),
            "task.event" => {
                self.announce(&payload["task_id"], |state| state.note_events(payload["name"].as_str()))
            }
            "task.completed" | "task.failed" | "task.cancelled" => {
                self.announce(&task["parent_task_id"], |state| state.child_ended(task));
            }
            "new_message" => {
                self.announce(&payload["payload"]["task_id"], |state| state.outcomes.message_news += 1)
            }
            _ => {}
        }
    }

    fn revoke(&self, task: &Value, number: u64) {
        for attempt in self.attempts.borrow().iter().filter(|held| task == held.id() && held.number <= number)
        {
            attempt.lost.cancel();
        }
    }

    fn announce(&self, task: &Value, news: impl Fn(&mut State)) {
        for attempt in self.attempts.borrow().iter().filter(|held| task == held.id()) {
            attempt.change(&news);
        }
    }

    fn start(self: &Arc<Self>, mut claim: Value) {
        let attempt =
            Arc::new(Attempt::new(self.channel.clone(), self.agent.clone(), self.log.clone(), &mut claim));
        if self.slots.load(Ordering::Relaxed) == 0 {
            attempt.ended.cancel();
        }
        self.attempts.send_modify(|attempts| attempts.push(attempt.clone()));
        let handler = contain(call_handler(self.handler.clone(), Task(attempt.clone()), claim));
        #[cfg(feature = "opentelemetry")]
        let handler = crate::trace::in_span(&attempt.task, handler);
        let handler = AbortOnDropHandle::new(self.runtime.spawn(handler));
        let consumer = self.clone();
        tokio::spawn(async move {
            let supervisor = Supervisor { attempt: &attempt, consumer: &consumer };
            if let Some(Err(error)) =
                attempt.lost.run_until_cancelled(Box::pin(supervisor.run(handler))).await
            {
                (consumer.log)(&format!("task {} could not be ended: {error}", attempt.id()));
            }
            consumer.attempts.send_modify(|attempts| attempts.retain(|held| !Arc::ptr_eq(held, &attempt)));
        });
    }
}

async fn call_handler(handler: Handler, task: Task, claim: Value) -> Result<Value> {
    if let Some(why) = task.0.task["unreadable"].as_str() {
        return Err(Error::fatal(format!("the task's input cannot be read: {why}")));
    }
    let attempt = task.0.clone();
    if let Err(error) = attempt.load(claim).await {
        (attempt.log)(&format!("task {}: its records cannot be read: {error}", attempt.id()));
        attempt.ended.cancel();
        return Ok(Value::Null);
    }
    // A replay may have nothing new to pay for.
    if attempt.state.lock().replay.records.all().is_empty() {
        check_budget(&attempt, ROOT).await?;
    }
    let mut running = pin!(attempt.run_in(ROOT, async { handler(task).await }));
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
        // First, so that the handler never sees the end as an error of its wait, which it might act on.
        biased;
        () = attempt.ended.cancelled() => Ok(Value::Null),
        outcome = counted => outcome,
    }
}
