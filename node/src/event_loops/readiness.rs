//! Finds which of a loop's connections are ready.
//!
//! Connections wait in the loop's own epoll, which costs no memory in the process. Tokio watches that epoll, so a wake-up
//! passes through both. Many ready connections share that cost, but one that keeps waking the loop alone, such as a
//! producer's, pays it each time. Tokio watches a few of those directly. They are picked by sampling such wake-ups, so
//! that no connection needs a counter.

#![allow(deprecated, reason = "`AsyncFd` requires its descriptor to stay open, as `watch` does")]

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::task::{Context, Poll};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Token};
use tokio::io::unix::AsyncFd;

/// Connections that the kernel reports per round.
pub(super) const EVENTS_MAX: usize = 256;
/// Connections of a loop that tokio watches directly. Each is polled on every wake-up.
const DIRECT_MAX: usize = 2;
/// Wake-ups by single connections in a sample. A pick, at most one per sample, takes four system calls.
pub(super) const SAMPLE_SIZE: usize = 256;
/// How many of those a connection must have caused to be picked.
const HITS_MIN: usize = SAMPLE_SIZE / 8;

const BOTH: Interest = Interest::READABLE.add(Interest::WRITABLE);

/// What has changed for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Writable,
    Readable,
    /// Perhaps bytes, and then the end of the stream or an error.
    Ended,
}

pub(super) struct Readiness {
    /// Oldest first. The loop's epoll still reports when they are writable or fail.
    direct: VecDeque<Direct>,
    epoll: AsyncFd<mio::Poll>,
    events: Events,
    sample: Sample,
}

struct Direct {
    key: usize,
    descriptor: AsyncFd<RawFd>,
    is_readable: bool,
}

/// Counts how often the connection that began a sample wakes the loop during it.
#[derive(Default)]
struct Sample {
    key: usize,
    hits: usize,
    size: usize,
}

impl Sample {
    /// Notes a wake-up by one connection. Returns the pick, if this completes a sample that has one.
    fn note(&mut self, key: usize) -> Option<usize> {
        if self.size == 0 {
            (self.key, self.hits) = (key, 0);
        }
        self.hits += usize::from(key == self.key);
        self.size = (self.size + 1) % SAMPLE_SIZE;
        (self.size == 0 && self.hits >= HITS_MIN).then_some(self.key)
    }
}

impl Readiness {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            direct: VecDeque::new(),
            epoll: AsyncFd::with_interest(mio::Poll::new()?, tokio::io::Interest::READABLE)?,
            events: Events::with_capacity(EVENTS_MAX),
            sample: Sample::default(),
        })
    }

    /// The descriptor must stay open until [`Self::forget`], or until this is dropped.
    pub fn watch(&self, key: usize, descriptor: RawFd) -> io::Result<()> {
        self.epoll.get_ref().registry().register(&mut SourceFd(&descriptor), Token(key), BOTH)
    }

    pub fn forget(&mut self, key: usize, descriptor: RawFd) {
        self.direct.retain(|direct| direct.key != key);
        let _gone = self.epoll.get_ref().registry().deregister(&mut SourceFd(&descriptor));
    }

    /// Ready if [`Self::take`] may have something. Fails only while the runtime shuts down.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        for at in (0..self.direct.len()).rev() {
            let direct = &mut self.direct[at];
            let Poll::Ready(mut guard) = direct.descriptor.poll_read_ready(context)? else { continue };
            if guard.ready().is_read_closed() {
                // Tokio would report the end at every poll; the loop's epoll reports it once.
                self.return_to_epoll(at);
            } else {
                guard.clear_ready();
                direct.is_readable = true;
            }
        }
        if self.direct.iter().any(|direct| direct.is_readable) {
            return Poll::Ready(Ok(()));
        }
        self.epoll.poll_read_ready(context).map_ok(drop)
    }

    /// Reports each change once. Returns a connection that has been picked for [`Self::watch_directly`].
    pub fn take(&mut self, mut report: impl FnMut(usize, Change)) -> Option<usize> {
        for direct in &mut self.direct {
            if std::mem::take(&mut direct.is_readable) {
                report(direct.key, Change::Readable);
            }
        }
        self.events.clear();
        let _drained = self.epoll.try_io_mut(tokio::io::Interest::READABLE, |epoll| {
            epoll.poll(&mut self.events, Some(Duration::ZERO))?;
            // A list that is not full held all there was, so the loop may sleep without asking again.
            if self.events.iter().count() < EVENTS_MAX {
                Err(io::ErrorKind::WouldBlock.into())
            } else {
                Ok(())
            }
        });
        let mut changes = self.events.iter().map(|event| (event.token().0, change(event)));
        changes.clone().for_each(|(key, change)| report(key, change));
        let (Some((key, Change::Readable)), None) = (changes.next(), changes.next()) else { return None };
        self.sample.note(key)
    }

    /// Lets tokio report when a watched connection is readable. If that fails, the loop's epoll goes on doing so.
    pub fn watch_directly(&mut self, key: usize, descriptor: RawFd) {
        let Ok(watched) = AsyncFd::with_interest(descriptor, tokio::io::Interest::READABLE) else { return };
        if self.set_interest(key, descriptor, Interest::WRITABLE).is_err() {
            return;
        }
        if self.direct.len() == DIRECT_MAX {
            self.return_to_epoll(0);
        }
        self.direct.push_back(Direct { key, descriptor: watched, is_readable: false });
    }

    fn return_to_epoll(&mut self, at: usize) {
        let Some(Direct { key, descriptor, .. }) = self.direct.remove(at) else { return };
        if let Err(error) = self.set_interest(key, descriptor.into_inner(), BOTH) {
            tracing::warn!(%error, "cannot watch a WebSocket; it will time out");
        }
    }

    /// The kernel then reports what is ready already, so nothing is missed in between.
    fn set_interest(&self, key: usize, descriptor: RawFd, interest: Interest) -> io::Result<()> {
        self.epoll.get_ref().registry().reregister(&mut SourceFd(&descriptor), Token(key), interest)
    }
}

