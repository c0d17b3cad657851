//! Keeps the nodes' shared record of failovers and lost commits, in the row `history` of `meta`.
//! `protocol/src/base/database_history.rs` has the record's rules, and defines eras and witnesses.
//!
//! One transaction, [`update`], does all the work. A node runs it when it starts, before it uses
//! another server, and periodically.
//!
//! If the database looks restored, the restore is first only *suspected*. The suspicion is dropped
//! if a node that was writing finds its commits, and no node misses any by the end of the wait for
//! witnesses. Otherwise, the next node that starts resets the open tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use async_trait::async_trait;
use muster_protocol::base::database_history::{
    CommitLoss, DatabaseHistory, HistoryRecord, LossReport, Testimony,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::origin::{Change, Lineage, NOW_MS, Origin};
use super::{sequences, testimony};
use crate::StoreResult;
use crate::sql::postgres::lease::ConnectionLease;
use crate::sql::postgres::pool::PostgresPool;
use crate::sql::postgres::witness::{OwnCommit, ServerInspector};
use crate::sql::{Sql, SqlFailure, values};

const POSSIBLE_LOSS_WARNING: &str = "PostgreSQL has failed over or was recovered, and Muster cannot tell whether \
    writes were lost, because not every node that was writing has confirmed its last commits. You can ignore \
    this after a failover to a synchronous standby. If you restored a backup, stop all nodes, run \
    `muster store mark-restored`, and start them again";

/// The value of the row `history`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct StoredHistory {
    /// Counts the row's changes, so that a node can tell which of two reads is newer.
    revision: u64,
    record: HistoryRecord,
    lineage: Lineage,
    /// Whether the suspected restore began the current era, so that its witnesses can refute it.
    is_restore_refutable: bool,
}

/// Why a node updates the record.
#[derive(Clone, Copy)]
pub enum Occasion {
    /// The node is starting. `is_marked` tells whether the store is already marked as restored, and
    /// `may_wait` whether the node will try again while witnesses are awaited.
    Start {
        is_marked: bool,
        may_wait: bool,
    },
    /// The node has reached another server, and has looked for its commits there.
    NewServer {
        testimony: Testimony,
        /// Whether the node may have lost commits whose tasks it no longer remembers.
        has_forgotten: bool,
    },
    Upkeep,
    /// A worker or a stream has seen a commit that the database lacks.
    OutsideEvidence,
    /// The operator declares that the database was moved with all its data.
    Moved,
}

/// What a node knows before it updates the record.
#[derive(Clone, Copy)]
pub struct WitnessIdentity {
    writer: u64,
    known_era: u64,
}

/// The result of [`update`].
pub struct HistoryUpdate {
    stored: StoredHistory,
    now_ms: u64,
    pub is_restore_suspected: bool,
    /// Whether the starting node must mark the store as restored, in the same transaction.
    pub is_restored: bool,
}

async fn read(sql: &Sql<'_>) -> Result<(Option<StoredHistory>, u64), SqlFailure> {
    let query = format!("SELECT (SELECT value FROM meta WHERE key = 'history'), {NOW_MS}");
    let (value, now_ms): (Option<Vec<u8>>, u64) = sql
        .one(&query, &[], |row| Ok((row.take()?, row.take()?)))
        .await?;
    let stored = value.and_then(|value| serde_json::from_slice(&value).ok());
    Ok((stored, now_ms))
}

async fn write_meta(sql: &Sql<'_>, key: &str, value: &[u8]) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO meta (key, value) VALUES (?1, ?2) ON CONFLICT (key) DO UPDATE SET value = excluded.value";
    sql.execute(upsert, &values![key, value]).await.map(drop)
}

/// Returns the latest creation time of an open task. Ids increase with that time, so the tasks with
/// the highest ids are enough.
async fn newest_open_task_ms(sql: &Sql<'_>) -> Result<u64, SqlFailure> {
    let query = "SELECT coalesce(max(created_at), 0) FROM (SELECT created_at FROM tasks
        WHERE status IN ('pending', 'in_progress') ORDER BY id DESC LIMIT 1000) newest";
    sql.one(query, &[], |row| row.take()).await
}

