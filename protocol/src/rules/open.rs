//! Limits on open tasks. Unlike a rule's other limits, these reject a submission instead of holding
//! it.

use std::collections::HashMap;

use super::allowance::AllowanceId;
use super::rule::Rule;
use super::rulebook::{AllowanceIds, Rulebook, matches};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::UserId;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;

/// Stands for open tasks among the names of a rule's meters. No meter can have this name.
pub const OPEN: &str = "\0open";

/// A counter of open tasks that includes a given task.
#[derive(Clone, Copy, Debug)]
pub struct OpenLimit<'a> {
    pub allowance: AllowanceId,
    pub owner: UserId,
    /// A tag value without a limit is counted too, so that a limit which it gets later finds its
    /// tasks.
    pub max: Option<u32>,
    rule: &'a str,
}

impl<'a> OpenLimit<'a> {
    /// Returns `None` if this rule of the task's owner does not count the task.
    #[must_use]
    pub fn of(name: &'a str, rule: &Rule, task: &Task) -> Option<Self> {
        let owner = counting_owner(task).filter(|_| rule.limits_open() && matches(rule, task))?;
        let value = rule.per.as_ref().and_then(|per| task.tag(per));
        let allowance = AllowanceIds::of(owner, name, rule, OPEN).for_value(value.as_deref());
        Some(Self {
            allowance,
            owner,
            max: rule.open_for(value.as_deref()),
            rule: name,
        })
    }
}

/// The owner whose rules may count this task. Children and the tasks that the server creates are
/// not submissions.
#[must_use]
pub fn counting_owner(task: &Task) -> Option<UserId> {
    task.client_owner
        .filter(|_| task.parent().is_none() && task.trigger().is_none() && task.cleanup().is_none())
}

/// All counters that include a task while it is open.
pub fn limits_of<'a>(rules: &'a Rulebook, task: &'a Task) -> impl Iterator<Item = OpenLimit<'a>> {
    let set = counting_owner(task).and_then(|owner| rules.sets.get(&owner));
    set.into_iter()
        .flat_map(|set| set.iter())
        .filter_map(|(name, rule)| OpenLimit::of(name, rule, task))
}

/// The number of open tasks for each counter that a transaction has locked.
#[derive(Debug, Default)]
pub struct OpenCounts {
    /// The counts from before the transaction.
    stored: HashMap<AllowanceId, i64>,
    changes: HashMap<AllowanceId, i64>,
    has_counted_events: bool,
}

impl OpenCounts {
    #[must_use]
    pub fn new(stored: HashMap<AllowanceId, i64>) -> Self {
        Self {
            stored,
            ..Self::default()
        }
    }

    /// Whether no new task of the transaction has a limit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stored.is_empty()
    }

    fn change(&mut self, rules: &Rulebook, task: &Task, by: i64) {
        for limit in limits_of(rules, task) {
            *self.changes.entry(limit.allowance).or_default() += by;
        }
    }

    /// Counts the tasks that a batch's events have ended or created. Only the first call has an
    /// effect.
    pub fn count_events<'j>(&mut self, rules: &Rulebook, jobs: impl Iterator<Item = &'j Job>) {
        if self.is_empty() || std::mem::replace(&mut self.has_counted_events, true) {
            return;
        }
        for job in jobs {
            match job.task() {
                Some(task) if job.as_created.is_some() => self.add(rules, task),
                Some(task) if job.has_just_ended() => self.change(rules, task, -1),
                _ => {}
            }
        }
    }

    /// Counts a new task.
    pub fn add(&mut self, rules: &Rulebook, task: &Task) {
        self.change(rules, task, i64::from(!task.status.is_final()));
    }

    /// Rejects a new task that exceeds a limit. It may take the places of the open tasks in
    /// `replaced`, which it cancels.
    pub fn check(&self, rules: &Rulebook, task: &Task, replaced: &[&Task]) -> Result<(), Refusal> {
        for OpenLimit {
            allowance,
            max,
            rule,
            ..
        } in limits_of(rules, task)
        {
            let Some(max) = max.filter(|_| !task.status.is_final()) else {
                continue;
            };

            let stored = self.stored.get(&allowance).ok_or(ErrorCode::Internal)?;
            let freed = replaced.iter().flat_map(|old| limits_of(rules, old));
            let freed: i64 = freed.map(|old| i64::from(old.allowance == allowance)).sum();
            if stored + self.changes.get(&allowance).unwrap_or(&0) - freed >= i64::from(max) {
                let advice = if max == 0 {
                    ""
                } else {
                    ". Submit it again when another task under this rule has ended"
                };
                let message = format!(
                    "the rule \"{rule}\" limits open tasks to {max}, so this task was not created{advice}"
                );
                return Err(Refusal::saying(ErrorCode::OpenLimitReached, message)
                    .with("rule", rule)
                    .with("open", &max));
            }
        }

        Ok(())
    }
}
