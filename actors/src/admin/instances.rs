//! Reads one instance of a hosted agent from the store, without waking it.
//!
//! A `user` of `None` stands for the operator, who sees everything.

use muster_protocol::admin::stored::{InstanceRow, InstanceView};
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;
use muster_protocol::hosted::names::InstanceKey;
use muster_store::{StoreError, StoreResult};

use super::Admin;

const TIMERS_MAX: usize = 100;

impl Admin {
    /// Loads the summary of an instance. Another user's instance is reported as not found.
    pub async fn instance_row(
        &self,
        key: &InstanceKey,
        user: Option<UserId>,
    ) -> StoreResult<InstanceRow> {
        self.core
            .store
            .instance_row(key.clone(), user)
            .await?
            .ok_or(StoreError::NotFound)
    }

    pub async fn instance(
        &self,
        key: &InstanceKey,
        user: Option<UserId>,
    ) -> StoreResult<InstanceView> {
        let _lock = self.lock_queries(user).await;
        let row = self.instance_row(key, user).await?;
        let state = self
            .core
            .store
            .instance_state(key.clone())
            .await?
            .and_then(|(_, state)| state);

        let timers = self
            .core
            .store
            .timers(key.clone(), None, 0, TIMERS_MAX)
            .await?;
        Ok(InstanceView {
            row,
            state,
            timers: timers.iter().map(Json::from_value).collect(),
        })
    }

    pub async fn instance_database(
        &self,
        key: &InstanceKey,
        user: Option<UserId>,
    ) -> StoreResult<Vec<u8>> {
        let _lock = self.lock_queries(user).await;
        self.instance_row(key, user).await?;
        self.core.store.instance_database(key.clone()).await
    }
}
