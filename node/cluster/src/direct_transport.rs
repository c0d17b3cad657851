//! The adapter for the ractor_cluster crate, which carries frames over the direct connections
//! between nodes.
//!
//! A connection reaches this module only after Muster's own handshake has authenticated it (see
//! [`crate::links::connections`]). That handshake also ensures that two processes share only one
//! connection. So Muster does not rely on ractor_cluster to authenticate peers or to resolve
//! duplicate connections.
//!
//! The networking of ractor_cluster is disabled. The crate never opens a connection, and its
//! listener is bound to loopback. No client can get past that listener, because a client would need
//! a certificate from a CA whose key has been discarded.
//!
//! Each node has one *relay* actor, which receives all frames and is the only actor that other
//! nodes can reach. Every frame is prefixed with the id of its connection. The relay identifies the
//! sender by that connection, and not by the contents of the frame.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use muster_platform::error::RunError;
use muster_protocol::base::node_key::NodeKey;
use parking_lot::Mutex;
use ractor::message::{BoxedDowncastErr, SerializedMessage};
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, Message, SupervisionEvent};
use ractor_cluster::node::{NodeConnectionMode, NodeServerSessionInformation};
use ractor_cluster::{
    IncomingEncryptionMode, NodeEventSubscription, NodeServer, NodeServerMessage,
};
use tokio_util::sync::CancellationToken;

use super::stream::{AbortableStream, BoxedStream};
use super::tls;

/// The name of the ractor process group through which a node's relay is found.
const RELAY_GROUP: &str = "muster.cluster.relay";
/// Size of the connection id that precedes each frame.
const PREFIX_BYTES: usize = 8;

/// A direct connection to one process of another node.
pub struct NodeConnection {
    /// A random id. The side that opened the connection chooses it, and both sides know it.
    pub id: u64,
    pub peer: NodeKey,
    /// Cancelling this token closes the connection.
    pub close_request: CancellationToken,
    /// This token is cancelled once the connection is fully closed.
    pub closed: CancellationToken,
    relay: Mutex<Option<ActorRef<RelayFrame>>>,
}

impl NodeConnection {
    /// Creates a connection that is not open yet.
    pub fn new(id: u64, peer: NodeKey) -> Arc<Self> {
        Arc::new(Self {
            id,
            peer,
            close_request: CancellationToken::new(),
            closed: CancellationToken::new(),
            relay: Mutex::new(None),
        })
    }

    /// Whether frames can be sent.
    pub fn is_open(&self) -> bool {
        self.relay.lock().is_some()
    }

    /// Queues a frame. Returns `false` if the connection is not open. The queue has no size limit,
    /// so the caller must apply flow control.
    pub fn send(&self, frame: &Bytes) -> bool {
        let Some(relay) = self.relay.lock().clone() else {
            return false;
        };
        let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + frame.len());
        bytes.put_u64(self.id);
        bytes.put_slice(frame);
        !self.close_request.is_cancelled() && relay.cast(RelayFrame(bytes.into())).is_ok()
    }
}

/// Returns the name by which ractor_cluster knows a connection.
fn connection_label(id: u64) -> String {
    format!("{id:016x}")
}

fn parse_connection_label(label: &str) -> Option<u64> {
    u64::from_str_radix(label, 16).ok()
}

/// Receives connection events and incoming frames.
pub trait ConnectionListener: Send + Sync + 'static {
    /// Called when frames can be sent on the connection.
    fn on_opened(&self, connection: &Arc<NodeConnection>);
    fn on_closed(&self, connection: &Arc<NodeConnection>);
    /// Called if ractor_cluster has stopped, which is fatal for the node.
    fn on_failed(&self);
    /// Called for each received frame.
    fn on_frame(&self, connection: &Arc<NodeConnection>, frame: Bytes);
}

pub struct DirectTransport {
    server: ActorRef<NodeServerMessage>,
    connections: Arc<NodeConnections>,
    /// Cancelled by `stop`, after which the end of ractor_cluster is not a failure.
    stop_request: CancellationToken,
}

struct NodeConnections {
    by_id: Mutex<HashMap<u64, Arc<NodeConnection>>>,
    listener: Arc<dyn ConnectionListener>,
    me: NodeKey,
}

/// Returns the node's name in ractor_cluster. The name includes the incarnation (the start time of
/// the process), so that a restarted process counts as a new node.
fn node_name(key: &NodeKey) -> String {
    format!("{}.{}", key.name, key.incarnation)
}

impl DirectTransport {
    /// Starts ractor_cluster and the relay.
    pub async fn start(
        local_node: &NodeKey,
        cluster: &str,
        listener: Arc<dyn ConnectionListener>,
    ) -> Result<Self, RunError> {
        let name = node_name(local_node);
        let server = NodeServer::new(
            0,
            // The cookie need not be secret: connections are already authenticated.
            cluster.to_owned(),
            name.clone(),
            name,
            Some(IncomingEncryptionMode::Tls(tls::reject_all_acceptor()?)),
            Some(NodeConnectionMode::Isolated),
        )
        // No frame size limit is needed here. Only authenticated nodes send frames, and each sender
        // applies its own `limits.cluster_message_bytes_max`.
        .with_max_inbound_frame_size(u32::MAX.into())
        .with_listen_addr(IpAddr::V4(Ipv4Addr::LOCALHOST));

        let connections = Arc::new(NodeConnections {
            by_id: Mutex::new(HashMap::new()),
            listener,
            me: local_node.clone(),
        });
        let relay = RelayActor {
            connections: connections.clone(),
        };
        let (relay, relay_handle) = Actor::spawn(None, relay, ()).await?;

        ractor::pg::join(RELAY_GROUP.to_owned(), vec![relay.get_cell()]);
        let (server, server_handle) = Actor::spawn(None, server, ()).await?;
        let watched = connections.clone();
        let stop_request = CancellationToken::new();
        let expected_stop = stop_request.clone();
        muster_platform::spawn(async move {
            // Neither actor stops during normal operation.
            let _ = futures_util::future::select(relay_handle, server_handle).await;
            if !expected_stop.is_cancelled() {
                watched.listener.on_failed();
            }
        });

        let subscription = Box::new(SessionEventHandler(connections.clone()));
        server.cast(NodeServerMessage::SubscribeToEvents {
            id: "muster".to_owned(),
            subscription,
        })?;
        Ok(Self {
            server,
            connections,
            stop_request,
        })
    }

