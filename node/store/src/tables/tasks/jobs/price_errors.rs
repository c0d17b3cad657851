//! Chooses the error for a task whose price was rejected. The error is temporary if a refund may be
//! about to make the price affordable.
//!
//! For example, a handler may run several children and cancel the rest once one has finished. The
//! cancelled children are only marked at first, and a later transaction refunds their prices. If
//! the handler starts another child before the refund, the handler gets a temporary error and can
//! try again.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::tasks::record::Task;

use super::locks;
use crate::StoreError;
use crate::sql::{Sql, SqlFailure, values};

/// The allowed difference between the clocks of two nodes. A node that marks a task as cancelled
/// sets the task's due time to its own current time, which may be ahead of this node's time.
const CLOCK_MARGIN_MS: i64 = 5_000;

/// Returns the error for a task whose price was rejected. This is normally `refusal`. If another
/// task under the same root task is being cancelled, its refund may soon make the price affordable,
/// so this returns the temporary error `overloaded`. The caller must have locked the root task.
pub async fn for_rejected_price(
    sql: &Sql<'_>,
    task: &Task,
    refusal: Refusal,
) -> Result<StoreError, SqlFailure> {
    let Some(root) = task.root() else {
        return Ok(StoreError::Refused(Box::new(refusal)));
    };

    let query =
        "SELECT id FROM work WHERE due_at <= ?2 AND (SELECT root FROM tasks WHERE tasks.id = work.id) = ?1
        ORDER BY due_at LIMIT 100";
    let due_task_ids = sql
        .many(
            query,
            &values![root, task.created_at.plus_ms(CLOCK_MARGIN_MS)],
            |row| row.take(),
        )
        .await?;

    let is_cancelling = Box::pin(locks::lock_relatives(sql, due_task_ids))
        .await?
        .iter()
        .any(|job| job.state.cancellation.is_some());
    let error = if is_cancelling {
        ErrorCode::Overloaded.into()
    } else {
        refusal
    };
    Ok(StoreError::Refused(Box::new(error)))
}
