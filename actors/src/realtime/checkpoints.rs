//! Stores the positions of open subscriptions, so that they can resume after their node has crashed.
//!
//! A *position* is the sequence number (seq) of the last message that a client has confirmed. A
//! *checkpoint* is the stored position of a subscription that is still open. It names the process
//! that wrote it, and is used only once that process is gone. Otherwise, a peer's second connection
//! would start with messages that its first connection has just received.

use std::sync::{Arc, Weak};
use std::time::Duration;

use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_store::StoreResult;
use muster_store::types::{SavedPosition, SubscriptionKey};
use parking_lot::Mutex;

use super::resume_point::ResumePoint;
use crate::context::Context;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the store's load. If more checkpoints are due, they take turns.
const WRITES_PER_ROUND_MAX: usize = 1_000;
/// How long a checkpoint may lag behind a position that has moved.
const MOVED_INTERVAL_MS: i64 = 5_000;
/// How often an unchanged checkpoint is written again, so that it does not expire.
const RENEWAL_INTERVAL_MS: i64 = 5 * 60_000;
/// A checkpoint stays valid for at least ten minutes after a crash, like the position of a lost
/// connection.
const VALID_MS: i64 = RENEWAL_INTERVAL_MS + 10 * 60_000;
/// How long Muster remembers a position from which a subscription can no longer resume, to tell a
/// returning peer that it has skipped messages.
pub(super) const LAPSED_TTL_MS: i64 = 23 * 60 * 60_000;
const TTL_MS: i64 = VALID_MS + LAPSED_TTL_MS;

/// Identifies a node's process in its checkpoints.
pub(super) type ProcessTag = u32;

pub(super) fn process_tag(node: &NodeKey) -> ProcessTag {
    let [a, b, c, d, ..] = derive_id(&[node.to_string().as_bytes()]);
    u32::from_be_bytes([a, b, c, d])
}

fn checkpoint_key(key: SubscriptionKey) -> SubscriptionKey {
    derive_id(&[key.as_slice(), b"checkpoint".as_slice()])
}

/// An open subscription, and what the store has of it.
struct TrackedPoint {
    point: Weak<ResumePoint>,
    /// The stored checkpoint. Its `seq` means nothing until `stored_at` is set.
    row: SavedPosition,
    stored_at: Option<Timestamp>,
}

impl TrackedPoint {
    fn open_point(&self) -> Option<Arc<ResumePoint>> {
        self.point.upgrade().filter(|point| !point.has_ended())
    }

    /// Returns the row to write, if one is due. An expired row removes the checkpoint.
    fn due_row(&self, now: Timestamp) -> Option<SavedPosition> {
        let Some(point) = self.open_point() else {
            return Some(SavedPosition {
                expires_at: now,
                ..self.row
            });
        };

        let seq = point.confirmed_seq()?;
        let interval_ms = if seq == self.row.seq {
            RENEWAL_INTERVAL_MS
        } else {
            MOVED_INTERVAL_MS
        };
        let is_due = self
            .stored_at
            .is_none_or(|stored_at| now.ms_since(stored_at) >= interval_ms);
        is_due.then_some(SavedPosition {
            seq,
            expires_at: now.plus_ms(TTL_MS),
            ..self.row
        })
    }
}

#[derive(Default)]
struct NewPoints {
    points: Vec<TrackedPoint>,
    /// The writer runs only while there are subscriptions to track.
    is_writer_running: bool,
}

pub(super) struct Checkpoints {
    context: Arc<Context>,
    own_tag: ProcessTag,
    new_points: Mutex<NewPoints>,
}

impl Checkpoints {
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        // A node without a cluster has the same key after a restart.
        let own_tag = if context.cluster.is_alone() {
            ProcessTag::from_be_bytes(context.environment.random())
        } else {
            process_tag(context.cluster.me())
        };

