//! Decides which step records a retry inherits from the failed or cancelled task that it continues.
//! If the retry inherits a record, the handler reuses the result. Otherwise, the operation runs
//! again.
//!
//! A record's `order` is its position in the sequence in which operations ended. Its `began` is the
//! highest `order` that existed when the operation began. So `b.began >= a.order` means that `b`
//! began after `a` had ended.
//!
//! A `Call` record stands for a child task, and a `Handler` record for the handler as a whole. The
//! status `Caught` means that the operation failed and the handler caught the error. `Withdrawn`
//! means that the handler stopped waiting for the operation. The flag `cleanup` marks a step that
//! ran after the failure, for example in a `finally` block.

#[cfg(test)]
mod tests;
mod undone;

use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use self::undone::UndoneSteps;
use super::handled_failures::handled_calls;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::step_records::record::{StepKind, StepRecord, StepStatus};
use crate::tasks::record::TaskStatus;

const START: &str = "start";

/// Retries a task.
#[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct RetryRequest {
    /// The name or number of the first step to run again, or `"start"` or 0 for all of them. When absent, the retry
    /// continues at the step that failed, or at the earliest step that was undone.
    pub from: Option<Json>,
}

/// Describes the step records that a retry copies from the earlier task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InheritedRecords {
    /// The task whose records are copied.
    pub from: TaskId,
    /// The number of records that are copied.
    pub count: usize,
    /// The numbers of the records that are not copied.
    pub dropped: Vec<u32>,
    /// The numbers of the records that are copied without their results. These operations run
    /// again, but keep their idempotency keys and their child tasks.
    pub reopened: Vec<u32>,
}

impl InheritedRecords {
    /// Returns whether the retry skips a step or a child, and so relies on that work's effect.
    /// `records` are all records of the earlier task.
    #[must_use]
    pub fn relies_on_earlier_work(&self, records: &[StepRecord]) -> bool {
        records.iter().any(|record| {
            matches!(record.kind, StepKind::Step | StepKind::Call) && self.reuses(record)
        })
    }

    /// Returns whether the retry uses the result of this record of the earlier task.
    #[must_use]
    pub fn reuses(&self, record: &StepRecord) -> bool {
        record.status == StepStatus::Completed
            && self.dropped.binary_search(&record.number).is_err()
            && self.reopened.binary_search(&record.number).is_err()
    }
}

fn invalid_from(message: String) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, "from", message)
}

/// Returns whether `from` asks to run all steps again.
fn means_beginning(records: &[StepRecord], from: &Json) -> Result<bool, Refusal> {
    if !from.parse::<String>().is_ok_and(|name| name == START) {
        return Ok(from.parse::<u32>().is_ok_and(|number| number == 0));
    }
    let Some(step) = records.iter().find(|record| record.name == START) else {
        return Ok(true);
    };

    Err(invalid_from(format!(
        "is ambiguous: '{START}' can mean the beginning of the task, but a step is named '{START}' too. \
         Use {} to retry from that step, or 0 to run all steps again",
        step.number
    )))
}

/// Finds the step that `from` identifies by name or number.
fn find_step<'a>(records: &'a [StepRecord], from: &Json) -> Result<&'a StepRecord, Refusal> {
    let name = from.parse::<String>().ok();
    let number = from.parse::<u32>().ok();
    let is_match =
        |record: &&StepRecord| Some(&record.name) == name.as_ref() || Some(record.number) == number;
    let mut matches = records
        .iter()
        .filter(|record| record.kind != StepKind::Handler)
        .filter(is_match);
    match (matches.next(), matches.next()) {
        (Some(only), None) => Ok(only),
        (Some(first), Some(second)) => Err(invalid_from(format!(
            "several steps have this name. Use a step number instead, such as {} or {}",
            first.number, second.number
        ))),
        (None, _) => Err(invalid_from(format!(
            "must be \"{START}\", or the name or number of one of the task's steps"
        ))),
    }
}

