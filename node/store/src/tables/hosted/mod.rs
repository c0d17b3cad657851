//! Stores hosted agents. Each instance of a class has a JSON state, a SQLite database and timers.
//!
//! A node must *claim* an instance, and so become its only owner, before it may change the
//! instance. Each claim gets a higher `epoch` number. The store uses this number to recognize and
//! reject the writes of an earlier owner.

mod classes;
pub(crate) mod fence;
mod file_holds;
mod instances;
mod timers;

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::storage::{ClaimedInstance, InstanceChange};
use muster_protocol::hosted::timer::HostedTimer;
use smol_str::SmolStr;

use crate::sql::transaction;
use crate::types::{AgentClass, ClassOwner, DueTimer, NewTimer};
use crate::{Store, StoreError, StoreResult};

impl Store {
    /// Registers a class when a process starts to host it. `owners` lists the accounts on whose
    /// behalf the process acts.
    ///
    /// If the class has no owner yet, the first account in `owners` becomes its owner. That account
    /// may own at most `classes_max` classes. If an account in `owners` already owns the class, the
    /// class's `access` is updated.
    pub async fn claim_class(
        &self,
        name: SmolStr,
        access: Access,
        owners: Vec<ClassOwner>,
        classes_max: usize,
    ) -> StoreResult<AgentClass> {
        self.write(transaction!(|sql| classes::claim(
            sql,
            &name,
            access,
            &owners,
            classes_max
        )
        .await))
            .await
    }

    /// Stores the class's `project_keys`, `package` and `deployment_keys`.
    pub async fn set_class_project(&self, class: AgentClass) -> StoreResult<()> {
        self.write(transaction!(|sql| classes::set_project(sql, &class).await))
            .await
    }

    /// Sets a class's owner and `access_min` unconditionally, and forgets the class's project.
    pub async fn assign_class(
        &self,
        name: SmolStr,
        owner: ClassOwner,
        access_min: Access,
    ) -> StoreResult<AgentClass> {
        self.write(transaction!(|sql| classes::assign(
            sql, &name, owner, access_min
        )
        .await))
            .await
    }

