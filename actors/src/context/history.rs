//! Tells a node's services whether the database has failed over, and whether it has lost commits.
//! `protocol/src/base/database_history.rs` defines the terms.
//!
//! A service that keeps stored state in memory remembers the era in which it read that state. In a
//! new era, the service compares its state with the store before it builds on that state.
//!
//! The era changes before any store call runs on the new server. If commits of this node were lost,
//! the store calls that were already running fail.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use muster_protocol::base::database_history::{CommitLoss, DatabaseHistory};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::version_after_restore;
use muster_store::{Store, StoreResult};
use parking_lot::Mutex;
use tokio::sync::watch;

pub struct History {
    store: Arc<Store>,
    current: watch::Receiver<DatabaseHistory>,
    /// Who has proved a loss that is not stored yet.
    unreported_witness: Mutex<Option<&'static str>>,
    /// The newest era with a loss that this node knows to be repaired.
    repaired_era: AtomicU64,
    /// Read once at startup, because all nodes are stopped for a restore.
    last_recovery: OnceLock<Timestamp>,
}

impl History {
    pub(super) fn new(store: Arc<Store>) -> Self {
        Self {
            current: store.database_history(),
            store,
            unreported_witness: Mutex::new(None),
            repaired_era: AtomicU64::new(0),
            last_recovery: OnceLock::new(),
        }
    }

    #[must_use]
    pub fn current(&self) -> DatabaseHistory {
        *self.current.borrow()
    }

    #[must_use]
    pub fn era(&self) -> u64 {
        self.current().era
    }

    /// Returns when a node last finished recovering from a restore. Whatever happened before that
    /// time may be missing from the store.
    #[must_use]
    pub fn last_recovery(&self) -> Option<Timestamp> {
        self.last_recovery.get().copied()
    }

    pub(crate) async fn load_last_recovery(&self) -> StoreResult<()> {
        if let Some(time) = self.store.last_recovery().await? {
            self.last_recovery.get_or_init(|| time);
        }
        Ok(())
    }

    /// Returns a receiver that is notified of every later change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<DatabaseHistory> {
        self.store.database_history()
    }

    /// Calls `handle` in the background whenever the era that `era_of` selects has risen. This does
    /// not keep `service` alive.
    pub(crate) fn on_each_new_era<S: Send + Sync + 'static>(
        &self,
        service: &Arc<S>,
        era_of: fn(DatabaseHistory) -> u64,
        handle: fn(&Arc<S>),
    ) {
        let mut changes = self.changes();
        let mut handled_era = era_of(*changes.borrow_and_update());
        let weak_service = Arc::downgrade(service);

        muster_platform::spawn(async move {
            while changes.changed().await.is_ok() {
                let era = era_of(*changes.borrow_and_update());
                let Some(service) = weak_service.upgrade() else {
                    return;
                };
                if era > handled_era {
                    handled_era = era;
                    handle(&service);
                }
            }
        });
    }

    /// Reports that `witness`, such as "a worker", has seen a commit that the store lacks. The next
    /// periodic check tells the other nodes and the operator.
    pub fn report_loss(&self, witness: &'static str) {
        if self.current().loss != CommitLoss::Certain {
            *self.unreported_witness.lock() = Some(witness);
        }
    }

    /// Brings [`Self::current`] up to date.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn check(&self) -> StoreResult<()> {
        self.store.check_history(false).await.map(drop)
    }

    /// Stores a reported loss, and brings [`Self::current`] up to date. Returns the loss about
    /// which the operator must currently be alerted.
    ///
    /// # Errors
    /// Fails if the store is unavailable. The next call then stores the report.
    pub async fn exchange_reports(&self) -> StoreResult<CommitLoss> {
        let witness = *self.unreported_witness.lock();
        let loss = self.store.check_history(witness.is_some()).await?;
        if let Some(witness) = witness {
            *self.unreported_witness.lock() = None;
            tracing::warn!(
                witness,
                "a write that was confirmed is missing from the store"
            );
        }
        Ok(loss)
    }

    /// Raises the versions of the conversations after a possible or certain loss, so that clients
    /// reload the conversations. Several nodes may do this at once.
    ///
    /// # Errors
    /// Fails if the store is unavailable. The next call then starts over.
    pub async fn repair_after_loss(&self) -> StoreResult<()> {
        let lossy_era = self.current().last_lossy_era;
        if lossy_era == self.repaired_era.load(Ordering::Relaxed) {
            return Ok(());
        }

        if let Some(era) = self.store.unrepaired_era().await? {
            self.raise_conversation_versions(Timestamp::from_unix_ms(era.cast_signed()))
                .await?;
            self.store.finish_repair(era).await?;
        }
        self.repaired_era.store(lossy_era, Ordering::Relaxed);
        Ok(())
    }

    /// Raises the version of every conversation, one page at a time. Clients may have seen versions
    /// that the store had lost at `set_back_at`, and no version number may be used twice.
    pub(crate) async fn raise_conversation_versions(
        &self,
        set_back_at: Timestamp,
    ) -> StoreResult<()> {
        let version = version_after_restore(set_back_at);
        let mut after = None;
        while let Some(last) = self
            .store
            .raise_conversation_versions(version, after)
            .await?
        {
            after = Some(last);
        }
        Ok(())
    }
}
