//! Enforces the rules that limit an owner's open (unfinished) tasks, when a batch adds new tasks
//! and conversation turns.
//!
//! A *signal* is an internal notification to a job.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use super::batch::{Batch, BatchResult};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::conversations::conversation::NewTurn;
use crate::rules::open_tasks::{OpenTaskCounts, counting_owner};
use crate::rules::rule::Rule;
use crate::rules::rulebook::Rulebook;
use crate::tasks::lifecycle::event::Signal;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;

/// Returns a copy of a new turn's task, for checking against the limits on open tasks. Returns
/// `None` if no limit can reject the turn.
///
/// A limit rejects only turns that can be sent again, such as a user's message. A turn that
/// delivers a reminder or another task's result is never rejected, because nobody would resend it.
fn rejectable_task(turn: &NewTurn, rules: &Rulebook) -> Option<Task> {
    if turn.cannot_be_resent {
        return None;
    }

    let task = turn.job.task()?;
    let owner_rules = rules.rules_by_owner.get(&counting_owner(task)?)?;
    if !owner_rules.values().any(Rule::limits_open) {
        return None;
    }

    // Link the copy to its conversation, because rules can match on the conversation. The real task
    // is linked only after this check.
    let mut task = task.clone();
    task.queue.links.conversation = Some(turn.conversation.id);
    Some(task)
}

/// Returns the new tasks and turns whose counters of open tasks the batch must lock.
#[must_use]
pub fn tasks_to_check<'a>(batch: &'a Batch, rules: &Rulebook) -> Vec<Cow<'a, Task>> {
    let turns = batch
        .new_turns
        .iter()
        .filter_map(|turn| rejectable_task(turn, rules))
        .map(Cow::Owned);
    batch
        .new_jobs
        .iter()
        .filter_map(Job::task)
        .map(Cow::Borrowed)
        .chain(turns)
        .collect()
}

/// Checks a new turn against the limits. The new turn will send `signals` to older turns, and may
/// thereby cancel them. Those cancelled turns do not count against the limits.
pub(super) fn check_turn<'j>(
    counts: &OpenTaskCounts,
    rules: &Rulebook,
    turn: &NewTurn,
    signals: impl Iterator<Item = (&'j Job, &'j Signal)>,
) -> Result<(), Refusal> {
    let Some(task) = rejectable_task(turn, rules) else {
        return Ok(());
    };

    let mut cancelled_tasks = Vec::new();
    for (job, signal) in signals {
        let mut trial_job = job.clone();
        trial_job.apply_signal(signal.clone(), task.created_at);
        if trial_job.state.cancellation.is_some() {
            cancelled_tasks.extend(job.task());
        }
    }

    counts.check(rules, &task, &cancelled_tasks)
}

/// Counts a turn that has just been added to its conversation.
pub(super) fn count_turn(
    counts: &mut OpenTaskCounts,
    rules: &Rulebook,
    jobs: &BTreeMap<TaskId, Job>,
    turn_id: TaskId,
) {
    if let Some(task) = jobs.get(&turn_id).and_then(Job::task) {
        counts.add(rules, task);
    }
}

/// Counts the batch's new tasks in order, and adds each task that exceeds a limit to
/// `result.rejected`.
pub(super) fn check_new_jobs(
    counts: &mut OpenTaskCounts,
    rules: &Rulebook,
    batch: &Batch,
    result: &mut BatchResult,
) {
    if counts.is_empty() {
        return;
    }

    let mut rejected_keys: HashMap<_, Refusal> = HashMap::new();
    for task in batch.new_jobs.iter().filter_map(Job::task) {
        let idempotency_key = task.payment.request_hash;
        if result.duplicates.contains(&task.id) {
            // This task has the same idempotency key as an earlier task. If the earlier task was
            // rejected, give this task the same error. Otherwise, the client would be told that the
            // task already exists, although it was never stored.
            if let Some(refusal) = rejected_keys.get(&idempotency_key).cloned() {
                result.rejected.insert(task.id, refusal);
            }
        } else if let Err(refusal) = counts.check(rules, task, &[]) {
            rejected_keys.insert(idempotency_key, refusal.clone());
            result.rejected.insert(task.id, refusal);
        } else {
            counts.add(rules, task);
        }
    }
}
