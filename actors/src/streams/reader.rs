//! A socket's subscription to a task's stream, with its position in the stream.
//!
//! A reader that keeps up is *live*, and gets chunks as they arrive. A reader whose connection is
//! full falls behind. When the connection drains, the reader continues from its position, from
//! memory or from the store, until it has caught up. No chunk is skipped, and no other reader has
//! to wait. If the store has lost a chunk, the reader's stream ends with an error at that chunk.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::join_rules::ReaderIdentity;
use muster_protocol::streams::chunk::{Chunk, events_of};
use muster_protocol::streams::generation::start_over;
use muster_protocol::tasks::record::Ending;
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::topic::event::STREAM_RESTART;

use crate::egress::{Burst, Class, OfOutlet, Outcome, Outlet, OutletId};
use crate::runtime::reply::{ReplyTo, Requester};

/// A reader's identity and options.
#[derive(Clone, Copy, Debug)]
pub struct ReaderOptions {
    /// The identity that [`super::Streams::authorize`] returned.
    pub who: ReaderIdentity,
    /// The sequence number after which to start. With `None`, the reader starts at the oldest chunk
    /// in memory.
    pub after: Option<u64>,
    /// Whether the reader understands typed parts. Such a reader retains the text that survives a
    /// restart of the stream. Other readers discard everything, and are sent that text again.
    pub reads_parts: bool,
    /// The stream generation in which the client saw `after`, or 0 if the client gave none. The
    /// generation changes after a database restore. It is `None` if the server itself has just
    /// determined the position.
    pub generation: Option<u64>,
}

/// Returns the outcome that a reader gets if its next chunk is lost, regardless of the task's real
/// outcome.
pub(super) fn lost_ending() -> Ending {
    let code = ErrorCode::ChunksLost;
    Ending::failed(Json::of(
        &serde_json::json!({ "type": code.reason(), "message": code.meaning() }),
    ))
}

/// A reader's delivery state.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Caught up: receives chunks as they arrive.
    Live,
    /// Paused until its connection drains.
    WaitsForRoom(Box<Progress>),
    /// A store read is in progress.
    WaitsForStore,
}

/// The last progress of a paused reader's connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Progress {
    /// The monotonic time of the last progress.
    since_ms: u64,
    /// The number of bytes that the connection had accepted by then.
    taken_bytes: u64,
}

/// A request to join the stream's topic that has no reply yet. If it is dropped, for example
/// because the stream crashes, the client gets an error.
pub(super) struct Joining {
    who: ReaderIdentity,
    reads_parts: bool,
    outlet: Arc<Outlet>,
    reply: ReplyTo<Join>,
}

struct Join(Arc<Outlet>, Ref);

impl Requester for Join {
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

impl Joining {
    pub fn new(
        ReaderOptions {
            who: identity,
            reads_parts,
            ..
        }: ReaderOptions,
        subscriber: Arc<Outlet>,
        reference: Ref,
    ) -> Self {
        Self {
            who: identity,
            reads_parts,
            reply: ReplyTo::to(Join(subscriber.clone(), reference)),
            outlet: subscriber,
        }
    }

    /// Accepts the join, and returns a reader that starts after `cursor`.
    pub fn answer(self, response: &Json, cursor: u64) -> Reader {
        self.reply.send(Ok(response.clone()));
        Reader {
            who: self.who,
            reads_parts: self.reads_parts,
            outlet: self.outlet,
            cursor,
            mode: Mode::Live,
            told_end: false,
            must_start_over: false,
            released: false,
        }
    }

    /// Rejects the join request.
    pub fn refuse(self, refusal: &Refusal) {
        self.reply.send(Err(refusal.clone()));
    }
}

pub(super) struct Reader {
    pub who: ReaderIdentity,
    pub reads_parts: bool,
    pub outlet: Arc<Outlet>,
    /// The last seq that was sent to the reader.
    pub cursor: u64,
    pub mode: Mode,
    /// Whether the task's outcome has been sent.
    pub told_end: bool,
    /// Whether the reader must still be notified that a database restore has invalidated its
    /// position.
    pub must_start_over: bool,
    /// Set on orderly removal. Dropping an unreleased reader reports a crash to its client.
    pub released: bool,
}

impl OfOutlet for Reader {
    fn outlet_id(&self) -> OutletId {
        self.outlet.id()
    }
}

impl Reader {
    /// Writes chunks, and advances the cursor on success. Returns `Gone` once the reader has
    /// reached a lost chunk.
    pub fn send_chunks(&mut self, chunks: &[(u64, Json)]) -> Outcome {
        match chunks.iter().position(|(_, body)| Chunk::is_lost(body)) {
            None => self.write_chunks(chunks),
            Some(0) => self.send_loss(),
            Some(first_lost) => self.write_chunks(&chunks[..first_lost]),
        }
    }

    /// Tells the reader to discard all that it has read before this join.
    pub fn send_start_over(&mut self) -> Outcome {
        let outcome = self
            .outlet
            .push(Class::Stream, STREAM_RESTART, &start_over());
        self.must_start_over = outcome != Outcome::Taken;
        outcome
    }

    /// Ends the reader's stream with [`lost_ending`]. Never returns `Taken`.
    fn send_loss(&self) -> Outcome {
        let (event, payload) = lost_ending().event();
        if self.outlet.push(Class::Stream, event, &payload) == Outcome::Full {
            return Outcome::Full;
        }
        self.outlet.note_over();
        Outcome::Gone
    }

    fn write_chunks(&mut self, chunks: &[(u64, Json)]) -> Outcome {
        let events = events_of(
            chunks.iter().map(|(seq, body)| (*seq, body)),
            self.reads_parts,
        );
        let bytes = Burst::new(self.outlet.topic(), events).pushes(&self.outlet);
        let outcome = self.outlet.write(Class::Stream, &[bytes]);
        if outcome == Outcome::Taken
            && let Some((seq, _)) = chunks.last()
        {
            self.cursor = *seq;
        }
        outcome
    }

    /// Pauses the reader because its connection is full.
    pub fn fall_behind(&mut self, now_ms: u64) {
        self.mode = Mode::WaitsForRoom(Box::new(Progress {
            since_ms: now_ms,
            taken_bytes: self.outlet.sink().taken_bytes(),
        }));
    }

    /// Whether the reader's connection is full and has made no progress for `stall_ms`.
    pub fn is_stalled(&mut self, now_ms: u64, stall_ms: u64) -> bool {
        let Mode::WaitsForRoom(progress) = &self.mode else {
            return false;
        };

        let Progress {
            since_ms,
            taken_bytes,
        } = **progress;
        if self.outlet.sink().taken_bytes() > taken_bytes {
            self.fall_behind(now_ms);
            return false;
        }
        now_ms.saturating_sub(since_ms) >= stall_ms
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if !self.released {
            self.outlet.fail(ErrorCode::ChannelCrash.reason());
        }
    }
}