/// Fails if a step ran after the task's failure, for example in a `finally` block. Such a step
/// might have undone work that a retry would rely on. So the caller has to choose the step to
/// restart from (`from`).
fn check_no_cleanup(records: &[StepRecord]) -> Result<(), Refusal> {
    let Some(cleanup) = records.iter().find(|record| record.cleanup) else {
        return Ok(());
    };
    Err(invalid_from(format!(
        "is required for this retry. The step '{}' ran after the failure, and may have rolled back earlier \
         steps. Set `from` to the first step that should run again",
        cleanup.name
    )))
}

/// What a retry does with one record of the earlier task. A later variant keeps less of the record.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RecordAction {
    /// The record is copied, so the operation is replayed.
    Kept,
    /// The record is copied without its result, so the operation runs again with the same idempotency key.
    Reopened,
    /// The record is not copied, so the operation runs again as a new one.
    Dropped,
}

/// Returns what the retry normally does with a record. The caller can override this for some
/// records by choosing a step to restart from (`from`).
fn default_action(record: &StepRecord, task_status: TaskStatus) -> RecordAction {
    match (record.kind, record.status) {
        (StepKind::Handler, _) => RecordAction::Dropped,
        (StepKind::Approval, _) if task_status == TaskStatus::Cancelled => RecordAction::Dropped,
        (_, StepStatus::Completed | StepStatus::Withdrawn)
        | (StepKind::Sleep, StepStatus::Waiting) => RecordAction::Kept,
        (StepKind::Question | StepKind::Approval, _) => RecordAction::Dropped,
        (StepKind::Call, _) => RecordAction::Reopened,
        (_, StepStatus::Caught) => RecordAction::Kept,
        _ => RecordAction::Reopened,
    }
}

/// Returns what the retry does with `record` if the caller chose to restart from the step `first`.
/// That choice affects `first` itself, the steps that enclose it, and the steps that come after it.
/// Returns `None` for any other record.
fn action_for_retry_point(
    record: &StepRecord,
    first: &StepRecord,
    ancestors: &HashSet<u32>,
) -> Option<RecordAction> {
    if ancestors.contains(&record.number) {
        return Some(RecordAction::Reopened);
    }

    // A step that followed a failure runs again too, unless the task had got past it by `first`.
    let has_ended_before = record.order.is_some_and(|order| first.began >= order);
    let is_later = record.cleanup && !has_ended_before
        || first.order.is_some_and(|order| record.began >= order);
    (record.number == first.number || is_later).then(|| action_for_repeating(record))
}

/// Returns what the retry does with the record of an operation that must run again.
fn action_for_repeating(record: &StepRecord) -> RecordAction {
    // A step without a result may still have had its side effect, so it keeps its idempotency key.
    if record.status == StepStatus::Completed || record.kind != StepKind::Step {
        RecordAction::Dropped
    } else {
        RecordAction::Reopened
    }
}

/// Returns the numbers of the records that enclose `inner`.
fn ancestors_of(records: &[StepRecord], inner: &StepRecord) -> HashSet<u32> {
    let parent_of = |number: &u32| {
        records
            .binary_search_by_key(number, |record| record.number)
            .ok()
            .and_then(|index| records[index].parent)
    };
    std::iter::successors(inner.parent, parent_of).collect()
}

impl RetryRequest {
    /// Returns the request of a buyer that has set `from`. A buyer can only start over, because a
    /// seller's steps are not the buyer's to choose from. `"start"` becomes 0, so that the response
    /// does not depend on whether the seller has a step of that name.
    pub fn for_hidden_steps(&self) -> Result<Self, Refusal> {
        let no_records = [];
        if let Some(from) = &self.from
            && means_beginning(&no_records, from)?
        {
            return Ok(Self {
                from: Some(Json::from_value(&0)),
            });
        }

        Err(invalid_from(format!(
            "cannot name a step of another owner's worker. Omit `from` to continue the task. To run the \
             whole task again, which may repeat its effects, set `from` to \"{START}\""
        )))
    }

