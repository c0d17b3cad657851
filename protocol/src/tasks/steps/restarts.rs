//! The warnings for a new task that does more than its client may expect from the task that it
//! replaces.

use crate::base::amount::Amount;
use crate::tasks::record::Task;
use crate::tasks::record::warnings::TaskWarning;

const TASK_RESTARTED: &str = "task_restarted";

/// Returns the warning for a `child` that continues a background child which somebody has cancelled.
#[must_use]
pub fn revived_child_warning(child: &Task, cancelled: &Task) -> TaskWarning {
    let message = format!(
        "This task continues the background child {}, which had been cancelled, because the parent \
         was retried.",
        cancelled.id
    );
    let remedy = "If the work should stay stopped, cancel this task too.";
    TaskWarning::from_server(TASK_RESTARTED, message, remedy, child.created_at)
        .private_to(child.client_side())
}

/// Returns the warning for a `child` that starts without the finished steps of the `previous` child.
#[must_use]
pub fn restarted_child_warning(child: &Task, previous: &Task) -> TaskWarning {
    let message = format!(
        "This task replaces the child {}, which cannot be continued. It starts from the beginning, and \
         repeats that child's finished steps with new idempotency keys.",
        previous.id
    );
    let remedy = "Check the steps' effects for duplicates. Muster can continue a child that reverses its \
         steps only with undos.";
    TaskWarning::from_server(TASK_RESTARTED, message, remedy, child.created_at)
}

/// Returns the warning for a `retry` that gets its whole `up_to` again, if the client has already
/// paid for the `previous` task.
#[must_use]
pub fn repeated_charges_warning(retry: &Task, previous: &Task) -> Option<TaskWarning> {
    retry.charges()?;
    let earlier_charges = previous.charges()?.charged_before_retry;
    let charged = previous.kept_amount().saturating_add(earlier_charges);
    if charged == Amount::ZERO {
        return None;
    }

    let message = format!(
        "The provider has already charged {charged} for this work. This retry does some of the work \
         again, so that amount is not deducted from its `up_to`."
    );
    let remedy =
        "If the total may become too high, cancel this task, or ask the provider for a refund.";
    let warning = TaskWarning::from_server(TASK_RESTARTED, message, remedy, retry.created_at);
    Some(warning.private_to(retry.client_side()))
}
