//! Subscribes a realtime connection to channels, and unsubscribes it.
//!
//! Clients drop messages from peers that they do not know. A subscription is therefore confirmed
//! only after the other members have learned of the new member. To ensure that, the node flushes
//! its presence updates and makes one round trip to the other nodes. Concurrent subscriptions share
//! the round trip.
//!
//! If the confirmation and the channel's member list reach a client together, the client loses the
//! list. The node therefore sends the list only after a pong has shown that the client has read the
//! confirmation. Channel messages and direct messages are buffered until then. If another node is
//! unresponsive, the wait is up to two seconds longer. If more than 1 MiB arrives during the wait,
//! the connection is closed as too slow.
//!
//! A request's *generation* is a counter that shows whether a newer request for the same name has
//! replaced it.

use std::sync::Arc;

use muster_protocol::realtime::app::AppPermission;
use muster_protocol::realtime::frame;
use muster_protocol::realtime::names::check_channel;
use muster_protocol::realtime::namespace::{INVALID_SLOTS, ReplayStart, SubscribeOptions};
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::wire::topic::Mount;
use muster_store::StoreResult;
use muster_store::types::{SavedPosition, SubscriptionKey};
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::bridge::{Bridge, BridgedStreamPosition, BridgedTopic, bridged_topic};
use super::fanout::Fanout;
use super::group_workers::{GroupSubscription, GroupWorker};
use super::member::RoomMember;
use super::node_requests::PresenceBarrier;
use super::patterns::PatternSubscription;
use super::replay::{ReplayRequest, StoredMessages};
use super::resume_point::ResumePoint;
use super::resuming::{EarlierEnd, ResumePositions, subscription_key};
use super::room::Room;
use super::rooms::ChannelRooms;
use super::socket::PeerHandle;
use super::subscriptions::{
    GroupDeliveryMode, GroupMembership, RoomMembership, SubscribeKind, SubscriptionTable,
    SubscriptionTarget,
};
use super::usage::{AppMeter, ChannelFeatures};
use crate::queues::{GroupStatus, Queues};

/// The parts of the node that subscribing needs. All connections share them.
pub(super) struct SubscriptionServices {
    pub rooms: Arc<ChannelRooms>,
    pub fanout: Arc<Fanout>,
    pub queues: Arc<Queues>,
    pub positions: Arc<ResumePositions>,
    pub barrier: PresenceBarrier,
}

/// A parsed subscription request.
struct ChannelSubscribeRequest {
    /// The name as the client sent it, including any options.
    name: SmolStr,
    /// The name without options, and with escaped asterisks unescaped.
    channel: SmolStr,
    /// The channel name to use in frames. It includes the options, because the SDKs look up their
    /// subscription by the name that they sent.
    label: SmolStr,
    /// Set if the name has a wildcard.
    pattern: Option<Pattern>,
    with_metadata: bool,
    options: SubscribeOptions,
    /// Whether `since` or `last` is a field of the frame, as opposed to an option in the name.
    has_start_in_frame: bool,
    features: ChannelFeatures,
}

impl ChannelSubscribeRequest {
    /// Parses the name, and checks the options against the features of the channel.
    fn parse(
        meter: &AppMeter,
        name: SmolStr,
        with_metadata: bool,
        options: SubscribeOptions,
    ) -> Result<Self, Problem> {
        let (bare_name, options_in_name) = meter.parse_channel_name(&name)?;

        // A backslash is an escape character only in a name that contains an asterisk.
        let mut pattern = if bare_name.contains('*') {
            Pattern::parse(bare_name).ok()
        } else {
            None
        };
        let unescaped = pattern.as_ref().and_then(Pattern::literal);
        if let Some(unescaped) = &unescaped {
            check_channel(unescaped)?;
            pattern = None;
        }

        let channel = SmolStr::from(unescaped.as_deref().unwrap_or(bare_name));
        let label = if bare_name == name.as_str() {
            channel.clone()
        } else {
            name.clone()
        };
        let features = meter.features(&channel);
        let has_start_in_frame = options.from.is_some();
        let options = options.or(options_in_name);

        match (&options.group, options.from) {
            (None, _) if options.slots.is_some() => Err(INVALID_SLOTS),
            (Some(_), _) if !features.groups => Err(Problem::NotEnabled),
            // Groups have no replay, because the missed messages went to other members.
            (Some(_), Some(_)) => Err(Problem::Invalid(
                "`group` cannot be combined with `since` or `last`.",
            )),
            _ => Ok(Self {
                name,
                channel,
                label,
                pattern,
                with_metadata,
                options,
                has_start_in_frame,
                features,
            }),
        }
    }
}

