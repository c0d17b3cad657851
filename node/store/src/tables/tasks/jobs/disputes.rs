//! Stores what disputes need besides the task's own record: whether the task's provider allows
//! them, and an index of the open ones.
//!
//! The index is a tag in `task_tags`, which a task has only while its dispute is open.

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::refunds::open_dispute_tag_id;

use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::agents;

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

/// Adds the disputes that were just opened to the index, and removes those that were just closed.
pub async fn update_index(sql: &Sql<'_>, jobs: &[Job]) -> Result<(), SqlFailure> {
    let mut opened = Vec::new();
    let mut closed = Vec::new();
    for job in jobs {
        for effect in &job.effects {
            let rows = match effect {
                JobEffect::DisputeOpened => &mut opened,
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
