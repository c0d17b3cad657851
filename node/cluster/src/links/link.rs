//! A *link* is the actor that handles all traffic with one other node, called the *peer*. The link
//! delivers the peer's messages, and also reports when the peer goes up or down. Each peer has only
//! one link, so these messages and reports arrive in a single order.
//!
//! Frames travel over one of two transports: a direct connection or Redis. The transport in use is
//! called the *carrier*, and each node chooses it for its own outgoing frames. Frames switch to
//! Redis immediately when the direct connection closes. They also switch if the connection has not
//! worked in both directions for `cluster.suspect_after_ms`. They switch back as soon as the direct
//! connection is healthy again.
//!
//! The [`ReliableSession`] numbers and acknowledges frames, so a switch never loses, duplicates or
//! reorders messages. Direct traffic never waits for Redis.
//!
//! A session is the numbered stream of frames between this process and one process of the peer. A
//! `NodeKey` identifies such a process. Each side labels its session with an *epoch*, a number that
//! increases when the session is reset and its undelivered messages are dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use muster_actors::ports::cluster::ClusterEvent;
use muster_platform::inline;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::NodeMessage;
use muster_protocol::cluster::frame::{NodeFrame, NodeFrameHeader};
use muster_protocol::cluster::membership::{LivenessReport, MembershipChange};
use muster_protocol::cluster::session::{ActiveTransport, OutgoingFrame, ReliableSession};
use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::gossip::Gossip;
use super::nodes::ClusterNodes;
use super::peer::{
    ArrivalTransport, DirectConnectionState, LinkMessage, OpenSession, RemoteNode, RemoteNodeState,
};

/// Why a link regards its peer as gone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DownReason {
    /// The only reason that loses no messages.
    SaidGoodbye,
    Restarted,
    Silent,
    LinkCrashed,
}

impl DownReason {
    const fn description(self) -> &'static str {
        match self {
            Self::SaidGoodbye => "the node announced that it is shutting down",
            Self::Restarted => "the node has restarted",
            Self::Silent => "it is silent",
            Self::LinkCrashed => "its link crashed",
        }
    }
}

/// Returns an empty frame, for sending to a process with which this node has no session yet.
fn sessionless_frame() -> OutgoingFrame {
    OutgoingFrame {
        epoch: 0,
        peer_epoch: 0,
        number: 0,
        ack: 0,
        items: Bytes::new(),
    }
}

/// Call this if a frame that contained only an acknowledgement could not be sent. The
/// acknowledgement is then sent again on the next tick.
fn requeue_ack(state: &mut RemoteNodeState) {
    if let Some(open) = state.session.as_mut() {
        open.session.mark_empty_frame_unsent();
    }
}

pub struct LinkActor {
    pub peer: Arc<RemoteNode>,
    pub nodes: Arc<ClusterNodes>,
}

impl Actor for LinkActor {
    type Msg = LinkMessage;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<LinkMessage>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<LinkMessage>,
        message: LinkMessage,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        self.handle_message(&myself, message);
        Ok(())
    }
}

impl LinkActor {
    fn handle_message(&self, myself: &ActorRef<LinkMessage>, message: LinkMessage) {
        match message {
            LinkMessage::Frame(via, frame, _pending_bytes) => self.handle_frame(via, *frame),
            LinkMessage::Opened(connection) => {
                let now_ms = self.nodes.now_ms();
                let replaced = self
                    .peer
                    .state
                    .lock()
                    .direct
                    .replace(DirectConnectionState {
                        connection,
                        last_received_ms: now_ms,
                        peer_confirmed_ms: now_ms,
                    });
                if let Some(replaced) = replaced {
                    replaced.connection.close_request.cancel();
                }

                self.heartbeat();
                self.send_queued();
            }
            LinkMessage::Closed(id) => {
                let mut state = self.peer.state.lock();
                if state
                    .direct
                    .as_ref()
                    .is_some_and(|direct| direct.connection.id == id)
                {
                    state.direct = None;
                }
                drop(state);
                self.send_queued();
            }
            LinkMessage::Wake => {
                // The flag is cleared first, so that a message that is queued concurrently causes
                // another wake-up.
                self.peer.is_woken.store(false, Ordering::Release);
                self.send_queued();
            }
            LinkMessage::Tick => self.tick(myself),
            LinkMessage::Overflowed(key) => {
                tracing::warn!(peer = %key, "too many messages are waiting to be sent to another node; resetting the session with that node");
                self.raise_reset(key);
                self.send_queued();
            }
            LinkMessage::Crashed => self.recover(),
            LinkMessage::SendHeartbeat => self.heartbeat(),
        }
    }

