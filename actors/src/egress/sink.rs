//! The write side of a connection: bytes go to the kernel at once, and what it does not take waits
//! in a bounded queue.
//!
//! Any task may write here directly, without passing through a mailbox. Order is preserved because
//! no write bypasses a non-empty queue. The connection's own loop drains the queue when the socket
//! becomes writable.
//!
//! The transport lies inside the sink, so a write to a connection that keeps up touches one
//! allocation.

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
use super::queue::Queue;
use super::{Class, SinkLimits, Transport, batch};

/// The result of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Written to the kernel or queued.
    Taken,
    /// The queue is full; nothing was written.
    Full,
    /// The connection is closing or closed.
    Gone,
}

/// Called when the queue has room again.
pub type Drained = Box<dyn FnOnce() + Send>;

/// The write side of one connection.
pub struct Sink<T: ?Sized = dyn Transport> {
    inner: Mutex<Inner>,
    limits: SinkLimits,
    transport: T,
}

#[derive(Default)]
struct Inner {
    /// `None` while nothing is queued: an idle connection holds no buffer.
    waiting: Option<Box<Waiting>>,
    /// Total bytes accepted by the kernel. Distinguishes a stalled reader from a slow one.
    taken: u64,
    waker: Option<Waker>,
    state: State,
    /// Whether the connection's loop is busy and will flush when done.
    corked: bool,
    /// Whether a write that precedes the queue is in a [`batch`].
    is_batched: bool,
    /// Whether the queued data was deferred for batching.
    unhurried: bool,
    /// Why we closed, if we did.
    close_code: Option<CloseCode>,
}

#[derive(Default)]
struct Waiting {
    queue: Queue,
    drained: Vec<Drained>,
}

impl Inner {
    /// Whether a write may bypass the queue.
    fn may_write_now(&self) -> bool {
        self.waiting.is_none() && !self.corked && !self.is_batched
    }

    fn queued_bytes(&self) -> usize {
        self.waiting
            .as_ref()
            .map_or(0, |waiting| waiting.queue.bytes())
    }

    /// Bytes queued after the last snapshot.
    fn backlog(&self) -> usize {
        self.waiting
            .as_ref()
            .map_or(0, |waiting| waiting.queue.backlog())
    }

    /// The queue, for adding to it. Wakes the connection's loop if it was empty.
    fn queue(&mut self) -> &mut Queue {
        if self.may_write_now() {
            self.wake();
        }
        &mut self.waiting.get_or_insert_default().queue
    }

    /// Queues what is left of `parts` after `written` bytes.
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
enum State {
    #[default]
    Open,
    /// A close frame is the last thing in the queue.
    Closing,
    Dead,
}

/// Maximum slices per vectored write.
const PARTS_MAX: usize = 64;

impl<T: Transport> Sink<T> {
    /// The result coerces to `Arc<Sink>`.
    #[must_use]
    pub fn new(transport: T, limits: SinkLimits) -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::default(),
            limits,
            transport,
        })
    }

    /// For the connection's loop, which also reads from it.
    pub fn transport(&self) -> &T {
        &self.transport
    }
}

impl Sink {
    /// Writes all of `parts` or none.
    pub fn write(self: &Arc<Self>, class: Class, parts: &[Bytes]) -> Outcome {
        self.write_if(class, parts, || true)
    }

    /// Like [`Self::write`], but only if `still_wanted`, which runs under the same lock as the
    /// write.
    pub fn write_if(
        self: &Arc<Self>,
        class: Class,
        parts: &[Bytes],
        still_wanted: impl FnOnce() -> bool,
    ) -> Outcome {
        let mut inner = self.inner.lock();
        if inner.state != State::Open || !still_wanted() {
            return Outcome::Gone;
        }

        if let (Class::Stream | Class::Broadcast, [frames]) = (class, parts)
            && frames.len() <= LARGE_FRAME_BYTES
            && inner.may_write_now()
            && batch::is_open()
            && self.descriptor().is_some()
        {
            inner.is_batched = true;
            drop(inner);
            batch::add(self.clone(), frames.clone());
            return Outcome::Taken;
        }

        self.write_locked(&mut inner, class, parts)
    }

