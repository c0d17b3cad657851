//! The order in which the wait lanes of one allowance are served.
//!
//! Under a `fair` rule the lanes of one *party* share their turns. Otherwise an organisation would
//! get a turn for each of its users as soon as another rule gives every user a wait lane.

use std::collections::HashMap;

use super::allowance::AllowanceId;
use crate::base::ids::{TaskId, UserId};
use crate::base::time::Timestamp;
use crate::tasks::record::terms::Lane;

/// The row of a wait lane.
#[derive(Clone, Copy, Debug)]
pub struct WaitLane {
    pub lane: Lane,
    pub owner: UserId,
    /// The allowance that it waits for.
    pub allowance: AllowanceId,
    pub party: Option<[u8; 16]>,
    /// The lanes of one allowance are served in this order, and then by `served_at`. It is 0 until
    /// the lane has a place.
    pub position: i64,
    /// When it was added, or has last admitted a job.
    pub served_at: Timestamp,
    /// The last job that it has admitted, as long as that waits for a worker.
    pub admitted: Option<TaskId>,
}

impl WaitLane {
    pub fn wait_for(&mut self, allowance: AllowanceId) {
        if allowance != self.allowance {
            self.allowance = allowance;
            self.position = 0;
        }
    }

    /// The lanes with the same value take turns as one.
    fn group(&self) -> [u8; 16] {
        self.party.unwrap_or(self.lane)
    }
}

/// By allowance and party: the higher of the allowance's lowest position and the party's highest.
pub type Fronts = HashMap<(AllowanceId, Option<[u8; 16]>), i64>;

/// Moves each lane that is new or was just served behind the others of its party.
pub fn move_back<'a>(lanes: impl Iterator<Item = &'a mut WaitLane>, mut fronts: Fronts) {
    for lane in lanes {
        let front = fronts.entry((lane.allowance, lane.party)).or_default();
        lane.position = lane.position.max(*front) + 1;
        if lane.party.is_some() {
            *front = lane.position;
        }
    }
}

/// Divides the room for `jobs` evenly among the parties of these lanes, and then among each party's
/// lanes.
#[must_use]
pub fn share_out(lanes: &[WaitLane], jobs: usize) -> Vec<(WaitLane, usize)> {
    let mut groups: Vec<Vec<usize>> = Vec::new();
    for (place, lane) in lanes.iter().enumerate() {
        match groups
            .iter_mut()
            .find(|group| lanes[group[0]].group() == lane.group())
        {
            Some(group) => group.push(place),
            None => groups.push(vec![place]),
        }
    }

    let mut shares = vec![0; lanes.len()];
    for (nth, group) in groups.iter().cycle().take(jobs).enumerate() {
        shares[group[nth / groups.len() % group.len()]] += 1;
    }

    lanes
        .iter()
        .copied()
        .zip(shares)
        .filter(|(_, share)| *share > 0)
        .collect()
}
