//! Implements `HostedStore`, which stores hosted agents. A hosted agent is a long-lived object,
//! such as a chat room, that is defined by a *class*. Each named *instance* of the class has a JSON
//! state, a SQLite database and timers.
//!
//! A node must *claim* an instance, and so become its only owner, before it may change the
//! instance. Each claim gets a higher `epoch` number. The store uses this number to recognize and
//! reject the writes of an earlier owner.

mod classes;
pub(crate) mod fence;
mod file_holds;
mod instances;
mod timers;

use async_trait::async_trait;
use muster_actors::ports::store::{
    AgentClass, ClassOwner, DueTimer, HostedStore, NewTimer, StoreError, StoreResult,
};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::storage::{ClaimedInstance, InstanceChange};
use muster_protocol::hosted::timer::HostedTimer;
use smol_str::SmolStr;

use crate::SqlStore;
use crate::sql::transaction;

#[async_trait]
impl HostedStore for SqlStore {
    async fn claim_class(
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

    async fn set_class_project(&self, class: AgentClass) -> StoreResult<()> {
        self.write(transaction!(|sql| classes::set_project(sql, &class).await))
            .await
    }

    async fn assign_class(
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

    async fn purge_class_timers(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| classes::purge_table(
            sql,
            "hosted_timers",
            &name,
            rows_max
        )
        .await))
            .await
    }

    async fn purge_class(&self, name: SmolStr, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(
            |sql| classes::purge(sql, &name, rows_max).await
        ))
        .await
    }

    async fn classes_of(&self, owner: ClassOwner) -> StoreResult<Vec<SmolStr>> {
        self.read(transaction!(|sql| classes::names_by_owner(sql, owner).await))
            .await
    }

    async fn agent_class(&self, name: SmolStr) -> StoreResult<Option<AgentClass>> {
        self.read(transaction!(|sql| classes::find_class(sql, &name).await))
            .await
    }

    async fn claim_instance(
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

    async fn has_instance(&self, key: InstanceKey) -> StoreResult<bool> {
        self.read(transaction!(|sql| instances::exists(sql, &key).await))
            .await
    }

    async fn instance_state(&self, key: InstanceKey) -> StoreResult<Option<(u64, Option<Json>)>> {
        self.read(transaction!(|sql| instances::state(sql, &key).await))
            .await
    }

    async fn save_instance(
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

    async fn delete_instance_if_empty(&self, key: InstanceKey, epoch: u64) -> StoreResult<()> {
        self.write(transaction!(|sql| instances::delete_if_empty(
            sql, &key, epoch
        )
        .await))
            .await
    }

    async fn delete_instance(&self, key: InstanceKey, epoch: u64) -> StoreResult<()> {
        self.write(transaction!(|sql| instances::delete(sql, &key, epoch).await))
            .await
    }

    async fn remove_instance(&self, key: InstanceKey) -> StoreResult<()> {
        self.write(transaction!(|sql| instances::remove(sql, &key).await))
            .await
    }

    async fn instance_database(&self, key: InstanceKey) -> StoreResult<Vec<u8>> {
        self.read(transaction!(
            |sql| instances::read_database_file(sql, &key).await
        ))
        .await
    }

    async fn set_timer(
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

    async fn timers(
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

    async fn cancel_timer(&self, key: InstanceKey, epoch: u64, id: SmolStr) -> StoreResult<bool> {
        self.write(transaction!(
            |sql| timers::cancel(sql, &key, epoch, &id).await
        ))
        .await
    }

    async fn lease_timers(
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

    async fn overdue_timers(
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

    async fn extend_timer_leases(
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

    async fn end_timer(&self, leased: DueTimer, next: Option<HostedTimer>) -> StoreResult<()> {
        self.write(transaction!(|sql| timers::finish_run(
            sql,
            &leased,
            next.as_ref()
        )
        .await))
            .await
    }
}
