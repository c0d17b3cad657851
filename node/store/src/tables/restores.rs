//! Queries for recovering after the database has been restored from a backup. The row `restored_at`
//! in the table `meta` exists from the restore until a node has finished the recovery.
//! Likewise, the row `unrepaired_era` exists from a loss of commits until a node has raised the
//! versions of the conversations. The row `recovered_at` is permanent, and has the time of the last
//! recovery.

use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use muster_protocol::base::database_history::{CommitLoss, DatabaseHistory};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::claim_kind::ClaimKind;
use muster_protocol::tasks::record::queue_record::HandoffStage;
use tokio::sync::watch;

use crate::postgres::PostgresDatabase;
use crate::postgres::history::{self, HistoryInspector, HistoryUpdate, Occasion, WitnessIdentity};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::sqlite::backup::MARK_RESTORED;
use crate::sqlite::folder::store_file_identity;
use crate::tables::tasks::columns::{self, WITHOUT_INPUT};
use crate::types::{RestoredTask, UnclaimedTaskPage};
use crate::{Backend, Store, StoreResult};

const PAGE_ROWS: usize = 500;
const SELECT_RESTORED_AT: &str = "SELECT value FROM meta WHERE key = 'restored_at'";
const SELECT_UNREPAIRED_ERA: &str = "SELECT value FROM meta WHERE key = 'unrepaired_era'";

/// How often, and at which interval, a starting node checks whether the running nodes have refuted
/// a suspected restore. Each running node uses the database at least once a second.
const WITNESS_CHECKS: usize = 6;
const WITNESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The history of an embedded store, which cannot fail over.
static UNCHANGING_HISTORY: LazyLock<watch::Sender<DatabaseHistory>> =
    LazyLock::new(watch::Sender::default);

async fn record_restore(sql: &Sql<'_>, now: Timestamp) -> Result<(), SqlFailure> {
    sql.execute(MARK_RESTORED, &values![&now.unix_ms().to_be_bytes()])
        .await?;
    Ok(())
}

/// Records a restore if PostgreSQL shows signs of one, and saves the database's current state for
/// the next check.
async fn detect_restore(
    sql: &Sql<'_>,
    witness: WitnessIdentity,
    may_wait: bool,
    now: Timestamp,
) -> Result<HistoryUpdate, SqlFailure> {
    let is_marked = restored_at(sql).await?.is_some();
    let occasion = Occasion::Start {
        is_marked,
        may_wait,
    };
    let update = Box::pin(history::update(sql, witness, occasion)).await?;
    if update.is_restored {
        record_restore(sql, now).await?;
    }
    Ok(update)
}

/// Records the identity of the embedded store's file. Returns whether a node has last used another
/// file, and nobody has marked this one as restored.
async fn is_unmarked_copy(sql: &Sql<'_>, identity: [u8; 16]) -> Result<bool, SqlFailure> {
    let select = "SELECT value FROM meta WHERE key = 'store_file'";
    let previous: Option<[u8; 16]> = sql.optional(select, &[], |row| row.take()).await?;
    if previous == Some(identity) {
        return Ok(false);
    }

    let upsert = "INSERT INTO meta (key, value) VALUES ('store_file', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";
    sql.execute(upsert, &values![identity]).await?;
    Ok(previous.is_some() && restored_at(sql).await?.is_none())
}

async fn unrepaired_era(sql: &Sql<'_>) -> Result<Option<u64>, SqlFailure> {
    let stored = sql
        .optional(SELECT_UNREPAIRED_ERA, &[], |row| row.take::<[u8; 8]>())
        .await?;
    Ok(stored.map(u64::from_be_bytes))
}

async fn finish_repair(sql: &Sql<'_>, era: u64) -> Result<(), SqlFailure> {
    let delete = "DELETE FROM meta WHERE key = 'unrepaired_era' AND value = ?1";
    sql.execute(delete, &values![&era.to_be_bytes()])
        .await
        .map(drop)
}

async fn restored_at(sql: &Sql<'_>) -> Result<Option<Timestamp>, SqlFailure> {
    read_time(sql, SELECT_RESTORED_AT).await
}

