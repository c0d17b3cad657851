//! Matches the replies of other nodes to the requests that wait for them.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

/// The replies that have arrived so far, keyed by request number.
pub(crate) struct NodeReplies<T>(Mutex<HashMap<u64, watch::Sender<Vec<T>>>>);

impl<T: Clone> NodeReplies<T> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    /// Calls `send`, which must return the number of replies to expect. Returns the replies that
    /// arrive before the timeout.
    pub async fn collect(
        &self,
        request_number: u64,
        timeout: Duration,
        send: impl FnOnce() -> usize,
    ) -> Vec<T> {
        let (sender, mut replies) = watch::channel(Vec::new());
        // The request is registered first, because a reply may arrive before `send` returns.
        self.0.lock().insert(request_number, sender);
        let _guard = PendingRequestGuard(self, request_number);

        let expected = send();
        let all_replies = replies.wait_for(|replies| replies.len() >= expected);
        drop(tokio::time::timeout(timeout, all_replies).await);
        replies.borrow().iter().take(expected).cloned().collect()
    }

    /// Adds a reply to its request. The reply is ignored if the request has already finished.
    pub fn add(&self, request_number: u64, reply: T) {
        if let Some(replies) = self.0.lock().get(&request_number) {
            replies.send_modify(|replies| replies.push(reply));
        }
    }
}

/// Removes a request when dropped, so that a cancelled caller does not leak its entry.
struct PendingRequestGuard<'a, T>(&'a NodeReplies<T>, u64);

impl<T> Drop for PendingRequestGuard<'_, T> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}
