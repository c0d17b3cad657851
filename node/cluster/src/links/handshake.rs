//! The handshake on a new connection. The two nodes identify themselves, check that they are
//! compatible and use the same database, and decide whether this connection becomes the active
//! connection between them.
//!
//! ```text
//! initiator                 acceptor
//!   magic, Hello  ────────►
//!                 ◄──────── magic, Hello or Refused
//!   Agreed or Refused ────►
//! ```
//!
//! The node whose name sorts first then decides which connection to use. It sends `Stand` to use
//! the new connection, or `Refused` to keep an existing connection. Before refusing, it sends `Ask`
//! to check that the other node still has the existing connection. The other node answers with
//! `Held`.
//!
//! Each message is a two-byte big-endian length, followed by MessagePack with field names. Messages
//! have a size limit, and the handshake as a whole has a timeout.
//!
//! A `NodeKey` identifies one process of a node, by the node's name and its *incarnation* (the
//! start time of the process). The fallback transport is Redis, which nodes use while they have no
//! direct connection.

use std::io;
use std::sync::Arc;

use muster_protocol::base::node_key::{NodeKey, is_valid_name};
use muster_protocol::cluster::frame::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use muster_protocol::cluster::membership::AdmissionError;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::nodes::ClusterNodes;
use crate::direct_transport::NodeConnection;
use crate::stream::BoxedStream;
use crate::tls;

/// The first bytes of a connection between nodes, so that other protocols are rejected immediately.
const MAGIC: [u8; 8] = *b"muster-l";
/// Maximum size of a handshake message.
const MESSAGE_BYTES_MAX: usize = 1_024;
/// A peer's rejection reason is truncated to this length.
const REASON_CHARS_MAX: usize = 300;

/// A handshake message. The names of the variants and fields are part of the wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum HandshakeMessage {
    Hello {
        version: u16,
        version_min: u16,
        cluster: SmolStr,
        node: SmolStr,
        incarnation: u64,
        connection: u64,
    },
    Refused {
        reason: String,
        /// Whether the reason is that the two nodes are already connected.
        #[serde(default)]
        is_linked: bool,
    },
    /// The initiator accepts the acceptor's `Hello`.
    Agreed,
    /// The new connection becomes the active connection.
    Stand,
    /// Asks whether the other node still has the connection with this id.
    Ask { connection: u64 },
    /// The reply to `Ask`.
    Held { held: bool },
}

/// The reason why a handshake did not produce an active connection.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer does not speak this protocol.
    #[error("the peer sent a malformed handshake")]
    Malformed,
    /// This node rejected the other node.
    #[error("{0}")]
    Refused(String),
    /// The other node rejected this node.
    #[error("refused by the other node: {0}")]
    RefusedByPeer(String),
    /// The address belongs to this process.
    #[error("the address belongs to this node itself, not to another node")]
    OwnAddress,
    /// There is already an active connection to that node.
    #[error("already connected to {0}")]
    AlreadyConnected(NodeKey),
}

/// Runs the handshake. The returned connection is already registered in
/// [`ClusterNodes::connections`] as the active connection to its node.
pub async fn run_handshake(
    nodes: &ClusterNodes,
    io: &mut BoxedStream,
    certificate: Option<&CertificateDer<'_>>,
    is_initiator: bool,
) -> Result<Arc<NodeConnection>, HandshakeError> {
    let (key, id) = if is_initiator {
        // Make the id odd. Even ids are reserved for the fallback transport.
        let id = u64::from_be_bytes(nodes.environment.random()) | 1;
        exchange_hellos_as_initiator(nodes, io, certificate, id).await?
    } else {
        exchange_hellos_as_acceptor(nodes, io, certificate).await?
    };
    let connection = NodeConnection::new(id, key.clone());
    let candidate = nodes.connections.add_candidate(&connection);
    if nodes.me.name < key.name {
        choose_connection(nodes, io, &connection).await?;
    } else {
        await_connection_choice(nodes, io, &connection).await?;
    }

    candidate.confirm();
    Ok(connection)
}

