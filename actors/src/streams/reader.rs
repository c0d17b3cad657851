//! A socket's subscription to a task's stream, with its position in the stream.
//!
//! A reader that keeps up is *live*, and gets chunks as they arrive. A reader whose connection is
//! full falls behind. When the connection drains, the reader continues from its position, from
//! memory or from the store, until it has caught up. No chunk is skipped, and no other reader has
//! to wait. If the store has lost a chunk, the reader's stream ends with an error at that chunk.

use std::sync::Arc;

use muster_platform::reply::{ReplyTo, Requester};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::join_rules::ReaderIdentity;
use muster_protocol::outsiders::errors::outcome_for_outsider;
use muster_protocol::outsiders::output::chunk_for_outsider;
use muster_protocol::streams::chunk::{Chunk, reader_events};
use muster_protocol::streams::generation::start_over_payload;
use muster_protocol::tasks::record::TaskOutcome;
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::topic::event::STREAM_RESTART;

use crate::egress::{
    EventBurst, HasSubscriberId, SubscriberHandle, SubscriberId, WriteClass, WriteOutcome,
};

/// A reader's identity and options.
#[derive(Clone, Copy, Debug)]
pub struct ReaderOptions {
    /// The identity that [`super::StreamService::authorize`] returned.
    pub identity: ReaderIdentity,
    /// The sequence number after which to start. With `None`, the reader starts at the oldest chunk
    /// in memory.
    pub after: Option<u64>,
    /// Whether the reader understands typed parts. Such a reader retains the text that survives a
    /// restart of the stream. Other readers discard everything, and are sent that text again.
    pub reads_parts: bool,
    /// The generation of the stream in which the position `after` is valid. A database restore
    /// starts a new generation, which invalidates older positions.
    ///
    /// This is `Some(0)` if the client sent no generation. It is `None` if the server chose the
    /// position itself, so that no check is needed.
    pub generation: Option<u64>,
}

/// Returns the outcome that a reader gets if its next chunk is lost, regardless of the task's real
/// outcome.
pub(super) fn lost_chunk_outcome() -> TaskOutcome {
    let code = ErrorCode::ChunksLost;
    TaskOutcome::failed(Json::from_value(
        &serde_json::json!({ "type": code.reason(), "message": code.meaning() }),
    ))
}

/// A reader's delivery state.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReaderMode {
    /// Caught up: receives chunks as they arrive.
    Live,
    /// Paused until its connection drains.
    WaitsForDrain(Box<DrainProgress>),
    /// A store read is in progress.
    WaitsForStore,
}

/// The last progress of a paused reader's connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DrainProgress {
    /// The monotonic time of the last progress.
    since_ms: u64,
    /// The number of bytes that the connection had accepted by then.
    taken_bytes: u64,
}

/// A join request that has not been answered yet. The request may be dropped without an answer, for
/// example when the stream crashes. The client then gets an error.
pub(super) struct PendingStreamJoin {
    identity: ReaderIdentity,
    reads_parts: bool,
    /// Whether the reader may have chunks that the store has lost.
    pub may_have_lost_chunks: bool,
    subscriber: Arc<SubscriberHandle>,
    reply: ReplyTo<JoinRequester>,
}

struct JoinRequester(Arc<SubscriberHandle>, Ref);

impl Requester for JoinRequester {
    type Value = Json;
    type Error = Refusal;

    fn receive(self, result: Result<Json, Refusal>) {
        let Self(subscriber, reference) = self;
        match result.map_err(|refusal| refusal.code) {
            Ok(response) => _ = subscriber.open(&reference, &response),
            Err(ErrorCode::Internal) => {
                subscriber.fail_join(&reference, ErrorCode::JoinCrashed.reason())
            }
            Err(code) => subscriber.fail_join(&reference, code.reason()),
        }
    }
}

impl PendingStreamJoin {
    pub fn new(
        ReaderOptions {
            identity,
            reads_parts,
            ..
        }: ReaderOptions,
        subscriber: Arc<SubscriberHandle>,
        reference: Ref,
    ) -> Self {
        Self {
            identity,
            reads_parts,
            may_have_lost_chunks: false,
            reply: ReplyTo::to(JoinRequester(subscriber.clone(), reference)),
            subscriber,
        }
    }

    /// Accepts the join, and returns a reader that starts after `cursor`.
    pub fn accept(self, response: &Json, cursor: u64) -> StreamReader {
        self.reply.send(Ok(response.clone()));
        StreamReader {
            identity: self.identity,
            reads_parts: self.reads_parts,
            subscriber: self.subscriber,
            cursor,
            mode: ReaderMode::Live,
            has_sent_outcome: false,
            must_start_over: false,
            released: false,
        }
    }

