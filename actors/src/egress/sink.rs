//! A sink is the write side of a connection. It passes bytes to the kernel immediately, and puts
//! any bytes that the kernel does not accept into a bounded queue.
//!
//! Any tokio task may write to a sink directly, without going through an actor. Order is preserved
//! because no write bypasses a non-empty queue. The connection's event loop drains the queue when
//! the socket becomes writable.
//!
//! The transport is stored inline in the sink, so a write to a client that keeps up touches only
//! one allocation.

mod closing;

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use muster_protocol::wire::websocket::{CloseCode, encoder};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::bounds::LARGE_FRAME_BYTES;
use super::queue::OutboundQueue;
use super::{SinkLimits, SinkTransport, WriteClass, batch};

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The bytes were written to the kernel or queued.
    Accepted,
    /// The queue is full, so nothing was written.
    Full,
    /// The connection is closing or closed.
    Closed,
}

/// A callback that runs when the queue has free capacity again.
pub type DrainCallback = Box<dyn FnOnce() + Send>;

/// The write side of one connection.
pub struct Sink<T: ?Sized = dyn SinkTransport> {
    inner: Mutex<SinkInner>,
    limits: SinkLimits,
    transport: T,
}

#[derive(Default)]
struct SinkInner {
    /// This is `None` while nothing is queued, so that an idle connection needs no buffer.
    pending: Option<Box<PendingOutput>>,
    /// The total number of bytes that the kernel has accepted. Callers use it to distinguish a
    /// stalled reader from a slow reader.
    written_bytes: u64,
    waker: Option<Waker>,
    state: SinkState,
    /// Whether writes are being queued because the connection's event loop is busy. The loop
    /// flushes the queue when it has finished.
    corked: bool,
    /// Whether a write is waiting in a [`batch`]. That write must be sent before anything in the
    /// queue.
    is_batched: bool,
    /// Whether the flush of the queued data may be delayed, so that more writes can be combined
    /// with it.
    can_delay_flush: bool,
    /// The close code, if the server has closed the connection.
    close_code: Option<CloseCode>,
}

#[derive(Default)]
struct PendingOutput {
    queue: OutboundQueue,
    drain_callbacks: Vec<DrainCallback>,
}

impl SinkInner {
    /// Whether a write may bypass the queue.
    fn may_write_now(&self) -> bool {
        self.pending.is_none() && !self.corked && !self.is_batched
    }

    fn queued_bytes(&self) -> usize {
        self.pending
            .as_ref()
            .map_or(0, |pending| pending.queue.bytes())
    }

    /// Returns the number of queued bytes that count against the queue's limit. A snapshot (a
    /// large, complete state) is exempt, so only the bytes after the last snapshot count.
    fn backlog(&self) -> usize {
        self.pending
            .as_ref()
            .map_or(0, |pending| pending.queue.backlog())
    }

    /// Returns the queue so that the caller can add to it. Wakes the connection's event loop if the
    /// queue was empty.
    fn queue(&mut self) -> &mut OutboundQueue {
        if self.may_write_now() {
            self.wake();
        }
        &mut self.pending.get_or_insert_default().queue
    }

    /// Queues the contents of `parts`, except for the first `written` bytes, which have already
    /// been sent.
    fn enqueue(&mut self, parts: &[Bytes], mut written: usize) {
        for part in parts {
            let skip = written.min(part.len());
            written -= skip;
            if skip < part.len() {
                self.queue().push(part.slice(skip..));
            }
        }
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SinkState {
    #[default]
    Open,
    /// A close frame is the last thing in the queue.
    Closing,
    Dead,
}

/// Maximum slices per vectored write.
const PARTS_MAX: usize = 64;

impl<T: SinkTransport> Sink<T> {
    /// Creates a sink. The result coerces to `Arc<Sink>`.
    #[must_use]
    pub fn new(transport: T, limits: SinkLimits) -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::default(),
            limits,
            transport,
        })
    }

    /// Returns the transport, from which the connection's event loop also reads.
    pub fn transport(&self) -> &T {
        &self.transport
    }
}

impl Sink {
    /// Writes all of `parts` or none.
    pub fn write(self: &Arc<Self>, class: WriteClass, parts: &[Bytes]) -> WriteOutcome {
        self.write_if(class, parts, || true)
    }

    /// Like [`Self::write`], but writes only if `should_write` returns `true`. The check and the
    /// write happen under the same lock.
    pub fn write_if(
        self: &Arc<Self>,
        class: WriteClass,
        parts: &[Bytes],
        should_write: impl FnOnce() -> bool,
    ) -> WriteOutcome {
        let mut inner = self.inner.lock();
        if inner.state != SinkState::Open || !should_write() {
            return WriteOutcome::Closed;
        }

        if let (WriteClass::Stream | WriteClass::Broadcast, [frames]) = (class, parts)
            && frames.len() <= LARGE_FRAME_BYTES
            && inner.may_write_now()
            && batch::is_open()
            && self.descriptor().is_some()
        {
            inner.is_batched = true;
            drop(inner);
            batch::add(self.clone(), frames.clone());
            return WriteOutcome::Accepted;
        }

        self.write_locked(&mut inner, class, parts)
    }

