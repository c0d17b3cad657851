//! Sends an admin query to every node, and merges the replies. The result leaves out any node that
//! does not reply in time, which [`detect_omitted_nodes`] reports.
//!
//! Requests and replies are ordinary pubsub messages. A node that is starting might not be
//! subscribed to the request's topic yet, so the sender waits only for the nodes that are.
//!
//! Each node replies with its *part* of the list. `LiveList::Pools` is the list of connected
//! workers. A node is `suspect` if it has missed heartbeats.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use muster_protocol::admin::live::{NodePage, RowKey};
use muster_protocol::admin::{ListFilter, LiveList};
use muster_protocol::base::ids::{AgentId, ConnectionId, UserId};
use muster_protocol::base::json::Json;
use muster_store::StoreResult;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tokio::sync::mpsc;

use super::Admin;
use crate::pubsub::{Subscription, TopicListener};

const ALL_NODES_TOPIC: &str = "admin-nodes";
const REQUEST: &str = "request";
const REPLY: &str = "reply";
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    static OMITS_NODES: Cell<bool>;
}

/// Runs `queries`, and also returns whether the live data that they read lacks a node's part. A
/// console page combines many queries, so this is simpler than a flag in the result of each.
pub async fn detect_omitted_nodes<T>(queries: impl Future<Output = T>) -> (T, bool) {
    let observed = async { (queries.await, OMITS_NODES.with(Cell::get)) };
    OMITS_NODES.scope(Cell::new(false), observed).await
}

#[derive(Serialize, Deserialize)]
pub(super) enum ClusterQuery {
    List {
        list: LiveList,
        filter: Box<ListFilter>,
        below: Option<RowKey>,
        count: usize,
    },
    /// Closes the connection with this id, or all sockets of the worker process whose row has this
    /// id. In the reply, `total` is the number of connections that were closed.
    Disconnect {
        id: ConnectionId,
        user: Option<UserId>,
    },
    /// Lists the workers that these agents have for one capability. A row's key is its agent's id.
    AgentPools {
        capability: String,
        agents: HashSet<AgentId>,
    },
}

#[derive(Serialize, Deserialize)]
struct ClusterQueryMessage {
    number: u64,
    reply_to: String,
    request: ClusterQuery,
}

#[derive(Serialize, Deserialize)]
struct ClusterQueryReply {
    number: u64,
    node: SmolStr,
    part: NodePage,
}

/// The merged replies to a query.
pub(super) struct ClusterQueryResult {
    pub page: NodePage,
    /// Whether every node of the cluster has replied.
    pub is_complete: bool,
}

#[derive(Default)]
pub(super) struct ClusterQueries {
    /// Maps the number of each running query to the channel that receives the query's replies.
    pending: Mutex<HashMap<u64, mpsc::Sender<ClusterQueryReply>>>,
    subscriptions: OnceLock<[Subscription; 2]>,
}

struct ClusterQueryListener(Weak<Admin>);

impl TopicListener for ClusterQueryListener {
    fn on_event(&self, event: &str, payload: &Json) {
        let Some(admin) = self.0.upgrade() else {
            return;
        };

        if event == REQUEST
            && let Ok(ClusterQueryMessage {
                number,
                reply_to,
                request,
            }) = payload.parse()
        {
            muster_platform::spawn(async move {
                match admin.respond_locally(&request).await {
                    Ok(part) => {
                        let reply = ClusterQueryReply {
                            number,
                            node: admin.core.cluster.me().name.clone(),
                            part,
                        };
                        admin.core.pubsub.publish_to_other_nodes(
                            &reply_to,
                            REPLY,
                            &Json::from_value(&reply),
                        );
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot respond to a console request from another node")
                    }
                }
            });
        } else if event == REPLY
            && let Ok(reply) = payload.parse::<ClusterQueryReply>()
            && let Some(replies) = admin.cluster_queries.pending.lock().get(&reply.number)
        {
            // This fails only if the query has already timed out.
            let _ = replies.try_send(reply);
        }
    }
}

impl Admin {
    pub(crate) async fn subscribe_to_cluster_queries(self: &Arc<Self>) {
        if self.core.cluster.is_alone() {
            return;
        }

        let pubsub = &self.core.pubsub;
        let listener = Arc::new(ClusterQueryListener(Arc::downgrade(self)));
        let requests = pubsub.listen(ALL_NODES_TOPIC, 1, listener.clone()).await;
        let replies = pubsub.listen(self.reply_topic(), 1, listener).await;
        // `set` fails only if `subscriptions` is already set. That cannot happen, because a node
        // subscribes only once.
        let _ = self.cluster_queries.subscriptions.set([requests, replies]);
    }

    fn reply_topic(&self) -> String {
        format!("admin-node:{}", self.core.cluster.me().name)
    }

    pub(super) async fn query_all_nodes(&self, request: ClusterQuery) -> StoreResult<NodePage> {
        Ok(self.collect_replies(request).await?.page)
    }

    /// Like [`Self::query_all_nodes`], but also reports whether a node was left out.
    pub(super) async fn collect_replies(
        &self,
        request: ClusterQuery,
    ) -> StoreResult<ClusterQueryResult> {
        let mut parts = vec![self.respond_locally(&request).await?];
        let members = self.core.cluster.members().borrow().clone();
        let number = u64::from_be_bytes(self.core.environment.random());
        let (sender, mut replies) = mpsc::channel(members.nodes.len().max(1));
        {
            let mut pending_queries = self.cluster_queries.pending.lock();
            pending_queries.retain(|_, replies| !replies.is_closed());
            pending_queries.insert(number, sender);
        }

        let message = Json::from_value(&ClusterQueryMessage {
            number,
            reply_to: self.reply_topic(),
            request,
        });
        let mut pending_nodes = self.core.pubsub.interested_nodes(ALL_NODES_TOPIC);
        pending_nodes.retain(|node| {
            members
                .nodes
                .iter()
                .any(|member| member.key == *node && !member.suspect)
        });

        // The query does not wait for a suspect node, but that node's part is missing all the same.
        let mut silent_nodes: Vec<_> = members.nodes.iter().map(|member| &member.key).collect();
        silent_nodes.retain(|node| *node != self.core.cluster.me());

        self.core
            .pubsub
            .publish_to_other_nodes(ALL_NODES_TOPIC, REQUEST, &message);
        let collect = async {
            while !pending_nodes.is_empty()
                && let Some(reply) = replies.recv().await
            {
                pending_nodes.retain(|node| node.name != reply.node);
                silent_nodes.retain(|node| node.name != reply.node);
                parts.push(reply.part);
            }
        };

        // After the timeout, continue with the replies that have arrived.
        let _ = tokio::time::timeout(REPLY_TIMEOUT, collect).await;

        let is_complete = silent_nodes.is_empty() && !members.isolated;
        if !is_complete {
            // The flag does not exist outside `detect_omitted_nodes`.
            let _ = OMITS_NODES.try_with(|flag| flag.set(true));
        }
        Ok(ClusterQueryResult {
            page: NodePage::merge(parts),
            is_complete,
        })
    }
}
