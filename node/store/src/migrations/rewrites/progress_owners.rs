//! Before release 0.3.0, any owner's worker could continue a task from a shared queue, and read the
//! progress that the last worker had saved. This names that worker's side in each waiting task that
//! has progress. A running task gets the name when its attempt ends.

use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::base::json::Json;
use serde::Serialize;

use super::json_object::JsonObject;
use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The longest chain of retries that is searched for the last worker.
const RETRIES_MAX: usize = 100;

pub const REWRITE: Rewrite = Rewrite {
    rows: "tasks WHERE status = 'pending'",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

struct StoredTask {
    id: [u8; 16],
    record: Option<JsonObject>,
}

#[derive(Serialize)]
struct ProgressOwner {
    agent: AgentId,
    owner: Option<UserId>,
}

fn read_task(row: &mut Row<'_>) -> Result<StoredTask, SqlFailure> {
    Ok(StoredTask {
        id: row.take()?,
        record: JsonObject::parse(row.cell()?.bytes()),
    })
}

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "tasks", "status = 'pending'", after).await?;
    let query = "SELECT id, queue FROM tasks WHERE id = ANY(?1)";
    let parameters = [Value::Ids(ids.clone())];
    for task in sql.many(query, &parameters, read_task).await? {
        if let Some(record) = task.record.filter(is_in_shared_queue) {
            name_owner(sql, task.id, record).await?;
        }
    }
    Ok(Batch::of_ids(&ids))
}

fn is_in_shared_queue(record: &JsonObject) -> bool {
    let Some(options) = record.get::<JsonObject>("terms") else {
        return false;
    };
    let audience: Option<JsonObject> = options.get("circle");
    let is_for_team = audience.is_some_and(|audience| audience.get::<Json>("team").is_some());
    is_for_team || options.get::<String>("circle").as_deref() == Some("anybody")
}

async fn name_owner(sql: &Sql<'_>, id: [u8; 16], mut record: JsonObject) -> Result<(), SqlFailure> {
    let has_progress = "SELECT 1 WHERE EXISTS (SELECT 1 FROM steps WHERE task = ?1)
        OR EXISTS (SELECT 1 FROM worker_checkpoints WHERE task = ?1)
        OR EXISTS (SELECT 1 FROM callbacks WHERE task = ?1)";
    if !sql.exists(has_progress, &values![id]).await? {
        return Ok(());
    }
    let Some(agent) = last_worker(sql, id).await? else {
        return Ok(());
    };

    let query = "SELECT owner FROM agents WHERE id = ?1";
    let owner: Option<Option<UserId>> = sql
        .optional(query, &values![agent], |row| row.take())
        .await?;
    let owner = owner.flatten();
    record.set("progress_owner", &ProgressOwner { agent, owner });
    let update = "UPDATE tasks SET queue = ?2 WHERE id = ?1";
    sql.defer(update, &values![id, record.to_json()]).await
}

/// A retry that nobody has claimed yet has the progress of the task that it retries.
async fn last_worker(sql: &Sql<'_>, mut id: [u8; 16]) -> Result<Option<AgentId>, SqlFailure> {
    for _ in 0..RETRIES_MAX {
        let query = "SELECT id, queue FROM tasks WHERE id = ?1";
        let task = sql.optional(query, &values![id], read_task).await?;
        let Some(record) = task.and_then(|task| task.record) else {
            break;
        };

        let workers: Vec<AgentId> = record.get("workers").unwrap_or_default();
        match record.get::<TaskId>("retry_of") {
            Some(retried) if workers.is_empty() => id = *retried.as_bytes(),
            _ => return Ok(workers.first().copied()),
        }
    }
    Ok(None)
}
