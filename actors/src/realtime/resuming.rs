//! Lets subscriptions resume on a new connection, on any node.
//!
//! After reconnecting, the official SDKs repeat the original subscription request. They do not send
//! the sequence number (seq) of the last message that they received. The node therefore keeps the
//! last seq that the client has confirmed with a pong, and stores that *position* when the
//! connection ends. A request with `since` or `last` in its own fields never uses a position.
//!
//! A position is stored in one of two ways:
//! * After a *planned close* (a token's expiry, a shutdown or an operator's disconnect), the same
//!   client comes straight back. The position replaces the options in the channel's name.
//! * After a *lost connection*, the next request may also come from a restarted program that needs
//!   everything it asks for. The position then only moves the start further back.
//!
//! After a crash, a checkpoint (see `checkpoints`) serves as the position of a lost connection.
//!
//! A subscription that starts later than the peer's last confirmed message gets a `gap` frame. For
//! that purpose, the *last end* of a subscription is stored for much longer than its positions.
//! Each new subscription removes the peer's oldest last ends, so that they stay bounded.
//!
//! A client can notice a dead connection before the node does. A new subscription therefore first
//! pings the peer's other connections, and has the positions of the silent ones stored.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use muster_platform::group_commit;
use muster_platform::group_commit::{BatchCommitter, BatchLimits, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::AppId;
use muster_protocol::realtime::app::KeyKind;
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::realtime::frame;
use muster_protocol::realtime::namespace::ReplayStart;
use muster_protocol::wire::websocket::encoder;
use muster_store::StoreResult;
use muster_store::types::{PositionKeys, SavedPosition, SubscriptionKey, TakenPosition};

use super::checkpoints::{Checkpoints, LAPSED_TTL_MS, ProcessTag};
use super::directory::PeerDirectory;
use super::node_requests::{NodeRequest, NodeRequester};
use super::resume_point::{ResumePoint, SentPosition};
use super::socket::{PeerHandle, PeerSocket};
use crate::context::Context;

/// How long the position of a planned close is valid.
const CLOSED_TTL_MS: i64 = 60_000;
/// How long the position of a lost connection is valid.
const LOST_TTL_MS: i64 = 10 * 60_000;
/// How long a planned close waits for the client to confirm its last messages.
const FINAL_PONG_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new subscription waits for the peer's other connections to answer a ping.
const OTHER_CONNECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How many of a peer's other connections on one node a new subscription pings. The limit matters
/// if an app gives many clients the same peer id.
const OTHER_CONNECTIONS_MAX: usize = 16;
/// How long closing a connection may wait for the store.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);
const POSITIONS_PER_TRANSACTION: usize = 1_000;
/// How many last ends a peer keeps, in addition to those that its open subscriptions will leave.
const LAST_ENDS_MAX: usize = 200;

/// Returns a key that is the same for identical subscription requests from one peer. `from` is the
/// option in the channel's name.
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

/// A position's key says whether its connection was closed as planned or was lost.
fn position_keys(key: SubscriptionKey) -> PositionKeys {
    PositionKeys {
        closed: key,
        lost: derive_id(&[key.as_slice(), b"lost".as_slice()]),
    }
}

/// All last ends of a peer have this key, so that one read finds them.
fn last_ends_key(socket: &PeerSocket) -> SubscriptionKey {
    derive_id(&[
        socket.app().as_bytes(),
        socket.grant.peer.as_bytes(),
        b"last ends".as_slice(),
    ])
}

/// Returns the value that identifies a subscription in the `connection` field of a last end. All of
/// a peer's connections share that row, so that reconnecting adds none.
fn last_end_id(key: SubscriptionKey) -> u64 {
    u64::from_be_bytes(key.first_chunk().copied().unwrap_or_default())
}

/// An anonymous peer gets a new id on each connection, and could never use a stored position.
fn is_anonymous(socket: &PeerSocket) -> bool {
    socket.grant.key.kind == KeyKind::Publishable && agent_of(&socket.grant.peer).is_none()
}

/// Pings the client if it has unconfirmed messages, so that its positions stay recent.
pub(super) fn request_confirmation(socket: &PeerSocket, positions: Vec<SentPosition>) {
    if !positions.iter().all(SentPosition::is_confirmed) {
        socket.when_read(move || positions.iter().for_each(SentPosition::confirm));
    }
}

/// Pings the client, and returns whether it has confirmed the positions within `timeout`. A later
/// pong still confirms them.
async fn confirm_within(
    socket: &PeerSocket,
    positions: &Arc<[SentPosition]>,
    timeout: Duration,
) -> bool {
    let positions = positions.clone();
    let confirm = move || positions.iter().for_each(SentPosition::confirm);
    socket.is_read_within(timeout, confirm).await
}

/// Where the same subscription stopped on an earlier connection.
pub(super) struct EarlierEnd {
    /// The last seq that the peer has confirmed.
    pub seq: u64,
    rows: Vec<SavedPosition>,
    positions: Arc<ResumePositions>,
}

impl EarlierEnd {
    /// Removes the stored rows, so that a gap is reported only once. Call this only after the new
    /// subscription has started, because the next one needs the rows if this one fails.
    pub fn forget(self) {
        if !self.rows.is_empty() {
            self.positions.remove(self.rows);
        }
    }
}

/// Saves and restores the positions at which subscriptions stopped.
pub(super) struct ResumePositions {
    context: Arc<Context>,
    directory: Arc<PeerDirectory>,
    nodes: Arc<NodeRequester>,
    checkpoints: Arc<Checkpoints>,
    writes: WriteQueue<PositionWrite>,
}

impl ResumePositions {
    pub fn new(
        context: &Arc<Context>,
        directory: Arc<PeerDirectory>,
        nodes: Arc<NodeRequester>,
    ) -> Self {
        let writer = PositionWriter(context.clone());
        Self {
            context: context.clone(),
            directory,
            nodes,
            checkpoints: Checkpoints::new(context.clone()),
            writes: group_commit::start(writer, BatchLimits::UNLIMITED, &context.metrics.crashes),
        }
    }

    /// Creates the resume point of a new subscription that starts after `start`.
    pub fn new_point(
        &self,
        peer: &dyn PeerHandle,
        key: SubscriptionKey,
        start: Option<u64>,
    ) -> Arc<ResumePoint> {
        let point = ResumePoint::new(key, start);

        let socket = peer.socket();
        if !is_anonymous(socket) {
            self.checkpoints.track(socket.id, &point);
        }
        point
    }

    /// Returns the position of an identical subscription on one of the peer's earlier connections,
    /// and deletes that position from the store.
    pub async fn take(
        &self,
        socket: &PeerSocket,
        key: SubscriptionKey,
    ) -> StoreResult<Option<TakenPosition>> {
        let app = socket.app();
        let peer_id = &socket.grant.peer;
        let on_this_node = self.save_silent_connections(app, peer_id, key, Some(socket.id));
        let on_other_nodes = async {
            if !self.directory.is_on_other_nodes(app, peer_id) {
                return None;
            }

            let request = NodeRequest::SaveSilentConnections(app, peer_id.clone(), key);
            let mut repliers = Vec::new();
            for reply in self.nodes.collect_replies(request).await {
                repliers.extend(ProcessTag::try_from(reply).ok());
            }
            Some(repliers)
        };
        let ((), repliers) = join(on_this_node, on_other_nodes).await;

        let store = &self.context.store;
        let checkpoints = self.checkpoints.abandoned(key, repliers.as_deref()).await?;
        let now = self.context.environment.now();
        let keys = position_keys(key);
        let (Some(lowest), Some(highest)) = (checkpoints.first(), checkpoints.last()) else {
            return store.take_position(keys, now).await;
        };

        // Each row stands for one earlier connection, and any of them may be the one that is back.
        // So start from the lowest row, and use up only the highest.
        let closed = store.positions_under(keys.closed, now).await?;
        let lost = store.positions_under(keys.lost, now).await?;
        let saved_seqs = || closed.iter().chain(&lost).map(|row| row.seq);
        if saved_seqs().any(|seq| seq > highest.seq) {
            store.take_position(keys, now).await?;
        } else {
            let removal = SavedPosition {
                expires_at: now,
                ..*highest
            };
            store.save_positions(vec![removal]).await?;
        }

        Ok(Some(TakenPosition {
            seq: saved_seqs().fold(lowest.seq, u64::min),
            follows_planned_close: !closed.is_empty(),
        }))
    }

    /// Returns the last end of a subscription, and removes the peer's last ends beyond the limit.
    pub async fn read_last_end(
        &self,
        socket: &PeerSocket,
        key: SubscriptionKey,
    ) -> StoreResult<Option<SavedPosition>> {
        let store = &self.context.store;
        let now = self.context.environment.now();
        let mut rows = store.positions_under(last_ends_key(socket), now).await?;
        let id = last_end_id(key);
        let last_end = rows.iter().find(|row| row.connection == id).copied();

        if rows.len() > LAST_ENDS_MAX {
            // Subscriptions that begin together must agree on the rows, also among equally old ones.
            rows.sort_by_key(|row| Reverse((row.expires_at, row.connection)));
            self.remove(rows.split_off(LAST_ENDS_MAX));
        }
        Ok(last_end)
    }

    /// Sends a `gap` frame if a new subscription, which starts after `start`, skips messages that
    /// an earlier connection had not confirmed. `taken` is the result of [`Self::take`], and
    /// `last_end` that of [`Self::read_last_end`].
    pub async fn report_skipped(
        self: &Arc<Self>,
        socket: &PeerSocket,
        key: SubscriptionKey,
        label: &str,
        taken: Option<TakenPosition>,
        last_end: Option<SavedPosition>,
        start: u64,
    ) -> StoreResult<()> {
        let Some(earlier_end) = self.read_earlier_end(key, taken, last_end).await? else {
            return Ok(());
        };

        if earlier_end.seq < start {
            socket.write_direct(&encoder::text(&frame::gap(&[label.to_owned()])));
        }
        earlier_end.forget();
        Ok(())
    }

    /// Returns where an earlier connection has stopped, even if it is too late to resume there.
    pub async fn read_earlier_end(
        self: &Arc<Self>,
        key: SubscriptionKey,
        taken: Option<TakenPosition>,
        last_end: Option<SavedPosition>,
    ) -> StoreResult<Option<EarlierEnd>> {
        let mut rows = Vec::from_iter(last_end);
        if taken.is_none() {
            rows.extend(self.checkpoints.lapsed(key).await?);
        }

        let lowest_stored = rows.iter().map(|row| row.seq).min();
        let seq = taken.map(|taken| taken.seq).or(lowest_stored);
        Ok(seq.map(|seq| EarlierEnd {
            seq,
            rows,
            positions: self.clone(),
        }))
    }

    fn remove(&self, mut rows: Vec<SavedPosition>) {
        let now = self.context.environment.now();
        for row in &mut rows {
            row.expires_at = now;
        }
        muster_platform::spawn(self.write(rows));
    }

    /// Stores a taken position again, because the subscription that took it could not start.
    pub fn put_back(&self, socket: &PeerSocket, key: SubscriptionKey, taken: TakenPosition) {
        let position = self.lost_position(socket, key, taken.seq);
        muster_platform::spawn(self.write(vec![position]));
    }

    /// Stores a subscription's position for each of the peer's connections on this node that has
    /// the subscription and does not answer a ping.
    pub async fn save_silent_connections(
        &self,
        app: AppId,
        peer_id: &str,
        key: SubscriptionKey,
        except_connection: Option<u64>,
    ) {
        let mut connections =
            self.directory
                .find_open_or_closing(app, peer_id, OTHER_CONNECTIONS_MAX);
        connections.retain(|connection| Some(connection.socket().id) != except_connection);

        let checks = connections
            .iter()
            .map(|connection| self.hand_over_if_silent(&**connection, key));
        let positions: Vec<_> = join_all(checks).await.into_iter().flatten().collect();

        // A closing connection may be storing its own position. Writes are stored in order, so even
        // an empty write waits for that position.
        let is_any_closing = connections
            .iter()
            .any(|connection| !connection.socket().is_open());
        if is_any_closing || !positions.is_empty() {
            self.write(positions).await;
        }
    }

    async fn hand_over_if_silent(
        &self,
        connection: &dyn PeerHandle,
        key: SubscriptionKey,
    ) -> Option<SavedPosition> {
        let position = connection.find_sent_position(key)?;
        let point = position.point.clone();
        let positions: Arc<[SentPosition]> = Arc::new([position]);

        let socket = connection.socket();
        if confirm_within(socket, &positions, OTHER_CONNECTION_TIMEOUT).await {
            return None;
        }
        Some(self.lost_position(socket, key, point.hand_over()?))
    }

    /// Stores the positions of a connection that the node is about to close. The caller must have
    /// stopped the delivery of these subscriptions. Returns even if the store fails or is too slow.
    pub async fn save_before_close(&self, socket: &PeerSocket, positions: Vec<SentPosition>) {
        let positions = Arc::from(positions);
        let has_answered = confirm_within(socket, &positions, FINAL_PONG_TIMEOUT).await;

        let now = self.context.environment.now();
        let mut rows = Vec::new();
        for SentPosition { point, .. } in positions.iter() {
            let Some(seq) = point.end() else { continue };
            rows.push(SavedPosition {
                key: position_keys(point.key).closed,
                connection: socket.id,
                seq,
                expires_at: now.plus_ms(CLOSED_TTL_MS),
            });

            rows.extend(self.rows_of_end(socket, point, seq));

            // A silent client may have lost its network, and may need longer to come back.
            if !has_answered {
                rows.push(self.lost_position(socket, point.key, seq));
            }
        }

        self.write(rows).await;
    }

    /// Stores the positions of a connection that has broken, and then calls `on_saved`. `on_saved`
    /// is called even if the store fails or is too slow.
    pub fn save_after_loss(
        &self,
        socket: &PeerSocket,
        positions: &[SentPosition],
        on_saved: impl FnOnce() + Send + 'static,
    ) {
        let mut rows = Vec::new();
        for SentPosition { point, .. } in positions {
            if let Some(seq) = point.end() {
                rows.push(self.lost_position(socket, point.key, seq));
                rows.extend(self.rows_of_end(socket, point, seq));
            }
        }
        if rows.is_empty() {
            return on_saved();
        }

        let saved = self.write(rows);
        muster_platform::spawn(async move {
            saved.await;
            on_saved();
        });
    }

    /// Returns the rows that record a subscription's last end and remove its checkpoint. The node may
    /// exit before its checkpoints are next written.
    fn rows_of_end(
        &self,
        socket: &PeerSocket,
        point: &ResumePoint,
        seq: u64,
    ) -> Vec<SavedPosition> {
        let mut rows = vec![self.checkpoints.removal(socket.id, point.key)];

        if !is_anonymous(socket) {
            rows.push(SavedPosition {
                key: last_ends_key(socket),
                connection: last_end_id(point.key),
                seq,
                expires_at: self.context.environment.now().plus_ms(LAPSED_TTL_MS),
            });
        }
        rows
    }

    fn lost_position(&self, socket: &PeerSocket, key: SubscriptionKey, seq: u64) -> SavedPosition {
        SavedPosition {
            key: position_keys(key).lost,
            connection: socket.id,
            seq,
            expires_at: self.context.environment.now().plus_ms(LOST_TTL_MS),
        }
    }

    /// Queues a write at once. The returned future waits for the write, up to `SAVE_TIMEOUT`.
    fn write(&self, positions: Vec<SavedPosition>) -> impl Future<Output = ()> + Send + use<> {
        let (reply, saved) = Reply::channel();
        // The queue has no bounds, so submitting cannot fail.
        let _ = self
            .writes
            .try_submit(WriteWeight::row(0), PositionWrite { positions, reply });

        async move {
            let _ = tokio::time::timeout(SAVE_TIMEOUT, saved).await;
        }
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
