//! Tracks how many bytes each owner stores, for the storage quotas. Writes add to a running total,
//! and a periodic recount of the owner's rows corrects that total.
//!
//! Terms used here:
//!
//! * An *end user* is a person who uses an app that is built on this server, and has no account of
//!   their own.
//! * A *turn* is the task that answers one message of a conversation.
//! * A *protocol endpoint* accepts requests in another protocol, such as OpenAI's API, and turns
//!   them into tasks.
//! * A *class* is a kind of hosted agent, which is a long-lived object such as a chat room.

use std::collections::{BTreeMap, HashMap};

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user_quota::EndUserUsage;
use muster_protocol::tasks::record::trigger::Stranger;
use smol_str::SmolStr;

use super::StoreResult;

/// The user whose quota applies. `None` stands for one quota that is shared by all agents and
/// hosted agent instances that have no owner.
pub type QuotaOwner = Option<UserId>;

/// The overhead that is counted for a task, an agent or a negotiation in addition to its content.
/// It covers other columns, related rows and indexes.
pub const RECORD_BYTES: usize = 1_024;
/// The overhead that is counted for a chunk, a message or another small row.
pub const ROW_BYTES: usize = 128;

#[derive(Clone, Copy, Debug)]
pub struct StorageUsage {
    pub bytes: u64,
    pub counted_at: Timestamp,
}

/// The result of recounting an owner's bytes.
#[derive(Clone, Copy, Debug)]
pub struct StorageRecount {
    /// The owner's running total when the recount began. The owner may write more data while the
    /// recount runs. The store finds that growth by comparing the current total with this value,
    /// and adds the growth to `bytes`.
    pub before: StorageUsage,
    pub bytes: u64,
    pub at: Timestamp,
    /// The earliest time for the next recount. If the owner's data changes, the next recount is due
    /// at this time instead of at `due_at`.
    pub earliest_at: Timestamp,
    /// The time of the next recount if the owner writes nothing. A recount is still needed then,
    /// because rows expire.
    pub due_at: Timestamp,
}

#[derive(Clone, Copy, Debug)]
pub struct StorageTotals {
    pub owned_bytes: u64,
    pub ownerless_bytes: u64,
    pub users_at_quota: u64,
    /// The size of the database.
    pub store_bytes: u64,
}

#[async_trait]
pub trait StorageStore: Send + Sync + 'static {
    async fn stored_bytes(&self, owner: QuotaOwner) -> StoreResult<u64>;
    /// Adds bytes to these owners' totals, and moves each owner's next recount to an earlier time.
    async fn add_usage(&self, added: BTreeMap<QuotaOwner, u64>) -> StoreResult<()>;
    /// Returns the owner whose recount is most overdue.
    async fn owner_to_count(&self, now: Timestamp) -> StoreResult<Option<QuotaOwner>>;
    /// Begins a recount, and keeps other nodes from starting one for this owner before `until`.
    async fn begin_count(&self, owner: QuotaOwner, until: Timestamp) -> StoreResult<StorageUsage>;
    /// Adds up the sizes of all of an owner's rows, except those of [`Self::count_stranger_bytes`].
    async fn count_bytes(&self, owner: QuotaOwner) -> StoreResult<u64>;
    /// Adds up the sizes of an owner's tasks that handle other owners' messages, offers and votes.
    async fn count_stranger_bytes(&self, owner: QuotaOwner) -> StoreResult<HashMap<Stranger, u64>>;
    /// Measures the turns of one end user. This includes the tasks that a protocol endpoint has
    /// created for the end user outside a conversation.
    async fn end_user_usage(&self, client: AgentId, end_user: String) -> StoreResult<EndUserUsage>;
    async fn save_count(&self, owner: QuotaOwner, count: StorageRecount) -> StoreResult<()>;
    async fn usage_totals(&self, user_quota: u64) -> StoreResult<StorageTotals>;
    async fn quota_owner_of_class(&self, class: SmolStr) -> StoreResult<QuotaOwner>;
}
