//! Tracks the frames that this process exchanges with Muster during one session.
//!
//! A session can continue on a new socket after a disconnect. Outgoing frames are therefore
//! buffered until Muster acknowledges them, so that they can be sent again. Requests are tracked
//! until Muster answers them.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::frame::{LazyJson, OutgoingFrame};
use super::limits::{BACKLOG_BYTES_MAX, ServerLimits, WINDOW_BYTES};
use crate::error::{Error, Result};
use crate::limits::check_size;

const ACK_AFTER_FRAMES: u64 = 64;
const ACK_AFTER_BYTES: usize = 1024 * 1024;
/// The approximate maximum size of one write to the socket. An `ack` frame can only be sent between
/// two writes, so a larger write would delay it.
const BATCH_BYTES: usize = 256 * 1024;

#[derive(Default)]
struct Queue {
    /// The unacknowledged frames, oldest first.
    frames: VecDeque<Bytes>,
    bytes: usize,
    /// How many of `frames` have been written to the current socket.
    written: usize,
    written_bytes: usize,
    /// The number of frames that Muster has acknowledged.
    acknowledged: u64,
    /// The number of frames that were received from Muster.
    got: u64,
    frames_since_ack: u64,
    bytes_since_ack: usize,
    ack_due: bool,
    sizes: ServerLimits,
}

#[derive(Default)]
pub struct Link {
    queue: Mutex<Queue>,
    pending_requests: Mutex<HashMap<u64, oneshot::Sender<Result<LazyJson>>>>,
    last_request_number: AtomicU64,
    capacity_freed: Notify,
    /// Notified when there is something to write.
    pub work: Notify,
    /// Cancelled when the session is over.
    pub ended: CancellationToken,
}

impl Link {
    pub fn encode(&self, frame: OutgoingFrame) -> Result<Bytes> {
        let text = frame.finish()?;
        check_size("the frame", text.len(), self.sizes().frame_bytes_max)?;
        Ok(text.into())
    }

    /// Queues frames consecutively, so that no other frame comes between them.
    pub fn push(&self, frames: impl IntoIterator<Item = Bytes>) {
        let mut queue = self.queue.lock();
        for frame in frames {
            queue.bytes += frame.len();
            queue.frames.push_back(frame);
        }
        drop(queue);
        self.work.notify_one();
    }

    pub fn check_capacity(&self) -> Result {
        if self.ended.is_cancelled() {
            return Err(lost());
        }
        if self.queue.lock().bytes > BACKLOG_BYTES_MAX {
            return Err(Error::retryable(
                "the host is sending faster than Muster can read: await Context::ready() between sends",
            ));
        }
        Ok(())
    }

    pub async fn wait_for_capacity(&self) {
        // Yield now and then, so that a producer that never has to wait does not starve the writer
        // and other hooks.
        tokio::task::coop::consume_budget().await;
        loop {
            let has_capacity = self.capacity_freed.notified();
            if self.queue.lock().bytes < WINDOW_BYTES
                || self.ended.run_until_cancelled(has_capacity).await.is_none()
            {
                return;
            }
        }
    }

