//! Storage of hosted agents, which are long-lived objects such as chat rooms. A *class* defines a
//! kind of hosted agent, and each named *instance* of a class has its own state and timers.
//!
//! A *host* is a customer's process that runs the code of a class.

use async_trait::async_trait;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::project::ProjectIdentity;
use muster_protocol::hosted::storage::{ClaimedInstance, InstanceChange};
use muster_protocol::hosted::timer::HostedTimer;
use smol_str::SmolStr;

use super::StoreResult;

/// The store's operations for hosted agents. Only one node at a time may write an instance's data.
/// A node first claims the instance, and gets an *epoch*, which is a number that increases with
/// each claim. The store rejects writes that have an older epoch.
#[async_trait]
pub trait HostedStore: Send + Sync + 'static {
    /// Registers a class when a process starts to host it. `owners` lists the accounts on whose
    /// behalf the process acts.
    ///
    /// If the class has no owner yet, the first account in `owners` becomes its owner. That account
    /// may own at most `classes_max` classes. If an account in `owners` already owns the class, the
    /// class's `access` is updated.
    async fn claim_class(
        &self,
        name: SmolStr,
        access: Access,
        owners: Vec<ClassOwner>,
        classes_max: usize,
    ) -> StoreResult<AgentClass>;
    /// Stores the class's `project_keys`, `package` and `deployment_keys`.
    async fn set_class_project(&self, class: AgentClass) -> StoreResult<()>;
    /// Sets a class's owner and `access_min` unconditionally, and forgets the class's project.
    async fn assign_class(
        &self,
        name: SmolStr,
        owner: ClassOwner,
        access_min: Access,
    ) -> StoreResult<AgentClass>;
    /// Deletes up to `rows_max` of a class's timers. Returns the number deleted.
    async fn purge_class_timers(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize>;
    /// Deletes up to `rows_max` rows of a class's data. Once no data remains, deletes the class
    /// itself. Returns the number of rows deleted.
    async fn purge_class(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize>;
    /// The names of an owner's classes.
    async fn classes_of(&self, owner: ClassOwner) -> StoreResult<Vec<SmolStr>>;
    /// Reads a class. Returns `None` if the class has no owner.
    async fn agent_class(&self, name: SmolStr) -> StoreResult<Option<AgentClass>>;
    /// Claims an instance for this node, so that the nodes that claimed it earlier can no longer
    /// write. Fails with `LimitReached` if the instance is new and its class already has
    /// `instances_max` instances.
    async fn claim_instance(
        &self,
        key: InstanceKey,
        now: Timestamp,
        instances_max: usize,
    ) -> StoreResult<ClaimedInstance>;
    /// Returns whether an instance is running or has stored data.
    async fn has_instance(&self, key: InstanceKey) -> StoreResult<bool>;
    /// The newest epoch of an instance, and its state.
    async fn instance_state(&self, key: InstanceKey) -> StoreResult<Option<(u64, Option<Json>)>>;
    /// Atomically stores an instance's state and the changed pages of its SQLite file.
    async fn save_instance(
        &self,
        key: InstanceKey,
        epoch: u64,
        change: InstanceChange,
    ) -> StoreResult<()>;
    /// Deletes an instance that has no data, unless another node has claimed it.
    async fn delete_instance_if_empty(&self, key: InstanceKey, epoch: u64) -> StoreResult<()>;
    /// Deletes an instance with its state, pages and timers.
    async fn delete_instance(&self, key: InstanceKey, epoch: u64) -> StoreResult<()>;
    /// Like `delete_instance`, regardless of which node has claimed the instance.
    async fn remove_instance(&self, key: InstanceKey) -> StoreResult<()>;
    /// An instance's SQLite file.
    async fn instance_database(&self, key: InstanceKey) -> StoreResult<Vec<u8>>;
    /// Stores a timer, replacing any timer with the same id, and returns it. If the timer is
    /// idempotent and an equivalent timer exists, returns the existing timer instead.
    async fn set_timer(
        &self,
        key: InstanceKey,
        epoch: u64,
        new_timer: NewTimer,
    ) -> StoreResult<HostedTimer>;
    /// A page of an instance's timers in firing order, or only the one with `id`.
    async fn timers(
        &self,
        key: InstanceKey,
        id: Option<SmolStr>,
        skip: u32,
        limit: usize,
    ) -> StoreResult<Vec<HostedTimer>>;
    /// Deletes a timer, and returns whether it existed.
    async fn cancel_timer(&self, key: InstanceKey, epoch: u64, id: SmolStr) -> StoreResult<bool>;
    /// Reserves the due timers of `classes` for the caller alone. The reservation is called a
    /// *lease*, and ends at `until`. Only the first timer of each instance is leased, because an
    /// instance's timers run one after another.
    async fn lease_timers(
        &self,
        classes: Vec<SmolStr>,
        now: Timestamp,
        until: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<DueTimer>>;
    /// Returns the instance of each timer that was due at `before`, except in the given classes. An
    /// instance appears once for each such timer.
    async fn overdue_timers(
        &self,
        except_classes: Vec<SmolStr>,
        before: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<InstanceKey>>;
    /// Sets a new expiry on the timers' leases.
    async fn extend_timer_leases(&self, leased: Vec<DueTimer>, until: Timestamp)
    -> StoreResult<()>;
    /// Replaces a timer that has fired with `next`, or deletes it. Does nothing if the timer was
    /// changed or cancelled in the meantime.
    async fn end_timer(&self, leased: DueTimer, next: Option<HostedTimer>) -> StoreResult<()>;
}

#[derive(Clone, Debug)]
pub struct NewTimer {
    pub timer: HostedTimer,
    /// Orders the timers that are due at the same time. A timer that was set later has a higher
    /// number.
    pub number: u64,
    /// Whether to reuse an equivalent existing timer.
    pub is_idempotent: bool,
    /// Whether a timer is reused only if it has the same id.
    pub needs_same_id: bool,
    /// The id of a timer that is running for the last time. That timer is about to be deleted, so
    /// it must not be reused.
    pub finishing_timer_id: Option<SmolStr>,
    /// Maximum number of timers for the instance.
    pub timers_max: usize,
}

/// A timer leased for execution.
#[derive(Clone, Debug, PartialEq)]
pub struct DueTimer {
    pub key: InstanceKey,
    pub timer: HostedTimer,
    /// See [`NewTimer::number`].
    pub number: u64,
}

/// The id of a user, or of an agent that belongs to no user.
pub type ClassOwner = [u8; 16];

/// A class of hosted agents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentClass {
    /// The class's name as spelled in addresses.
    pub name: SmolStr,
    /// The account that may host the class.
    pub owner: ClassOwner,
    /// The access rule that was declared most recently by a process that runs the class.
    pub access: Access,
    /// The widest access that the class may grant. If `access` allows more callers, this value
    /// applies instead.
    ///
    /// The limit is set when the class changes owner. It keeps the new owner from exposing the
    /// former owner's instances to more callers than before.
    pub access_min: Access,
    /// Whether a host may serve the class to anyone without declaring that. This is true only for a
    /// class that has been public since before hosts had to declare an access rule.
    pub is_public_by_default: bool,
    /// The number of instances that are running or have stored data.
    pub instances: u64,
    /// The keys that identify the project whose data the instances hold. The list is empty if no
    /// host has run the class since it was assigned.
    pub project_keys: Vec<SmolStr>,
    /// The name of that project's package, if its hosts have given one.
    pub package: Option<SmolStr>,
    /// The `deployment_keys` that the class was last declared with.
    pub deployment_keys: Vec<SmolStr>,
}

impl AgentClass {
    /// Returns the project whose data the instances hold.
    #[must_use]
    pub fn project(&self) -> ProjectIdentity {
        ProjectIdentity::new(self.project_keys.clone(), self.package.clone())
    }
}
