//! Release 0.1.0 stored a seller's error whole, with the traceback that its buyer must not see. This
//! leaves the public part in the task's error, and moves the whole error into the task's queue
//! record. A task without such a record keeps only the public part.
//!
//! The last error of an open task is split too, because the task's error will quote it if the task
//! runs out of tries or time.

use std::collections::BTreeMap;

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use serde::{Deserialize, Serialize};

use super::json_object::JsonObject;
use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The provider of a task that no worker has.
const NOBODY: AgentId = AgentId::from_bytes([0; 16]);

const MAY_HAVE_ERROR: &str = "status IN ('failed', 'pending', 'in_progress')";

pub const REWRITE: Rewrite = Rewrite {
    rows: "tasks WHERE status IN ('failed', 'pending', 'in_progress')",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

struct StoredTask {
    id: [u8; 16],
    client: AgentId,
    client_owner: Option<UserId>,
    provider: AgentId,
    error: Option<Json>,
    record: Option<JsonObject>,
    /// The state of an open task's queue entry.
    job_state: Option<JsonObject>,
}

#[derive(Serialize)]
struct PrivateError {
    seller: Seller,
    error: Json,
}

#[derive(Serialize)]
struct Seller {
    agent: AgentId,
    owner: Option<UserId>,
}

fn read_task(row: &mut Row<'_>) -> Result<StoredTask, SqlFailure> {
    Ok(StoredTask {
        id: row.take()?,
        client: row.take()?,
        client_owner: row.take()?,
        provider: row.take()?,
        error: serde_json::from_slice(row.cell()?.bytes()).ok(),
        record: JsonObject::parse(row.cell()?.bytes()),
        job_state: JsonObject::parse(row.cell()?.bytes()),
    })
}

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "tasks", MAY_HAVE_ERROR, after).await?;
    let query = "SELECT t.id, t.client, t.client_owner, t.provider, t.error, t.queue, w.state
        FROM tasks t LEFT JOIN work w ON w.id = t.id WHERE t.id = ANY(?1)";
    let parameters = [Value::Ids(ids.clone())];
    for task in sql.many(query, &parameters, read_task).await? {
        split_error(sql, task).await?;
    }
    Ok(Batch::of_ids(&ids))
}

async fn split_error(sql: &Sql<'_>, task: StoredTask) -> Result<(), SqlFailure> {
    let last_error = || task.job_state.as_ref()?.get("last_error");
    let Some(error) = task.error.clone().or_else(last_error) else {
        return Ok(());
    };
    let Some(public_error) = without_private_details(&error) else {
        return Ok(());
    };
    let Some(seller) = find_seller(sql, &task, &error).await? else {
        return Ok(());
    };

    if task.error.is_some() {
        let update = "UPDATE tasks SET error = ?2 WHERE id = ?1";
        sql.defer(update, &values![task.id, public_error]).await?;
    } else if let Some(mut state) = task.job_state {
        state.set("last_error", &public_error);
        let update = "UPDATE work SET state = ?2 WHERE id = ?1";
        sql.defer(update, &values![task.id, state.to_json()])
            .await?;
    }

    if let Some(mut record) = task.record {
        record.set("private_error", &PrivateError { seller, error });
        let update = "UPDATE tasks SET queue = ?2 WHERE id = ?1";
        sql.defer(update, &values![task.id, record.to_json()])
            .await?;
    }
    Ok(())
}

/// Returns the agent that has reported the error, unless it is on the client's side.
async fn find_seller(
    sql: &Sql<'_>,
    task: &StoredTask,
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
fn author_of(task: &StoredTask, error: &Json) -> Option<AgentId> {
    let provider = Some(task.provider).filter(|provider| *provider != NOBODY);
    let Some(record) = &task.record else {
        return provider;
    };

    let audience: Option<JsonObject> = record.get::<JsonObject>("terms")?.get("circle");
    if audience.is_some_and(|audience| audience.get::<Json>("owner").is_some()) {
        return None;
    }
    if task.error.is_none() {
        return last_failing_agent(task.job_state.as_ref()?);
    }
    // The error of a task that has run out of tries or time quotes the last reported error.
    if record.get("is_dead_letter") == Some(true) {
        let details = JsonObject::parse(error.as_bytes())?.get("details")?;
        return last_failing_agent(&details);
    }
    provider.or_else(|| record.get::<Vec<AgentId>>("workers")?.first().copied())
}

/// Returns the last agent in the list `tries` that has reported a failure.
fn last_failing_agent(holder: &JsonObject) -> Option<AgentId> {
    #[derive(Deserialize)]
    struct Try {
        agent_id: AgentId,
        reason: String,
    }

    let tries: Vec<Try> = holder.get("tries")?;
    let last_failure = tries.iter().rfind(|one| one.reason == "failed")?;
    Some(last_failure.agent_id)
}

/// The details that describe the worker's code. A worker writes all other details for its client.
const PRIVATE_DETAILS: [&str; 3] = ["stack", "step", "traceback"];

/// The details in which an error quotes another error. A library's `strict_stop` has a `cause`, and
/// the error of a task that has run out of tries or time has a `last_error`.
const QUOTED_ERRORS: [&str; 2] = ["cause", "last_error"];
/// Each level of quotation is parsed again, so the depth is bounded. Muster's own errors need two.
const QUOTATION_DEPTH_MAX: usize = 4;

type Fields = BTreeMap<String, Json>;

/// Returns the error without its private details, or `None` if the error has none.
fn without_private_details(error: &Json) -> Option<Json> {
    public_error_at_depth(error, 0)
}

fn public_error_at_depth(error: &Json, depth: usize) -> Option<Json> {
    let mut fields: Fields = error.parse().ok()?;

    // A JavaScript worker that serializes an `Error` puts `stack` beside `message`.
    let mut has_changed = remove_private_fields(&mut fields);
    if let Some(all_details) = fields.get("details") {
        // Oversized details were cut and stored as text, so they can no longer be taken apart.
        if all_details.as_str().starts_with("\"{") {
            fields.remove("details");
            has_changed = true;
        } else if let Ok(mut details) = all_details.parse::<Fields>()
            && remove_private_details(&mut details, depth)
        {
            fields.insert("details".into(), Json::from_value(&details));
            has_changed = true;
        }
    }

    has_changed.then(|| Json::from_value(&fields))
}

/// Returns whether there was a field to remove.
fn remove_private_fields(fields: &mut Fields) -> bool {
    let count = fields.len();
    fields.retain(|name, _| !PRIVATE_DETAILS.contains(&name.as_str()));
    fields.len() < count
}

/// Like [`remove_private_fields`], but also looks into the errors that the details quote.
fn remove_private_details(details: &mut Fields, depth: usize) -> bool {
    let mut has_changed = remove_private_fields(details);
    if depth == QUOTATION_DEPTH_MAX {
        return has_changed;
    }

    for name in QUOTED_ERRORS {
        if let Some(quoted) = details.get_mut(name)
            && let Some(public_error) = public_error_at_depth(quoted, depth + 1)
        {
            *quoted = public_error;
            has_changed = true;
        }
    }
    has_changed
}