async fn read_time(sql: &Sql<'_>, query: &str) -> Result<Option<Timestamp>, SqlFailure> {
    let stored = sql
        .optional(query, &[], |row| row.take::<[u8; 8]>())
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
        "SELECT id FROM conversations WHERE id > ?1 AND (EXISTS ({SELECT_RESTORED_AT}) OR EXISTS ({SELECT_UNREPAIRED_ERA}))
        ORDER BY id LIMIT ?2 FOR UPDATE"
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

/// Returns whether the task is a handoff that its recipient has neither accepted nor begun.
fn is_only_offered(task: &Task) -> bool {
    task.queue.handoff == Some(HandoffStage::Offered)
}

fn read_task(row: &mut Row<'_>) -> Result<RestoredTask, SqlFailure> {
    let task = columns::read_task(row)?;
    Ok(RestoredTask {
        id: task.id,
        is_only_offered: task.parent().is_none() && is_only_offered(&task),
    })
}

/// Returns the next page of open tasks, or nothing if the recovery has finished.
async fn open_tasks(sql: &Sql<'_>, after: [u8; 16]) -> Result<Vec<RestoredTask>, SqlFailure> {
    let query = format!(
        "SELECT {}
        FROM tasks WHERE status IN ('pending', 'in_progress') AND id > ?1 AND EXISTS ({SELECT_RESTORED_AT}) ORDER BY id LIMIT ?2",
        *WITHOUT_INPUT
    );
    sql.many(&query, &values![after, PAGE_ROWS], read_task)
        .await
}

/// Returns whether the provider runs the task, or may begin it, without asking for a claim.
fn runs_unclaimed(task: &Task) -> bool {
    match task.claim_kind() {
        ClaimKind::Unlimited(_) => true,
        ClaimKind::NotBegun => task.queue.options.policy.may_run_unclaimed,
        ClaimKind::Renewable => false,
    }
}

/// Filters each page in memory, so that no statement reads all open tasks.
async fn open_unclaimed_tasks(
    sql: &Sql<'_>,
    created_before: Timestamp,
    after: [u8; 16],
) -> Result<UnclaimedTaskPage, SqlFailure> {
    let query = format!(
        "SELECT {}, created_at < ?3
            AND (SELECT 1 FROM work w WHERE w.id = tasks.id AND w.phase IN ('queued', 'claimed') AND w.hold_reason IS NULL) IS NOT NULL
        FROM tasks WHERE status IN ('pending', 'in_progress') AND id > ?1 ORDER BY id LIMIT ?2",
        *WITHOUT_INPUT
    );
    let read = |row: &mut Row<'_>| {
        let task = columns::read_task(row)?;
        let may_run: bool = row.take()?;
        let is_match = may_run && runs_unclaimed(&task) && !is_only_offered(&task);
        Ok((task.id, is_match))
    };
    let rows: Vec<(TaskId, bool)> = sql
        .many(&query, &values![after, PAGE_ROWS, created_before], read)
        .await?;

    let matching = rows.iter().filter(|(_, is_match)| *is_match);
    Ok(UnclaimedTaskPage {
        tasks: matching.map(|(id, _)| *id).collect(),
        next_after: rows.last().map(|(id, _)| *id),
    })
}

async fn finish_recovery(sql: &Sql<'_>, now: Timestamp) -> Result<(), SqlFailure> {
    let delete = "DELETE FROM meta WHERE key = 'restored_at'";
    if sql.execute(delete, &[]).await? == 0 {
        return Ok(());
    }

    let upsert = "INSERT INTO meta (key, value) VALUES ('recovered_at', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";
    sql.execute(upsert, &values![&now.unix_ms().to_be_bytes()])
        .await
        .map(drop)
}

/// Returns when a node last finished recovering from a restore.
pub async fn last_recovery(sql: &Sql<'_>) -> Result<Option<Timestamp>, SqlFailure> {
    read_time(sql, "SELECT value FROM meta WHERE key = 'recovered_at'").await
}

impl Store {
    /// Records that a stopped PostgreSQL database was moved with all its data, so that no node
    /// takes the move for a restore. An embedded store needs no such record. Returns whether the
    /// database may have been copied before all nodes had stopped.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn mark_moved(&self) -> StoreResult<bool> {
        let Backend::Postgres(database) = &self.database else {
            return Ok(false);
        };

        let may_lack_writes =
            Box::pin(database.history.has_unfinished_writer(&database.pool)).await?;
        Box::pin(database.history.update(&database.pool, Occasion::Moved)).await?;
        Ok(may_lack_writes)
    }

    /// Only warns, because a copy may just as well be a move that has lost nothing.
    async fn warn_of_copied_file(&self, folder: &Path) -> StoreResult<()> {
        let Some(identity) = store_file_identity(folder) else {
            return Ok(());
        };

        let check = transaction!(|sql| is_unmarked_copy(sql, identity).await);
        if self.write(check).await? {
            tracing::warn!(
                "the store's file is a copy of the file that a node last used. If you have restored an \
                 older copy, stop the node, run `muster store mark-restored`, and start the node again. \
                 If you have only moved the store, do nothing"
            );
        }
        Ok(())
    }

    /// Checks the database's history for a starting node, and has every later server inspected.
    async fn watch_history(&self, database: &PostgresDatabase, now: Timestamp) -> StoreResult<()> {
        let server = database
            .pool
            .read(|connection| async move { connection.server_name().await })
            .await?;

        let witness = database.history.identity();
        for checks_left in (0..=WITNESS_CHECKS).rev() {
            let may_wait = checks_left > 0;
            let detect = transaction!(|sql| detect_restore(sql, witness, may_wait, now).await);
            let update = self.write(detect).await?;
            if !update.is_restore_suspected {
                database.history.announce_at_start(&update);
                break;
            }
            tokio::time::sleep(WITNESS_CHECK_INTERVAL).await;
        }

        let rules = self.rules.clone();
        let instance_fence = self.instance_fence.clone();
        let drop_cached_chunks = database.appends.cache_dropper();
        let inspector = HistoryInspector {
            keeper: database.history.clone(),
            forget_shared_state: Box::new(move || rules.forget()),
            forget_own_writes: Box::new(move || {
                drop_cached_chunks();
                instance_fence.fence_existing_claims();
            }),
        };
        database.pool.witness().watch(server, Box::new(inspector));
        Ok(())
    }
}