/// Compares the database with what the nodes have recorded about it, and updates the record. The
/// transaction can safely be repeated.
pub async fn update(
    sql: &Sql<'_>,
    witness: WitnessIdentity,
    occasion: Occasion,
) -> Result<HistoryUpdate, SqlFailure> {
    let origin = Origin::lock(sql).await?;
    let now_ms = origin.now_ms;
    let (previous, _) = read(sql).await?;
    let change = origin.change_since(previous.as_ref().map(|previous| previous.lineage));
    let previous = previous.unwrap_or_default();
    let mut stored = previous.clone();
    stored.lineage = origin.lineage;

    let is_moved = matches!(occasion, Occasion::Moved);
    let is_routine = change == Change::None && matches!(occasion, Occasion::Upkeep);
    if is_moved || (!is_routine && sequences::may_be_behind(sql).await?) {
        sequences::catch_up(sql).await?;
    }

    // A disk snapshot keeps its timeline, so only a witness can notice that it was restored.
    let era = stored.record.history().era;
    let has_lost_commits = matches!(
        occasion,
        Occasion::NewServer {
            testimony: Testimony::Lost,
            ..
        }
    );
    let is_set_back = era < witness.known_era || (era == witness.known_era && has_lost_commits);
    if !is_moved && (change != Change::None || is_set_back) {
        let witnesses = testimony::active_writers(sql, origin.written_ms()).await?;
        let floor = witness.known_era.max(newest_open_task_ms(sql).await?);
        stored.record.begin_era(witnesses, floor, now_ms);
        stored.is_restore_refutable =
            change == Change::LooksRestored && !origin.is_restore_suspected();
        sequences::skip_ahead(sql).await?;
    }

    let was_suspected = origin.is_restore_suspected() || change == Change::LooksRestored;
    let mut update = HistoryUpdate {
        stored,
        now_ms,
        is_restore_suspected: was_suspected,
        is_restored: false,
    };
    update.apply(witness, occasion);
    origin.renew(sql, update.is_restore_suspected).await?;

    let lossy_era = update.stored.record.history().last_lossy_era;
    if lossy_era != previous.record.history().last_lossy_era {
        write_meta(sql, "unrepaired_era", &lossy_era.to_be_bytes()).await?;
    }
    if update.stored != previous {
        update.stored.revision += 1;
        let value = serde_json::to_vec(&update.stored).unwrap_or_default();
        write_meta(sql, "history", &value).await?;
    }
    Ok(update)
}

impl HistoryUpdate {
    /// Adds what the node knows to the record, and decides about a suspected restore.
    fn apply(&mut self, witness: WitnessIdentity, occasion: Occasion) {
        let record = &mut self.stored.record;
        let is_new_era = record.history().era != witness.known_era;
        match occasion {
            Occasion::NewServer {
                testimony,
                has_forgotten,
            } if is_new_era => {
                record.testify(witness.writer, testimony, self.now_ms);
                if has_forgotten {
                    record.add_forgetful_witness();
                }
            }
            Occasion::Start { .. } => {
                record.testify(witness.writer, Testimony::NothingSeen, self.now_ms);
            }
            Occasion::OutsideEvidence => _ = record.accept_outside_evidence(self.now_ms),
            Occasion::Moved => {
                record.excuse_change();
                self.is_restore_suspected = false;
            }
            Occasion::NewServer { .. } | Occasion::Upkeep => {}
        }

        if record.has_testimony() {
            record.conclude(self.now_ms);
        }

        // A silent witness makes a loss possible, but is no reason to reset every task.
        let history = record.history();
        let is_undecided = history.loss == CommitLoss::Undecided;
        let must_decide = history.is_decided()
            || matches!(
                occasion,
                Occasion::Start {
                    may_wait: false,
                    ..
                }
            );
        let is_refuted =
            must_decide && record.has_testimony() && history.loss != CommitLoss::Certain;
        if self.stored.is_restore_refutable && is_refuted {
            self.is_restore_suspected = false;
        }

        if let Occasion::Start {
            is_marked,
            may_wait,
        } = occasion
        {
            let may_be_refuted = may_wait && is_undecided && history.is_awaiting_witnesses;
            if is_marked || (self.is_restore_suspected && !may_be_refuted) {
                self.is_restored = std::mem::take(&mut self.is_restore_suspected);
                record.excuse_change();
            }
        }

        record.conclude(self.now_ms);
        self.stored.is_restore_refutable &= self.is_restore_suspected;
    }
}

