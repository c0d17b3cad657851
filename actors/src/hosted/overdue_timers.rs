//! Finds the instances whose timers cannot fire, because no host runs their class.
//!
//! No node leases such a timer, so its instance never starts to look for a host. This module counts
//! the instance as waiting all the same, which raises the alert `no_host`.

use std::collections::BTreeSet;

use muster_protocol::hosted::names::InstanceKey;
use muster_store::StoreResult;
use smol_str::SmolStr;

use super::HostedAgents;

/// How late a timer must be to count. A host that restarts is usually back sooner.
const OVERDUE_MS: i64 = 10_000;
const TIMERS_PER_CHECK: usize = 1_000;

impl HostedAgents {
    /// Looks for overdue timers of classes without a host, and logs each such class once. Every node
    /// would find the same timers, so only the node that runs the cluster's singleton jobs looks.
    pub async fn check_overdue_timers(&self) -> StoreResult<()> {
        let mut overdue = BTreeSet::new();
        if self.core.presence.runs_singleton_jobs() {
            let hosted = self.timers.hosted_classes().into_iter().collect();
            let before = self.core.environment.now().plus_ms(-OVERDUE_MS);
            let store = &self.core.store;
            overdue.extend(
                store
                    .overdue_timers(hosted, before, TIMERS_PER_CHECK)
                    .await?,
            );
        }

        let mut known = self.with_overdue_timers.lock();
        for class in classes_of(&overdue).difference(&classes_of(&known)) {
            tracing::warn!(%class, "timers of a hosted agent are overdue, because no host runs its \
                class. Start a host. If nobody needs the class or its data, run `muster class remove`");
        }
        *known = overdue;
        Ok(())
    }

    /// Counts the instances that have overdue timers, and that no client or call is trying to start.
    pub(super) fn count_waiting_for_timers(&self) -> usize {
        let overdue = self.with_overdue_timers.lock();
        overdue
            .iter()
            .filter(|key| !self.instances.contains(key))
            .count()
    }
}

fn classes_of(instances: &BTreeSet<InstanceKey>) -> BTreeSet<SmolStr> {
    instances.iter().map(|key| key.class.clone()).collect()
}
