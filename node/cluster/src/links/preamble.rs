//! The handshake on a new connection: two nodes identify themselves, check that they are
//! compatible, and decide whether this connection becomes their link.
//!
//! ```text
//! dials                     accepts
//!   magic · Hello  ───────►
//!                  ◄─────── magic · Hello, or Refused
//!   Agreed, or Refused ───►
//! then the node of the smaller name decides:
//!                            Stand: this is the link
//!                            Ask: do you still hold that one?  ◄─► Held
//!                            Refused: there is a link
//! ```
//!
//! Each message is a length (2 bytes, big endian) and MessagePack with field names. Messages have a
//! size limit, and the whole handshake has a timeout.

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

/// A handshake message.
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
        #[serde(default)]
        is_linked: bool,
    },
    Agreed,
    Stand,
    Ask {
        connection: u64,
    },
    Held {
        held: bool,
    },
}

/// Why a connection does not become the link.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Broken(#[from] io::Error),
    /// The peer does not speak this protocol.
    #[error("the peer sent a malformed handshake")]
    Malformed,
    #[error("{0}")]
    Refused(String),
    /// The other node refused.
    #[error("refused by the other node: {0}")]
    RefusedByPeer(String),
    /// The address is this process's own.
    #[error("the address belongs to this node itself, not to another node")]
    Oneself,
    /// A link to that node already exists.
    #[error("already connected to {0}")]
    Linked(NodeKey),
}

/// Runs the handshake. The returned connection is already registered as the link in
/// [`Nodes::slots`].
pub async fn agree(
    nodes: &Nodes,
    io: &mut Io,
    certificate: Option<&CertificateDer<'_>>,
    is_dialled: bool,
) -> Result<Arc<Connection>, Failure> {
    let (key, id) = if is_dialled {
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
    let theirs = hear(io).await?;
    match check(nodes, &theirs, certificate) {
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
    let theirs = hear(io).await?;
    io.write_all(&MAGIC).await?;
    let (key, id) = match check(nodes, &theirs, certificate) {
        // Even ids are reserved for the fallback transport.
        Ok((_, id)) if id.is_multiple_of(2) => return Err(Failure::Malformed),
        Ok(theirs) => theirs,
        Err(Failure::Oneself) => {
            // Reply anyway, so that the dialler detects the self-connection too.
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

/// The side of the node with the smaller name, which picks the link.
async fn decide(nodes: &Nodes, io: &mut Io, connection: &Arc<Connection>) -> Result<(), Failure> {
    let slots = &nodes.slots;
    if let Err(current) = slots.stand(connection) {
        if current.peer == connection.peer && !current.cut.is_cancelled() {
            say(
                io,
                &HandshakeMessage::Ask {
                    connection: current.id,
                },
            )
            .await?;

            match hear(io).await? {
                HandshakeMessage::Held { held: true } => {
                    return Err(refuse_linked(io, &connection.peer).await);
                }
                HandshakeMessage::Held { held: false } => {}
                _ => return Err(Failure::Malformed),
            }
        }

        if !slots.replace(connection).await {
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

/// Validates the peer's hello and returns its identity.
fn check(
    nodes: &Nodes,
    word: &HandshakeMessage,
    certificate: Option<&CertificateDer<'_>>,
) -> Result<(NodeKey, u64), Failure> {
    let (version, version_min, cluster, node, incarnation, connection) = match word {
        HandshakeMessage::Hello {
            version,
            version_min,
            cluster,
            node,
            incarnation,
            connection,
        } => (
            *version,
            *version_min,
            cluster,
            node,
            *incarnation,
            *connection,
        ),
        HandshakeMessage::Refused { reason, .. } => return Err(by_peer(reason)),
        _ => return Err(Failure::Malformed),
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
        // Best effort: the reason is also logged locally.
        let _told = say(
            io,
            &HandshakeMessage::Refused {
                reason: reason.clone(),
                is_linked: false,
            },
        )
        .await;
    }

    failure
}

async fn refuse_linked(io: &mut Io, peer: &NodeKey) -> Failure {
    let word = HandshakeMessage::Refused {
        reason: "the two nodes are already connected".to_owned(),
        is_linked: true,
    };
    let _told = say(io, &word).await;
    Failure::Linked(peer.clone())
}

fn by_peer(reason: &str) -> Failure {
    let shown = reason
        .chars()
        .filter(|char| !char.is_control())
        .take(REASON_CHARS_MAX)
        .collect();
    Failure::RefusedByPeer(shown)
}

async fn say(io: &mut Io, word: &HandshakeMessage) -> Result<(), Failure> {
    let bytes = rmp_serde::to_vec_named(word).map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut message = length.to_be_bytes().to_vec();
    message.extend(bytes);
    io.write_all(&message).await?;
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

/// Reads exactly one message: the bytes after it belong to ractor_cluster.
async fn hear(io: &mut Io) -> Result<HandshakeMessage, Failure> {
    let length = usize::from(io.read_u16().await?);
    if length > WORD_BYTES_MAX {
        return Err(Failure::Malformed);
    }
    let mut bytes = vec![0; length];
    io.read_exact(&mut bytes).await?;
    rmp_serde::from_slice(&bytes).map_err(|_| Failure::Malformed)
}
