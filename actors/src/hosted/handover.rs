//! Moves instances between owners when cluster membership changes.
//!
//! The store's epochs make a move safe; the handover hides it from clients. For a while after each
//! change, a node delays starting an instance until the former owner has stopped it and all edges
//! have reattached their clients, so that no handler is interrupted and no client misses a
//! broadcast.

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
/// How long a lost node's expelled clients are remembered, to notify it if it returns.
const EXPELLED_KEPT_MS: u64 = 3_600_000;

pub(super) struct Handovers {
    relay: Arc<Relay>,
    unsettled_until_ms: AtomicU64,
    pub replies: Replies<Handover>,
    /// Per lost node: the time of the first expulsion, and the expelled clients.
    expelled: Mutex<HashMap<NodeKey, (u64, Vec<u64>)>>,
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

    /// Starts the period in which claims wait for the other nodes.
    pub fn members_changed(&self) {
        let now_ms = self.relay.context.environment.monotonic_ms();
        self.unsettled_until_ms.store(
            now_ms + Instance::LEAVES_WITHIN_MS + BEHIND_MS,
            Ordering::Relaxed,
        );
        self.expelled
            .lock()
            .retain(|_, (since_ms, _)| now_ms < *since_ms + EXPELLED_KEPT_MS);
    }

    /// Repeats the expulsions that did not reach a node.
    pub fn node_up(&self, node: &NodeKey) {
        let Some((_, clients)) = self.expelled.lock().remove(node) else {
            return;
        };
        clients
            .into_iter()
            .for_each(|client| self.expel(node.clone(), client));
    }

    pub fn expel(&self, node: NodeKey, client: u64) {
        let messages = [
            ToEdge::Close(CloseCode::Restart.number(), MESSAGE_LOST.into()),
            ToEdge::Gone,
        ];
        let mut expelled = self.expelled.lock();
        if !messages
            .into_iter()
            .all(|message| self.relay.send(&node, Relayed::Client(client, message)))
        {
            let now_ms = self.relay.context.environment.monotonic_ms();
            let (_, clients) = expelled.entry(node).or_insert((now_ms, Vec::new()));
            clients.push(client);
        }
    }

    /// Waits until other nodes have released an instance. Returns whether this node may claim it.
    pub async fn may_claim(&self, key: &Key) -> bool {
        let now_ms = || self.relay.context.environment.monotonic_ms();
        let latest_ms = self.unsettled_until_ms.load(Ordering::Relaxed);
        let mut deadline_ms = now_ms() + BEHIND_MS;
        while now_ms() < deadline_ms.min(latest_ms) && self.relay.owns(key) {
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

        // An isolated node would steal instances from nodes that are alive but unreachable.
        let is_isolated = self.relay.context.cluster.members().borrow().isolated;
        !is_isolated && self.relay.owns(key)
    }

    async fn request(&self, node: &NodeKey, key: &Key) -> Handover {
        let number = self.relay.number();
        let send = || {
            self.relay.send(node, Relayed::Gather(key.clone(), number));
            1
        };
        self.replies
            .collect(number, REPLY_WITHIN, send)
            .await
            .pop()
            .unwrap_or(Handover::Behind)
    }
}
