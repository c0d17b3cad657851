//! The handshake on a new connection. The two nodes identify themselves, check that they are
//! compatible, and decide whether this connection becomes the active connection between them.
//!
//! ```text
//! initiator                 acceptor
//!   magic, Hello  ────────►
//!                 ◄──────── magic, Hello or Refused
//!   Agreed or Refused ────►
//! ```
//!
//! The node whose name sorts first then decides. It sends `Stand` to use the new connection, or
//! `Refused` to keep an existing connection. Before refusing, it sends `Ask` to check that the
//! other node still has the existing connection, and the other node replies with `Held`.
//!
//! Each message is a two-byte big-endian length, followed by MessagePack with field names. Messages
//! have a size limit, and the handshake as a whole has a timeout.

use std::io;
use std::sync::Arc;

use muster_protocol::base::node_key::{NodeKey, is_name};
use muster_protocol::cluster::frame::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
use muster_protocol::cluster::membership::Refusal;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::nodes::Nodes;
use crate::fabric::Connection;
use crate::stream::Io;
use crate::tls;

/// The first bytes of a connection between nodes, so that other protocols are rejected immediately.
const MAGIC: [u8; 8] = *b"muster-l";
/// Maximum size of a handshake message.
const WORD_BYTES_MAX: usize = 1_024;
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
pub enum Failure {
    #[error("{0}")]
    Broken(#[from] io::Error),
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
    Oneself,
    /// There is already an active connection to that node.
    #[error("already connected to {0}")]
    Linked(NodeKey),
}

/// Runs the handshake. The returned connection is already registered in [`Nodes::slots`] as the
/// active connection to its node.
pub async fn agree(
    nodes: &Nodes,
    io: &mut Io,
    certificate: Option<&CertificateDer<'_>>,
    is_initiator: bool,
) -> Result<Arc<Connection>, Failure> {
    let (key, id) = if is_initiator {
        // Direct connections have odd ids.
        let id = u64::from_be_bytes(nodes.environment.random()) | 1;
        greet(nodes, io, certificate, id).await?
    } else {
        be_greeted(nodes, io, certificate).await?
    };
    let connection = Connection::new(id, key.clone());
    let candidate = nodes.slots.consider(&connection);
    if nodes.me.name < key.name {
        decide(nodes, io, &connection).await?;
    } else {
        be_decided(nodes, io, &connection).await?;
    }

    candidate.agreed();
    Ok(connection)
}

async fn greet(
    nodes: &Nodes,
    io: &mut Io,
    certificate: Option<&CertificateDer<'_>>,
    id: u64,
) -> Result<(NodeKey, u64), Failure> {
    io.write_all(&MAGIC).await?;
    say(io, &hello(nodes, id)).await?;
    hear_magic(io).await?;
    let peer_hello = hear(io).await?;
    match check(nodes, &peer_hello, certificate) {
        Ok((key, connection)) if connection == id => {
            say(io, &HandshakeMessage::Agreed).await?;
            Ok((key, id))
        }
        Ok(_) => Err(Failure::Malformed),
        Err(failure) => Err(refuse(io, failure).await),
    }
}

async fn be_greeted(
    nodes: &Nodes,
    io: &mut Io,
    certificate: Option<&CertificateDer<'_>>,
) -> Result<(NodeKey, u64), Failure> {
    hear_magic(io).await?;
    let peer_hello = hear(io).await?;
    io.write_all(&MAGIC).await?;
    let (key, id) = match check(nodes, &peer_hello, certificate) {
        // Even ids are reserved for the fallback transport.
        Ok((_, id)) if id.is_multiple_of(2) => return Err(Failure::Malformed),
        Ok(identity) => identity,
        Err(Failure::Oneself) => {
            // The reply lets the initiator also detect that it has connected to itself.
            say(io, &hello(nodes, 0)).await?;
            return Err(Failure::Oneself);
        }
        Err(failure) => return Err(refuse(io, failure).await),
    };

    say(io, &hello(nodes, id)).await?;
    match hear(io).await? {
        HandshakeMessage::Agreed => Ok((key, id)),
        HandshakeMessage::Refused { reason, .. } => Err(by_peer(&reason)),
        _ => Err(Failure::Malformed),
    }
}

/// Decides whether the new connection becomes the active connection. This runs on the node whose
/// name sorts first.
async fn decide(nodes: &Nodes, io: &mut Io, connection: &Arc<Connection>) -> Result<(), Failure> {
    let connections = &nodes.slots;
    if let Err(current) = connections.stand(connection) {
        if current.peer == connection.peer && !current.cut.is_cancelled() {
            let request = HandshakeMessage::Ask {
                connection: current.id,
            };
            say(io, &request).await?;

            match hear(io).await? {
                HandshakeMessage::Held { held: true } => {
                    return Err(refuse_linked(io, &connection.peer).await);
                }
                HandshakeMessage::Held { held: false } => {}
                _ => return Err(Failure::Malformed),
            }
        }

        if !connections.replace(connection).await {
            return Err(refuse_linked(io, &connection.peer).await);
        }
    }

    say(io, &HandshakeMessage::Stand).await
}

async fn be_decided(
    nodes: &Nodes,
    io: &mut Io,
    connection: &Arc<Connection>,
) -> Result<(), Failure> {
    loop {
        match hear(io).await? {
            HandshakeMessage::Ask { connection: id } => {
                let held = nodes.slots.holds(&connection.peer.name, id);
                say(io, &HandshakeMessage::Held { held }).await?;
            }
            HandshakeMessage::Stand if nodes.slots.replace(connection).await => return Ok(()),
            HandshakeMessage::Stand
            | HandshakeMessage::Refused {
                is_linked: true, ..
            } => {
                return Err(Failure::Linked(connection.peer.clone()));
            }
            HandshakeMessage::Refused { reason, .. } => return Err(by_peer(&reason)),
            _ => return Err(Failure::Malformed),
        }
    }
}

fn hello(nodes: &Nodes, connection: u64) -> HandshakeMessage {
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
fn check(
    nodes: &Nodes,
    message: &HandshakeMessage,
    certificate: Option<&CertificateDer<'_>>,
) -> Result<(NodeKey, u64), Failure> {
    if let HandshakeMessage::Refused { reason, .. } = message {
        return Err(by_peer(reason));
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
        return Err(Failure::Malformed);
    };

    if !is_name(cluster) || !is_name(node) {
        return Err(Failure::Malformed);
    }

    let key = NodeKey {
        name: node.clone(),
        incarnation,
    };
    if *cluster != nodes.cluster {
        let ours = &nodes.cluster;
        return Err(Failure::Refused(format!(
            "{key} belongs to cluster {cluster}, but {} belongs to cluster {ours}. Check that both \
             nodes use the same `cluster.name`",
            nodes.me
        )));
    }

    if version < PROTOCOL_VERSION_MIN || version_min > PROTOCOL_VERSION {
        return Err(Failure::Refused(format!(
            "{key} supports protocol versions {version_min} to {version}, but {} supports \
             {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION}. Upgrade one version at a time",
            nodes.me
        )));
    }

    if certificate.is_some_and(|certificate| !tls::is_valid_for_node(certificate, node)) {
        return Err(Failure::Refused(format!(
            "{key} presented a certificate that was issued for another node. Create a certificate for \
             each node name with `muster cluster cert`"
        )));
    }

    match nodes.admits(&key) {
        Ok(()) => Ok((key, connection)),
        Err(Refusal::Oneself) => Err(Failure::Oneself),
        Err(refusal) => Err(Failure::Refused(refusal.to_string())),
    }
}

/// Sends the reason to the peer if this node is the one rejecting.
async fn refuse(io: &mut Io, failure: Failure) -> Failure {
    if let Failure::Refused(reason) = &failure {
        let message = HandshakeMessage::Refused {
            reason: reason.clone(),
            is_linked: false,
        };
        // A failure to send is ignored, because the reason is also logged locally.
        let _ = say(io, &message).await;
    }

    failure
}

async fn refuse_linked(io: &mut Io, peer: &NodeKey) -> Failure {
    let message = HandshakeMessage::Refused {
        reason: "the two nodes are already connected".to_owned(),
        is_linked: true,
    };
    let _ = say(io, &message).await;
    Failure::Linked(peer.clone())
}

fn by_peer(reason: &str) -> Failure {
    let printable = reason
        .chars()
        .filter(|char| !char.is_control())
        .take(REASON_CHARS_MAX)
        .collect();
    Failure::RefusedByPeer(printable)
}

async fn say(io: &mut Io, message: &HandshakeMessage) -> Result<(), Failure> {
    let bytes = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut buffer = length.to_be_bytes().to_vec();
    buffer.extend(bytes);

    io.write_all(&buffer).await?;
    io.flush().await?;
    Ok(())
}

async fn hear_magic(io: &mut Io) -> Result<(), Failure> {
    let mut magic = [0; MAGIC.len()];
    io.read_exact(&mut magic).await?;
    if magic == MAGIC {
        Ok(())
    } else {
        Err(Failure::Malformed)
    }
}

/// Reads exactly one message. It must not read ahead, because the bytes after the handshake belong
/// to ractor_cluster.
async fn hear(io: &mut Io) -> Result<HandshakeMessage, Failure> {
    let length = usize::from(io.read_u16().await?);
    if length > WORD_BYTES_MAX {
        return Err(Failure::Malformed);
    }
    let mut bytes = vec![0; length];
    io.read_exact(&mut bytes).await?;
    rmp_serde::from_slice(&bytes).map_err(|_| Failure::Malformed)
}
