//! The messages between the parties of a task.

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
    note: &Note,
    notes_max: usize,
) -> Result<(), Failure> {
    // Locked, so that concurrent inserts cannot exceed the limit.
    if !sql
        .exists(
            "SELECT 1 FROM tasks WHERE id = ?1 FOR NO KEY UPDATE",
            &values![task],
        )
        .await?
    {
        return Err(StoreError::NotFound.into());
    }

    if sql
        .count("SELECT count(*) FROM notes WHERE task = ?1", &values![task])
        .await?
        >= notes_max as u64
    {
        return Err(StoreError::LimitReached.into());
    }

    insert_note(sql, task, note).await
}

pub async fn insert_note(sql: &Sql<'_>, task: TaskId, note: &Note) -> Result<(), Failure> {
    let columns = format!("{NOTE_COLUMNS}, task");
    let insert = format!("INSERT INTO notes ({columns}) VALUES ({})", marks(&columns));
    let agent = note.from_agent_id;
    let user = note.from_user_id;
    sql.execute(
        &insert,
        &values![note.id, agent, user, &note.content, note.inserted_at, task],
    )
    .await?;
    Ok(())
}

pub async fn notes(sql: &Sql<'_>, task: TaskId) -> Result<Vec<Note>, Failure> {
    let list = format!("SELECT {NOTE_COLUMNS} FROM notes WHERE task = ?1 ORDER BY id");
    sql.many(&list, &values![task], read_note).await
}

/// The notes of a task and of the tasks that it continues, oldest first.
pub async fn with_predecessors(sql: &Sql<'_>, task: &Task) -> Result<Vec<Note>, Failure> {
    let list = format!("SELECT {NOTE_COLUMNS} FROM notes WHERE task = ANY(?1) ORDER BY id");
    sql.many(
        &list,
        &[Value::ids(task.earlier_tasks().chain([task.id]))],
        read_note,
    )
    .await
}

/// The newest notes of all tasks of a hiring.
pub async fn notes_of_hiring(
    sql: &Sql<'_>,
    hiring: HiringId,
    notes_max: usize,
) -> Result<Vec<Note>, Failure> {
    let list = format!(
        "SELECT {NOTE_COLUMNS} FROM notes WHERE task IN (SELECT id FROM tasks WHERE hiring = ?1)
         ORDER BY id DESC LIMIT ?2"
    );
    let mut newest = sql
        .many(&list, &values![hiring, notes_max], read_note)
        .await?;
    newest.reverse();
    Ok(newest)
}
