//! Publishes to a channel, for sockets and REST alike: authorises, measures, delivers and charges.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::{Action, App};
use muster_protocol::realtime::bridge::topic_of;
use muster_protocol::realtime::frame::say;
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::log::Stored;
use muster_protocol::realtime::names::check_channel;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{check_data, check_key};
use tokio::sync::oneshot;

use super::history::Destination;
use super::usage::Meter;
use super::{MESSAGE, PeerMessage, Realtime, channel_topic, patterns_topic};

/// How a publish ended; with the message's place if its channel has history.
pub type Outcome = Result<Option<Stored>, Problem>;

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

impl Realtime {
    /// Publishes on all nodes, in order per caller. Returns `true` if that is done. Otherwise the store is involved, and
    /// the callback that `later` builds gets the outcome. Only a new message counts against the app's quota.
    pub(super) fn publish<F: FnOnce(Outcome) + Send + 'static>(
        &self,
        meter: &Arc<Meter>,
        Publish { grant, name, message, key }: Publish<'_>,
        later: impl FnOnce() -> F,
    ) -> Result<bool, Problem> {
        check_channel(name)?;
        let (app, (channel, _)) = (grant.key.app, meter.resolve(name)?);
        grant.may_on(Action::Publish, channel)?;
        if meter.is_bound() && topic_of(channel, false)?.is_some() {
            return Err(Problem::ChannelNotAuthorized);
        }
        check_data(message.data.as_str())?;
        key.map(check_key).transpose()?;
        meter.check()?;
        let later = || {
            let (reservation, answer) = (meter.reserve(), later());
            move |outcome: Outcome| {
                if matches!(outcome, Ok(None | Some(Stored::New(_)))) {
                    reservation.charge();
                }
                answer(outcome);
            }
        };
        let features = meter.features(channel);
        if let Some(retention) = features.history {
            let answer = later();
            self.keep(Destination { app, channel, retention, features }, message, key, |stored| {
                answer(stored.map(Some))
            })?;
            return Ok(false);
        }
        if key.is_some() {
            return Err(Problem::NotEnabled);
        }
        let PeerMessage { by, from, metadata, data } = message;
        let copies = if features.groups {
            self.queues.groups.copies(app, channel, || say(by, from, metadata, data, None))?
        } else {
            Vec::new()
        };
        self.spread(app, channel, features.groups, |channel| say(by, from, metadata, data, channel));
        if copies.is_empty() {
            meter.count();
            return Ok(true);
        }
        let answer = later();
        self.queues
            .groups
            .queue(app, copies, move |queued| answer(queued.map(|()| None).or(Err(Problem::BackendError))));
        Ok(false)
    }

    /// Publishes for a caller without a connection. Also returns the number of subscriptions that the message reaches.
    pub async fn publish_and_wait(
        &self,
        app: &App,
        publish: Publish<'_>,
    ) -> Result<(Option<Stored>, usize), Problem> {
        self.note_limits(app);
        let meter = self.meters.of(app.id);
        let (channel, _) = meter.resolve(publish.name)?;
        let subscribed = self.subscriptions(app.id, channel);
        let (sender, outcome) = oneshot::channel();
        let is_done =
            self.publish(&meter, publish, || move |outcome| sender.send(outcome).unwrap_or_default())?;
        let stored = if is_done { None } else { outcome.await.map_err(|_| Problem::InternalError)?? };
        let is_new = matches!(stored, None | Some(Stored::New(_)));
        Ok((stored, if is_new { subscribed + self.pattern_subscribers(app.id, channel).await } else { 0 }))
    }

    /// Fans a message out to pattern subscribers (with the channel name), groups and channel subscribers.
    pub(super) fn spread(
        &self,
        app: AppId,
        channel: &str,
        has_groups: bool,
        message: impl Fn(Option<&str>) -> Json,
    ) {
        let patterns = patterns_topic(app);
        if self.patterns.load(Ordering::Acquire) > 0 || !self.context.pubsub.wanted_by(&patterns).is_empty() {
            self.context.pubsub.publish(&patterns, MESSAGE, message(Some(channel)));
        }
        let (topic, message) = (channel_topic(app, channel), message(None));
        if has_groups {
            self.share(&topic, &message);
        }
        self.context.pubsub.publish(&topic, MESSAGE, message);
    }
}
