//! Stores the messages of channels with history. Pending messages of all channels share one
//! transaction, and each is published and acknowledged once it is durable.

use std::sync::Arc;

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::{Message, with_kept};
use muster_protocol::realtime::log::{ChannelId, Publication, Stored, channel_id};
use muster_protocol::realtime::namespace::{Retention, Start};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::position;
use smol_str::SmolStr;

use super::publishing::Fanout;
use super::replay::replay_start;
use crate::context::Context;
use crate::ports::store::{ChannelSpan, StoreResult};
use crate::queues::Queues;
use crate::runtime::group_commit::{self, Bounds, Commit, Queue, Weight};
use crate::runtime::reply::{Reply, Unanswered};
use crate::runtime::shares::{Share, Shares};

const BOUNDS: Bounds = Bounds {
    rows_max: 256,
    bytes_max: 1024 * 1024,
    ..Bounds::NONE
};
/// Bytes of messages that may wait for the store; one app gets half.
const WAITING_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Channels with history per app.
const CHANNELS_MAX: usize = 100_000;
/// Messages and bytes per store read.
const PAGE_MESSAGES_MAX: usize = 1_000;
const PAGE_BYTES_MAX: usize = 256 * 1024;

impl From<Unanswered> for Problem {
    fn from(_: Unanswered) -> Self {
        Self::InternalError
    }
}

struct Item {
    publication: Publication,
    channel: SmolStr,
    has_groups: bool,
    answer: Reply<Stored, Problem>,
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
    /// The write queue is full; `answer` is not called.
    pub fn store(
        &self,
        publication: Publication,
        channel: SmolStr,
        has_groups: bool,
        answer: impl FnOnce(Result<Stored, Problem>) + Send + 'static,
    ) -> Result<(), Problem> {
        let bytes = publication.said.as_bytes().len();
        let share = self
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
            answer: Reply::new(answer),
            _share: share,
        };
        let _unbounded = self.queue.try_submit(weight, item);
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
            Ok(stored) => items
                .into_iter()
                .zip(stored)
                .for_each(|(item, stored)| self.finish(item, stored)),
            Err(error) => {
                tracing::warn!(%error, "cannot store channel messages");
                items
                    .into_iter()
                    .for_each(|item| item.answer.send(Err(Problem::BackendError)));
            }
        }
    }
}

impl Committer {
    fn finish(&self, item: Item, stored: Option<Stored>) {
        let Item {
            publication,
            channel,
            has_groups,
            answer,
            ..
        } = item;

        if let Some(Stored::New(kept)) = stored {
            let message = |channel: Option<&str>| with_kept(&publication.said, &kept, channel);
            self.fanout
                .send(publication.app, &channel, has_groups, message(None), || {
                    message(Some(&channel))
                });
            publication.copies.iter().for_each(|copy| {
                self.queues
                    .hints
                    .queued(copy.lane, position::first(copy.now))
            });
        }

        answer.send(stored.ok_or(Problem::HistoryFull));
    }
}

/// Reads the stored messages of one channel.
pub struct History<'a> {
    context: &'a Context,
    name: &'a str,
    id: ChannelId,
}

impl<'a> History<'a> {
    #[must_use]
    pub fn of(context: &'a Context, app: AppId, name: &'a str) -> Self {
        Self {
            context,
            name,
            id: channel_id(app, name),
        }
    }

    /// The range of the stored messages.
    pub(super) async fn span(&self, retention: Retention) -> StoreResult<ChannelSpan> {
        self.context
            .store
            .channel_span(self.id, retention, self.context.environment.now())
            .await
    }

    /// Reads one page of the messages with `after < seq <= up_to`, in order and in their published
    /// form.
    pub(super) async fn read(&self, after: u64, up_to: u64) -> StoreResult<Vec<(u64, Json)>> {
        let store = &self.context.store;
        let page = store
            .channel_messages(self.id, after, up_to, PAGE_MESSAGES_MAX, PAGE_BYTES_MAX)
            .await?;
        Ok(page
            .into_iter()
            .map(|(kept, message)| (kept.seq, with_kept(&message, &kept, None)))
            .collect())
    }

    /// Returns up to `most` messages starting at `from`, each with its seq and in the form
    /// subscribers receive, and the channel's last seq.
    pub async fn list(
        &self,
        retention: Retention,
        from: Start,
        most: usize,
    ) -> StoreResult<(Vec<(u64, Json)>, u64)> {
        let span = self.span(retention).await?;
        let (behind, _) = replay_start(Some(from), span.last, span);
        let read = self.read(behind, span.last).await?;
        let message = |(seq, message): (u64, Json)| {
            let mut text = Vec::new();
            Message::read(&message)?.write_frame(&mut text, self.name, true);
            Some((seq, Json::from_trusted_bytes(text.into())))
        };
        Ok((
            read.into_iter().take(most).filter_map(message).collect(),
            span.last,
        ))
    }
}
