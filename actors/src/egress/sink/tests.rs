//! Tests the sink against a transport that accepts a limited number of bytes.

use std::sync::atomic::{AtomicU64, Ordering};

use muster_protocol::limits::{Limits, OUTBOUND_RESERVE_BYTES};

use super::*;

/// A connection whose kernel takes so many bytes and no more.
#[derive(Clone, Default)]
pub(crate) struct Pipe(
    Arc<Mutex<(Vec<u8>, usize)>>,
    Arc<std::sync::atomic::AtomicBool>,
);

impl Pipe {
    pub(crate) fn allow(&self, bytes: usize) {
        self.0.lock().1 += bytes;
    }

    pub(crate) fn taken(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock().0)
    }
}

impl SinkTransport for Pipe {
    fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut inner = self.0.lock();
        let mut written = 0;
        for part in parts {
            let take = part.len().min(inner.1);
            inner.1 -= take;
            written += take;
            inner.0.extend_from_slice(&part[..take]);
        }

        if written == 0 {
            Err(io::ErrorKind::WouldBlock.into())
        } else {
            Ok(written)
        }
    }

    fn has_buffered_output(&self) -> bool {
        self.1.load(Ordering::Relaxed)
    }
}

pub(crate) fn sink(pipe: &Pipe, queue_max: usize) -> Arc<Sink> {
    let limits = Limits {
        outbound_queue_bytes_max: queue_max,
        reader_lag_bytes_max: queue_max / 2,
        ..Limits::default()
    };
    Sink::new(pipe.clone(), SinkLimits::from(&limits))
}

#[test]
fn writes_pass_at_once_and_keep_their_order_behind_a_queue() {
    let pipe = Pipe::default();
    let sink = sink(&pipe, 1_000);
    pipe.allow(7);
    let part = |text: &'static str| Bytes::from_static(text.as_bytes());
    assert_eq!(
        sink.write(WriteClass::Broadcast, &[part("hello"), part("world")]),
        WriteOutcome::Accepted
    );

    assert_eq!(sink.queued_bytes(), 3);
    pipe.allow(1);
    assert_eq!(
        sink.write(WriteClass::Broadcast, &[part("!")]),
        WriteOutcome::Accepted
    );
    assert_eq!(pipe.taken(), b"hellowo", "nothing overtakes the queue");
    assert_eq!(sink.flush().unwrap(), FlushOutcome::Blocked);
    pipe.allow(100);
    assert_eq!(sink.flush().unwrap(), FlushOutcome::Empty);
    assert_eq!(pipe.taken(), b"rld!");
    assert_eq!((sink.queued_bytes(), sink.written_bytes()), (0, 11));
}

#[test]
fn what_follows_a_snapshot_is_bounded_as_without_it() {
    let pipe = Pipe::default();
    let sink = sink(&pipe, 100);
    let large = [Bytes::from(vec![b's'; 5_000])];
    let small = [Bytes::from(vec![b'b'; 60])];
    assert_eq!(
        sink.write(WriteClass::Snapshot, &large),
        WriteOutcome::Accepted
    );
    assert_eq!(
        sink.write(WriteClass::Snapshot, &large),
        WriteOutcome::Full,
        "one at a time"
    );

    assert_eq!(
        sink.write(WriteClass::Broadcast, &small),
        WriteOutcome::Accepted
    );
    assert_eq!(
        sink.write(WriteClass::Broadcast, &small),
        WriteOutcome::Accepted
    );
    assert_eq!(
        (sink.backlog(), sink.write(WriteClass::Broadcast, &small)),
        (120, WriteOutcome::Full)
    );

    assert_eq!(
        sink.write(WriteClass::Stream, &small),
        WriteOutcome::Full,
        "a stream has its log"
    );
    pipe.allow(5_060);
    sink.flush().unwrap();
    assert_eq!((sink.queued_bytes(), sink.backlog()), (60, 60));
    assert_eq!(
        sink.write(WriteClass::Snapshot, &large),
        WriteOutcome::Accepted
    );
}

