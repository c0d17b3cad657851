//! The tasks that a hosted agent receives, and the stream to which it writes their output.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::ReplyStream;
use super::frame::OutgoingFrame;
use crate::error::Result;

/// A task that was assigned to a hosted agent. Worker handlers receive a
/// [`worker::Task`](crate::worker::Task) instead, and the compiler says so if you mix them up:
///
/// ```compile_fail,E0599
/// async fn handler(task: muster_agents::Task) -> muster_agents::Result {
///     task.write("Hello").await
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
#[non_exhaustive]
pub struct Task {
    /// The id of the task.
    pub id: String,
    /// The id of the agent that submitted the task.
    pub client_agent_id: String,
    /// The requested capability.
    pub capability: String,
    /// The input that the client submitted.
    pub input: Value,
    /// All other fields of the task, as returned by the REST API. If another owner's agent has
    /// chosen `external_client` and `claims`, they are in the field `client_user` instead.
    pub details: Value,
}

impl Task {
    /// Returns an id that stays the same when the task is retried. It is the id of the first task.
    #[must_use]
    pub fn work_id(&self) -> &str {
        self.details["earlier_task_ids"][0]
            .as_str()
            .unwrap_or(&self.id)
    }
}

impl From<Value> for Task {
    fn from(mut details: Value) -> Self {
        let mut take = |name| {
            details
                .as_object_mut()
                .and_then(|fields| fields.remove(name))
                .unwrap_or_default()
        };
        let input = take("input");
        let [id, client_agent_id, capability] = ["id", "client_agent_id", "capability"]
            .map(|name| take(name).as_str().unwrap_or_default().to_owned());
        if take("has_untrusted_user") == true {
            let (user, claims) = (take("external_client"), take("claims"));
            details["client_user"] =
                json!({ "client": client_agent_id, "id": user, "claims": claims });
        }
        Self {
            id,
            client_agent_id,
            capability,
            input,
            details,
        }
    }
}

/// A chunk of a task's stream. You can convert a string into a chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Chunk {
    /// The text of the chunk.
    pub content: String,
    /// The kind of chunk, as defined by the REST API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// A JSON object that clients receive with the chunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Value>,
}

impl<T: Into<String>> From<T> for Chunk {
    fn from(content: T) -> Self {
        Self {
            content: content.into(),
            kind: None,
            metadata: None,
        }
    }
}

/// Writes a task's stream.
pub struct TaskStream {
    reply_stream: Arc<ReplyStream>,
    sent_bytes: AtomicU64,
}

impl TaskStream {
    pub(crate) fn new(reply_stream: Arc<ReplyStream>) -> Self {
        Self {
            reply_stream,
            sent_bytes: AtomicU64::new(0),
        }
    }

    /// Sends a chunk. The call waits if the send buffer is full.
    ///
    /// # Errors
    ///
    /// Fails if the task was withdrawn or the chunk is too large.
    pub async fn send(&self, chunk: impl Into<Chunk>) -> Result {
        let chunk = chunk.into();
        let bytes = serde_json::to_vec(&chunk)?.len() as u64;
        self.reply_stream
            .send(OutgoingFrame::part(self.reply_stream.event).with("value", chunk))?;
        let sent = self.sent_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.reply_stream
            .cancelled
            .run_until_cancelled(self.reply_stream.wait_for_reader(sent))
            .await;
        Ok(())
    }
}
