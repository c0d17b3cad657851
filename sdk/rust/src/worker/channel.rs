//! The agent's channel on one WebSocket. What was not answered is pushed again on the next.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::timeout;

use crate::client::api::{Api, Backoff, task_path};
use crate::client::text;
use crate::error::{Error, Result};
use crate::socket::{Ended, Reader, Received, Writer};

const RETRYABLE: [&str; 11] = [
    "channel_crash",
    "draining",
    "internal_error",
    "join crashed",
    "overloaded",
    "owner_unreachable",
    "rate_limited",
    "starting",
    "store_unavailable",
    "unmatched topic",
    "upgrade_pending",
];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_AFTER: Duration = Duration::from_secs(3);
/// A dead node must be noticed within the 20 seconds for which its claims are kept.
const SILENCE_MAX: Duration = Duration::from_secs(13);
/// A message over the server's limit would close the socket for all tasks, where REST refuses only that one.
const FRAME_BYTES_MAX: usize = 256 * 1024;

/// The pushes of one connection. Each has somebody waiting for its reply, which bounds them.
#[derive(Default)]
struct Pushes {
    count: u64,
    unsent: Vec<String>,
    replies: HashMap<String, oneshot::Sender<Value>>,
}

pub struct Channel {
    pub api: Arc<Api>,
    pub is_ready: watch::Sender<bool>,
    topic: String,
    pushes: Mutex<Option<Pushes>>,
    has_unsent: Notify,
}

impl Channel {
    pub fn new(api: Arc<Api>, agent: &str) -> Self {
        let topic = format!("agent:{agent}");
        Self {
            api,
            topic,
            is_ready: watch::Sender::new(false),
            pushes: Mutex::default(),
            has_unsent: Notify::new(),
        }
    }

    /// Serves one connection, and returns why it has ended.
    pub async fn connect(
        &self,
        on_join: impl Future<Output = Result>,
        on_event: impl Fn(&str, Value),
    ) -> Error {
        let opening =
            Box::pin(self.api.endpoint.open(self.api.endpoint.request("/socket/agent/websocket?vsn=2.0.0")));
        let (reader, writer) = match timeout(CONNECT_TIMEOUT, opening).await {
            Ok(Ok(socket)) => socket,
            Ok(Err(Ended::Refused(_))) => {
                return Error::coded(
                    "unauthorized",
                    "Muster refuses this key: set MUSTER_KEY to a valid one with all scopes.",
                );
            }
            _ => return self.api.unreachable("no WebSocket"),
        };
        *self.pushes.lock() = Some(Pushes::default());
        let join = async {
            self.push_once("phx_join", "{}").await?;
            on_join.await.map(|()| self.is_ready.send_replace(true))
        };
        let error = tokio::select! {
            Err(refusal) = join => refusal,
            _ = self.read(reader, on_event) => self.api.unreachable("disconnected"),
            _ = self.write(writer) => self.api.unreachable("disconnected"),
        };
        self.is_ready.send_replace(false);
        *self.pushes.lock() = None;
        error
    }

    async fn read(&self, mut reader: Reader, on_event: impl Fn(&str, Value)) -> Option<()> {
        loop {
            let Received::Text(frame) = timeout(SILENCE_MAX, reader.next()).await.ok()?.ok()? else {
                continue;
            };
            let (_, reference, _, event, payload): (
                IgnoredAny,
                Option<String>,
                IgnoredAny,
                String,
                &RawValue,
            ) = serde_json::from_slice(&frame).ok()?;
            let payload = read_payload(payload.get());
            match (event.as_str(), reference) {
                ("phx_error" | "phx_close", _) => return None,
                ("phx_reply", Some(reference)) => {
                    if let Some(reply) = self.pushes.lock().as_mut()?.replies.remove(&reference) {
                        let _unless_cancelled = reply.send(payload);
                    }
                }
                (event, _) => on_event(event, payload),
            }
        }
    }

    async fn write(&self, mut writer: Writer) -> Result {
        loop {
            if timeout(HEARTBEAT_AFTER, self.has_unsent.notified()).await.is_err() {
                writer.text(br#"[null,"0","phoenix","heartbeat",{}]"#);
            }
            for frame in self.pushes.lock().iter_mut().flat_map(|pushes| pushes.unsent.drain(..)) {
                writer.text(frame.as_bytes());
            }
            writer.flush().await?;
        }
    }

    /// Sends an action on a claim, such as `renew`.
    pub async fn act(&self, task: &str, action: &str, payload: String) -> Result {
        if payload.len() <= FRAME_BYTES_MAX {
            return self.push(&format!("task.{action}"), &payload).await;
        }
        let method = if matches!(action, "complete" | "fail") { Method::PUT } else { Method::POST };
        let path = task_path(task, &format!("/{}", action.trim_start_matches("stream_")));
        Box::pin(self.api.exchange(method, &path, payload)).await.map(drop)
    }

    pub async fn push(&self, event: &str, payload: &str) -> Result {
        let mut backoff = Backoff::default();
        loop {
            self.ready().await;
            match self.push_once(event, payload).await {
                Err(error) if error.is_retryable() => backoff.pause(&error).await,
                reply => return reply.map(drop),
            }
        }
    }

    pub async fn ready(&self) {
        let _sender_is_here = self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await.is_ok();
    }

    pub async fn push_once(&self, event: &str, payload: &str) -> Result<Value> {
        let reply = self.enqueue(event, payload).await.map_err(|_| self.api.unreachable("disconnected"))?;
        let response = reply["response"].clone();
        if reply["status"] == "ok" {
            return Ok(response);
        }
        let code = text(&reply["response"]["reason"]);
        let refusal = Error::coded(code, response["message"].as_str().unwrap_or(code));
        Err(refusal.with_details(response).retryable_if(RETRYABLE.contains(&code)))
    }

    fn enqueue(&self, event: &str, payload: &str) -> oneshot::Receiver<Value> {
        let (sender, reply) = oneshot::channel();
        if let Some(Pushes { count, unsent, replies }) = self.pushes.lock().as_mut() {
            *count += 1;
            unsent.push(format!(r#"["1","{count}",{},"{event}",{payload}]"#, json!(self.topic)));
            replies.insert(count.to_string(), sender);
            self.has_unsent.notify_one();
        }
        reply
    }
}

/// The server passes on documents that no [`Value`] can hold, such as `1e999`. Their tasks keep what names them.
fn read_payload(payload: &str) -> Value {
    #[derive(serde::Deserialize)]
    struct Assignment {
        task: Task,
        attempt: u64,
    }
    #[derive(serde::Deserialize)]
    struct Task {
        id: String,
    }
    serde_json::from_str(payload).unwrap_or_else(|error| match serde_json::from_str(payload) {
        Ok(Assignment { task, attempt }) => {
            json!({ "task": { "id": task.id, "unreadable": error.to_string() }, "attempt": attempt })
        }
        Err(_) => Value::Null,
    })
}
