//! Decides which records of a failed or cancelled task its retry takes over.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use super::handled::handled_calls;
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
    /// continues at the step that failed.
    pub from: Option<Json>,
}

/// The records that a new task copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inheritance {
    pub from: TaskId,
    /// How many it copies.
    pub count: usize,
    pub dropped: Vec<u32>,
    /// These are copied without their outcome, so that they keep their idempotency keys and their children.
    pub reopened: Vec<u32>,
}

fn refused(message: String) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, "from", message)
}

fn means_beginning(records: &[StepRecord], from: &Json) -> Result<bool, Refusal> {
    if !from.parse::<String>().is_ok_and(|name| name == START) {
        return Ok(from.parse::<u32>().is_ok_and(|number| number == 0));
    }
    let Some(step) = records.iter().find(|record| record.name == START) else {
        return Ok(true);
    };

    Err(refused(format!(
        "is ambiguous: '{START}' can mean the beginning of the task, but a step is named '{START}' too. \
         Use {} to retry from that step, or 0 to run all steps again",
        step.number
    )))
}

fn find<'a>(records: &'a [StepRecord], from: &Json) -> Result<&'a StepRecord, Refusal> {
    let name = from.parse::<String>().ok();
    let number = from.parse::<u32>().ok();
    let is_meant =
        |record: &&StepRecord| Some(&record.name) == name.as_ref() || Some(record.number) == number;
    let mut meant = records
        .iter()
        .filter(|record| record.kind != StepKind::Handler)
        .filter(is_meant);
    match (meant.next(), meant.next()) {
        (Some(only), None) => Ok(only),
        (Some(first), Some(second)) => Err(refused(format!(
            "several steps have this name. Use a step number instead, such as {} or {}",
            first.number, second.number
        ))),
        (None, _) => Err(refused(format!(
            "must be \"{START}\", or the name or number of one of the task's steps"
        ))),
    }
}

/// Continuing at the failed step would take for granted what the cleanup may have undone.
fn check_no_cleanup(records: &[StepRecord]) -> Result<(), Refusal> {
    let Some(cleanup) = records.iter().find(|record| record.cleanup) else {
        return Ok(());
    };
    Err(refused(format!(
        "is required for this retry. The step '{}' ran after the failure, and may have rolled back earlier \
         steps. Set `from` to the first step that should run again",
        cleanup.name
    )))
}

#[derive(PartialEq, Eq)]
enum Fate {
    Kept,
    Reopened,
    Dropped,
}

/// What becomes of a record that `from` does not concern.
fn usual_fate(record: &StepRecord, task: TaskStatus) -> Fate {
    match (record.kind, record.status) {
        (StepKind::Handler, _) => Fate::Dropped,
        (StepKind::Approval, _) if task == TaskStatus::Cancelled => Fate::Dropped,
        (_, StepStatus::Completed | StepStatus::Withdrawn)
        | (StepKind::Sleep, StepStatus::Waiting) => Fate::Kept,
        (StepKind::Question | StepKind::Approval, _) => Fate::Dropped,
        (StepKind::Call, _) => Fate::Reopened,
        (_, StepStatus::Caught) => Fate::Kept,
        _ => Fate::Reopened,
    }
}

/// What becomes of a record because the caller starts at `first`, if anything.
fn chosen_fate(record: &StepRecord, first: &StepRecord, ancestors: &HashSet<u32>) -> Option<Fate> {
    if ancestors.contains(&record.number) {
        return Some(Fate::Reopened);
    }

    let is_later = record.cleanup || first.order.is_some_and(|order| record.began >= order);
    // A step without a result may have had its effect all the same, and so keeps its idempotency
    // key.
    let is_repeated = record.status == StepStatus::Completed || record.kind != StepKind::Step;
    (record.number == first.number || is_later).then_some(if is_repeated {
        Fate::Dropped
    } else {
        Fate::Reopened
    })
}

fn ancestors_of(records: &[StepRecord], inner: &StepRecord) -> HashSet<u32> {
    let parent_of = |number: &u32| {
        records
            .binary_search_by_key(number, |record| record.number)
            .ok()
            .and_then(|place| records[place].parent)
    };
    std::iter::successors(inner.parent, parent_of).collect()
}

impl RetryRequest {
    /// `records` are those of the task, in the order of their numbers. `None` if the retry starts with none of them.
    pub fn plan(
        &self,
        task: TaskId,
        status: TaskStatus,
        records: &[StepRecord],
    ) -> Result<Option<Inheritance>, Refusal> {
        let first = match &self.from {
            None => check_no_cleanup(records).map(|()| None)?,
            Some(from) if means_beginning(records, from)? => return Ok(None),
            Some(from) => Some(find(records, from)?),
        };
        let ancestors = first
            .map(|first| ancestors_of(records, first))
            .unwrap_or_default();
        let handled = handled_calls(records);
        let mut dropped = Vec::new();
        let mut reopened = Vec::new();

        // What these contain stays as it is. By number: whether a replay can no longer enter the
        // record.
        let mut kept: HashMap<u32, bool> = HashMap::new();

        // The reopened races, and the unfinished operations inside them.
        let mut undecided: HashSet<u32> = HashSet::new();
        for record in records {
            let is_final = record.parent.and_then(|parent| kept.get(&parent).copied());
            let fate = match record.parent {
                Some(parent) if dropped.binary_search(&parent).is_ok() => Fate::Dropped,
                // The race runs again, so a child that had lost it continues instead of repeating
                // its steps.
                Some(parent)
                    if undecided.contains(&parent)
                        && record.kind == StepKind::Call
                        && record.status == StepStatus::Withdrawn =>
                {
                    Fate::Reopened
                }
                // A step that was cancelled or has failed may run again. What it waited for has
                // ended with the task.
                _ if is_final == Some(false) && record.status == StepStatus::Waiting => {
                    usual_fate(record, status)
                }
                _ if is_final.is_some() => Fate::Kept,
                _ => first
                    .and_then(|first| chosen_fate(record, first, &ancestors))
                    .or_else(|| handled.contains(&record.number).then_some(Fate::Kept))
                    .unwrap_or_else(|| usual_fate(record, status)),
            };

            let is_in_race = record.kind == StepKind::Race
                || record
                    .parent
                    .is_some_and(|parent| undecided.contains(&parent));
            if is_in_race
                && (fate == Fate::Reopened
                    || record.kind != StepKind::Race && record.status == StepStatus::Withdrawn)
            {
                undecided.insert(record.number);
            }

            match fate {
                Fate::Kept => {
                    _ = kept.insert(
                        record.number,
                        is_final == Some(true) || record.status == StepStatus::Completed,
                    )
                }
                Fate::Reopened => reopened.push(record.number),
                Fate::Dropped => dropped.push(record.number),
            }
        }

        let count = records.len() - dropped.len();
        Ok((count > 0).then_some(Inheritance {
            from: task,
            count,
            dropped,
            reopened,
        }))
    }
}
