//! Release 0.1.0 stored a seller's error whole, with the traceback that its buyer must not see. This
//! leaves the public part in the task's error, and moves the whole error into the task's queue
//! record. A task without such a record keeps only the public part.

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::record::private_error::without_private_details;
use serde::{Deserialize, Serialize};

use super::json_object::JsonObject;
use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The provider of a task that no worker has.
const NOBODY: AgentId = AgentId::from_bytes([0; 16]);

pub const REWRITE: Rewrite = Rewrite {
    rows: "tasks WHERE status = 'failed'",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

struct FailedTask {
    id: [u8; 16],
    client: AgentId,
    client_owner: Option<UserId>,
    provider: AgentId,
    error: Option<Json>,
    record: Option<JsonObject>,
}

#[derive(Serialize)]
struct PrivateError<'a> {
    seller: Seller,
    error: &'a Json,
}

#[derive(Serialize)]
struct Seller {
    agent: AgentId,
    owner: Option<UserId>,
}

fn read_task(row: &mut Row<'_>) -> Result<FailedTask, SqlFailure> {
    Ok(FailedTask {
        id: row.take()?,
        client: row.take()?,
        client_owner: row.take()?,
        provider: row.take()?,
        error: serde_json::from_slice(row.cell()?.bytes()).ok(),
        record: JsonObject::parse(row.cell()?.bytes()),
    })
}

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "tasks", "status = 'failed'", after).await?;
    let query =
        "SELECT id, client, client_owner, provider, error, queue FROM tasks WHERE id = ANY(?1)";
    let parameters = [Value::Ids(ids.clone())];
    for task in sql.many(query, &parameters, read_task).await? {
        split_error(sql, task).await?;
    }
    Ok(Batch::of_ids(&ids))
}

async fn split_error(sql: &Sql<'_>, task: FailedTask) -> Result<(), SqlFailure> {
    let Some(error) = &task.error else {
        return Ok(());
    };
    let Some(public_error) = without_private_details(error) else {
        return Ok(());
    };
    let Some(seller) = find_seller(sql, &task, error).await? else {
        return Ok(());
    };

    let Some(mut record) = task.record else {
        let update = "UPDATE tasks SET error = ?2 WHERE id = ?1";
        return sql.defer(update, &values![task.id, public_error]).await;
    };
    record.set("private_error", &PrivateError { seller, error });
    let update = "UPDATE tasks SET error = ?2, queue = ?3 WHERE id = ?1";
    sql.defer(update, &values![task.id, public_error, record.to_json()])
        .await
}

/// Returns the agent that has reported the error, unless it is on the client's side.
async fn find_seller(
    sql: &Sql<'_>,
    task: &FailedTask,
    error: &Json,
) -> Result<Option<Seller>, SqlFailure> {
    let Some(agent) = author_of(task, error).filter(|agent| *agent != task.client) else {
        return Ok(None);
    };
    let query = "SELECT owner FROM agents WHERE id = ?1";
    let found: Option<Option<UserId>> = sql
        .optional(query, &values![agent], |row| row.take())
        .await?;
    let Some(owner) = found else {
        return Ok(None);
    };

    let has_same_owner = owner.is_some() && owner == task.client_owner;
    Ok((!has_same_owner).then_some(Seller { agent, owner }))
}

/// Returns `None` if only the agents of the client's owner could claim the task.
fn author_of(task: &FailedTask, error: &Json) -> Option<AgentId> {
    let provider = Some(task.provider).filter(|provider| *provider != NOBODY);
    let Some(record) = &task.record else {
        return provider;
    };

    let audience: Option<JsonObject> = record.get::<JsonObject>("terms")?.get("circle");
    if audience.is_some_and(|audience| audience.get::<Json>("owner").is_some()) {
        return None;
    }
    if record.get("is_dead_letter") == Some(true) {
        return last_failing_agent(error);
    }
    provider.or_else(|| record.get::<Vec<AgentId>>("workers")?.first().copied())
}

/// Returns the agent whose error is quoted in the error of a task that has run out of tries or time.
fn last_failing_agent(error: &Json) -> Option<AgentId> {
    #[derive(Deserialize)]
    struct DeadLetter {
        details: Details,
    }
    #[derive(Deserialize)]
    struct Details {
        tries: Vec<Try>,
    }
    #[derive(Deserialize)]
    struct Try {
        agent_id: AgentId,
        reason: String,
    }

    let DeadLetter { details } = error.parse().ok()?;
    let last_failure = details.tries.iter().rfind(|one| one.reason == "failed")?;
    Some(last_failure.agent_id)
}
