//! Group commit: the writes that wait share one transaction, and the next batch accumulates while
//! it runs.
//!
//! A service passes its transaction to [`start`]. The stores' engines take their batches from a
//! [`queue`] themselves, because SQLite has a thread of its own and PostgreSQL runs several
//! transactions at once.

use std::collections::{BTreeMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use muster_protocol::base::ids::AppId;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until};

use crate::metric_definitions::Metrics;
use crate::ports::store::Urgency;

/// How long writes that nobody awaits may be delayed to share a commit.
pub const LINGER: Duration = Duration::from_millis(5);

/// The least time from one batch to the next, if that has no urgent write. Timers round it up by
/// half a millisecond.
const PACE: Duration = Duration::from_millis(3);

/// What a write takes of a batch.
#[derive(Clone, Copy)]
pub struct Weight {
    pub rows: usize,
    pub bytes: usize,
    pub urgency: Urgency,
    /// Apps are served round-robin, so that one app's backlog does not delay the others. An app's
    /// writes stay in order.
    pub app: Option<AppId>,
}

impl Weight {
    /// One row that a caller waits for.
    #[must_use]
    pub const fn row(bytes: usize) -> Self {
        Self {
            rows: 1,
            bytes,
            urgency: Urgency::Urgent,
            app: None,
        }
    }
}

/// A batch ends with the write that reaches `rows_max` or `bytes_max`.
#[derive(Clone, Copy)]
pub struct Bounds {
    pub waiting_max: usize,
    pub rows_max: usize,
    pub bytes_max: usize,
}

impl Bounds {
    /// For writes that something else bounds, such as a share or their connections.
    pub const NONE: Self = Self {
        waiting_max: usize::MAX,
        rows_max: usize::MAX,
        bytes_max: usize::MAX,
    };
}

/// A service's transaction. Its writes carry their replies.
pub(crate) trait Commit: Send + Sync + 'static {
    /// For logs and metrics.
    const NAME: &'static str;
    type Write: Send + 'static;

    fn commit(&self, batch: Vec<Self::Write>) -> impl Future<Output = ()> + Send;
}

/// Commits one batch after another, until the queue is dropped. A panic fails only its batch.
pub(crate) fn start<C: Commit>(service: C, bounds: Bounds, metrics: &Metrics) -> Queue<C::Write> {
    let (queue, mut batches) = queue(bounds);
    let crashes = metrics.crashes.clone();
    super::spawn(async move {
        while batches.wait().await {
            let batch = batches.next(|_| true).await;
            if AssertUnwindSafe(service.commit(batch))
                .catch_unwind()
                .await
                .is_err()
            {
                tracing::error!(kind = C::NAME, "a batch crashed");
                crashes.get_or_create(&[("kind", C::NAME)]).inc();
            }
        }
    });
    queue
}

#[must_use]
pub fn queue<T>(bounds: Bounds) -> (Queue<T>, Batches<T>) {
    // Half wait in the channel, and half have been taken from it.
    let (sender, receiver) = mpsc::channel(
        bounds
            .waiting_max
            .div_ceil(2)
            .clamp(1, Semaphore::MAX_PERMITS),
    );

    let urgent = Arc::<Notify>::default();
    let queue = Queue {
        sender: Mutex::new(Some(sender)),
        urgent: urgent.clone(),
    };
    (
        queue,
        Batches {
            receiver,
            urgent,
            bounds,
            taken: BTreeMap::new(),
            count: 0,
            round_robin: VecDeque::new(),
            paced_until: None,
        },
    )
}

/// The submitting end. A closed queue drops its writes, whose replies then send an error.
pub struct Queue<T> {
    sender: Mutex<Option<mpsc::Sender<(T, Weight)>>>,
    urgent: Arc<Notify>,
}

impl<T> Queue<T> {
    /// Waits only for room in the queue.
    pub async fn submit(&self, weight: Weight, write: T) {
        let Err(write) = self.try_submit(weight, write) else {
            return;
        };
        let Some(sender) = self.sender.lock().clone() else {
            return;
        };
        drop(Box::pin(sender.send((write, weight))).await);
        self.urgent.notify_one();
    }

    /// Gives the write back if the queue is full or closed.
    pub fn try_submit(&self, weight: Weight, write: T) -> Result<(), T> {
        let sent = match &*self.sender.lock() {
            Some(sender) => sender.try_send((write, weight)),
            None => return Err(write),
        };
        if weight.urgency == Urgency::Urgent || sent.is_err() {
            self.urgent.notify_one();
        }
        sent.map_err(TrySendError::into_inner)
            .map_err(|(write, _)| write)
    }

    /// Rejects new writes; queued ones still run.
    pub fn close(&self) {
        drop(self.sender.lock().take());
        self.urgent.notify_one();
    }
}

/// The committing end.
pub struct Batches<T> {
    receiver: mpsc::Receiver<(T, Weight)>,
    urgent: Arc<Notify>,
    bounds: Bounds,
    taken: BTreeMap<Option<AppId>, VecDeque<(T, Weight)>>,
    count: usize,
    /// The keys of `taken`, in the order in which they are served.
    round_robin: VecDeque<Option<AppId>>,
    /// [`PACE`] after the last batch with a paced write.
    paced_until: Option<Instant>,
}

impl<T> Batches<T> {
    /// Waits for a write; `false` if the queue is closed and empty. Loses nothing when cancelled.
    pub async fn wait(&mut self) -> bool {
        self.count > 0
            || self
                .receiver
                .recv()
                .await
                .map(|write| self.take(write))
                .is_some()
    }

