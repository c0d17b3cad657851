//! Fair ordering within a lane.
//!
//! The jobs of a lane are divided into groups, usually one group per client. Each group's jobs get
//! consecutive positions, counted from the front of the lane. Different groups can use the same
//! positions, so sorting by position interleaves the groups. The store keeps the position in the
//! column `work.turn`.
//!
//! A lane's *audience* says whose agents may run its tasks.

use super::peer_messages::SendingPeer;
use super::record::Task;
use super::record::queue_record::{Lane, Priority, QueueAudience};
use super::record::trigger::Stranger;
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, UserId};
use crate::base::time::Timestamp;

/// The sort key of a job in its lane: its position, and then its id.
pub type LaneCursor = (i64, [u8; 16]);

pub const LANE_START: LaneCursor = (0, [0; 16]);

const HELD_LANE_PREFIX: [u8; 4] = *b"held";

/// Returns the lane for those tasks of `lane` whose replay has diverged. In their normal lane, the
/// workers that do not match would have to read past them for every other task.
#[must_use]
pub const fn held_lane(mut lane: Lane) -> Lane {
    [lane[0], lane[1], lane[2], lane[3]] = HELD_LANE_PREFIX;
    lane
}

#[must_use]
pub fn is_held_lane(lane: Lane) -> bool {
    lane.starts_with(&HELD_LANE_PREFIX)
}

/// Returns the position for the first job in an empty queue. The index may still contain the
/// deleted rows of earlier jobs. The position is based on the clock, so it is higher than theirs,
/// and an index scan can skip those rows.
#[must_use]
pub fn first_position(now: Timestamp) -> i64 {
    now.unix_ms() * 1_000
}

/// The existing positions in a queue, from which a new job's position is calculated. Jobs are
/// grouped, usually by client. `lowest` is the position of the first job in the whole queue. For
/// each priority, `highest` contains the position of this group's last job with that priority.
#[derive(Clone, Copy, Debug, Default)]
pub struct GroupPositions {
    pub lowest: Option<i64>,
    pub highest: [Option<i64>; 3],
}

impl GroupPositions {
    /// Returns the position for a job that is being retried. The job has already waited once, so it
    /// goes to the front.
    #[must_use]
    pub fn front(&self, now: Timestamp) -> i64 {
        self.lowest.unwrap_or_else(|| first_position(now))
    }

    /// Assigns a position to a new job. The job goes behind its group's jobs that have the same or
    /// a more urgent priority.
    pub fn assign(&mut self, priority: Priority, now: Timestamp) -> i64 {
        let group_highest = self.highest[..=priority as usize]
            .iter()
            .copied()
            .max()
            .flatten();
        let position = self
            .lowest
            .max(group_highest)
            .map_or_else(|| first_position(now), |position| position + 1);
        self.highest[priority as usize] = Some(position);
        position
    }

    /// Returns the priorities of the group's jobs that a new job at `priority` would overtake.
    /// These are the less urgent priorities at which the group has any jobs.
    #[must_use]
    pub fn overtaken_by(&self, priority: Priority) -> Vec<Priority> {
        let is_overtaken =
            |other: &Priority| *other > priority && self.highest[*other as usize].is_some();
        [Priority::Normal, Priority::Idle]
            .into_iter()
            .filter(is_overtaken)
            .collect()
    }

    /// Returns the new position of an overtaken job, which must come after the position `ahead`.
    pub fn move_behind(&mut self, priority: Priority, position: i64, ahead: i64) -> i64 {
        let moved = position.max(ahead + 1);
        let highest = &mut self.highest[priority as usize];
        *highest = Some(moved).max(*highest);
        moved
    }
}

/// Returns the account whose quota a task counts against. The account is the client's owner, or the
/// client itself if the client has no owner.
#[must_use]
pub fn owner_of(task: &Task) -> [u8; 16] {
    owner_of_client(task.client, task.client_owner)
}

/// Returns the key under which a task counts against the limit on open tasks. A task that handles
/// an incoming message, offer or vote counts against the sender, or against the sender's owner if
/// that is another user. If it counted against the recipient, any agent could use up the
/// recipient's limit.
#[must_use]
pub fn quota_key(task: &Task) -> [u8; 16] {
    // `trigger` is set only if the task handles an incoming message, offer or vote.
    let Some(trigger) = task.trigger() else {
        return owner_of(task);
    };
    if let Some(peer) = SendingPeer::of_task(task) {
        return peer.quota_key(task.client);
    }

    // Count messages separately from offers and votes, so that a backlog of messages does not
    // prevent the sender from making offers. Mailboxes already limit the number of messages.
    let kind: &[u8] = if trigger.message_id.is_some() {
        b"messages"
    } else {
        b"deals"
    };

    match task.stranger() {
        Some(Stranger::User(owner)) => derive_id(&[kind, owner.as_bytes()]),
        Some(Stranger::Ownerless) | None => derive_id(&[kind, trigger.from_agent_id.as_bytes()]),
    }
}

/// Like [`owner_of`], for a task that does not exist yet.
#[must_use]
pub fn owner_of_client(client: AgentId, owner: Option<UserId>) -> [u8; 16] {
    owner.map_or(*client.as_bytes(), |owner| *owner.as_bytes())
}

/// Returns the key of a task's group for fair ordering. If several owners share the lane, each
/// owner is one group. An owner therefore cannot get a larger share by using more client agents.
///
/// Scheduled tasks form separate groups, so that an end user's chat message does not wait behind a
/// burst of scheduled tasks.
#[must_use]
pub fn fairness_group(task: &Task, audience: QueueAudience, fair_tag: Option<&str>) -> [u8; 16] {
    let lane = audience.lane(&task.capability);
    let is_scheduled = task.schedule().is_some();
    let end_user = task.external_client.as_ref().filter(|_| !is_scheduled);
    // If several owners can submit tasks to the queue, each owner is one group. In other queues,
    // the owner can choose a tag (`fair_tag`), and tasks are grouped by their value for that tag. A
    // task without the tag is grouped by its end user, or else by its client.
    let group = match (audience, fair_tag.and_then(|name| task.tag(name)), end_user) {
        (QueueAudience::Anybody | QueueAudience::Provider(_) | QueueAudience::Handler(_), ..) => {
            derive_id(&[&lane, &quota_key(task)])
        }
        (_, Some(value), _) => derive_id(&[&lane, &owner_of(task), b"tag", value.as_bytes()]),
        (_, None, Some(name)) => derive_id(&[&lane, &owner_of(task), name.as_bytes()]),
        (_, None, None) => derive_id(&[&lane, task.client.as_bytes()]),
    };

    if is_scheduled {
        derive_id(&[&group, b"schedule"])
    } else {
        group
    }
}
