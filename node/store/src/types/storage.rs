//! How many bytes each owner stores, for the storage quotas. Writes add to a running total, and a
//! periodic recount of the owner's rows corrects that total.

use muster_protocol::base::ids::UserId;
use muster_protocol::base::time::Timestamp;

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
