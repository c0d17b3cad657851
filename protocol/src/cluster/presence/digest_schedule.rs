//! Decides which peers get a digest in each second.
//!
//! A digest lets a peer notice that it has missed a change, so it matters most just after a change
//! or a lost message. If an idle node kept sending one to every peer in every second, the digests
//! and their acknowledgements would be two thirds of its traffic.

/// For how many seconds after any activity every peer gets a digest.
const ACTIVE_SECONDS: usize = 4;
/// How many peers get a digest in each second after that.
const QUIET_PEERS_PER_SECOND: usize = 2;

#[derive(Debug, Default)]
pub(super) struct DigestSchedule {
    seconds_since_activity: usize,
}

impl DigestSchedule {
    /// Records that this node has sent changes or answered a request, or that messages may have
    /// been lost.
    pub fn record_activity(&mut self) {
        self.seconds_since_activity = 0;
    }

    pub fn tick_second(&mut self) {
        self.seconds_since_activity = self.seconds_since_activity.wrapping_add(1);
    }

    /// Returns whether the peer at this position gets a digest in the current second.
    pub fn is_due(&self, position: usize, peer_count: usize) -> bool {
        if self.seconds_since_activity < ACTIVE_SECONDS {
            return true;
        }

        let seconds_per_round = peer_count.div_ceil(QUIET_PEERS_PER_SECOND);
        position / QUIET_PEERS_PER_SECOND == self.seconds_since_activity % seconds_per_round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due_in_next_second(schedule: &mut DigestSchedule, peer_count: usize) -> Vec<usize> {
        let due = (0..peer_count)
            .filter(|position| schedule.is_due(*position, peer_count))
            .collect();
        schedule.tick_second();
        due
    }

    #[test]
    fn a_quiet_node_takes_its_peers_in_turn_until_something_happens() {
        for peer_count in [1, 2, 5, 23] {
            let everyone: Vec<usize> = (0..peer_count).collect();
            let mut schedule = DigestSchedule::default();
            for _ in 0..ACTIVE_SECONDS {
                assert_eq!(due_in_next_second(&mut schedule, peer_count), everyone);
            }

            let mut reached = Vec::new();
            for _ in 0..peer_count.div_ceil(QUIET_PEERS_PER_SECOND) {
                let due = due_in_next_second(&mut schedule, peer_count);
                assert!(due.len() <= QUIET_PEERS_PER_SECOND);
                reached.extend(due);
            }
            reached.sort_unstable();
            assert_eq!(reached, everyone);

            schedule.record_activity();
            assert_eq!(due_in_next_second(&mut schedule, peer_count), everyone);
        }
    }
}
