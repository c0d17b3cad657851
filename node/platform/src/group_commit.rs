//! Group commit: all pending writes are stored in one transaction, as a batch. The next batch
//! accumulates while that transaction runs.
//!
//! There are two ways to use this module. A service calls [`start`] with a function that commits
//! one batch. The database engines instead create a [`queue`] and take batches from it themselves,
//! because SQLite has its own thread and PostgreSQL runs several transactions at once.

use std::collections::{BTreeMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use muster_protocol::base::ids::AppId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until};

use crate::metrics::Label;

/// How long a write may be delayed if no caller is waiting for its result. The delay lets later
/// writes join the same transaction.
pub const LINGER: Duration = Duration::from_millis(5);

/// The pause after a batch of [`CommitUrgency::Paced`] writes, which lets more such writes join the
/// next batch. An urgent write ends the pause early. The real pause is about half a millisecond
/// longer, because timers are imprecise.
const PACE: Duration = Duration::from_millis(3);

/// How soon a write needs to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommitUrgency {
    /// Nobody waits for the commit.
    Unawaited,
    /// A writer is waiting for the commit, but the commit is not what limits the writer's speed.
    /// For example, the writer may be waiting for a language model's next token. A faster commit
    /// would not make the next write arrive sooner.
    Paced,
    Urgent,
}

/// The size and priority of one write, which decide when and in which batch the write is stored.
#[derive(Clone, Copy)]
pub struct WriteWeight {
    pub rows: usize,
    pub bytes: usize,
    pub urgency: CommitUrgency,
    /// The app that the write belongs to, if any. Apps take turns, so that one app's backlog does
    /// not delay the others. The writes of one app stay in order.
    pub app: Option<AppId>,
}

impl WriteWeight {
    /// Returns the weight of an urgent write of one row.
    #[must_use]
    pub const fn row(bytes: usize) -> Self {
        Self {
            rows: 1,
            bytes,
            urgency: CommitUrgency::Urgent,
            app: None,
        }
    }
}

/// The size limits of a queue and its batches. A batch is complete as soon as it reaches `rows_max`
/// or `bytes_max`, so its last write may exceed the limit.
#[derive(Clone, Copy)]
pub struct BatchLimits {
    pub waiting_max: usize,
    pub rows_max: usize,
    pub bytes_max: usize,
}

impl BatchLimits {
    /// No limits. Use this if the writes are already limited in another way, such as by permits or
    /// by the number of connections.
    pub const UNLIMITED: Self = Self {
        waiting_max: usize::MAX,
        rows_max: usize::MAX,
        bytes_max: usize::MAX,
    };
}

/// A service that stores a batch of writes in one transaction. Each write contains its own reply
/// handle, which the service uses to report the result.
pub trait BatchCommitter: Send + Sync + 'static {
    /// The name of the service in logs and metrics.
    const NAME: &'static str;
    type Write: Send + 'static;

    fn commit(&self, batch: Vec<Self::Write>) -> impl Future<Output = ()> + Send;
}

/// Spawns a task that commits one batch after another until the queue is dropped. A panic fails
/// only the current batch, and is counted in `crashes`.
pub fn start<C: BatchCommitter>(
    service: C,
    bounds: BatchLimits,
    crashes: &Family<Label, Counter>,
) -> WriteQueue<C::Write> {
    let (queue, mut batches) = queue(bounds);
    let crashes = crashes.clone();

    crate::spawn(async move {
        while batches.wait().await {
            let batch = batches.next(|_| true).await;
            let result = AssertUnwindSafe(service.commit(batch)).catch_unwind().await;
            if result.is_err() {
                tracing::error!(kind = C::NAME, "a batch crashed");
                crashes.get_or_create(&[("kind", C::NAME)]).inc();
            }
        }
    });
    queue
}

/// Creates a write queue, and returns its submitting end and its committing end.
#[must_use]
pub fn queue<T>(bounds: BatchLimits) -> (WriteQueue<T>, BatchReceiver<T>) {
    // The channel gets half of `waiting_max`. The other half is for the writes that `BatchReceiver`
    // has already taken from the channel.
    let channel_capacity = bounds
        .waiting_max
        .div_ceil(2)
        .clamp(1, Semaphore::MAX_PERMITS);
    let (sender, receiver) = mpsc::channel(channel_capacity);

    let urgent = Arc::<Notify>::default();
    let queue = WriteQueue {
        sender: Mutex::new(Some(sender)),
        urgent: urgent.clone(),
    };
    let batches = BatchReceiver {
        receiver,
        urgent,
        bounds,
        pending_by_app: BTreeMap::new(),
        pending_count: 0,
        round_robin: VecDeque::new(),
        paced_until: None,
    };
    (queue, batches)
}