    /// Runs `change`, and writes the buffers that it returns. The sink stays locked for both steps,
    /// so no other write can come between them.
    pub fn write_with(
        &self,
        class: WriteClass,
        change: impl FnOnce() -> Vec<Bytes>,
    ) -> WriteOutcome {
        let mut inner = self.inner.lock();
        let parts = change();
        if inner.state != SinkState::Open {
            return WriteOutcome::Closed;
        }
        self.write_locked(&mut inner, class, &parts)
    }

    /// Queues a reply as one text frame. The connection's event loop writes the frame only after
    /// the other ready tokio tasks have run, so the output of many tasks is combined. For example,
    /// the acknowledgements for all streams of one producer go out in one write. `encode_payload`
    /// runs under the sink's lock.
    pub fn write_soon(&self, encode_payload: impl FnOnce(&mut Vec<u8>)) -> WriteOutcome {
        let mut inner = self.inner.lock();
        if inner.state != SinkState::Open {
            return WriteOutcome::Closed;
        }
        if let Err(rejection) = self.admit(&mut inner, WriteClass::Control) {
            return rejection;
        }
        inner.can_delay_flush |= inner.may_write_now();
        inner
            .queue()
            .encode(|out| encoder::push_text(out, encode_payload));
        WriteOutcome::Accepted
    }

    /// Queues all writes until [`Self::uncork`] is called. The connection's event loop does this
    /// while it handles incoming messages, so that all replies are sent in one write.
    pub fn cork(&self) {
        self.inner.lock().corked = true;
    }

    /// Undoes [`Self::cork`], so that writes can go directly to the socket again. Returns whether
    /// there is queued data that the caller must flush.
    pub fn uncork(&self) -> bool {
        let mut inner = self.inner.lock();
        inner.corked = false;
        inner.pending.is_some()
            || inner.state != SinkState::Open
            || self.transport.has_buffered_output()
    }

    fn has_capacity(&self, inner: &SinkInner) -> bool {
        inner.queued_bytes() <= self.limits.stream_max / 2
    }