    /// Recovers from a crash of this actor. The session is reset, because it is unknown which
    /// messages were delivered. The peer remains a member of the cluster.
    fn recover(&self) {
        // A pending wake-up may have been lost in the crash.
        self.peer.is_woken.store(false, Ordering::Release);
        let live_key = self.nodes.live_process(&self.peer.name);
        let mut state = self.peer.state.lock();
        match state
            .session
            .as_mut()
            .filter(|open| Some(&open.key) == live_key.as_ref())
        {
            Some(open) => {
                self.nodes
                    .metrics
                    .dropped(open.session.reset(self.nodes.next_epoch()));
                let key = open.key.clone();
                drop(state);
                self.raise_reset(key);
            }
            None => {
                let open = state.session.as_ref().map(|open| open.key.clone());
                drop(state);
                let changes = [
                    open.map(MembershipChange::Down),
                    live_key.map(MembershipChange::Up),
                ];
                for change in changes.into_iter().flatten() {
                    self.apply_membership_change(change, DownReason::LinkCrashed);
                }
            }
        }

        self.send_queued();
    }

    fn raise_reset(&self, key: NodeKey) {
        self.peer.state.lock().resets += 1;
        self.nodes.metrics.resets.inc();
        self.nodes.raise(ClusterEvent::Reset(key));
    }

    /// Handles a frame from the peer. The frame first updates the peer's liveness and the
    /// round-trip time. It then goes to the session, which returns the messages that can now be
    /// delivered in order.
    fn handle_frame(&self, via: ArrivalTransport, frame: NodeFrame) {
        let now_ms = self.nodes.now_ms();
        let now_us = self.nodes.now_us();
        let header = &frame.header;
        let key = header.from.clone();
        // A frame without a recipient is an announcement, which its sender broadcasts over Redis.
        if header.to.is_none() && !self.is_announcement_trusted(header) {
            return self.reply_to_announcement(&key);
        }

        let report = LivenessReport {
            key: key.clone(),
            draining: header.draining,
            goodbye: header.goodbye,
            cannot_work: header.cannot_work,
            renewal: header.renewal,
            sightings: header.sightings.clone(),
        };
        match self.nodes.record_liveness(&report, now_ms) {
            Ok(changes) => {
                let why = if header.goodbye {
                    DownReason::SaidGoodbye
                } else {
                    DownReason::Restarted
                };
                for change in changes {
                    self.apply_membership_change(change, why);
                }
            }
            Err(refusal) => return self.nodes.record_rejected_frame(&key, &refusal),
        }

        let mut state = self.peer.state.lock();
        let RemoteNodeState {
            session: open,
            direct,
            echo,
            round_trip_us,
            ..
        } = &mut *state;
        if let (ArrivalTransport::Direct(id), Some(direct)) = (via, direct.as_mut())
            && direct.connection.id == id
        {
            direct.last_received_ms = now_ms;
        }

        // In `receiving_connection`, the peer reports on which direct connection it has recently
        // heard from this node. If that is the current connection, this node's frames are getting
        // through, so record the time.
        if let Some(direct) = direct.as_mut()
            && direct.connection.id == header.receiving_connection
        {
            direct.peer_confirmed_ms = now_ms;
        }

        let Some(open) = open.as_mut().filter(|open| open.key == key) else {
            return;
        };

        // Save the peer's timestamp and its arrival time. The next outgoing frame returns that
        // timestamp (`echo_us`) and says how long this node waited before returning it. The peer
        // calculates the round-trip time from these two values.
        if header.to.is_some() && header.sent_us > 0 {
            *echo = Some((header.sent_us, now_us));
        }

        if header.echo_us > 0
            && let Some(elapsed_us) =
                now_us.checked_sub(header.echo_us.saturating_add(header.echo_delay_us))
        {
            *round_trip_us = Some(elapsed_us);
            self.nodes.metrics.observe_round_trip(elapsed_us);
        }

        // Epoch 0 means that the sender has no session yet. Such a frame only announces the sender
        // and contains no messages.
        let mut received = None;
        if header.epoch > 0 && header.to.is_some() {
            let counts_before = open.session.counts();
            received = Some(open.session.receive(frame));
            self.nodes
                .metrics
                .dropped(open.session.counts().messages_dropped - counts_before.messages_dropped);
        }

        drop(state);
        if let Some(received) = received {
            if received.reset {
                tracing::warn!(peer = %key, "the session with a node was reset, so some messages between the two nodes may have been lost");
                self.raise_reset(key.clone());
            }
            // Inside `inline::scope`, a message to an idle actor is handled immediately on this
            // thread. That avoids switching to another tokio task for each message.
            inline::scope(|| {
                for item in received.items {
                    self.deliver_message(&key, &item);
                }
            });
        }

        self.send_queued();
    }

