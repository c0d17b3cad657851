//! A client for the Phoenix channel protocol, with one topic on each WebSocket. A *push* is a
//! request on a topic, to which the server sends one reply.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::http_client::HttpClient;
use crate::json::{into_record, or_default};
use crate::socket::{self, SocketMessage, SocketReader, SocketWriter};

const HEARTBEAT_AFTER: Duration = Duration::from_secs(3);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of unread events in a [`Join`]. Further events are dropped, so that a caller
/// who never reads events still gets its replies.
const UNREAD_EVENTS_MAX: usize = 1_024;
const CLOSED_MESSAGE: &str = "the WebSocket connection to Muster has closed. Connect again";

/// The requests (pushes) of one connection that are unsent or have no reply yet. No size limit is
/// needed, because each caller waits for its reply before sending more.
#[derive(Default)]
struct PendingPushes {
    count: u64,
    unsent: Vec<String>,
    replies: HashMap<String, oneshot::Sender<PushReply>>,
}

/// The payload of a `phx_reply`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PushReply {
    #[serde(deserialize_with = "or_default")]
    status: String,
    pub response: Value,
}

impl PushReply {
    pub fn is_ok(&self) -> bool {
        self.status == "ok"
    }
}

pub(crate) type OnEvent<'a> = &'a (dyn Fn(&str, Value) + Sync);

/// The pushes, replies and events of one topic. It can be reused for successive connections.
pub(crate) struct Topic {
    name: String,
    /// `None` between connections.
    pushes: Mutex<Option<PendingPushes>>,
    has_unsent: Notify,
}

impl Topic {
    pub fn new(name: String) -> Self {
        Self {
            name,
            pushes: Mutex::default(),
            has_unsent: Notify::new(),
        }
    }

    /// Starts accepting pushes for a new connection.
    pub fn open(&self) {
        *self.pushes.lock() = Some(PendingPushes::default());
    }

    /// Fails the pushes that have no reply yet, and all further pushes until [`Self::open`].
    pub fn close(&self) {
        *self.pushes.lock() = None;
    }

    /// Queues a push, and returns a receiver for the reply's payload. The push is queued
    /// immediately, so pushes are sent in the order of the calls.
    pub fn push(&self, event: &str, payload: &str) -> oneshot::Receiver<PushReply> {
        let (sender, reply) = oneshot::channel();
        if let Some(PendingPushes {
            count,
            unsent,
            replies,
        }) = self.pushes.lock().as_mut()
        {
            *count += 1;
            unsent.push(format!(
                r#"["1","{count}",{},"{event}",{payload}]"#,
                json!(self.name)
            ));
            replies.insert(count.to_string(), sender);
            self.has_unsent.notify_one();
        }

        reply
    }

    /// Sends pushes and receives messages on one connection. Returns when the connection closes,
    /// the server closes the topic, or the server has been silent for `silence_max`.
    pub async fn serve(
        &self,
        (reader, writer): (SocketReader, SocketWriter),
        silence_max: Duration,
        on_event: OnEvent<'_>,
    ) {
        tokio::select! {
            _ = self.read(reader, silence_max, on_event) => {}
            _ = self.write(writer) => {}
        }
    }

    async fn read(
        &self,
        mut reader: SocketReader,
        silence_max: Duration,
        on_event: OnEvent<'_>,
    ) -> Option<()> {
        type Message<'a> = (IgnoredAny, Option<String>, IgnoredAny, String, &'a RawValue);
        loop {
            let SocketMessage::Text(frame) =
                timeout(silence_max, reader.next()).await.ok()?.ok()?
            else {
                continue;
            };

            let (_, reference, _, event, payload): Message<'_> =
                serde_json::from_slice(&frame).ok()?;
            let payload = read_payload(payload.get());
            match (event.as_str(), reference) {
                ("phx_error" | "phx_close", _) => {
                    on_event(&event, payload);
                    return None;
                }
                ("phx_reply", Some(reference)) => {
                    if let Some(reply) = self.pushes.lock().as_mut()?.replies.remove(&reference) {
                        // The caller may have stopped waiting.
                        let _ = reply.send(into_record(payload));
                    }
                }
                (event, _) => on_event(event, payload),
            }
        }
    }

    async fn write(&self, mut writer: SocketWriter) -> crate::Result {
        loop {
            if timeout(HEARTBEAT_AFTER, self.has_unsent.notified())
                .await
                .is_err()
            {
                writer.text(br#"[null,"0","phoenix","heartbeat",{}]"#);
            }

            for frame in self
                .pushes
                .lock()
                .iter_mut()
                .flat_map(|pushes| pushes.unsent.drain(..))
            {
                writer.text(frame.as_bytes());
            }

            writer.flush().await?;
        }
    }
}

/// Parses an event's payload. The server can forward JSON that a [`Value`] cannot represent, such
/// as `1e999`. If a task assignment contains such JSON, this function keeps only the task id and
/// the attempt number, so that the worker can fail the task.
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

/// The path of the WebSocket under a mount such as `/socket/agent`.
pub(crate) fn socket_path(mount: &str) -> String {
    format!("{mount}/websocket?vsn=2.0.0")
}

/// The error is boxed, because converting it to this crate's `Error` would lose the original type.
/// The `muster` command needs that type: after a failed handshake, it downcasts the error to decide
/// which advice to print.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub struct Event {
    pub name: String,
    pub payload: Value,
}

/// A subscription to one topic on its own connection. It does not reconnect, and dropping it closes
/// the connection.
pub struct Join {
    topic: Arc<Topic>,
    events: mpsc::Receiver<Event>,
    _serving: AbortOnDropHandle<()>,
}

impl Join {
    pub async fn open(client: &HttpClient, mount: &str, topic: &str) -> Result<Self> {
        let socket = socket::split(client.websocket(&socket_path(mount), None).await?);
        let topic = Arc::new(Topic::new(topic.to_owned()));
        topic.open();
        let (unread, events) = mpsc::channel(UNREAD_EVENTS_MAX);
        let served = topic.clone();
        let serving = tokio::spawn(async move {
            let on_event = |name: &str, payload| {
                let _ = unread.try_send(Event {
                    name: name.to_owned(),
                    payload,
                });
            };
            served.serve(socket, Duration::MAX, &on_event).await;
            served.close();
        });

        let join = Self {
            topic,
            events,
            _serving: AbortOnDropHandle::new(serving),
        };
        join.push("phx_join", &json!({})).await?;
        Ok(join)
    }

    /// Queues a push at once, so pushes are sent in the order of the calls. The future resolves to
    /// the reply's `response` field.
    pub fn push(
        &self,
        event: &str,
        payload: &Value,
    ) -> impl Future<Output = Result<Value>> + Send + use<> {
        let reply = self.topic.push(event, &payload.to_string());
        let description = format!("{event} on {}", self.topic.name);
        async move {
            let reply = timeout(REPLY_TIMEOUT, reply)
                .await
                .map_err(|_| "no reply from Muster before the timeout")?
                .map_err(|_| CLOSED_MESSAGE)?;
            if reply.is_ok() {
                return Ok(reply.response);
            }
            Err(format!("{description}: {}", reply.response).into())
        }
    }

    pub async fn next(&mut self) -> Result<Event> {
        Ok(self.events.recv().await.ok_or(CLOSED_MESSAGE)?)
    }

    /// The payload of the next event with this name.
    pub async fn wait_for(&mut self, name: &str) -> Result<Value> {
        loop {
            let event = self.next().await?;
            if event.name == name {
                return Ok(event.payload);
            }
        }
    }
}
