//! Subscribes a connection to channels.
//!
//! Clients drop messages from peers they do not know, so a subscription is answered only once the
//! other members know the newcomer. That takes a presence flush here and a round trip to the other
//! nodes, ordered after the presence update. Concurrent subscriptions share one.
//!
//! The member list follows once a pong shows that the answer was read, because a client that
//! receives both together loses the list. Channel messages and direct messages to the peer wait
//! until then. A silent node prolongs that by up to two seconds; a newcomer for whom over 1 MiB
//! arrives meanwhile is closed as too slow, and reconnects.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::bridge::topic_of;
use muster_protocol::realtime::frame;
use muster_protocol::realtime::names::check_channel;
use muster_protocol::realtime::namespace::{INVALID_SLOTS, Start, SubscribeOptions};
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::wire::topic::Mount;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::bridge::Position;
use super::member::Member;
use super::patterns::PatternSubscription;
use super::peer::Peer;
use super::replay::ChannelPosition;
use super::room::Room;
use super::subscriptions::{Due, InRoom, Share, SubscribeStart, Subscribed, Target};
use super::usage::Features;
use crate::connections::handler::SocketHandler;
use crate::egress::{Class, Outcome};
use crate::ports::store::{StoreResult, SubscriptionKey};
use crate::runtime::span;

/// How long to wait for a client's read confirmation before continuing without it.
const READ_WITHIN: Duration = Duration::from_millis(500);

/// A parsed subscription request.
#[derive(Clone)]
pub(super) struct SubscribeRequest {
    /// The name as the client sent it, including any options.
    pub name: SmolStr,
    /// Without options, and with escaped stars as plain ones.
    pub channel: SmolStr,
    /// The channel as frames name it: `name` if that has options, since the SDKs look for it.
    pub label: SmolStr,
    pub with_metadata: bool,
    pub options: SubscribeOptions,
    features: Features,
}

impl Peer {
    /// Subscribes to a channel or pattern; replies asynchronously.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        name: SmolStr,
        with_metadata: bool,
        options: SubscribeOptions,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let (asked, pattern) = self.asked(name, with_metadata, options)?;
        match &pattern {
            Some(_) if asked.options != SubscribeOptions::default() => {
                return Err(Problem::Invalid(
                    "`channel` must not be a pattern when `since`, `last` or `group` is set.",
                ));
            }
            Some(pattern) => self.grant.may_listen(pattern)?,
            None => self.grant.may_on(Action::Subscribe, &asked.channel)?,
        }

        let topic = self.topic_of(&asked.channel)?;
        if topic.is_some()
            && (asked.options.group.is_some() || matches!(asked.options.from, Some(Start::Last(_))))
        {
            return Err(Problem::Invalid(
                "This channel does not support the `last` or `group` option. To read earlier \
                 messages, set `since` to a sequence number.",
            ));
        }

        if let Some((Mount::Main, topic)) = topic {
            self.grant.may(Action::Presence)?;
            return self.join_topic(Mount::Main, topic, Some(&asked.name), None, request);
        }

        let (begun, _left) = self.channels.lock().begin(&asked.name, &asked.options)?;
        let request: Option<Box<str>> = request.map(Into::into);
        let peer = self.clone();

