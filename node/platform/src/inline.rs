//! Runs an actor's work inline, on the thread that sent the actor its commands, instead of waking
//! the actor.
//!
//! Waking an actor costs a mailbox message, a task switch and often a move to another thread with
//! cold CPU caches. To avoid this, code that sends to many actors opens a [`scope`]. Actors that
//! receive commands inside the scope run on the same thread when the scope ends. At that point, the
//! sender has queued all of its commands and has released its locks.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

type Work = fn();

thread_local! {
    /// The work to run when the current scope ends. This is `None` outside a scope.
    static DEFERRED: RefCell<Option<Vec<Work>>> = const { RefCell::new(None) };
}

/// Runs `send_commands`, and then runs the actors that received the commands. The caller must not
/// hold a lock that those actors may need.
pub fn scope<T>(send_commands: impl FnOnce() -> T) -> T {
    if is_open() {
        return send_commands();
    }

    DEFERRED.set(Some(Vec::new()));
    // Nobody else wakes the deferred actors, so they must run even after a panic.
    let result = catch_unwind(AssertUnwindSafe(send_commands));
    while let Some(work) = DEFERRED.with_borrow_mut(|deferred| deferred.as_mut()?.pop()) {
        work();
    }

    DEFERRED.set(None);
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Awaits a future, and opens a [`scope`] around each poll.
pub async fn scoped<F: Future + Unpin>(mut future: F) -> F::Output {
    std::future::poll_fn(|context| scope(|| std::pin::Pin::new(&mut future).poll(context))).await
}

#[must_use]
pub fn is_open() -> bool {
    DEFERRED.with_borrow(Option::is_some)
}

/// Runs `work` at the end of the open scope. The work must not block or panic.
pub fn defer(work: Work) {
    DEFERRED.with_borrow_mut(|deferred| deferred.get_or_insert_default().push(work));
}

#[cfg(test)]
mod tests {
    use super::*;

    thread_local! {
        static RAN: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
    }

    fn note(name: &'static str) {
        RAN.with_borrow_mut(|ran| ran.push(name));
    }

    fn first() {
        note("first");
        defer(|| note("second"));
    }

    #[test]
    fn work_runs_at_the_end_of_the_outermost_scope_even_after_a_panic() {
        let feed = || {
            scope(|| defer(first));
            note("sender");
            panic!("on purpose")
        };
        assert!(catch_unwind(|| scope(feed)).is_err());
        assert_eq!(
            (RAN.take(), is_open()),
            (vec!["sender", "first", "second"], false)
        );
    }
}
