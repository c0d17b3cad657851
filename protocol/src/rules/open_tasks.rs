//! Enforces the rules that limit how many open (unfinished) tasks an owner has. Other limits delay
//! a task, but these limits reject the submission.
//!
//! If a rule has a `per` tag, each value of that tag has its own counter. For example, a rule with
//! `per: customer` counts each customer's open tasks separately.

use std::collections::HashMap;

use super::limit_counter::LimitCounterId;
use super::rule::Rule;
use super::rulebook::{LimitCounterIds, Rulebook, rule_applies};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::UserId;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;

/// A counter's id is derived from the name of a meter, such as `tokens`. A counter of open tasks
/// has no meter, so it uses this name instead. No real meter can have this name.
pub const OPEN_TASKS_METER: &str = "\0open";

/// A counter of open tasks that includes a given task.
#[derive(Clone, Copy, Debug)]
pub struct OpenLimit<'a> {
    pub counter_id: LimitCounterId,
    pub owner: UserId,
    /// The maximum number of open tasks. A rule can set a limit for only some values of its `per`
    /// tag, such as one customer. For all other values, this field is `None`. Their tasks are still
    /// counted, so that the count is correct if the owner adds a limit for them later.
    pub max: Option<u32>,
    rule_name: &'a str,
}

impl<'a> OpenLimit<'a> {
    /// Returns the limit on open tasks that the rule applies to this task, or `None` if the rule
    /// does not count the task.
    #[must_use]
    pub fn for_task(name: &'a str, rule: &Rule, task: &Task) -> Option<Self> {
        let owner = counting_owner(task)?;
        if !rule.limits_open() || !rule_applies(rule, task) {
            return None;
        }

        let value = rule.per.as_ref().and_then(|per| task.tag(per));
        let counter_id =
            LimitCounterIds::new(owner, name, rule, OPEN_TASKS_METER).for_value(value.as_deref());
        Some(Self {
            counter_id,
            owner,
            max: rule.open_for(value.as_deref()),
            rule_name: name,
        })
    }
}

/// Returns the user whose limits on open tasks apply to this task. The limits apply only to tasks
/// that a client submitted. So the result is `None` for child tasks and for tasks that the server
/// creates.
#[must_use]
pub fn counting_owner(task: &Task) -> Option<UserId> {
    // The server creates a task with a `trigger` to handle an incoming message, offer or vote. It
    // creates a `cleanup` task after another task has ended.
    let is_submitted =
        task.parent().is_none() && task.trigger().is_none() && task.cleanup().is_none();
    if is_submitted {
        task.client_owner
    } else {
        None
    }
}

/// Returns all counters that include a task while it is open.
pub fn open_limits_for<'a>(
    rules: &'a Rulebook,
    task: &'a Task,
) -> impl Iterator<Item = OpenLimit<'a>> {
    let owner_rules = counting_owner(task).and_then(|owner| rules.rules_by_owner.get(&owner));
    owner_rules
        .into_iter()
        .flat_map(|owner_rules| owner_rules.iter())
        .filter_map(|(name, rule)| OpenLimit::for_task(name, rule, task))
}

/// The number of open tasks for each counter that a transaction has locked.
#[derive(Debug, Default)]
pub struct OpenTaskCounts {
    /// The counts from before the transaction.
    stored: HashMap<LimitCounterId, i64>,
    changes: HashMap<LimitCounterId, i64>,
    has_counted_events: bool,
}

impl OpenTaskCounts {
    #[must_use]
    pub fn new(stored: HashMap<LimitCounterId, i64>) -> Self {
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
        for limit in open_limits_for(rules, task) {
            *self.changes.entry(limit.counter_id).or_default() += delta;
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
            counter_id,
            max,
            rule_name: rule,
            ..
        } in open_limits_for(rules, task)
        {
            let Some(max) = max else {
                continue;
            };
            if task.status.is_final() {
                continue;
            }

            let stored = self.stored.get(&counter_id).ok_or(ErrorCode::Internal)?;
            let replaced_limits = replaced.iter().flat_map(|old| open_limits_for(rules, old));
            let freed: i64 = replaced_limits
                .map(|old| i64::from(old.counter_id == counter_id))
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
                return Err(Refusal::with_message(ErrorCode::OpenLimitReached, message)
                    .with_detail("rule", rule)
                    .with_detail("open", &max));
            }
        }

        Ok(())
    }
}
