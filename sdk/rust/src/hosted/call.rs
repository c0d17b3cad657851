//! The types for a method call on a hosted agent: the call's arguments, and the stream on which the
//! agent sends its reply in chunks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::frame::{LazyJson, OutgoingFrame};
use super::limits::BODY_AHEAD_BYTES;
use super::sender::InstanceSender;
use crate::error::{Error, Result};

/// The arguments of a call: a JSON list.
#[derive(Clone, Debug)]
pub struct Args(pub(crate) LazyJson);

impl Args {
    /// Deserializes the arguments into a tuple, such as `(String,)`, or into a `Vec`.
    ///
    /// # Errors
    ///
    /// Fails if the number or the types of the arguments do not match.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T> {
        self.0
            .read()
            .map_err(|error| Error::new(format_args!("Invalid arguments: {error}")))
    }
}

/// Sends chunks to the caller of a method. The stream ends when the method returns.
///
/// Only clients receive chunks. Another agent receives only the method's return value.
pub struct Stream {
    reply: Arc<ReplyStream>,
    has_chunks: AtomicBool,
}

impl Stream {
    pub(crate) const fn new(reply: Arc<ReplyStream>) -> Self {
        Self {
            reply,
            has_chunks: AtomicBool::new(false),
        }
    }

    pub(crate) fn has_chunks(&self) -> bool {
        self.has_chunks.load(Ordering::Relaxed)
    }

    /// Sends a chunk without waiting. If you send megabytes of data, await
    /// [`Context::ready`](crate::Context::ready) between chunks.
    ///
    /// # Errors
    ///
    /// Fails if the call was cancelled or the host's send buffer is full. Also fails if the chunk is too large or
    /// cannot be serialized.
    pub fn send(&self, chunk: impl Serialize) -> Result {
        self.has_chunks.store(true, Ordering::Relaxed);
        self.reply
            .send(OutgoingFrame::part(self.reply.event).with("value", chunk))
    }
}

/// Sends the reply to one call, HTTP request or task in chunks, with flow control and cancellation.
pub struct ReplyStream {
    pub sender: Arc<InstanceSender>,
    /// The number of the event that is being replied to.
    pub event: u64,
    pub cancelled: CancellationToken,
    /// The number of bytes that the reader has consumed.
    consumed_bytes: watch::Sender<u64>,
}

impl ReplyStream {
    pub fn new(sender: &Arc<InstanceSender>, event: u64) -> Arc<Self> {
        Arc::new(Self {
            sender: sender.clone(),
            event,
            cancelled: sender.ended.child_token(),
            consumed_bytes: watch::Sender::new(0),
        })
    }

    pub fn send(&self, part: OutgoingFrame) -> Result {
        if self.cancelled.is_cancelled() {
            return Err(Error::new("Cancelled"));
        }
        self.sender.send(part)
    }

    pub fn add_consumed(&self, bytes: u64) {
        self.consumed_bytes
            .send_modify(|consumed_bytes| *consumed_bytes += bytes);
    }

    /// Waits until more of the reply may be sent. That is the case once the reader has consumed
    /// enough of the `sent` bytes, and the host's send buffer has free space.
    pub async fn wait_for_reader(&self, sent: u64) {
        let _ = self
            .consumed_bytes
            .subscribe()
            .wait_for(|consumed_bytes| sent < consumed_bytes + BODY_AHEAD_BYTES)
            .await;
        self.sender.link.wait_for_capacity().await;
    }
}
