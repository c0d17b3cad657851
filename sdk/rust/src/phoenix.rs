//! A Phoenix client with one topic on each WebSocket.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::http_client::HttpClient;
use crate::socket::{self, Reader, Received, Writer};

const HEARTBEAT_AFTER: Duration = Duration::from_secs(3);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Unread events of a [`Join`]. Later ones are dropped, so that a caller who only pushes still gets
/// replies.
const UNREAD_EVENTS_MAX: usize = 1_024;
const GONE: &str = "the WebSocket connection to Muster has closed. Connect again";

/// The pushes of one connection. Each has somebody waiting for its reply, which bounds them.
#[derive(Default)]
struct Pushes {
    count: u64,
    unsent: Vec<String>,
    replies: HashMap<String, oneshot::Sender<Value>>,
}

pub(crate) type OnEvent<'a> = &'a (dyn Fn(&str, Value) + Sync);

/// A topic's pushes, replies and events, on one connection after another.
pub(crate) struct Topic {
    name: String,
    /// `None` between connections.
    pushes: Mutex<Option<Pushes>>,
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

    /// Takes pushes for a new connection.
    pub fn open(&self) {
        *self.pushes.lock() = Some(Pushes::default());
    }

    /// Fails the unanswered pushes, and those that follow.
    pub fn close(&self) {
        *self.pushes.lock() = None;
    }

    /// Queues a push at once, so pushes leave in the order of the calls. The receiver gets the
    /// reply's payload.
    pub fn push(&self, event: &str, payload: &str) -> oneshot::Receiver<Value> {
        let (sender, reply) = oneshot::channel();
        if let Some(Pushes {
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

    /// Returns when the connection or the join has ended, or the server was silent for too long.
    pub async fn serve(
        &self,
        (reader, writer): (Reader, Writer),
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
        mut reader: Reader,
        silence_max: Duration,
        on_event: OnEvent<'_>,
    ) -> Option<()> {
        type Message<'a> = (IgnoredAny, Option<String>, IgnoredAny, String, &'a RawValue);
        loop {
            let Received::Text(frame) = timeout(silence_max, reader.next()).await.ok()?.ok()?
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
                        let _unless_cancelled = reply.send(payload);
                    }
                }
                (event, _) => on_event(event, payload),
            }
        }
    }

    async fn write(&self, mut writer: Writer) -> crate::Result {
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

/// The server passes on documents that no [`Value`] can hold, such as `1e999`. Such a task keeps
/// its id and attempt.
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

/// A box keeps the type of a failed handshake, by which the `muster` command chooses its advice.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub struct Event {
    pub name: String,
    pub payload: Value,
}

/// A join of any topic, which ends with its one connection. Dropping it closes the connection.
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
                let _unless_full = unread.try_send(Event {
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

    /// Queues a push at once, so pushes leave in the order of the calls. The future is the reply's
    /// `response`.
    pub fn push(
        &self,
        event: &str,
        payload: &Value,
    ) -> impl Future<Output = Result<Value>> + Send + use<> {
        let reply = self.topic.push(event, &payload.to_string());
        let described = format!("{event} on {}", self.topic.name);
        async move {
            let reply = timeout(REPLY_TIMEOUT, reply)
                .await
                .map_err(|_| "no reply from Muster before the timeout")?
                .map_err(|_| GONE)?;
            if reply["status"] == "ok" {
                return Ok(reply["response"].clone());
            }
            Err(format!("{described}: {}", reply["response"]).into())
        }
    }

    pub async fn next(&mut self) -> Result<Event> {
        Ok(self.events.recv().await.ok_or(GONE)?)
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
