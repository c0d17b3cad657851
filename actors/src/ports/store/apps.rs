//! Storage of realtime apps, their keys and their usage.
//!
//! An *app* represents one of a user's products, and has its own publish/subscribe (*realtime*)
//! channels.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, AppId, AppKeyId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::app::{AppKey, RealtimeApp};

use super::{PageRequest, ResultPage, StoreResult};

/// An app's usage in one month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppUsage {
    /// Messages sent.
    pub messages: u64,
    /// Peak concurrent connections.
    pub peak_connections: u64,
}

/// Apps and their keys.
#[async_trait]
pub trait AppStore: Send + Sync + 'static {
    /// Adds an app, unless its owner already has `apps_max`.
    async fn create_app(&self, app: RealtimeApp, apps_max: usize) -> StoreResult<()>;
    /// Looks up an app, restricted to `owner` if given.
    async fn app(&self, owner: Option<UserId>, id: AppId) -> StoreResult<RealtimeApp>;
    /// Lists apps oldest first, restricted to `owner` if given.
    async fn apps(
        &self,
        owner: Option<UserId>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<RealtimeApp>>;
    /// Updates an app and, if given, the agents that may connect to it. Fails with `Conflict` if
    /// the app has changed since it was read, and with `AlreadyExists` if an agent belongs to
    /// another app.
    async fn save_app(&self, app: RealtimeApp, agents: Option<Vec<AgentId>>) -> StoreResult<()>;
    /// Returns the agents that may connect to an app's realtime channels.
    async fn app_agents(&self, app: AppId) -> StoreResult<Vec<AgentId>>;
    /// The app that an agent is bound to.
    async fn app_of_agent(&self, agent: AgentId) -> StoreResult<RealtimeApp>;
    /// Deletes an app and revokes its keys. Returns the ids of the keys.
    async fn delete_app(&self, id: AppId, now: Timestamp) -> StoreResult<Vec<AppKeyId>>;
    /// Adds a key, unless the app already has `keys_max` live ones.
    async fn create_app_key(
        &self,
        key: AppKey,
        made_by: Option<CredentialId>,
        keys_max: usize,
    ) -> StoreResult<()>;
    /// Reads a key and its app. Fails with `Suspended` if the app's owner is suspended.
    async fn app_key(&self, id: AppKeyId) -> StoreResult<(AppKey, RealtimeApp)>;
    /// Keys of an app, oldest first.
    async fn app_keys(&self, app: AppId) -> StoreResult<Vec<AppKey>>;
    async fn revoke_app_key(&self, app: AppId, id: AppKeyId, now: Timestamp) -> StoreResult<()>;
    /// Records usage for the month starting at `month`. Returns the month's totals.
    async fn count_app_usage(
        &self,
        app: AppId,
        month: Timestamp,
        messages: u64,
        connections: u64,
    ) -> StoreResult<AppUsage>;
}
