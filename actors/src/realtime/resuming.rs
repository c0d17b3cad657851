//! Lets subscriptions resume after the server has closed their connection. The server closes a
//! connection when its token expires, when the node shuts down, or when an operator disconnects the
//! client.
//!
//! After reconnecting, the official SDKs repeat the original subscription request. They do not send
//! the sequence number (seq) of the last message that they received. The node therefore stores that
//! seq before it closes the connection. When the same peer repeats the request, on any node, the
//! subscription continues after the stored seq.
//!
//! A *peer* is a client of the realtime (publish/subscribe) channels.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::idempotency::derive_id;
use muster_protocol::realtime::namespace::ReplayStart;

use super::socket::PeerSocket;
use crate::context::Context;
use crate::ports::store::{SavedPosition, StoreResult, SubscriptionKey};
use crate::runtime;
use crate::runtime::group_commit::{self, BatchCommitter, BatchLimits, WriteQueue, WriteWeight};
use crate::runtime::reply::Reply;

/// How long a saved position is valid.
const POSITION_TTL_MS: i64 = 60_000;
/// How long closing a connection may wait for the store.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);
const POSITIONS_PER_TRANSACTION: usize = 1_000;

/// Returns a key that is the same for identical subscription requests from one peer.
pub(super) fn subscription_key(
    socket: &PeerSocket,
    name: &str,
    from: Option<ReplayStart>,
) -> SubscriptionKey {
    let from = match from {
        None => String::new(),
        Some(ReplayStart::Since(seq)) => format!("since={seq}"),
        Some(ReplayStart::Last(count)) => format!("last={count}"),
    };

    derive_id(&[
        socket.app().as_bytes(),
        socket.grant.peer.as_bytes(),
        name.as_bytes(),
        from.as_bytes(),
    ])
}

/// Saves and restores the positions at which subscriptions stopped.
pub(super) struct ResumePositions {
    context: Arc<Context>,
    writes: WriteQueue<PositionWrite>,
}

impl ResumePositions {
    pub fn new(context: &Arc<Context>) -> Self {
        let writer = PositionWriter(context.clone());
        Self {
            context: context.clone(),
            writes: group_commit::start(writer, BatchLimits::UNLIMITED, &context.metrics),
        }
    }

    /// Returns where a subscription should start. If the peer had an identical subscription on an
    /// earlier connection and its position was saved, that position is returned and deleted.
    /// Otherwise, `from` is returned.
    pub async fn take_start(
        &self,
        socket: &PeerSocket,
        name: &str,
        from: Option<ReplayStart>,
    ) -> StoreResult<Option<ReplayStart>> {
        let key = subscription_key(socket, name, from);
        let now = self.context.environment.now();
        let saved_seq = self.context.store.take_position(key, now).await?;
        Ok(saved_seq.map(ReplayStart::Since).or(from))
    }

    /// Stores the last seq of each of a connection's subscriptions, and then calls `on_saved`.
    /// `on_saved` is called even if the store fails or is too slow.
    pub fn save(
        &self,
        connection_id: u64,
        last_seqs: Vec<(SubscriptionKey, u64)>,
        on_saved: impl FnOnce() + Send + 'static,
    ) {
        if last_seqs.is_empty() {
            return on_saved();
        }

        let ends_at = self.context.environment.now().plus_ms(POSITION_TTL_MS);
        let positions = last_seqs
            .into_iter()
            .map(|(key, seq)| SavedPosition {
                key,
                connection: connection_id,
                seq,
                expires_at: ends_at,
            })
            .collect();

        let (reply, saved) = Reply::channel();
        // The queue has no bounds, so submitting cannot fail.
        let _ = self
            .writes
            .try_submit(WriteWeight::row(0), PositionWrite { positions, reply });
        runtime::spawn(async move {
            let _ = tokio::time::timeout(SAVE_TIMEOUT, saved).await;
            on_saved();
        });
    }
}

/// The positions of one connection.
struct PositionWrite {
    positions: Vec<SavedPosition>,
    reply: Reply<()>,
}

/// Writes positions in shared transactions, because a node that shuts down closes many connections
/// at once.
struct PositionWriter(Arc<Context>);

impl BatchCommitter for PositionWriter {
    const NAME: &'static str = "subscription_positions";
    type Write = PositionWrite;

    async fn commit(&self, writes: Vec<PositionWrite>) {
        let mut positions = Vec::new();
        let mut replies = Vec::new();
        for write in writes {
            positions.extend(write.positions);
            replies.push(write.reply);
        }

        for chunk in positions.chunks(POSITIONS_PER_TRANSACTION) {
            if let Err(error) = self.0.store.save_positions(chunk.to_vec()).await {
                tracing::warn!(%error, "cannot save the read positions of realtime subscribers. These \
                    subscribers will not resume where they stopped");
            }
        }

        for reply in replies {
            reply.send(Ok(()));
        }
    }
}