    /// Returns whether an announcement counts as proof that its sender is up.
    ///
    /// If this node is connected to a Redis replica, it receives the announcements of nodes that
    /// cannot hear it. If it counted those nodes as up, it would never notice that it is isolated.
    fn is_announcement_trusted(&self, header: &NodeFrameHeader) -> bool {
        let fallback = self.nodes.fallback.as_ref();
        let may_be_one_way = fallback.is_some_and(|fallback| fallback.may_be_one_way());
        self.has_session_with(&header.from) && (header.goodbye || !may_be_one_way)
    }

    fn has_session_with(&self, key: &NodeKey) -> bool {
        self.peer
            .state
            .lock()
            .session
            .as_ref()
            .is_some_and(|open| open.key == *key)
    }

    /// Replies to a broadcast that is not trusted, such as one from a process with which this node
    /// has no session yet. The sender is not marked as up until it answers this reply. The
    /// broadcast could be a delayed message from a process that has died.
    fn reply_to_announcement(&self, key: &NodeKey) {
        let state = self.peer.state.lock();
        if let Some(fallback) = self.fallback() {
            self.send_frame(
                &state,
                fallback,
                key,
                &sessionless_frame(),
                self.nodes.now_us(),
                None,
            );
        }
    }

    fn deliver_message(&self, key: &NodeKey, bytes: &Bytes) {
        match NodeMessage::decode(bytes) {
            Ok(message) => {
                self.nodes.metrics.received.inc();
                self.nodes
                    .raise(ClusterEvent::Message(key.clone(), Box::new(message)));
            }
            Err(error) => {
                // A newer node may send messages that this version does not know.
                tracing::debug!(peer = %key, %error, "ignored a message");
                self.nodes.metrics.passed_over.inc();
            }
        }
    }

    fn apply_membership_change(&self, change: MembershipChange, why: DownReason) {
        match change {
            MembershipChange::Up(key) => {
                tracing::info!(peer = %key, "a node is up");
                let session = ReliableSession::new(self.nodes.next_epoch(), self.nodes.bounds);
                let mut state = self.peer.state.lock();
                state.echo = None;
                state.round_trip_us = None;
                state.carrier = None;
                state.session = Some(OpenSession {
                    key: key.clone(),
                    session,
                });
                drop(state);
                self.nodes.raise(ClusterEvent::Up(key));
            }
            MembershipChange::Down(key) => {
                tracing::info!(peer = %key, why = why.description(), "a node is gone");
                let mut state = self.peer.state.lock();
                if let Some(mut open) = state.session.take() {
                    self.nodes.metrics.dropped(open.session.drop_all());
                }

                // Close the connection, which the process may still hold open.
                if let Some(direct) = state.direct.take_if(|direct| direct.connection.peer == key) {
                    direct.connection.close_request.cancel();
                }

                drop(state);
                self.nodes.raise(ClusterEvent::Down(key.clone()));
                if why != DownReason::SaidGoodbye {
                    self.nodes.raise(ClusterEvent::Lost(key));
                }
            }
        }
    }