/// The submitting end of a write queue. A closed queue drops new writes. Dropping a write also
/// drops its reply handle, which sends an error to the caller.
pub struct WriteQueue<T> {
    sender: Mutex<Option<mpsc::Sender<(T, WriteWeight)>>>,
    urgent: Arc<Notify>,
}

impl<T> WriteQueue<T> {
    /// Adds a write, and waits if the queue is full. This does not wait for the commit.
    pub async fn submit(&self, weight: WriteWeight, write: T) {
        let Err(write) = self.try_submit(weight, write) else {
            return;
        };
        let Some(sender) = self.sender.lock().clone() else {
            return;
        };
        drop(Box::pin(sender.send((write, weight))).await);
        self.urgent.notify_one();
    }

    /// Adds a write without waiting. Returns the write as the error if the queue is full or closed.
    pub fn try_submit(&self, weight: WriteWeight, write: T) -> Result<(), T> {
        let sent = match &*self.sender.lock() {
            Some(sender) => sender.try_send((write, weight)),
            None => return Err(write),
        };
        if weight.urgency == CommitUrgency::Urgent || sent.is_err() {
            self.urgent.notify_one();
        }
        sent.map_err(TrySendError::into_inner)
            .map_err(|(write, _)| write)
    }

    /// Rejects new writes. Writes that are already queued are still committed.
    pub fn close(&self) {
        drop(self.sender.lock().take());
        self.urgent.notify_one();
    }
}

/// The committing end of a write queue, which groups the writes into batches.
pub struct BatchReceiver<T> {
    receiver: mpsc::Receiver<(T, WriteWeight)>,
    urgent: Arc<Notify>,
    bounds: BatchLimits,
    /// The writes that have been taken from the channel but are not yet in a batch.
    pending_by_app: BTreeMap<Option<AppId>, VecDeque<(T, WriteWeight)>>,
    pending_count: usize,
    /// The apps that have pending writes, in the order in which they are served.
    round_robin: VecDeque<Option<AppId>>,
    /// The earliest time for the next batch of paced writes. This is [`PACE`] after the last batch
    /// that contained a paced write.
    paced_until: Option<Instant>,
}

impl<T> BatchReceiver<T> {
    /// Waits for a write. Returns `false` if the queue is closed and empty. This method is
    /// cancel-safe.
    pub async fn wait(&mut self) -> bool {
        if self.pending_count > 0 {
            return true;
        }
        let Some(write) = self.receiver.recv().await else {
            return false;
        };
        self.add_pending(write);
        true
    }

    /// Returns the next batch, which may be empty. A write is left out if `may_join` returns
    /// `false` for it, and then keeps its position in the queue.
    pub async fn next(&mut self, mut may_join: impl FnMut(&T) -> bool) -> Vec<T> {
        self.receive_available();
        let delay = match self.urgency() {
            CommitUrgency::Unawaited => Some(sleep(LINGER)),
            CommitUrgency::Paced => self.paced_until.map(sleep_until),
            CommitUrgency::Urgent => None,
        };
        if let Some(delay) = delay {
            // Only an urgent write ends the delay early. Waking the committer for every write would
            // cost more CPU than storing the write.
            tokio::select! {
                () = delay => {}
                () = self.urgent.notified() => {}
            }
            self.receive_available();
        }

        let mut has_paced_write = false;
        let mut batch = Vec::new();
        let BatchLimits {
            rows_max: mut rows_left,
            bytes_max: mut bytes_left,
            ..
        } = self.bounds;

        let mut is_full = false;
        for _ in 0..self.round_robin.len() {
            if is_full {
                break;
            }
            let next_app = self.round_robin.pop_front();
            let Some((app, mut writes)) =
                next_app.and_then(|app| self.pending_by_app.remove_entry(&app))
            else {
                break;
            };

            let mut skipped = Vec::new();
            while let Some((write, weight)) = writes.pop_front_if(|_| !is_full) {
                if !may_join(&write) {
                    skipped.push((write, weight));
                    continue;
                }
                batch.push(write);
                has_paced_write |= weight.urgency == CommitUrgency::Paced;
                rows_left = rows_left.saturating_sub(weight.rows);
                bytes_left = bytes_left.saturating_sub(weight.bytes);
                is_full = rows_left == 0 || bytes_left == 0;
            }

            for write in skipped.into_iter().rev() {
                writes.push_front(write);
            }
            if !writes.is_empty() {
                self.pending_by_app.insert(app, writes);
                self.round_robin.push_back(app);
            }
        }

        self.pending_count -= batch.len();
        if has_paced_write {
            self.paced_until = Some(sleep(PACE).deadline());
        }
        batch
    }

    fn add_pending(&mut self, (write, weight): (T, WriteWeight)) {
        let writes = self.pending_by_app.entry(weight.app).or_default();
        if writes.is_empty() {
            self.round_robin.push_back(weight.app);
        }
        writes.push_back((write, weight));
        self.pending_count += 1;
    }

