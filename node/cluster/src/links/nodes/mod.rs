//! This node's view of the cluster. It tracks which nodes are members, and routes each incoming
//! frame to the link actor that handles all traffic with the frame's sender.

mod port;
mod registration;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use muster_actors::ports::cluster::{ClusterEvent, ClusterEventReceiver};
use muster_platform::environment::Environment;
use muster_platform::failure_log::FailureLog;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::ClusterMembers;
use muster_protocol::cluster::frame::{
    NodeFrame, NodeFrameHeader, PROTOCOL_VERSION, PROTOCOL_VERSION_MIN,
};
use muster_protocol::cluster::membership::{
    AdmissionError, ClusterMembership, LivenessReport, LivenessTimeouts, MembershipChange,
    PeerRecord,
};
use muster_protocol::cluster::reachability::Sighting;
use muster_protocol::cluster::session::SessionLimits;
use muster_protocol::cluster::standing::Standing;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use ractor::{Actor, ActorRef, ActorRuntime};
use smol_str::SmolStr;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::active_connections::ActiveConnections;
use super::gossip::GossipedAddresses;
use super::link::LinkActor;
use super::metric_definitions::ClusterMetrics;
use super::peer::{ArrivalTransport, LinkMessage, RemoteNode};
use super::status::log_partition;
use super::supervisor::{LinkSupervisor, NoMessage};
use crate::config::{ClusterConfig, TransportChoice};
use crate::direct_transport::{ConnectionListener, DirectTransport, NodeConnection};
use crate::transport::{FallbackTransport, FrameReceiver};

/// Interval at which links check their timers.
const TICK: Duration = Duration::from_millis(100);
/// How long shutdown waits for the goodbye frames to be delivered.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit on a peer's unprocessed frames, as a multiple of the flow control window. A peer that
/// exceeds the limit is violating flow control.
const PENDING_WINDOWS_MAX: usize = 4;

/// The nodes of the cluster, with the links to them.
pub struct ClusterNodes {
    pub(crate) me: NodeKey,
    pub(crate) cluster: SmolStr,
    pub(crate) config: ClusterConfig,
    pub(crate) limits: Limits,
    pub(crate) environment: Environment,
    pub(crate) metrics: ClusterMetrics,
    pub(crate) bounds: SessionLimits,
    pub(crate) fallback: Option<Arc<dyn FallbackTransport>>,
    pub(crate) connections: ActiveConnections,
    pub(crate) gossiped_addresses: GossipedAddresses,
    /// The address that this node advertises to other nodes.
    pub(crate) address: Option<SmolStr>,
    pub(crate) direct_transport: OnceLock<DirectTransport>,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
    failed: CancellationToken,
    link_supervisor: OnceLock<ActorRef<NoMessage>>,
    receiver: OnceLock<Arc<dyn ClusterEventReceiver>>,
    membership: Mutex<ClusterMembership>,
    members: watch::Sender<Arc<ClusterMembers>>,
    peers: Mutex<BTreeMap<SmolStr, Arc<RemoteNode>>>,
    /// Asks for an early renewal. The *registry* is a database table with one row for each running
    /// node. In a *renewal*, a node rewrites its own row and reads the other rows.
    renewal_wanted: Notify,
    next_epoch: AtomicU64,
    has_left: AtomicBool,
    on_start: Mutex<Option<StartCallback>>,
    this: Weak<Self>,
}

/// A callback that runs when the cluster is started.
pub(crate) type StartCallback = Box<dyn FnOnce(Arc<ClusterNodes>) + Send>;

/// Dependencies of [`ClusterNodes`].
pub struct ClusterNodesParts {
    pub me: NodeKey,
    /// The `[cluster]` section of the configuration.
    pub config: ClusterConfig,
    pub limits: Limits,
    pub environment: Environment,
    pub metrics: ClusterMetrics,
    /// The transport for nodes without a direct connection.
    pub fallback: Option<Arc<dyn FallbackTransport>>,
}