async fn exchange_hellos_as_initiator(
    nodes: &ClusterNodes,
    io: &mut BoxedStream,
    certificate: Option<&CertificateDer<'_>>,
    id: u64,
) -> Result<(NodeKey, u64), HandshakeError> {
    io.write_all(&MAGIC).await?;
    write_message(io, &hello(nodes, id)).await?;
    read_magic(io).await?;
    let peer_hello = read_message(io).await?;
    match validate_hello(nodes, &peer_hello, certificate).await {
        Ok((key, connection)) if connection == id => {
            write_message(io, &HandshakeMessage::Agreed).await?;
            Ok((key, id))
        }
        Ok(_) => Err(HandshakeError::Malformed),
        Err(failure) => Err(refuse(io, failure).await),
    }
}

async fn exchange_hellos_as_acceptor(
    nodes: &ClusterNodes,
    io: &mut BoxedStream,
    certificate: Option<&CertificateDer<'_>>,
) -> Result<(NodeKey, u64), HandshakeError> {
    read_magic(io).await?;
    let peer_hello = read_message(io).await?;
    io.write_all(&MAGIC).await?;
    let (key, id) = match validate_hello(nodes, &peer_hello, certificate).await {
        // Even ids are reserved for the fallback transport.
        Ok((_, id)) if id.is_multiple_of(2) => return Err(HandshakeError::Malformed),
        Ok(identity) => identity,
        Err(HandshakeError::OwnAddress) => {
            // The reply lets the initiator also detect that it has connected to itself.
            write_message(io, &hello(nodes, 0)).await?;
            return Err(HandshakeError::OwnAddress);
        }
        Err(failure) => return Err(refuse(io, failure).await),
    };

    write_message(io, &hello(nodes, id)).await?;
    match read_message(io).await? {
        HandshakeMessage::Agreed => Ok((key, id)),
        HandshakeMessage::Refused { reason, .. } => Err(refused_by_peer(&reason)),
        _ => Err(HandshakeError::Malformed),
    }
}

/// Decides whether the new connection becomes the active connection. This runs on the node whose
/// name sorts first.
async fn choose_connection(
    nodes: &ClusterNodes,
    io: &mut BoxedStream,
    connection: &Arc<NodeConnection>,
) -> Result<(), HandshakeError> {
    let connections = &nodes.connections;
    if let Err(current) = connections.try_activate(connection) {
        if current.peer == connection.peer && !current.close_request.is_cancelled() {
            let request = HandshakeMessage::Ask {
                connection: current.id,
            };
            write_message(io, &request).await?;

            match read_message(io).await? {
                HandshakeMessage::Held { held: true } => {
                    return Err(refuse_duplicate(io, &connection.peer).await);
                }
                HandshakeMessage::Held { held: false } => {}
                _ => return Err(HandshakeError::Malformed),
            }
        }

        if !connections.replace(connection).await {
            return Err(refuse_duplicate(io, &connection.peer).await);
        }
    }

    write_message(io, &HandshakeMessage::Stand).await
}

async fn await_connection_choice(
    nodes: &ClusterNodes,
    io: &mut BoxedStream,
    connection: &Arc<NodeConnection>,
) -> Result<(), HandshakeError> {
    loop {
        match read_message(io).await? {
            HandshakeMessage::Ask { connection: id } => {
                let held = nodes.connections.contains(&connection.peer.name, id);
                write_message(io, &HandshakeMessage::Held { held }).await?;
            }
            HandshakeMessage::Stand if nodes.connections.replace(connection).await => return Ok(()),
            HandshakeMessage::Stand
            | HandshakeMessage::Refused {
                is_linked: true, ..
            } => {
                return Err(HandshakeError::AlreadyConnected(connection.peer.clone()));
            }
            HandshakeMessage::Refused { reason, .. } => return Err(refused_by_peer(&reason)),
            _ => return Err(HandshakeError::Malformed),
        }
    }
}

fn hello(nodes: &ClusterNodes, connection: u64) -> HandshakeMessage {
    HandshakeMessage::Hello {
        version: PROTOCOL_VERSION,
        version_min: PROTOCOL_VERSION_MIN,
        cluster: nodes.cluster.clone(),
        node: nodes.me.name.clone(),
        incarnation: nodes.me.incarnation,
        connection,
    }
}

