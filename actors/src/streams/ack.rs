//! Acknowledgements of a stream's chunks. The producer of a chunk always gets a reply. If a
//! [`ChunkAck`] is dropped before it has replied, for example because the stream crashed, it sends
//! an error.

use std::sync::Arc;

use muster_platform::reply::{ReplyTo, Requester};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::NodeMessage;
use muster_protocol::cluster::stream::{
    StreamMessage, StreamPeerMessage, StreamResponse, WireRefusal,
};
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::ReplyStatus;
use tokio::sync::oneshot;

use crate::egress::SubscriberHandle;
use crate::ports::cluster::Cluster;

/// The recipient of an acknowledgement.
enum AckRecipient {
    /// A REST or MCP request.
    Request(oneshot::Sender<Result<u64, Refusal>>),
    /// A client that pushed the chunk on a socket. This is a variant and not a boxed callback, to
    /// avoid an allocation for each chunk.
    Push {
        subscriber: Arc<SubscriberHandle>,
        reference: Ref,
    },
    /// Another node, which forwarded the chunk as its request `number`.
    Peer { peer: StreamPeer, number: u64 },
}

/// The address for sending messages about one stream to another node.
#[derive(Clone)]
pub(super) struct StreamPeer {
    pub cluster: Arc<dyn Cluster>,
    pub node: NodeKey,
    pub task: TaskId,
    /// A node that does not own the stream subscribes to it at the node that does. This number
    /// identifies that subscription. Each new subscription gets a new number, and messages with an
    /// older number are ignored.
    pub subscription: u64,
}

/// Sends a message about a task's stream to another node. Returns whether the message was queued.
pub(super) fn send_to_peer(
    cluster: &dyn Cluster,
    node: &NodeKey,
    task: TaskId,
    number: u64,
    message: StreamPeerMessage,
) -> bool {
    let message = StreamMessage {
        task,
        follow_attempt: number,
        message,
    };
    cluster.send(node, NodeMessage::Stream(message))
}

impl StreamPeer {
    fn send(&self, message: StreamPeerMessage) -> bool {
        let cluster = self.cluster.as_ref();
        send_to_peer(cluster, &self.node, self.task, self.subscription, message)
    }

    fn is_same(&self, other: &Self) -> bool {
        self.task == other.task
            && self.subscription == other.subscription
            && self.node == other.node
    }
}

/// The pending reply to the producer of a chunk.
pub struct ChunkAck {
    reply: ReplyTo<AckRecipient>,
    /// When the chunk arrived, in monotonic milliseconds.
    pub received_at_ms: u64,
}

impl ChunkAck {
    /// Creates an acknowledgement for a REST or MCP request. The receiver yields the chunk's
    /// sequence number, or the error.
    #[must_use]
    pub fn for_request(received_at_ms: u64) -> (Self, oneshot::Receiver<Result<u64, Refusal>>) {
        let (sender, receiver) = oneshot::channel();
        (
            Self {
                reply: ReplyTo::to(AckRecipient::Request(sender)),
                received_at_ms,
            },
            receiver,
        )
    }

    #[must_use]
    pub fn for_push(
        subscriber: Arc<SubscriberHandle>,
        reference: Ref,
        received_at_ms: u64,
    ) -> Self {
        Self {
            reply: ReplyTo::to(AckRecipient::Push {
                subscriber,
                reference,
            }),
            received_at_ms,
        }
    }

    /// Creates an acknowledgement for a chunk that another node forwarded as its request `number`.
    pub(super) fn for_peer(peer: StreamPeer, number: u64, received_at_ms: u64) -> Self {
        Self {
            reply: ReplyTo::to(AckRecipient::Peer { peer, number }),
            received_at_ms,
        }
    }

    /// Whether another node waits for this acknowledgement.
    pub(super) fn is_for_peer(&self) -> bool {
        matches!(self.reply.requester(), Some(AckRecipient::Peer { .. }))
    }

    /// Rejects the chunk because this node no longer owns the stream. If another node forwarded the
    /// chunk, no reply is sent, because that node resends the chunk to the new owner by itself.
    pub(super) fn reject_as_former_owner(self, refusal: &Refusal) {
        if self.is_for_peer() {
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

impl Requester for AckRecipient {
    type Value = u64;
    type Error = Refusal;

    fn receive(self, result: Result<u64, Refusal>) {
        match self {
            AckRecipient::Request(sender) => {
                // Sending fails if the request was cancelled. If the client retries, the
                // idempotency key prevents a duplicate chunk.
                let _ = sender.send(result);
            }
            AckRecipient::Push {
                subscriber,
                reference,
            } => {
                match result {
                    Ok(seq) => {
                        subscriber.reply_soon_with(&reference, ReplyStatus::Ok, &seq_response(seq))
                    }
                    Err(refusal) => {
                        subscriber.reply_soon(&reference, ReplyStatus::Error, &refusal.response())
                    }
                };
            }
            AckRecipient::Peer { peer, number } => {
                let result_for_peer = match result {
                    Ok(seq) => StreamResponse::Seq(seq),
                    Err(refusal) => StreamResponse::Refused(WireRefusal::from(&refusal)),
                };
                // A failure can be ignored. If the other node is still alive, it resends the chunk.
                let _ = peer.send(StreamPeerMessage::Responses(vec![(
                    number,
                    result_for_peer,
                )]));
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
    peer: Option<StreamPeer>,
    results: Vec<(u64, StreamResponse)>,
}

/// Maximum acknowledgements per message.
const ACKS_PER_MESSAGE_MAX: usize = 64;

impl AckBatch {
    pub fn ok(&mut self, ack: ChunkAck, seq: u64) {
        if let Some(AckRecipient::Peer { peer, number }) = ack.reply.requester() {
            // Start a new message if this acknowledgement is for another recipient, or if the
            // current message is full.
            if !self
                .peer
                .as_ref()
                .is_some_and(|current| current.is_same(peer))
                || self.results.len() == ACKS_PER_MESSAGE_MAX
            {
                self.flush();
                self.peer = Some(peer.clone());
            }
            self.results.push((*number, StreamResponse::Seq(seq)));
            return ack.reply.cancel();
        }

        ack.reply.send(Ok(seq));
    }

    fn flush(&mut self) {
        if let Some(peer) = self.peer.take() {
            let _ = peer.send(StreamPeerMessage::Responses(std::mem::take(
                &mut self.results,
            )));
        }
    }
}

impl Drop for AckBatch {
    fn drop(&mut self) {
        self.flush();
    }
}
