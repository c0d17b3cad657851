//! Finds which of a loop's connections are ready.
//!
//! Connections wait in the loop's own epoll, which costs no memory in the process. Tokio watches that epoll, so a wake-up
//! passes through both. Many ready connections share that cost, but one that keeps waking the loop alone pays it each
//! time. Tokio watches a bounded number of those directly ([`Direct`]).

#![allow(deprecated, reason = "for types that can close their descriptor early, which an epoll cannot")]

use std::io;
use std::os::fd::RawFd;
use std::task::{Context, Poll};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Token};
use tokio::io::unix::AsyncFd;

use super::direct::Direct;

/// Connections that the kernel reports per round.
pub(super) const EVENTS_MAX: usize = 256;
/// Lone wake-ups after which a connection is watched directly. That takes two system calls, which one that only joins
/// and leaves would not earn back.
pub(super) const LONE_WAKES_MIN: u8 = 8;
/// The same, if another has to make room. High, so that many slow talkers rarely displace each other.
const LONE_WAKES_TO_DISPLACE: u8 = u8::MAX;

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
    /// The loop's epoll still reports when these are writable or fail.
    direct: Direct,
    direct_max: usize,
    epoll: AsyncFd<mio::Poll>,
    events: Events,
    /// By key: how often the epoll has reported a connection as readable and nothing else.
    lone_wakes: Vec<u8>,
}

impl Readiness {
    /// Tokio watches at most `direct_max` connections directly.
    pub fn new(direct_max: usize) -> io::Result<Self> {
        Ok(Self {
            direct: Direct::default(),
            direct_max,
            epoll: AsyncFd::with_interest(mio::Poll::new()?, tokio::io::Interest::READABLE)?,
            events: Events::with_capacity(EVENTS_MAX),
            lone_wakes: Vec::new(),
        })
    }

    /// The descriptor must stay open until [`Self::forget`], or until this is dropped.
    pub fn watch(&mut self, key: usize, descriptor: RawFd) -> io::Result<()> {
        self.lone_wakes.resize(self.lone_wakes.len().max(key + 1), 0);
        self.lone_wakes[key] = 0;
        self.epoll.get_ref().registry().register(&mut SourceFd(&descriptor), Token(key), BOTH)
    }

    pub fn forget(&mut self, key: usize, descriptor: RawFd) {
        self.direct.remove(key);
        let _gone = self.epoll.get_ref().registry().deregister(&mut SourceFd(&descriptor));
    }

    /// Ready if [`Self::take`] may have something. Fails only while the runtime shuts down.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.direct.poll(context).is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.epoll.poll_read_ready(context).map_ok(drop)
    }

    /// Reports each change once. Returns a connection that has been picked for [`Self::watch_directly`].
    pub fn take(&mut self, mut report: impl FnMut(usize, Change)) -> Option<usize> {
        for ended in self.direct.take(|key| report(key, Change::Readable)) {
            // The loop's epoll reports the end once.
            self.return_to_epoll(ended);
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
        let needed =
            if self.direct.len() < self.direct_max { LONE_WAKES_MIN } else { LONE_WAKES_TO_DISPLACE };
        let wakes = &mut self.lone_wakes[key];
        *wakes += 1;
        if *wakes < needed {
            return None;
        }
        *wakes = 0;
        Some(key)
    }

    /// Lets tokio report when a watched connection is readable. If that fails, the loop's epoll goes on doing so.
    pub fn watch_directly(&mut self, key: usize, descriptor: RawFd) {
        if self.direct.len() >= self.direct_max
            && let Some(displaced) = self.direct.next_to_displace()
        {
            self.return_to_epoll(displaced);
        }
        if self.direct.insert(key, descriptor).is_ok()
            && self.set_interest(key, descriptor, Interest::WRITABLE).is_err()
        {
            self.direct.remove(key);
        }
    }

    fn return_to_epoll(&mut self, key: usize) {
        let Some(descriptor) = self.direct.remove(key) else { return };
        if let Err(error) = self.set_interest(key, descriptor, BOTH) {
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
            let (mut readiness, listener) =
                (Readiness::new(count).unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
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

        async fn talk(&mut self, key: usize, bytes: u8) {
            for _ in 0..bytes {
                self.pairs[key].1.write_all(b"x").unwrap();
                self.expect(key, Change::Readable).await;
                assert_eq!(self.pairs[key].0.read(&mut [0; 2]).unwrap(), 1);
            }
        }
    }

    #[tokio::test]
    async fn connections_that_keep_talking_in_turns_are_all_watched_directly_and_a_brief_one_is_not() {
        let mut watched = Watched::new(50).await;
        watched.talk(0, LONE_WAKES_MIN - 1).await;
        for _ in 0..2 * LONE_WAKES_MIN {
            for key in 1..50 {
                watched.talk(key, 1).await;
            }
        }
        assert_eq!(watched.readiness.direct.keys(), Vec::from_iter(1..50));
    }

    #[tokio::test]
    async fn only_a_long_talker_displaces_another_and_that_one_loses_nothing() {
        let mut watched = Watched::new(4).await;
        watched.readiness.direct_max = 2;
        for key in 0..3 {
            watched.talk(key, LONE_WAKES_TO_DISPLACE - 1).await;
        }
        assert_eq!(watched.readiness.direct.keys(), [0, 1]);
        watched.talk(2, 1).await;
        assert_eq!(watched.readiness.direct.keys(), [1, 2]);
        watched.talk(0, 1).await;
        watched.pairs[1].1.write_all(b"x").unwrap();
        watched.readiness.watch_directly(3, watched.pairs[3].0.as_raw_fd());
        assert_eq!(watched.readiness.direct.keys(), [2, 3]);
        watched.expect(1, Change::Readable).await;
    }

    #[tokio::test]
    async fn a_connection_watched_directly_reports_room_to_write_and_its_end_once() {
        let mut watched = Watched::new(1).await;
        watched.talk(0, LONE_WAKES_MIN).await;
        watched.settle().await;
        assert_eq!(watched.readiness.direct.keys(), [0]);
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
        watched.talk(0, LONE_WAKES_MIN).await;
        watched.settle().await;
        watched.readiness.forget(0, watched.pairs[0].0.as_raw_fd());
        watched.pairs[0].1.write_all(b"x").unwrap();
        assert!(tokio::time::timeout(Duration::from_millis(50), watched.round()).await.is_err());
    }
}
