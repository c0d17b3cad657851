//! Moves instances between owners when cluster membership changes.
//!
//! The store's epochs make a move safe; the handover hides it from clients. For a while after each change, a node
//! delays starting an instance until the former owner has stopped it and all edges have reattached their clients, so
//! that no handler is interrupted and no client misses a broadcast.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::client::MESSAGE_LOST;
use muster_protocol::hosted::instance::{Input, Instance};
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Handover, Relayed, ToEdge};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Hosted;

/// How long to wait for nodes that do not reply or disagree about the owner.
const BEHIND_MS: u64 = 3_000;
const ASK_AGAIN: Duration = Duration::from_millis(50);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// How long a lost node's expelled clients are remembered, to notify it if it returns.
const EXPELLED_KEPT_MS: u64 = 3_600_000;

#[derive(Default)]
pub(super) struct Handovers {
    unsettled_until_ms: AtomicU64,
    asked: Mutex<HashMap<u64, oneshot::Sender<Handover>>>,
    /// Per lost node: the time of the first expulsion, and the expelled clients.
    expelled: Mutex<HashMap<NodeKey, (u64, Vec<u64>)>>,
}

impl Handovers {
    pub fn answer(&self, number: u64, handover: Handover) {
        if let Some(asker) = self.asked.lock().remove(&number) {
            let _late = asker.send(handover);
        }
    }
}

impl Hosted {
    /// Handles a change in cluster membership.
    pub fn members_changed(self: &Arc<Self>) {
        let now_ms = self.context.environment.monotonic_ms();
        self.handovers
            .unsettled_until_ms
            .store(now_ms + Instance::LEAVES_WITHIN_MS + BEHIND_MS, Ordering::Relaxed);
        self.handovers.expelled.lock().retain(|_, (since_ms, _)| now_ms < *since_ms + EXPELLED_KEPT_MS);
        self.reconsider_owners();
        self.changed.notify_one();
    }

    /// Resyncs with a node that has come up, or with which messages were lost.
    pub fn node_up(self: &Arc<Self>, node: &NodeKey) {
        self.introduce_hosts(node);
        self.give_all(|| Input::Doubt);
        let expelled = self.handovers.expelled.lock().remove(node);
        expelled
            .into_iter()
            .flat_map(|(_, clients)| clients)
            .for_each(|client| self.expel(node.clone(), client));
    }

    /// Handles the loss of a node, or possibly of messages to and from it.
    pub fn node_lost(self: &Arc<Self>, node: &NodeKey) {
        self.hosts_lose(node);
        self.give_all(|| Input::NodeLost(node.clone()));
        self.askers.owner_lost(node);
        self.owner_lost(node);
    }

    /// Whether this draining node still has instances or clients to hand over, or a timer that would run twice.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        let keeps_any = self.slots.read().keys().any(|key| !self.owns(key));
        keeps_any || self.timers.is_running_any() || !self.seats.have_owners()
    }

    pub(super) fn expel(self: &Arc<Self>, node: NodeKey, client: u64) {
        let words = [ToEdge::Close(CloseCode::Restart.number(), MESSAGE_LOST.into()), ToEdge::Gone];
        let mut expelled = self.handovers.expelled.lock();
        if !words.into_iter().all(|told| self.send(&node, Relayed::Client(client, told))) {
            expelled
                .entry(node)
                .or_insert_with(|| (self.context.environment.monotonic_ms(), Vec::new()))
                .1
                .push(client);
        }
    }

    /// Waits until other nodes have released an instance. Returns whether this node may claim it.
    pub(super) async fn may_claim(self: &Arc<Self>, key: &Key) -> bool {
        let now_ms = || self.context.environment.monotonic_ms();
        let latest_ms = self.handovers.unsettled_until_ms.load(Ordering::Relaxed);
        let mut patient_until_ms = now_ms() + BEHIND_MS;
        while now_ms() < patient_until_ms.min(latest_ms) && self.owns(key) {
            let members = self.context.cluster.members().borrow().clone();
            let mut is_done = true;
            for member in members.nodes.iter().filter(|member| !member.suspect) {
                let handover = self.ask_handover(&member.key, key).await;
                is_done &= handover == Handover::Done;
                if handover == Handover::Stopping {
                    patient_until_ms = now_ms() + BEHIND_MS;
                }
            }
            if is_done {
                break;
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
        // An isolated node would steal instances from nodes that are alive but unreachable.
        let is_isolated = self.context.cluster.members().borrow().isolated;
        !is_isolated && self.owns(key)
    }

    async fn ask_handover(self: &Arc<Self>, node: &NodeKey, key: &Key) -> Handover {
        let (number, (asker, answer)) = (self.number(), oneshot::channel());
        self.handovers.asked.lock().insert(number, asker);
        self.send(node, Relayed::Gather(key.clone(), number));
        let answer = tokio::time::timeout(ANSWER_WITHIN, answer).await;
        self.handovers.asked.lock().remove(&number);
        answer.ok().and_then(Result::ok).unwrap_or(Handover::Behind)
    }

    pub(super) fn handover_to(self: &Arc<Self>, node: &NodeKey, key: &Key) -> Handover {
        let is_here = self.slots.read().contains_key(key);
        if self.owner(key) != *node {
            Handover::Behind
        } else if node != self.context.cluster.me() && (is_here || self.marketplace.works_in(key)) {
            Handover::Stopping
        } else if self.have_joined(key, node) {
            Handover::Done
        } else {
            Handover::Behind
        }
    }
}