    /// Deletes up to `rows_max` of a class's timers. Returns the number deleted.
    pub async fn purge_class_timers(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| classes::purge_table(
            sql,
            "hosted_timers",
            &name,
            rows_max
        )
        .await))
            .await
    }

    /// Deletes up to `rows_max` rows of a class's data. Once no data remains, deletes the class
    /// itself. Returns the number of rows deleted.
    pub async fn purge_class(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(
            |sql| classes::purge(sql, &name, rows_max).await
        ))
        .await
    }

    /// The names of an owner's classes.
    pub async fn classes_of(&self, owner: ClassOwner) -> StoreResult<Vec<SmolStr>> {
        self.read(transaction!(|sql| classes::names_by_owner(sql, owner).await))
            .await
    }

    /// Reads a class. Returns `None` if the class has no owner.
    pub async fn agent_class(&self, name: SmolStr) -> StoreResult<Option<AgentClass>> {
        self.read(transaction!(|sql| classes::find_class(sql, &name).await))
            .await
    }

    /// Claims an instance for this node, so that the nodes that claimed it earlier can no longer
    /// write. Fails with `LimitReached` if the instance is new and its class already has
    /// `instances_max` instances.
    pub async fn claim_instance(
        &self,
        key: InstanceKey,
        now: Timestamp,
        instances_max: usize,
    ) -> StoreResult<ClaimedInstance> {
        let lowest_epoch = self.instance_fence.lowest_new_epoch(now);
        let claim =
            transaction!(|sql| instances::claim(sql, &key, lowest_epoch, instances_max).await);
        let claimed = self.write(claim).await?;
        self.instance_fence.record_claim(claimed.epoch);
        Ok(claimed)
    }

    /// Returns whether an instance is running or has stored data.
    pub async fn has_instance(&self, key: InstanceKey) -> StoreResult<bool> {
        self.read(transaction!(|sql| instances::exists(sql, &key).await))
            .await
    }

    /// The newest epoch of an instance, and its state.
    pub async fn instance_state(
        &self,
        key: InstanceKey,
    ) -> StoreResult<Option<(u64, Option<Json>)>> {
        self.read(transaction!(|sql| instances::state(sql, &key).await))
            .await
    }

    /// Atomically stores an instance's state and the changed pages of its SQLite file.
    pub async fn save_instance(
        &self,
        key: InstanceKey,
        epoch: u64,
        change: InstanceChange,
    ) -> StoreResult<()> {
        if self.instance_fence.is_fenced(epoch) {
            return Err(StoreError::Fenced);
        }
        self.write(transaction!(|sql| instances::save(
            sql, &key, epoch, &change
        )
        .await))
            .await
    }

    /// Deletes an instance that has no data, unless another node has claimed it.
    pub async fn delete_instance_if_empty(&self, key: InstanceKey, epoch: u64) -> StoreResult<()> {
        self.write(transaction!(|sql| instances::delete_if_empty(
            sql, &key, epoch
        )
        .await))
            .await
    }

    /// Deletes an instance with its state, pages and timers.
    pub async fn delete_instance(&self, key: InstanceKey, epoch: u64) -> StoreResult<()> {
        self.write(transaction!(|sql| instances::delete(sql, &key, epoch).await))
            .await
    }

    /// Like `delete_instance`, regardless of which node has claimed the instance.
    pub async fn remove_instance(&self, key: InstanceKey) -> StoreResult<()> {
        self.write(transaction!(|sql| instances::remove(sql, &key).await))
            .await
    }

    /// An instance's SQLite file.
    pub async fn instance_database(&self, key: InstanceKey) -> StoreResult<Vec<u8>> {
        self.read(transaction!(
            |sql| instances::read_database_file(sql, &key).await
        ))
        .await
    }

    /// Stores a timer, replacing any timer with the same id, and returns it. If the timer is
    /// idempotent and an equivalent timer exists, returns the existing timer instead.
    pub async fn set_timer(
        &self,
        key: InstanceKey,
        epoch: u64,
        new_timer: NewTimer,
    ) -> StoreResult<HostedTimer> {
        self.write(transaction!(|sql| timers::set(
            sql, &key, epoch, &new_timer
        )
        .await))
            .await
    }

    /// A page of an instance's timers in firing order, or only the one with `id`.
    pub async fn timers(
        &self,
        key: InstanceKey,
        id: Option<SmolStr>,
        skip: u32,
        limit: usize,
    ) -> StoreResult<Vec<HostedTimer>> {
        self.read(transaction!(|sql| timers::list(
            sql,
            &key,
            id.as_deref(),
            skip,
            limit
        )
        .await))
            .await
    }

    /// Deletes a timer, and returns whether it existed.
    pub async fn cancel_timer(
        &self,
        key: InstanceKey,
        epoch: u64,
        id: SmolStr,
    ) -> StoreResult<bool> {
        self.write(transaction!(
            |sql| timers::cancel(sql, &key, epoch, &id).await
        ))
        .await
    }

    /// Reserves the due timers of `classes` for the caller alone. The reservation is called a
    /// *lease*, and ends at `until`. Only the first timer of each instance is leased, because an
    /// instance's timers run one after another.
    pub async fn lease_timers(
        &self,
        classes: Vec<SmolStr>,
        now: Timestamp,
        until: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<DueTimer>> {
        // Usually nothing is due, so check with a read and avoid a commit.
        let class_names = classes.clone();
        let is_any_due = self
            .read(transaction!(|sql| timers::is_any_due(
                sql,
                &class_names,
                now
            )
            .await))
            .await?;
        if !is_any_due {
            return Ok(Vec::new());
        }

        self.write(transaction!(|sql| timers::lease_due_timers(
            sql, &classes, now, until, limit
        )
        .await))
            .await
    }

    /// Returns the instance of each timer that was due at `before`, except in the given classes. An
    /// instance appears once for each such timer.
    pub async fn overdue_timers(
        &self,
        except_classes: Vec<SmolStr>,
        before: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<InstanceKey>> {
        self.read(transaction!(|sql| timers::overdue(
            sql,
            &except_classes,
            before,
            limit
        )
        .await))
            .await
    }

    /// Sets a new expiry on the timers' leases.
    pub async fn extend_timer_leases(
        &self,
        leased: Vec<DueTimer>,
        until: Timestamp,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| timers::extend_leases(
            sql, &leased, until
        )
        .await))
            .await
    }

    /// Replaces a timer that has fired with `next`, or deletes it. Does nothing if the timer was
    /// changed or cancelled in the meantime.
    pub async fn end_timer(&self, leased: DueTimer, next: Option<HostedTimer>) -> StoreResult<()> {
        self.write(transaction!(|sql| timers::finish_run(
            sql,
            &leased,
            next.as_ref()
        )
        .await))
            .await
    }
}