        // Spawned, because subscribing waits for other nodes and the store.
        span::spawn(async move {
            let request = request.as_deref();
            match (begun, pattern, topic) {
                (SubscribeStart::New(generation), _, Some((mount, topic))) => {
                    if let Err(problem) = peer
                        .enter_stream(&asked, generation, mount, topic, request)
                        .await
                    {
                        peer.refuse(problem, request);
                    }
                }
                (SubscribeStart::New(generation), Some(pattern), None) => {
                    peer.listen(
                        &asked.name,
                        generation,
                        PatternSubscription {
                            pattern,
                            with_metadata,
                        },
                        request,
                    )
                    .await;
                }
                (SubscribeStart::New(generation), None, None) => {
                    peer.enter(&asked, generation, request).await
                }
                (SubscribeStart::Again(room, id), ..) => {
                    peer.enter_again(&room, id, &asked, request).await
                }
            }
        });
        Ok(())
    }

    /// The Phoenix topic that a channel maps to in an agent-bound app. A peer that is not an agent
    /// needs a token naming the exact channel: a pattern never grants access to the owner's topics.
    pub(super) fn topic_of(&self, channel: &str) -> Result<Option<(Mount, String)>, Problem> {
        if !self.meter.is_bound() {
            return Ok(None);
        }
        let is_agent = self.agent().is_some();
        match topic_of(channel, is_agent)? {
            Some(_) if !is_agent && !self.grant.names(channel) => {
                Err(Problem::ChannelNotAuthorized)
            }
            topic => Ok(topic),
        }
    }

    /// Parses the subscription options and checks them against the channel's features. Also returns
    /// the pattern, if the name has a wildcard.
    fn asked(
        &self,
        name: SmolStr,
        with_metadata: bool,
        options: SubscribeOptions,
    ) -> Result<(SubscribeRequest, Option<Pattern>), Problem> {
        let (written, of_name) = self.meter.resolve(&name)?;
        // In a name without a star, a backslash is a character like any other.
        let pattern = if written.contains('*') {
            Pattern::parse(written).ok()
        } else {
            None
        };
        let literal = pattern.as_ref().and_then(Pattern::literal);
        literal.as_deref().map(check_channel).transpose()?;

        let pattern = pattern.filter(|_| literal.is_none());
        let channel = SmolStr::from(literal.as_deref().unwrap_or(written));
        let label = if written == name.as_str() {
            channel.clone()
        } else {
            name.clone()
        };

        let features = self.meter.features(&channel);
        let options = options.or(of_name);
        let asked = SubscribeRequest {
            name,
            channel,
            label,
            with_metadata,
            options,
            features,
        };

        match (&asked.options.group, asked.options.from) {
            (None, _) if asked.options.slots.is_some() => Err(INVALID_SLOTS),
            (Some(_), _) if !asked.features.groups => Err(Problem::NotEnabled),
            // Groups have no replay: missed messages went to other members.
            (Some(_), Some(_)) => Err(Problem::Invalid(
                "`group` cannot be combined with `since` or `last`.",
            )),
            _ => Ok((asked, pattern)),
        }
    }

    async fn enter(
        self: &Arc<Self>,
        asked: &SubscribeRequest,
        generation: u32,
        request: Option<&str>,
    ) {
        let SubscribeRequest {
            name,
            channel,
            label,
            with_metadata,
            options,
            features,
        } = asked;

        let slots = match self.open_slots(asked).await {
            Ok(slots) => slots,
            Err(problem) => {
                self.unsubscribe(name);
                return self.refuse(problem, request);
            }
        };

        let sees_others = self.grant.may(Action::Presence).is_ok();
        let due = sees_others.then(|| Due::new(self));
        let realtime = &self.realtime;
        let room = realtime.rooms.get_or_create(self.app(), channel);
        room.open().await;
        let resumes = features.history.is_some() && options.group.is_none();
        let start = async {
            let Some(retention) = features.history else {
                return Ok((None, options.from));
            };
            let from = if resumes {
                self.start_of(name, options.from).await?
            } else {
                options.from
            };
            StoreResult::Ok((Some(room.sync(retention).await?), from))
        };

        let (span, from) = match start.await {
            Ok(start) => start,
            Err(error) => {
                tracing::warn!(%error, "cannot read a channel's history");
                self.unsubscribe(name);
                return self.refuse(Problem::BackendError, request);
            }
        };

        let mut member = Member::new(self, *with_metadata, sees_others);
        let mut id = self.id;
        if name != channel || options.group.is_some() {
            id = u64::from_be_bytes(self.realtime.context.environment.random());
            member = member.also(id, label.clone(), options.group.is_some());
        }

        let (standing, has_entered) = {
            let mut channels = self.channels.lock();
            let wanted = channels.wanted(name, generation);
            let has_entered = wanted.is_some();
            let standing = room.enter(has_entered.then_some(member), span, from);
            if let Some(subscribed) = wanted {
                let shares = options.group.as_ref().map(|group| {
                    let join = || realtime.fanout.groups.join(&room.topic, group, id, self.id);
                    let round_robin = || Share::RoundRobin { _tracked: join() };
                    Box::new((
                        group.clone(),
                        slots.map_or_else(round_robin, Share::BySlots),
                    ))
                });

                let key = resumes.then(|| Box::new(self.subscription_key(name, options.from)));
                subscribed.target = Target::Room(InRoom {
                    room: room.clone(),
                    id,
                    shares,
                    key,
                });
            }

            (standing, has_entered)
        };

        realtime.barrier.wait().await;
        self.acknowledge_standing(request, standing);
        if !has_entered {
            // A later subscription may have this id by now, and its member list need not be
            // complete yet.
            return;
        }

        self.until_read().await;
        room.send_backlog(id);
        drop(due);
        self.channels
            .lock()
            .set_slots(&asked.name, asked.options.slots);
    }

    /// Subscribes to a task's stream. It has an entry in `Channels` only while its start is looked
    /// up.
    async fn enter_stream(
        &self,
        asked: &SubscribeRequest,
        generation: u32,
        mount: Mount,
        topic: String,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let from = self.start_of(&asked.name, asked.options.from).await;
        {
            let mut channels = self.channels.lock();
            if channels.wanted(&asked.name, generation).is_none() {
                self.acknowledge(request);
                return Ok(());
            }
            channels
                .list
                .retain(|subscribed| subscribed.name != asked.name);
        }

        let seq = match from.map_err(|_| Problem::BackendError)? {
            Some(Start::Since(seq)) => Some(seq),
            _ => None,
        };
        let position = Position {
            key: self.subscription_key(&asked.name, asked.options.from),
            seq,
        };
        self.join_topic(mount, topic, Some(&asked.name), Some(position), request)
    }

    /// Stops the delivery on channels with history, and returns the last seq that each has sent.
    pub(super) fn leave_rooms(&self) -> Vec<(SubscriptionKey, u64)> {
        let leave = |subscribed: &Subscribed| {
            let Target::Room(place) = &subscribed.target else {
                return None;
            };
            Some((**place.key.as_ref()?, place.room.leave_at(place.id)?))
        };
        self.channels.lock().list.iter().filter_map(leave).collect()
    }

    async fn enter_again(
        &self,
        room: &Arc<Room>,
        id: u64,
        asked: &SubscribeRequest,
        request: Option<&str>,
    ) {
        room.change(id, asked.with_metadata);
        self.channels
            .lock()
            .set_slots(&asked.name, asked.options.slots);
        let standing = match asked.features.history {
            None => None,
            Some(retention) => match room.rewind(id, retention, asked.options.from).await {
                Ok(standing) => standing,
                Err(_) => return self.refuse(Problem::BackendError, request),
            },
        };

        // The first subscription may not have been announced yet.
        self.realtime.barrier.wait().await;
        self.acknowledge_standing(request, standing);
        self.until_read().await;
        room.send_backlog(id);
    }

    pub(super) fn acknowledge_standing(
        &self,
        request: Option<&str>,
        standing: Option<ChannelPosition>,
    ) {
        match (request, standing) {
            (Some(request), Some(ChannelPosition { seq, recovered })) => {
                self.write(&frame::subscribed(request, seq, recovered));
            }
            _ => self.acknowledge(request),
        }
    }

    async fn listen(
        self: &Arc<Self>,
        name: &SmolStr,
        generation: u32,
        wanted: PatternSubscription,
        request: Option<&str>,
    ) {
        let listening = self
            .channels
            .lock()
            .listening
            .get_or_insert_default()
            .clone();
        listening
            .get_or_init(|| self.realtime.fanout.patterns.listen(self))
            .await;
        if let Some(subscribed) = self.channels.lock().wanted(name, generation) {
            subscribed.target = Target::Pattern(wanted);
        }
        self.acknowledge(request);
    }

    /// Waits until the client has read what was written to it.
    pub(super) async fn until_read(&self) {
        let (sender, read) = oneshot::channel();
        // The receiver may have timed out.
        self.life.when_read(
            &self.sink,
            Box::new(move || sender.send(()).unwrap_or_default()),
        );
        let _late = tokio::time::timeout(READ_WITHIN, read).await;
    }

    /// Ends a subscription, if there is one.
    pub(super) fn unsubscribe(&self, name: &str) {
        if let Ok(Some((_, topic))) = self
            .meter
            .resolve(name)
            .and_then(|(channel, _)| self.topic_of(channel))
        {
            self.leave_topic(&topic);
        }

        let mut channels = self.channels.lock();
        let place = channels
            .list
            .iter()
            .position(|subscribed| subscribed.name == name);
        let left = place.map(|place| channels.list.swap_remove(place));

        // Drop the subscription outside the lock.
        drop(channels);
        drop(left);
    }

    /// Writes a broadcast frame; closes the connection if its queue is full.
    pub(super) fn broadcast(&self, frame: &Bytes) {
        match self
            .sink
            .write(Class::Broadcast, std::slice::from_ref(frame))
        {
            Outcome::Taken => {
                self.realtime.context.metrics.delivered.inc();
            }
            Outcome::Full => self.close(
                muster_protocol::wire::websocket::CloseCode::Overloaded,
                "the client is reading too slowly",
            ),
            Outcome::Gone => {}
        }
    }
}
