//! Continues subscriptions across a close that the server chose: a token's expiry, a drain, an
//! operator's disconnect.
//!
//! The official SDKs repeat a subscription word for word, without a seq. So the node stores the
//! position of each before it closes the connection, and the first equal subscription of the same
//! peer, on any node, takes it over.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::idempotency::id_of;
use muster_protocol::realtime::namespace::Start;

use super::peer::Peer;
use crate::context::Context;
use crate::ports::store::{SavedPosition, StoreResult, SubscriptionKey};
use crate::runtime;
use crate::runtime::group_commit::{Commit, Weight};
use crate::runtime::reply::Reply;

/// How long a position waits for its peer.
const LIFETIME_MS: i64 = 60_000;
/// How long a close waits for the store.
const SAVE_WITHIN: Duration = Duration::from_secs(1);
/// Positions per transaction.
const BATCH_MAX: usize = 1_000;

impl Peer {
    pub(super) fn subscription_key(&self, name: &str, from: Option<Start>) -> SubscriptionKey {
        let from = match from {
            None => String::new(),
            Some(Start::Since(seq)) => format!("since={seq}"),
            Some(Start::Last(count)) => format!("last={count}"),
        };
        id_of(&[
            self.app().as_bytes(),
            self.grant.peer.as_bytes(),
            name.as_bytes(),
            from.as_bytes(),
        ])
    }

    /// A subscription's start: where an equal subscription stopped, or else `from`.
    pub(super) async fn start_of(
        &self,
        name: &str,
        from: Option<Start>,
    ) -> StoreResult<Option<Start>> {
        let context = &self.realtime.context;
        let saved = context
            .store
            .take_position(self.subscription_key(name, from), context.environment.now())
            .await?;
        Ok(saved.map(Start::Since).or(from))
    }

    /// Ends the connection's subscriptions, stores their positions, and then calls `close`.
    pub(super) fn save_positions(&self, close: impl FnOnce(&Self) + Send + 'static) {
        let Some(peer) = self.myself.upgrade().filter(|_| self.stop_reading()) else {
            return;
        };

        let ends_at = self.realtime.context.environment.now().plus_ms(LIFETIME_MS);
        let positions = self.leave_rooms().into_iter().chain(self.leave_streams());
        let positions: Vec<_> = positions
            .map(|(key, seq)| SavedPosition {
                key,
                connection: self.id,
                seq,
                ends_at,
            })
            .collect();

        if positions.is_empty() {
            return close(self);
        }

        let (reply, saved) = Reply::channel();
        let _unbounded = self
            .realtime
            .positions
            .try_submit(Weight::row(0), (positions, reply));
        runtime::spawn(async move {
            let _late = tokio::time::timeout(SAVE_WITHIN, saved).await;
            close(&peer);
        });
    }
}

pub(super) type Positions = (Vec<SavedPosition>, Reply<()>);

/// Stores where subscriptions stopped. A drain closes all connections at once, so they share
/// transactions.
pub(super) struct PositionWriter(pub Arc<Context>);

impl Commit for PositionWriter {
    const NAME: &'static str = "subscription_positions";
    type Write = Positions;

    async fn commit(&self, batch: Vec<Positions>) {
        let (positions, replies): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        for positions in positions.concat().chunks(BATCH_MAX) {
            if let Err(error) = self.0.store.save_positions(positions.to_vec()).await {
                tracing::warn!(%error, "cannot save the read positions of realtime subscribers. These \
                    subscribers will not resume where they stopped");
            }
        }
        replies.into_iter().for_each(|reply| reply.send(Ok(())));
    }
}
