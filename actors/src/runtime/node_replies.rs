//! Matches the replies of other nodes to the requests that wait for them.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

/// The replies so far, by the number of their request.
pub(crate) struct Replies<T>(Mutex<HashMap<u64, watch::Sender<Vec<T>>>>);

impl<T: Clone> Replies<T> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    /// Calls `send`, which returns how many replies to expect, and returns those that arrive in
    /// time.
    pub async fn collect(
        &self,
        number: u64,
        within: Duration,
        send: impl FnOnce() -> usize,
    ) -> Vec<T> {
        let (sender, mut replies) = watch::channel(Vec::new());
        // Before sending, because a reply may arrive before `send` returns.
        self.0.lock().insert(number, sender);
        let _pending = Pending(self, number);
        let expected = send();
        drop(
            tokio::time::timeout(
                within,
                replies.wait_for(|replies| replies.len() >= expected),
            )
            .await,
        );
        replies.borrow().iter().take(expected).cloned().collect()
    }

    /// Ignores a reply that nobody waits for any more.
    pub fn add(&self, number: u64, reply: T) {
        if let Some(replies) = self.0.lock().get(&number) {
            replies.send_modify(|replies| replies.push(reply));
        }
    }
}

/// Forgets a request even if its caller is cancelled.
struct Pending<'a, T>(&'a Replies<T>, u64);

impl<T> Drop for Pending<'_, T> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}