    /// Returns the frames for the next write.
    pub fn next_batch(&self) -> Vec<Bytes> {
        let mut queue = self.queue.lock();
        let mut batch = Vec::new();
        if std::mem::take(&mut queue.ack_due) {
            queue.frames_since_ack = 0;
            queue.bytes_since_ack = 0;
            batch.push(format!(r#"{{"t":"ack","got":{}}}"#, queue.got).into());
        }

        let bytes_max = WINDOW_BYTES.min(queue.written_bytes + BATCH_BYTES);
        while queue.written_bytes < bytes_max
            && let Some(frame) = queue.frames.get(queue.written).cloned()
        {
            queue.written += 1;
            queue.written_bytes += frame.len();
            batch.push(frame);
        }

        batch
    }

    pub fn got(&self) -> u64 {
        self.queue.lock().got
    }

    pub fn count_received(&self, bytes: usize) {
        let mut queue = self.queue.lock();
        queue.got += 1;
        queue.frames_since_ack += 1;
        queue.bytes_since_ack += bytes;
        if queue.frames_since_ack >= ACK_AFTER_FRAMES || queue.bytes_since_ack >= ACK_AFTER_BYTES {
            queue.ack_due = true;
            self.work.notify_one();
        }
    }

    pub fn ack_next(&self) {
        self.queue.lock().ack_due = true;
    }

    /// Drops the buffered frames that Muster has received. `got` is the total number of frames that
    /// Muster has received since the session began.
    pub fn acknowledge(&self, got: u64) -> Result {
        let mut queue = self.queue.lock();
        let count = got
            .checked_sub(queue.acknowledged)
            .and_then(|count| usize::try_from(count).ok());
        let count = count.filter(|count| *count <= queue.written);
        let count = count.ok_or_else(|| {
            Error::new(
                "protocol error: Muster and this host disagree about how many messages the host has sent",
            )
        })?;

        let bytes: usize = queue.frames.drain(..count).map(|frame| frame.len()).sum();
        queue.acknowledged = got;
        queue.written -= count;
        queue.written_bytes -= bytes;
        queue.bytes -= bytes;
        drop(queue);
        self.work.notify_one();
        self.capacity_freed.notify_waiters();
        Ok(())
    }

    pub fn sizes(&self) -> ServerLimits {
        self.queue.lock().sizes
    }

    /// Prepares to continue the session on a new socket. Muster has received the first `got`
    /// frames, so all later frames will be written again.
    pub fn rewind(&self, got: u64, sizes: ServerLimits) -> Result {
        self.acknowledge(got)?;
        let mut queue = self.queue.lock();
        queue.written = 0;
        queue.written_bytes = 0;
        queue.sizes = sizes;
        Ok(())
    }

    /// Assigns a number to a request, passes the request to `send`, and waits for Muster's
    /// response.
    pub async fn ask(
        &self,
        request: OutgoingFrame,
        send: impl FnOnce(OutgoingFrame) -> Result,
    ) -> Result<LazyJson> {
        /// Removes the request on drop, also if the future is cancelled.
        struct Pending<'a>(&'a Link, u64);
        impl Drop for Pending<'_> {
            fn drop(&mut self) {
                self.0.pending_requests.lock().remove(&self.1);
            }
        }

        self.check_capacity()?;
        let number = self.last_request_number.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, response) = oneshot::channel();
        self.pending_requests.lock().insert(number, sender);
        let _pending = Pending(self, number);
        send(request.with("q", number))?;
        self.ended
            .run_until_cancelled(response)
            .await
            .and_then(Result::ok)
            .ok_or_else(lost)?
    }

    pub fn resolve_request(&self, number: u64, response: Result<LazyJson>) {
        if let Some(requester) = self.pending_requests.lock().remove(&number) {
            let _ = requester.send(response);
        }
    }
}

fn lost() -> Error {
    Error::retryable("the host is not connected to Muster")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_burst_is_one_batch_and_a_new_socket_gets_what_is_missing() {
        let link = Link::default();
        for frame in ["a", "b", "c"] {
            link.push([frame.into()]);
        }
        assert_eq!(link.next_batch(), ["a", "b", "c"]);
        assert!(link.next_batch().is_empty());
        assert!(link.acknowledge(4).is_err());
        link.rewind(1, ServerLimits::default()).unwrap();
        assert_eq!(link.next_batch(), ["b", "c"]);
    }

    #[test]
    fn a_full_window_holds_back_frames_and_producers_but_no_acks() {
        let link = Link::default();
        link.push([vec![0; BACKLOG_BYTES_MAX].into(), "next".into()]);
        assert_eq!(link.next_batch().len(), 1);
        assert!(link.check_capacity().unwrap_err().is_retryable());
        let mut waiting = Box::pin(link.wait_for_capacity());
        assert!((&mut waiting).now_or_never().is_none());
        (0..64).for_each(|_| link.count_received(1));
        assert_eq!(link.next_batch(), [r#"{"t":"ack","got":64}"#]);
        link.acknowledge(1).unwrap();
        assert!(waiting.now_or_never().is_some());
        assert_eq!(link.next_batch(), ["next"]);
    }
}