fn change(event: &mio::event::Event) -> Change {
    if event.is_read_closed() || event.is_error() {
        Change::Ended
    } else if event.is_readable() {
        Change::Readable
    } else {
        Change::Writable
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::os::fd::AsRawFd;

    use super::*;

    /// Connections by key: our end, and the peer's.
    struct Watched {
        readiness: Readiness,
        pairs: Vec<(TcpStream, TcpStream)>,
    }

    impl Watched {
        async fn new(count: usize) -> Self {
            let (readiness, listener) =
                (Readiness::new().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
            let pair = |key| {
                let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                let ours = listener.accept().unwrap().0;
                peer.set_nodelay(true).unwrap();
                ours.set_nonblocking(true).unwrap();
                readiness.watch(key, ours.as_raw_fd()).unwrap();
                (ours, peer)
            };
            let pairs = (0..count).map(pair).collect();
            let mut watched = Self { readiness, pairs };
            watched.settle().await;
            watched
        }

        /// The changes of the next round, which does what a loop does with a pick.
        async fn round(&mut self) -> Vec<(usize, Change)> {
            std::future::poll_fn(|context| self.readiness.poll(context)).await.unwrap();
            let mut changes = Vec::new();
            if let Some(key) = self.readiness.take(|key, change| changes.push((key, change))) {
                self.readiness.watch_directly(key, self.pairs[key].0.as_raw_fd());
            }
            changes
        }

        async fn expect(&mut self, key: usize, change: Change) {
            let reported = async { while !self.round().await.contains(&(key, change)) {} };
            tokio::time::timeout(Duration::from_secs(5), reported).await.expect("never reported");
        }

        /// Runs rounds until there are none, and returns their changes. Fails if they do not stop.
        async fn settle(&mut self) -> Vec<(usize, Change)> {
            let mut changes = Vec::new();
            for _ in 0..10 {
                match tokio::time::timeout(Duration::from_millis(20), self.round()).await {
                    Ok(more) => changes.extend(more),
                    Err(_quiet) => return changes,
                }
            }
            panic!("the loop would spin");
        }

        async fn talk(&mut self, key: usize, bytes: usize) {
            for _ in 0..bytes {
                self.pairs[key].1.write_all(b"x").unwrap();
                self.expect(key, Change::Readable).await;
                assert_eq!(self.pairs[key].0.read(&mut [0; 2]).unwrap(), 1);
            }
        }

        fn direct(&self) -> Vec<usize> {
            self.readiness.direct.iter().map(|direct| direct.key).collect()
        }
    }

    #[test]
    fn one_of_a_few_that_take_turns_is_picked_and_none_of_many() {
        let picks = |connections: usize| {
            let mut sample = Sample::default();
            (0..10 * SAMPLE_SIZE).filter_map(|turn| sample.note(turn % connections)).count()
        };
        assert_eq!([1, 3, 100].map(picks), [10, 10, 0]);
    }

    #[tokio::test]
    async fn the_latest_talkers_are_watched_directly_and_the_one_they_displace_loses_nothing() {
        let mut watched = Watched::new(DIRECT_MAX + 1).await;
        for key in 0..DIRECT_MAX {
            watched.talk(key, 2 * SAMPLE_SIZE).await;
        }
        assert_eq!(watched.direct(), Vec::from_iter(0..DIRECT_MAX));
        watched.pairs[0].1.write_all(b"x").unwrap();
        watched.readiness.watch_directly(DIRECT_MAX, watched.pairs[DIRECT_MAX].0.as_raw_fd());
        assert_eq!(watched.direct(), Vec::from_iter(1..=DIRECT_MAX));
        watched.expect(0, Change::Readable).await;
    }

    #[tokio::test]
    async fn a_connection_watched_directly_reports_room_to_write_and_its_end_once() {
        let mut watched = Watched::new(1).await;
        watched.talk(0, SAMPLE_SIZE).await;
        watched.settle().await;
        assert_eq!(watched.direct(), [0]);
        let (ours, peer) = &mut watched.pairs[0];
        let written = std::iter::from_fn(|| ours.write(&[0; 4_096]).ok()).sum();
        peer.read_exact(&mut vec![0; written]).unwrap();
        watched.expect(0, Change::Writable).await;
        watched.settle().await;
        watched.pairs[0].1.shutdown(Shutdown::Write).unwrap();
        watched.expect(0, Change::Ended).await;
        assert_eq!(watched.settle().await, []);
    }

    #[tokio::test]
    async fn a_forgotten_connection_is_reported_by_neither() {
        let mut watched = Watched::new(1).await;
        watched.talk(0, SAMPLE_SIZE).await;
        watched.settle().await;
        watched.readiness.forget(0, watched.pairs[0].0.as_raw_fd());
        watched.pairs[0].1.write_all(b"x").unwrap();
        assert!(tokio::time::timeout(Duration::from_millis(50), watched.round()).await.is_err());
    }
}
