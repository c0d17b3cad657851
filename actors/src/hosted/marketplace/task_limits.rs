//! Finds out which budgets and rules apply to the task of a hosted agent. A worker learns this from
//! its claim, but a hosted agent runs the tasks that are addressed to it without a claim.

use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::limit_counter::LimitBound;
use muster_protocol::rules::rulebook::limits_from_rule;
use muster_protocol::tasks::record::Task;

use crate::ports::store::{Store, StoreResult};

#[derive(Clone, Copy, Default)]
pub(super) struct TaskLimits {
    /// Whether the budget must be checked before the task begins, and before each step.
    pub check_budget: bool,
    /// Whether a rule limits how many such tasks run or start. Only a claim can enforce that.
    pub bypasses_rule: bool,
}

impl TaskLimits {
    pub async fn read_for_unclaimed(
        store: &dyn Store,
        task: &Task,
        now: Timestamp,
    ) -> StoreResult<Self> {
        let mut limits = Self {
            check_budget: task.budget_task_id().is_some(),
            bypasses_rule: false,
        };
        let Some(owner) = task.client_owner else {
            return Ok(limits);
        };

        for (name, rule) in &store.rules(owner).await? {
            for limit in limits_from_rule(name, rule, task, now) {
                match limit.bound {
                    // The rule limits only the tasks with another value of its tag.
                    LimitBound::Running(u32::MAX) => {}
                    LimitBound::Running(_) | LimitBound::Starts(_) => limits.bypasses_rule = true,
                    LimitBound::Use(_) => limits.check_budget |= rule.then.is_some(),
                }
            }
        }
        Ok(limits)
    }
}