/// Validates the peer's `Hello`, and returns the peer's identity and the connection id.
async fn validate_hello(
    nodes: &ClusterNodes,
    message: &HandshakeMessage,
    certificate: Option<&CertificateDer<'_>>,
) -> Result<(NodeKey, u64), HandshakeError> {
    if let HandshakeMessage::Refused { reason, .. } = message {
        return Err(refused_by_peer(reason));
    }
    let &HandshakeMessage::Hello {
        version,
        version_min,
        ref cluster,
        ref node,
        incarnation,
        connection,
    } = message
    else {
        return Err(HandshakeError::Malformed);
    };

    if !is_valid_name(cluster) || !is_valid_name(node) {
        return Err(HandshakeError::Malformed);
    }

    let key = NodeKey {
        name: node.clone(),
        incarnation,
    };
    if *cluster != nodes.cluster {
        let ours = &nodes.cluster;
        return Err(HandshakeError::Refused(format!(
            "{key} belongs to cluster {cluster}, but {} belongs to cluster {ours}. Check that both \
             nodes use the same `cluster.name`",
            nodes.me
        )));
    }

    if version < PROTOCOL_VERSION_MIN || version_min > PROTOCOL_VERSION {
        return Err(HandshakeError::Refused(format!(
            "{key} supports protocol versions {version_min} to {version}, but {} supports \
             {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION}. Upgrade one version at a time",
            nodes.me
        )));
    }

    if certificate.is_some_and(|certificate| !tls::is_valid_for_node(certificate, node)) {
        return Err(HandshakeError::Refused(format!(
            "{key} presented a certificate that was issued for another node. Create a certificate for \
             this node name, or one for all nodes, with `muster cluster cert`"
        )));
    }

    match nodes.wait_for_admission(&key).await {
        Ok(()) => Ok((key, connection)),
        Err(AdmissionError::Loopback) => Err(HandshakeError::OwnAddress),
        Err(refusal) => Err(HandshakeError::Refused(refusal.to_string())),
    }
}

/// If `failure` means that this node rejects the peer, sends the reason to the peer. Always returns
/// `failure` unchanged.
async fn refuse(io: &mut BoxedStream, failure: HandshakeError) -> HandshakeError {
    if let HandshakeError::Refused(reason) = &failure {
        let message = HandshakeMessage::Refused {
            reason: reason.clone(),
            is_linked: false,
        };
        // A failure to send is ignored, because the reason is also logged locally.
        let _ = write_message(io, &message).await;
    }

    failure
}

async fn refuse_duplicate(io: &mut BoxedStream, peer: &NodeKey) -> HandshakeError {
    let message = HandshakeMessage::Refused {
        reason: "the two nodes are already connected".to_owned(),
        is_linked: true,
    };
    let _ = write_message(io, &message).await;
    HandshakeError::AlreadyConnected(peer.clone())
}

fn refused_by_peer(reason: &str) -> HandshakeError {
    let printable = reason
        .chars()
        .filter(|char| !char.is_control())
        .take(REASON_CHARS_MAX)
        .collect();
    HandshakeError::RefusedByPeer(printable)
}

async fn write_message(
    io: &mut BoxedStream,
    message: &HandshakeMessage,
) -> Result<(), HandshakeError> {
    let bytes = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut buffer = length.to_be_bytes().to_vec();
    buffer.extend(bytes);

    io.write_all(&buffer).await?;
    io.flush().await?;
    Ok(())
}

async fn read_magic(io: &mut BoxedStream) -> Result<(), HandshakeError> {
    let mut magic = [0; MAGIC.len()];
    io.read_exact(&mut magic).await?;
    if magic == MAGIC {
        Ok(())
    } else {
        Err(HandshakeError::Malformed)
    }
}

/// Reads exactly one message. It must not read ahead, because the bytes after the handshake belong
/// to ractor_cluster.
async fn read_message(io: &mut BoxedStream) -> Result<HandshakeMessage, HandshakeError> {
    let length = usize::from(io.read_u16().await?);
    if length > MESSAGE_BYTES_MAX {
        return Err(HandshakeError::Malformed);
    }
    let mut bytes = vec![0; length];
    io.read_exact(&mut bytes).await?;
    rmp_serde::from_slice(&bytes).map_err(|_| HandshakeError::Malformed)
}
