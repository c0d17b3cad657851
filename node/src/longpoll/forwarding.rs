//! Forwards a long-poll request over the cluster link to the node that has its session. Clients
//! therefore work behind a round-robin load balancer, at the cost of one hop. The receiving node
//! checks the token and the credential itself.
//!
//! The session token contains the node's name. The name is looked up among the cluster's members,
//! so a forged token cannot direct a request to an arbitrary address. If the node is gone, the
//! client gets status 410 and a new session, in which it rejoins its topics and resumes its
//! streams. A client that keeps getting 410 is throttled to one response a second.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_actors::ports::cluster::Polls;
use muster_protocol::agents::account::SecretHash;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::cluster::polls::{
    Answer, ForwardedPoll, ForwardedRequest, PollPeerMessage, Request,
};
use muster_protocol::wire::phoenix::longpoll::{BodyForm, Status, Token};
use muster_protocol::wire::topic::Mount;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;

use super::LongPolls;

/// Largest forwarded body. A larger one would delay other traffic on the link.
pub const BODY_BYTES_MAX: usize = 1_024 * 1_024;
/// Bytes per permit for forwarded bodies.
const UNIT_BYTES: usize = 1_024;
/// Bound on the total size of forwarded bodies in flight.
const BODIES_BYTES_MAX: usize = 4 * BODY_BYTES_MAX;

/// Forwarded requests in flight, in both directions.
pub struct ForwardedRequests {
    numbers: AtomicU64,
    /// Requests that this node has forwarded, by request number, with the target node and the reply
    /// channel.
    asked: Mutex<HashMap<u64, (NodeKey, oneshot::Sender<Answer>)>>,
    /// Polls that this node is handling for other nodes, by sending node and request number.
    answering: Mutex<HashMap<(NodeKey, u64), AbortHandle>>,
    bodies: Semaphore,
}

impl Default for ForwardedRequests {
    fn default() -> Self {
        Self {
            numbers: AtomicU64::new(1),
            asked: Mutex::default(),
            answering: Mutex::default(),
            bodies: Semaphore::new(BODIES_BYTES_MAX / UNIT_BYTES),
        }
    }
}

/// Guards a request that is pending on another node. If it is dropped before the reply arrives, for
/// example because the client disconnected, it tells that node to cancel the request.
struct Waiting<'a> {
    polls: &'a LongPolls,
    node: &'a NodeKey,
    number: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let was_pending = self
            .polls
            .across
            .asked
            .lock()
            .remove(&self.number)
            .is_some();
        if was_pending {
            let given_up = Message::Poll(ForwardedPoll {
                number: self.number,
                what: PollPeerMessage::GivenUp,
            });
            let _ = self.polls.core.cluster.send(self.node, given_up);
        }
    }
}

/// The node that has a token's session, if it is remote and up.
fn node_of(polls: &LongPolls, token: &Token) -> Option<NodeKey> {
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
pub async fn ask(
    polls: &LongPolls,
    token: &Token,
    mount: Mount,
    credential_hash: Option<SecretHash>,
    request: Request,
) -> Option<Answer> {
    let node = node_of(polls, token)?;
    let forwarded = &polls.across;
    let _body_permit = match &request {
        Request::Poll => None,
        Request::Post { body, .. } => {
            let permits = u32::try_from(body.len().div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX);
            Some(forwarded.bodies.acquire_many(permits).await.ok()?)
        }
    };

    let number = forwarded.numbers.fetch_add(1, Ordering::Relaxed);
    let (reply, response) = oneshot::channel();
    forwarded.asked.lock().insert(number, (node.clone(), reply));
    let guard = Waiting {
        polls,
        node: &node,
        number,
    };

    let forwarded_request = ForwardedRequest {
        token: token.reveal(),
        mount: mount.path().into(),
        shown: credential_hash.map(|credential_hash| *credential_hash.as_bytes()),
        request,
    };

    let message = Message::Poll(ForwardedPoll {
        number,
        what: PollPeerMessage::Ask(forwarded_request),
    });
    if !polls.core.cluster.send(&node, message) {
        return None;
    }

    // Within one poll window, the node either replies or is detected as down.
    let timeout = Duration::from_millis(2 * polls.core.limits.longpoll_window_ms);
    let response = tokio::time::timeout(timeout, response).await;
    drop(guard);
    response
        .ok()?
        .ok()
        .filter(|response| *response != Answer::Gone)
}

/// Receives requests and replies from other nodes.
struct ForwardingListener(Weak<LongPolls>);

/// Registers the listener for forwarded requests and replies.
pub fn listen(polls: &Arc<LongPolls>) {
    let _ = polls
        .core
        .polls
        .set(Arc::new(ForwardingListener(Arc::downgrade(polls))));
}

impl Polls for ForwardingListener {
    fn hear(&self, node: NodeKey, ForwardedPoll { number, what }: ForwardedPoll) {
        let Some(polls) = self.0.upgrade() else {
            return;
        };

        let forwarded = &polls.across;
        match what {
            PollPeerMessage::Answer(response) => {
                let pending = forwarded.asked.lock().remove(&number);
                if let Some((target_node, reply)) = pending
                    && target_node == node
                {
                    // Sending fails only if the client has disconnected.
                    let _ = reply.send(response);
                }
            }
            PollPeerMessage::GivenUp => {
                if let Some(incoming) = forwarded.answering.lock().remove(&(node, number)) {
                    incoming.abort();
                }
            }
            PollPeerMessage::Ask(forwarded_request) => {
                let is_poll = forwarded_request.request == Request::Poll;
                let key = (node.clone(), number);
                let mut incoming = forwarded.answering.lock();
                let serving = polls.clone();
                let task = polls.handlers.spawn(async move {
                    let response = answer(&serving, forwarded_request).await;
                    serving
                        .across
                        .answering
                        .lock()
                        .remove(&(node.clone(), number));

                    let response = Message::Poll(ForwardedPoll {
                        number,
                        what: PollPeerMessage::Answer(response),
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

    fn missed(&self, node: &NodeKey) {
        let Some(polls) = self.0.upgrade() else {
            return;
        };

        let forwarded = &polls.across;
        // Dropping the reply senders wakes the waiting requests.
        forwarded
            .asked
            .lock()
            .retain(|_, (target_node, _)| target_node != node);
        forwarded.answering.lock().retain(|(source_node, _), task| {
            let is_other_node = source_node != node;
            if !is_other_node {
                task.abort();
            }
            is_other_node
        });
    }
}

/// Handles a request that another node has forwarded.
async fn answer(longpolls: &LongPolls, forwarded_request: ForwardedRequest) -> Answer {
    let mount = Mount::ALL
        .iter()
        .copied()
        .find(|mount| mount.path() == forwarded_request.mount);
    let credential_hash = forwarded_request.shown.map(SecretHash::from_bytes);
    let session = Token::presented(&forwarded_request.token)
        .zip(mount)
        .and_then(|(token, mount)| longpolls.find(&token, mount, credential_hash));
    let Some(session) = session else {
        return Answer::Gone;
    };

    match forwarded_request.request {
        Request::Poll => session.poll().await.map_or(Answer::Gone, Answer::Body),
        Request::Post { lines, body } => {
            let Some(_lock) = session.lock_posts().await else {
                return Answer::Outcome(Status::NotTaken as u16);
            };
            let format = if lines {
                BodyForm::Lines
            } else {
                BodyForm::Whole
            };
            Answer::Outcome(session.post(format, &body).await as u16)
        }
    }
}