/// The newest state that a node has announced.
#[derive(Default)]
struct AnnouncedHistory {
    era: u64,
    revision: u64,
    logged_report: Option<LossReport>,
}

/// A node's view of the record. It tells the node's services and its log about changes.
pub struct HistoryKeeper {
    writer: u64,
    history: watch::Sender<DatabaseHistory>,
    announced: Mutex<AnnouncedHistory>,
    /// The number below which this process has asked the database to delete its tickets.
    purged_below: AtomicI64,
    /// The ticket number before which the node may have forgotten the tasks of its commits, or 0.
    forgotten_before: AtomicU64,
}

impl HistoryKeeper {
    pub fn new(writer: u64) -> Self {
        Self {
            writer,
            history: watch::Sender::default(),
            announced: Mutex::default(),
            purged_below: AtomicI64::new(0),
            forgotten_before: AtomicU64::new(0),
        }
    }

    /// Call this before deleting the tickets below `number`, so that they are not taken for lost.
    pub fn expect_purge_below(&self, number: i64) {
        self.purged_below.fetch_max(number, Ordering::Relaxed);
    }

    pub fn forget_commits_before(&self, number: u64) {
        self.forgotten_before.fetch_max(number, Ordering::Relaxed);
    }

    pub fn subscribe(&self) -> watch::Receiver<DatabaseHistory> {
        self.history.subscribe()
    }

    pub fn identity(&self) -> WitnessIdentity {
        WitnessIdentity {
            writer: self.writer,
            known_era: self.history.borrow().era,
        }
    }

    /// Announces the state that a starting node has found.
    pub fn announce_at_start(&self, update: &HistoryUpdate) {
        let record = &update.stored.record;
        if record.history().loss == CommitLoss::Undecided && !record.has_testimony() {
            tracing::warn!("{POSSIBLE_LOSS_WARNING}");
        }
        self.announce(&update.stored, update.now_ms);
    }

    /// Passes a state on, unless a newer one is already known.
    fn announce(&self, stored: &StoredHistory, now_ms: u64) {
        let history = stored.record.history();
        let mut announced = self.announced.lock();
        if (history.era, stored.revision) <= (announced.era, announced.revision) {
            return;
        }

        let is_starting = announced.revision == 0;
        announced.era = history.era;
        announced.revision = stored.revision;
        let has_changed = self
            .history
            .send_if_modified(|current| std::mem::replace(current, history) != history);
        if has_changed && !is_starting && history.loss.is_excluded() && history.has_all_witnesses {
            tracing::info!(
                "the database has changed servers, and every node has found its last commits"
            );
        }

        let report = stored.record.recent_report(now_ms);
        if std::mem::replace(&mut announced.logged_report, report) == report {
            return;
        }
        match report.map(|report| report.loss) {
            Some(CommitLoss::Certain) => tracing::error!(
                "the database has lost commits that it had confirmed, probably in a failover to an asynchronous \
                 standby. Affected tasks restart or fail. Other recent writes, such as messages, payments, \
                 revocations and erasures, may be missing"
            ),
            Some(_) => tracing::warn!("{POSSIBLE_LOSS_WARNING}"),
            None => {}
        }
    }