        Arc::new(Self {
            own_tag,
            context,
            new_points: Mutex::default(),
        })
    }

    /// Keeps a checkpoint of the subscription until the subscription ends.
    pub fn track(self: &Arc<Self>, connection_id: u64, point: &Arc<ResumePoint>) {
        let tracked = TrackedPoint {
            point: Arc::downgrade(point),
            row: self.removal(connection_id, point.key),
            stored_at: None,
        };

        let mut new_points = self.new_points.lock();
        new_points.points.push(tracked);
        if !std::mem::replace(&mut new_points.is_writer_running, true) {
            muster_platform::spawn(self.clone().write_while_needed());
        }
    }

    /// Returns an expired row, which removes the checkpoint of a subscription on this node. The upper
    /// half of a row's `connection` is the tag of the process.
    pub fn removal(&self, connection_id: u64, key: SubscriptionKey) -> SavedPosition {
        SavedPosition {
            key: checkpoint_key(key),
            connection: (u64::from(self.own_tag) << 32) | (connection_id & u64::from(u32::MAX)),
            seq: 0,
            expires_at: self.context.environment.now(),
        }
    }

    /// Returns the valid checkpoints that crashed processes have left of a subscription, lowest first.
    ///
    /// If the other nodes have just been sent a request, `repliers` lists those that have replied.
    /// A client can come back sooner than the cluster notices a crash.
    pub async fn abandoned(
        &self,
        key: SubscriptionKey,
        repliers: Option<&[ProcessTag]>,
    ) -> StoreResult<Vec<SavedPosition>> {
        let store = &self.context.store;
        let valid_after = self.context.environment.now().plus_ms(LAPSED_TTL_MS);
        let mut rows = store
            .positions_under(checkpoint_key(key), valid_after)
            .await?;
        rows.retain(|row| !self.is_writer_alive(row, repliers));
        Ok(rows)
    }

    /// Returns the checkpoints of a subscription that are too old to resume from.
    pub async fn lapsed(&self, key: SubscriptionKey) -> StoreResult<Vec<SavedPosition>> {
        let store = &self.context.store;
        let now = self.context.environment.now();
        let mut rows = store.positions_under(checkpoint_key(key), now).await?;
        rows.retain(|row| row.expires_at <= now.plus_ms(LAPSED_TTL_MS));
        Ok(rows)
    }

    fn is_writer_alive(&self, row: &SavedPosition, repliers: Option<&[ProcessTag]>) -> bool {
        let is_writer = |tag: ProcessTag| u64::from(tag) == row.connection >> 32;
        if is_writer(self.own_tag) {
            return true;
        }
        if let Some(repliers) = repliers {
            return repliers.iter().copied().any(is_writer);
        }

        let members = self.context.cluster.members().borrow().clone();
        members
            .nodes
            .iter()
            .any(|member| !member.suspect && is_writer(process_tag(&member.key)))
    }

    async fn write_while_needed(self: Arc<Self>) {
        let mut points = Vec::new();
        loop {
            tokio::time::sleep(ROUND_INTERVAL).await;
            {
                let mut new_points = self.new_points.lock();
                points.append(&mut new_points.points);
                if points.is_empty() {
                    new_points.is_writer_running = false;
                    return;
                }
            }

            points = self.write_round(points).await;
        }
    }

    /// Writes the checkpoints that are due. Returns the points that still need tracking, with those
    /// that have just had their turn at the end.
    async fn write_round(&self, points: Vec<TrackedPoint>) -> Vec<TrackedPoint> {
        let now = self.context.environment.now();
        let mut remaining = Vec::with_capacity(points.len());
        let mut due = Vec::new();
        for tracked in points {
            if tracked.stored_at.is_none() && tracked.open_point().is_none() {
                continue;
            }
            match tracked.due_row(now) {
                Some(row) if due.len() < WRITES_PER_ROUND_MAX => due.push((tracked, row)),
                _ => remaining.push(tracked),
            }
        }
        if due.is_empty() {
            return remaining;
        }

        // A connection that subscribes again gets the same row. The store keeps the last write of
        // a row, so the removals go first, and cannot remove the new subscription's checkpoint.
        due.sort_by_key(|(_, row)| row.expires_at);
        let rows = due.iter().map(|(_, row)| *row).collect();
        if let Err(error) = self.context.store.save_positions(rows).await {
            tracing::warn!(%error, "cannot store the read positions of open realtime subscriptions. \
                The node will try again");
            remaining.extend(due.into_iter().map(|(tracked, _)| tracked));
            return remaining;
        }

        for (mut tracked, row) in due {
            if row.expires_at > now {
                tracked.row = row;
                tracked.stored_at = Some(now);
                remaining.push(tracked);
            }
        }
        remaining
    }
}