    /// Runs `change` and writes the parts it returns under one lock, so no other write comes
    /// between them.
    pub fn write_with(&self, class: Class, change: impl FnOnce() -> Vec<Bytes>) -> Outcome {
        let mut inner = self.inner.lock();
        let parts = change();
        if inner.state != State::Open {
            return Outcome::Gone;
        }
        self.write_locked(&mut inner, class, &parts)
    }

    /// Queues a reply, as one text frame, for the connection's loop to write after other ready
    /// tasks have run. This batches output from many tasks, such as the acknowledgements of one
    /// producer's streams, into one write. `payload` runs under the sink's lock.
    pub fn write_soon(&self, payload: impl FnOnce(&mut Vec<u8>)) -> Outcome {
        let mut inner = self.inner.lock();
        if inner.state != State::Open {
            return Outcome::Gone;
        }
        if let Err(refused) = self.admit(&mut inner, Class::Control) {
            return refused;
        }
        inner.unhurried |= inner.may_write_now();
        inner.queue().encode(|out| encoder::push_text(out, payload));
        Outcome::Taken
    }

    /// Queues all writes until [`Self::uncork`]. Called by the connection's loop around its own
    /// work.
    pub fn cork(&self) {
        self.inner.lock().corked = true;
    }

    /// Ends [`Self::cork`]. Returns whether a flush is needed.
    pub fn uncork(&self) -> bool {
        let mut inner = self.inner.lock();
        inner.corked = false;
        inner.waiting.is_some() || inner.state != State::Open || self.transport.holds_back()
    }

    fn has_room(&self, inner: &Inner) -> bool {
        inner.queued_bytes() <= self.limits.stream_max / 2
    }