    fn tick(&self, myself: &ActorRef<LinkMessage>) {
        let now_ms = self.nodes.now_ms();
        if let Some(change) = self.nodes.tick(&self.peer.name, now_ms) {
            tracing::warn!(peer = %self.peer.name, "a node has been silent for too long. Check that the node is running and \
             reachable");
            self.apply_membership_change(change, DownReason::Silent);
        }

        let mut state = self.peer.state.lock();
        if let Some(direct) = &state.direct
            && now_ms.saturating_sub(direct.last_received_ms) >= self.nodes.config.down_after_ms
        {
            tracing::warn!(peer = %direct.connection.peer, "closing a silent connection to another node: nothing was received for the time set in \
                `cluster.down_after_ms`");
            direct.connection.close_request.cancel();
            state.direct = None;
        }

        let is_heartbeat_due = now_ms >= state.next_heartbeat_ms;
        let has_pending_ack = state
            .session
            .as_ref()
            .is_some_and(|open| open.session.has_pending_ack());
        drop(state);

        // The link actor removes an unused peer itself, so that the removal cannot race with a
        // frame from that node.
        if is_heartbeat_due && self.nodes.remove_peer_if_unused(&self.peer) {
            return myself.stop(None);
        }

        self.send_queued();
        if is_heartbeat_due {
            self.heartbeat();
        } else if has_pending_ack {
            self.send_ack();
        }
    }

    /// Returns the fallback transport (Redis) if it is up. The transport is given an even id, so
    /// that it is never confused with a direct connection, whose id is always odd.
    fn fallback(&self) -> Option<ActiveTransport> {
        let connection = self.nodes.fallback.as_ref()?.connection_number()?;
        Some(ActiveTransport {
            id: connection << 1,
            reliable: false,
        })
    }

    /// Chooses the transport for the next frames. The direct connection is preferred, unless frames
    /// have stopped getting through in either direction.
    fn choose_carrier(&self, state: &RemoteNodeState, now_ms: u64) -> Option<ActiveTransport> {
        let fallback = self.fallback();
        let Some(direct) = &state.direct else {
            return fallback;
        };

        let carrier = ActiveTransport {
            id: direct.connection.id,
            reliable: true,
        };
        let is_silent = self.is_past_suspect_timeout(
            direct.last_received_ms.min(direct.peer_confirmed_ms),
            now_ms,
        );
        if is_silent {
            fallback.or(Some(carrier))
        } else {
            Some(carrier)
        }
    }

    fn is_past_suspect_timeout(&self, at_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(at_ms) >= self.nodes.config.suspect_after_ms
    }

    /// Sends as many queued frames as flow control allows.
    fn send_queued(&self) {
        let now_ms = self.nodes.now_ms();
        let now_us = self.nodes.now_us();
        let mut state = self.peer.state.lock();
        let Some(carrier) = self.choose_carrier(&state, now_ms) else {
            state.carrier = None;
            return;
        };

        if state.carrier != Some(carrier) {
            state.carrier = Some(carrier);
            state.carrier_since_ms = now_ms;
        }

        while let Some(open) = state.session.as_mut() {
            let Some(outgoing) = open.session.poll(now_ms, carrier) else {
                break;
            };

            let key = open.key.clone();
            state.sent_at_ms = now_ms;
            if !self.send_frame(&state, carrier, &key, &outgoing, now_us, None) {
                if let Some(open) = state.session.as_mut() {
                    open.session.mark_unsent();
                }
                return;
            }
        }

        let must_ack_now = state
            .session
            .as_ref()
            .is_some_and(|open| open.session.must_ack_now());
        drop(state);
        if must_ack_now {
            self.send_ack();
        }
    }

    /// Sends an acknowledgement-only frame over the current transport.
    fn send_ack(&self) {
        let now_ms = self.nodes.now_ms();
        let now_us = self.nodes.now_us();
        let mut state = self.peer.state.lock();
        let Some(carrier) = self.choose_carrier(&state, now_ms) else {
            return;
        };
        let Some(open) = state.session.as_mut() else {
            return;
        };

        let outgoing = open.session.empty_frame();
        let key = open.key.clone();
        if !self.send_frame(&state, carrier, &key, &outgoing, now_us, None) {
            requeue_ack(&mut state);
        }
    }