    /// Decides which records the retry inherits. `records` must be sorted by number. Returns `None`
    /// if the retry inherits no record. `undone` has the numbers of the steps that were undone, in
    /// the order in which those steps began.
    ///
    /// An enclosing step has a lower number than the operations inside it. So one pass is enough,
    /// and each decision can depend on the decision for the record's parent.
    pub fn plan(
        &self,
        task: TaskId,
        status: TaskStatus,
        records: &[StepRecord],
        undone: &[u32],
    ) -> Result<Option<InheritedRecords>, Refusal> {
        let retry_point = match &self.from {
            None => None,
            Some(from) if means_beginning(records, from)? => return Ok(None),
            Some(from) => Some(find_step(records, from)?),
        };
        let undone_steps = UndoneSteps::find(records, undone);
        if let Some(retry_point) = retry_point {
            undone_steps.check_retry_point(records, retry_point)?;
        }

        let ancestors = retry_point
            .map(|retry_point| ancestors_of(records, retry_point))
            .unwrap_or_default();
        let handled_failures = handled_calls(records);
        let mut dropped = Vec::new();
        let mut reopened = Vec::new();

        // The records that the retry copies unchanged, by record number. The value is true if the
        // record's step or an enclosing step has completed. Such a step is called *closed*, and the
        // retry never runs the code inside it.
        let mut unchanged: HashMap<u32, bool> = HashMap::new();

        // A race waits for the first of several branches. This set has the record numbers of the
        // races that the retry runs again, and of the unfinished operations inside those races.
        let mut in_reopened_race: HashSet<u32> = HashSet::new();
        for record in records {
            // This is `None` unless the record's parent is copied unchanged.
            let is_parent_closed = record
                .parent
                .and_then(|parent| unchanged.get(&parent).copied());
            let action = match record.parent {
                Some(parent) if dropped.binary_search(&parent).is_ok() => RecordAction::Dropped,
                // This child task was cancelled because it lost a race, and that race runs again.
                // Reopen the record, so that the child continues instead of repeating its steps.
                Some(parent)
                    if in_reopened_race.contains(&parent)
                        && record.kind == StepKind::Call
                        && record.status == StepStatus::Withdrawn =>
                {
                    RecordAction::Reopened
                }
                // The enclosing step did not complete, so the retry may reach this operation again.
                // The record says that the operation is still waiting, for example for an answer.
                // But that wait stopped when the old task ended, so the record cannot be copied
                // unchanged.
                _ if is_parent_closed == Some(false) && record.status == StepStatus::Waiting => {
                    default_action(record, status)
                }
                _ if is_parent_closed.is_some() => RecordAction::Kept,
                _ => retry_point
                    .and_then(|retry_point| action_for_retry_point(record, retry_point, &ancestors))
                    .max(undone_steps.action_for(record))
                    .or_else(|| {
                        handled_failures
                            .contains(&record.number)
                            .then_some(RecordAction::Kept)
                    })
                    .unwrap_or_else(|| default_action(record, status)),
            };

            let is_in_race = record.kind == StepKind::Race
                || record
                    .parent
                    .is_some_and(|parent| in_reopened_race.contains(&parent));
            let is_withdrawn_branch =
                record.kind != StepKind::Race && record.status == StepStatus::Withdrawn;
            if is_in_race && (action == RecordAction::Reopened || is_withdrawn_branch) {
                in_reopened_race.insert(record.number);
            }

            match action {
                RecordAction::Kept => {
                    let is_closed =
                        is_parent_closed == Some(true) || record.status == StepStatus::Completed;
                    unchanged.insert(record.number, is_closed);
                }
                RecordAction::Reopened => reopened.push(record.number),
                RecordAction::Dropped => dropped.push(record.number),
            }
        }

        let count = records.len() - dropped.len();
        let inherited = InheritedRecords {
            from: task,
            count,
            dropped,
            reopened,
        };

        // If the undos make all work run again, no other rollback can matter.
        if self.from.is_none() && (undone.is_empty() || inherited.relies_on_earlier_work(records)) {
            check_no_cleanup(records)?;
        }
        Ok((count > 0).then_some(inherited))
    }
}
