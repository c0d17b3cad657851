//! Tells a final refusal of a price from one that a refund is about to end.
//!
//! The loser of a race is only marked as cancelled, and a later batch refunds it. Whether the
//! handler's next call gets that money must not depend on which of the two comes first.

use muster_actors::ports::store::StoreError;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::tasks::record::Task;

use super::locks;
use crate::sql::{Failure, Sql, values};

/// A marked task is due at once, by the clock of whichever node has marked it.
const CLOCK_MARGIN_MS: i64 = 5_000;

/// The refusal, or `overloaded` while a task in the same tree is being cancelled. The caller has
/// locked the tree's root.
pub async fn of_price(sql: &Sql<'_>, task: &Task, refusal: Refusal) -> Result<StoreError, Failure> {
    let Some(root) = task.root() else {
        return Ok(StoreError::Refused(Box::new(refusal)));
    };

    let query =
        "SELECT id FROM work WHERE due_at <= ?2 AND (SELECT root FROM tasks WHERE tasks.id = work.id) = ?1
        ORDER BY due_at LIMIT 100";
    let due = sql
        .many(
            query,
            &values![root, task.created_at.plus_ms(CLOCK_MARGIN_MS)],
            |row| row.take(),
        )
        .await?;

    let is_cancelling = Box::pin(locks::relatives(sql, due))
        .await?
        .iter()
        .any(|job| job.work.cancellation.is_some());
    Ok(StoreError::Refused(Box::new(if is_cancelling {
        ErrorCode::Overloaded.into()
    } else {
        refusal
    })))
}