    /// Sends a heartbeat on the current transport. While frames go through Redis, the direct
    /// connection gets a heartbeat too, so that both ends notice when it recovers.
    fn heartbeat(&self) {
        // `gossip` locks the state of every peer, so call it before locking this peer's state.
        let gossip = self.nodes.gossip();
        let now_ms = self.nodes.now_ms();
        let now_us = self.nodes.now_us();
        let mut state = self.peer.state.lock();
        state.next_heartbeat_ms = now_ms + self.nodes.config.heartbeat_ms;

        let direct = state
            .direct
            .as_ref()
            .map(|direct| direct.connection.clone());
        let carrier = self.choose_carrier(&state, now_ms);
        let open = state
            .session
            .as_mut()
            .map(|open| (open.key.clone(), open.session.empty_frame()));

        let mut was_sent = false;
        if let Some(connection) = direct {
            // If the peer has restarted, there is no session with the new process yet.
            let outgoing = open
                .iter()
                .find(|(key, _)| *key == connection.peer)
                .map(|(_, outgoing)| outgoing.clone());
            let outgoing = outgoing.unwrap_or_else(sessionless_frame);
            let carrier = ActiveTransport {
                id: connection.id,
                reliable: true,
            };
            was_sent |= self.send_frame(
                &state,
                carrier,
                &connection.peer,
                &outgoing,
                now_us,
                Some(&gossip),
            );
        }

        if let Some((key, outgoing)) = open
            && let Some(carrier) = carrier
            && !carrier.reliable
        {
            was_sent |= self.send_frame(&state, carrier, &key, &outgoing, now_us, Some(&gossip));
        }

        if !was_sent {
            requeue_ack(&mut state);
        }
    }

    /// Returns the id of the direct connection if a frame has recently arrived on it, and 0
    /// otherwise.
    fn receiving_connection_id(&self, state: &RemoteNodeState, now_ms: u64) -> u64 {
        let direct = state
            .direct
            .as_ref()
            .filter(|direct| !self.is_past_suspect_timeout(direct.last_received_ms, now_ms));
        direct.map_or(0, |direct| direct.connection.id)
    }

