//! Forwards a long-poll request over the cluster link to the node that has its session, so clients
//! work behind a round-robin load balancer at the cost of one hop. That node checks token and
//! credential itself.
//!
//! The token names the node. The name is looked up among the members, so a forged token cannot lead
//! to an address. If the node is gone, the answer is 410 with a new session, in which clients
//! rejoin and resume by seq. A client that keeps getting 410 is slowed to one answer a second.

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
    /// Requests of this node's clients, by request number.
    asked: Mutex<HashMap<u64, (NodeKey, oneshot::Sender<Answer>)>>,
    /// Polls of other nodes' clients.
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

/// A request pending on another node, which is notified if the client disconnects.
struct Waiting<'a> {
    polls: &'a LongPolls,
    node: &'a NodeKey,
    number: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let is_open = self
            .polls
            .across
            .asked
            .lock()
            .remove(&self.number)
            .is_some();
        if is_open {
            let given_up = Message::Poll(ForwardedPoll {
                number: self.number,
                what: PollPeerMessage::GivenUp,
            });
            let _gone = self.polls.core.cluster.send(self.node, given_up);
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
    shown: Option<SecretHash>,
    request: Request,
) -> Option<Answer> {
    let node = node_of(polls, token)?;
    let across = &polls.across;
    let _body = match &request {
        Request::Poll => None,
        Request::Post { body, .. } => {
            let units = u32::try_from(body.len().div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX);
            Some(across.bodies.acquire_many(units).await.ok()?)
        }
    };

    let number = across.numbers.fetch_add(1, Ordering::Relaxed);
    let (reply, answer) = oneshot::channel();
    across.asked.lock().insert(number, (node.clone(), reply));
    let waiting = Waiting {
        polls,
        node: &node,
        number,
    };

    let asked = ForwardedRequest {
        token: token.reveal(),
        mount: mount.path().into(),
        shown: shown.map(|shown| *shown.as_bytes()),
        request,
    };

    if !polls.core.cluster.send(
        &node,
        Message::Poll(ForwardedPoll {
            number,
            what: PollPeerMessage::Ask(asked),
        }),
    ) {
        return None;
    }

    // Within one window the node either answers or is detected as down.
    let timeout = Duration::from_millis(2 * polls.core.limits.longpoll_window_ms);
    let answer = tokio::time::timeout(timeout, answer).await;
    drop(waiting);
    answer.ok()?.ok().filter(|answer| *answer != Answer::Gone)
}

/// Receives requests and replies from other nodes.
struct ForwardingListener(Weak<LongPolls>);

/// Registers the listener for forwarded requests and replies.
pub fn listen(polls: &Arc<LongPolls>) {
    let _only_once = polls
        .core
        .polls
        .set(Arc::new(ForwardingListener(Arc::downgrade(polls))));
}

impl Polls for ForwardingListener {
    fn hear(&self, node: NodeKey, ForwardedPoll { number, what }: ForwardedPoll) {
        let Some(polls) = self.0.upgrade() else {
            return;
        };

        let across = &polls.across;
        match what {
            PollPeerMessage::Answer(answer) => {
                let asked = across.asked.lock().remove(&number);
                if let Some((_, reply)) = asked.filter(|(asked, _)| *asked == node) {
                    let _client_gone = reply.send(answer);
                }
            }
            PollPeerMessage::GivenUp => {
                if let Some(answering) = across.answering.lock().remove(&(node, number)) {
                    answering.abort();
                }
            }
            PollPeerMessage::Ask(asked) => {
                let is_poll = asked.request == Request::Poll;
                let key = (node.clone(), number);
                let mut answering = across.answering.lock();
                let serving = polls.clone();
                let task = polls.handlers.spawn(async move {
                    let answer = answer(&serving, asked).await;
                    serving
                        .across
                        .answering
                        .lock()
                        .remove(&(node.clone(), number));

                    let answer = Message::Poll(ForwardedPoll {
                        number,
                        what: PollPeerMessage::Answer(answer),
                    });
                    let _gone = serving.core.cluster.send(&node, answer);
                });

                // Only polls can be cancelled: a POST completes even if its client disconnects.
                if is_poll {
                    answering.insert(key, task.abort_handle());
                }
            }
        }
    }

    fn missed(&self, node: &NodeKey) {
        let Some(polls) = self.0.upgrade() else {
            return;
        };

        let across = &polls.across;
        // Dropping the reply senders wakes the waiting requests.
        across.asked.lock().retain(|_, (asked, _)| asked != node);
        across.answering.lock().retain(|(asking, _), answering| {
            let stays = asking != node;
            if !stays {
                answering.abort();
            }
            stays
        });
    }
}

/// Answers a request of another node's client.
async fn answer(longpolls: &LongPolls, asked: ForwardedRequest) -> Answer {
    let mount = Mount::ALL
        .iter()
        .copied()
        .find(|mount| mount.path() == asked.mount);
    let shown = asked.shown.map(SecretHash::from_bytes);
    let session = Token::presented(&asked.token)
        .zip(mount)
        .and_then(|(token, mount)| longpolls.find(&token, mount, shown));
    let Some(session) = session else {
        return Answer::Gone;
    };

    match asked.request {
        Request::Poll => session.poll().await.map_or(Answer::Gone, Answer::Body),
        Request::Post { lines, body } => {
            let Some(_lock) = session.lock_posts().await else {
                return Answer::Outcome(Status::NotTaken as u16);
            };
            let form = if lines {
                BodyForm::Lines
            } else {
                BodyForm::Whole
            };
            Answer::Outcome(session.post(form, &body).await as u16)
        }
    }
}
