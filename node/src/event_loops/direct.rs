//! The connections of a loop that tokio reports as readable, instead of the loop's own epoll.
//!
//! Each has a waker that leaves its key here, so a wake-up costs the same however many there are.

#![allow(deprecated, reason = "`AsyncFd` requires its descriptor to stay open, as `insert` does")]

use std::collections::BTreeMap;
use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[derive(Default)]
pub(super) struct Direct {
    watches: BTreeMap<usize, Watch>,
    woken: Arc<Mutex<Woken>>,
    /// Swapped with the woken keys, so that neither list is allocated again.
    spare: Vec<usize>,
    /// Connections are displaced in the order of their keys, starting here.
    hand: usize,
}

struct Watch {
    descriptor: AsyncFd<RawFd>,
    waker: Waker,
}

#[derive(Default)]
struct Woken {
    /// Bounded, since tokio uses a waker once. A key may be here needlessly, or outlive its watch.
    keys: Vec<usize>,
    /// The loop's, while it sleeps.
    waker: Option<Waker>,
}

struct KeyWaker {
    key: usize,
    woken: Arc<Mutex<Woken>>,
}

impl Wake for KeyWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = self.woken.lock();
        woken.keys.push(self.key);
        let waker = woken.waker.take();
        drop(woken);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Direct {
    pub fn len(&self) -> usize {
        self.watches.len()
    }

    /// The descriptor must stay open until [`Self::remove`], or until this is dropped.
    pub fn insert(&mut self, key: usize, descriptor: RawFd) -> io::Result<()> {
        let descriptor = AsyncFd::with_interest(descriptor, Interest::READABLE)?;
        let waker = Waker::from(Arc::new(KeyWaker { key, woken: self.woken.clone() }));
        // The next round then hands the waker to tokio.
        waker.wake_by_ref();
        self.watches.insert(key, Watch { descriptor, waker });
        Ok(())
    }

    pub fn remove(&mut self, key: usize) -> Option<RawFd> {
        Some(self.watches.remove(&key)?.descriptor.into_inner())
    }

    /// The connection whose turn it is to make room.
    pub fn next_to_displace(&mut self) -> Option<usize> {
        let key = *self.watches.range(self.hand..).chain(&self.watches).next()?.0;
        self.hand = key + 1;
        Some(key)
    }

    /// Ready if [`Self::take`] may have something.
    pub fn poll(&self, context: &Context<'_>) -> Poll<()> {
        let mut woken = self.woken.lock();
        if !woken.keys.is_empty() {
            return Poll::Ready(());
        }
        woken.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Reports each connection that has become readable. Returns those that have ended: tokio would report that at
    /// every poll, so they must be removed.
    pub fn take(&mut self, mut readable: impl FnMut(usize)) -> Vec<usize> {
        std::mem::swap(&mut self.spare, &mut self.woken.lock().keys);
        let mut ended = Vec::new();
        for key in self.spare.drain(..) {
            let Some(Watch { descriptor, waker }) = self.watches.get(&key) else { continue };
            // Until it is pending, which registers the waker again.
            while let Poll::Ready(ready) = descriptor.poll_read_ready(&mut Context::from_waker(waker)) {
                let Some(mut guard) = ready.ok().filter(|guard| !guard.ready().is_read_closed()) else {
                    ended.push(key);
                    break;
                };
                guard.clear_ready();
                readable(key);
            }
        }
        ended
    }

    #[cfg(test)]
    pub fn keys(&self) -> Vec<usize> {
        self.watches.keys().copied().collect()
    }
}
