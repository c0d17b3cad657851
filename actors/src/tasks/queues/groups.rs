//! Groups at `/v1` whose members have slots. Every node knows them all, so messages are queued even while no member is
//! connected.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AppId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::{ChannelId, GroupMessage, channel_id};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::queues::job::MESSAGE_KEPT_MS;
use muster_protocol::tasks::queues::{Lane, id_of};
use parking_lot::{Mutex, RwLock};

use super::notifications::Hints;
use super::{Command, Queues, Reply};
use crate::ports::store::{StoreError, StoreResult, WorkGroup};

const GROUPS_PER_APP_MAX: usize = 10_000;
/// Each group stores its own copy of every message.
const GROUPS_PER_CHANNEL_MAX: usize = 32;
/// How often a group's use is recorded in the store.
const NOTE_EVERY_MS: i64 = 60_000;
/// A group unused for this long counts as abandoned.
const LEFT_MS: i64 = 300_000;
/// Overlap between incremental reads; exceeds clock skew plus transaction time.
const LOOK_BACK_MS: i64 = 60_000;

#[derive(Default)]
pub(super) struct Groups {
    /// When each group last had a member.
    known: RwLock<HashMap<ChannelId, HashMap<Lane, Timestamp>>>,
    read_at: Mutex<Option<Timestamp>>,
}

impl Groups {
    pub fn note(&self, WorkGroup { lane, channel, used_at }: WorkGroup) {
        self.known.write().entry(channel).or_default().insert(lane, used_at);
    }
}

impl Queues {
    pub(super) async fn read_groups(&self) -> StoreResult<()> {
        let now = self.context.environment.now();
        let oldest = now.plus_ms(-MESSAGE_KEPT_MS);
        let since = self.groups.read_at.lock().map_or(oldest, |at| at.plus_ms(-LOOK_BACK_MS));
        self.context.store.groups_since(since).await?.into_iter().for_each(|group| self.groups.note(group));
        *self.groups.read_at.lock() = Some(now);
        self.groups.known.write().retain(|_, groups| {
            groups.retain(|_, used_at| *used_at >= oldest);
            !groups.is_empty()
        });
        Ok(())
    }

    /// Marks a group as in use and returns its lane.
    pub(crate) async fn use_group(&self, app: AppId, channel: &str, group: &str) -> Result<Lane, Problem> {
        let (channel, used_at) = (channel_id(app, channel), self.context.environment.now());
        let lane = id_of(&[&channel, group.as_bytes()]);
        let known =
            self.groups.known.read().get(&channel).map(|groups| (groups.get(&lane).copied(), groups.len()));
        match known {
            Some((Some(noted_at), _)) if used_at.ms_since(noted_at) < NOTE_EVERY_MS => return Ok(lane),
            Some((None, GROUPS_PER_CHANNEL_MAX..)) => return Err(Problem::TooManyGroups),
            _ => {}
        }
        let group = WorkGroup { lane, channel, used_at };
        self.context.store.use_group(app, group, GROUPS_PER_APP_MAX).await.map_err(|error| match error {
            StoreError::LimitReached => Problem::TooManyGroups,
            _ => Problem::BackendError,
        })?;
        self.spread(Hints { groups: vec![group], ..Hints::default() });
        Ok(lane)
    }

    /// The copies of a message for the groups of its channel.
    pub(crate) fn copies(
        self: &Arc<Self>,
        app: AppId,
        channel: &str,
        said: impl FnOnce() -> Json,
    ) -> Result<Vec<GroupMessage>, Problem> {
        let known = self.groups.known.read();
        let Some(groups) = known.get(&channel_id(app, channel)) else { return Ok(Vec::new()) };
        let owner = *app.as_bytes();
        if self.wants_count(owner) {
            let queues = self.clone();
            tokio::spawn(async move { queues.recount(owner).await });
        }
        // An abandoned group must not fill the quota that the app's other groups share.
        let (now, is_tight) = (self.context.environment.now(), self.is_half_full(owner));
        let served = groups.iter().filter(|(_, used_at)| !is_tight || now.ms_since(**used_at) < LEFT_MS);
        let lanes: Vec<Lane> = served.map(|(lane, _)| *lane).collect();
        if !lanes.is_empty() && !self.take_room(owner, lanes.len() as u64) {
            return Err(Problem::QueueFull);
        }
        let said = said();
        let id = || TaskId::new(now, self.context.environment.id_entropy());
        Ok(lanes
            .iter()
            .map(|lane| GroupMessage { id: id(), app, lane: *lane, said: said.clone(), now })
            .collect())
    }

    /// Enqueues the copies, in call order.
    pub(crate) fn queue(
        &self,
        app: AppId,
        copies: Vec<GroupMessage>,
        then: impl FnOnce(Result<(), Refusal>) + Send + 'static,
    ) {
        let bytes = copies.iter().map(|copy| copy.said.as_bytes().len().max(1024)).sum();
        match self.message_room.try_take(app, bytes) {
            Some(room) => self.send(Command::Queue(copies, Reply::new(room, then))),
            None => then(Err(ErrorCode::Overloaded.into())),
        }
    }
}
