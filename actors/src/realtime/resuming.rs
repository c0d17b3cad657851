//! Continues subscriptions across a close that the server chose: a token's expiry, a drain, an operator's disconnect.
//!
//! The official SDKs repeat a subscription word for word, without a seq. So the node stores the position of each
//! before it closes the connection, and the first equal subscription of the same peer, on any node, takes it over.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::realtime::namespace::Start;
use muster_protocol::tasks::queues::id_of;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::peer::Peer;
use crate::context::Context;
use crate::ports::store::{SavedPosition, StoreResult, SubscriptionKey};

/// How long a position waits for its peer.
const LIFETIME_MS: i64 = 60_000;
/// How long a close waits for the store.
const SAVE_WITHIN: Duration = Duration::from_secs(1);
/// Positions per transaction.
const BATCH_MAX: usize = 1_000;

/// Positions that wait for the store. A drain closes all connections at once, so they share transactions.
#[derive(Default)]
struct Unsaved {
    is_saving: bool,
    positions: Vec<SavedPosition>,
    waiting: Vec<oneshot::Sender<()>>,
}

impl Peer {
    pub(super) fn subscription_key(&self, name: &str, from: Option<Start>) -> SubscriptionKey {
        let from = match from {
            None => String::new(),
            Some(Start::Since(seq)) => format!("since={seq}"),
            Some(Start::Last(count)) => format!("last={count}"),
        };
        id_of(&[self.app().as_bytes(), self.grant.peer.as_bytes(), name.as_bytes(), from.as_bytes()])
    }

    /// Where a subscription starts: where an equal one stopped, or else as it says.
    pub(super) async fn start_of(&self, name: &str, from: Option<Start>) -> StoreResult<Option<Start>> {
        let context = &self.realtime.context;
        let saved =
            context.store.take_position(self.subscription_key(name, from), context.environment.now()).await?;
        Ok(saved.map(Start::Since).or(from))
    }

    /// Ends the connection's subscriptions, stores their positions, and then calls `close`.
    pub(super) fn save_positions(&self, close: impl FnOnce(&Self) + Send + 'static) {
        let Some(peer) = self.myself.upgrade().filter(|_| self.stop_reading()) else { return };
        let ends_at = self.realtime.context.environment.now().plus_ms(LIFETIME_MS);
        let positions = self.leave_rooms().into_iter().chain(self.leave_streams());
        let positions: Vec<_> =
            positions.map(|(key, seq)| SavedPosition { key, connection: self.id, seq, ends_at }).collect();
        if positions.is_empty() {
            return close(self);
        }
        let saved = self.realtime.positions.save(positions);
        tokio::spawn(async move {
            let _late = tokio::time::timeout(SAVE_WITHIN, saved).await;
            close(&peer);
        });
    }
}

/// Stores where subscriptions stopped.
pub(super) struct Positions {
    context: Arc<Context>,
    unsaved: Mutex<Unsaved>,
}

impl Positions {
    pub fn new(context: Arc<Context>) -> Self {
        Self { context, unsaved: Mutex::default() }
    }

    /// The receiver resolves once the store has answered.
    fn save(self: &Arc<Self>, positions: Vec<SavedPosition>) -> oneshot::Receiver<()> {
        let (sender, saved) = oneshot::channel();
        let mut unsaved = self.unsaved.lock();
        unsaved.positions.extend(positions);
        unsaved.waiting.push(sender);
        if !std::mem::replace(&mut unsaved.is_saving, true) {
            tokio::spawn(self.clone().save_all());
        }
        saved
    }

    async fn save_all(self: Arc<Self>) {
        loop {
            let (positions, _waiting) = {
                let mut unsaved = self.unsaved.lock();
                if unsaved.positions.is_empty() {
                    unsaved.is_saving = false;
                    return;
                }
                (std::mem::take(&mut unsaved.positions), std::mem::take(&mut unsaved.waiting))
            };
            for batch in positions.chunks(BATCH_MAX) {
                if let Err(error) = self.context.store.save_positions(batch.to_vec()).await {
                    tracing::warn!(%error, "cannot store where subscriptions stopped; they will start as they say");
                }
            }
        }
    }
}