    /// Runs [`update`] on a running node.
    pub async fn update(&self, pool: &PostgresPool, occasion: Occasion) -> StoreResult<()> {
        let updated = pool
            .write(|connection| async move {
                Box::pin(update(
                    &Sql::Postgres(&connection),
                    self.identity(),
                    occasion,
                ))
                .await
            })
            .await?;

        self.announce(&updated.stored, updated.now_ms);
        if updated.is_restore_suspected {
            tracing::warn!(
                "the database was restored or rewritten while this node was running, so API responses may be \
                 incomplete. Stop all nodes, then start them again"
            );
        }
        Ok(())
    }

    /// Reads the record, and concludes it if the witnesses have had enough time. Returns the loss
    /// about which the operator must currently be alerted.
    pub async fn poll(&self, pool: &PostgresPool) -> StoreResult<CommitLoss> {
        let (stored, now_ms) = pool
            .read(|connection| async move { read(&Sql::Postgres(&connection)).await })
            .await?;
        let stored = stored.unwrap_or_default();
        self.announce(&stored, now_ms);

        let mut concluded = stored.record.clone();
        concluded.conclude(now_ms);
        if concluded != stored.record {
            Box::pin(self.update(pool, Occasion::Upkeep)).await?;
        }

        let report = stored.record.recent_report(now_ms);
        Ok(report.map_or(CommitLoss::None, |report| report.loss))
    }

    /// Returns whether the database lacks the proof that the last other processes have closed the store.
    pub async fn has_unfinished_writer(&self, pool: &PostgresPool) -> StoreResult<bool> {
        pool.run_idempotent(|connection| async move {
            testimony::has_unfinished_writer(&Sql::Postgres(&connection), self.writer).await
        })
        .await
    }

    /// Records that this process commits nothing more.
    pub async fn sign_off(&self, pool: &PostgresPool) -> StoreResult<()> {
        pool.run_idempotent(|connection| async move {
            testimony::sign_off(&Sql::Postgres(&connection), self.writer).await
        })
        .await
    }
}

/// Testifies on each new server, and drops the caches that the server may contradict.
pub struct HistoryInspector {
    pub keeper: Arc<HistoryKeeper>,
    /// Drops the cached copies of what any node has written.
    pub forget_shared_state: Box<dyn Fn() + Send + Sync>,
    /// Drops the state that builds on this node's own commits.
    pub forget_own_writes: Box<dyn Fn() + Send + Sync>,
}

#[async_trait]
impl ServerInspector<ConnectionLease> for HistoryInspector {
    async fn inspect(
        &self,
        connection: &ConnectionLease,
        commits: &[OwnCommit],
    ) -> Result<bool, SqlFailure> {
        let sql = Sql::Postgres(connection);
        let witness = self.keeper.identity();

        // Every call waits for this transaction, and reads must work while no standby confirms.
        sql.execute_batch("BEGIN; SET LOCAL synchronous_commit = local")
            .await?;
        let purged_below = self.keeper.purged_below.load(Ordering::Relaxed);
        let testimony =
            testimony::find_commits(&sql, witness.writer, purged_below, commits).await?;
        let may_have_lost = matches!(testimony, Testimony::Lost | Testimony::Unknown);
        let forgotten_before = self.keeper.forgotten_before.load(Ordering::Relaxed);
        let has_forgotten = may_have_lost
            && !testimony::has_commits_before(&sql, witness.writer, forgotten_before).await?;
        let occasion = Occasion::NewServer {
            testimony,
            has_forgotten,
        };
        let updated = Box::pin(update(&sql, witness, occasion)).await?;
        sql.execute_batch("COMMIT").await?;

        let is_new_era = updated.stored.record.history().era != witness.known_era;
        let is_in_doubt = is_new_era && may_have_lost;
        (self.forget_shared_state)();
        if is_in_doubt {
            (self.forget_own_writes)();
        }

        self.keeper.announce(&updated.stored, updated.now_ms);
        Ok(!is_in_doubt)
    }
}
