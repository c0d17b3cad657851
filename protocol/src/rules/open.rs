//! Enforces the rules that limit how many open (unfinished) tasks an owner has. Other limits delay
//! a task, but these limits reject the submission.

use std::collections::HashMap;

use super::allowance::AllowanceId;
use super::rule::Rule;
use super::rulebook::{AllowanceIds, Rulebook, matches};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::UserId;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;

/// The placeholder for a meter's name in the id of a counter of open tasks. No real meter can have
/// this name.
pub const OPEN: &str = "\0open";

/// A counter of open tasks that includes a given task.
#[derive(Clone, Copy, Debug)]
pub struct OpenLimit<'a> {
    pub allowance: AllowanceId,
    pub owner: UserId,
    /// `None` if the task's tag value has no limit. Its tasks are still counted, so that the count
    /// is correct if a limit is added later.
    pub max: Option<u32>,
    rule: &'a str,
}

impl<'a> OpenLimit<'a> {
    /// Returns `None` if this rule of the task's owner does not count the task.
    #[must_use]
    pub fn of(name: &'a str, rule: &Rule, task: &Task) -> Option<Self> {
        let owner = counting_owner(task)?;
        if !rule.limits_open() || !matches(rule, task) {
            return None;
        }

        let value = rule.per.as_ref().and_then(|per| task.tag(per));
        let counter_id = AllowanceIds::of(owner, name, rule, OPEN).for_value(value.as_deref());
        Some(Self {
            allowance: counter_id,
            owner,
            max: rule.open_for(value.as_deref()),
            rule: name,
        })
    }
}

/// Returns the owner whose rules may count this task. Only submitted tasks count, so the result is
/// `None` for children and for tasks that the server creates.
#[must_use]
pub fn counting_owner(task: &Task) -> Option<UserId> {
    let is_submitted =
        task.parent().is_none() && task.trigger().is_none() && task.cleanup().is_none();
    if is_submitted {
        task.client_owner
    } else {
        None
    }
}

/// Returns all counters that include a task while it is open.
pub fn limits_of<'a>(rules: &'a Rulebook, task: &'a Task) -> impl Iterator<Item = OpenLimit<'a>> {
    let owner_rules = counting_owner(task).and_then(|owner| rules.sets.get(&owner));
    owner_rules
        .into_iter()
        .flat_map(|owner_rules| owner_rules.iter())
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

    /// Returns whether no limit applies to any new task of the transaction.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stored.is_empty()
    }

    fn change(&mut self, rules: &Rulebook, task: &Task, delta: i64) {
        for limit in limits_of(rules, task) {
            *self.changes.entry(limit.allowance).or_default() += delta;
        }
    }

    /// Counts the tasks that the transaction's events have created or ended. Only the first call
    /// has an effect.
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

    /// Rejects a new task that would exceed a limit. The open tasks in `replaced` do not count,
    /// because the new task cancels them.
    pub fn check(&self, rules: &Rulebook, task: &Task, replaced: &[&Task]) -> Result<(), Refusal> {
        for OpenLimit {
            allowance: counter_id,
            max,
            rule,
            ..
        } in limits_of(rules, task)
        {
            let Some(max) = max else {
                continue;
            };
            if task.status.is_final() {
                continue;
            }

            let stored = self.stored.get(&counter_id).ok_or(ErrorCode::Internal)?;
            let replaced_limits = replaced.iter().flat_map(|old| limits_of(rules, old));
            let freed: i64 = replaced_limits
                .map(|old| i64::from(old.allowance == counter_id))
                .sum();
            let open_count = stored + self.changes.get(&counter_id).unwrap_or(&0) - freed;

            if open_count >= i64::from(max) {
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
