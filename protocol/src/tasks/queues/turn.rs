//! Fair ordering within a lane. Each client's tasks get consecutive turns starting at the front, so clients alternate
//! and a single index gives the order.

use super::id_of;
use super::terms::QueueAudience;
use crate::base::time::Timestamp;
use crate::tasks::task::Task;

/// A place in a lane: the turn, then the id.
pub type Place = (i64, [u8; 16]);

pub const START: Place = (0, [0; 16]);

/// The first turn in an empty lane. It grows with time, so that scans skip earlier dead rows.
#[must_use]
pub fn first(now: Timestamp) -> i64 {
    now.unix_ms() * 1_000
}

/// A new task's turn, given the lane's lowest and its client's highest at the same or a more urgent priority.
#[must_use]
pub fn next(lowest: Option<i64>, own_highest: Option<i64>, now: Timestamp) -> i64 {
    lowest.max(own_highest).map_or_else(|| first(now), |turn| turn + 1)
}

/// Whose quota a task counts against: the client's owner, or the client if it has none.
#[must_use]
pub fn owner_of(task: &Task) -> [u8; 16] {
    task.client_owner.map_or(*task.client.as_bytes(), |owner| *owner.as_bytes())
}

/// The unit of fairness in a task's lane. Shared lanes use the owner, so that more clients gain no extra turns.
#[must_use]
pub fn party_of(task: &Task, circle: QueueAudience) -> [u8; 16] {
    let lane = circle.lane(&task.capability);
    match (circle, &task.external_client) {
        (QueueAudience::Anybody | QueueAudience::Provider(_), _) => id_of(&[&lane, &owner_of(task)]),
        (_, Some(name)) => id_of(&[&lane, &owner_of(task), name.as_bytes()]),
        (_, None) => id_of(&[&lane, task.client.as_bytes()]),
    }
}
