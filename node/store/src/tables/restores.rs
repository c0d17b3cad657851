//! Queries for recovering after the database has been restored from a backup. The row `restored_at`
//! in the table `meta` exists from the restore until a node has finished the recovery.

use async_trait::async_trait;
use muster_actors::ports::store::StoreResult;
use muster_actors::ports::store::restores::{RestoreStore, RestoredTask};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;

use crate::postgres::origin;
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::sqlite::backup::MARK_RESTORED;
use crate::{Backend, SqlStore};

const PAGE_ROWS: usize = 500;
const SELECT_RESTORED_AT: &str = "SELECT value FROM meta WHERE key = 'restored_at'";

async fn record_restore(sql: &Sql<'_>, now: Timestamp) -> Result<(), SqlFailure> {
    sql.execute(MARK_RESTORED, &values![&now.unix_ms().to_be_bytes()])
        .await?;
    Ok(())
}

/// Records a restore if PostgreSQL shows signs of one, and saves the database's current state for
/// the next check. `timeline` is PostgreSQL's timeline id.
async fn detect_restore(
    sql: &Sql<'_>,
    timeline: Option<u64>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    if origin::check(sql, timeline).await? {
        record_restore(sql, now).await?;
    }
    origin::renew(sql, timeline).await
}

async fn restored_at(sql: &Sql<'_>) -> Result<Option<Timestamp>, SqlFailure> {
    let stored = sql
        .optional(SELECT_RESTORED_AT, &[], |row| row.take::<[u8; 8]>())
        .await?;
    Ok(stored.map(i64::from_be_bytes).map(Timestamp::from_unix_ms))
}

/// Raises the version number of each conversation in the next page to at least `version`. This is
/// needed because clients may have seen versions that are newer than the backup, and those numbers
/// must not be reused. Returns the page's last id, or `None` if no conversations are left or the
/// recovery has finished.
async fn raise_conversation_versions(
    sql: &Sql<'_>,
    version: u64,
    after: [u8; 16],
) -> Result<Option<ConversationId>, SqlFailure> {
    let lock_page = format!(
        "SELECT id FROM conversations WHERE id > ?1 AND EXISTS ({SELECT_RESTORED_AT}) ORDER BY id LIMIT ?2 FOR UPDATE"
    );
    let ids: Vec<ConversationId> = sql
        .many(&lock_page, &values![after, PAGE_ROWS], |row| row.take())
        .await?;
    let last_id = ids.last().copied();

    let update = "UPDATE conversations SET version = ?2 WHERE id = ANY(?1) AND version < ?2";
    sql.execute(update, &[Value::ids(ids), Value::from(version)])
        .await?;
    Ok(last_id)
}

fn read_task(row: &mut Row<'_>) -> Result<RestoredTask, SqlFailure> {
    Ok(RestoredTask {
        id: row.take()?,
        is_only_offered: row.take()?,
    })
}

/// Returns the next page of open tasks, or nothing if the recovery has finished.
async fn open_tasks(sql: &Sql<'_>, after: [u8; 16]) -> Result<Vec<RestoredTask>, SqlFailure> {
    // The second column is true if the task has only been offered to another agent (a handoff),
    // which has not accepted it yet.
    let query = format!(
        "SELECT id, queue IS NULL AND EXISTS (SELECT 1 FROM handoffs WHERE handoffs.task = tasks.id AND accepted_at IS NULL)
        FROM tasks WHERE status IN ('pending', 'in_progress') AND id > ?1 AND EXISTS ({SELECT_RESTORED_AT}) ORDER BY id LIMIT ?2"
    );
    sql.many(&query, &values![after, PAGE_ROWS], read_task)
        .await
}

async fn finish_recovery(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    sql.execute("DELETE FROM meta WHERE key = 'restored_at'", &[])
        .await
        .map(drop)
}

#[async_trait]
impl RestoreStore for SqlStore {
    async fn mark_restored(&self, now: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| record_restore(sql, now).await))
            .await
    }

    async fn pending_restore(&self, now: Timestamp) -> StoreResult<Option<Timestamp>> {
        if let Backend::Postgres(database) = &self.database {
            let timeline = Box::pin(origin::timeline(&database.pool)).await;
            self.write(transaction!(|sql| detect_restore(sql, timeline, now).await))
                .await?;
        }
        self.read(transaction!(|sql| restored_at(sql).await)).await
    }

    async fn raise_conversation_versions(
        &self,
        version: u64,
        after: Option<ConversationId>,
    ) -> StoreResult<Option<ConversationId>> {
        let after = after.map_or([0; 16], |id| *id.as_bytes());
        self.write(transaction!(|sql| raise_conversation_versions(
            sql, version, after
        )
        .await))
            .await
    }

    async fn restored_tasks(&self, after: Option<TaskId>) -> StoreResult<Vec<RestoredTask>> {
        let after = after.map_or([0; 16], |id| *id.as_bytes());
        self.read(transaction!(|sql| open_tasks(sql, after).await))
            .await
    }

    async fn finish_restore(&self) -> StoreResult<()> {
        self.write(transaction!(|sql| finish_recovery(sql).await))
            .await
    }
}
