//! Buffers recent Streamable HTTP events for clients that resume with `Last-Event-ID`.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use futures_util::stream;
use muster_actors::ports::environment::Environment;
use muster_protocol::base::subjects::ids_in;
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

pub(super) struct Replay {
    environment: Environment,
    kept: Mutex<EventBuffer>,
}

#[derive(Default)]
struct EventBuffer {
    events: VecDeque<Event>,
    bytes: usize,
}

struct Event {
    id: EventId,
    stream: Arc<str>,
    message: ServerSseMessage,
    /// The ids that it mentions.
    subjects: HashSet<[u8; 16]>,
    bytes: usize,
}

impl Replay {
    /// Empties the events that mention an erased task or agent. They stay as places to resume from.
    pub async fn forget_erased(self: Arc<Self>, mut erased: Receiver<Vec<[u8; 16]>>) {
        loop {
            let ids: Option<HashSet<_>> = match erased.recv().await {
                Ok(ids) => Some(ids.into_iter().collect()),
                Err(RecvError::Lagged(_)) => None,
                Err(RecvError::Closed) => return,
            };

            for event in &mut self.kept.lock().events {
                if ids
                    .as_ref()
                    .is_none_or(|ids| !event.subjects.is_disjoint(ids))
                {
                    event.message.message = None;
                }
            }
        }
    }

    pub fn new(environment: Environment) -> Self {
        Self {
            environment,
            kept: Mutex::default(),
        }
    }
}

#[async_trait::async_trait]
impl EventStore for Replay {
    async fn store_event(
        &self,
        stream_id: &str,
        event: &ServerSseMessage,
    ) -> Result<EventId, EventStoreError> {
        // Unguessable, so knowing an id proves that the client received the event.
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
            return Ok(id);
        }

        let subjects = ids_in(&text).collect();
        let mut message = event.clone();
        message.event_id = Some(id.clone());
        let mut kept = self.kept.lock();
        kept.bytes += bytes;
        kept.events.push_back(Event {
            id: id.clone(),
            stream: stream_id.into(),
            message,
            subjects,
            bytes,
        });

        while kept.events.len() > EVENTS_MAX || kept.bytes > BYTES_MAX {
            let Some(oldest) = kept.events.pop_front() else {
                break;
            };
            kept.bytes -= oldest.bytes;
        }

        Ok(id)
    }

    async fn replay_events_after(
        &self,
        last_event_id: &str,
    ) -> Result<EventStream, EventStoreError> {
        let kept = self.kept.lock();
        let at = kept
            .events
            .iter()
            .position(|event| event.id == last_event_id);
        let at = at.ok_or("cannot resume the stream, because the event in the Last-Event-ID header is unknown or has expired")?;
        let stream = &kept.events[at].stream;
        let later: Vec<ServerSseMessage> = kept
            .events
            .iter()
            .skip(at + 1)
            .filter(|event| event.stream == *stream)
            .map(|event| event.message.clone())
            .collect();
        Ok(Box::pin(stream::iter(later)))
    }
}
