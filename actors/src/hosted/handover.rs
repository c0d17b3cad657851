//! Coordinates handovers. In a *handover*, an instance of a hosted agent moves from one owner node
//! to another, because a node has joined or left the cluster.
//!
//! A handover is always safe, because the store rejects writes from the former owner. This module's
//! job is to hide the handover from clients. For a while after each membership change, a node does
//! not start an instance right away. It first waits until the former owner has stopped the
//! instance, and until all nodes have attached the instance's clients to the new owner. As a
//! result, no handler is interrupted and no client misses a broadcast.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::MESSAGE_LOST;
use muster_protocol::hosted::instance::HostedInstance;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{HandoverProgress, HostedMessage, ToEdge};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;

use super::relay::HostedRelay;
use crate::runtime::node_replies::NodeReplies;

/// How long to wait for nodes that do not reply or disagree about the owner.
const LAGGING_NODE_TIMEOUT_MS: u64 = 3_000;
const RETRY_DELAY: Duration = Duration::from_millis(50);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// If a request to disconnect a client cannot be sent to the client's node, the request is kept for
/// this long, in case that node becomes reachable again.
const UNSENT_DISCONNECT_TTL_MS: u64 = 3_600_000;

pub(super) struct InstanceHandovers {
    relay: Arc<HostedRelay>,
    /// Until this time, a node checks with the other nodes before it starts an instance.
    unsettled_until_ms: AtomicU64,
    pub replies: NodeReplies<HandoverProgress>,
    /// For each unreachable node, the clients that the node must be told to disconnect.
    unsent_disconnects: Mutex<HashMap<NodeKey, UnsentDisconnects>>,
}

struct UnsentDisconnects {
    /// When the first disconnect failed.
    since_ms: u64,
    client_ids: Vec<u64>,
}

impl InstanceHandovers {
    pub fn new(relay: Arc<HostedRelay>) -> Self {
        Self {
            relay,
            unsettled_until_ms: AtomicU64::new(0),
            replies: NodeReplies::new(),
            unsent_disconnects: Mutex::default(),
        }
    }

    /// Records that a node has joined or left the cluster. For a short time afterwards, this node
    /// checks with the other nodes before it starts an instance.
    pub fn members_changed(&self) {
        let now_ms = self.relay.context.environment.monotonic_ms();
        self.unsettled_until_ms.store(
            now_ms + HostedInstance::MOVE_TIMEOUT_MS + LAGGING_NODE_TIMEOUT_MS,
            Ordering::Relaxed,
        );
        self.unsent_disconnects
            .lock()
            .retain(|_, unsent| now_ms < unsent.since_ms + UNSENT_DISCONNECT_TTL_MS);
    }

    /// Handles a node that is reachable again. While the node was unreachable, it may have missed
    /// requests to disconnect some of its clients. This sends those requests again.
    pub fn node_up(&self, node: &NodeKey) {
        let Some(unsent) = self.unsent_disconnects.lock().remove(node) else {
            return;
        };
        for client_id in unsent.client_ids {
            self.disconnect_client(node.clone(), client_id);
        }
    }

    /// Closes a client's socket on `node`. If the node is unreachable, the request is sent again
    /// when the node returns.
    pub fn disconnect_client(&self, node: NodeKey, client_id: u64) {
        let messages = [
            ToEdge::Close(CloseCode::Restart.number(), MESSAGE_LOST.into()),
            ToEdge::Removed,
        ];
        let mut unsent_disconnects = self.unsent_disconnects.lock();
        let is_sent = messages.into_iter().all(|message| {
            self.relay
                .send(&node, HostedMessage::Client(client_id, message))
        });

        if !is_sent {
            let now_ms = self.relay.context.environment.monotonic_ms();
            let unsent = unsent_disconnects.entry(node).or_insert(UnsentDisconnects {
                since_ms: now_ms,
                client_ids: Vec::new(),
            });
            unsent.client_ids.push(client_id);
        }
    }

    /// Waits until the other nodes have released an instance. Returns whether this node may start
    /// the instance.
    pub async fn wait_for_handover(&self, key: &InstanceKey) -> bool {
        let now_ms = || self.relay.context.environment.monotonic_ms();
        let unsettled_until_ms = self.unsettled_until_ms.load(Ordering::Relaxed);
        let mut deadline_ms = now_ms() + LAGGING_NODE_TIMEOUT_MS;

        while now_ms() < deadline_ms.min(unsettled_until_ms) && self.relay.owns(key) {
            let members = self.relay.context.cluster.members().borrow().clone();
            let mut is_done = true;
            // A `suspect` node is not responding, so it is not asked.
            for member in members.nodes.iter().filter(|member| !member.suspect) {
                let progress = self.request_progress(&member.key, key).await;
                is_done &= progress == HandoverProgress::Done;
                if progress == HandoverProgress::Stopping {
                    deadline_ms = now_ms() + LAGGING_NODE_TIMEOUT_MS;
                }
            }

            if is_done {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }

        // A node that is cut off from the cluster must not take instances from nodes that are still
        // running them.
        let is_isolated = self.relay.context.cluster.members().borrow().isolated;
        !is_isolated && self.relay.owns(key)
    }

    async fn request_progress(&self, node: &NodeKey, key: &InstanceKey) -> HandoverProgress {
        let request_id = self.relay.random_id();
        let send = || {
            self.relay
                .send(node, HostedMessage::HandoverQuery(key.clone(), request_id));
            1
        };
        self.replies
            .collect(request_id, REPLY_TIMEOUT, send)
            .await
            .pop()
            .unwrap_or(HandoverProgress::NotReady)
    }
}
