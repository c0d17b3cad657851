//! Applies the limits on open tasks to a batch's new tasks and turns.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use super::batch::{Batch, BatchResult};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::conversations::conversation::NewTurn;
use crate::rules::open::{OpenCounts, counting_owner};
use crate::rules::rule::Rule;
use crate::rules::rulebook::Rulebook;
use crate::tasks::lifecycle::event::Signal;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::Task;

/// A new turn's task with the tag `conversation`, which it otherwise gets only when it is placed.
/// Returns `None` if no limit can reject the turn. A posted result or a reminder is never rejected,
/// because it would be lost.
fn rejectable_task(turn: &NewTurn, rules: &Rulebook) -> Option<Task> {
    let task = turn.job.task().filter(|_| !turn.cannot_be_resent)?;
    let mut task = rules
        .sets
        .get(&counting_owner(task)?)?
        .values()
        .any(Rule::limits_open)
        .then(|| task.clone())?;
    task.queue.as_mut()?.links.conversation = Some(turn.conversation.id);
    Some(task)
}

/// The new tasks and turns whose counters the batch must lock.
#[must_use]
pub fn submissions<'a>(batch: &'a Batch, rules: &Rulebook) -> Vec<Cow<'a, Task>> {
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

/// Checks a new turn that will send these signals to older turns.
pub(super) fn check_turn<'j>(
    counts: &OpenCounts,
    rules: &Rulebook,
    turn: &NewTurn,
    signals: impl Iterator<Item = (&'j Job, &'j Signal)>,
) -> Result<(), Refusal> {
    let Some(task) = rejectable_task(turn, rules) else {
        return Ok(());
    };

    let cancelled = signals.filter(|(job, signal)| {
        let mut tried = Job::clone(job);
        tried.take_signal(Signal::clone(signal), task.created_at);
        tried.work.cancellation.is_some()
    });
    counts.check(
        rules,
        &task,
        &cancelled
            .filter_map(|(job, _)| job.task())
            .collect::<Vec<_>>(),
    )
}

/// Counts a turn that was just placed.
pub(super) fn count_turn(
    counts: &mut OpenCounts,
    rules: &Rulebook,
    jobs: &BTreeMap<TaskId, Job>,
    turn: TaskId,
) {
    if let Some(task) = jobs.get(&turn).and_then(Job::task) {
        counts.add(rules, task);
    }
}

/// Admits the batch's new tasks in order, and adds the others to `result.rejected`.
pub(super) fn check_new_jobs(
    counts: &mut OpenCounts,
    rules: &Rulebook,
    batch: &Batch,
    result: &mut BatchResult,
) {
    if counts.is_empty() {
        return;
    }

    let mut rejected_keys = HashMap::new();
    for task in batch.new_jobs.iter().filter_map(Job::task) {
        let key = task.payment.request;
        if result.repeated.contains(&task.id) {
            // The repeat of a rejected task would otherwise be told that the task exists.
            result.rejected.extend(
                rejected_keys
                    .get(&key)
                    .cloned()
                    .map(|refusal| (task.id, refusal)),
            );
        } else if let Err(refusal) = counts.check(rules, task, &[]) {
            rejected_keys.insert(key, refusal.clone());
            result.rejected.insert(task.id, refusal);
        } else {
            counts.add(rules, task);
        }
    }
}
