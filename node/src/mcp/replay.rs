//! Buffers recent Streamable HTTP events for clients that resume with `Last-Event-ID`.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use futures_util::stream;
use muster_platform::environment::Environment;
use muster_protocol::base::referenced_records::ids_in;
use muster_protocol::base::text::hex;
use parking_lot::Mutex;
use rmcp::transport::streamable_http_server::session::{
    EventId, EventStore, EventStoreError, EventStream, ServerSseMessage,
};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// Bound on buffered events, across all sessions.
const EVENTS_MAX: usize = 1_024;
/// Bound on the total size of the buffered events.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// A larger event is not buffered, since it would evict those of all other sessions.
const EVENT_BYTES_MAX: usize = BYTES_MAX / 8;

pub(super) struct McpEventStore {
    environment: Environment,
    buffer: Mutex<EventBuffer>,
}

#[derive(Default)]
struct EventBuffer {
    events: VecDeque<BufferedMcpEvent>,
    bytes: usize,
}

impl EventBuffer {
    fn remove_stream(&mut self, stream_id: &str) {
        self.events.retain(|event| &*event.stream != stream_id);
        self.bytes = self.events.iter().map(|event| event.bytes).sum();
    }
}

struct BufferedMcpEvent {
    id: EventId,
    stream: Arc<str>,
    message: ServerSseMessage,
    /// The ids that appear in the message. If the task or agent with one of these ids is erased,
    /// the message is removed too.
    mentioned_ids: HashSet<[u8; 16]>,
    bytes: usize,
}

impl McpEventStore {
    /// Removes the content of every event that mentions an erased task or agent. The empty events
    /// remain, so that clients can still resume from their ids.
    pub async fn forget_erased(self: Arc<Self>, mut erased: Receiver<Vec<[u8; 16]>>) {
        loop {
            let ids: Option<HashSet<_>> = match erased.recv().await {
                Ok(ids) => Some(ids.into_iter().collect()),
                // Some erased ids were missed, so every event has to be emptied.
                Err(RecvError::Lagged(_)) => None,
                Err(RecvError::Closed) => return,
            };

            for event in &mut self.buffer.lock().events {
                if ids
                    .as_ref()
                    .is_none_or(|ids| !event.mentioned_ids.is_disjoint(ids))
                {
                    event.message.message = None;
                }
            }
        }
    }

    pub fn new(environment: Environment) -> Self {
        Self {
            environment,
            buffer: Mutex::default(),
        }
    }
}

#[async_trait::async_trait]
impl EventStore for McpEventStore {
    async fn store_event(
        &self,
        stream_id: &str,
        event: &ServerSseMessage,
    ) -> Result<EventId, EventStoreError> {
        // The id is unguessable, so knowing it proves that the client received the event.
        let random: [u8; 16] = self.environment.random();
        let id = hex(&random);
        let text = event
            .message
            .as_deref()
            .map(serde_json::to_vec)
            .transpose()?
            .unwrap_or_default();
        let bytes = text.len();
        if bytes > EVENT_BYTES_MAX {
            // Resuming from an earlier event would silently skip this one, so it must fail.
            self.buffer.lock().remove_stream(stream_id);
            return Ok(id);
        }

        let mentioned_ids = ids_in(&text).collect();
        let mut message = event.clone();
        message.event_id = Some(id.clone());
        let mut buffer = self.buffer.lock();
        buffer.bytes += bytes;
        buffer.events.push_back(BufferedMcpEvent {
            id: id.clone(),
            stream: stream_id.into(),
            message,
            mentioned_ids,
            bytes,
        });

        while buffer.events.len() > EVENTS_MAX || buffer.bytes > BYTES_MAX {
            let Some(oldest) = buffer.events.pop_front() else {
                break;
            };
            buffer.bytes -= oldest.bytes;
        }

        Ok(id)
    }

    async fn replay_events_after(
        &self,
        last_event_id: &str,
    ) -> Result<EventStream, EventStoreError> {
        let buffer = self.buffer.lock();
        let index = buffer
            .events
            .iter()
            .position(|event| event.id == last_event_id);
        let index = index.ok_or("cannot resume the stream, because the event in the Last-Event-ID header is unknown or has expired")?;
        let stream = &buffer.events[index].stream;
        let later_events: Vec<ServerSseMessage> = buffer
            .events
            .iter()
            .skip(index + 1)
            .filter(|event| event.stream == *stream)
            .map(|event| event.message.clone())
            .collect();
        Ok(Box::pin(stream::iter(later_events)))
    }
}
