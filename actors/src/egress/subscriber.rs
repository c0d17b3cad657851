//! The handle through which the server sends events to one subscriber. A subscriber is one Phoenix
//! join, which is one connection's subscription to one topic.
//!
//! Frames that are written before the join's reply are buffered, and are sent after the reply.
//! Frames that are written after the join has ended are dropped. The client therefore always
//! receives the reply first, then the events, and then the frame that ends the join.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::wire::phoenix::encode::ReplyStatus;
use muster_protocol::wire::phoenix::{Ref, SerializerVersion, encode, event};
use muster_protocol::wire::websocket::Opcode;
use muster_protocol::wire::websocket::encoder::{push_header, text_with};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::bounds::LARGE_FRAME_BYTES;
use super::{Sink, WriteClass, WriteOutcome};

/// Identifies a subscriber within this process.
pub type SubscriberId = u64;

const PENDING: u8 = 0;
const OPEN: u8 = 1;
const CLOSED: u8 = 2;

/// The maximum number of frames that are buffered until the join reply. The limit counts frames
/// instead of bytes, because subscribers share the frames' memory.
const EARLY_FRAMES_MAX: usize = 4_096;

/// The connection that a join belongs to.
pub trait JoinOwner: Send + Sync + 'static {
    /// Called after the server has failed or closed a join and has notified the client.
    fn join_failed(&self, subscriber_id: SubscriberId);
}

/// The write side of one join.
pub struct SubscriberHandle {
    id: SubscriberId,
    owner: Weak<dyn JoinOwner>,
    sink: Arc<Sink>,
    version: SerializerVersion,
    topic: SmolStr,
    /// The topic name as the client spelled it, if that differs from the canonical name. The client
    /// ignores frames with any other spelling.
    client_topic: Option<Box<str>>,
    /// Whether the client sent a `join_ref`.
    has_join_ref: bool,
    /// The `join_ref` to put in pushes. This is the `join_ref` of the join request, or its `ref` if
    /// the request had no `join_ref`.
    push_ref: Ref,
    state: AtomicU8,
    /// Whether the final event has been sent.
    is_finished: AtomicBool,
    early_frames: Mutex<Option<Box<EarlyFrames>>>,
}

/// The state that is only needed until the join reply is sent.
#[derive(Default)]
struct EarlyFrames {
    frames: Vec<Bytes>,
    /// If the client joins the same topic again, the newer join must wait until this join's reply
    /// has been sent. This sender wakes the newer join at that point.
    reply_notifier: Option<oneshot::Sender<()>>,
    /// The `join_ref` of the older join that this join replaces. The older join's `phx_close` is
    /// sent after this join's reply.
    replaces: Option<Ref>,
}

impl Drop for EarlyFrames {
    fn drop(&mut self) {
        if let Some(sender) = self.reply_notifier.take() {
            // Sending fails only if the newer join has stopped waiting.
            let _ = sender.send(());
        }
    }
}

/// The `join_ref` and `ref` of a `phx_join` request.
#[derive(Clone, Copy)]
pub struct JoinRefs<'a> {
    pub join_ref: &'a Ref,
    pub reference: &'a Ref,
}

