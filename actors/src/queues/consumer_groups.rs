//! Queues realtime messages for consumer groups. A consumer group is a set of subscribers of a
//! realtime channel (`/v1`), only one of which should process each message. Each group has its own
//! lane.
//!
//! Every node knows all groups, so a group's messages are queued even while none of its members is
//! connected.
//!
//! Each app has its own channels and quota. `hints` holds this node's list of groups, and announces
//! changes to the other nodes.

use std::collections::HashMap;
use std::sync::Arc;

use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::{AppId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::{GroupMessage, channel_id};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::lifecycle::job::MESSAGE_RETENTION_MS;
use muster_protocol::tasks::record::queue_record::Lane;
use muster_store::types::ConsumerGroup;
use muster_store::{StoreError, StoreResult};
use parking_lot::Mutex;

use super::command::DispatcherCommand;
use super::hints::QueueHints;
use super::quota::OpenJobQuota;
use super::state::QueueState;
use crate::runtime::fair_semaphore::FairSemaphore;

/// The maximum total size of the messages that wait to be stored.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
const GROUPS_PER_APP_MAX: usize = 10_000;
/// This limit is low, because each group stores its own copy of every message.
const GROUPS_PER_CHANNEL_MAX: usize = 32;
/// How often a group's use is recorded in the store.
const RECORD_USE_EVERY_MS: i64 = 60_000;
/// A group that has not been used for this long counts as abandoned.
const ABANDONED_AFTER_MS: i64 = 300_000;
/// Each refresh reads the consumer groups that were used since the previous refresh. The query
/// looks further back by this many milliseconds, so that it misses no group. The value must exceed
/// the clock skew plus the duration of a transaction.
const LOOK_BACK_MS: i64 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupStatus {
    /// The group has never existed, or has expired.
    Unknown,
    Active,
    Abandoned,
}

fn lane_of(channel: &[u8], group: &str) -> Lane {
    derive_id(&[channel, group.as_bytes()])
}

pub(crate) struct ConsumerGroups {
    state: Arc<QueueState>,
    hints: Arc<QueueHints>,
    quota: Arc<OpenJobQuota>,
    byte_permits: FairSemaphore<AppId>,
    last_refresh_at: Mutex<Option<Timestamp>>,
    /// For each app, the copies that abandoned groups did not get, and that the store has yet to
    /// record as lost.
    skipped_copies: Mutex<HashMap<AppId, u64>>,
}

impl ConsumerGroups {
    pub(super) fn new(
        state: &Arc<QueueState>,
        hints: &Arc<QueueHints>,
        quota: &Arc<OpenJobQuota>,
    ) -> Self {
        let byte_permits = FairSemaphore::new(MESSAGE_BYTES_MAX);
        Self {
            state: state.clone(),
            hints: hints.clone(),
            quota: quota.clone(),
            byte_permits,
            last_refresh_at: Mutex::default(),
            skipped_copies: Mutex::default(),
        }
    }

    /// Reads the groups that other nodes have used, and records the messages that this node has
    /// skipped.
    pub(super) async fn refresh(&self) -> StoreResult<()> {
        let now = self.state.now();
        let oldest = now.plus_ms(-MESSAGE_RETENTION_MS);
        let since = self
            .last_refresh_at
            .lock()
            .map_or(oldest, |at| at.plus_ms(-LOOK_BACK_MS));

        for group in self.state.context.store.groups_since(since).await? {
            self.hints.record_group(group);
        }

        *self.last_refresh_at.lock() = Some(now);
        self.hints.groups.write().retain(|_, groups| {
            groups.retain(|_, used_at| *used_at >= oldest);
            !groups.is_empty()
        });
        self.record_skipped_copies(now).await
    }

    async fn record_skipped_copies(&self, now: Timestamp) -> StoreResult<()> {
        let store = &self.state.context.store;
        let skipped = self.skipped_copies.lock().clone();
        for (app, count) in skipped {
            store.record_lost_group_messages(app, count, now).await?;

            // More copies may have been skipped during the write.
            let mut skipped_copies = self.skipped_copies.lock();
            let total = skipped_copies.remove(&app).unwrap_or_default();
            if total > count {
                skipped_copies.insert(app, total - count);
            }
        }
        Ok(())
    }

    /// Returns what this node knows of a group, without asking the store.
    pub(crate) fn status(&self, app: AppId, channel: &str, group: &str) -> GroupStatus {
        let channel = channel_id(app, channel);
        let lane = lane_of(&channel, group);
        let groups = self.hints.groups.read();
        let used_at = groups.get(&channel).and_then(|lanes| lanes.get(&lane));
        match used_at.map(|at| self.state.now().ms_since(*at)) {
            Some(idle_ms) if idle_ms < ABANDONED_AFTER_MS => GroupStatus::Active,
            Some(idle_ms) if idle_ms <= MESSAGE_RETENTION_MS => GroupStatus::Abandoned,
            _ => GroupStatus::Unknown,
        }
    }

    /// Marks a group as in use and returns its lane.
    pub(crate) async fn use_group(
        &self,
        app: AppId,
        channel: &str,
        group: &str,
    ) -> Result<Lane, Problem> {
        let channel = channel_id(app, channel);
        let used_at = self.state.now();
        let lane = lane_of(&channel, group);

        if let Some(channel_groups) = self.hints.groups.read().get(&channel) {
            match channel_groups.get(&lane) {
                Some(recorded_at) if used_at.ms_since(*recorded_at) < RECORD_USE_EVERY_MS => {
                    return Ok(lane);
                }
                None if channel_groups.len() >= GROUPS_PER_CHANNEL_MAX => {
                    return Err(Problem::TooManyGroups);
                }
                _ => {}
            }
        }

        let group = ConsumerGroup {
            lane,
            channel,
            used_at,
        };
        self.state
            .context
            .store
            .use_group(app, group, GROUPS_PER_APP_MAX)
            .await
            .map_err(|error| match error {
                StoreError::LimitReached => Problem::TooManyGroups,
                _ => Problem::BackendError,
            })?;

        self.hints.group_used(group);
        Ok(lane)
    }

    /// Returns one copy of a message for each group of its channel, and counts the copies against
    /// the app's quota.
    pub(crate) fn message_copies(
        &self,
        app: AppId,
        channel: &str,
        build_payload: impl FnOnce() -> Json,
    ) -> Result<Vec<GroupMessage>, Problem> {
        let groups_by_channel = self.hints.groups.read();
        let Some(groups) = groups_by_channel.get(&channel_id(app, channel)) else {
            return Ok(Vec::new());
        };

        let owner = *app.as_bytes();
        if self.quota.begin_count_if_needed(owner) {
            let quota = self.quota.clone();
            muster_platform::spawn(async move { quota.recount(owner).await });
        }

        // Once half of the app's quota is used, stop queueing messages for abandoned groups. Their
        // messages would otherwise fill the quota and block the app's active groups.
        let is_quota_tight = self.quota.is_half_full(owner);
        let now = self.state.now();
        let receiving_groups = groups
            .iter()
            .filter(|(_, used_at)| !is_quota_tight || now.ms_since(**used_at) < ABANDONED_AFTER_MS);
        let lanes: Vec<Lane> = receiving_groups.map(|(lane, _)| *lane).collect();
        if !lanes.is_empty() && !self.quota.try_add(owner, lanes.len() as u64) {
            return Err(Problem::QueueFull);
        }

        let skipped_count = groups.len() - lanes.len();
        if skipped_count > 0 {
            *self.skipped_copies.lock().entry(app).or_default() += skipped_count as u64;
        }

        let payload = build_payload();
        let new_id = || TaskId::new(now, self.state.context.environment.id_entropy());
        Ok(lanes
            .iter()
            .map(|lane| GroupMessage {
                id: new_id(),
                app,
                lane: *lane,
                envelope: payload.clone(),
                now,
            })
            .collect())
    }

    /// Queues the copies of a message. Messages are queued in the order of the calls.
    pub(crate) fn enqueue(
        &self,
        app: AppId,
        copies: Vec<GroupMessage>,
        on_result: impl FnOnce(Result<(), Refusal>) + Send + 'static,
    ) {
        let bytes = copies
            .iter()
            .map(|copy| copy.envelope.as_bytes().len().max(1024))
            .sum();
        match self.byte_permits.try_acquire(app, bytes) {
            Some(permit) => self.state.send(DispatcherCommand::AddMessages(
                copies.iter().map(GroupMessage::job).collect(),
                Reply::new(on_result).with_permit(permit),
            )),
            None => on_result(Err(ErrorCode::Overloaded.into())),
        }
    }
}
