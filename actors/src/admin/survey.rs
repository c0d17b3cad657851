//! Sends an admin query to every node, and merges the replies. Requests and replies are ordinary
//! pubsub messages, so an older node that does not subscribe to the topic is skipped. A node that
//! does not reply in time is left out.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use muster_protocol::admin::live::{Key, Part};
use muster_protocol::admin::{Filter, LiveList};
use muster_protocol::base::ids::{ConnectionId, UserId};
use muster_protocol::base::json::Json;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tokio::sync::mpsc;

use super::Admin;
use crate::ports::store::StoreResult;
use crate::pubsub::{Listener, Subscription};
use crate::runtime;

const ALL_NODES: &str = "admin-nodes";
/// The topic for requests that older nodes cannot parse. Those nodes do not subscribe to it, so
/// nobody waits for their replies.
const NEWER_NODES: &str = "admin-nodes-2";
const REQUEST: &str = "request";
const REPLY: &str = "reply";
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    List {
        list: LiveList,
        filter: Box<Filter>,
        below: Option<Key>,
        count: usize,
    },
    /// The reply's `total` counts the closed connections.
    Disconnect {
        id: ConnectionId,
        user: Option<UserId>,
    },
}

#[derive(Serialize, Deserialize)]
struct Question {
    number: u64,
    reply_to: String,
    request: Request,
}

#[derive(Serialize, Deserialize)]
struct Reply {
    number: u64,
    node: SmolStr,
    part: Part,
}

#[derive(Default)]
pub(super) struct Surveys {
    /// The channel for the replies to each running query, by the query's number.
    open: Mutex<HashMap<u64, mpsc::Sender<Reply>>>,
    subscriptions: OnceLock<[Subscription; 3]>,
}

struct TopicListener(Weak<Admin>);

impl Listener for TopicListener {
    fn hear(&self, event: &str, payload: &Json) {
        let Some(admin) = self.0.upgrade() else {
            return;
        };

        if event == REQUEST
            && let Ok(Question {
                number,
                reply_to,
                request,
            }) = payload.parse()
        {
            runtime::spawn(async move {
                match admin.answer(&request).await {
                    Ok(part) => {
                        let reply = Reply {
                            number,
                            node: admin.core.cluster.me().name.clone(),
                            part,
                        };
                        admin
                            .core
                            .pubsub
                            .publish_elsewhere(&reply_to, REPLY, &Json::of(&reply));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot respond to a console request from another node")
                    }
                }
            });
        } else if event == REPLY
            && let Ok(reply) = payload.parse::<Reply>()
            && let Some(replies) = admin.surveys.open.lock().get(&reply.number)
        {
            // This fails only if the query has already timed out.
            let _ = replies.try_send(reply);
        }
    }
}

impl Admin {
    pub(crate) async fn join_nodes(self: &Arc<Self>) {
        if self.core.cluster.is_alone() {
            return;
        }

        let pubsub = &self.core.pubsub;
        let listener = Arc::new(TopicListener(Arc::downgrade(self)));
        let requests = pubsub.listen(ALL_NODES, 1, listener.clone()).await;
        let newer = pubsub.listen(NEWER_NODES, 1, listener.clone()).await;
        let replies = pubsub.listen(self.reply_topic(), 1, listener).await;
        // A node subscribes only once, so the cell is still empty.
        let _ = self.surveys.subscriptions.set([requests, newer, replies]);
    }

    fn reply_topic(&self) -> String {
        format!("admin-node:{}", self.core.cluster.me().name)
    }

    pub(super) async fn survey(&self, request: Request) -> StoreResult<Part> {
        let mut parts = vec![self.answer(&request).await?];
        let members = self.core.cluster.members().borrow().clone();
        let number = u64::from_be_bytes(self.core.environment.random());
        let (sender, mut replies) = mpsc::channel(members.nodes.len().max(1));
        {
            let mut pending_queries = self.surveys.open.lock();
            pending_queries.retain(|_, replies| !replies.is_closed());
            pending_queries.insert(number, sender);
        }

        let topic = if matches!(
            request,
            Request::List {
                list: LiveList::Pools,
                ..
            }
        ) {
            NEWER_NODES
        } else {
            ALL_NODES
        };

        let message = Json::of(&Question {
            number,
            reply_to: self.reply_topic(),
            request,
        });
        let mut pending_nodes = self.core.pubsub.wanted_by(topic);
        pending_nodes.retain(|node| {
            members
                .nodes
                .iter()
                .any(|member| member.key == *node && !member.suspect)
        });

        self.core.pubsub.publish_elsewhere(topic, REQUEST, &message);
        let collect = async {
            while !pending_nodes.is_empty()
                && let Some(reply) = replies.recv().await
            {
                pending_nodes.retain(|node| node.name != reply.node);
                parts.push(reply.part);
            }
        };

        // After the timeout, continue with the replies that have arrived.
        let _ = tokio::time::timeout(REPLY_TIMEOUT, collect).await;
        Ok(Part::merge(parts))
    }
}
