//! Stores what disputes need besides the task's own record: whether the task's provider (the agent
//! that does the work) allows them, and an index of the open ones.
//!
//! The index is a tag in `task_tags`, which a task has only while its dispute is open.

use muster_actors::ports::store::StoreError;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::refunds::{deleted_result_error, open_dispute_tag_id};

use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::agents;
use crate::tables::tasks::boundary;

/// Copies to each task that has just got a provider whether that provider allows disputes. Runs no
/// statement unless such a task has a price in escrow and a review period.
pub async fn record_terms(sql: &Sql<'_>, jobs: &mut [Job]) -> Result<(), SqlFailure> {
    let providers: Vec<AgentId> = jobs
        .iter()
        .filter_map(Job::provider_with_unknown_dispute_term)
        .collect();
    if providers.is_empty() {
        return Ok(());
    }

    let query = "SELECT id, handlers FROM agents WHERE id = ANY(?1)";
    let read = |row: &mut Row<'_>| Ok((row.take::<AgentId>()?, agents::read_handlers(row)?));
    for (provider, handlers) in sql.many(query, &[Value::ids(providers)], read).await? {
        for job in jobs.iter_mut() {
            if job.provider_with_unknown_dispute_term() == Some(provider) {
                job.record_dispute_term(&handlers);
            }
        }
    }
    Ok(())
}

/// Fails if the task's conversation is marked as deleted, so that its result is about to be erased.
/// This rolls back the whole transaction, which a dispute does not share with other requests.
async fn require_result_is_kept(sql: &Sql<'_>, task: TaskId) -> Result<(), SqlFailure> {
    let query = format!(
        "SELECT count(*) FROM tasks WHERE id = ?1 AND NOT {}
        AND (SELECT c.is_deleted FROM conversations c WHERE c.id = tasks.conversation) IS TRUE",
        boundary::has_foreign_root()
    );
    if sql.count(&query, &values![task]).await? > 0 {
        return Err(StoreError::Refused(Box::new(deleted_result_error())).into());
    }
    Ok(())
}

/// Adds the disputes that were just opened to the index, and removes those that were just closed.
pub async fn update_index(sql: &Sql<'_>, jobs: &[Job]) -> Result<(), SqlFailure> {
    let mut opened = Vec::new();
    let mut closed = Vec::new();
    for job in jobs {
        for effect in &job.effects {
            let rows = match effect {
                JobEffect::DisputeOpened => {
                    Box::pin(require_result_is_kept(sql, job.id)).await?;
                    &mut opened
                }
                JobEffect::DisputeClosed => &mut closed,
                _ => continue,
            };
            rows.push(Vec::from(values![job.id, open_dispute_tag_id()]));
        }
    }

    let insert = "INSERT INTO task_tags (task, tag) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
    sql.defer_each(insert, &opened).await?;
    let delete = "DELETE FROM task_tags WHERE task IN (?1) AND tag = ?2";
    sql.defer_each(delete, &closed).await
}

/// Returns the oldest disputed tasks, each with its client and its provider.
pub async fn list_open(
    sql: &Sql<'_>,
    limit: usize,
) -> Result<Vec<(TaskId, [AgentId; 2])>, SqlFailure> {
    let query = "SELECT id, client, provider FROM tasks
        WHERE id = ANY(ARRAY(SELECT task FROM task_tags WHERE tag = ?1 ORDER BY task LIMIT ?2)) ORDER BY id";
    let read = |row: &mut Row<'_>| Ok((row.take()?, [row.take()?, row.take()?]));
    sql.many(query, &values![open_dispute_tag_id(), limit], read)
        .await
}
