//! The bounded queue in front of a store's writer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;

/// How long writes that nobody awaits may be delayed to share a commit with others.
pub const BATCH_LINGER: Duration = Duration::from_millis(5);

/// A bounded queue that can be closed.
pub struct Queue<T>(Mutex<Option<mpsc::Sender<T>>>);

impl<T> Queue<T> {
    #[must_use]
    pub fn new(places: usize) -> (Self, mpsc::Receiver<T>) {
        let (sender, receiver) = mpsc::channel(places);
        (Self(Mutex::new(Some(sender))), receiver)
    }

    /// Queues a write, waiting for capacity. A closed queue drops it, which its caller sees as an error.
    pub async fn submit(&self, write: T) {
        let queue = self.0.lock().clone();
        if let Some(queue) = queue {
            // If the queue has closed, this drops the write.
            drop(queue.send(write).await);
        }
    }

    /// Rejects new writes; queued ones still run.
    pub fn close(&self) {
        drop(self.0.lock().take());
    }
}
