//! Warns the tasks whose step records or checkpoint pass to a worker of another owner. See [`Takeover`].

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::job::{Job, Takeover};
use muster_protocol::tasks::record::Task;

use crate::sql::{Row, Sql, SqlFailure, Value};
use crate::tables::tasks::{reads, waits};

/// Call this after the batch has assigned its jobs, so that a warning commits with its claim.
pub(super) async fn warn_of_shared_records(
    sql: &Sql<'_>,
    jobs: &mut [Job],
    now: Timestamp,
) -> Result<(), SqlFailure> {
    for job in jobs {
        let Some((takeover, task)) = job.takeover.zip(job.task()) else {
            continue;
        };

        let previous_agent = match takeover {
            Takeover::FromAgent(agent) => Some(agent),
            Takeover::FromRetriedTasks => last_agent_of_retried_tasks(sql, task).await?,
        };
        if let Some(previous_agent) = previous_agent
            && have_different_owners(sql, previous_agent, task.provider).await?
            && has_saved_work(sql, task).await?
        {
            job.warn_of_shared_records(previous_agent, now);
        }
    }
    Ok(())
}

/// Returns whether the task has step records or a checkpoint.
async fn has_saved_work(sql: &Sql<'_>, task: &Task) -> Result<bool, SqlFailure> {
    let record = task.queue.as_ref();
    if record.is_some_and(|record| record.replay.is_some()) {
        return Ok(true);
    }
    Ok(waits::checkpoint(sql, task.id).await?.is_some())
}

/// Returns the agent that last worked on one of the tasks whose records `retry` has inherited.
async fn last_agent_of_retried_tasks(
    sql: &Sql<'_>,
    retry: &Task,
) -> Result<Option<AgentId>, SqlFailure> {
    for id in retry.predecessors() {
        let earlier = reads::find_without_input(sql, id).await?;
        if let Some(agent) = earlier.and_then(|task| task.last_working_agent()) {
            return Ok(Some(agent));
        }
    }
    Ok(None)
}

/// Two agents without an owner count as two owners. The owner of an erased agent is unknown, so the
/// result is then `false`.
async fn have_different_owners(
    sql: &Sql<'_>,
    first: AgentId,
    second: AgentId,
) -> Result<bool, SqlFailure> {
    let query = "SELECT owner FROM agents WHERE id = ANY(?1)";
    let read = |row: &mut Row<'_>| row.take();
    let owners: Vec<Option<UserId>> = sql
        .many(query, &[Value::ids([first, second])], read)
        .await?;
    Ok(matches!(owners.as_slice(), [one, other] if one.is_none() || one != other))
}
