//! Acknowledgements of a stream's chunks. The producer of a chunk always gets a reply. If an
//! [`Ack`] is dropped without one, for example because the stream crashed, it sends an error.

use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::cluster::stream::{Answer, StreamMessage, StreamPeerMessage, WireRefusal};
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::Status;
use tokio::sync::oneshot;

use crate::egress::Outlet;
use crate::ports::cluster::Cluster;
use crate::runtime::reply::{ReplyTo, Requester};

/// The recipient of an acknowledgement.
enum To {
    /// A REST or MCP request.
    Request(oneshot::Sender<Result<u64, Refusal>>),
    /// A client that pushed the chunk on a socket. A callback would be more general, but would cost
    /// an allocation for each chunk.
    Push { outlet: Arc<Outlet>, reference: Ref },
    /// Another node, which forwarded the chunk as its request `number`.
    Peer { peer: Peer, number: u64 },
}

/// Addresses the messages about one stream to another node.
#[derive(Clone)]
pub(super) struct Peer {
    pub cluster: Arc<dyn Cluster>,
    pub node: NodeKey,
    pub task: TaskId,
    /// The number of the subscription between the following node and the stream's owner node.
    /// Messages with an older number are ignored.
    pub follow: u64,
}

impl Peer {
    pub fn tell(&self, content: StreamPeerMessage) -> bool {
        let message = StreamMessage {
            task: self.task,
            follow: self.follow,
            what: content,
        };
        self.cluster.send(&self.node, Message::Stream(message))
    }

    fn is(&self, other: &Self) -> bool {
        self.task == other.task && self.follow == other.follow && self.node == other.node
    }
}

/// The pending reply to the producer of a chunk.
pub struct Ack {
    reply: ReplyTo<To>,
    /// When the chunk arrived, in monotonic milliseconds.
    pub received_at_ms: u64,
}

impl Ack {
    /// Creates an acknowledgement for a REST or MCP request. The receiver yields the chunk's
    /// sequence number, or the error.
    #[must_use]
    pub fn request(received_at_ms: u64) -> (Self, oneshot::Receiver<Result<u64, Refusal>>) {
        let (sender, receiver) = oneshot::channel();
        (
            Self {
                reply: ReplyTo::to(To::Request(sender)),
                received_at_ms,
            },
            receiver,
        )
    }

    #[must_use]
    pub fn push(subscriber: Arc<Outlet>, reference: Ref, received_at_ms: u64) -> Self {
        Self {
            reply: ReplyTo::to(To::Push {
                outlet: subscriber,
                reference,
            }),
            received_at_ms,
        }
    }

    /// Creates an acknowledgement for a chunk that another node forwarded as its request `number`.
    pub(super) fn peer(peer: Peer, number: u64, received_at_ms: u64) -> Self {
        Self {
            reply: ReplyTo::to(To::Peer { peer, number }),
            received_at_ms,
        }
    }

    /// Whether another node waits for this acknowledgement.
    pub(super) fn is_of_peer(&self) -> bool {
        matches!(self.reply.requester(), Some(To::Peer { .. }))
    }

    /// Rejects the chunk because this node no longer owns the stream. A node that forwarded the
    /// chunk gets no reply, because it resends the chunk to the new owner by itself.
    pub(super) fn not_owner(self, refusal: &Refusal) {
        if self.is_of_peer() {
            return self.reply.cancel();
        }
        self.refuse(refusal);
    }

    /// Acknowledges the chunk with its seq.
    pub fn ok(self, seq: u64) {
        AckBatch::default().ok(self, seq);
    }

    pub fn refuse(self, refusal: &Refusal) {
        self.reply.send(Err(refusal.clone()));
    }
}

impl Requester for To {
    type Value = u64;
    type Error = Refusal;

    fn receive(self, result: Result<u64, Refusal>) {
        match self {
            To::Request(sender) => {
                // The request may have been cancelled; a retry finds the chunk by its idempotency
                // key.
                let _ = sender.send(result);
            }
            To::Push {
                outlet: subscriber,
                reference,
            } => {
                match result {
                    Ok(seq) => {
                        subscriber.reply_soon_with(&reference, Status::Ok, &seq_response(seq))
                    }
                    Err(refusal) => {
                        subscriber.reply_soon(&reference, Status::Error, &refusal.response())
                    }
                };
            }
            To::Peer { peer, number } => {
                let result_for_peer = match result {
                    Ok(seq) => Answer::Seq(seq),
                    Err(refusal) => Answer::Refused(WireRefusal::from(&refusal)),
                };
                // An unreachable peer resends the chunk if it is still alive.
                let _ = peer.tell(StreamPeerMessage::Answers(vec![(number, result_for_peer)]));
            }
        }
    }
}

fn seq_response(seq: u64) -> Vec<u8> {
    [
        br#"{"seq":"#,
        itoa::Buffer::new().format(seq).as_bytes(),
        b"}",
    ]
    .concat()
}

/// Batches a stream's acknowledgements to another node into one message. Flushes on drop.
#[derive(Default)]
pub struct AckBatch {
    peer: Option<Peer>,
    answers: Vec<(u64, Answer)>,
}

/// Maximum acknowledgements per message.
const ANSWERS_MAX: usize = 64;

impl AckBatch {
    pub fn ok(&mut self, ack: Ack, seq: u64) {
        if let Some(To::Peer { peer, number }) = ack.reply.requester() {
            if !self.peer.as_ref().is_some_and(|current| current.is(peer))
                || self.answers.len() == ANSWERS_MAX
            {
                self.tell();
                self.peer = Some(peer.clone());
            }
            self.answers.push((*number, Answer::Seq(seq)));
            return ack.reply.cancel();
        }

        ack.reply.send(Ok(seq));
    }

    fn tell(&mut self) {
        if let Some(peer) = self.peer.take() {
            let _ = peer.tell(StreamPeerMessage::Answers(std::mem::take(
                &mut self.answers,
            )));
        }
    }
}

impl Drop for AckBatch {
    fn drop(&mut self) {
        self.tell();
    }
}
