//! The write side of one join.
//!
//! Frames that arrive before the join is answered are held and follow the reply. Frames that arrive
//! after the outlet is closed are dropped. Whatever the timing, the client sees the reply first,
//! then the events, then the end.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::json::Json;
use muster_protocol::wire::phoenix::encode::Status;
use muster_protocol::wire::phoenix::{Ref, Version, encode, event};
use muster_protocol::wire::websocket::Opcode;
use muster_protocol::wire::websocket::encoder::{push_header, text_with};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::bounds::LARGE_FRAME_BYTES;
use super::{Class, Outcome, Sink};

/// Unique within the process.
pub type OutletId = u64;

const PENDING: u8 = 0;
const OPEN: u8 = 1;
const CLOSED: u8 = 2;

/// Maximum frames held until the join reply. Frames are shared, so this bounds their count rather
/// than their bytes.
const HELD_FRAMES_MAX: usize = 4_096;

/// Tracks a connection's joins.
pub trait JoinOwner: Send + Sync + 'static {
    /// The server has failed or closed a join, and has notified the client.
    fn join_failed(&self, outlet: OutletId);
}

/// The write side of one join.
pub struct Outlet {
    id: OutletId,
    owner: Weak<dyn JoinOwner>,
    sink: Arc<Sink>,
    version: Version,
    topic: SmolStr,
    /// The client's spelling of the topic, if not canonical. The client ignores any other spelling.
    written: Option<Box<str>>,
    /// Whether the client sent a `join_ref`.
    has_join_ref: bool,
    /// The `join_ref` of pushes: the join's own, or its `ref` if it had none.
    push_ref: Ref,
    state: AtomicU8,
    /// Whether the final event has been sent.
    is_over: AtomicBool,
    held: Mutex<Option<Box<EarlyFrames>>>,
}

/// Held until the join reply is sent.
#[derive(Default)]
struct EarlyFrames {
    frames: Vec<Bytes>,
    /// Wakes the join that replaces this one.
    answered: Option<oneshot::Sender<()>>,
    /// The replaced join, whose `phx_close` follows the new join's reply.
    replaces: Option<Ref>,
}

impl Drop for EarlyFrames {
    fn drop(&mut self) {
        if let Some(answered) = self.answered.take() {
            let _nobody_waits = answered.send(());
        }
    }
}

/// The two references of the `phx_join` that an outlet answers.
#[derive(Clone, Copy)]
pub struct JoinRefs<'a> {
    pub join_ref: &'a Ref,
    pub reference: &'a Ref,
}

impl Outlet {
    /// Creates an outlet that holds frames until the join is answered.
    #[must_use]
    pub fn new(
        id: OutletId,
        owner: Weak<dyn JoinOwner>,
        sink: Arc<Sink>,
        version: Version,
        topic: SmolStr,
        JoinRefs {
            join_ref,
            reference,
        }: JoinRefs<'_>,
        replaces: Option<Ref>,
    ) -> Self {
        let push_ref = if join_ref.is_null() {
            reference
        } else {
            join_ref
        };
        Self {
            id,
            owner,
            sink,
            version,
            topic,
            written: None,
            has_join_ref: !join_ref.is_null(),
            push_ref: push_ref.clone(),
            state: AtomicU8::new(PENDING),
            is_over: AtomicBool::new(false),
            held: Mutex::new(replaces.map(|old| {
                Box::new(EarlyFrames {
                    frames: Vec::new(),
                    answered: None,
                    replaces: Some(old),
                })
            })),
        }
    }

    /// Sets the client's spelling of the topic.
    #[must_use]
    pub fn written(self, written: &str) -> Self {
        let written = (*written != *self.topic).then(|| written.into());
        Self { written, ..self }
    }

    #[must_use]
    pub fn id(&self) -> OutletId {
        self.id
    }

    #[must_use]
    pub fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    /// The connection's wire format.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// The canonical topic name.
    #[must_use]
    pub fn topic(&self) -> &SmolStr {
        &self.topic
    }

    /// The client's spelling of the topic, used in every frame sent to it.
    #[must_use]
    pub fn name(&self) -> &str {
        self.written.as_deref().unwrap_or(&self.topic)
    }

    /// The client's spelling, only if it is not canonical.
    pub(super) fn other_name(&self) -> Option<&str> {
        self.written.as_deref()
    }

    /// What a push to this join carries as `join_ref`.
    #[must_use]
    pub fn push_ref(&self) -> &Ref {
        &self.push_ref
    }

