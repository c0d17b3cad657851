//! Decides which records a retry loses because steps were undone.
//!
//! An undone step runs again with a new idempotency key, because the system that it calls would
//! answer the old key with the effect that was reversed. Whatever began after the step had ended may
//! have used the step's result, and runs again too.
//!
//! A call counts as undone if undos of its completed child have run. The call keeps its record, so
//! that a new child continues the earlier one, and repeats only the work that was reversed.

use std::collections::HashSet;

use super::{RecordAction, action_for_repeating, ancestors_of, invalid_from};
use crate::base::error_code::Refusal;
use crate::step_records::record::{StepKind, StepRecord, StepStatus};

struct UndoneRecord<'a> {
    record: &'a StepRecord,
    /// The numbers of the records that enclose the step.
    ancestors: HashSet<u32>,
    /// The `order` at which the handler left the step behind. A step that was cut short has no
    /// `order` of its own, but an enclosing race or step may have ended.
    ended: Option<u32>,
}

impl UndoneRecord<'_> {
    fn precedes(&self, other: &StepRecord) -> bool {
        self.ended.is_some_and(|order| other.began >= order)
            && other.number != self.record.number
            && !self.ancestors.contains(&other.number)
    }
}

/// The undone steps of one task, in the order in which they began.
pub(super) struct UndoneSteps<'a> {
    steps: Vec<UndoneRecord<'a>>,
    numbers: HashSet<u32>,
    ancestors: HashSet<u32>,
}

impl<'a> UndoneSteps<'a> {
    /// Looks up the steps with these `numbers` in `records`, which must be sorted by number.
    pub(super) fn find(records: &'a [StepRecord], numbers: &[u32]) -> Self {
        let record_of = |number: &u32| {
            let index = records.binary_search_by_key(number, |record| record.number);
            index.ok().map(|index| &records[index])
        };

        let mut steps = Vec::new();
        let mut all_ancestors = HashSet::new();
        for record in numbers.iter().filter_map(record_of) {
            // Nothing depends on a child whose result the handler never got.
            if record.kind == StepKind::Call && record.status != StepStatus::Completed {
                continue;
            }

            let ancestors = ancestors_of(records, record);
            let enclosing_records = ancestors.iter().filter_map(record_of);
            let first_enclosing_end = enclosing_records.filter_map(|outer| outer.order).min();
            all_ancestors.extend(ancestors.iter().copied());
            steps.push(UndoneRecord {
                record,
                ancestors,
                ended: record.order.or(first_enclosing_end),
            });
        }

        Self {
            numbers: steps.iter().map(|step| step.record.number).collect(),
            steps,
            ancestors: all_ancestors,
        }
    }

    /// Returns what the retry must do with `record`, or `None` if no undo affects the record.
    pub(super) fn action_for(&self, record: &StepRecord) -> Option<RecordAction> {
        let is_undone = self.numbers.contains(&record.number);
        if is_undone && record.kind != StepKind::Call {
            Some(RecordAction::Dropped)
        } else if self.steps.iter().any(|step| step.precedes(record)) {
            Some(action_for_repeating(record))
        } else if is_undone || self.ancestors.contains(&record.number) {
            Some(RecordAction::Reopened)
        } else {
            None
        }
    }

    /// Rejects a `from` that asks to keep the result of an undone step.
    pub(super) fn check_retry_point(
        &self,
        records: &[StepRecord],
        retry_point: &StepRecord,
    ) -> Result<(), Refusal> {
        let Some(earliest) = self.steps.first().map(|step| step.record) else {
            return Ok(());
        };

        let is_inside = !ancestors_of(records, retry_point).is_disjoint(&self.numbers);
        let is_later = self.steps.iter().any(|step| step.precedes(retry_point));
        if retry_point.number == earliest.number || !(is_inside || is_later) {
            return Ok(());
        }

        let StepRecord { name, number, .. } = earliest;
        let message = format!(
            "is too late, because the step '{name}' was undone, or will be, and must run again. Set \
             `from` to {number} or to an earlier step"
        );
        Err(invalid_from(message).with_detail("from", number))
    }
}
