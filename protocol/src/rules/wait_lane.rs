//! Decides the order in which the wait lanes of one limit counter are served.
//!
//! Under a `fair` rule, the lanes with the same tag value form a *party*, and the parties are
//! served round-robin. For example, suppose that one rule is fair between organisations, and
//! another rule gives each user a separate wait lane. Without parties, an organisation with more
//! users would be served more often.

use std::collections::HashMap;

use super::limit_counter::LimitCounterId;
use crate::base::ids::{TaskId, UserId};
use crate::base::time::Timestamp;
use crate::tasks::record::queue_record::Lane;

/// The stored row of a wait lane.
#[derive(Clone, Copy, Debug)]
pub struct WaitLane {
    pub lane: Lane,
    pub owner: UserId,
    /// The exhausted counter that the lane waits for.
    pub counter_id: LimitCounterId,
    pub party: Option<[u8; 16]>,
    /// The lanes of one counter are served in the order of this field, and then of `served_at`. The
    /// value is 0 until a position has been assigned.
    pub position: i64,
    /// When the lane was created, or last released a job to its normal queue.
    pub served_at: Timestamp,
    /// The last job that left this lane for its normal queue. It is set only while that job still
    /// waits for a worker.
    pub admitted: Option<TaskId>,
}

impl WaitLane {
    /// Attaches the lane to a counter. If the counter changes, the lane loses its position.
    pub fn wait_for(&mut self, counter_id: LimitCounterId) {
        if counter_id != self.counter_id {
            self.counter_id = counter_id;
            self.position = 0;
        }
    }

    /// Returns the key by which lanes are grouped for round-robin order. A lane without a party is
    /// its own group.
    fn group_key(&self) -> [u8; 16] {
        self.party.unwrap_or(self.lane)
    }
}

/// A map that says where to insert a wait lane among the lanes that wait for the same counter. The
/// key is the counter and the lane's party (its group, such as a customer). The value is the
/// position after which the lane is inserted.
///
/// That position is normally the position of the party's last lane. But it is never lower than the
/// position of the counter's first lane.
pub type InsertPositions = HashMap<(LimitCounterId, Option<[u8; 16]>), i64>;

/// Moves each of these wait lanes behind the other lanes of its party (its group, such as a
/// customer). Call this for lanes that are new or have just released jobs.
pub fn move_back<'a>(
    lanes: impl Iterator<Item = &'a mut WaitLane>,
    mut insert_positions: InsertPositions,
) {
    for lane in lanes {
        let insert_after = insert_positions
            .entry((lane.counter_id, lane.party))
            .or_default();
        lane.position = lane.position.max(*insert_after) + 1;
        if lane.party.is_some() {
            *insert_after = lane.position;
        }
    }
}

/// Divides `job_count` jobs evenly among the parties of these lanes, and then among each party's
/// lanes. Returns pairs of a lane and its number of jobs. Lanes that get no jobs are left out.
#[must_use]
pub fn distribute_jobs(lanes: &[WaitLane], job_count: usize) -> Vec<(WaitLane, usize)> {
    let mut groups: Vec<Vec<usize>> = Vec::new();
    for (index, lane) in lanes.iter().enumerate() {
        match groups
            .iter_mut()
            .find(|group| lanes[group[0]].group_key() == lane.group_key())
        {
            Some(group) => group.push(index),
            None => groups.push(vec![index]),
        }
    }

    let mut job_counts = vec![0; lanes.len()];
    for (job_index, group) in groups.iter().cycle().take(job_count).enumerate() {
        let round = job_index / groups.len();
        let lane_index = group[round % group.len()];
        job_counts[lane_index] += 1;
    }

    lanes
        .iter()
        .copied()
        .zip(job_counts)
        .filter(|(_, count)| *count > 0)
        .collect()
}
