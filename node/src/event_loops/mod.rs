//! The event loops that run all WebSocket connections. Each core has one loop, which is a tokio
//! task with its own epoll instance.
//!
//! Giving each connection its own tokio task would cost 640 bytes per idle connection, and a task
//! switch for each read. Instead, a connection is only an entry in a slab, and one round of the
//! loop serves all connections that are ready.
//!
//! Writes usually do not go through the loop. The code that produces a frame writes it to the
//! socket, and wakes the loop only if the kernel did not accept the whole frame.

mod readiness;

use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use muster_actors::metric_definitions::Wakeups;
use muster_actors::runtime::span::Span;
use parking_lot::Mutex;
use slab::Slab;

use self::readiness::{Readiness, ReadinessEvent};

/// A connection that an event loop can poll.
pub trait PolledConnection: Send {
    fn tcp(&self) -> &TcpStream;

    fn span(&self) -> Span;

    /// Records that the socket has input. `has_end` is true if the peer has also closed its side,
    /// or the socket has failed.
    fn mark_readable(&mut self, has_end: bool);

    /// Writes and reads as much as possible. Returns `Poll::Ready` once the connection has ended.
    fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<()>;
}

/// The event loops of a node. They stop when this value is dropped.
pub struct EventLoops {
    inboxes: Vec<Arc<LoopInbox>>,
    next_index: AtomicUsize,
}

/// The work that other tasks have queued for one event loop.
#[derive(Default)]
struct LoopInbox(Mutex<LoopInboxState>);

#[derive(Default)]
struct LoopInboxState {
    new_connections: Vec<Box<dyn PolledConnection>>,
    /// The slab keys of connections that were woken. Each key appears at most once.
    woken_keys: Vec<usize>,
    /// Set while the loop sleeps.
    waker: Option<Waker>,
    is_closed: bool,
}

impl LoopInbox {
    fn update_and_wake(&self, change: impl FnOnce(&mut LoopInboxState)) {
        let mut state = self.0.lock();
        change(&mut state);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl EventLoops {
    /// Starts `count` event loops, or one loop if `count` is 0.
    ///
    /// # Errors
    /// Fails if the process has run out of file descriptors.
    pub fn start(count: usize, wakeups: &Wakeups) -> io::Result<Self> {
        let count = count.max(1);
        let start = |_| {
            let inbox = Arc::<LoopInbox>::default();
            let readiness = Readiness::new()?;
            let wakeups = wakeups.clone();
            let entries = Slab::new();
            let spare = Vec::new();
            muster_platform::spawn(
                EventLoop {
                    inbox: inbox.clone(),
                    readiness,
                    entries,
                    spare_keys: spare,
                    wakeups,
                }
                .run(),
            );
            Ok(inbox)
        };

        Ok(Self {
            inboxes: (0..count).map(start).collect::<io::Result<_>>()?,
            next_index: AtomicUsize::new(0),
        })
    }

    /// Runs a connection until it ends, and then drops it.
    pub fn add(&self, connection: Box<dyn PolledConnection>) {
        let next = self.next_index.fetch_add(1, Ordering::Relaxed);
        self.inboxes[next % self.inboxes.len()]
            .update_and_wake(|state| state.new_connections.push(connection));
    }
}

impl Drop for EventLoops {
    fn drop(&mut self) {
        for inbox in &self.inboxes {
            inbox.update_and_wake(|state| state.is_closed = true);
        }
    }
}

/// Wakes the connection that is stored under `key` in the event loop's slab. A waker can outlive
/// its connection, and the slab may give the same key to a new connection. That is harmless: the
/// new connection is just polled unnecessarily.
struct ConnectionWaker {
    inbox: Arc<LoopInbox>,
    key: u32,
    /// Whether the connection is already scheduled to be polled.
    is_scheduled: AtomicBool,
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_scheduled.swap(true, Ordering::AcqRel) {
            self.inbox
                .update_and_wake(|state| state.woken_keys.push(self.key as usize));
        }
    }
}

struct LoopEntry {
    connection: Box<dyn PolledConnection>,
    wakeup: Arc<ConnectionWaker>,
}

struct EventLoop {
    inbox: Arc<LoopInbox>,
    /// This field is declared before `entries`, so that the epoll instance is dropped before the
    /// sockets that it watches.
    readiness: Readiness,
    entries: Slab<LoopEntry>,
    /// An empty list that each round swaps with the inbox's `woken_keys`. Reusing the two lists
    /// avoids an allocation in every round.
    spare_keys: Vec<usize>,
    wakeups: Wakeups,
}

impl EventLoop {
    async fn run(mut self) {
        loop {
            let mut has_slept = false;
            let next = std::future::poll_fn(|context| {
                let next = self.poll_work(context);
                has_slept |= next.is_pending();
                next
            });
            if !next.await {
                return;
            }

            if !has_slept {
                // The loop found work at once, so it has not given up this thread. Yield now.
                // Otherwise a busy loop would keep the thread forever. The actors that it has sent
                // messages to could then never run on this thread.
                tokio::task::yield_now().await;
            }

            // This loop runs message handlers directly. If a handler returns `Pending`, the loop
            // moves it to an actor. But Tokio normally forces a `Pending` after a number of
            // operations, which would move a handler that has nothing to wait for. `unconstrained`
            // turns off that forced `Pending`.
            tokio::task::unconstrained(async { self.run_round() }).await;
        }
    }

