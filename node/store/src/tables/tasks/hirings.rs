//! Stores hirings. A hiring points to the task that does the work. Both are stored in one
//! transaction.

use std::sync::Arc;

use muster_protocol::base::ids::HiringId;
use muster_protocol::tasks::hiring::{Hiring, HiringStatus};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::LANE_START;
use muster_protocol::tasks::record::{Task, TaskStatus};

use super::jobs;
use super::writes::create_job;
use crate::StoreError;
use crate::sql::pages::placeholders;
use crate::sql::{Row, Sql, SqlFailure, values};
use crate::tables::lists::{self, read_page};
use crate::types::{HiringFilter, PageRequest, ResultPage};

/// The columns of a hiring. Database triggers copy `status` from the hiring's task.
pub const HIRING_COLUMNS: &str =
    "id, user_id, client, agent, agent_did, task, created_at, updated_at, status";

/// Adds a task and its hiring, if any. Returns the task's position if it waits in a lane.
pub async fn create_task(
    sql: &Sql<'_>,
    task: &Task,
    hiring: Option<&Hiring>,
) -> Result<Option<i64>, SqlFailure> {
    // `create_job` needs a lower bound on the positions in the task's queue. None is known here, so
    // pass the lowest possible position, `LANE_START.0`.
    let position = Box::pin(create_job(
        sql,
        Job::new_task(Arc::new(task.clone())),
        LANE_START.0,
    ))
    .await?;
    if let Some(hiring) = hiring {
        insert_hiring(sql, hiring).await?;
    }
    Ok(position)
}

fn read_hiring(row: &mut Row<'_>) -> Result<Hiring, SqlFailure> {
    Ok(Hiring {
        id: row.take()?,
        user: row.take()?,
        client: row.take()?,
        agent: row.take()?,
        agent_did: row.take()?,
        task: row.take()?,
        created_at: row.take()?,
        updated_at: row.take()?,
        status: HiringStatus::from(row.parse_name(TaskStatus::parse)?),
    })
}

pub async fn insert_hiring(sql: &Sql<'_>, hiring: &Hiring) -> Result<(), SqlFailure> {
    let columns = "id, user_id, client, agent, agent_did, task, created_at, updated_at";
    let insert = format!(
        "INSERT INTO hirings ({columns}) VALUES ({})",
        placeholders(columns)
    );
    let values = values![
        hiring.id,
        hiring.user,
        hiring.client,
        hiring.agent,
        &hiring.agent_did,
        hiring.task,
        hiring.created_at,
        hiring.updated_at,
    ];
    sql.execute(&insert, &values).await?;
    Ok(())
}

pub async fn hiring(sql: &Sql<'_>, id: HiringId) -> Result<Hiring, SqlFailure> {
    sql.one(
        &format!("SELECT {HIRING_COLUMNS} FROM hirings WHERE id = ?1"),
        &values![id],
        read_hiring,
    )
    .await
}

/// Lists hirings, newest first.
pub async fn hirings(
    sql: &Sql<'_>,
    filter: &HiringFilter,
    request: &PageRequest,
) -> Result<ResultPage<Hiring>, SqlFailure> {
    let list = lists::hirings(sql.dialect(), HIRING_COLUMNS, filter);
    read_page(sql, &list, request, filter.skip, read_hiring, |hiring| {
        *hiring.id.as_bytes()
    })
    .await
}

/// Gives a failed or cancelled hiring a new task.
pub async fn retry_hiring(sql: &Sql<'_>, id: HiringId, task: &Task) -> Result<Hiring, SqlFailure> {
    sql.lock(
        "SELECT 1 FROM hirings WHERE id = ?1 FOR NO KEY UPDATE",
        &values![id],
    )
    .await?;
    hiring(sql, id)
        .await?
        .status
        .check_retry()
        .map_err(|_| StoreError::Conflict)?;

    create_task(sql, task, None).await?;
    // Add the entry "task_retried" to the new task's timeline (its history). The two `None` values
    // are the entry's reason and message.
    sql.execute(
        jobs::EXTEND_TIMELINE,
        &values![
            task.id,
            1_u32,
            task.created_at,
            "task_retried",
            task.client,
            None::<String>,
            None::<String>
        ],
    )
    .await?;

    let update =
        "UPDATE hirings SET task = ?1, updated_at = greatest(?2, updated_at) WHERE id = ?3";
    sql.execute(update, &values![task.id, task.created_at, id])
        .await?;
    hiring(sql, id).await
}
