//! One session's traffic, whichever socket carries it: frames are kept until acknowledged, and
//! questions until answered.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::frame::{Json, Outgoing};
use super::limits::{self, BACKLOG_BYTES_MAX, Sizes, WINDOW_BYTES};
use crate::error::{Error, Result};

const ACK_AFTER_FRAMES: u64 = 64;
const ACK_AFTER_BYTES: usize = 1024 * 1024;
/// A write ends with the frame that passes this, so that an `ack` never waits behind a whole
/// window.
const BATCH_BYTES: usize = 256 * 1024;

#[derive(Default)]
struct Queue {
    /// Not acknowledged, oldest first.
    frames: VecDeque<Bytes>,
    bytes: usize,
    /// How much of that the current socket was given.
    written: usize,
    written_bytes: usize,
    acknowledged: u64,
    got: u64,
    frames_since_ack: u64,
    bytes_since_ack: usize,
    ack_due: bool,
    sizes: Sizes,
}

#[derive(Default)]
pub struct Link {
    queue: Mutex<Queue>,
    questions: Mutex<HashMap<u64, oneshot::Sender<Result<Json>>>>,
    last_question: AtomicU64,
    room: Notify,
    /// There is something to write.
    pub work: Notify,
    /// The session is over.
    pub ended: CancellationToken,
}

impl Link {
    pub fn encode(&self, frame: Outgoing) -> Result<Bytes> {
        let text = frame.finish()?;
        limits::check("the frame", text.len(), self.sizes().frame_bytes_max)?;
        Ok(text.into())
    }

    /// Queues frames with nothing between them.
    pub fn push(&self, frames: impl IntoIterator<Item = Bytes>) {
        let mut queue = self.queue.lock();
        for frame in frames {
            queue.bytes += frame.len();
            queue.frames.push_back(frame);
        }
        drop(queue);
        self.work.notify_one();
    }

    pub fn check_room(&self) -> Result {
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

    pub async fn wait_for_room(&self) {
        // A producer that always finds room must still let the writer and other handlers run.
        tokio::task::coop::consume_budget().await;
        loop {
            let room = self.room.notified();
            if self.queue.lock().bytes < WINDOW_BYTES
                || self.ended.run_until_cancelled(room).await.is_none()
            {
                return;
            }
        }
    }

    /// The frames of the next write.
    pub fn next_batch(&self) -> Vec<Bytes> {
        let mut queue = self.queue.lock();
        let mut batch = Vec::new();
        if std::mem::take(&mut queue.ack_due) {
            queue.frames_since_ack = 0;
            queue.bytes_since_ack = 0;
            batch.push(format!(r#"{{"t":"ack","got":{}}}"#, queue.got).into());
        }

        let enough = WINDOW_BYTES.min(queue.written_bytes + BATCH_BYTES);
        while queue.written_bytes < enough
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

    /// Forgets the frames that Muster has.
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
        self.room.notify_waiters();
        Ok(())
    }

    pub fn sizes(&self) -> Sizes {
        self.queue.lock().sizes
    }

    /// A new socket goes on behind what Muster has.
    pub fn rewind(&self, got: u64, sizes: Sizes) -> Result {
        self.acknowledge(got)?;
        let mut queue = self.queue.lock();
        queue.written = 0;
        queue.written_bytes = 0;
        queue.sizes = sizes;
        Ok(())
    }

    /// Numbers a question, gives it to `send`, and waits for the answer.
    pub async fn ask(
        &self,
        question: Outgoing,
        send: impl FnOnce(Outgoing) -> Result,
    ) -> Result<Json> {
        /// Forgets the question also when its future is dropped.
        struct Pending<'a>(&'a Link, u64);
        impl Drop for Pending<'_> {
            fn drop(&mut self) {
                self.0.questions.lock().remove(&self.1);
            }
        }

        self.check_room()?;
        let number = self.last_question.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, answer) = oneshot::channel();
        self.questions.lock().insert(number, sender);
        let _pending = Pending(self, number);
        send(question.with("q", number))?;
        self.ended
            .run_until_cancelled(answer)
            .await
            .and_then(Result::ok)
            .ok_or_else(lost)?
    }

    pub fn answer(&self, number: u64, answer: Result<Json>) {
        if let Some(asker) = self.questions.lock().remove(&number) {
            let _ = asker.send(answer);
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
        link.rewind(1, Sizes::default()).unwrap();
        assert_eq!(link.next_batch(), ["b", "c"]);
    }

    #[test]
    fn a_full_window_holds_back_frames_and_producers_but_no_acks() {
        let link = Link::default();
        link.push([vec![0; BACKLOG_BYTES_MAX].into(), "next".into()]);
        assert_eq!(link.next_batch().len(), 1);
        assert!(link.check_room().unwrap_err().is_retryable());
        let mut waiting = Box::pin(link.wait_for_room());
        assert!((&mut waiting).now_or_never().is_none());
        (0..64).for_each(|_| link.count_received(1));
        assert_eq!(link.next_batch(), [r#"{"t":"ack","got":64}"#]);
        link.acknowledge(1).unwrap();
        assert!(waiting.now_or_never().is_some());
        assert_eq!(link.next_batch(), ["next"]);
    }
}
