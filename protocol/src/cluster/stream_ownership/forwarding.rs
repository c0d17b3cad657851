//! A follower forwards its clients' requests to the stream's owner, in order. If the owner changes,
//! the follower resends the requests that have no response yet. The parent module defines the
//! terms.
//!
//! Resending is safe, because every forwarded chunk has an idempotency key.

use std::collections::VecDeque;

use super::following::FollowerPhase;
use super::{ForwardedRequest, OwnershipEffect, Role, StreamOwnership};
use crate::base::error_code::ErrorCode;
use crate::cluster::stream::{StreamPeerMessage, StreamRequest, StreamResponse, WireNewChunk};
use crate::streams::witness::ChunkMark;

/// The maximum number of one stream's requests that wait for a response.
const REQUESTS_MAX: usize = 8_192;

/// The requests that have no response yet, oldest first.
pub(super) struct ForwardedRequests<R> {
    requests: VecDeque<ForwardedRequest<R>>,
    last_number: u64,
}

impl<R> Default for ForwardedRequests<R> {
    fn default() -> Self {
        Self {
            requests: VecDeque::new(),
            last_number: 0,
        }
    }
}

impl<R> ForwardedRequests<R> {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn take_all(&mut self) -> Vec<ForwardedRequest<R>> {
        std::mem::take(&mut self.requests).into()
    }

    fn push(&mut self, request: StreamRequest, recipient: R) {
        self.last_number += 1;
        self.requests.push_back(ForwardedRequest {
            number: self.last_number,
            request,
            recipient,
        });
    }

    fn remove(&mut self, number: u64) -> Option<ForwardedRequest<R>> {
        let index = self
            .requests
            .binary_search_by_key(&number, |forwarded| forwarded.number)
            .ok()?;
        self.requests.remove(index)
    }
}

impl<R> StreamOwnership<R> {
    pub(super) fn forward(&mut self, request: StreamRequest, recipient: R) {
        let code = match &mut self.role {
            Role::Follower(follower) if follower.requests.requests.len() < REQUESTS_MAX => {
                let index = follower.requests.requests.len();
                follower.requests.push(request, recipient);
                return self.send_requests_from(index);
            }
            Role::Follower(_) => ErrorCode::Overloaded,
            // An owner's caller performs its requests itself.
            Role::Owner(_) => ErrorCode::Internal,
        };
        self.effects
            .push_back(OwnershipEffect::Refuse { recipient, code });
    }

    pub(super) fn send_all_requests(&mut self) {
        self.send_requests_from(0);
    }

    /// Sends the requests from this index on, if an owner has confirmed the subscription.
    fn send_requests_from(&mut self, index: usize) {
        let Role::Follower(follower) = &self.role else {
            return;
        };
        let FollowerPhase::Subscribed(owner) = &follower.phase else {
            return;
        };

        for forwarded in follower.requests.requests.range(index..) {
            let message = StreamPeerMessage::Request {
                number: forwarded.number,
                request: forwarded.request.clone(),
            };
            self.effects.push_back(OwnershipEffect::Send {
                to: owner.clone(),
                number: follower.number,
                message,
            });
        }
    }

    pub(super) fn receive_responses(&mut self, responses: Vec<(u64, StreamResponse)>) {
        for (number, response) in responses {
            let Role::Follower(follower) = &mut self.role else {
                return;
            };
            let Some(forwarded) = follower.requests.remove(number) else {
                continue;
            };

            if let StreamResponse::Seq(seq) = response {
                self.witness_acknowledgement(&forwarded.request.chunk, seq);
            }
            self.effects.push_back(OwnershipEffect::Respond {
                recipient: forwarded.recipient,
                response,
            });
        }
    }

    /// Remembers an acknowledged chunk, so that this node can look for the chunk in the store after
    /// a failover. The owner may die in the failover, and then no other node may know of the chunk.
    fn witness_acknowledgement(&mut self, chunk: &WireNewChunk, seq: u64) {
        // A request without content is not stored, and is acknowledged with another chunk's seq.
        let is_stored = !chunk.is_flush() && (!chunk.content.is_empty() || chunk.part.is_some());
        if is_stored && self.setup.are_acks_durable {
            let attempt = chunk.claim.map_or(0, |claim| claim.attempt);
            self.heard_attempt = self.heard_attempt.max(attempt);
            self.hear_of(ChunkMark::with_key(seq, &chunk.key));
        }
    }

    /// Rejects all requests that have no response yet.
    pub(super) fn refuse_requests(&mut self, code: ErrorCode) {
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        for forwarded in follower.requests.take_all() {
            self.effects.push_back(OwnershipEffect::Refuse {
                recipient: forwarded.recipient,
                code,
            });
        }
    }
}