    /// Stops ractor_cluster. Left running, it would see the runtime cancel its listener when the
    /// process exits, and would restart the listener and log an error, over and over.
    pub async fn stop(&self) {
        self.stop_request.cancel();
        // This fails only if the actor has stopped already.
        let _ = self.server.kill_and_wait(None).await;
    }

    /// Starts using `io` as the byte stream of a connection. The listener's `on_opened` is called
    /// only if the connection becomes usable. When the connection ends, `on_closed` is always
    /// called, even if `on_opened` was not.
    pub fn open(&self, connection: &Arc<NodeConnection>, io: BoxedStream, was_accepted: bool) {
        self.connections
            .by_id
            .lock()
            .insert(connection.id, connection.clone());
        let stream = AbortableStream::new(
            io,
            connection_label(connection.id),
            connection.close_request.clone(),
        );
        let message = NodeServerMessage::ConnectionOpenedExternal {
            stream: Box::new(stream),
            is_server: was_accepted,
        };
        if self.server.cast(message).is_err() {
            self.connections.close(connection.id);
        }
    }
}

impl NodeConnections {
    fn open(&self, session: &NodeServerSessionInformation) {
        let Some(connection) =
            parse_connection_label(&session.peer_addr).and_then(|id| self.get(id))
        else {
            return;
        };

        let expected_name = node_name(&connection.peer);
        let claimed_name = session.peer_name.as_ref().map(|name| name.name.as_str());
        let relay = remote_relay(session.node_id);
        let is_expected =
            claimed_name.is_some_and(|name| name.split('@').next() == Some(expected_name.as_str()));
        match relay {
            Some(relay) if is_expected && connection.peer != self.me => {
                *connection.relay.lock() = Some(relay);
                self.listener.on_opened(&connection);
            }
            _ => {
                tracing::warn!(peer = %connection.peer, claimed = claimed_name, "closing the connection to another node, because that node identified itself with \
                 an unexpected name");
                connection.close_request.cancel();
            }
        }
    }

    fn get(&self, id: u64) -> Option<Arc<NodeConnection>> {
        self.by_id.lock().get(&id).cloned()
    }

    fn close(&self, id: u64) {
        let Some(connection) = self.by_id.lock().remove(&id) else {
            return;
        };
        connection.relay.lock().take();
        connection.close_request.cancel();
        connection.closed.cancel();
        self.listener.on_closed(&connection);
    }
}

/// Returns the relay of the node at the other end of a ractor_cluster session.
fn remote_relay(session: u64) -> Option<ActorRef<RelayFrame>> {
    let members = ractor::pg::get_members(&RELAY_GROUP.to_owned());
    let is_in_session =
        |id: ActorId| matches!(id, ActorId::Remote { node_id, .. } if node_id == session);
    members
        .into_iter()
        .find(|cell| is_in_session(cell.get_id()))
        .map(ActorRef::from)
}

struct SessionEventHandler(Arc<NodeConnections>);

impl NodeEventSubscription for SessionEventHandler {
    fn node_session_opened(&self, _session: NodeServerSessionInformation) {}

    fn node_session_disconnected(&self, session: NodeServerSessionInformation) {
        if let Some(id) = parse_connection_label(&session.peer_addr) {
            self.0.close(id);
        }
    }

    fn node_session_authenticated(&self, _session: NodeServerSessionInformation) {}

    fn node_session_ready(&self, session: NodeServerSessionInformation) {
        self.0.open(&session);
    }
}

/// A connection id followed by a frame.
pub struct RelayFrame(Bytes);

impl Message for RelayFrame {
    fn serializable() -> bool {
        true
    }

    fn serialize(self) -> Result<SerializedMessage, BoxedDowncastErr> {
        Ok(SerializedMessage::Cast {
            variant: String::new(),
            args: self.0.into(),
            metadata: None,
        })
    }

    /// Malformed input becomes an empty frame, so that a peer cannot crash the relay.
    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        Ok(match message {
            SerializedMessage::Cast { args, .. } => Self(args.into()),
            _ => Self(Bytes::new()),
        })
    }
}

struct RelayActor {
    connections: Arc<NodeConnections>,
}

impl Actor for RelayActor {
    type Msg = RelayFrame;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<RelayFrame>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<RelayFrame>,
        RelayFrame(mut bytes): RelayFrame,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        if bytes.len() > PREFIX_BYTES {
            let connection = self.connections.get(bytes.get_u64());
            if let Some(connection) = connection
                && !connection.close_request.is_cancelled()
            {
                self.connections.listener.on_frame(&connection, bytes);
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<RelayFrame>,
        _: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}