#[test]
fn streams_yield_before_broadcasts_and_broadcasts_before_replies() {
    let pipe = Pipe::default();
    let sink = sink(&pipe, 100);
    let block = [Bytes::from(vec![b'x'; 51])];
    assert_eq!(
        sink.write(WriteClass::Stream, &block),
        WriteOutcome::Accepted
    );
    assert_eq!(sink.write(WriteClass::Stream, &block), WriteOutcome::Full);
    assert_eq!(
        sink.write(WriteClass::Broadcast, &block),
        WriteOutcome::Accepted
    );
    assert_eq!(
        sink.write(WriteClass::Broadcast, &block),
        WriteOutcome::Full
    );
    assert_eq!(
        sink.write(WriteClass::Control, &block),
        WriteOutcome::Accepted
    );

    let reserve = [Bytes::from(vec![b'x'; OUTBOUND_RESERVE_BYTES])];
    assert_eq!(
        sink.write(WriteClass::Control, &reserve),
        WriteOutcome::Accepted
    );
    assert!(!sink.is_closed());
    assert_eq!(sink.write(WriteClass::Control, &block), WriteOutcome::Full);
    assert!(
        sink.is_closed(),
        "a peer that does not read its replies is closed"
    );
    assert_eq!(
        sink.write(WriteClass::Control, &block),
        WriteOutcome::Closed
    );
}

#[test]
fn a_close_frame_is_the_last_thing_written() {
    let pipe = Pipe::default();
    let sink = sink(&pipe, 100);
    assert_eq!(
        sink.write(WriteClass::Control, &[Bytes::from_static(b"last words")]),
        WriteOutcome::Accepted
    );

    sink.close(CloseCode::Restart, "");
    sink.close(CloseCode::Overloaded, "too late");
    assert_eq!(
        sink.write(WriteClass::Control, &[Bytes::from_static(b"x")]),
        WriteOutcome::Closed
    );

    pipe.allow(1_000);
    assert_eq!(sink.flush().unwrap(), FlushOutcome::Closed);
    assert_eq!(pipe.taken(), b"last words\x88\x02\x03\xF4");
}

#[test]
fn the_drained_call_comes_when_there_is_room() {
    let pipe = Pipe::default();
    let sink = sink(&pipe, 100);
    let called = Arc::new(AtomicU64::new(0));
    let count = |called: &Arc<AtomicU64>| {
        let called = called.clone();
        Box::new(move || {
            called.fetch_add(1, Ordering::Relaxed);
        })
    };
    sink.when_drained(count(&called));
    assert_eq!(called.load(Ordering::Relaxed), 1, "there is room already");
    sink.write(WriteClass::Stream, &[Bytes::from(vec![0; 40])]);
    sink.when_drained(count(&called));
    sink.flush().unwrap();
    assert_eq!(called.load(Ordering::Relaxed), 1);
    pipe.allow(30);
    sink.flush().unwrap();
    assert_eq!(called.load(Ordering::Relaxed), 2);
}

struct Woken(std::sync::atomic::AtomicUsize);

impl std::task::Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn the_loop_is_woken_for_what_the_transport_holds_back_and_for_what_is_written_soon() {
    let pipe = Pipe::default();
    let woken = Arc::new(Woken(std::sync::atomic::AtomicUsize::new(0)));
    let sink = sink(&pipe, 1_000);
    let waker = Waker::from(woken.clone());
    let context = Context::from_waker(&waker);
    let wakes = || woken.0.swap(0, Ordering::Relaxed);
    pipe.allow(100);

    let part = [Bytes::from_static(b"x")];
    assert_eq!(sink.poll_work(&context), FlushNeed::Nothing);
    sink.write(WriteClass::Stream, &part);
    assert_eq!(
        (wakes(), sink.poll_work(&context)),
        (0, FlushNeed::Nothing),
        "the kernel has it"
    );

    pipe.1.store(true, Ordering::Relaxed);
    sink.write(WriteClass::Stream, &part);
    assert_eq!(
        (wakes(), sink.poll_work(&context)),
        (1, FlushNeed::Now),
        "as under TLS"
    );

    pipe.1.store(false, Ordering::Relaxed);
    pipe.taken();
    assert_eq!(sink.poll_work(&context), FlushNeed::Nothing);
    sink.write_soon(|out| out.push(b'x'));
    sink.write_soon(|out| out.push(b'y'));
    assert_eq!((wakes(), sink.poll_work(&context)), (1, FlushNeed::Soon));
    assert_eq!(
        (pipe.taken(), sink.poll_work(&context)),
        (vec![], FlushNeed::Now)
    );

    assert_eq!(sink.flush().unwrap(), FlushOutcome::Empty);
    assert_eq!(pipe.taken(), b"\x81\x01x\x81\x01y");
    sink.cork();
    sink.write(WriteClass::Control, &part);
    assert_eq!((wakes(), pipe.taken()), (0, vec![]), "its own loop knows");
    assert!(sink.uncork());
}