    /// Whether the join has ended, or its connection has.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.state.load(Ordering::Acquire) == CLOSED
    }

    /// Whether the join has not been answered yet.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.state.load(Ordering::Acquire) == PENDING
    }

    /// Resolves once the join is answered; `None` if it already is.
    pub(crate) fn when_answered(&self) -> Option<oneshot::Receiver<()>> {
        let mut held = self.held.lock();
        if !self.is_pending() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        held.get_or_insert_default().answered = Some(sender);
        Some(receiver)
    }

    /// Sends the ok reply followed by the held frames, and opens the outlet.
    pub fn open(&self, reference: &Ref, response: &Json) -> Outcome {
        self.sink.write_with(Class::Control, || {
            if self
                .state
                .compare_exchange(PENDING, OPEN, Ordering::AcqRel, Ordering::Acquire)
                .is_err()
            {
                return Vec::new();
            }
            self.join_answer(reference, Status::Ok, response)
        })
    }

    /// Answers the join with an error; the outlet is closed.
    pub fn refuse(&self, reference: &Ref, response: &Json) -> Outcome {
        self.sink.write_with(Class::Control, || {
            if self.state.swap(CLOSED, Ordering::AcqRel) != PENDING {
                return Vec::new();
            }
            self.join_answer(reference, Status::Error, response)
        })
    }

    /// The reply, followed by the held frames if it is ok. Lets a replacing join begin.
    fn join_answer(&self, reference: &Ref, status: Status, response: &Json) -> Vec<Bytes> {
        let held = self.held.lock().take();
        let refs = (self.join_ref(), reference);
        let mut parts = vec![reply_frame(
            self.version,
            refs,
            Some(self.name()),
            status,
            response,
        )];

        let Some(mut held) = held else { return parts };
        // V1 messages carry no join_ref, so this would close the new join at the client: it is left
        // out.
        if let (Version::V2, Some(replaced)) = (self.version, &held.replaces) {
            parts.push(end_frame(
                self.version,
                replaced,
                self.name(),
                event::CLOSE,
                &Json::empty_object(),
            ));
        }

        if status == Status::Ok {
            parts.append(&mut held.frames);
        }
        parts
    }

    /// Replies to a push. Works after the join has ended too, since a reply identifies its request.
    pub fn reply(&self, reference: &Ref, status: Status, response: &Json) -> Outcome {
        self.sink.write(
            Class::Control,
            &[self.reply_frame(reference, status, response)],
        )
    }

    /// Like [`Self::reply`], but batched with the connection's other pending writes.
    pub fn reply_soon(&self, reference: &Ref, status: Status, response: &Json) -> Outcome {
        if response.as_bytes().len() > LARGE_FRAME_BYTES {
            return self.reply(reference, status, response);
        }
        self.reply_soon_with(reference, status, response.as_bytes())
    }

    /// Like [`Self::reply_soon`], for a response that is JSON text.
    pub(crate) fn reply_soon_with(
        &self,
        reference: &Ref,
        status: Status,
        response: &[u8],
    ) -> Outcome {
        let refs = (&self.push_ref, reference);
        let topic = Some(self.name());
        self.sink
            .write_soon(|out| encode::reply(out, self.version, refs, topic, status, response))
    }

    #[must_use]
    pub fn reply_frame(&self, reference: &Ref, status: Status, response: &Json) -> Bytes {
        reply_frame(
            self.version,
            (&self.push_ref, reference),
            Some(self.name()),
            status,
            response,
        )
    }

    /// Records that the final event was sent, so the join may be evicted at the join limit.
    pub fn note_over(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Whether the final event has been sent.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Pushes an event to this join alone.
    pub fn push(&self, class: Class, event: &str, payload: &Json) -> Outcome {
        if payload.as_bytes().len() > LARGE_FRAME_BYTES {
            return self.write(class, &self.push_parts(event, payload));
        }

        let frame = text_with(payload.as_bytes().len() + 128, |out| {
            encode::push(
                out,
                self.version,
                &self.push_ref,
                self.name(),
                event,
                payload.as_bytes(),
            )
        });
        self.write(class, &[frame])
    }

    /// A push that shares its payload with the other joins that get it, instead of copying it.
    fn push_parts(&self, event: &str, payload: &Json) -> [Bytes; 3] {
        // JSON holds no NUL, so one marks the payload's place.
        let mut text = Vec::new();
        encode::push(
            &mut text,
            self.version,
            &self.push_ref,
            self.name(),
            event,
            b"\0",
        );

        let place = text.iter().position(|byte| *byte == 0).unwrap_or_default();
        let mut head = Vec::new();
        push_header(
            &mut head,
            Opcode::Text,
            text.len() - 1 + payload.as_bytes().len(),
        );

        head.extend_from_slice(&text[..place]);
        [
            head.into(),
            payload.bytes(),
            Bytes::copy_from_slice(&text[place + 1..]),
        ]
    }

    /// Pushes an event, waiting for queue capacity. Returns whether the join is still open.
    ///
    /// # Errors
    /// `reader_stalled`: the peer read nothing for `stall_timeout`.
    pub async fn push_when_ready(
        &self,
        event: &str,
        payload: &Json,
        stall_timeout: Duration,
    ) -> Result<bool, ErrorCode> {
        loop {
            match self.push(Class::Stream, event, payload) {
                Outcome::Taken => return Ok(true),
                Outcome::Gone => return Ok(false),
                Outcome::Full => self.until_drained(stall_timeout).await?,
            }
        }
    }

    /// Waits until there may be room for a stream again.
    ///
    /// # Errors
    /// `reader_stalled`: the peer read nothing for `stall_timeout`.
    pub async fn until_drained(&self, stall_timeout: Duration) -> Result<(), ErrorCode> {
        let taken_before = self.sink.taken_bytes();
        let waited = tokio::time::timeout(stall_timeout, self.sink.drained()).await;
        if waited.is_err() && self.sink.taken_bytes() == taken_before {
            return Err(ErrorCode::ReaderStalled);
        }
        Ok(())
    }

    /// Writes encoded frames, or holds them while the join is pending.
    pub fn write(&self, class: Class, frames: &[Bytes]) -> Outcome {
        let mut held = None;
        let outcome = self.sink.write_if(class, frames, || {
            let state = self.state.load(Ordering::Acquire);
            if state == PENDING {
                // Runs under the sink's lock, so the join reply cannot be sent between the check
                // and the hold.
                held = Some(self.hold(frames));
            }
            state == OPEN
        });
        held.unwrap_or(outcome)
    }

    fn hold(&self, frames: &[Bytes]) -> Outcome {
        let mut held = self.held.lock();
        let held = held.get_or_insert_default();
        if held.frames.len() + frames.len() > HELD_FRAMES_MAX {
            return Outcome::Full;
        }
        held.frames.extend_from_slice(frames);
        Outcome::Taken
    }

    /// Handles the client's leave: sends the reply, then `phx_close`. Returns `false` if the join
    /// had already ended.
    pub fn leave(&self, reference: &Ref) -> bool {
        self.end(|| {
            vec![
                self.reply_frame(reference, Status::Ok, &Json::empty_object()),
                end_frame(
                    self.version,
                    self.end_ref(),
                    self.name(),
                    event::CLOSE,
                    &Json::empty_object(),
                ),
            ]
        })
    }

    /// Ends the join with `phx_error`, so the client rejoins.
    pub fn fail(&self, reason: &str) {
        let payload = Json::of(&serde_json::json!({ "reason": reason }));
        self.end(|| {
            vec![end_frame(
                self.version,
                self.end_ref(),
                self.name(),
                event::ERROR,
                &payload,
            )]
        });

        if let Some(owner) = self.owner.upgrade() {
            owner.join_failed(self.id);
        }
    }

    /// Ends the join with `phx_close`, so the client does not rejoin.
    pub fn close(&self) {
        let payload = Json::empty_object();
        self.end(|| {
            vec![end_frame(
                self.version,
                self.end_ref(),
                self.name(),
                event::CLOSE,
                &payload,
            )]
        });

        if let Some(owner) = self.owner.upgrade() {
            owner.join_failed(self.id);
        }
    }

    /// Fails a pending join with an error reply, so the client rejoins.
    pub fn fail_join(&self, reference: &Ref, reason: &str) {
        self.refuse(
            reference,
            &Json::of(&serde_json::json!({ "reason": reason })),
        );
        if let Some(owner) = self.owner.upgrade() {
            owner.join_failed(self.id);
        }
    }

    /// Ends the join without sending anything: its connection closed, or another join replaced it.
    pub fn silence(&self) {
        self.end(Vec::new);
    }

    /// The reference in the join's final frame. On V1 this is the client's `join_ref`, if any.
    fn end_ref(&self) -> &Ref {
        if self.version == Version::V1 {
            self.join_ref()
        } else {
            &self.push_ref
        }
    }

    /// The `join_ref` as the client sent it.
    fn join_ref(&self) -> &Ref {
        static NULL: Ref = Ref::NULL;
        if self.has_join_ref {
            &self.push_ref
        } else {
            &NULL
        }
    }

    fn end(&self, frames: impl FnOnce() -> Vec<Bytes>) -> bool {
        let mut ended = false;
        self.sink.write_with(Class::Control, || {
            if self.state.swap(CLOSED, Ordering::AcqRel) == CLOSED {
                return Vec::new();
            }
            ended = true;
            drop(self.held.lock().take());
            frames()
        });
        ended
    }
}

#[must_use]
pub fn reply_frame(
    version: Version,
    refs: (&Ref, &Ref),
    topic: Option<&str>,
    status: Status,
    response: &Json,
) -> Bytes {
    text_with(response.as_bytes().len() + 128, |out| {
        encode::reply(out, version, refs, topic, status, response.as_bytes())
    })
}

fn end_frame(version: Version, join_ref: &Ref, topic: &str, event: &str, payload: &Json) -> Bytes {
    text_with(payload.as_bytes().len() + 128, |out| {
        encode::end(out, version, join_ref, topic, event, payload.as_bytes())
    })
}

#[cfg(test)]
pub(crate) mod tests;
