//! Publishes to a channel, for sockets and REST alike: authorises, measures, delivers and charges.

use std::sync::Arc;

use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::{AppId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::bridge::topic_of;
use muster_protocol::realtime::frame::say;
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::log::{Publication, Stored, channel_id};
use muster_protocol::realtime::names::check_channel;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{check_data, check_key};
use tokio::sync::oneshot;

use super::MESSAGE;
use super::groups::Groups;
use super::history::HistoryWriter;
use super::patterns::Patterns;
use super::rooms::{Rooms, channel_topic};
use super::usage::{Features, Meter};
use crate::context::quotas::Quotas;
use crate::ports::environment::Environment;
use crate::ports::store::storage::ROW_BYTES;
use crate::pubsub::PubSub;
use crate::queues::Queues;

/// How a publish ended; with the message's place if its channel has history.
pub type Outcome = Result<Option<Stored>, Problem>;

#[derive(Clone, Copy)]
pub struct PeerMessage<'a> {
    /// The sending connection's id, or 0 if there is none.
    pub by: u64,
    pub from: &'a str,
    /// The sender's metadata.
    pub metadata: Option<&'a Json>,
    pub data: &'a Json,
}

impl PeerMessage<'_> {
    /// The form in which it travels and is stored. Only pattern subscribers need the `channel`.
    pub(super) fn encode(&self, channel: Option<&str>) -> Json {
        say(self.by, self.from, self.metadata, self.data, channel)
    }
}

/// What a peer or a backend publishes.
#[derive(Clone, Copy)]
pub struct Publish<'a> {
    pub grant: &'a Grant,
    /// The channel, with or without the options of a subscription.
    pub name: &'a str,
    pub message: PeerMessage<'a>,
    /// The idempotency key.
    pub key: Option<&'a str>,
}

pub struct Publisher {
    pub(super) environment: Environment,
    pub(super) queues: Arc<Queues>,
    pub(super) quotas: Arc<Quotas>,
    pub(super) rooms: Arc<Rooms>,
    pub(super) history: HistoryWriter,
    pub(super) fanout: Arc<Fanout>,
}

impl Publisher {
    /// Publishes on all nodes, in order per caller. Returns `true` if that is done. Otherwise the
    /// store is involved, and the callback that `later` builds gets the outcome. Only a new message
    /// counts against the app's quota.
    pub(super) fn publish<F: FnOnce(Outcome) + Send + 'static>(
        &self,
        meter: &Arc<Meter>,
        Publish {
            grant,
            name,
            message,
            key,
        }: Publish<'_>,
        later: impl FnOnce() -> F,
    ) -> Result<bool, Problem> {
        check_channel(name)?;
        let app = grant.key.app;
        let (channel, _) = meter.resolve(name)?;
        grant.may_on(Action::Publish, channel)?;
        if meter.is_bound() && topic_of(channel, false)?.is_some() {
            return Err(Problem::ChannelNotAuthorized);
        }

        check_data(message.data.as_str())?;
        key.map(check_key).transpose()?;
        meter.check()?;
        let later = || {
            let reservation = meter.reserve();
            let answer = later();
            move |outcome: Outcome| {
                if matches!(outcome, Ok(None | Some(Stored::New(_)))) {
                    reservation.charge();
                }
                answer(outcome);
            }
        };

        let Features { history, groups } = meter.features(channel);
        if key.is_some() && history.is_none() {
            return Err(Problem::NotEnabled);
        }

        let encoded = message.encode(None);
        let copies = if groups {
            self.queues
                .groups
                .copies(app, channel, || encoded.clone())?
        } else {
            Vec::new()
        };
        if let rows @ 1.. = copies.len() + usize::from(history.is_some()) {
            meter.admit(&self.quotas, rows * (ROW_BYTES + encoded.as_bytes().len()))?;
        }

        if let Some(retention) = history {
            let answer = later();
            let now = self.environment.now();
            let publication = Publication {
                app,
                channel: channel_id(app, channel),
                retention,
                id: MessageId::new(now, self.environment.id_entropy()),
                now,
                key: key.map(|key| hash(&[key.as_bytes()])),
                said: encoded,
                copies,
            };

            self.history
                .store(publication, channel.into(), groups, |stored| {
                    answer(stored.map(Some))
                })?;
            return Ok(false);
        }

        self.fanout.send(app, channel, groups, encoded, || {
            message.encode(Some(channel))
        });
        if copies.is_empty() {
            meter.count();
            return Ok(true);
        }

        let answer = later();
        self.queues.groups.queue(app, copies, move |queued| {
            answer(queued.map(|()| None).or(Err(Problem::BackendError)))
        });
        Ok(false)
    }

    /// Publishes for a caller without a connection. Also returns the number of subscriptions that
    /// the message reaches.
    pub async fn publish_and_wait(
        &self,
        meter: &Arc<Meter>,
        publish: Publish<'_>,
    ) -> Result<(Option<Stored>, usize), Problem> {
        let app = publish.grant.key.app;
        let (channel, _) = meter.resolve(publish.name)?;
        let subscribed = self.rooms.count_subscribers(app, channel);
        let (sender, outcome) = oneshot::channel();
        let is_done = self.publish(meter, publish, || {
            move |outcome| sender.send(outcome).unwrap_or_default()
        })?;
        let stored = if is_done {
            None
        } else {
            outcome.await.map_err(|_| Problem::InternalError)??
        };

        let is_new = matches!(stored, None | Some(Stored::New(_)));
        let patterns = &self.fanout.patterns;
        Ok((
            stored,
            if is_new {
                subscribed + patterns.count_subscribers(app, channel).await
            } else {
                0
            },
        ))
    }
}

/// Sends an accepted message to pattern subscribers, groups and channel subscribers.
pub(super) struct Fanout {
    pub pubsub: Arc<PubSub>,
    pub patterns: Arc<Patterns>,
    pub groups: Groups,
}

impl Fanout {
    /// `named` encodes the message with its channel's name.
    pub fn send(
        &self,
        app: AppId,
        channel: &str,
        groups: bool,
        message: Json,
        named: impl FnOnce() -> Json,
    ) {
        self.patterns.publish(app, named);
        let topic = channel_topic(app, channel);
        if groups {
            self.groups.publish(&topic, &message);
        }
        self.pubsub.publish(&topic, MESSAGE, message);
    }
}
