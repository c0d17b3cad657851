//! The bounded queue in front of a store's writer.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc};

/// How long writes may be delayed to share a commit with others.
pub const BATCH_LINGER: Duration = Duration::from_millis(5);

/// A bounded queue that can be closed.
pub struct Queue<T> {
    sender: Mutex<Option<mpsc::Sender<T>>>,
    urgent: Arc<Notify>,
}

/// The writer's end of a [`Queue`].
pub struct Taker<T> {
    pub writes: mpsc::Receiver<T>,
    urgent: Arc<Notify>,
}

impl<T> Queue<T> {
    #[must_use]
    pub fn new(places: usize) -> (Self, Taker<T>) {
        let ((sender, writes), urgent) = (mpsc::channel(places), Arc::<Notify>::default());
        (Self { sender: Mutex::new(Some(sender)), urgent: urgent.clone() }, Taker { writes, urgent })
    }

    /// Queues a write, waiting for capacity. A closed queue drops it, which its caller sees as an error.
    pub async fn submit(&self, write: T, is_awaited: bool) {
        let (queue, write) = {
            let sender = self.sender.lock();
            let Some(queue) = sender.as_ref() else { return };
            match queue.try_send(write) {
                Ok(()) if is_awaited => return self.urgent.notify_one(),
                Ok(()) => return,
                Err(TrySendError::Full(write) | TrySendError::Closed(write)) => (queue.clone(), write),
            }
        };
        self.urgent.notify_one();
        // If the queue has closed, this drops the write.
        drop(Box::pin(queue.send(write)).await);
        self.urgent.notify_one();
    }

    /// Rejects new writes; queued ones still run.
    pub fn close(&self) {
        drop(self.sender.lock().take());
        self.urgent.notify_one();
    }
}

impl<T> Taker<T> {
    /// Lets writes that nobody awaits pile up, until one is awaited or the queue is full. They do not wake the writer
    /// meanwhile, which would cost more than storing them.
    pub async fn linger(&self) {
        let _either = tokio::time::timeout(BATCH_LINGER, self.urgent.notified()).await;
    }
}
