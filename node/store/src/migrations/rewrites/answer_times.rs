//! Gives a time to the answers that release 0.1.0 stored without one. The true time is unknown. The
//! task's creation stands in for it, so that such an answer still wins every race that it won before.

use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Sql, Value, values};

/// How every answer part begins.
const ANSWER_PREFIX: &str = r#"{"type":"answer""#;

pub const REWRITE: Rewrite = Rewrite {
    rows: "tasks",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "tasks", "true", after).await?;
    let update = format!(
        "UPDATE server_parts SET answered_at = (SELECT created_at FROM tasks WHERE id = server_parts.task)
        WHERE task = ANY(?1) AND answered_at IS NULL AND substr(part, 1, {}) = ?2",
        ANSWER_PREFIX.len()
    );
    let parameters = values![Value::Ids(ids.clone()), ANSWER_PREFIX];
    sql.execute(&update, &parameters).await?;
    Ok(Batch::of_ids(&ids))
}
