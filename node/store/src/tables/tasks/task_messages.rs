//! Stores the messages that a task's client and its provider send each other about the task. The
//! table is named `notes`.

use muster_protocol::base::ids::{HiringId, TaskId};
use muster_protocol::tasks::record::{Task, TaskMessage};

use crate::StoreError;
use crate::sql::pages::placeholders;
use crate::sql::{Row, Sql, SqlFailure, Value, values};

const MESSAGE_COLUMNS: &str = "id, from_agent, from_user, content, inserted_at";

fn read_message(row: &mut Row<'_>) -> Result<TaskMessage, SqlFailure> {
    Ok(TaskMessage {
        id: row.take()?,
        from_agent_id: row.take()?,
        from_user_id: row.take()?,
        content: row.take()?,
        inserted_at: row.take()?,
        unread: false,
    })
}

pub async fn add_within_limit(
    sql: &Sql<'_>,
    task: TaskId,
    message: &TaskMessage,
    messages_max: usize,
) -> Result<(), SqlFailure> {
    // The task is locked, so that concurrent inserts cannot exceed the limit.
    let lock = "SELECT 1 FROM tasks WHERE id = ?1 FOR NO KEY UPDATE";
    if !sql.exists(lock, &values![task]).await? {
        return Err(StoreError::NotFound.into());
    }

    let count_query = "SELECT count(*) FROM notes WHERE task = ?1";
    if sql.count(count_query, &values![task]).await? >= messages_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    insert_message(sql, task, message).await
}

pub async fn insert_message(
    sql: &Sql<'_>,
    task: TaskId,
    message: &TaskMessage,
) -> Result<(), SqlFailure> {
    let columns = format!("{MESSAGE_COLUMNS}, task");
    let insert = format!(
        "INSERT INTO notes ({columns}) VALUES ({})",
        placeholders(&columns)
    );
    let agent = message.from_agent_id;
    let user = message.from_user_id;
    sql.execute(
        &insert,
        &values![
            message.id,
            agent,
            user,
            &message.content,
            message.inserted_at,
            task
        ],
    )
    .await?;
    Ok(())
}

pub async fn list_for_task(sql: &Sql<'_>, task: TaskId) -> Result<Vec<TaskMessage>, SqlFailure> {
    let query = format!("SELECT {MESSAGE_COLUMNS} FROM notes WHERE task = ?1 ORDER BY id");
    sql.many(&query, &values![task], read_message).await
}

/// Returns the messages of a task and of the earlier tasks that it continues, oldest first.
pub async fn list_with_predecessors(
    sql: &Sql<'_>,
    task: &Task,
) -> Result<Vec<TaskMessage>, SqlFailure> {
    let query = format!("SELECT {MESSAGE_COLUMNS} FROM notes WHERE task = ANY(?1) ORDER BY id");
    sql.many(
        &query,
        &[Value::ids(task.earlier_tasks().chain([task.id]))],
        read_message,
    )
    .await
}

/// Returns the newest messages of all tasks of a hiring, in chronological order. A hiring is a
/// request to hire an agent, and gets a new task each time it is retried.
pub async fn list_for_hiring(
    sql: &Sql<'_>,
    hiring: HiringId,
    messages_max: usize,
) -> Result<Vec<TaskMessage>, SqlFailure> {
    let query = format!(
        "SELECT {MESSAGE_COLUMNS} FROM notes WHERE task IN (SELECT id FROM tasks WHERE hiring = ?1)
         ORDER BY id DESC LIMIT ?2"
    );
    let mut newest = sql
        .many(&query, &values![hiring, messages_max], read_message)
        .await?;
    newest.reverse();
    Ok(newest)
}