    /// The next batch, which may be empty. A write that `may_join` refuses keeps its place.
    pub async fn next(&mut self, mut may_join: impl FnMut(&T) -> bool) -> Vec<T> {
        self.take_queued();
        let wait = match self.urgency() {
            Urgency::Unawaited => Some(sleep(LINGER)),
            Urgency::Paced => self.paced_until.map(sleep_until),
            Urgency::Urgent => None,
        };
        if let Some(wait) = wait {
            // Further writes do not wake the committer meanwhile, which would cost more than
            // storing them.
            tokio::select! {
                () = wait => {}
                () = self.urgent.notified() => {}
            }
            self.take_queued();
        }

        let mut has_paced = false;
        let mut batch = Vec::new();
        let Bounds {
            rows_max: mut rows_left,
            bytes_max: mut bytes_left,
            ..
        } = self.bounds;

        let mut is_full = false;
        for _ in 0..self.round_robin.len() {
            let next = self.round_robin.pop_front_if(|_| !is_full);
            let Some((app, mut writes)) = next.and_then(|app| self.taken.remove_entry(&app)) else {
                break;
            };

            let mut refused = Vec::new();
            while let Some((write, weight)) = writes.pop_front_if(|_| !is_full) {
                if !may_join(&write) {
                    refused.push((write, weight));
                    continue;
                }
                batch.push(write);
                has_paced |= weight.urgency == Urgency::Paced;
                rows_left = rows_left.saturating_sub(weight.rows);
                bytes_left = bytes_left.saturating_sub(weight.bytes);
                is_full = rows_left == 0 || bytes_left == 0;
            }

            refused
                .into_iter()
                .rev()
                .for_each(|write| writes.push_front(write));
            if !writes.is_empty() {
                self.taken.insert(app, writes);
                self.round_robin.push_back(app);
            }
        }

        self.count -= batch.len();
        if has_paced {
            self.paced_until = Some(sleep(PACE).deadline());
        }
        batch
    }

    fn take(&mut self, (write, weight): (T, Weight)) {
        let writes = self.taken.entry(weight.app).or_default();
        if writes.is_empty() {
            self.round_robin.push_back(weight.app);
        }
        writes.push_back((write, weight));
        self.count += 1;
    }

    fn take_queued(&mut self) {
        while self.count < self.receiver.max_capacity()
            && let Ok(write) = self.receiver.try_recv()
        {
            self.take(write);
        }
    }

    /// The urgency of the most urgent write. A batch that is empty or full does not wait either.
    fn urgency(&self) -> Urgency {
        let mut rows = 0;
        let mut highest = Urgency::Unawaited;
        for (_, weight) in self.taken.values().flatten() {
            rows += weight.rows;
            highest = highest.max(weight.urgency);
            if highest == Urgency::Urgent || rows >= self.bounds.rows_max {
                return Urgency::Urgent;
            }
        }

        if (1..self.receiver.max_capacity()).contains(&self.count) {
            highest
        } else {
            Urgency::Urgent
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::error_code::ErrorCode;

    use super::*;
    use crate::runtime::reply::Reply;

    const BOUNDS: Bounds = Bounds {
        waiting_max: 100,
        rows_max: 4,
        bytes_max: 1_000,
    };

    fn queued(weight: impl Fn(u8) -> Weight) -> Batches<u8> {
        let (queue, batches) = queue(BOUNDS);
        (1..=10).for_each(|write| queue.try_submit(weight(write), write).unwrap());
        batches
    }

    #[tokio::test]
    async fn a_batch_ends_at_its_rows_or_behind_a_large_write() {
        let mut batches =
            queued(|write| Weight::row(if write == 7 { BOUNDS.bytes_max } else { 1 }));
        assert_eq!(batches.next(|_| true).await, [1, 2, 3, 4]);
        assert_eq!(batches.next(|_| true).await, [5, 6, 7]);
        assert!(batches.wait().await, "a closed queue still has these");
        assert_eq!(batches.next(|_| true).await, [8, 9, 10]);
        assert!(!batches.wait().await);
    }

    #[tokio::test]
    async fn refused_writes_keep_their_order() {
        let mut batches = queued(|_| Weight::row(1));
        assert_eq!(batches.next(|write| write % 3 != 1).await, [2, 3, 5, 6]);
        assert_eq!(batches.next(|_| true).await, [1, 4, 7, 8]);
    }

    #[tokio::test]
    async fn the_backlog_of_one_app_delays_another_by_one_batch() {
        let app = |write| Some(AppId::from_bytes([write / 10; 16]));
        let mut batches = queued(|write| Weight {
            app: app(write),
            ..Weight::row(1)
        });
        assert_eq!(batches.next(|_| true).await, [1, 2, 3, 4]);
        assert_eq!(batches.next(|_| true).await, [10, 5, 6, 7]);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_linger_until_one_is_awaited() {
        let (queue, mut batches) = queue(BOUNDS);
        queue
            .submit(
                Weight {
                    urgency: Urgency::Unawaited,
                    ..Weight::row(1)
                },
                1,
            )
            .await;

        let mut next = Box::pin(batches.next(|_| true));
        assert_eq!(next.as_mut().now_or_never(), None);
        queue.submit(Weight::row(1), 2).await;
        assert_eq!(next.now_or_never(), Some(vec![1, 2]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_paced_write_waits_only_just_after_a_batch() {
        let (queue, mut batches) = queue(BOUNDS);
        let paced = Weight {
            urgency: Urgency::Paced,
            ..Weight::row(1)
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

    impl Commit for Echo {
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
        let queue = start(Echo, BOUNDS, &Metrics::register(&mut Default::default()));
        for (number, expected) in [(13, Err(ErrorCode::Internal.into())), (1, Ok(1))] {
            let (reply, result) = Reply::channel();
            queue.submit(Weight::row(1), (number, reply)).await;
            assert_eq!(result.await, expected);
        }
    }
}
