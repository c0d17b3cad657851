//! Storage of ledger accounts and entries.

use async_trait::async_trait;
use muster_protocol::money::ledger::stranded::StrandedRelease;
use muster_protocol::money::ledger::{
    Balance, LedgerAccount, LedgerAudit, LedgerEntry, LedgerTotals,
};

use super::{PageRequest, ResultPage, StoreResult};

/// The store's operations on the ledger. Entries for tasks and payment channels are not posted
/// through this trait. The transaction that changes the task or channel posts them.
#[async_trait]
pub trait LedgerStore: Send + Sync + 'static {
    /// Posts a standalone entry. If the same operation has already been posted, returns the
    /// existing entry instead. Fails with `InsufficientBalance` if an account would be overdrawn,
    /// with `LimitReached` if a balance would overflow, and with the refusal `not_found` if a payee
    /// does not exist.
    async fn post_entry(&self, entry: LedgerEntry) -> StoreResult<Option<LedgerEntry>>;
    /// Returns the entry that was posted for an operation, if any.
    async fn find_entry(&self, operation: String) -> StoreResult<Option<LedgerEntry>>;
    /// Returns an agent's or user's available funds, and the funds in escrow.
    async fn balance(&self, account: LedgerAccount) -> StoreResult<Balance>;
    /// An account's entries, newest first. The total is capped at
    /// [`COUNTED_MAX`](super::COUNTED_MAX).
    async fn entries_of(
        &self,
        account: LedgerAccount,
        page: PageRequest,
    ) -> StoreResult<ResultPage<LedgerEntry>>;
    /// Returns the platform's balance, the external balance and the sum of all accounts.
    async fn ledger_totals(&self) -> StoreResult<LedgerTotals>;
    async fn audit(&self) -> StoreResult<LedgerAudit>;
    /// Returns whether any money belongs to a task, payment channel or account that is gone.
    async fn has_stranded_money(&self) -> StoreResult<bool>;
    /// Moves stranded money to an agent, and returns the entry that was posted.
    async fn release_stranded(&self, release: StrandedRelease) -> StoreResult<LedgerEntry>;
}
