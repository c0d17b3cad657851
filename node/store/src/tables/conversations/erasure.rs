//! Deletes conversations: marks them at once, and erases their tasks a few at a time. Their rows
//! stay, for the ledger.

use muster_actors::ports::store::{ErasedTasks, Locks};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::conversations::end_user::bare_error;
use muster_protocol::tasks::record::Task;

use super::{UPDATE, count, lock, select, updated, versions};
use crate::catalog::{self, Erased, OnConversationErasure};
use crate::sql::{Dialect, Failure, Sql, Value, values};
use crate::tables::erasure::tasks::{self, DOCUMENT_KIB};
use crate::tables::stream_expiry::{self, CHUNK_COUNT};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};

/// Chunks that one transaction deletes.
const CHUNKS_MAX: usize = 2_000;
/// Documents that one transaction deletes, unless a single task has more.
const DOCUMENT_KIB_MAX: usize = 8_192;

/// Tasks that one transaction erases. All writes to the embedded store wait for it.
const fn tasks_max(dialect: Dialect) -> usize {
    match dialect {
        Dialect::Sqlite => 32,
        Dialect::Postgres => 1_024,
    }
}

/// The lowest id of a turn that was added at this time.
fn first_id_at(time: Timestamp) -> TaskId {
    TaskId::new(time, [0; 10])
}

pub async fn due(
    sql: &Sql<'_>,
    idle_since: Timestamp,
    limit: usize,
) -> Result<Vec<ConversationId>, Failure> {
    let list = "SELECT * FROM (SELECT id FROM conversations WHERE is_deleted = true ORDER BY id LIMIT ?2) AS marked UNION ALL
        SELECT * FROM (SELECT id FROM conversations WHERE is_deleted = false AND last_turn < ?1 AND open_turns = '[]'
            AND NOT EXISTS (SELECT 1 FROM tasks WHERE conversation = conversations.id AND parent IS NOT NULL AND ended_at IS NULL)
            ORDER BY last_turn LIMIT ?2) AS idle";
    // Each transaction that erases some of their tasks looks at all of these conversations.
    let limit = limit.min(8 * tasks_max(sql.dialect()));
    sql.many(list, &values![first_id_at(idle_since), limit], |row| {
        row.take()
    })
    .await
}

pub async fn mark(sql: &Sql<'_>, id: ConversationId) -> Result<Conversation, Failure> {
    let mut conversations = [lock(sql, id).await?];
    mark_locked(sql, &mut conversations).await?;
    let [conversation] = conversations;
    Ok(conversation)
}

/// Marks those of the conversations that are still idle, unless they are locked. Also returns those
/// that were marked before.
pub async fn mark_idle(
    sql: &Sql<'_>,
    ids: &[ConversationId],
    idle_since: Timestamp,
) -> Result<Vec<Conversation>, Failure> {
    let ids = [Value::ids(ids.iter().copied())];
    let mut found = select(sql, "id = ANY(?1) FOR UPDATE SKIP LOCKED", &ids).await?;
    // A turn or the retry of a child may have come since a conversation was found idle.
    let query = "SELECT conversation FROM tasks WHERE conversation = ANY(?1) AND parent IS NOT NULL AND ended_at IS NULL";
    let with_open_child: Vec<ConversationId> = sql.many(query, &ids, |row| row.take()).await?;
    found.retain(|one| {
        one.is_deleted
            || one.last_turn < first_id_at(idle_since) && !with_open_child.contains(&one.id)
    });
    mark_locked(sql, &mut found).await.map(|()| found)
}

async fn mark_locked(sql: &Sql<'_>, conversations: &mut [Conversation]) -> Result<(), Failure> {
    let mut marked = Vec::new();
    for conversation in conversations
        .iter_mut()
        .filter(|conversation| !conversation.is_deleted)
    {
        conversation.is_deleted = true;
        marked.push(conversation.clone());
    }

    sql.defer_each(&UPDATE, &marked.iter().map(updated).collect::<Vec<_>>())
        .await?;
    count(sql, &marked, -1).await
}