    pub(super) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.transport.descriptor()
    }

    /// Ends this sink's part in a batch. `sent` is the result of its write, or `None` if that was
    /// not tried.
    pub(super) fn end_batched(&self, frames: &Bytes, sent: Option<io::Result<usize>>) {
        let mut inner = self.inner.lock();
        inner.is_batched = false;
        let written = match sent {
            Some(sent) => self.note_written(&mut inner, sent),
            None => self.write_now(&mut inner, std::slice::from_ref(frames)),
        };
        if written < frames.len() && inner.state != State::Dead {
            inner.queue().push_front(frames.slice(written..));
        }
        if inner.waiting.is_some() {
            inner.wake();
        }
    }

    fn write_locked(&self, inner: &mut Inner, class: Class, parts: &[Bytes]) -> Outcome {
        if let Err(refused) = self.admit(inner, class) {
            return refused;
        }

        let is_large = parts.iter().any(|part| part.len() > LARGE_FRAME_BYTES);
        let is_exempt =
            class == Class::Snapshot || is_large && inner.queued_bytes() <= self.limits.large_max;
        let written = if inner.may_write_now() {
            self.write_now(inner, parts)
        } else {
            0
        };
        inner.enqueue(parts, written);
        if let (true, Some(waiting)) = (is_exempt, &mut inner.waiting) {
            waiting.queue.end_snapshot();
        }
        Outcome::Taken
    }

    /// Checks a write against the queue limit of its class.
    fn admit(&self, inner: &mut Inner, class: Class) -> Result<(), Outcome> {
        let (waiting, queue_max) = match class {
            Class::Stream => (inner.queued_bytes(), self.limits.stream_max),
            // Same threshold as `when_drained`, so a writer that waits for it is then admitted.
            Class::Snapshot if inner.backlog() < inner.queued_bytes() && !self.has_room(inner) => {
                return Err(Outcome::Full);
            }
            Class::Snapshot | Class::Broadcast => (inner.backlog(), self.limits.broadcast_max),
            Class::Control => (inner.backlog(), self.limits.control_max),
        };
        if waiting > queue_max {
            if class == Class::Control {
                // The peer keeps sending requests without reading the replies.
                self.close_locked(
                    inner,
                    CloseCode::Overloaded,
                    "the client is not reading the server's replies",
                );
            }
            return Err(Outcome::Full);
        }

        Ok(())
    }

    /// Writes directly to the transport, ahead of the queue. Returns the bytes written.
    fn write_now(&self, inner: &mut Inner, parts: &[Bytes]) -> usize {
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
        self.note_written(inner, written)
    }

    fn note_written(&self, inner: &mut Inner, written: io::Result<usize>) -> usize {
        match written {
            Ok(written) => {
                inner.taken += written as u64;
                if self.transport.holds_back() {
                    inner.wake();
                }
                written
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(_) => {
                // The event loop sees the error on its next read, so waking the loop is enough.
                inner.state = State::Dead;
                inner.wake();
                0
            }
        }
    }

    /// Drains the queue as far as the kernel takes it. Called by the connection's loop.
    ///
    /// # Errors
    /// The connection is dead.
    pub fn flush(&self) -> io::Result<Flushed> {
        let (result, drained) = {
            let mut inner = self.inner.lock();
            let result = self.flush_locked(&mut inner);
            let has_room = self.has_room(&inner);
            let waiting = inner.waiting.as_mut().filter(|_| has_room);
            let drained = waiting
                .map(|waiting| std::mem::take(&mut waiting.drained))
                .unwrap_or_default();
            inner.waiting.take_if(|waiting| waiting.queue.bytes() == 0);
            (result, drained)
        };

        for call in drained {
            call();
        }
        result
    }

    fn flush_locked(&self, inner: &mut Inner) -> io::Result<Flushed> {
        if inner.state == State::Dead {
            // A write has failed, so whatever is queued would follow a gap.
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if inner.is_batched {
            return Ok(Flushed::Blocked);
        }

        while let Some(waiting) = inner
            .waiting
            .as_mut()
            .filter(|waiting| waiting.queue.bytes() > 0)
        {
            let mut slices = [IoSlice::new(&[]); PARTS_MAX];
            let parts = waiting.queue.front(&mut slices);
            match self.transport.try_write(&slices[..parts]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    waiting.queue.advance(written);
                    inner.taken += written as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(Flushed::Blocked);
                }
                Err(error) => {
                    inner.state = State::Dead;
                    return Err(error);
                }
            }
        }

        Ok(if inner.state == State::Open {
            Flushed::Empty
        } else {
            Flushed::Closed
        })
    }

    /// Bytes in the queue that count against its bound.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.inner.lock().backlog()
    }

    /// Bytes in the queue.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.inner.lock().queued_bytes()
    }

    /// Bytes the kernel has taken since the start.
    #[must_use]
    pub fn taken_bytes(&self) -> u64 {
        self.inner.lock().taken
    }

    /// Whether the queue has room for a stream.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.has_room(&self.inner.lock())
    }

    /// Calls back once the queue has room for a stream again: at once if it has.
    pub fn when_drained(&self, call: Drained) {
        let mut inner = self.inner.lock();
        let is_full = inner.state == State::Open && !self.has_room(&inner);
        if let Some(waiting) = inner.waiting.as_mut().filter(|_| is_full) {
            waiting.drained.push(call);
            return;
        }
        drop(inner);
        call();
    }

    /// Waits until the queue has room for a stream again, or the connection is gone.
    pub async fn drained(&self) {
        let (sender, drained) = oneshot::channel();
        self.when_drained(Box::new(move || sender.send(()).unwrap_or_default()));
        // A dead connection drops the sender.
        let _gone = drained.await;
    }

    /// Registers the waker of the connection's loop, and returns any work already pending.
    pub fn poll_work(&self, context: &Context<'_>) -> Work {
        let mut inner = self.inner.lock();
        if !inner
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(context.waker()))
        {
            inner.waker = Some(context.waker().clone());
        }

        if inner.state != State::Open || self.transport.holds_back() {
            return Work::Now;
        }

        let unhurried = std::mem::take(&mut inner.unhurried);
        match inner.waiting.is_none() {
            true => Work::Nothing,
            false if unhurried => Work::Soon,
            false => Work::Now,
        }
    }

    /// Wakes the connection's loop.
    pub fn wake(&self) {
        self.inner.lock().wake();
    }
}

/// Whether and when the connection's loop should flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Nothing,
    /// After other ready tasks have run, since they may add more.
    Soon,
    Now,
}

/// The result of a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushed {
    /// The queue is empty.
    Empty,
    /// The socket would block, or a batch is writing to it. Either wakes the loop again.
    Blocked,
    /// The queue is empty and the close frame has gone out.
    Closed,
}

#[cfg(test)]
pub(crate) mod tests;
