//! Stored bytes by owner.

use std::collections::BTreeMap;

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::share::EndUserUsage;
use smol_str::SmolStr;

use super::StoreResult;

/// `None` stands for all ownerless agents and anonymous instances together.
pub type QuotaOwner = Option<UserId>;

/// What a task, an agent or a negotiation counts beside its content, for its other columns, rows
/// and indexes.
pub const RECORD_BYTES: usize = 1_024;
/// Like [`RECORD_BYTES`], for a chunk, a message and other small rows.
pub const ROW_BYTES: usize = 128;

#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub bytes: u64,
    pub counted_at: Timestamp,
}

#[derive(Clone, Copy, Debug)]
pub struct Count {
    /// The usage when the count began. Bytes added since then stay on top of the count.
    pub before: Usage,
    pub bytes: u64,
    pub at: Timestamp,
    /// When to count again if something changes.
    pub earliest_at: Timestamp,
    /// When to count again even if nothing changes, since rows expire.
    pub due_at: Timestamp,
}

#[derive(Clone, Copy, Debug)]
pub struct UsageTotals {
    pub owned_bytes: u64,
    pub ownerless_bytes: u64,
    pub users_at_quota: u64,
    /// The size of the database.
    pub store_bytes: u64,
}

#[async_trait]
pub trait StorageStore: Send + Sync + 'static {
    async fn stored_bytes(&self, owner: QuotaOwner) -> StoreResult<u64>;
    /// Adds bytes to these owners' usage, and brings their next counts forward.
    async fn add_usage(&self, added: BTreeMap<QuotaOwner, u64>) -> StoreResult<()>;
    /// The owner whose count has been due the longest.
    async fn owner_to_count(&self, now: Timestamp) -> StoreResult<Option<QuotaOwner>>;
    /// The owner is not due for other nodes before `until`.
    async fn begin_count(&self, owner: QuotaOwner, until: Timestamp) -> StoreResult<Usage>;
    /// Goes over all of an owner's rows.
    async fn count_bytes(&self, owner: QuotaOwner) -> StoreResult<u64>;
    /// Goes over one end user's turns, also those that a door has made outside a conversation.
    async fn end_user_usage(&self, client: AgentId, end_user: String) -> StoreResult<EndUserUsage>;
    async fn save_count(&self, owner: QuotaOwner, count: Count) -> StoreResult<()>;
    async fn usage_totals(&self, user_quota: u64) -> StoreResult<UsageTotals>;
    async fn quota_owner_of_class(&self, class: SmolStr) -> StoreResult<QuotaOwner>;
}
