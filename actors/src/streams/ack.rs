//! Chunk acknowledgements. A producer always gets a reply: an [`Ack`] that is dropped unanswered,
//! as when the stream crashes, sends an error.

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

/// Where the answer goes.
enum To {
    /// To a request over REST or MCP.
    Request(oneshot::Sender<Result<u64, Refusal>>),
    /// To a push over a channel. No callback, which would cost each chunk an allocation.
    Push { outlet: Arc<Outlet>, reference: Ref },
    /// To the node that forwarded the chunk.
    Peer { peer: Peer, number: u64 },
}

/// A follower node and the number of its follow attempt.
#[derive(Clone)]
pub(super) struct Peer {
    pub cluster: Arc<dyn Cluster>,
    pub node: NodeKey,
    pub task: TaskId,
    pub follow: u64,
}

impl Peer {
    pub fn tell(&self, what: StreamPeerMessage) -> bool {
        let message = StreamMessage {
            task: self.task,
            follow: self.follow,
            what,
        };
        self.cluster.send(&self.node, Message::Stream(message))
    }

    fn is(&self, other: &Self) -> bool {
        self.task == other.task && self.follow == other.follow && self.node == other.node
    }
}

/// The answer a producer waits for.
pub struct Ack {
    reply: ReplyTo<To>,
    /// When the chunk arrived, in monotonic milliseconds.
    pub received_at_ms: u64,
}

impl Ack {
    /// For a REST or MCP request. The receiver yields the seq or the rejection.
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
    pub fn push(outlet: Arc<Outlet>, reference: Ref, received_at_ms: u64) -> Self {
        Self {
            reply: ReplyTo::to(To::Push { outlet, reference }),
            received_at_ms,
        }
    }

    /// For a chunk that a peer forwarded as request `number`.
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

    /// Rejects the chunk because this node lost ownership. A peer gets no reply, since it resends
    /// to the new owner on its own.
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
                let _given_up = sender.send(result);
            }
            To::Push { outlet, reference } => {
                match result {
                    Ok(seq) => outlet.reply_soon_with(&reference, Status::Ok, &seq_response(seq)),
                    Err(refusal) => {
                        outlet.reply_soon(&reference, Status::Error, &refusal.response())
                    }
                };
            }
            To::Peer { peer, number } => {
                let answer = match result {
                    Ok(seq) => Answer::Seq(seq),
                    Err(refusal) => Answer::Refused(WireRefusal::from(&refusal)),
                };
                // An unreachable peer resends the chunk if it is still alive.
                let _gone = peer.tell(StreamPeerMessage::Answers(vec![(number, answer)]));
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
            if !self.peer.as_ref().is_some_and(|known| known.is(peer))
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
            let _gone = peer.tell(StreamPeerMessage::Answers(std::mem::take(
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
