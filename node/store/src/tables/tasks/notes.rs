//! Stores the messages that a task's client and provider send each other about the task. The table
//! is named `notes`.

use muster_actors::ports::store::StoreError;
use muster_protocol::base::ids::{HiringId, TaskId};
use muster_protocol::tasks::record::{Note, Task};

use crate::sql::pages::marks;
use crate::sql::{Failure, Row, Sql, Value, values};

const NOTE_COLUMNS: &str = "id, from_agent, from_user, content, inserted_at";

fn read_note(row: &mut Row<'_>) -> Result<Note, Failure> {
    Ok(Note {
        id: row.take()?,
        from_agent_id: row.take()?,
        from_user_id: row.take()?,
        content: row.take()?,
        inserted_at: row.take()?,
    })
}

pub async fn add_note(
    sql: &Sql<'_>,
    task: TaskId,
    message: &Note,
    messages_max: usize,
) -> Result<(), Failure> {
    // The task is locked, so that concurrent inserts cannot exceed the limit.
    let lock = "SELECT 1 FROM tasks WHERE id = ?1 FOR NO KEY UPDATE";
    if !sql.exists(lock, &values![task]).await? {
        return Err(StoreError::NotFound.into());
    }

    let count_query = "SELECT count(*) FROM notes WHERE task = ?1";
    if sql.count(count_query, &values![task]).await? >= messages_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    insert_note(sql, task, message).await
}

pub async fn insert_note(sql: &Sql<'_>, task: TaskId, message: &Note) -> Result<(), Failure> {
    let columns = format!("{NOTE_COLUMNS}, task");
    let insert = format!("INSERT INTO notes ({columns}) VALUES ({})", marks(&columns));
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

pub async fn notes(sql: &Sql<'_>, task: TaskId) -> Result<Vec<Note>, Failure> {
    let query = format!("SELECT {NOTE_COLUMNS} FROM notes WHERE task = ?1 ORDER BY id");
    sql.many(&query, &values![task], read_note).await
}

/// Returns the messages of a task and of the earlier tasks that it continues, oldest first.
pub async fn with_predecessors(sql: &Sql<'_>, task: &Task) -> Result<Vec<Note>, Failure> {
    let query = format!("SELECT {NOTE_COLUMNS} FROM notes WHERE task = ANY(?1) ORDER BY id");
    sql.many(
        &query,
        &[Value::ids(task.earlier_tasks().chain([task.id]))],
        read_note,
    )
    .await
}

/// Returns the newest messages of all tasks of a hiring, in chronological order.
pub async fn notes_of_hiring(
    sql: &Sql<'_>,
    hiring: HiringId,
    messages_max: usize,
) -> Result<Vec<Note>, Failure> {
    let query = format!(
        "SELECT {NOTE_COLUMNS} FROM notes WHERE task IN (SELECT id FROM tasks WHERE hiring = ?1)
         ORDER BY id DESC LIMIT ?2"
    );
    let mut newest = sql
        .many(&query, &values![hiring, messages_max], read_note)
        .await?;
    newest.reverse();
    Ok(newest)
}
