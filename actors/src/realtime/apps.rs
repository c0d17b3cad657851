//! Apps and their keys. A change here also reaches the caches and connections of every node.

use muster_protocol::base::ids::{AgentId, AppId, AppKeyId, CredentialId, UserId};
use muster_protocol::realtime::app::{App, AppKey};

use super::Realtime;
use crate::ports::store::{Page, PageRequest, StoreResult};

impl Realtime {
    pub async fn create_app(&self, app: App) -> StoreResult<()> {
        self.context.store.create_app(app, self.context.limits.apps_per_user_max).await
    }

    pub async fn app(&self, owner: Option<UserId>, id: AppId) -> StoreResult<App> {
        self.context.store.app(owner, id).await
    }

    pub async fn apps(&self, owner: Option<UserId>, page: PageRequest) -> StoreResult<Page<App>> {
        self.context.store.apps(owner, page).await
    }

    pub async fn app_agents(&self, app: AppId) -> StoreResult<Vec<AgentId>> {
        self.context.store.app_agents(app).await
    }

    pub async fn app_of_agent(&self, agent: AgentId) -> StoreResult<App> {
        self.context.store.app_of_agent(agent).await
    }

    pub async fn create_key(
        &self,
        key: AppKey,
        made_by: Option<CredentialId>,
        keys_max: usize,
    ) -> StoreResult<()> {
        self.context.store.create_app_key(key, made_by, keys_max).await
    }

    pub async fn app_keys(&self, app: AppId) -> StoreResult<Vec<AppKey>> {
        self.context.store.app_keys(app).await
    }

    /// # Errors
    /// `Conflict` if the app has changed since it was read; `AlreadyExists` if an agent is bound to another app.
    pub async fn save_app(&self, app: App, agents: Option<Vec<AgentId>>) -> StoreResult<()> {
        let id = app.id;
        self.context.store.save_app(app, agents).await?;
        self.changed(id).await;
        Ok(())
    }

    pub async fn delete_app(&self, app: AppId) -> StoreResult<()> {
        let keys = self.context.store.delete_app(app, self.context.environment.now()).await?;
        self.end_keys(&keys);
        Ok(())
    }

    /// Returns the number of connections closed on this node.
    pub async fn revoke_key(&self, app: AppId, key: AppKeyId) -> StoreResult<usize> {
        self.context.store.revoke_app_key(app, key, self.context.environment.now()).await?;
        Ok(self.end_keys(&[key]))
    }

    fn end_keys(&self, keys: &[AppKeyId]) -> usize {
        keys.iter().for_each(|key| self.keys.forget(*key));
        let ended: Vec<_> = keys.iter().map(|key| CredentialId::from_bytes(*key.as_bytes())).collect();
        self.core.notices.credentials_ended(&ended, "the key was revoked")
    }
}