    fn receive_available(&mut self) {
        while self.pending_count < self.receiver.max_capacity()
            && let Ok(write) = self.receiver.try_recv()
        {
            self.add_pending(write);
        }
    }

    /// Returns the highest urgency among the pending writes. If there are no writes, or if they
    /// already fill a batch, there is no reason to wait for more. The result is then `Urgent`.
    fn urgency(&self) -> CommitUrgency {
        let mut rows = 0;
        let mut highest = CommitUrgency::Unawaited;
        for (_, weight) in self.pending_by_app.values().flatten() {
            rows += weight.rows;
            highest = highest.max(weight.urgency);
            if highest == CommitUrgency::Urgent || rows >= self.bounds.rows_max {
                return CommitUrgency::Urgent;
            }
        }

        if (1..self.receiver.max_capacity()).contains(&self.pending_count) {
            highest
        } else {
            CommitUrgency::Urgent
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::error_code::ErrorCode;

    use super::*;
    use crate::reply::Reply;

    const BOUNDS: BatchLimits = BatchLimits {
        waiting_max: 100,
        rows_max: 4,
        bytes_max: 1_000,
    };

    fn queued(weight: impl Fn(u8) -> WriteWeight) -> BatchReceiver<u8> {
        let (queue, batches) = queue(BOUNDS);
        (1..=10).for_each(|write| queue.try_submit(weight(write), write).unwrap());
        batches
    }

    #[tokio::test]
    async fn a_batch_ends_at_its_rows_or_behind_a_large_write() {
        let mut batches =
            queued(|write| WriteWeight::row(if write == 7 { BOUNDS.bytes_max } else { 1 }));
        assert_eq!(batches.next(|_| true).await, [1, 2, 3, 4]);
        assert_eq!(batches.next(|_| true).await, [5, 6, 7]);
        assert!(batches.wait().await, "a closed queue still has these");
        assert_eq!(batches.next(|_| true).await, [8, 9, 10]);
        assert!(!batches.wait().await);
    }

    #[tokio::test]
    async fn refused_writes_keep_their_order() {
        let mut batches = queued(|_| WriteWeight::row(1));
        assert_eq!(batches.next(|write| write % 3 != 1).await, [2, 3, 5, 6]);
        assert_eq!(batches.next(|_| true).await, [1, 4, 7, 8]);
    }

    #[tokio::test]
    async fn the_backlog_of_one_app_delays_another_by_one_batch() {
        let app = |write| Some(AppId::from_bytes([write / 10; 16]));
        let mut batches = queued(|write| WriteWeight {
            app: app(write),
            ..WriteWeight::row(1)
        });
        assert_eq!(batches.next(|_| true).await, [1, 2, 3, 4]);
        assert_eq!(batches.next(|_| true).await, [10, 5, 6, 7]);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_linger_until_one_is_awaited() {
        let (queue, mut batches) = queue(BOUNDS);
        queue
            .submit(
                WriteWeight {
                    urgency: CommitUrgency::Unawaited,
                    ..WriteWeight::row(1)
                },
                1,
            )
            .await;

        let mut next = Box::pin(batches.next(|_| true));
        assert_eq!(next.as_mut().now_or_never(), None);
        queue.submit(WriteWeight::row(1), 2).await;
        assert_eq!(next.now_or_never(), Some(vec![1, 2]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_paced_write_waits_only_just_after_a_batch() {
        let (queue, mut batches) = queue(BOUNDS);
        let paced = WriteWeight {
            urgency: CommitUrgency::Paced,
            ..WriteWeight::row(1)
        };
        queue.submit(paced, 1).await;
        assert_eq!(batches.next(|_| true).now_or_never(), Some(vec![1]));
        queue.submit(paced, 2).await;

        let later = async {
            sleep(PACE / 3).await;
            queue.submit(paced, 3).await;
        };
        assert_eq!(tokio::join!(batches.next(|_| true), later).0, [2, 3]);
        sleep(2 * PACE).await;
        queue.submit(paced, 4).await;
        assert_eq!(batches.next(|_| true).now_or_never(), Some(vec![4]));
    }

    struct Echo;

    impl BatchCommitter for Echo {
        const NAME: &'static str = "echo";
        type Write = (u8, Reply<u8>);

        async fn commit(&self, batch: Vec<Self::Write>) {
            for (number, reply) in batch {
                assert_ne!(number, 13, "a batch that crashes");
                reply.send(Ok(number));
            }
        }
    }

    #[tokio::test]
    async fn a_crash_is_answered_and_the_next_batch_is_committed() {
        let queue = start(Echo, BOUNDS, &Family::default());
        for (number, expected) in [(13, Err(ErrorCode::Internal.into())), (1, Ok(1))] {
            let (reply, result) = Reply::channel();
            queue.submit(WriteWeight::row(1), (number, reply)).await;
            assert_eq!(result.await, expected);
        }
    }
}
