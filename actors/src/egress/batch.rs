//! Collects writes to many sockets, so that one system call can send all of them.
//!
//! While one of a sink's writes is waiting in a batch, the sink queues any later writes, just as if
//! the kernel's send buffer were full. The sink is not locked during that time. If no
//! [`BatchSender`] is installed, each write makes its own system call.

use std::cell::RefCell;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::Sink;

/// Sends each buffer to its socket without blocking. The results are in the order of the buffers.
/// If there are fewer results than buffers, the remaining buffers were not sent.
pub type BatchSender = fn(&[(BorrowedFd<'_>, &[u8])]) -> Vec<io::Result<usize>>;

/// A batch with fewer writes than this is cheaper to send with separate system calls.
const WRITES_MIN: usize = 3;
/// The maximum number of writes in a batch. A larger batch would delay its first write for longer,
/// and would also delay other writes to the same connections.
const WRITES_MAX: usize = 128;

static SENDER: OnceLock<BatchSender> = OnceLock::new();

type BatchedWrites = Vec<(Arc<Sink>, Bytes)>;

thread_local! {
    /// The writes of the current batch. This is `None` outside a scope.
    static WRITES: RefCell<Option<BatchedWrites>> = const { RefCell::new(None) };
}

/// Turns batching on for this process.
pub fn install_sender(sender: BatchSender) {
    // If a sender is already installed, that sender stays in use.
    let _ = SENDER.set(sender);
}

/// Runs `fan_out` and batches its writes. All writes have been sent by the time the outermost scope
/// returns.
pub fn scope<T>(fan_out: impl FnOnce() -> T) -> T {
    /// Sends the batch when dropped, so that a panic does not leave the sinks blocked forever.
    struct FlushOnDrop;
    impl Drop for FlushOnDrop {
        fn drop(&mut self) {
            send(&WRITES.take().unwrap_or_default());
        }
    }

    if SENDER.get().is_none() || is_open() {
        return fan_out();
    }

    WRITES.set(Some(Vec::new()));
    let _flush = FlushOnDrop;
    fan_out()
}

pub(super) fn is_open() -> bool {
    WRITES.with_borrow(Option::is_some)
}

/// Adds a write to this thread's current batch. The caller must not hold the sink's lock.
pub(super) fn add(sink: Arc<Sink>, frames: Bytes) {
    let full_batch = WRITES.with_borrow_mut(|writes| {
        let writes = writes.get_or_insert_default();
        writes.push((sink, frames));
        (writes.len() == WRITES_MAX)
            .then(|| std::mem::replace(writes, Vec::with_capacity(WRITES_MAX)))
    });
    if let Some(writes) = full_batch {
        send(&writes);
    }
}

fn send(writes: &BatchedWrites) {
    let mut results = Vec::new();
    if writes.len() >= WRITES_MIN
        && let Some(sender) = SENDER.get()
    {
        let sends = writes
            .iter()
            .map_while(|(sink, frames)| Some((sink.descriptor()?, &**frames)));
        results = sender(&sends.collect::<Vec<_>>());
    }

    let mut results = results.into_iter();
    for (sink, frames) in writes {
        sink.complete_batched_write(frames, results.next());
    }
}

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use muster_protocol::limits::Limits;
    use muster_protocol::wire::websocket::CloseCode;

    use super::super::sink::FlushOutcome;
    use super::super::{SinkLimits, SinkTransport, WriteClass};
    use super::*;

    impl SinkTransport for UnixStream {
        fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
            (&*self).write_vectored(parts)
        }

        fn descriptor(&self) -> Option<BorrowedFd<'_>> {
            Some(self.as_fd())
        }
    }

    static CALLS: AtomicUsize = AtomicUsize::new(0);

    /// Takes all of the first write, two bytes of the second and nothing of the third, fails the
    /// fourth, and does not try the rest.
    fn uneven(sends: &[(BorrowedFd<'_>, &[u8])]) -> Vec<io::Result<usize>> {
        CALLS.fetch_add(1, Ordering::Relaxed);
        let write = |at: usize, bytes: &[u8]| {
            UnixStream::from(sends[at].0.try_clone_to_owned()?).write(bytes)
        };
        let full = io::ErrorKind::WouldBlock;
        let dead = io::ErrorKind::BrokenPipe;
        vec![
            write(0, sends[0].1),
            write(1, &sends[1].1[..2]),
            Err(full.into()),
            Err(dead.into()),
        ]
    }

    #[test]
    fn whatever_the_kernel_takes_of_a_batch_each_socket_gets_its_bytes_in_order() {
        install_sender(uneven);
        let connection = |_| {
            let (ours, theirs) = UnixStream::pair().unwrap();
            (
                Sink::new(ours, SinkLimits::from(&Limits::default())) as Arc<Sink>,
                theirs,
            )
        };
        let connections: Vec<_> = (0..5).map(connection).collect();
        scope(|| {
            for (sink, _) in &connections {
                scope(|| sink.write(WriteClass::Stream, &[Bytes::from_static(b"first ")]));
                sink.write(WriteClass::Stream, &[Bytes::from_static(b"second ")]);
                sink.close(CloseCode::Restart, "");
                assert_eq!(
                    sink.flush().unwrap(),
                    FlushOutcome::Blocked,
                    "nothing overtakes the batch"
                );
            }
        });

        assert_eq!(CALLS.load(Ordering::Relaxed), 1);
        for (at, (sink, mut theirs)) in connections.into_iter().enumerate() {
            let flushed = sink.flush().ok();
            let taken = sink.written_bytes();
            drop(sink);
            let mut read = Vec::new();
            theirs.read_to_end(&mut read).unwrap();
            let expected: (_, &[u8]) = if at == 3 {
                (None, b"")
            } else {
                (Some(FlushOutcome::Closed), b"first second \x88\x02\x03\xF4")
            };
            assert_eq!((flushed, &*read), expected, "socket {at}");
            assert_eq!(taken, read.len() as u64);
        }
    }
}