/// A request that is in the subscription table, but still has to wait for other nodes or the store.
pub(super) struct PendingSubscription {
    request: ChannelSubscribeRequest,
    request_id: Option<Box<str>>,
    kind: SubscribeKind,
    /// Set if the channel is a task's stream.
    stream_topic: Option<BridgedTopic>,
}

/// Changes the subscriptions of one connection.
pub(super) struct ChannelSubscriber<'a> {
    pub services: &'a SubscriptionServices,
    pub peer: Arc<dyn PeerHandle>,
    pub table: &'a Mutex<SubscriptionTable>,
    pub meter: &'a AppMeter,
    pub bridge: Option<&'a Bridge>,
}

impl ChannelSubscriber<'_> {
    /// Validates a request and records it, so that later frames can cancel or replace it. If the
    /// result is `Some`, the caller must pass it to [`Self::complete`].
    pub fn begin(
        &self,
        name: SmolStr,
        with_metadata: bool,
        options: SubscribeOptions,
        request_id: Option<&str>,
    ) -> Result<Option<PendingSubscription>, Problem> {
        let grant = &self.peer.socket().grant;
        let request = ChannelSubscribeRequest::parse(self.meter, name, with_metadata, options)?;
        let options = &request.options;
        match &request.pattern {
            Some(_) if *options != SubscribeOptions::default() => {
                return Err(Problem::Invalid(
                    "`channel` must not be a pattern when `since`, `last` or `group` is set.",
                ));
            }
            Some(pattern) => grant.check_pattern(pattern)?,
            None => grant.check_action_on(AppPermission::Subscribe, &request.channel)?,
        }

        // `topic` is set if the channel stands for a task's stream or for the list of online
        // agents.
        let topic = bridged_topic(&*self.peer, self.meter, &request.channel)?;
        let needs_ordinary_channel =
            options.group.is_some() || matches!(options.from, Some(ReplayStart::Last(_)));
        if topic.is_some() && needs_ordinary_channel {
            return Err(Problem::Invalid(
                "This channel does not support the `last` or `group` option. To read earlier \
                 messages, set `since` to a sequence number.",
            ));
        }

        // A topic on `Mount::Main` is the list of online agents, and can be joined immediately. Any
        // other topic is a task's stream. A stream is joined later, because its saved position must
        // first be read from the store.
        let stream_topic = match topic {
            Some(topic) if topic.mount == Mount::Main => {
                grant.check_action(AppPermission::Presence)?;
                self.bridge()?
                    .join_topic(topic, Some(&request.name), None, request_id)?;
                return Ok(None);
            }
            other => other,
        };

        let (kind, replaced_membership) = self.table.lock().begin(&request.name, options)?;
        drop(replaced_membership);

        Ok(Some(PendingSubscription {
            request,
            request_id: request_id.map(Into::into),
            kind,
            stream_topic,
        }))
    }

    /// Sets up the subscription and replies to the client.
    pub async fn complete(&self, pending: PendingSubscription) {
        let PendingSubscription {
            mut request,
            request_id,
            kind,
            stream_topic,
        } = pending;
        let request_id = request_id.as_deref();

        let generation = match kind {
            SubscribeKind::New { generation } => generation,
            SubscribeKind::Repeated {
                room,
                member_id,
                generation,
            } => {
                return self
                    .update_membership(&room, member_id, generation, &request, request_id)
                    .await;
            }
        };

        if let Some(topic) = stream_topic {
            if let Err(problem) = self
                .join_stream(&request, generation, topic, request_id)
                .await
            {
                self.peer.socket().refuse(problem, request_id);
            }
        } else if let Some(pattern) = request.pattern.take() {
            self.add_pattern(&request, generation, pattern, request_id)
                .await;
        } else {
            self.join_room(&request, generation, request_id).await;
        }
    }

    /// Ends a subscription, if there is one.
    pub fn unsubscribe(&self, name: &str) {
        if let Some(bridge) = self.bridge
            && let Ok((channel, _)) = self.meter.parse_channel_name(name)
            && let Ok(Some(topic)) = bridged_topic(&*self.peer, self.meter, channel)
        {
            bridge.leave_topic(&topic.name);
        }

        let removed = self.table.lock().remove(name);
        // Dropping the entry leaves the room, which must happen outside the table's lock.
        drop(removed);
    }

    fn bridge(&self) -> Result<&Bridge, Problem> {
        self.bridge.ok_or(Problem::ChannelNotAuthorized)
    }

    /// Subscribes the connection to an ordinary channel. First, a new member is added to the
    /// channel's room (its subscribers on this node). Once the other members know of the new
    /// member, the request is confirmed. Once the client has read the confirmation, the member list
    /// and the history are sent.
    async fn join_room(
        &self,
        request: &ChannelSubscribeRequest,
        generation: u32,
        request_id: Option<&str>,
    ) {
        let ChannelSubscribeRequest {
            name,
            channel,
            options,
            ..
        } = request;
        let socket = self.peer.socket();

        let creates_durable_group = options.slots.is_some()
            && self.durable_group_status(request) == Some(GroupStatus::Unknown);
        let group_worker = match self.register_group_worker(request).await {
            Ok(worker) => worker,
            Err(problem) => {
                self.unsubscribe(name);
                return socket.refuse(problem, request_id);
            }
        };

        let receives_presence = socket.grant.check_action(AppPermission::Presence).is_ok();
        let pause = receives_presence.then(|| socket.pause_direct_messages());
        let room = self.services.rooms.get_or_create(socket.app(), channel);
        room.open().await;

        let can_resume = request.features.history.is_some() && options.group.is_none();
        let resume_key = self.resume_key(request).filter(|_| can_resume);
        let (stored, replay) = match self.prepare_replay(&room, request, resume_key).await {
            Ok(replay) => replay,
            Err(error) => {
                tracing::warn!(%error, "cannot read a channel's history");
                self.unsubscribe(name);
                return socket.refuse(Problem::BackendError, request_id);
            }
        };

        let last_end = Box::pin(self.read_last_end(resume_key)).await;

        let mut member = RoomMember::new(&self.peer, request.with_metadata, receives_presence);
        if name != channel || options.group.is_some() {
            let own_id = u64::from_be_bytes(socket.context.environment.random());
            member = member.with_alias(own_id, request.label.clone(), options.group.is_some());
        }
        let member_id = member.id;

        let (plan, has_joined) = {
            let mut table = self.table.lock();
            let entry = table.current_entry(name, generation);
            let has_joined = entry.is_some();
            let plan = room.enter(has_joined.then_some(member), stored, replay);
            if let Some(entry) = entry {
                let start = plan.map(|plan| plan.resume_after);
                let resume_point = resume_key.map(|key| self.resume_point(key, start));
                let membership =
                    self.membership(&room, member_id, request, group_worker, resume_point);
                entry.target = SubscriptionTarget::Room(membership);
            }
            (plan, has_joined)
        };
        if !has_joined && !socket.is_open() {
            self.put_back_position(resume_key, replay);
        }

        self.services.barrier.wait().await;
        if let Some(group) = &options.group
            && self.durable_group_status(request) == Some(GroupStatus::Active)
        {
            let groups = &self.services.fanout.groups;
            groups.warn_if_name_is_shared(socket.app(), &room.topic, channel, group);
        }

        let position = plan.map(|plan| plan.position);
        match request_id {
            Some(request_id) if creates_durable_group => {
                let seq = position.map(|position| position.seq);
                socket.write(&frame::new_group_ack(request_id, seq));
            }
            _ => socket.acknowledge_at(request_id, position),
        }
        if has_joined {
            socket.pause_for_reader().await;
        }

        let is_current = self.table.lock().current_entry(name, generation).is_some();
        if !is_current {
            // The client has cancelled or replaced this request. Skip `send_backlog`, because a
            // newer subscription may be using the same member id and could be sent an incomplete
            // member list.
            return;
        }

        room.send_backlog(member_id);
        drop(pause);
        self.table.lock().set_slots(name, options.slots);

        if let (Some(key), Some(plan)) = (resume_key, plan) {
            let positions = &self.services.positions;
            let report = positions.report_skipped(
                socket,
                key,
                &request.label,
                replay.saved,
                last_end,
                plan.after,
            );
            if let Err(error) = Box::pin(report).await {
                tracing::warn!(%error, "cannot check whether a returning subscriber has skipped messages");
            }
        }
    }

    /// Returns the status of the durable group with the name in the request, if there is a name.
    fn durable_group_status(&self, request: &ChannelSubscribeRequest) -> Option<GroupStatus> {
        let group = request.options.group.as_ref()?;
        let groups = &self.services.queues.groups;
        Some(groups.status(self.peer.socket().app(), &request.channel, group))
    }

    /// Registers with the group's work queue, if the request has `slots`.
    async fn register_group_worker(
        &self,
        request: &ChannelSubscribeRequest,
    ) -> Result<Option<GroupWorker>, Problem> {
        let (Some(group), Some(_)) = (&request.options.group, request.options.slots) else {
            return Ok(None);
        };

        let subscription = GroupSubscription {
            channel: request.channel.clone(),
            group: group.clone(),
            label: request.label.clone(),
            with_metadata: request.with_metadata,
        };
        GroupWorker::register(&self.services.queues, &self.peer, subscription)
            .await
            .map(Some)
    }

    /// Returns the key under which the subscription's position is saved. A client that sets `since`
    /// or `last` in the frame keeps track of its own position, so its subscription has no key.
    fn resume_key(&self, request: &ChannelSubscribeRequest) -> Option<SubscriptionKey> {
        let socket = self.peer.socket();
        (!request.has_start_in_frame)
            .then(|| subscription_key(socket, &request.name, request.options.from))
    }

    fn resume_point(&self, key: SubscriptionKey, start: Option<u64>) -> Arc<ResumePoint> {
        self.services.positions.new_point(&*self.peer, key, start)
    }

    /// Returns where the same subscription last ended. The subscription can do without that.
    async fn read_last_end(&self, resume_key: Option<SubscriptionKey>) -> Option<SavedPosition> {
        let positions = &self.services.positions;
        let read = positions.read_last_end(self.peer.socket(), resume_key?);
        read.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read where a returning subscriber stopped");
            None
        })
    }

    /// Returns where the same subscription stopped on an earlier connection. The subscription can do
    /// without that.
    async fn read_earlier_end(
        &self,
        key: SubscriptionKey,
        replay: ReplayRequest,
    ) -> Option<EarlierEnd> {
        let last_end = self.read_last_end(Some(key)).await;
        let read = self
            .services
            .positions
            .read_earlier_end(key, replay.saved, last_end);
        read.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot check whether a returning subscriber has skipped chunks");
            None
        })
    }

    /// Takes the position that is saved under `resume_key`, and combines it with the request's
    /// options. Taking a position uses it up.
    async fn take_replay_request(
        &self,
        request: &ChannelSubscribeRequest,
        resume_key: Option<SubscriptionKey>,
    ) -> StoreResult<ReplayRequest> {
        let saved = match resume_key {
            Some(key) => {
                self.services
                    .positions
                    .take(self.peer.socket(), key)
                    .await?
            }
            None => None,
        };
        Ok(ReplayRequest {
            from: request.options.from,
            saved,
        })
    }

    /// Saves a taken position again after its subscription could not start, so that the client's
    /// next try can use the position.
    fn put_back_position(&self, resume_key: Option<SubscriptionKey>, replay: ReplayRequest) {
        if let (Some(key), Some(saved)) = (resume_key, replay.saved) {
            let socket = self.peer.socket();
            self.services.positions.put_back(socket, key, saved);
        }
    }

    /// Returns the range of the channel's stored messages, or `None` if the channel has no history.
    /// Also returns the request that decides where the replay starts.
    async fn prepare_replay(
        &self,
        room: &Room,
        request: &ChannelSubscribeRequest,
        resume_key: Option<SubscriptionKey>,
    ) -> StoreResult<(Option<StoredMessages>, ReplayRequest)> {
        let replay = self.take_replay_request(request, resume_key).await?;
        let Some(retention) = request.features.history else {
            return Ok((None, replay));
        };

        let stored = room
            .sync_with_store(retention)
            .await
            .inspect_err(|_| self.put_back_position(resume_key, replay))?;
        Ok((Some(stored), replay))
    }

    /// Builds the `RoomMembership` of a member that has entered a room. If the request names a
    /// group, this also adds the member to the group.
    fn membership(
        &self,
        room: &Arc<Room>,
        member_id: u64,
        request: &ChannelSubscribeRequest,
        group_worker: Option<GroupWorker>,
        resume_point: Option<Arc<ResumePoint>>,
    ) -> RoomMembership {
        let socket = self.peer.socket();
        let group = request.options.group.as_ref().map(|name| {
            let delivery = match group_worker {
                Some(worker) => GroupDeliveryMode::WorkQueue(worker),
                None => GroupDeliveryMode::RoundRobin {
                    _presence_entry: self.services.fanout.groups.join(
                        &room.topic,
                        name,
                        member_id,
                        socket.id,
                    ),
                },
            };
            Box::new(GroupMembership {
                name: name.clone(),
                delivery,
            })
        });

        RoomMembership {
            room: room.clone(),
            member_id,
            group,
            resume_point,
        }
    }

    /// Applies a repeated request to the existing membership.
    async fn update_membership(
        &self,
        room: &Room,
        member_id: u64,
        generation: u32,
        request: &ChannelSubscribeRequest,
        request_id: Option<&str>,
    ) {
        let socket = self.peer.socket();
        room.set_with_metadata(member_id, request.with_metadata);
        self.table
            .lock()
            .set_slots(&request.name, request.options.slots);

        let position = match request.features.history {
            None => None,
            Some(retention) => match room
                .rewind(member_id, retention, request.options.from)
                .await
            {
                Ok(position) => position,
                Err(_) => return socket.refuse(Problem::BackendError, request_id),
            },
        };

        // The client's first request for this channel may still be in progress, so the other
        // members may not know of this member yet. Wait until they do.
        self.services.barrier.wait().await;
        socket.acknowledge_at(request_id, position);
        socket.pause_for_reader().await;

        // If the client has unsubscribed meanwhile, a newer subscription may be using the same
        // member id, and must not be sent a member list that is still incomplete.
        let name = &request.name;
        let is_current = self.table.lock().current_entry(name, generation).is_some();
        if is_current {
            room.send_backlog(member_id);
        }
    }

    /// Subscribes to a task's stream. While the starting position is being read from the store, the
    /// subscription has a temporary entry in the connection's subscription table. After that, the
    /// subscription is tracked by the bridge, which connects realtime clients to tasks.
    async fn join_stream(
        &self,
        request: &ChannelSubscribeRequest,
        generation: u32,
        topic: BridgedTopic,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let socket = self.peer.socket();
        let name = &request.name;
        let resume_key = self.resume_key(request);
        let replay = self.take_replay_request(request, resume_key).await;
        let earlier_end = match (resume_key, &replay) {
            (Some(key), Ok(replay)) => Box::pin(self.read_earlier_end(key, *replay)).await,
            _ => None,
        };

        {
            let mut table = self.table.lock();
            if table.current_entry(name, generation).is_none() {
                if let Ok(replay) = replay
                    && !socket.is_open()
                {
                    self.put_back_position(resume_key, replay);
                }
                socket.acknowledge(request_id);
                return Ok(());
            }
            table.remove_pending(name);
        }

        let last_seq = replay.map_err(|_| Problem::BackendError)?.stream_start();
        let position = BridgedStreamPosition {
            resume_point: resume_key.map(|key| self.resume_point(key, last_seq)),
            last_seq,
            earlier_end,
        };
        self.bridge()?
            .join_topic(topic, Some(name), Some(position), request_id)
    }

    async fn add_pattern(
        &self,
        request: &ChannelSubscribeRequest,
        generation: u32,
        pattern: Pattern,
        request_id: Option<&str>,
    ) {
        let feed = self.table.lock().pattern_feed();
        feed.get_or_init(|| self.services.fanout.patterns.listen(&self.peer))
            .await;

        if let Some(entry) = self.table.lock().current_entry(&request.name, generation) {
            entry.target = SubscriptionTarget::Pattern(PatternSubscription {
                pattern,
                with_metadata: request.with_metadata,
            });
        }
        self.peer.socket().acknowledge(request_id);
    }
}
