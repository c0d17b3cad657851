//! Keeps the retry of a cancelled task from acting on an approval that was given before the
//! cancellation.
//!
//! A retry normally drops such an approval and asks again. That is impossible if the approval is
//! inside a finished step, race or child, because the finished code does not run again and its
//! result may depend on the answer. The client must then choose where the retry starts (`from`).

use super::retry::InheritedRecords;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::step_records::record::{StepKind, StepRecord, StepStatus};

/// The libraries begin the key of a background child's record with this text. The handler never
/// sees the result of such a child.
const BACKGROUND_CHILD_KEY_PREFIX: &str = "/started:";

/// Returns the first answered approval that a retry inherits, and so does not ask again.
#[must_use]
pub fn first_inherited<'a>(
    records: &'a [StepRecord],
    inheritance: &InheritedRecords,
) -> Option<&'a StepRecord> {
    records
        .iter()
        .filter(|record| record.kind == StepKind::Approval)
        .filter(|record| record.status == StepStatus::Completed)
        .filter(|record| !inheritance.dropped.contains(&record.number))
        .filter(|record| !inheritance.reopened.contains(&record.number))
        .min_by_key(|record| record.order)
}

#[must_use]
pub fn is_background_call(record: &StepRecord) -> bool {
    record.key.starts_with(BACKGROUND_CHILD_KEY_PREFIX)
}

/// Builds the error for a retry that would act on an old approval. `record` is the approval, or the
/// call of the child that contains it.
#[must_use]
pub fn old_approval_error(record: &StepRecord) -> Refusal {
    let StepRecord { name, number, .. } = record;
    let place = if record.kind == StepKind::Call {
        format!("the child '{name}' contains an approval")
    } else {
        format!("a finished step or race contains the approval '{name}'")
    };

    let message = format!(
        "is required for this retry, because the task was cancelled and {place}. Set `from` to {number} to ask \
         again and run everything after it again. To keep the old answer, set `from` to a later step"
    );
    Refusal::field(ErrorCode::InvalidPayload, "from", message).with_detail("from", number)
}