impl Store {
    /// Records that the database was restored from a backup. This is for restores that the store
    /// cannot detect by itself.
    pub async fn mark_restored(&self, now: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| record_restore(sql, now).await))
            .await
    }

    /// Looks for signs of a restore. Returns the time of the restore, unless a node has already
    /// finished recovering from it. From this call on, the store keeps [`Self::database_history`] current.
    pub async fn pending_restore(&self, now: Timestamp) -> StoreResult<Option<Timestamp>> {
        match &self.database {
            Backend::Embedded(database) => self.warn_of_copied_file(database.folder()).await?,
            Backend::Postgres(database) => Box::pin(self.watch_history(database, now)).await?,
        }
        self.read(transaction!(|sql| restored_at(sql).await)).await
    }

    /// Raises the version of each conversation in one page to at least `version`. Restoring a
    /// backup sets the versions back. Without this step, new changes would get version numbers that
    /// clients have already seen. Returns the page's last id, or `None` after the last page.
    pub async fn raise_conversation_versions(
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

    /// Returns the next page of the tasks that were open in the backup.
    ///
    /// A node that has finished the recovery accepts new tasks, and the store cannot tell those
    /// from the restored ones. The page is therefore always empty once any node has finished the
    /// recovery.
    pub async fn restored_tasks(&self, after: Option<TaskId>) -> StoreResult<Vec<RestoredTask>> {
        let after = after.map_or([0; 16], |id| *id.as_bytes());
        self.read(transaction!(|sql| open_tasks(sql, after).await))
            .await
    }

    /// Ends the recovery. The first node that calls this sets [`Self::last_recovery`] to `now`.
    pub async fn finish_restore(&self, now: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| finish_recovery(sql, now).await))
            .await
    }

    /// Returns when a node last finished recovering from a restore. Everything that the restore has
    /// undone happened before that time.
    pub async fn last_recovery(&self) -> StoreResult<Option<Timestamp>> {
        self.read(transaction!(|sql| last_recovery(sql).await))
            .await
    }

    /// Returns what the node knows about failovers. The value changes before any call runs on a
    /// server that has taken over.
    pub fn database_history(&self) -> watch::Receiver<DatabaseHistory> {
        match &self.database {
            Backend::Embedded(_) => UNCHANGING_HISTORY.subscribe(),
            Backend::Postgres(database) => database.history.subscribe(),
        }
    }

    /// Updates [`Self::database_history`] with what the other nodes have found. Returns the possible or
    /// certain loss about which the operator must currently be alerted.
    pub async fn check_history(&self, has_evidence_of_loss: bool) -> StoreResult<CommitLoss> {
        let Backend::Postgres(database) = &self.database else {
            return Ok(CommitLoss::None);
        };

        if has_evidence_of_loss {
            Box::pin(
                database
                    .history
                    .update(&database.pool, Occasion::OutsideEvidence),
            )
            .await?;
        }
        Box::pin(database.history.poll(&database.pool)).await
    }

    /// Returns the current point in the order of this process's commits, or `None` if the store
    /// cannot fail over.
    pub fn commit_mark(&self) -> Option<u64> {
        match &self.database {
            Backend::Embedded(_) => None,
            Backend::Postgres(database) => Some(database.pool.next_ticket_number()),
        }
    }

    /// Declares that the node no longer knows which tasks its commits before `mark` have changed.
    /// If a failover loses such a commit, the node does not count as a witness for all tasks.
    pub fn forget_commits_before(&self, mark: u64) {
        if let Backend::Postgres(database) = &self.database {
            database.history.forget_commits_before(mark);
        }
    }

    /// Returns the next page of the open tasks that were created before a time, and whose providers
    /// work without asking for a claim. Tasks that wait for something are left out, and so are
    /// handoffs that have been neither accepted nor begun.
    pub async fn open_unclaimed_tasks(
        &self,
        created_before: Timestamp,
        after: Option<TaskId>,
    ) -> StoreResult<UnclaimedTaskPage> {
        let after = after.map_or([0; 16], |id| *id.as_bytes());
        let read_page = transaction!(|sql| open_unclaimed_tasks(sql, created_before, after).await);
        self.read(read_page).await
    }

    /// Returns the era that began with a loss of commits, unless a node has called
    /// [`Self::finish_repair`] for that era.
    pub async fn unrepaired_era(&self) -> StoreResult<Option<u64>> {
        self.read(transaction!(|sql| unrepaired_era(sql).await))
            .await
    }

    pub async fn finish_repair(&self, era: u64) -> StoreResult<()> {
        self.write(transaction!(|sql| finish_repair(sql, era).await))
            .await
    }
}
