//! Finds out which connections of an event loop are ready.
//!
//! The connections are registered with the loop's own epoll instance, so a registration uses only
//! kernel memory. Tokio watches the file descriptor of that epoll instance, and wakes the loop when
//! there are events.

#![allow(
    deprecated,
    reason = "for types that can close their descriptor early, which an epoll cannot"
)]

use std::io;
use std::os::fd::RawFd;
use std::task::{Context, Poll};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Token};
use tokio::io::unix::AsyncFd;

/// The maximum number of kernel events that one round handles.
pub(super) const EVENTS_MAX: usize = 256;

const READ_AND_WRITE: Interest = Interest::READABLE.add(Interest::WRITABLE);

/// What has changed for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadinessEvent {
    Writable,
    Readable,
    /// The stream has ended or failed. Some bytes may still be unread.
    Ended,
}

pub(super) struct Readiness {
    epoll: AsyncFd<mio::Poll>,
    events: Events,
}

impl Readiness {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            epoll: AsyncFd::with_interest(mio::Poll::new()?, tokio::io::Interest::READABLE)?,
            events: Events::with_capacity(EVENTS_MAX),
        })
    }

    /// Starts watching a socket. The descriptor must stay open until [`Self::deregister`] is called
    /// or `self` is dropped.
    pub fn register(&mut self, key: usize, descriptor: RawFd) -> io::Result<()> {
        self.epoll.get_ref().registry().register(
            &mut SourceFd(&descriptor),
            Token(key),
            READ_AND_WRITE,
        )
    }

    pub fn deregister(&mut self, descriptor: RawFd) {
        let _ = self
            .epoll
            .get_ref()
            .registry()
            .deregister(&mut SourceFd(&descriptor));
    }

    /// Returns `Poll::Ready` if [`Self::drain_events`] may have events. Fails only while the
    /// runtime shuts down.
    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.epoll.poll_read_ready(context).map_ok(drop)
    }

    /// Calls `report` for each new event, with the key of the event's connection.
    pub fn drain_events(&mut self, mut report: impl FnMut(usize, ReadinessEvent)) {
        self.events.clear();
        let _ = self
            .epoll
            .try_io_mut(tokio::io::Interest::READABLE, |epoll| {
                epoll.poll(&mut self.events, Some(Duration::ZERO))?;
                // If the event list is not full, the kernel has no more events. Return `WouldBlock`
                // in that case, so that tokio marks the epoll instance as not ready. The loop can
                // then sleep without another system call.
                if self.events.iter().count() < EVENTS_MAX {
                    Err(io::ErrorKind::WouldBlock.into())
                } else {
                    Ok(())
                }
            });

        for event in &self.events {
            report(event.token().0, classify_event(event));
        }
    }
}

fn classify_event(event: &mio::event::Event) -> ReadinessEvent {
    if event.is_read_closed() || event.is_error() {
        ReadinessEvent::Ended
    } else if event.is_readable() {
        ReadinessEvent::Readable
    } else {
        ReadinessEvent::Writable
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
            let mut readiness = Readiness::new().unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let pair = |key| {
                let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                let ours = listener.accept().unwrap().0;
                peer.set_nodelay(true).unwrap();
                ours.set_nonblocking(true).unwrap();
                readiness.register(key, ours.as_raw_fd()).unwrap();
                (ours, peer)
            };

            let pairs = (0..count).map(pair).collect();
            let mut watched = Self { readiness, pairs };
            watched.settle().await;
            watched
        }

        /// The changes of the next round.
        async fn round(&mut self) -> Vec<(usize, ReadinessEvent)> {
            std::future::poll_fn(|context| self.readiness.poll(context))
                .await
                .unwrap();
            let mut changes = Vec::new();
            self.readiness
                .drain_events(|key, change| changes.push((key, change)));
            changes
        }

        async fn expect(&mut self, key: usize, change: ReadinessEvent) {
            let reported = async { while !self.round().await.contains(&(key, change)) {} };
            tokio::time::timeout(Duration::from_secs(5), reported)
                .await
                .expect("never reported");
        }

        /// Runs rounds until there are none, and returns their changes. Fails if they do not stop.
        async fn settle(&mut self) -> Vec<(usize, ReadinessEvent)> {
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
                self.expect(key, ReadinessEvent::Readable).await;
                assert_eq!(self.pairs[key].0.read(&mut [0; 2]).unwrap(), 1);
            }
        }
    }

    #[tokio::test]
    async fn a_connection_reports_room_to_write_and_its_end_once() {
        let mut watched = Watched::new(1).await;
        watched.talk(0, 8).await;
        watched.settle().await;
        let (ours, peer) = &mut watched.pairs[0];
        let written = std::iter::from_fn(|| ours.write(&[0; 4_096]).ok()).sum();
        peer.read_exact(&mut vec![0; written]).unwrap();
        watched.expect(0, ReadinessEvent::Writable).await;
        watched.settle().await;
        watched.pairs[0].1.shutdown(Shutdown::Write).unwrap();
        watched.expect(0, ReadinessEvent::Ended).await;
        assert_eq!(watched.settle().await, []);
    }

    #[tokio::test]
    async fn a_forgotten_connection_is_not_reported() {
        let mut watched = Watched::new(1).await;
        watched.talk(0, 8).await;
        watched.settle().await;
        watched.readiness.deregister(watched.pairs[0].0.as_raw_fd());
        watched.pairs[0].1.write_all(b"x").unwrap();
        assert!(
            tokio::time::timeout(Duration::from_millis(50), watched.round())
                .await
                .is_err()
        );
    }
}
