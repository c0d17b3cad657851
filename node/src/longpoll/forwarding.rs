//! Forwards a long-poll request to the node that holds the request's session. This is needed
//! because a round-robin load balancer may send each request of a session to a different node.
//! Forwarding costs one extra hop between nodes. The session token and the credential are checked
//! by the node that holds the session.
//!
//! The session token contains the node's name. The name is looked up among the cluster's members,
//! so a forged token cannot direct a request to an arbitrary address. If the node is gone, the
//! client gets status 410 and a new session, in which it rejoins its topics and resumes its
//! streams. A client that keeps getting 410 is throttled to one response a second.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_actors::ports::cluster::ForwardedPollHandler;
use muster_protocol::agents::account::SecretHash;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::NodeMessage;
use muster_protocol::cluster::polls::{
    ForwardedPoll, ForwardedRequest, ForwardedResponse, LongpollRequest, PollPeerMessage,
};
use muster_protocol::wire::phoenix::longpoll::{LongpollStatus, LongpollToken, PostBodyFormat};
use muster_protocol::wire::topic::Mount;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;

use super::LongPollSessions;

/// Largest forwarded body. A larger one would delay other traffic on the link.
pub const BODY_BYTES_MAX: usize = 1_024 * 1_024;
/// Bytes per permit for forwarded bodies.
const BYTES_PER_PERMIT: usize = 1_024;
/// Bound on the total size of forwarded bodies in flight.
const BODIES_BYTES_MAX: usize = 4 * BODY_BYTES_MAX;

/// Forwarded requests in flight, in both directions.
pub struct ForwardedRequests {
    next_number: AtomicU64,
    /// Requests that this node has forwarded, by request number, with the target node and the reply
    /// channel.
    outgoing: Mutex<HashMap<u64, (NodeKey, oneshot::Sender<ForwardedResponse>)>>,
    /// Polls that this node is handling for other nodes, by sending node and request number.
    incoming_polls: Mutex<HashMap<(NodeKey, u64), AbortHandle>>,
    body_permits: Semaphore,
}

impl Default for ForwardedRequests {
    fn default() -> Self {
        Self {
            next_number: AtomicU64::new(1),
            outgoing: Mutex::default(),
            incoming_polls: Mutex::default(),
            body_permits: Semaphore::new(BODIES_BYTES_MAX / BYTES_PER_PERMIT),
        }
    }
}

/// Represents a request that another node is handling for this node. If the guard is dropped before
/// the reply arrives, it tells the other node to cancel the request. For example, that happens when
/// the client disconnects.
struct ForwardedRequestGuard<'a> {
    polls: &'a LongPollSessions,
    node: &'a NodeKey,
    number: u64,
}

impl Drop for ForwardedRequestGuard<'_> {
    fn drop(&mut self) {
        let was_pending = self
            .polls
            .forwarded
            .outgoing
            .lock()
            .remove(&self.number)
            .is_some();
        if was_pending {
            let given_up = NodeMessage::Poll(ForwardedPoll {
                number: self.number,
                message: PollPeerMessage::Cancel,
            });
            let _ = self.polls.core.cluster.send(self.node, given_up);
        }
    }
}

/// Returns the other node that holds the token's session. Returns `None` if the token names this
/// node, or a node that is down.
fn session_node(polls: &LongPollSessions, token: &LongpollToken) -> Option<NodeKey> {
    let name = token
        .node()
        .filter(|name| **name != polls.core.cluster.me().name)?;
    let members = polls.core.cluster.members();
    let members = members.borrow();
    let member = members
        .nodes
        .iter()
        .find(|member| member.key.name == *name && !member.suspect)?;
    Some(member.key.clone())
}

/// Forwards a request to the session's node. `None` if the node or session is gone, or on timeout.
pub async fn forward(
    polls: &LongPollSessions,
    token: &LongpollToken,
    mount: Mount,
    credential_hash: Option<SecretHash>,
    request: LongpollRequest,
) -> Option<ForwardedResponse> {
    let node = session_node(polls, token)?;
    let forwarded = &polls.forwarded;
    let _body_permit = match &request {
        LongpollRequest::Poll => None,
        LongpollRequest::Post { body, .. } => {
            let permits = u32::try_from(body.len().div_ceil(BYTES_PER_PERMIT)).unwrap_or(u32::MAX);
            Some(forwarded.body_permits.acquire_many(permits).await.ok()?)
        }
    };

    let number = forwarded.next_number.fetch_add(1, Ordering::Relaxed);
    let (reply, response) = oneshot::channel();
    forwarded
        .outgoing
        .lock()
        .insert(number, (node.clone(), reply));
    let guard = ForwardedRequestGuard {
        polls,
        node: &node,
        number,
    };

    let forwarded_request = ForwardedRequest {
        token: token.reveal(),
        mount: mount.path().into(),
        credential_hash: credential_hash.map(|credential_hash| *credential_hash.as_bytes()),
        request,
    };

    let message = NodeMessage::Poll(ForwardedPoll {
        number,
        message: PollPeerMessage::Request(forwarded_request),
    });
    if !polls.core.cluster.send(&node, message) {
        return None;
    }

    // Two poll windows are long enough. Within one window, the other node either replies or is
    // detected as down.
    let timeout = Duration::from_millis(2 * polls.core.limits.longpoll_window_ms);
    let response = tokio::time::timeout(timeout, response).await;
    drop(guard);
    response
        .ok()?
        .ok()
        .filter(|response| *response != ForwardedResponse::Gone)
}

