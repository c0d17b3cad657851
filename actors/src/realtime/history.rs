//! Stores the messages of channels with history. Pending messages of all channels share one transaction, and each is
//! published and acknowledged once it is durable.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::{AppId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::{say, with_kept};
use muster_protocol::realtime::log::{ChannelId, Publication, Stored, channel_id};
use muster_protocol::realtime::namespace::Retention;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::queues::turn;
use ractor::ActorRef;
use smol_str::SmolStr;

use super::usage::Features;
use super::{PeerMessage, Realtime};
use crate::ports::store::StoreResult;
use crate::runtime::inbox::{Inbox, Wake};
use crate::runtime::shares::{Share, Shares};
use crate::runtime::supervisor::ChildSpec;
use crate::runtime::worker;
use crate::runtime::worker::Worker;

/// Messages per transaction.
const BATCH_MAX: usize = 256;
/// Bytes of one app that are stored before the other apps have their turn.
const ROUND_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of messages that may wait for the store; one app gets half.
const WAITING_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Channels with history per app.
const CHANNELS_MAX: usize = 100_000;
/// Messages and bytes per store read.
const PAGE_MESSAGES_MAX: usize = 1_000;
const PAGE_BYTES_MAX: usize = 256 * 1024;

type Answered = Box<dyn FnOnce(Result<Stored, Problem>) + Send>;

/// The publisher's reply, which is sent on every path.
pub struct Answer(Option<Answered>);

impl Answer {
    pub fn new(call: impl FnOnce(Result<Stored, Problem>) + Send + 'static) -> Self {
        Self(Some(Box::new(call)))
    }

    fn give(mut self, result: Result<Stored, Problem>) {
        if let Some(call) = self.0.take() {
            call(result);
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        // The writer crashed or the node is shutting down. The message may or may not have been stored.
        if let Some(call) = self.0.take() {
            call(Err(Problem::InternalError));
        }
    }
}

struct Item {
    publication: Publication,
    channel: SmolStr,
    has_groups: bool,
    answer: Answer,
    _share: Share<AppId>,
}

/// Takes some messages of each app, so that one app's backlog does not delay the others.
fn next_round(waiting: &mut BTreeMap<AppId, VecDeque<Item>>) -> Vec<Item> {
    let mut round = Vec::new();
    waiting.retain(|_, items| {
        let mut bytes = 0;
        let fits = |item: &&Item| {
            let has_room = bytes < ROUND_BYTES_MAX;
            bytes += item.publication.said.as_bytes().len();
            has_room
        };
        let count = items.iter().take(BATCH_MAX).take_while(fits).count();
        round.extend(items.drain(..count));
        !items.is_empty()
    });
    round
}

/// The write queue, which survives restarts of its actor.
pub(super) struct History {
    inbox: Inbox<Item>,
    waiting_bytes: Shares<AppId>,
}

impl Default for History {
    fn default() -> Self {
        // Bounded by `WAITING_BYTES_MAX` instead.
        Self { inbox: Inbox::new(usize::MAX), waiting_bytes: Shares::new(WAITING_BYTES_MAX) }
    }
}

/// A channel that keeps history, with the settings of its namespace.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    pub app: AppId,
    pub channel: &'a str,
    pub retention: Retention,
    pub features: Features,
}

impl Realtime {
    /// The child spec of the history writer.
    #[must_use]
    pub fn child(self: &Arc<Self>) -> ChildSpec {
        worker::child(self)
    }

    /// Stores a message in a channel's history, then publishes it. `key` is an idempotency key.
    ///
    /// # Errors
    /// The write queue or the group backlog is full; `answer` is not called.
    pub(super) fn keep(
        &self,
        Destination { app, channel, retention, features }: Destination<'_>,
        outgoing: PeerMessage<'_>,
        key: Option<&str>,
        answer: impl FnOnce(Result<Stored, Problem>) + Send + 'static,
    ) -> Result<(), Problem> {
        let PeerMessage { by, from, metadata, data } = outgoing;
        let said = say(by, from, metadata, data, None);
        let copies = if features.groups {
            self.queues.groups.copies(app, channel, || said.clone())?
        } else {
            Vec::new()
        };
        let share =
            self.history.waiting_bytes.try_take(app, said.as_bytes().len()).ok_or(Problem::BackendError)?;
        let now = self.context.environment.now();
        let publication = Publication {
            app,
            channel: channel_id(app, channel),
            retention,
            id: MessageId::new(now, self.context.environment.id_entropy()),
            now,
            key: key.map(|key| hash(&[key.as_bytes()])),
            said,
            copies,
        };
        let (channel, has_groups) = (channel.into(), features.groups);
        let item = Item { publication, channel, has_groups, answer: Answer::new(answer), _share: share };
        // The inbox is never closed.
        let _open = self.history.inbox.push_always(item);
        Ok(())
    }

    async fn store_messages(&self) {
        let mut waiting: BTreeMap<AppId, VecDeque<Item>> = BTreeMap::new();
        loop {
            for item in self.history.inbox.take() {
                waiting.entry(item.publication.app).or_default().push_back(item);
            }
            let mut round = next_round(&mut waiting).into_iter().peekable();
            if round.peek().is_none() {
                return;
            }
            while round.peek().is_some() {
                self.store_batch(round.by_ref().take(BATCH_MAX).collect()).await;
            }
        }
    }

    async fn store_batch(&self, items: Vec<Item>) {
        let publications = items.iter().map(|item| item.publication.clone()).collect();
        match self.context.store.publish(publications, CHANNELS_MAX).await {
            Ok(stored) => items.into_iter().zip(stored).for_each(|(item, stored)| self.told(item, stored)),
            Err(error) => {
                tracing::warn!(%error, "messages of channels could not be stored");
                items.into_iter().for_each(|item| item.answer.give(Err(Problem::BackendError)));
            }
        }
    }

    fn told(&self, item: Item, stored: Option<Stored>) {
        let Item { publication, channel, has_groups, answer, .. } = item;
        if let Some(Stored::New(kept)) = stored {
            let message = |channel: Option<&str>| with_kept(&publication.said, &kept, channel);
            self.spread(publication.app, &channel, has_groups, message);
            publication
                .copies
                .iter()
                .for_each(|copy| self.queues.hints.queued(copy.lane, turn::first(copy.now)));
        }
        answer.give(stored.ok_or(Problem::HistoryFull));
    }

    /// Reads one page of the messages with `after < seq <= up_to`, in order and in their published form.
    pub(super) async fn read_back(
        &self,
        channel: ChannelId,
        after: u64,
        up_to: u64,
    ) -> StoreResult<Vec<(u64, Json)>> {
        let page = self
            .context
            .store
            .channel_messages(channel, after, up_to, PAGE_MESSAGES_MAX, PAGE_BYTES_MAX)
            .await?;
        Ok(page.into_iter().map(|(kept, said)| (kept.seq, with_kept(&said, &kept, None))).collect())
    }
}

impl Worker for Realtime {
    const NAME: &'static str = "channel_history";

    fn attach(&self, actor: ActorRef<Wake>) {
        self.history.inbox.attach(actor);
    }

    async fn drain_inbox(&self) {
        self.store_messages().await;
    }
}
