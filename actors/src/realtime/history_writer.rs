//! Stores the messages of channels that have history enabled, and the idempotency keys of messages
//! on other channels. The pending messages of all channels share one transaction. A message is
//! delivered and acknowledged only after it has been committed.

use std::sync::Arc;

use muster_platform::group_commit;
use muster_platform::group_commit::{BatchCommitter, BatchLimits, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::base::ids::AppId;
use muster_protocol::realtime::frame::with_stamp;
use muster_protocol::realtime::log::{Publication, StoredPublication};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::position;
use smol_str::SmolStr;

use super::fanout::Fanout;
use crate::context::Context;
use crate::queues::Queues;
use crate::runtime::fair_semaphore::{FairPermit, FairSemaphore};

const BOUNDS: BatchLimits = BatchLimits {
    rows_max: 256,
    bytes_max: 1024 * 1024,
    ..BatchLimits::UNLIMITED
};
/// How many bytes of messages may wait to be stored. One app may use at most half of this limit.
const PENDING_BYTES_MAX: usize = 128 * 1024 * 1024;
/// How many channels with history one app may have.
const CHANNELS_MAX: usize = 100_000;

/// A message that is waiting to be stored.
struct PendingHistoryWrite {
    publication: Publication,
    channel: SmolStr,
    has_groups: bool,
    reply: Reply<StoredPublication, Problem>,
    /// Counts the message against the limit on pending bytes until the write has finished.
    _byte_permit: FairPermit<AppId>,
}

pub(super) struct HistoryWriter {
    queue: WriteQueue<PendingHistoryWrite>,
    pending_bytes: FairSemaphore<AppId>,
}

impl HistoryWriter {
    pub fn new(context: &Arc<Context>, queues: Arc<Queues>, fanout: Arc<Fanout>) -> Self {
        let committer = HistoryCommitter {
            context: context.clone(),
            queues,
            fanout,
        };
        let queue = group_commit::start(committer, BOUNDS, &context.metrics.crashes);
        Self {
            queue,
            pending_bytes: FairSemaphore::new(PENDING_BYTES_MAX),
        }
    }

    /// Stores a message in a channel's history, then publishes it.
    ///
    /// # Errors
    /// Fails if too many bytes are already waiting for the store. `on_stored` is not called in that
    /// case.
    pub fn store(
        &self,
        publication: Publication,
        channel: SmolStr,
        has_groups: bool,
        on_stored: impl FnOnce(Result<StoredPublication, Problem>) + Send + 'static,
    ) -> Result<(), Problem> {
        let bytes = publication.envelope.as_bytes().len();
        let permit = self
            .pending_bytes
            .try_acquire(publication.app, bytes)
            .ok_or(Problem::BackendError)?;
        let weight = WriteWeight {
            app: Some(publication.app),
            ..WriteWeight::row(bytes)
        };

        let item = PendingHistoryWrite {
            publication,
            channel,
            has_groups,
            reply: Reply::new(on_stored),
            _byte_permit: permit,
        };
        // Submitting cannot fail, because the queue has no size limit. It needs none, since
        // `pending_bytes` already limits how much can be queued.
        let _ = self.queue.try_submit(weight, item);
        Ok(())
    }
}

struct HistoryCommitter {
    context: Arc<Context>,
    queues: Arc<Queues>,
    fanout: Arc<Fanout>,
}

impl BatchCommitter for HistoryCommitter {
    const NAME: &'static str = "channel_history";
    type Write = PendingHistoryWrite;

    async fn commit(&self, items: Vec<PendingHistoryWrite>) {
        let publications = items.iter().map(|item| item.publication.clone()).collect();
        match self.context.store.publish(publications, CHANNELS_MAX).await {
            Ok(results) => {
                for (item, stored) in items.into_iter().zip(results) {
                    self.finish(item, stored);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot store channel messages");
                for item in items {
                    item.reply.send(Err(Problem::BackendError));
                }
            }
        }
    }
}

impl HistoryCommitter {
    /// Delivers a newly stored message and replies to its publisher. `stored` is `None` if the app
    /// has too many channels with history.
    fn finish(&self, item: PendingHistoryWrite, stored: Option<StoredPublication>) {
        let PendingHistoryWrite {
            publication,
            channel,
            has_groups,
            reply,
            ..
        } = item;

        if let Some(StoredPublication::New(stamp)) = stored {
            let encode = |channel: Option<&str>| with_stamp(&publication.envelope, &stamp, channel);
            self.fanout
                .send(publication.app, &channel, has_groups, encode(None), || {
                    encode(Some(&channel))
                });

            // Some groups of subscribers receive their messages through a work queue (a `lane`). A
            // copy of the message was stored in each such queue, so notify the queue that it has
            // new work.
            for copy in &publication.group_copies {
                self.queues
                    .hints
                    .job_queued(copy.lane, position::first_position(copy.now));
            }
        }

        reply.send(match stored {
            None => Err(Problem::HistoryFull),
            Some(StoredPublication::Mismatch(_)) => Err(Problem::KeyMismatch),
            Some(stored) => Ok(stored),
        });
    }
}