/// Receives requests and replies from other nodes.
struct ForwardingListener(Weak<LongPollSessions>);

/// Registers the listener for forwarded requests and replies.
pub fn listen(polls: &Arc<LongPollSessions>) {
    let _ = polls
        .core
        .polls
        .set(Arc::new(ForwardingListener(Arc::downgrade(polls))));
}

impl ForwardedPollHandler for ForwardingListener {
    fn receive(&self, node: NodeKey, ForwardedPoll { number, message }: ForwardedPoll) {
        let Some(polls) = self.0.upgrade() else {
            return;
        };

        let forwarded = &polls.forwarded;
        match message {
            PollPeerMessage::Response(response) => {
                let pending = forwarded.outgoing.lock().remove(&number);
                if let Some((target_node, reply)) = pending
                    && target_node == node
                {
                    // Sending fails only if the client has disconnected.
                    let _ = reply.send(response);
                }
            }
            PollPeerMessage::Cancel => {
                if let Some(incoming) = forwarded.incoming_polls.lock().remove(&(node, number)) {
                    incoming.abort();
                }
            }
            PollPeerMessage::Request(forwarded_request) => {
                let is_poll = forwarded_request.request == LongpollRequest::Poll;
                let key = (node.clone(), number);
                let mut incoming = forwarded.incoming_polls.lock();
                let serving = polls.clone();
                let task = polls.handlers.spawn(async move {
                    let response = handle_forwarded(&serving, forwarded_request).await;
                    serving
                        .forwarded
                        .incoming_polls
                        .lock()
                        .remove(&(node.clone(), number));

                    let response = NodeMessage::Poll(ForwardedPoll {
                        number,
                        message: PollPeerMessage::Response(response),
                    });
                    let _ = serving.core.cluster.send(&node, response);
                });

                // Only polls can be cancelled: a POST completes even if its client disconnects.
                if is_poll {
                    incoming.insert(key, task.abort_handle());
                }
            }
        }
    }

    fn handle_lost_messages(&self, node: &NodeKey) {
        let Some(polls) = self.0.upgrade() else {
            return;
        };

        let forwarded = &polls.forwarded;
        // Dropping the reply senders wakes the waiting requests.
        forwarded
            .outgoing
            .lock()
            .retain(|_, (target_node, _)| target_node != node);
        forwarded
            .incoming_polls
            .lock()
            .retain(|(source_node, _), task| {
                let is_other_node = source_node != node;
                if !is_other_node {
                    task.abort();
                }
                is_other_node
            });
    }
}

/// Handles a request that another node has forwarded.
async fn handle_forwarded(
    longpolls: &LongPollSessions,
    forwarded_request: ForwardedRequest,
) -> ForwardedResponse {
    let mount = Mount::ALL
        .iter()
        .copied()
        .find(|mount| mount.path() == forwarded_request.mount);
    let credential_hash = forwarded_request
        .credential_hash
        .map(SecretHash::from_bytes);
    let Some((token, mount)) = LongpollToken::parse(&forwarded_request.token).zip(mount) else {
        return ForwardedResponse::Gone;
    };
    let Some(session) = longpolls.find(&token, mount, credential_hash) else {
        return ForwardedResponse::Gone;
    };

    match forwarded_request.request {
        LongpollRequest::Poll => session
            .poll(&token)
            .await
            .map_or(ForwardedResponse::Gone, ForwardedResponse::Body),
        LongpollRequest::Post { lines, body } => {
            let Some(_lock) = session.lock_posts().await else {
                return ForwardedResponse::Status(LongpollStatus::NotAccepted as u16);
            };
            let format = if lines {
                PostBodyFormat::Lines
            } else {
                PostBodyFormat::SingleMessage
            };
            ForwardedResponse::Status(session.post(format, &body).await as u16)
        }
    }
}
