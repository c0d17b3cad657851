//! Moves hosted agent instances between nodes when the cluster's membership changes.
//!
//! A move is always safe, because the store rejects writes from the former owner node. This module
//! additionally hides the move from clients. For a while after each change, a node delays starting
//! an instance until the former owner has stopped it and all nodes have reattached its clients. No
//! handler is then interrupted, and no client misses a broadcast.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::MESSAGE_LOST;
use muster_protocol::hosted::instance::Instance;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Handover, Relayed, ToEdge};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;

use super::relay::Relay;
use crate::runtime::node_replies::Replies;

/// How long to wait for nodes that do not reply or disagree about the owner.
const BEHIND_MS: u64 = 3_000;
const RETRY_DELAY: Duration = Duration::from_millis(50);
const REPLY_WITHIN: Duration = Duration::from_secs(1);
/// How long to remember the clients that must be disconnected if their unreachable node returns.
const EXPELLED_KEPT_MS: u64 = 3_600_000;

pub(super) struct Handovers {
    relay: Arc<Relay>,
    /// Until this time, a node checks with the other nodes before it starts an instance.
    unsettled_until_ms: AtomicU64,
    pub replies: Replies<Handover>,
    /// The disconnects that could not be sent, by the node that holds the sockets.
    expelled: Mutex<HashMap<NodeKey, UnsentDisconnects>>,
}

struct UnsentDisconnects {
    /// When the first disconnect failed.
    since_ms: u64,
    client_ids: Vec<u64>,
}

impl Handovers {
    pub fn new(relay: Arc<Relay>) -> Self {
        Self {
            relay,
            unsettled_until_ms: AtomicU64::new(0),
            replies: Replies::new(),
            expelled: Mutex::default(),
        }
    }

    /// Starts the period in which starting an instance waits for the other nodes.
    pub fn members_changed(&self) {
        let now_ms = self.relay.context.environment.monotonic_ms();
        self.unsettled_until_ms.store(
            now_ms + Instance::LEAVES_WITHIN_MS + BEHIND_MS,
            Ordering::Relaxed,
        );
        self.expelled
            .lock()
            .retain(|_, unsent| now_ms < unsent.since_ms + EXPELLED_KEPT_MS);
    }

    /// Resends the disconnects that did not reach a node.
    pub fn node_up(&self, node: &NodeKey) {
        let Some(unsent) = self.expelled.lock().remove(node) else {
            return;
        };
        for client_id in unsent.client_ids {
            self.expel(node.clone(), client_id);
        }
    }

    /// Closes a client's socket on `node`. If the node is unreachable, this is repeated when the
    /// node returns.
    pub fn expel(&self, node: NodeKey, client_id: u64) {
        let messages = [
            ToEdge::Close(CloseCode::Restart.number(), MESSAGE_LOST.into()),
            ToEdge::Gone,
        ];
        let mut unsent_disconnects = self.expelled.lock();
        let is_sent = messages
            .into_iter()
            .all(|message| self.relay.send(&node, Relayed::Client(client_id, message)));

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
    /// it.
    pub async fn may_claim(&self, key: &Key) -> bool {
        let now_ms = || self.relay.context.environment.monotonic_ms();
        let unsettled_until_ms = self.unsettled_until_ms.load(Ordering::Relaxed);
        let mut deadline_ms = now_ms() + BEHIND_MS;

        while now_ms() < deadline_ms.min(unsettled_until_ms) && self.relay.owns(key) {
            let members = self.relay.context.cluster.members().borrow().clone();
            let mut is_done = true;
            for member in members.nodes.iter().filter(|member| !member.suspect) {
                let handover = self.request(&member.key, key).await;
                is_done &= handover == Handover::Done;
                if handover == Handover::Stopping {
                    deadline_ms = now_ms() + BEHIND_MS;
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

    async fn request(&self, node: &NodeKey, key: &Key) -> Handover {
        let request_id = self.relay.number();
        let send = || {
            self.relay
                .send(node, Relayed::Gather(key.clone(), request_id));
            1
        };
        self.replies
            .collect(request_id, REPLY_WITHIN, send)
            .await
            .pop()
            .unwrap_or(Handover::Behind)
    }
}