    /// Returns `Ready(true)` if there is work, and `Ready(false)` if the node is shutting down.
    fn poll_work(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if let Poll::Ready(ready) = self.readiness.poll(context) {
            return Poll::Ready(ready.is_ok());
        }
        let mut state = self.inbox.0.lock();
        if state.is_closed || !state.woken_keys.is_empty() || !state.new_connections.is_empty() {
            return Poll::Ready(!state.is_closed);
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn run_round(&mut self) {
        let (new_connections, mut ready_keys) = {
            let mut state = self.inbox.0.lock();
            state.waker = None;
            (
                std::mem::take(&mut state.new_connections),
                std::mem::replace(&mut state.woken_keys, std::mem::take(&mut self.spare_keys)),
            )
        };
        self.wakeups
            .connection_by_task
            .inc_by(ready_keys.len() as u64);
        self.collect_kernel_events(&mut ready_keys);
        ready_keys.extend(
            new_connections
                .into_iter()
                .filter_map(|connection| self.insert(connection)),
        );

        for key in ready_keys.drain(..) {
            self.poll_connection(key);
        }
        self.spare_keys = ready_keys;
    }

    /// Adds the connections that the kernel reports as ready to `ready_keys`.
    fn collect_kernel_events(&mut self, ready_keys: &mut Vec<usize>) {
        let before = ready_keys.len();
        self.readiness.drain_events(|key, change| {
            let Some(entry) = self.entries.get_mut(key) else {
                return;
            };
            if change != ReadinessEvent::Writable {
                entry
                    .connection
                    .mark_readable(change == ReadinessEvent::Ended);
            }
            if !entry.wakeup.is_scheduled.swap(true, Ordering::AcqRel) {
                ready_keys.push(key);
            }
        });

        self.wakeups
            .connection_by_kernel
            .inc_by((ready_keys.len() - before) as u64);
    }

    fn insert(&mut self, connection: Box<dyn PolledConnection>) -> Option<usize> {
        let key = self.entries.vacant_key();
        if let Err(error) = self.readiness.register(key, connection.tcp().as_raw_fd()) {
            tracing::warn!(%error, "closing a WebSocket, because it could not be added to the event loop");
            drop_connection(connection);
            return None;
        }

        // The key always fits, because a process has fewer than 2^31 file descriptors.
        let short_key = u32::try_from(key).unwrap_or(u32::MAX);
        let wakeup = Arc::new(ConnectionWaker {
            inbox: self.inbox.clone(),
            key: short_key,
            is_scheduled: AtomicBool::new(true),
        });
        Some(self.entries.insert(LoopEntry { connection, wakeup }))
    }

    fn poll_connection(&mut self, key: usize) {
        let Some(LoopEntry { connection, wakeup }) = self.entries.get_mut(key) else {
            return;
        };

        wakeup.is_scheduled.store(false, Ordering::SeqCst);
        let waker = Waker::from(wakeup.clone());
        let poll = || {
            connection
                .span()
                .in_scope(|| connection.poll_io(&mut Context::from_waker(&waker)))
        };
        match catch_unwind(AssertUnwindSafe(poll)) {
            Ok(Poll::Pending) => return,
            Ok(Poll::Ready(())) => {}
            Err(_panicked) => tracing::error!("a WebSocket connection crashed"),
        }

        let LoopEntry { connection, wakeup } = self.entries.remove(key);
        wakeup.is_scheduled.store(true, Ordering::Relaxed);

        // Dropping the connection does not always close its descriptor, because other code may
        // still hold the connection's output queue. So the descriptor has to be removed from epoll
        // explicitly.
        self.readiness.deregister(connection.tcp().as_raw_fd());
        drop_connection(connection);
    }
}

/// Drops a connection, which runs the teardown code of its protocol handler. A panic in that code
/// is caught, so that it cannot affect the other connections.
fn drop_connection(connection: Box<dyn PolledConnection>) {
    if catch_unwind(AssertUnwindSafe(|| drop(connection))).is_err() {
        tracing::error!("a WebSocket connection crashed while closing");
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::readiness::EVENTS_MAX;
    use super::*;

    /// Echoes bytes, and panics at a `!`.
    struct Echo(TcpStream);

    impl PolledConnection for Echo {
        fn tcp(&self) -> &TcpStream {
            &self.0
        }

        fn span(&self) -> Span {
            Span::None
        }

        fn mark_readable(&mut self, _has_end: bool) {}

        fn poll_io(&mut self, _context: &mut Context<'_>) -> Poll<()> {
            let mut byte = [0];
            while let Ok(count) = self.0.read(&mut byte) {
                assert_ne!(&byte, b"!", "on purpose");
                if count == 0 {
                    return Poll::Ready(());
                }
                self.0.write_all(&byte).unwrap();
            }
            Poll::Pending
        }
    }

    #[tokio::test]
    async fn more_connections_than_one_round_takes_are_served_and_a_panic_ends_only_its_own() {
        let loops = EventLoops::start(1, &Wakeups::default()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut clients = Vec::new();
        for _ in 0..EVENTS_MAX + 50 {
            clients.push(
                tokio::net::TcpStream::connect(listener.local_addr().unwrap())
                    .await
                    .unwrap(),
            );
            loops.add(Box::new(Echo(
                listener.accept().await.unwrap().0.into_std().unwrap(),
            )));
        }

        let mut crashing = clients.remove(0);
        crashing.write_all(b"!").await.unwrap();
        assert_eq!(crashing.read(&mut [0]).await.unwrap(), 0);
        for client in &clients {
            // Without yielding, so that all are ready before the loop's next round.
            socket2::SockRef::from(client).send(b"x").unwrap();
        }

        for client in &mut clients {
            assert_eq!(client.read_u8().await.unwrap(), b'x');
        }
    }

    #[tokio::test]
    async fn busy_connections_that_end_leave_their_key_and_descriptor_to_the_next() {
        let loops = EventLoops::start(1, &Wakeups::default()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let talk = async {
            for _ in 0..3 {
                let mut client = tokio::net::TcpStream::connect(listener.local_addr().unwrap())
                    .await
                    .unwrap();
                loops.add(Box::new(Echo(
                    listener.accept().await.unwrap().0.into_std().unwrap(),
                )));

                for _ in 0..24 {
                    client.write_all(b"x").await.unwrap();
                    assert_eq!(client.read_u8().await.unwrap(), b'x');
                }

                client.write_all(b"!").await.unwrap();
                assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), talk)
            .await
            .unwrap();
    }
}
