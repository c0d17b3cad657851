//! Forwards local requests, in order, to the node that owns a stream. If the owner changes, the
//! requests that have no reply yet are resent to the new owner.
//!
//! Resending is safe. Every forwarded chunk has an idempotency key, because this node adds one if
//! the client gave none. A resent request to end or reassign the task is marked as a retry.
//!
//! This code runs on a *follower*, a node that uses the stream without owning it. `Phase::Settled`
//! means that the owner has confirmed the follower's subscription. A task's *provider* is the agent
//! that runs it.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::cluster::stream::{
    StreamPeerMessage, StreamRequest, StreamResponse, WireNewChunk,
};
use muster_protocol::streams::chunk::NewChunk;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use tokio::sync::oneshot;

use super::following::Phase;
use super::{Role, State};
use crate::streams::INBOX_COMMANDS_MAX;
use crate::streams::ack::{AckBatch, ChunkAck, StreamPeer};
use crate::streams::command::StreamCommand;

/// A forwarded request that has no reply yet.
pub(super) struct Waiting {
    number: u64,
    request: StreamRequest,
    sent: bool,
    to: To,
}

/// The local recipient of the owner's reply.
pub(super) enum To {
    Ack(ChunkAck),
    Caller(oneshot::Sender<Result<Task, Refusal>>),
}

impl State {
    pub(super) fn forward_chunk(&mut self, by: AgentId, chunk: NewChunk, ack: ChunkAck) {
        let registry = self.registry.clone();
        // If the chunk has no idempotency key, generate one, so that resending the chunk cannot
        // duplicate it. The key starts with a control character, which clients' keys never contain,
        // so it cannot collide with them.
        let key = || {
            let me = registry.context.cluster.me();
            format!(
                "\u{1}{}/{:x}/{:x}",
                me.name,
                me.incarnation,
                registry.next_number()
            )
            .into()
        };

        let request = StreamRequest::Emit {
            by,
            chunk: WireNewChunk::new(chunk, key),
        };
        self.forward(request, To::Ack(ack));
    }

    pub(super) fn forward_finish(
        &mut self,
        ending: &TaskOutcome,
        by: Option<AgentId>,
        provider: Option<AgentId>,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    ) {
        self.forward(
            StreamRequest::finish(ending, by, provider),
            To::Caller(reply),
        );
    }

    pub(super) fn forward_reassign(
        &mut self,
        provider: AgentId,
        by: AgentId,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    ) {
        self.forward(StreamRequest::Reassign { provider, by }, To::Caller(reply));
    }

    fn forward(&mut self, request: StreamRequest, to: To) {
        let Role::Follower(following) = &mut self.role else {
            return;
        };
        if following.requests.len() >= INBOX_COMMANDS_MAX {
            to.refuse(&ErrorCode::Overloaded.into());
            return;
        }

        let number = following.next_number;
        following.next_number += 1;
        following.requests.push_back(Waiting {
            number,
            request,
            sent: false,
            to,
        });
        self.send_requests(false);
    }

    /// Sends the unsent requests to the owner, in order. If `resend_all` is set, also resends the
    /// requests that have no reply yet.
    pub(super) fn send_requests(&mut self, resend_all: bool) {
        let task = self.task.id;
        let cluster = self.registry.context.cluster.clone();
        let Role::Follower(following) = &mut self.role else {
            return;
        };
        let Phase::Settled(owner) = &following.phase else {
            return;
        };

        let peer = StreamPeer {
            cluster,
            node: owner.clone(),
            task,
            follow: following.follow,
        };

        let first = if resend_all {
            0
        } else {
            following
                .requests
                .iter()
                .rposition(|waiting| waiting.sent)
                .map_or(0, |last| last + 1)
        };

        for waiting in following.requests.range_mut(first..) {
            let again = std::mem::replace(&mut waiting.sent, true);
            let number = waiting.number;
            let request = waiting.request.clone();
            if !peer.send(StreamPeerMessage::Request {
                number,
                again,
                request,
            }) {
                // The connection to the owner is down. The requests are resent once it is restored.
                break;
            }
        }
    }

    /// Passes the owner's replies to the local callers that are waiting for them.
    pub(super) fn take_answers(&mut self, answers: Vec<(u64, StreamResponse)>) {
        let Role::Follower(following) = &mut self.role else {
            return;
        };

        let mut batch = AckBatch::default();
        for (number, answer) in answers {
            let Ok(index) = following
                .requests
                .binary_search_by_key(&number, |waiting| waiting.number)
            else {
                continue;
            };

            let Some(waiting) = following.requests.remove(index) else {
                continue;
            };

            match (answer, waiting.to) {
                (StreamResponse::Seq(seq), To::Ack(ack)) => batch.ok(ack, seq),
                (StreamResponse::Done, To::Caller(reply)) => {
                    self.registry.clone().reply_with_task(self.task.id, reply);
                }
                (StreamResponse::Refused(refusal), to) => to.refuse(&refusal.into()),
                (_, to) => to.refuse(&ErrorCode::Internal.into()),
            }
        }
    }
}

impl To {
    pub fn refuse(self, refusal: &Refusal) {
        match self {
            Self::Ack(ack) => ack.refuse(refusal),
            Self::Caller(reply) => {
                let _caller_gone = reply.send(Err(refusal.clone()));
            }
        }
    }
}

impl Waiting {
    pub fn refuse(self, refusal: &Refusal) {
        self.to.refuse(refusal);
    }

    /// Converts the request back to a local command, for when this node becomes the owner.
    pub fn into_command(self) -> Option<StreamCommand> {
        let again = self.sent;
        match (self.request, self.to) {
            (StreamRequest::Emit { by, chunk }, To::Ack(ack)) => Some(StreamCommand::Emit {
                by,
                chunk: chunk.into_chunk(),
                ack,
            }),
            (
                StreamRequest::Finish {
                    status,
                    document,
                    by,
                    provider,
                },
                To::Caller(reply),
            ) => Some(StreamCommand::Finish {
                ending: TaskOutcome { status, document },
                by,
                provider,
                again,
                reply,
            }),
            (StreamRequest::Reassign { provider, by }, To::Caller(reply)) => {
                Some(StreamCommand::Reassign {
                    provider,
                    by,
                    again,
                    reply,
                })
            }
            // This cannot happen. An `Emit` request always replies through `To::Ack`, and the other
            // requests through `To::Caller`.
            (_, to) => {
                to.refuse(&ErrorCode::Internal.into());
                None
            }
        }
    }
}
