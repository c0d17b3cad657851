//! Fair ordering within a lane. Each client's tasks get consecutive positions starting at the
//! front, so clients alternate and a single index gives the order. The store keeps a position in
//! the column `work.turn`.

use super::record::Task;
use super::record::terms::{Priority, QueueAudience};
use crate::base::idempotency::id_of;
use crate::base::ids::{AgentId, UserId};
use crate::base::time::Timestamp;

/// A place in a lane: the position, then the id.
pub type Place = (i64, [u8; 16]);

pub const START: Place = (0, [0; 16]);

/// The first position in an empty lane. It grows with time, so that scans skip earlier dead rows.
#[must_use]
pub fn first(now: Timestamp) -> i64 {
    now.unix_ms() * 1_000
}

/// The lowest position in a lane, and one party's highest at each priority.
#[derive(Clone, Copy, Debug, Default)]
pub struct Positions {
    pub lowest: Option<i64>,
    pub highest: [Option<i64>; 3],
}

impl Positions {
    /// The position of a job that is tried again. It has already waited, so it goes to the front.
    #[must_use]
    pub fn front(&self, now: Timestamp) -> i64 {
        self.lowest.unwrap_or_else(|| first(now))
    }

    /// Takes the position of a new job: behind its party's others of the same or a more urgent
    /// priority.
    pub fn take(&mut self, priority: Priority, now: Timestamp) -> i64 {
        let own = self.highest[..=priority as usize]
            .iter()
            .copied()
            .max()
            .flatten();
        let position = self
            .lowest
            .max(own)
            .map_or_else(|| first(now), |position| position + 1);
        self.highest[priority as usize] = Some(position);
        position
    }

    /// The less urgent priorities at which the party has jobs.
    #[must_use]
    pub fn overtaken_by(&self, priority: Priority) -> Vec<Priority> {
        let is_overtaken =
            |other: &Priority| *other > priority && self.highest[*other as usize].is_some();
        [Priority::Normal, Priority::Idle]
            .into_iter()
            .filter(is_overtaken)
            .collect()
    }

    /// The position of an overtaken job that must come after `ahead`.
    pub fn move_behind(&mut self, priority: Priority, position: i64, ahead: i64) -> i64 {
        let moved = position.max(ahead + 1);
        let highest = &mut self.highest[priority as usize];
        *highest = Some(moved).max(*highest);
        moved
    }
}

/// The account whose quota a task counts against: the client's owner, or the client if it has none.
#[must_use]
pub fn owner_of(task: &Task) -> [u8; 16] {
    owner_of_client(task.client, task.client_owner)
}

/// The key under which an open task is counted. What others send to an agent must not use up its
/// owner's limit.
#[must_use]
pub fn quota_key(task: &Task) -> [u8; 16] {
    let Some(trigger) = task.trigger() else {
        return owner_of(task);
    };
    // Mailboxes bound messages. A backlog of those must not keep their sender from making offers.
    let kind: &[u8] = if trigger.message_id.is_some() {
        b"messages"
    } else {
        b"deals"
    };
    id_of(&[kind, trigger.from_agent_id.as_bytes()])
}

/// Like [`owner_of`], for a task that does not exist yet.
#[must_use]
pub fn owner_of_client(client: AgentId, owner: Option<UserId>) -> [u8; 16] {
    owner.map_or(*client.as_bytes(), |owner| *owner.as_bytes())
}

/// The unit of fairness in a task's lane. Shared lanes use the owner, so that more clients gain no
/// larger share.
///
/// Scheduled tasks are a party apart from their end users, so that a chat does not wait for all
/// digests of a morning.
#[must_use]
pub fn party_of(task: &Task, audience: QueueAudience, fair_tag: Option<&str>) -> [u8; 16] {
    let lane = audience.lane(&task.capability);
    let is_scheduled = task.schedule().is_some();
    let end_user = task.external_client.as_ref().filter(|_| !is_scheduled);
    let party = match (audience, fair_tag.and_then(|name| task.tag(name)), end_user) {
        (QueueAudience::Anybody | QueueAudience::Provider(_) | QueueAudience::Handler(_), ..) => {
            id_of(&[&lane, &quota_key(task)])
        }
        (_, Some(value), _) => id_of(&[&lane, &owner_of(task), b"tag", value.as_bytes()]),
        (_, None, Some(name)) => id_of(&[&lane, &owner_of(task), name.as_bytes()]),
        (_, None, None) => id_of(&[&lane, task.client.as_bytes()]),
    };

    if is_scheduled {
        id_of(&[&party, b"schedule"])
    } else {
        party
    }
}
