//! Lets the sender of a message do its receiver's work, once it has finished its own.
//!
//! Waking an actor costs a mailbox message, a task switch and often another thread, all with cold
//! caches. Code that feeds many actors opens a [`scope`]; actors that are fed within it run at its
//! end, on the same thread. By then they have all that it had for them, and it holds no lock.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use crate::egress::batch;

/// An actor whose inbox another task can process.
pub(crate) trait Deferred {
    /// Must neither block nor panic.
    fn run(self: Arc<Self>);
}

thread_local! {
    /// `Some` within a scope.
    static DUE: RefCell<Option<Vec<Arc<dyn Deferred>>>> = const { RefCell::new(None) };
}

/// Runs `feed`, and then the actors that it has fed. The caller must hold no lock that they may
/// need.
pub fn scope<T>(feed: impl FnOnce() -> T) -> T {
    if is_open() {
        return feed();
    }

    DUE.set(Some(Vec::new()));
    // Nobody else wakes the deferred actors, so they must run even after a panic.
    let fed = catch_unwind(AssertUnwindSafe(feed));
    while let Some(due) = DUE.replace(Some(Vec::new())).filter(|due| !due.is_empty()) {
        batch::scope(|| due.into_iter().for_each(Deferred::run));
    }

    DUE.set(None);
    fed.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Polls a future within a [`scope`] each time.
pub async fn scoped<F: Future + Unpin>(mut future: F) -> F::Output {
    std::future::poll_fn(|context| scope(|| std::pin::Pin::new(&mut future).poll(context))).await
}

pub(crate) fn is_open() -> bool {
    DUE.with_borrow(Option::is_some)
}

/// Runs an actor at the end of the open scope.
pub(crate) fn defer(actor: Arc<dyn Deferred>) {
    DUE.with_borrow_mut(|due| due.get_or_insert_default().push(actor));
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// An actor that records its number, and feeds the actor with the next lower one.
    struct Countdown(u8, Arc<Mutex<Vec<u8>>>);

    impl Deferred for Countdown {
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