impl SubscriberHandle {
    /// Creates a handle that buffers frames until the join reply is sent.
    #[must_use]
    pub fn new(
        id: SubscriberId,
        owner: Weak<dyn JoinOwner>,
        sink: Arc<Sink>,
        version: SerializerVersion,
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
            client_topic: None,
            has_join_ref: !join_ref.is_null(),
            push_ref: push_ref.clone(),
            state: AtomicU8::new(PENDING),
            is_finished: AtomicBool::new(false),
            early_frames: Mutex::new(replaces.map(|old| {
                Box::new(EarlyFrames {
                    frames: Vec::new(),
                    reply_notifier: None,
                    replaces: Some(old),
                })
            })),
        }
    }

    /// Sets the client's spelling of the topic.
    #[must_use]
    pub fn with_client_topic(self, client_topic: &str) -> Self {
        let client_topic = (*client_topic != *self.topic).then(|| client_topic.into());
        Self {
            client_topic,
            ..self
        }
    }

    #[must_use]
    pub fn id(&self) -> SubscriberId {
        self.id
    }

    #[must_use]
    pub fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    /// The connection's wire format.
    #[must_use]
    pub fn version(&self) -> SerializerVersion {
        self.version
    }

    /// The canonical topic name.
    #[must_use]
    pub fn topic(&self) -> &SmolStr {
        &self.topic
    }

    /// The client's spelling of the topic, used in every frame sent to it.
    #[must_use]
    pub fn topic_for_client(&self) -> &str {
        self.client_topic.as_deref().unwrap_or(&self.topic)
    }

    /// Returns the client's spelling of the topic if it differs from the canonical name.
    pub(super) fn non_canonical_topic(&self) -> Option<&str> {
        self.client_topic.as_deref()
    }

    /// Returns the `join_ref` to put in pushes to this subscriber.
    #[must_use]
    pub fn push_ref(&self) -> &Ref {
        &self.push_ref
    }

    /// Whether the join has ended, or its connection has.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.state.load(Ordering::Acquire) == CLOSED
    }

    /// Returns whether the join reply has not been sent yet.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.state.load(Ordering::Acquire) == PENDING
    }

    /// Returns a receiver that resolves once the join reply is sent, or `None` if the join is no
    /// longer pending.
    pub(crate) fn when_join_replied(&self) -> Option<oneshot::Receiver<()>> {
        let mut early_frames = self.early_frames.lock();
        if !self.is_pending() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        early_frames.get_or_insert_default().reply_notifier = Some(sender);
        Some(receiver)
    }

    /// Accepts the join. Sends the ok reply, followed by the buffered frames.
    pub fn open(&self, reference: &Ref, response: &Json) -> WriteOutcome {
        self.sink.write_with(WriteClass::Control, || {
            let opened =
                self.state
                    .compare_exchange(PENDING, OPEN, Ordering::AcqRel, Ordering::Acquire);
            if opened.is_err() {
                return Vec::new();
            }
            self.join_reply_frames(reference, ReplyStatus::Ok, response)
        })
    }

    /// Rejects the join with an error reply, and closes the handle.
    pub fn refuse(&self, reference: &Ref, response: &Json) -> WriteOutcome {
        self.sink.write_with(WriteClass::Control, || {
            if self.state.swap(CLOSED, Ordering::AcqRel) != PENDING {
                return Vec::new();
            }
            self.join_reply_frames(reference, ReplyStatus::Error, response)
        })
    }

    /// Returns the frames that answer the join request. The first frame is the reply. If the status
    /// is ok, the frames that were buffered during the join follow it.
    ///
    /// This also drops the buffer, which wakes any newer join that is waiting to replace this join.
    fn join_reply_frames(
        &self,
        reference: &Ref,
        status: ReplyStatus,
        response: &Json,
    ) -> Vec<Bytes> {
        let early_frames = self.early_frames.lock().take();
        let refs = (self.join_ref(), reference);
        let mut parts = vec![reply_frame(
            self.version,
            refs,
            Some(self.topic_for_client()),
            status,
            response,
        )];

        let Some(mut early_frames) = early_frames else {
            return parts;
        };
        // Send the old join's `phx_close` only on version 2 of the protocol. A version 1 message
        // has no `join_ref` to say which join is meant, so the client would think that the new join
        // was closed.
        if let (SerializerVersion::V2, Some(replaced)) = (self.version, &early_frames.replaces) {
            parts.push(end_frame(
                self.version,
                replaced,
                self.topic_for_client(),
                event::CLOSE,
                &Json::empty_object(),
            ));
        }

        if status == ReplyStatus::Ok {
            parts.append(&mut early_frames.frames);
        }
        parts
    }

    /// Replies to a push. This also works after the join has ended, because the reply's `ref`
    /// identifies the request.
    pub fn reply(&self, reference: &Ref, status: ReplyStatus, response: &Json) -> WriteOutcome {
        self.sink.write(
            WriteClass::Control,
            &[self.reply_frame(reference, status, response)],
        )
    }

    /// Like [`Self::reply`], but batched with the connection's other pending writes.
    pub fn reply_soon(
        &self,
        reference: &Ref,
        status: ReplyStatus,
        response: &Json,
    ) -> WriteOutcome {
        if response.as_bytes().len() > LARGE_FRAME_BYTES {
            return self.reply(reference, status, response);
        }
        self.reply_soon_with(reference, status, response.as_bytes())
    }

    /// Returns a handle that sends its result as the reply to a push. The reply is buffered briefly,
    /// so that all replies from one transaction need only a few socket writes.
    pub fn reply_later<T: Send + 'static>(
        self: &Arc<Self>,
        reference: &Ref,
        to_response: impl FnOnce(&T) -> Json + Send + 'static,
    ) -> Reply<T> {
        let (subscriber, reference) = (self.clone(), reference.clone());
        Reply::new(move |result: Result<T, Refusal>| {
            let (status, response) = match result {
                Ok(value) => (ReplyStatus::Ok, to_response(&value)),
                Err(refusal) => (ReplyStatus::Error, refusal.response()),
            };
            subscriber.reply_soon(&reference, status, &response);
        })
    }

    /// Like [`Self::reply_soon`], but the response is given as JSON text.
    pub(crate) fn reply_soon_with(
        &self,
        reference: &Ref,
        status: ReplyStatus,
        response: &[u8],
    ) -> WriteOutcome {
        let refs = (&self.push_ref, reference);
        let topic = Some(self.topic_for_client());
        self.sink
            .write_soon(|out| encode::reply(out, self.version, refs, topic, status, response))
    }

    #[must_use]
    pub fn reply_frame(&self, reference: &Ref, status: ReplyStatus, response: &Json) -> Bytes {
        reply_frame(
            self.version,
            (&self.push_ref, reference),
            Some(self.topic_for_client()),
            status,
            response,
        )
    }

    /// Records that the topic's final event was sent. The connection may then close this join to
    /// make room for a new join.
    pub fn mark_finished(&self) {
        self.is_finished.store(true, Ordering::Relaxed);
    }

    /// Whether the final event has been sent.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::Relaxed)
    }

    /// Pushes an event to this join alone.
    pub fn push(&self, class: WriteClass, event: &str, payload: &Json) -> WriteOutcome {
        if payload.as_bytes().len() > LARGE_FRAME_BYTES {
            return self.write(class, &self.push_parts(event, payload));
        }

        let frame = text_with(payload.as_bytes().len() + 128, |out| {
            encode::push(
                out,
                self.version,
                &self.push_ref,
                self.topic_for_client(),
                event,
                payload.as_bytes(),
            )
        });
        self.write(class, &[frame])
    }

    /// Encodes a push as a prefix, the payload and a suffix, so that the payload is shared with
    /// other subscribers instead of copied.
    fn push_parts(&self, event: &str, payload: &Json) -> [Bytes; 3] {
        // JSON text never contains a NUL byte, so a NUL can mark the position of the payload.
        let mut text = Vec::new();
        encode::push(
            &mut text,
            self.version,
            &self.push_ref,
            self.topic_for_client(),
            event,
            b"\0",
        );

        let payload_index = text.iter().position(|byte| *byte == 0).unwrap_or_default();
        let mut head = Vec::new();
        push_header(
            &mut head,
            Opcode::Text,
            text.len() - 1 + payload.as_bytes().len(),
        );

        head.extend_from_slice(&text[..payload_index]);
        [
            head.into(),
            payload.bytes(),
            Bytes::copy_from_slice(&text[payload_index + 1..]),
        ]
    }

    /// Pushes an event, waiting for queue capacity. Returns whether the join is still open.
    ///
    /// # Errors
    /// Fails with `reader_stalled` if the client reads nothing for `stall_timeout`.
    pub async fn push_when_ready(
        &self,
        event: &str,
        payload: &Json,
        stall_timeout: Duration,
    ) -> Result<bool, ErrorCode> {
        loop {
            match self.push(WriteClass::Stream, event, payload) {
                WriteOutcome::Accepted => return Ok(true),
                WriteOutcome::Closed => return Ok(false),
                WriteOutcome::Full => self.until_drained(stall_timeout).await?,
            }
        }
    }

    /// Waits until the connection's queue can accept stream chunks again, or until `stall_timeout`
    /// has passed.
    ///
    /// # Errors
    /// Fails with `reader_stalled` if the client reads nothing for `stall_timeout`.
    pub async fn until_drained(&self, stall_timeout: Duration) -> Result<(), ErrorCode> {
        let written_before = self.sink.written_bytes();
        let waited = tokio::time::timeout(stall_timeout, self.sink.drained()).await;
        if waited.is_err() && self.sink.written_bytes() == written_before {
            return Err(ErrorCode::ReaderStalled);
        }
        Ok(())
    }

    /// Writes encoded frames, or buffers them while the join is pending.
    pub fn write(&self, class: WriteClass, frames: &[Bytes]) -> WriteOutcome {
        let mut buffering_outcome = None;
        let outcome = self.sink.write_if(class, frames, || {
            let state = self.state.load(Ordering::Acquire);
            if state == PENDING {
                // This closure runs under the sink's lock, so the join reply cannot be sent between
                // checking the state and buffering the frames.
                buffering_outcome = Some(self.buffer_early_frames(frames));
            }
            state == OPEN
        });
        buffering_outcome.unwrap_or(outcome)
    }

    fn buffer_early_frames(&self, frames: &[Bytes]) -> WriteOutcome {
        let mut early_frames = self.early_frames.lock();
        let early_frames = early_frames.get_or_insert_default();
        if early_frames.frames.len() + frames.len() > EARLY_FRAMES_MAX {
            return WriteOutcome::Full;
        }
        early_frames.frames.extend_from_slice(frames);
        WriteOutcome::Accepted
    }

    /// Handles the client's leave: sends the reply, then `phx_close`. Returns `false` if the join
    /// had already ended.
    pub fn leave(&self, reference: &Ref) -> bool {
        self.end(|| {
            vec![
                self.reply_frame(reference, ReplyStatus::Ok, &Json::empty_object()),
                end_frame(
                    self.version,
                    self.end_ref(),
                    self.topic_for_client(),
                    event::CLOSE,
                    &Json::empty_object(),
                ),
            ]
        })
    }

    /// Ends the join with `phx_error`, so the client rejoins.
    pub fn fail(&self, reason: &str) {
        let payload = Json::from_value(&serde_json::json!({ "reason": reason }));
        self.end(|| {
            vec![end_frame(
                self.version,
                self.end_ref(),
                self.topic_for_client(),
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
                self.topic_for_client(),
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
            &Json::from_value(&serde_json::json!({ "reason": reason })),
        );
        if let Some(owner) = self.owner.upgrade() {
            owner.join_failed(self.id);
        }
    }

    /// Ends the join without sending anything. This is used when the connection has closed or
    /// another join has replaced this join.
    pub fn close_silently(&self) {
        self.end(Vec::new);
    }

    /// Returns the `join_ref` to put in the frame that ends the join. With version 1 of the wire
    /// format, this is the `join_ref` exactly as the client sent it, which may be null.
    fn end_ref(&self) -> &Ref {
        if self.version == SerializerVersion::V1 {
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

    /// Closes the handle and sends `frames` as its last output. Returns `false` if the handle was
    /// already closed.
    fn end(&self, frames: impl FnOnce() -> Vec<Bytes>) -> bool {
        let mut ended = false;
        self.sink.write_with(WriteClass::Control, || {
            if self.state.swap(CLOSED, Ordering::AcqRel) == CLOSED {
                return Vec::new();
            }
            ended = true;
            drop(self.early_frames.lock().take());
            frames()
        });
        ended
    }
}

#[must_use]
pub fn reply_frame(
    version: SerializerVersion,
    refs: (&Ref, &Ref),
    topic: Option<&str>,
    status: ReplyStatus,
    response: &Json,
) -> Bytes {
    text_with(response.as_bytes().len() + 128, |out| {
        encode::reply(out, version, refs, topic, status, response.as_bytes())
    })
}

fn end_frame(
    version: SerializerVersion,
    join_ref: &Ref,
    topic: &str,
    event: &str,
    payload: &Json,
) -> Bytes {
    text_with(payload.as_bytes().len() + 128, |out| {
        encode::join_ended(out, version, join_ref, topic, event, payload.as_bytes())
    })
}

#[cfg(test)]
pub(crate) mod tests;
