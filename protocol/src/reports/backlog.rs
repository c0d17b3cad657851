//! Counts of open tasks by queue and by capability, for alerts and metrics.
//!
//! The *version* is the handler version that a task needs. A task is *stuck* if it has been
//! pending, or its agent has been offline, for too long.

use std::collections::BTreeMap;

use crate::admin::live::WorkerPoolRow;
use crate::agents::capability::normalized;
use crate::base::ids::UserId;
use crate::tasks::record::task_hold::REPLAY_DIVERGED;

/// Identifies a group of open tasks. The tasks in a group were submitted by agents of the same
/// owner, and need the same capability and handler version.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct BacklogQueue {
    /// `None` for all ownerless clients together.
    pub owner: Option<UserId>,
    pub capability: String,
    pub version: Option<u32>,
}

/// Do not change this output. The admin list of alerts uses it to derive each row's key, and nodes
/// of different releases must derive the same key in order to merge their rows.
impl std::fmt::Debug for BacklogQueue {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Queue")
            .field("owner", &self.owner)
            .field("capability", &self.capability)
            .field("version", &self.version)
            .finish()
    }
}

/// The held tasks that have one alert. `queue.owner` is the worker's owner if a replay has diverged,
/// because only that owner may read the step's name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HeldGroup {
    pub queue: BacklogQueue,
    pub reason: String,
    pub step: Option<String>,
}

impl HeldGroup {
    #[must_use]
    pub fn alert_message(&self) -> String {
        let Self {
            queue,
            reason,
            step,
        } = self;
        let place = step.as_ref().map(|step| format!(" at the step {step:?}"));
        let advice = if reason == REPLAY_DIVERGED {
            "the handler's code has changed or is not deterministic. Roll back or fix the code"
        } else {
            "they may repeat work that the store has lost. Release or cancel them"
        };
        format!(
            "Tasks of {:?} are held{}, because {advice}. [{reason}]",
            queue.capability,
            place.unwrap_or_default()
        )
    }
}

/// Counts the tasks that are running or waiting for a worker. Tasks that are parked (waiting for an
/// event), delayed, held or blocked by a rule are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogCounts {
    pub waiting: u64,
    pub running: u64,
}

#[derive(Clone, Debug)]
pub struct QueueLoad {
    pub queue: BacklogQueue,
    pub load: BacklogCounts,
    pub stuck: u64,
}

impl QueueLoad {
    /// Returns whether the queue seems to have no worker, because tasks are waiting and none is
    /// running. `pools` has the connected workers by normalized capability.
    ///
    /// There is one exception. If suitable workers are connected but have no room for another task,
    /// they are just busy with other queues, and the result is `false`.
    ///
    /// Idle workers do not count as an exception. They evidently cannot take these tasks, or they
    /// would already have taken them.
    #[must_use]
    pub fn has_no_worker(&self, pools: &BTreeMap<String, WorkerPoolRow>) -> bool {
        let is_busy = pools
            .get(&normalized(&self.queue.capability))
            .is_some_and(|pool| {
                pool.free_slots == 0
                    && self
                        .queue
                        .version
                        .is_none_or(|version| pool.versions.contains(&version))
            });
        self.load.waiting > 0 && self.load.running == 0 && !is_busy
    }
}

/// Sums loads by normalized capability, for the first `capabilities_max` capabilities.
#[must_use]
pub fn by_capability(
    loads: Vec<(String, BacklogCounts)>,
    capabilities_max: usize,
) -> BTreeMap<String, BacklogCounts> {
    let mut sums = BTreeMap::<String, BacklogCounts>::new();
    for (capability, load) in loads {
        let capability = normalized(&capability);
        if sums.len() < capabilities_max || sums.contains_key(&capability) {
            let sum = sums.entry(capability).or_default();
            sum.waiting += load.waiting;
            sum.running += load.running;
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::amount::Amount;

    #[test]
    fn a_queue_has_a_worker_if_a_task_runs_or_its_workers_are_busy() {
        let pool = |free_slots, versions: &[u32]| {
            let row = WorkerPoolRow {
                capability: "Chat".into(),
                workers: 1,
                free_slots,
                versions: versions.to_vec(),
                min_price: Amount::ZERO,
                names: Vec::new(),
            };
            BTreeMap::from([("chat".to_owned(), row)])
        };

        for (case, waiting, running, version, pools, expected) in [
            ("nobody is connected", 1, 0, None, BTreeMap::new(), true),
            ("nothing waits", 0, 0, None, BTreeMap::new(), false),
            ("a worker holds a lease", 5, 1, None, BTreeMap::new(), false),
            ("busy with another queue", 1, 0, None, pool(0, &[]), false),
            (
                "another owner's worker is idle",
                1,
                0,
                None,
                pool(1, &[]),
                true,
            ),
            (
                "busy with another version",
                1,
                0,
                Some(1),
                pool(0, &[2]),
                true,
            ),
            (
                "busy with this version",
                1,
                0,
                Some(2),
                pool(0, &[2]),
                false,
            ),
        ] {
            let queue = BacklogQueue {
                owner: None,
                capability: "chat".into(),
                version,
            };
            let load = QueueLoad {
                queue,
                load: BacklogCounts { waiting, running },
                stuck: 0,
            };
            assert_eq!(load.has_no_worker(&pools), expected, "{case}");
        }
    }

    #[test]
    fn spellings_of_a_capability_are_summed_and_later_capabilities_left_out() {
        let load = |waiting, running| BacklogCounts { waiting, running };
        let loads = [
            ("Übersetzen", load(2, 1)),
            ("idle", load(0, 0)),
            ("late", load(9, 9)),
            ("übersetzen", load(1, 1)),
        ];
        let loads = Vec::from(loads.map(|(capability, load)| (capability.to_owned(), load)));
        let expected = [
            ("idle".to_owned(), load(0, 0)),
            ("übersetzen".to_owned(), load(3, 2)),
        ];
        assert_eq!(by_capability(loads.clone(), 2), BTreeMap::from(expected));
        assert!(by_capability(loads, 0).is_empty());
    }
}