    /// Sends one frame immediately. Returns whether the transport accepted the frame.
    fn send_frame(
        &self,
        state: &RemoteNodeState,
        carrier: ActiveTransport,
        to: &NodeKey,
        outgoing: &OutgoingFrame,
        now_us: u64,
        gossip: Option<&Gossip>,
    ) -> bool {
        let (echo_us, received_at_us) = state.echo.unwrap_or((0, now_us));
        let mut header = NodeFrameHeader {
            sent_us: now_us,
            echo_us,
            echo_delay_us: now_us.saturating_sub(received_at_us),
            receiving_connection: self.receiving_connection_id(state, now_us / 1_000),
            ..outgoing.fill_header(self.nodes.header(Some(to.clone())))
        };

        if let Some(Gossip {
            own_address,
            peer_addresses,
            sightings,
            renewal,
        }) = gossip
        {
            header.address.clone_from(own_address);
            header.peer_addresses.clone_from(peer_addresses);
            header.sightings.clone_from(sightings);
            header.renewal = *renewal;
        }

        let frame = match NodeFrame::encode(&header, &outgoing.items) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::error!(%error, "cannot encode a frame for another node, so the frame was not sent");
                return false;
            }
        };

        // Only a direct connection is `reliable`, so this frame goes through Redis.
        if !carrier.reliable {
            return self
                .nodes
                .fallback
                .as_ref()
                .is_some_and(|fallback| fallback.send(to, frame));
        }

        // Send the frame only if the connection leads to the process `to`. If the other node has
        // restarted, the connection leads to its new process, which must not receive frames meant
        // for the old process.
        let direct = state.direct.as_ref().map(|direct| &direct.connection);
        direct.is_some_and(|connection| {
            connection.id == carrier.id && connection.peer == *to && connection.send(&frame)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;

    use muster_actors::ports::cluster::{Cluster, ClusterEventReceiver};
    use muster_protocol::limits::Limits;
    use parking_lot::Mutex;
    use prometheus_client::registry::Registry;

    use super::super::metric_definitions::ClusterMetrics;
    use super::super::nodes::ClusterNodesParts;
    use super::*;
    use crate::config::ClusterConfig;
    use crate::transport::FrameReceiver;

    /// Notes which nodes came, and crashes the first time that one goes.
    #[derive(Default)]
    struct Fragile {
        came: Mutex<Vec<NodeKey>>,
        has_crashed: AtomicBool,
    }

    impl ClusterEventReceiver for Fragile {
        fn receive(&self, event: ClusterEvent) {
            match event {
                ClusterEvent::Up(key) => self.came.lock().push(key),
                ClusterEvent::Down(_) if !self.has_crashed.swap(true, Ordering::SeqCst) => {
                    panic!("on purpose")
                }
                _ => {}
            }
        }
    }

    fn key(name: &str, incarnation: u64) -> NodeKey {
        NodeKey {
            name: name.into(),
            incarnation,
        }
    }

    async fn nodes() -> (Arc<ClusterNodes>, Arc<Fragile>) {
        let parts = ClusterNodesParts {
            me: key("a", 1),
            config: ClusterConfig::default(),
            limits: Limits::default(),
            environment: muster_platform::system_clock::environment(),
            metrics: ClusterMetrics::register(&mut Registry::default()),
            fallback: None,
        };
        let nodes = ClusterNodes::new(parts, Box::new(|_| {})).await.unwrap();
        let receiver = Arc::new(Fragile::default());
        nodes.start(receiver.clone());
        (nodes, receiver)
    }

    /// A word of a process, to this one or to all.
    fn hear(nodes: &Arc<ClusterNodes>, from: NodeKey, to: Option<NodeKey>) {
        let header = NodeFrameHeader {
            from,
            ..nodes.header(to)
        };
        FrameReceiver::receive(nodes, NodeFrame::encode(&header, &[]).unwrap());
    }

    async fn until(holds: impl Fn() -> bool) {
        let looking = async {
            while !holds() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), looking)
            .await
            .expect("it holds in time");
    }

    #[tokio::test]
    async fn a_link_that_crashes_loses_neither_who_is_up_nor_room_for_what_comes() {
        let (nodes, receiver) = nodes().await;
        hear(&nodes, key("b", 1), Some(nodes.me.clone()));
        until(|| *receiver.came.lock() == [key("b", 1)]).await;
        let peer = nodes.find_peer("b").unwrap();

        // Act as if the link's wake-up had been lost in the crash.
        peer.is_woken.store(true, Ordering::SeqCst);
        hear(&nodes, key("b", 2), Some(nodes.me.clone()));
        until(|| *receiver.came.lock() == [key("b", 1), key("b", 2)]).await;
        assert!(receiver.has_crashed.load(Ordering::SeqCst));
        assert_eq!(
            (peer.pending_bytes(), peer.is_woken.load(Ordering::SeqCst)),
            (0, false)
        );

        let noted = || NodeMessage::InterestAck { token: 1 };
        assert!(nodes.send(&key("b", 2), noted()), "there is a session");
        assert!(!nodes.send(&key("b", 1), noted()));
    }

    #[tokio::test]
    async fn a_link_to_a_stranger_ends_and_one_to_a_node_that_is_known_does_not() {
        let (nodes, receiver) = nodes().await;
        hear(&nodes, key("b", 1), Some(nodes.me.clone()));
        hear(&nodes, key("c", 1), None);
        until(|| *receiver.came.lock() == [key("b", 1)]).await;
        let known = nodes.find_peer("b").unwrap();
        let stranger = nodes.find_peer("c").unwrap();
        for peer in [&known, &stranger] {
            peer.notify_link(LinkMessage::Tick);
        }

        until(|| nodes.find_peer("c").is_none()).await;
        // A heartbeat is due when it is looked who is a stranger.
        until(|| known.state.lock().next_heartbeat_ms > 0).await;
        assert!(nodes.find_peer("b").is_some());
    }
}
