//! Sends requests about realtime channels to all other nodes, and collects their replies. The
//! requests flush presence, count or close connections, save read positions, and reload an app.
//!
//! Requests and replies are ordinary pubsub messages, so they arrive after the sender's earlier
//! presence updates. A node that does not reply in time is skipped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_platform::group_commit;
use muster_platform::group_commit::{BatchCommitter, BatchLimits, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_store::types::SubscriptionKey;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::context::Context;
use crate::presence::Presence;
use crate::pubsub::{Subscription, TopicListener};
use crate::runtime::node_replies::NodeReplies;

/// The topic for requests to all nodes.
const ALL_NODES_TOPIC: &str = "v1-nodes";
pub(super) const REQUEST_EVENT: &str = "ask";
pub(super) const REPLY_EVENT: &str = "answer";
/// The event that carries a channel message to a group member on the receiving node.
pub(super) const GROUP_MESSAGE_EVENT: &str = "give";
/// How long a node may take to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the topic for the replies and group messages that are addressed to one node.
pub(super) fn node_topic(node: &str) -> SmolStr {
    smol_str::format_smolstr!("v1-node:{node}")
}

/// A request together with its sender.
///
/// This type and the next two use `serde(rename)` to keep their original names on the wire. Those
/// names must not change, because nodes of different releases exchange these messages.
#[derive(Deserialize, Serialize)]
pub(super) struct NodeRequestEnvelope {
    #[serde(rename = "number")]
    request_id: u64,
    from: SmolStr,
    #[serde(rename = "what")]
    pub body: NodeRequest,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) enum NodeRequest {
    /// Reply once all earlier presence updates have been delivered.
    #[serde(rename = "Told")]
    FlushPresence,
    /// Close a peer's connections, and reply with how many were closed. The field is the peer's
    /// topic, which names the app and the peer.
    #[serde(rename = "Remove")]
    DisconnectPeer(SmolStr),
    /// Write the app's usage to the store, and reply with its number of connections.
    #[serde(rename = "Count")]
    CountConnections(AppId),
    /// Reload the app.
    #[serde(rename = "Changed")]
    AppChanged(AppId),
    /// Record that the app has an open question.
    #[serde(rename = "Asked")]
    QuestionOpened(AppId),
    /// Reply with the number of connections that receive this channel through a pattern.
    CountPatterns(AppId, SmolStr),
    /// Ping the peer's connections that have this subscription. If a connection does not answer,
    /// save its read position. Once those positions are stored, reply with the tag of the process
    /// (see `checkpoints`).
    SaveSilentConnections(AppId, SmolStr, SubscriptionKey),
}

#[derive(Deserialize, Serialize)]
pub(super) struct NodeReply {
    #[serde(rename = "number")]
    request_id: u64,
    value: usize,
}

pub(super) struct NodeRequester {
    context: Arc<Context>,
    next_request_id: AtomicU64,
    replies: NodeReplies<usize>,
    subscriptions: Mutex<Vec<Subscription>>,
}

impl NodeRequester {
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            next_request_id: AtomicU64::new(0),
            replies: NodeReplies::new(),
            subscriptions: Mutex::default(),
        }
    }

    /// Subscribes to requests and replies from other nodes.
    pub async fn listen(&self, listener: Arc<dyn TopicListener>) {
        for topic in [
            ALL_NODES_TOPIC,
            &node_topic(&self.context.cluster.me().name),
        ] {
            let subscription = self.context.pubsub.listen(topic, 1, listener.clone()).await;
            self.subscriptions.lock().push(subscription);
        }
    }

    /// Sends a request to the other nodes and returns the sum of their replies.
    pub async fn request(&self, body: NodeRequest) -> usize {
        self.collect_replies(body).await.into_iter().sum()
    }

    /// Sends a request to the other nodes and returns the replies that arrive in time.
    pub async fn collect_replies(&self, body: NodeRequest) -> Vec<usize> {
        let Context {
            cluster, pubsub, ..
        } = &*self.context;

        let request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);

        let request = Json::from_value(&NodeRequestEnvelope {
            request_id,
            from: cluster.me().name.as_str().into(),
            body,
        });
        let send = || {
            let recipients =
                pubsub.publish_to_other_nodes(ALL_NODES_TOPIC, REQUEST_EVENT, &request);
            // Do not wait for replies from nodes that are suspected to be down.
            let suspects = cluster
                .members()
                .borrow()
                .nodes
                .iter()
                .filter(|member| member.suspect)
                .count();
            recipients.saturating_sub(suspects)
        };

        self.replies.collect(request_id, REPLY_TIMEOUT, send).await
    }

    pub fn handle_reply(&self, reply: &NodeReply) {
        self.replies.add(reply.request_id, reply.value);
    }

    pub fn reply(&self, request: &NodeRequestEnvelope, value: usize) {
        let reply = Json::from_value(&NodeReply {
            request_id: request.request_id,
            value,
        });
        self.context
            .pubsub
            .publish_to_other_nodes(&node_topic(&request.from), REPLY_EVENT, &reply);
    }
}

/// Lets callers wait until their presence updates have been delivered on all nodes. Concurrent
/// callers share one round trip.
pub(super) struct PresenceBarrier(WriteQueue<Reply<()>>);

impl PresenceBarrier {
    pub fn new(presence: Arc<Presence>, nodes: &Arc<NodeRequester>) -> Self {
        Self(group_commit::start(
            PresenceFlusher(presence, nodes.clone()),
            BatchLimits::UNLIMITED,
            &nodes.context.metrics.crashes,
        ))
    }

    /// Waits until earlier presence updates have been delivered on all nodes.
    pub async fn wait(&self) {
        let (reply, flushed) = Reply::channel();
        self.0.submit(WriteWeight::row(0), reply).await;
        let _ = flushed.await;
    }
}

struct PresenceFlusher(Arc<Presence>, Arc<NodeRequester>);

impl BatchCommitter for PresenceFlusher {
    const NAME: &'static str = "presence_barrier";
    type Write = Reply<()>;

    async fn commit(&self, waiters: Vec<Reply<()>>) {
        let Self(presence, nodes) = self;
        let flush_local = || {
            let (reply, delivered) = Reply::<()>::channel();
            presence.when_flushed(Box::new(|| reply.send(Ok(()))));
            delivered
        };

        let _ = flush_local().await;
        nodes.request(NodeRequest::FlushPresence).await;
        if !nodes.context.cluster.is_alone() {
            // If this node has just started to watch a channel, the other nodes send their presence
            // entries for it just before their replies. Flush a second time, so that local
            // subscribers receive those entries too.
            let _ = flush_local().await;
        }

        for reply in waiters {
            reply.send(Ok(()));
        }
    }
}
