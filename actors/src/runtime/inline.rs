//! Runs an actor's work inline, on the thread that sent the actor its commands, instead of waking
//! the actor.
//!
//! Waking an actor costs a mailbox message, a task switch and often a move to another thread with
//! cold CPU caches. To avoid this, code that sends to many actors opens a [`scope`]. Actors that
//! receive commands inside the scope run on the same thread when the scope ends. At that point, the
//! sender has queued all of its commands and has released its locks.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use crate::egress::batch;

/// An actor whose inbox another task can process.
pub(crate) trait DeferredActor {
    /// Processes the inbox. This method must not block or panic.
    fn run(self: Arc<Self>);
}

thread_local! {
    /// The actors to run when the current scope ends. This is `None` outside a scope.
    static DEFERRED_ACTORS: RefCell<Option<Vec<Arc<dyn DeferredActor>>>> = const { RefCell::new(None) };
}

/// Runs `send_commands`, and then runs the actors that received the commands. The caller must not
/// hold a lock that those actors may need.
pub fn scope<T>(send_commands: impl FnOnce() -> T) -> T {
    if is_open() {
        return send_commands();
    }

    DEFERRED_ACTORS.set(Some(Vec::new()));
    // Nobody else wakes the deferred actors, so they must run even after a panic.
    let result = catch_unwind(AssertUnwindSafe(send_commands));
    while let Some(actors) = DEFERRED_ACTORS
        .replace(Some(Vec::new()))
        .filter(|actors| !actors.is_empty())
    {
        batch::scope(|| {
            for actor in actors {
                actor.run();
            }
        });
    }

    DEFERRED_ACTORS.set(None);
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Awaits a future, and opens a [`scope`] around each poll.
pub async fn scoped<F: Future + Unpin>(mut future: F) -> F::Output {
    std::future::poll_fn(|context| scope(|| std::pin::Pin::new(&mut future).poll(context))).await
}

pub(crate) fn is_open() -> bool {
    DEFERRED_ACTORS.with_borrow(Option::is_some)
}

/// Runs an actor at the end of the open scope.
pub(crate) fn defer(actor: Arc<dyn DeferredActor>) {
    DEFERRED_ACTORS.with_borrow_mut(|due| due.get_or_insert_default().push(actor));
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// An actor that records its number, and feeds the actor with the next lower one.
    struct Countdown(u8, Arc<Mutex<Vec<u8>>>);

    impl DeferredActor for Countdown {
        fn run(self: Arc<Self>) {
            self.1.lock().push(self.0);
            if self.0 > 0 {
                defer(Arc::new(Self(self.0 - 1, self.1.clone())));
            }
        }
    }

    #[test]
    fn actors_run_at_the_end_of_the_outermost_scope_even_after_a_panic() {
        let ran = Arc::<Mutex<Vec<u8>>>::default();
        let feed = || {
            scope(|| defer(Arc::new(Countdown(2, ran.clone()))));
            ran.lock().push(9);
            panic!("on purpose")
        };
        assert!(catch_unwind(AssertUnwindSafe(|| scope(feed))).is_err());
        assert_eq!((&*ran.lock(), is_open()), (&vec![9, 2, 1, 0], false));
    }
}
