//! A reader of a stream: a cursor in the log and an outlet.
//!
//! A reader that keeps up is *live* and gets chunks as they arrive. One whose connection is full
//! falls *behind*. When the connection drains, it resumes at its cursor, from memory or the store,
//! until it has caught up. No chunk is skipped, and no other reader waits for it. A reader's stream
//! ends with an error at a chunk that the store has lost.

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
    /// From [`super::Streams::authorize`].
    pub who: ReaderIdentity,
    /// `None` starts with what is in memory.
    pub after: Option<u64>,
    /// Whether the reader itself retains the text that a restart keeps. If not, it is sent that
    /// text again.
    pub reads_parts: bool,
    /// The generation that a client has named for `after`, or 0. `None` if the server itself has
    /// just found that position.
    pub generation: Option<u64>,
}

/// How a stream ends for a reader whose next chunk is lost, whatever becomes of the task.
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

/// When a paused reader's connection last took bytes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Progress {
    /// Monotonic.
    since_ms: u64,
    /// The sink's byte count at that time.
    taken_bytes: u64,
}

/// A pending join. Dropping it unanswered, as when the stream crashes, sends an error.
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
        let Self(outlet, reference) = self;
        match result.map_err(|refusal| refusal.code) {
            Ok(response) => _ = outlet.open(&reference, &response),
            Err(ErrorCode::Internal) => {
                outlet.fail_join(&reference, ErrorCode::JoinCrashed.reason())
            }
            Err(code) => outlet.fail_join(&reference, code.reason()),
        }
    }
}

impl Joining {
    pub fn new(
        ReaderOptions {
            who, reads_parts, ..
        }: ReaderOptions,
        outlet: Arc<Outlet>,
        reference: Ref,
    ) -> Self {
        Self {
            who,
            reads_parts,
            reply: ReplyTo::to(Join(outlet.clone(), reference)),
            outlet,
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

    /// Answers the join with a refusal.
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
    /// Whether the task's ending has been sent.
    pub told_end: bool,
    /// Whether it has yet to be told that a restore has made its position invalid.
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
    /// Writes chunks, and advances the cursor on success. The reader is gone once it has reached a
    /// lost chunk.
    pub fn send_chunks(&mut self, chunks: &[(u64, Json)]) -> Outcome {
        match chunks.iter().position(|(_, body)| Chunk::is_lost(body)) {
            None => self.write_chunks(chunks),
            Some(0) => self.send_loss(),
            Some(intact) => self.write_chunks(&chunks[..intact]),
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
        if let (Outcome::Taken, Some((seq, _))) = (outcome, chunks.last()) {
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