    pub(super) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.transport.descriptor()
    }

    /// Completes a batched write. `sent` is the result of the write, or `None` if the batch did not
    /// attempt it.
    pub(super) fn complete_batched_write(&self, frames: &Bytes, sent: Option<io::Result<usize>>) {
        let mut inner = self.inner.lock();
        inner.is_batched = false;
        let written = match sent {
            Some(sent) => self.record_write_result(&mut inner, sent),
            None => self.write_now(&mut inner, std::slice::from_ref(frames)),
        };
        if written < frames.len() && inner.state != SinkState::Dead {
            inner.queue().push_front(frames.slice(written..));
        }
        if inner.pending.is_some() {
            inner.wake();
        }
    }

    fn write_locked(
        &self,
        inner: &mut SinkInner,
        class: WriteClass,
        parts: &[Bytes],
    ) -> WriteOutcome {
        if let Err(rejection) = self.admit(inner, class) {
            return rejection;
        }

        let is_large = parts.iter().any(|part| part.len() > LARGE_FRAME_BYTES);
        let is_exempt_from_limit = class == WriteClass::Snapshot
            || (is_large && inner.queued_bytes() <= self.limits.large_max);
        let written = if inner.may_write_now() {
            self.write_now(inner, parts)
        } else {
            0
        };
        inner.enqueue(parts, written);
        if is_exempt_from_limit && let Some(pending) = &mut inner.pending {
            pending.queue.end_snapshot();
        }
        WriteOutcome::Accepted
    }

    /// Checks a write against the queue limit of its class.
    fn admit(&self, inner: &mut SinkInner, class: WriteClass) -> Result<(), WriteOutcome> {
        let (queued_bytes, queue_max) = match class {
            WriteClass::Stream => (inner.queued_bytes(), self.limits.stream_max),
            // A snapshot is a large write, such as a presence list. Reject it if an earlier
            // snapshot is still queued and the queue is too full. "Too full" is decided by
            // `has_capacity`, just as in `when_drained`. A rejected writer can therefore wait with
            // `when_drained`, and its retry will be accepted.
            WriteClass::Snapshot
                if inner.backlog() < inner.queued_bytes() && !self.has_capacity(inner) =>
            {
                return Err(WriteOutcome::Full);
            }
            WriteClass::Snapshot | WriteClass::Broadcast => {
                (inner.backlog(), self.limits.broadcast_max)
            }
            WriteClass::Control => (inner.backlog(), self.limits.control_max),
            WriteClass::Ping => return Ok(()),
        };
        if queued_bytes > queue_max {
            if class == WriteClass::Control {
                // The peer keeps sending requests without reading the replies.
                self.close_locked(
                    inner,
                    CloseCode::Overloaded,
                    "the client is not reading the server's replies",
                );
            }
            return Err(WriteOutcome::Full);
        }

        Ok(())
    }

    /// Writes directly to the transport, ahead of the queue. Returns the bytes written.
    fn write_now(&self, inner: &mut SinkInner, parts: &[Bytes]) -> usize {
        let written = match parts {
            [] => return 0,
            [one] => self.transport.try_write(&[IoSlice::new(one)]),
            many if many.len() > PARTS_MAX => return 0,
            many => {
                let mut slices = [IoSlice::new(&[]); PARTS_MAX];
                for (slice, part) in slices.iter_mut().zip(many) {
                    *slice = IoSlice::new(part);
                }
                self.transport.try_write(&slices[..many.len()])
            }
        };
        self.record_write_result(inner, written)
    }

    fn record_write_result(&self, inner: &mut SinkInner, written: io::Result<usize>) -> usize {
        match written {
            Ok(written) => {
                inner.written_bytes += written as u64;
                if self.transport.has_buffered_output() {
                    inner.wake();
                }
                written
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(_) => {
                // The event loop sees the error on its next read, so waking the loop is enough.
                inner.state = SinkState::Dead;
                inner.wake();
                0
            }
        }
    }

    /// Writes as much of the queue as the kernel accepts. The connection's event loop calls this.
    ///
    /// # Errors
    /// Fails if the connection is dead.
    pub fn flush(&self) -> io::Result<FlushOutcome> {
        let (result, callbacks) = {
            let mut inner = self.inner.lock();
            let result = self.flush_locked(&mut inner);
            let mut callbacks = Vec::new();
            if self.has_capacity(&inner)
                && let Some(pending) = &mut inner.pending
            {
                callbacks = std::mem::take(&mut pending.drain_callbacks);
            }
            inner.pending.take_if(|pending| pending.queue.bytes() == 0);
            (result, callbacks)
        };

        for callback in callbacks {
            callback();
        }
        result
    }

    fn flush_locked(&self, inner: &mut SinkInner) -> io::Result<FlushOutcome> {
        if inner.state == SinkState::Dead {
            // An earlier write has failed, so sending the queued bytes would leave a gap in the
            // output.
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if inner.is_batched {
            return Ok(FlushOutcome::Blocked);
        }

        while let Some(pending) = &mut inner.pending
            && pending.queue.bytes() > 0
        {
            let mut slices = [IoSlice::new(&[]); PARTS_MAX];
            let parts = pending.queue.front(&mut slices);
            match self.transport.try_write(&slices[..parts]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    pending.queue.advance(written);
                    inner.written_bytes += written as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(FlushOutcome::Blocked);
                }
                Err(error) => {
                    inner.state = SinkState::Dead;
                    return Err(error);
                }
            }
        }

        Ok(if inner.state == SinkState::Open {
            FlushOutcome::Empty
        } else {
            FlushOutcome::Closed
        })
    }

    /// Returns the number of queued bytes that count against the queue's limit.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.inner.lock().backlog()
    }

    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.inner.lock().queued_bytes()
    }

    /// Returns the total number of bytes that the kernel has accepted.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.inner.lock().written_bytes
    }

    /// Returns whether the queue is empty enough to accept stream chunks again.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.has_capacity(&self.inner.lock())
    }

    /// Runs `callback` once the queue is empty enough to accept stream chunks, which may be
    /// immediately.
    pub fn when_drained(&self, callback: DrainCallback) {
        let mut inner = self.inner.lock();
        let is_full = inner.state == SinkState::Open && !self.has_capacity(&inner);
        if is_full && let Some(pending) = &mut inner.pending {
            pending.drain_callbacks.push(callback);
            return;
        }
        drop(inner);
        callback();
    }

    /// Waits until the queue is empty enough to accept stream chunks, or the connection has closed.
    pub async fn drained(&self) {
        let (sender, drained) = oneshot::channel();
        self.when_drained(Box::new(move || sender.send(()).unwrap_or_default()));
        // An error means that the connection has died and the sender was dropped. That also ends
        // the wait, so the result is ignored.
        let _ = drained.await;
    }

    /// Registers the waker of the connection's loop, and returns any work already pending.
    pub fn poll_work(&self, context: &Context<'_>) -> FlushNeed {
        let mut inner = self.inner.lock();
        if !inner
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(context.waker()))
        {
            inner.waker = Some(context.waker().clone());
        }

        if inner.state != SinkState::Open || self.transport.has_buffered_output() {
            return FlushNeed::Now;
        }

        let can_delay = std::mem::take(&mut inner.can_delay_flush);
        if inner.pending.is_none() {
            FlushNeed::Nothing
        } else if can_delay {
            FlushNeed::Soon
        } else {
            FlushNeed::Now
        }
    }

    /// Wakes the connection's loop.
    pub fn wake(&self) {
        self.inner.lock().wake();
    }
}

/// Whether and when the connection's loop should flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushNeed {
    Nothing,
    /// Flush after other ready tasks have run, because they may add more data.
    Soon,
    Now,
}

/// The result of a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushOutcome {
    /// The queue is empty.
    Empty,
    /// The socket would block, or a batch is writing to it. In both cases, the event loop is woken
    /// again later.
    Blocked,
    /// The queue is empty and the close frame has gone out.
    Closed,
}

#[cfg(test)]
pub(crate) mod tests;
