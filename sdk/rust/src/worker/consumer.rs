//! Takes the tasks of one capability on one connection, and runs an attempt for each.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::attempt::Attempt;
use super::channel::Channel;
use super::supervisor::Supervisor;
use super::{Handler, Task};
use crate::Log;
use crate::client::api::Backoff;
use crate::client::{items, text};
use crate::error::{Error, Result, contain};

pub struct Consumer {
    pub channel: Arc<Channel>,
    pub capability: String,
    pub handler: Handler,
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
        loop {
            let mut has_rejoined = false;
            let on_join = async { self.offer_slots().await.map(|()| has_rejoined = true) };
            let error = self.channel.connect(on_join, &|event, payload| self.on_event(event, payload)).await;
            if has_rejoined {
                (self.log)("the connection to Muster was lost; reconnecting");
                (backoff, has_joined) = (Backoff::default(), true);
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

    async fn offer_slots(&self) -> Result {
        let held = self.attempts.borrow().clone();
        let holding: Vec<_> = held.iter().map(|attempt| attempt.with_claim(json!({}))).collect();
        let ready = json!({ "slots": self.slots, "capabilities": [self.capability], "holding": holding });
        let reply = self.channel.push_once("work.ready", &ready.to_string()).await?;
        for attempt in held {
            attempt.change(|state| state.news.insert("messages".into()));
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
                self.start(Arc::new(Attempt::new(self.channel.clone(), payload)));
            }
            "task.revoked" => self.revoke(&payload["task_id"], number),
            "task.answered" => {
                self.announce(&payload["task_id"], &format!("question:{}", text(&payload["question"])))
            }
            "task.completed" | "task.failed" | "task.cancelled" => {
                self.announce(&task["parent_task_id"], &format!("child:{}", text(&task["id"])));
            }
            "new_message" => self.announce(&payload["payload"]["task_id"], "messages"),
            _ => {}
        }
    }

    fn revoke(&self, task: &Value, number: u64) {
        for attempt in self.attempts.borrow().iter().filter(|held| task == held.id() && held.number <= number)
        {
            attempt.lost.cancel();
        }
    }

    fn announce(&self, task: &Value, news: &str) {
        for attempt in self.attempts.borrow().iter().filter(|held| task == held.id()) {
            attempt.change(|state| state.news.insert(news.to_owned()));
        }
    }

    fn start(self: &Arc<Self>, attempt: Arc<Attempt>) {
        if self.slots.load(Ordering::Relaxed) == 0 {
            attempt.ended.cancel();
        }
        self.attempts.send_modify(|attempts| attempts.push(attempt.clone()));
        let handler = contain(call_handler(self.handler.clone(), Task(attempt.clone())));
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

async fn call_handler(handler: Handler, task: Task) -> Result<Value> {
    if let Some(why) = task.0.task["unreadable"].as_str() {
        return Err(Error::fatal(format!("the task's input cannot be read: {why}")));
    }
    let attempt = task.0.clone();
    tokio::select! {
        // First, so that the handler never sees the end as an error of its wait, which it might act on.
        biased;
        () = attempt.ended.cancelled() => Ok(Value::Null),
        outcome = async { handler(task).await } => outcome,
    }
}