    /// Rejects the join request.
    pub fn refuse(self, refusal: &Refusal) {
        self.reply.send(Err(refusal.clone()));
    }
}

pub(super) struct StreamReader {
    pub identity: ReaderIdentity,
    pub reads_parts: bool,
    pub subscriber: Arc<SubscriberHandle>,
    /// The last seq that was sent to the reader.
    pub cursor: u64,
    pub mode: ReaderMode,
    /// Whether the task's outcome has been sent.
    pub has_sent_outcome: bool,
    /// Whether the reader must still be notified that its position has become invalid.
    pub must_start_over: bool,
    /// Whether the reader is being removed on purpose. If a reader is dropped without this flag,
    /// its client is told that the stream crashed.
    pub released: bool,
}

impl HasSubscriberId for StreamReader {
    fn subscriber_id(&self) -> SubscriberId {
        self.subscriber.id()
    }
}

impl StreamReader {
    /// Writes chunks, and advances the cursor on success. Returns `Closed` once the reader has
    /// reached a lost chunk.
    pub fn send_chunks(&mut self, chunks: &[(u64, Json)]) -> WriteOutcome {
        match chunks.iter().position(|(_, body)| Chunk::is_lost(body)) {
            None => self.write_chunks(chunks),
            Some(0) => self.send_loss(),
            Some(first_lost) => self.write_chunks(&chunks[..first_lost]),
        }
    }

    /// Returns the event that tells this reader how the task has ended.
    pub fn outcome_event(&self, outcome: &TaskOutcome) -> (&'static str, Json) {
        if self.identity.is_outsider {
            outcome_for_outsider(outcome.clone()).stream_event()
        } else {
            outcome.stream_event()
        }
    }

    /// Tells the reader to discard all that it has read.
    pub fn send_start_over(&mut self) -> WriteOutcome {
        let outcome =
            self.subscriber
                .push(WriteClass::Stream, STREAM_RESTART, &start_over_payload());
        self.must_start_over = outcome != WriteOutcome::Accepted;
        outcome
    }

    /// Ends the reader's stream with [`lost_chunk_outcome`]. Returns `Closed`, or `Full` if the
    /// event could not be sent yet.
    fn send_loss(&self) -> WriteOutcome {
        let (event, payload) = lost_chunk_outcome().stream_event();
        if self.subscriber.push(WriteClass::Stream, event, &payload) == WriteOutcome::Full {
            return WriteOutcome::Full;
        }
        self.subscriber.mark_finished();
        WriteOutcome::Closed
    }

    fn write_chunks(&mut self, chunks: &[(u64, Json)]) -> WriteOutcome {
        let mut events = reader_events(
            chunks.iter().map(|(seq, body)| (*seq, body)),
            self.reads_parts,
        );
        if self.identity.is_outsider {
            for (_, payload) in &mut events {
                *payload = chunk_for_outsider(payload);
            }
        }

        let bytes = EventBurst::new(self.subscriber.topic(), events).pushes(&self.subscriber);
        let outcome = self.subscriber.write(WriteClass::Stream, &[bytes]);
        if outcome == WriteOutcome::Accepted
            && let Some((seq, _)) = chunks.last()
        {
            self.cursor = *seq;
        }
        outcome
    }

    /// Pauses the reader because its connection is full.
    pub fn fall_behind(&mut self, now_ms: u64) {
        self.mode = ReaderMode::WaitsForDrain(Box::new(DrainProgress {
            since_ms: now_ms,
            taken_bytes: self.subscriber.sink().written_bytes(),
        }));
    }

    /// Whether the reader's connection is full and has made no progress for `stall_ms`.
    pub fn is_stalled(&mut self, now_ms: u64, stall_ms: u64) -> bool {
        let ReaderMode::WaitsForDrain(progress) = &self.mode else {
            return false;
        };

        let DrainProgress {
            since_ms,
            taken_bytes,
        } = **progress;
        if self.subscriber.sink().written_bytes() > taken_bytes {
            self.fall_behind(now_ms);
            return false;
        }
        now_ms.saturating_sub(since_ms) >= stall_ms
    }
}

impl Drop for StreamReader {
    fn drop(&mut self) {
        if !self.released {
            self.subscriber.fail(ErrorCode::ChannelCrash.reason());
        }
    }
}
