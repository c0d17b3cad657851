//! The store operations of a hosted agent's instance. The operations run one at a time, so that
//! they stay in order.
//!
//! Each time that an instance starts, it increments its epoch in the store, which is called
//! *claiming* the instance. Every write includes the writer's epoch, so the store can reject the
//! write if the instance has been claimed again since.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::timer::TimerRequest;
use crate::base::json::Json;

/// The pages of an instance's SQLite database, or the pages that have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabasePages {
    /// How many pages the database has.
    pub size: u32,
    /// The contents of pages, by page number. The first page has the number 0.
    pub put: BTreeMap<u32, Vec<u8>>,
}

impl DatabasePages {
    /// Applies a later change of the database on top of this one.
    pub fn merge(&mut self, later: Self) {
        self.size = later.size;
        self.put.extend(later.put);
        self.put.retain(|number, _| *number < later.size);
    }
}

/// The changes that one transaction writes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct InstanceChange {
    /// The state, if it has changed.
    pub state: Option<Json>,
    /// The database, if it has changed.
    pub pages: Option<DatabasePages>,
}

/// The stored data that an instance starts with.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClaimedInstance {
    /// The new epoch, which is higher than that of any earlier claim.
    pub epoch: u64,
    /// `None` if no state was ever stored.
    pub state: Option<Json>,
    /// The whole database.
    pub pages: DatabasePages,
    pub has_timers: bool,
}

/// A store command from the agent's code.
#[derive(Clone, Debug, PartialEq)]
pub enum InstanceStoreCommand {
    /// Schedules a method call.
    SetTimer(Box<TimerRequest>),
    /// Reads the timer with the given id. Without an id, lists the timers, starting at the given
    /// offset.
    ListTimers(Option<SmolStr>, u32),
    /// Cancels a timer by id.
    CancelTimer(SmolStr),
    /// Deletes the instance and all its data.
    Delete,
}

/// A store operation. The `u64` is the epoch.
#[derive(Clone, Debug, PartialEq)]
pub enum InstanceStoreOperation {
    /// Claims the next epoch.
    Claim,
    /// Reads the epoch and the state.
    Read,
    /// Writes a change. This is retried until it succeeds or the epoch is rejected.
    Save(u64, InstanceChange),
    Command(u64, InstanceStoreCommand),
    /// Deletes the instance's row if the instance has stored nothing.
    DeleteIfEmpty(u64),
}

/// Why a request from the agent's code failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRequestError {
    /// A message for the developer.
    pub message: String,
    /// Whether a retry may succeed.
    pub is_retryable: bool,
}

impl From<String> for HostRequestError {
    fn from(message: String) -> Self {
        Self {
            message,
            is_retryable: false,
        }
    }
}

/// The response to a request from the agent's code.
pub type HostRequestResult = Result<Option<Json>, HostRequestError>;

/// The result of an [`InstanceStoreOperation`].
#[derive(Clone, Debug, PartialEq)]
pub enum InstanceStoreResult {
    /// The result of [`InstanceStoreOperation::Claim`].
    Claimed(Box<ClaimedInstance>),
    /// The result of [`InstanceStoreOperation::Read`]: epoch and state, if there is a row.
    Read(Option<(u64, Option<Json>)>),
    /// The result of [`InstanceStoreOperation::Save`] and
    /// [`InstanceStoreOperation::DeleteIfEmpty`].
    Written,
    /// The result of [`InstanceStoreOperation::Command`].
    CommandFinished(HostRequestResult),
    /// The write was rejected, because the instance has been claimed again.
    Fenced,
    /// The class has reached its instance limit.
    ClassFull,
    /// The instance is new, and its owner has reached the storage quota.
    OverQuota,
    /// A claim or read failed temporarily.
    Unavailable,
}