impl ClusterNodes {
    pub(crate) async fn new(
        parts: ClusterNodesParts,
        on_start: StartCallback,
    ) -> Result<Arc<Self>, muster_platform::error::RunError> {
        let ClusterNodesParts {
            me,
            config,
            limits,
            environment,
            metrics,
            fallback,
        } = parts;

        let timing = LivenessTimeouts {
            heartbeat_ms: config.heartbeat_ms,
            suspect_after_ms: config.suspect_after_ms,
            down_after_ms: config.down_after_ms,
        };
        let membership = ClusterMembership::new(me.clone(), timing, limits.cluster_peers_max);
        let members = watch::Sender::new(Arc::new(membership.members()));
        let bounds = SessionLimits {
            outbox_bytes_max: limits.cluster_outbox_bytes_max,
            window_bytes_max: limits.cluster_window_bytes_max,
            message_bytes_max: limits.cluster_message_bytes_max,
        };

        let nodes = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            cluster: config.name.as_str().into(),
            connections: ActiveConnections::default(),
            gossiped_addresses: GossipedAddresses::new(limits.cluster_peers_max),
            address: config.advertised_address().map(SmolStr::from),
            direct_transport: OnceLock::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            failed: CancellationToken::new(),
            link_supervisor: OnceLock::new(),
            receiver: OnceLock::new(),
            membership: Mutex::new(membership),
            peers: Mutex::default(),
            renewal_wanted: Notify::new(),
            next_epoch: AtomicU64::new(1),
            has_left: AtomicBool::new(false),
            on_start: Mutex::new(Some(on_start)),
            me,
            config,
            limits,
            environment,
            metrics,
            bounds,
            fallback,
            members,
        });

        let supervisor = LinkSupervisor {
            nodes: nodes.clone(),
        };
        let (supervisor, supervisor_handle) = Actor::spawn(None, supervisor, ()).await?;
        // The cell is still empty, so this cannot fail.
        let _ = nodes.link_supervisor.set(supervisor);

        let failed = nodes.failed.clone();
        muster_platform::spawn(async move {
            let _ = supervisor_handle.await;
            failed.cancel();
        });
        Ok(nodes)
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.environment.monotonic_ms()
    }

    /// Returns the monotonic time in microseconds. The result is never 0, because 0 in a frame
    /// header means "no timestamp".
    pub(crate) fn now_us(&self) -> u64 {
        self.environment.monotonic_us() + 1
    }

    /// Returns a new session epoch, which is higher than all earlier epochs of this process.
    pub(crate) fn next_epoch(&self) -> u64 {
        self.next_epoch.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns whether this node has stopped accepting new work in order to shut down.
    pub(crate) fn is_draining(&self) -> bool {
        self.membership.lock().is_draining()
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.membership.lock().is_cut_off()
    }

    pub(crate) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    pub(crate) fn raise(&self, event: ClusterEvent) {
        if let Some(receiver) = self.receiver.get() {
            receiver.receive(event);
        }
    }

    pub(crate) fn record_liveness(
        &self,
        report: &LivenessReport,
        now_ms: u64,
    ) -> Result<Vec<MembershipChange>, AdmissionError> {
        self.update_membership(|membership| membership.record_frame(report, now_ms))
    }

    pub(crate) fn tick(&self, name: &str, now_ms: u64) -> Option<MembershipChange> {
        self.update_membership(|membership| membership.tick(name, now_ms))
    }

    /// Records that a TCP connection to the node was refused, which suggests that its process has
    /// exited.
    pub(crate) fn record_connection_refused(&self, name: &str) {
        self.update_membership(|membership| membership.record_refused_connection(name));
    }

    /// Returns this node's report of which other nodes it can reach. Heartbeats carry the report.
    pub(crate) fn sightings(&self) -> Option<Vec<Sighting>> {
        self.membership.lock().sightings(self.now_ms())
    }

    /// Returns the number of this node's last renewal in the registry. Heartbeats carry the number.
    pub(crate) fn stored_renewal(&self) -> Option<u64> {
        self.membership.lock().stored_renewal()
    }

    /// Records how many configured addresses have never responded. Without a registry, the count
    /// decides whether this node is isolated (cut off from the rest of the cluster).
    pub(crate) fn set_unanswered(&self, addresses: usize) {
        self.update_membership(|membership| membership.set_unresponsive_addresses(addresses));
    }

    /// Applies a change to the membership, and publishes the new member list. Publishing under the
    /// lock keeps the lists in order.
    fn update_membership<T>(&self, change: impl FnOnce(&mut ClusterMembership) -> T) -> T {
        let mut membership = self.membership.lock();
        let result = change(&mut membership);
        if !membership.take_changed() {
            return result;
        }

        let members = membership.members();
        self.members.send_if_modified(|published| {
            let is_new = **published != members;
            log_partition(published, &members);
            if is_new {
                *published = Arc::new(members);
            }
            is_new
        });
        result
    }

    /// Counts and logs a frame that the membership rejected.
    pub(crate) fn record_rejected_frame(&self, key: &NodeKey, refusal: &AdmissionError) {
        static UNREGISTERED: FailureLog = FailureLog::new("admitting other nodes");
        match refusal {
            // The first frames of every new node arrive before its row has been read.
            AdmissionError::RegistrationUnknown => {}
            // A frame that took another route can arrive after the node's goodbye.
            AdmissionError::Departed { .. } => {}
            AdmissionError::Unregistered { .. } => {
                self.metrics.refused("database");
                UNREGISTERED.record_failure(refusal);
            }
            _ => self.metrics.refused("membership"),
        }
        tracing::debug!(peer = %key, %refusal, "ignored a frame");
    }

    /// Returns the state of a remote node, and starts its link actor if needed.
    fn get_or_start_peer(self: &Arc<Self>, name: &SmolStr) -> Arc<RemoteNode> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(name) {
            return peer.clone();
        }
        let peer = RemoteNode::new(name.clone());
        self.spawn_link_actor(&peer);
        peers.insert(name.clone(), peer.clone());
        peer
    }

    pub(crate) fn spawn_link_actor(self: &Arc<Self>, peer: &Arc<RemoteNode>) {
        let Some(supervisor) = self.link_supervisor.get() else {
            return;
        };
        let link = LinkActor {
            peer: peer.clone(),
            nodes: self.clone(),
        };
        match ActorRuntime::spawn_linked_instant(None, link, (), supervisor.get_cell()) {
            Ok((actor, _)) => *peer.actor.lock() = Some(actor),
            Err(error) => {
                tracing::error!(peer = %peer.name, %error, "cannot start a link to another node")
            }
        }
    }

    fn send_encoded(&self, to: &NodeKey, message: Bytes) -> bool {
        let was_queued = self
            .find_peer(&to.name)
            .is_some_and(|peer| peer.send(self, to, message));
        if was_queued {
            self.metrics.sent.inc();
        }
        was_queued
    }

    pub(crate) fn all_peers(&self) -> Vec<Arc<RemoteNode>> {
        self.peers.lock().values().cloned().collect()
    }

    /// Returns the key of the node's current process, if the node is considered up.
    pub(crate) fn live_process(&self, name: &str) -> Option<NodeKey> {
        let membership = self.membership.lock();
        membership
            .peers()
            .find(|record| record.is_up() && record.key.name == name)
            .map(|record| record.key.clone())
    }

    pub(crate) fn peer_records(&self) -> Vec<PeerRecord> {
        self.membership.lock().peers().cloned().collect()
    }

    pub(crate) fn find_peer(&self, name: &str) -> Option<Arc<RemoteNode>> {
        self.peers.lock().get(name).cloned()
    }

    /// Checks a frame's sender and recipient, and passes it to its link.
    fn route_frame(self: &Arc<Self>, connection: Option<&Arc<NodeConnection>>, bytes: &Bytes) {
        let frame = match NodeFrame::decode(bytes) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::debug!(%error, "ignored a frame");
                return self.metrics.refused("malformed");
            }
        };
        let header = &frame.header;
        if header.cluster != self.cluster {
            return self.metrics.refused("cluster");
        }
        if header.version < PROTOCOL_VERSION_MIN {
            return self.metrics.refused("version");
        }

        if header.to.as_ref().is_some_and(|to| *to != self.me) {
            // The frame is addressed to an earlier process of this node.
            return self.metrics.refused("address");
        }

        if let Some(connection) = connection
            && connection.peer != header.from
        {
            tracing::warn!(peer = %connection.peer, "another node sent a message with the wrong sender name; closing the connection");
            connection.close_request.cancel();
            return self.metrics.refused("sender");
        }

        if let Err(refusal) = self.admits(&header.from) {
            return self.record_rejected_frame(&header.from, &refusal);
        }

        self.record_gossiped_addresses(header);
        let peer = self.get_or_start_peer(&header.from.name);
        if header.address.is_some() {
            peer.address.lock().clone_from(&header.address);
        }

        let pending_max =
            PENDING_WINDOWS_MAX * (self.bounds.window_bytes_max + self.bounds.message_bytes_max);
        let exceeds_limit = peer.pending_bytes() + bytes.len() > pending_max;
        match connection {
            Some(connection) if exceeds_limit => {
                tracing::warn!(peer = %connection.peer, "another node sent more unacknowledged data than is allowed; disconnecting");
                connection.close_request.cancel();
                self.metrics.refused("flood");
            }
            None if exceeds_limit => self.metrics.refused("pending"),
            Some(connection) => {
                peer.receive_frame(ArrivalTransport::Direct(connection.id), frame, bytes.len())
            }
            None => peer.receive_frame(ArrivalTransport::Fallback, frame, bytes.len()),
        }
    }

    /// Drives the periodic work of all links.
    pub(crate) async fn run_ticks(self: Arc<Self>) {
        let mut timer = tokio::time::interval(TICK);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut announce_at_ms = 0;
        while self.stop.run_until_cancelled(timer.tick()).await.is_some() {
            let now_ms = self.now_ms();
            self.update_membership(|membership| membership.update_reachability(now_ms));
            self.update_standing();
            let recent_ms = now_ms.saturating_sub(self.config.heartbeat_ms);
            for peer in &self.all_peers() {
                if !peer.can_skip_tick(now_ms, recent_ms) {
                    peer.notify_link(LinkMessage::Tick);
                }
            }

            if self.now_ms() >= announce_at_ms {
                announce_at_ms = self.now_ms() + self.config.heartbeat_ms;
                self.announce();
                self.report_redis_reachability();
                self.metrics.observe(&self.status());
            }
        }
    }

    /// If Redis is this node's only transport, tells the membership whether Redis is reachable.
    /// During a Redis outage, such a node cannot find out whether other nodes exist. The outage is
    /// therefore reported as one unresponsive peer address. As a result, a node without live peers
    /// considers itself cut off from the cluster.
    fn report_redis_reachability(&self) {
        if self.config.transport == TransportChoice::Redis {
            let is_up = self
                .fallback
                .as_ref()
                .is_some_and(|fallback| fallback.connection_number().is_some());
            self.set_unanswered(usize::from(!is_up));
        }
    }

    pub(crate) fn header(&self, to: Option<NodeKey>) -> NodeFrameHeader {
        let membership = self.membership.lock();
        let cannot_work = membership.standing() != Standing::Working;
        let draining = membership.is_draining();
        drop(membership);

        NodeFrameHeader {
            version: PROTOCOL_VERSION,
            cluster: self.cluster.clone(),
            from: self.me.clone(),
            to,
            epoch: 0,
            peer_epoch: 0,
            number: 0,
            ack: 0,
            draining,
            cannot_work,
            renewal: None,
            goodbye: self.has_left(),
            sent_us: 0,
            echo_us: 0,
            echo_delay_us: 0,
            address: None,
            peer_addresses: Vec::new(),
            sightings: None,
            receiving_connection: 0,
        }
    }

    /// Tells the other nodes of a change in this node's state at once: with a heartbeat to each
    /// peer, and with a broadcast over Redis.
    fn send_heartbeats(&self) {
        for peer in self.all_peers() {
            peer.notify_link(LinkMessage::SendHeartbeat);
        }
        self.announce();
    }

    /// Removes a peer if its node is no longer known and nothing is pending. The peer's link actor
    /// calls this, and stops if the result is `true`.
    pub(crate) fn remove_peer_if_unused(&self, peer: &RemoteNode) -> bool {
        let mut peers = self.peers.lock();
        let is_in_use = peer.pending_bytes() > 0
            || peer.state.lock().direct.is_some()
            || self.connections.current(&peer.name).is_some()
            || self
                .membership
                .lock()
                .peers()
                .any(|record| record.key.name == peer.name);
        if !is_in_use {
            peers.remove(&peer.name);
        }
        !is_in_use
    }

    /// Counts this process's actors that accept messages from other nodes. The only such actor
    /// should be the relay, which receives all frames.
    #[must_use]
    pub fn remotable_actors() -> usize {
        ractor::registry::get_all_pids()
            .iter()
            .filter(|cell| cell.get_id().is_local() && cell.supports_remoting())
            .count()
    }

    /// Resolves when the cluster transport has failed permanently.
    pub async fn failed(&self) {
        self.failed.cancelled().await;
    }

    /// Waits until each peer has acknowledged the messages that were sent to it.
    async fn flush(&self) {
        for peer in self.all_peers() {
            while peer.backlog() > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Sends goodbye frames and closes all links. The process cannot use the cluster afterwards.
    pub async fn close(&self) {
        // A peer ignores any message that arrives with or after the goodbye. The last messages must
        // not be lost, because they hand this node's work over to other nodes. So wait until the
        // peers have acknowledged all messages, and only then say goodbye.
        let flush_timeout = Duration::from_millis(self.config.suspect_after_ms);
        let _ = tokio::time::timeout(flush_timeout, self.flush()).await;

        self.has_left.store(true, Ordering::Relaxed);
        self.stop.cancel();
        self.send_heartbeats();

        // Peers disconnect when they receive the goodbye.
        let all_disconnected = async {
            while !self.connections.is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = tokio::time::timeout(GOODBYE_TIMEOUT, all_disconnected).await;
        self.connections.close_all();
        if let Some(fallback) = &self.fallback {
            fallback.close().await;
        }
        if let Some(transport) = self.direct_transport.get() {
            transport.stop().await;
        }

        self.tasks.close();
        let _ = tokio::time::timeout(GOODBYE_TIMEOUT, self.tasks.wait()).await;
    }
}

impl FrameReceiver for Arc<ClusterNodes> {
    fn receive(&self, frame: Bytes) {
        self.route_frame(None, &frame);
    }

    fn on_node_absent(&self, node: &NodeKey) {
        let now_ms = self.now_ms();
        self.update_membership(|membership| membership.record_unreachable(node, now_ms));
    }
}

impl ConnectionListener for Arc<ClusterNodes> {
    fn on_opened(&self, connection: &Arc<NodeConnection>) {
        tracing::info!(peer = %connection.peer, "linked");
        self.get_or_start_peer(&connection.peer.name)
            .notify_link(LinkMessage::Opened(connection.clone()));
    }

    fn on_closed(&self, connection: &Arc<NodeConnection>) {
        tracing::info!(peer = %connection.peer, "a link has ended");
        self.connections.remove(connection);
        if let Some(peer) = self.find_peer(&connection.peer.name) {
            peer.notify_link(LinkMessage::Closed(connection.id));
        }
    }

    fn on_failed(&self) {
        tracing::error!("the cluster transport has stopped");
        self.failed.cancel();
    }

    fn on_frame(&self, connection: &Arc<NodeConnection>, frame: Bytes) {
        self.route_frame(Some(connection), &frame);
    }
}
