//! Storage of hosted agents: classes, instance state and timers.

use async_trait::async_trait;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::storage::{Change, Claimed};
use muster_protocol::hosted::timer::Timer;
use smol_str::SmolStr;

use super::StoreResult;

/// Classes, and the state and timers of their instances. A new claim on an instance fences off
/// writes under older epochs.
#[async_trait]
pub trait HostedStore: Send + Sync + 'static {
    /// Assigns an unowned class to the first of `owners`, who may own up to `most` classes. Updates
    /// `access` if the class belongs to any of `owners`.
    async fn claim_class(
        &self,
        name: SmolStr,
        access: Access,
        owners: Vec<ClassOwner>,
        most: usize,
    ) -> StoreResult<AgentClass>;
    /// Sets a class's owner and `access_min` unconditionally.
    async fn assign_class(
        &self,
        name: SmolStr,
        owner: ClassOwner,
        access_min: Access,
    ) -> StoreResult<AgentClass>;
    /// Deletes up to `rows_max` of a class's timers. Returns how many.
    async fn purge_class_timers(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize>;
    /// Deletes up to `rows_max` rows of a class's data, and the class itself once none remain.
    /// Returns how many.
    async fn purge_class(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize>;
    /// The names of an owner's classes.
    async fn classes_of(&self, owner: ClassOwner) -> StoreResult<Vec<SmolStr>>;
    /// Returns `None` for an unowned class.
    async fn agent_class(&self, name: SmolStr) -> StoreResult<Option<AgentClass>>;
    /// Claims an instance, fencing off earlier owners. `LimitReached`: it is new, and its class
    /// already has `most`.
    async fn claim_instance(&self, key: Key, now: Timestamp, most: usize) -> StoreResult<Claimed>;
    /// Whether an instance is awake or has stored something.
    async fn has_instance(&self, key: Key) -> StoreResult<bool>;
    /// The newest epoch of an instance, and its state.
    async fn instance_state(&self, key: Key) -> StoreResult<Option<(u64, Option<Json>)>>;
    /// Stores state and pages atomically.
    async fn save_instance(&self, key: Key, epoch: u64, change: Change) -> StoreResult<()>;
    /// Deletes an empty instance, unless another owner has claimed it.
    async fn tidy_instance(&self, key: Key, epoch: u64) -> StoreResult<()>;
    /// Deletes an instance with its state, pages and timers.
    async fn delete_instance(&self, key: Key, epoch: u64) -> StoreResult<()>;
    /// Like `delete_instance`, regardless of which node has claimed the instance.
    async fn remove_instance(&self, key: Key) -> StoreResult<()>;
    /// An instance's SQLite file.
    async fn instance_database(&self, key: Key) -> StoreResult<Vec<u8>>;
    /// Stores a timer, replacing any with the same id. Returns it, or the existing timer that it
    /// duplicates.
    async fn set_timer(&self, key: Key, epoch: u64, set: NewTimer) -> StoreResult<Timer>;
    /// A page of an instance's timers in firing order, or only the one with `id`.
    async fn timers(
        &self,
        key: Key,
        id: Option<SmolStr>,
        skip: u32,
        most: usize,
    ) -> StoreResult<Vec<Timer>>;
    /// Returns whether the timer existed.
    async fn cancel_timer(&self, key: Key, epoch: u64, id: SmolStr) -> StoreResult<bool>;
    /// Takes an exclusive lease, expiring at `until`, on due timers of `classes`. Takes only the
    /// first of each instance, since an instance's timers run sequentially.
    async fn take_timers(
        &self,
        classes: Vec<SmolStr>,
        now: Timestamp,
        until: Timestamp,
        most: usize,
    ) -> StoreResult<Vec<DueTimer>>;
    /// Sets a new expiry on the timers' leases.
    async fn keep_timers(&self, taken: Vec<DueTimer>, until: Timestamp) -> StoreResult<()>;
    /// Replaces a fired timer with `next`, or deletes it. Does nothing if it was changed or
    /// cancelled meanwhile.
    async fn end_timer(&self, taken: DueTimer, next: Option<Timer>) -> StoreResult<()>;
}

#[derive(Clone, Debug)]
pub struct NewTimer {
    pub timer: Timer,
    /// Orders timers due at the same time: later ones have higher numbers.
    pub number: u64,
    /// Whether to reuse an equivalent existing timer.
    pub is_idempotent: bool,
    /// A timer that cannot be reused, because its final run is in progress.
    pub ending: Option<SmolStr>,
    /// Maximum number of timers for the instance.
    pub most: usize,
}

/// A timer leased for execution.
#[derive(Clone, Debug, PartialEq)]
pub struct DueTimer {
    pub key: Key,
    pub timer: Timer,
    /// See [`NewTimer::number`].
    pub number: u64,
}

/// The id of a user, or of an agent without one.
pub type ClassOwner = [u8; 16];

/// A class of hosted agents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentClass {
    /// The class's name as spelled in addresses.
    pub name: SmolStr,
    /// The account that may host the class.
    pub owner: ClassOwner,
    /// The access rule that the newest host declared.
    pub access: Access,
    /// The rule under which a former owner's instances were written. The class is never more open
    /// than this.
    pub access_min: Access,
    /// Instances that are awake or have stored data.
    pub instances: u64,
}