pub async fn erase_some(
    sql: &Sql<'_>,
    ids: &[ConversationId],
    locks: Locks,
) -> Result<Option<ErasedTasks>, Failure> {
    let skip = if locks == Locks::Skip {
        " SKIP LOCKED"
    } else {
        ""
    };
    let lock = format!(
        "SELECT id FROM conversations WHERE id = ANY(?1) AND is_deleted IS TRUE ORDER BY id FOR UPDATE{skip}"
    );
    let ids: Vec<ConversationId> = sql
        .many(&lock, &[Value::ids(ids.iter().copied())], |row| row.take())
        .await?;
    if ids.is_empty() {
        return Ok(None);
    }

    let list = format!(
        "SELECT {}, {CHUNK_COUNT}, {DOCUMENT_KIB} FROM tasks WHERE id = ANY(ARRAY(
             SELECT id FROM tasks WHERE conversation = ANY(?1) AND parent IS NOT NULL
             UNION ALL SELECT task FROM turns WHERE conversation = ANY(?1) LIMIT ?2))",
        *WITHOUT_INPUT
    );

    let asked = [Value::ids(ids), tasks_max(sql.dialect()).into()];
    let mut found: Vec<(Task, usize, usize)> = sql
        .many(&list, &asked, |row| {
            Ok((read_task(row)?, row.take()?, row.take()?))
        })
        .await?;

    if locks == Locks::Skip {
        let free = tasks::try_lock(sql, found.iter().map(|(task, ..)| task.id).collect()).await?;
        found.retain(|(task, ..)| free.contains(&task.id));
    }

    let is_done = found.is_empty() && locks == Locks::Skip;
    let (mut ended, open): (Vec<_>, Vec<_>) = found
        .into_iter()
        .partition(|(task, ..)| task.status.is_final());
    let documents: Vec<_> = ended.iter().map(|(task, _, kib)| (task.id, *kib)).collect();
    ended.truncate(
        stream_expiry::first_within(&documents, DOCUMENT_KIB_MAX)
            .0
            .len()
            .max(1),
    );

    let sizes: Vec<_> = ended
        .iter()
        .map(|(task, chunks, _)| (task.id, *chunks))
        .collect();
    let (erased, _) = stream_expiry::first_within(&sizes, CHUNKS_MAX);
    ended.truncate(erased.len());
    match sizes.first() {
        Some((long, _)) if erased.is_empty() => {
            _ = Box::pin(stream_expiry::drop_chunks(sql, *long, CHUNKS_MAX)).await?
        }
        Some(_) => {
            Box::pin(erase(
                sql,
                ended.into_iter().map(|(task, ..)| task).collect(),
            ))
            .await?
        }
        None => {}
    }

    let delete = "DELETE FROM conversations WHERE id = ANY(?1)
        AND (SELECT 1 FROM turns WHERE conversation = conversations.id LIMIT 1) IS NULL
        AND (SELECT 1 FROM tasks WHERE conversation = conversations.id AND parent IS NOT NULL LIMIT 1) IS NULL RETURNING id, version";
    versions::note_deleted(
        sql,
        sql.many(delete, &asked[..1], |row| Ok((row.take()?, row.take()?)))
            .await?,
    )
    .await?;

    Ok((!is_done).then(|| ErasedTasks {
        erased,
        open: open.into_iter().map(|(task, ..)| task.id).collect(),
    }))
}

async fn erase(sql: &Sql<'_>, mut ended: Vec<Task>) -> Result<(), Failure> {
    let ids: Vec<TaskId> = ended.iter().map(|task| task.id).collect();
    tasks::lock(sql, &ids).await?;
    stream_expiry::drop_streams(sql, &ids).await?;
    tasks::erase_copies(sql, &ids).await?;
    erase_related_rows(sql, &[Value::ids(ids)]).await?;

    for record in ended.iter_mut().filter_map(|task| task.queue.as_mut()) {
        // The name may be used again, and the id with it.
        record.links.conversation = None;
        record.waits.answered.clear();
        record.schedule = None;
        record.is_erased = true;
    }

    let erase = "UPDATE tasks SET input = 'null', output = NULL, error = ?2, progress_message = NULL, metadata = NULL,
        has_chunks = false, claims = NULL, conversation = NULL, queue = ?3, updated_at = updated_at + 1 WHERE id IN (?1)";
    let row = |task: &Task| {
        Vec::from(values![
            task.id,
            task.error.as_ref().map(bare_error),
            task.queue.as_ref().map(Json::of)
        ])
    };
    sql.defer_each(erase, &ended.iter().map(row).collect::<Vec<_>>())
        .await
}

/// Erases the content that these tasks have in other tables, as the catalog prescribes.
async fn erase_related_rows(sql: &Sql<'_>, task_ids: &[Value<'_>]) -> Result<(), Failure> {
    // The turns are deleted first. A transaction that saves a turn's output locks the turn's row,
    // so none can add a row after this statement.
    sql.defer("DELETE FROM turns WHERE task = ANY(?1)", task_ids)
        .await?;

    for (table, rule) in catalog::erasure_rules() {
        let Erased::WithTask(condition, action) = rule else {
            continue;
        };
        let statement = match action {
            OnConversationErasure::Delete => format!("DELETE FROM {table} WHERE {condition}"),
            OnConversationErasure::Clear(column) => format!(
                "UPDATE {table} SET {column} = NULL WHERE {condition} AND {column} IS NOT NULL"
            ),
            OnConversationErasure::Keep | OnConversationErasure::Special => continue,
        };
        sql.defer(&statement, task_ids).await?;
    }

    Ok(())
}
