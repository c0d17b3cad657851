//! Stores the messages of channels that have history enabled. The pending messages of all
//! channels share one transaction. A message is delivered and acknowledged only after it has been
//! committed.

use std::sync::Arc;

use muster_protocol::base::ids::AppId;
use muster_protocol::realtime::frame::with_kept;
use muster_protocol::realtime::log::{Publication, Stored};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::position;
use smol_str::SmolStr;

use super::fanout::Fanout;
use crate::context::Context;
use crate::queues::Queues;
use crate::runtime::group_commit::{self, Bounds, Commit, Queue, Weight};
use crate::runtime::reply::{Reply, Unanswered};
use crate::runtime::shares::{Share, Shares};

const BOUNDS: Bounds = Bounds {
    rows_max: 256,
    bytes_max: 1024 * 1024,
    ..Bounds::NONE
};
/// How many bytes of messages may wait for the store. One app may use at most half of them.
const WAITING_BYTES_MAX: usize = 128 * 1024 * 1024;
/// How many channels with history one app may have.
const CHANNELS_MAX: usize = 100_000;

impl From<Unanswered> for Problem {
    fn from(_: Unanswered) -> Self {
        Self::InternalError
    }
}

/// A message that is waiting to be stored.
struct Item {
    publication: Publication,
    channel: SmolStr,
    has_groups: bool,
    answer: Reply<Stored, Problem>,
    /// Counts the message against the limit on pending bytes until the write has finished.
    _share: Share<AppId>,
}

pub(super) struct HistoryWriter {
    queue: Queue<Item>,
    waiting_bytes: Shares<AppId>,
}

impl HistoryWriter {
    pub fn new(context: &Arc<Context>, queues: Arc<Queues>, fanout: Arc<Fanout>) -> Self {
        let committer = Committer {
            context: context.clone(),
            queues,
            fanout,
        };
        let queue = group_commit::start(committer, BOUNDS, &context.metrics);
        Self {
            queue,
            waiting_bytes: Shares::new(WAITING_BYTES_MAX),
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
        on_stored: impl FnOnce(Result<Stored, Problem>) + Send + 'static,
    ) -> Result<(), Problem> {
        let bytes = publication.said.as_bytes().len();
        let permit = self
            .waiting_bytes
            .try_take(publication.app, bytes)
            .ok_or(Problem::BackendError)?;
        let weight = Weight {
            app: Some(publication.app),
            ..Weight::row(bytes)
        };

        let item = Item {
            publication,
            channel,
            has_groups,
            answer: Reply::new(on_stored),
            _share: permit,
        };
        // The byte permit is the only bound on this queue, so submitting cannot fail.
        let _ = self.queue.try_submit(weight, item);
        Ok(())
    }
}

struct Committer {
    context: Arc<Context>,
    queues: Arc<Queues>,
    fanout: Arc<Fanout>,
}

impl Commit for Committer {
    const NAME: &'static str = "channel_history";
    type Write = Item;

    async fn commit(&self, items: Vec<Item>) {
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
                    item.answer.send(Err(Problem::BackendError));
                }
            }
        }
    }
}

impl Committer {
    /// Delivers a newly stored message and replies to its publisher. `stored` is `None` if the app
    /// has too many channels with history.
    fn finish(&self, item: Item, stored: Option<Stored>) {
        let Item {
            publication,
            channel,
            has_groups,
            answer: reply,
            ..
        } = item;

        if let Some(Stored::New(stamp)) = stored {
            let encode = |channel: Option<&str>| with_kept(&publication.said, &stamp, channel);
            self.fanout
                .send(publication.app, &channel, has_groups, encode(None), || {
                    encode(Some(&channel))
                });

            for copy in &publication.copies {
                self.queues
                    .hints
                    .queued(copy.lane, position::first(copy.now));
            }
        }

        reply.send(stored.ok_or(Problem::HistoryFull));
    }
}
