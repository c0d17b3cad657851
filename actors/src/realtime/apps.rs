//! Manages realtime apps and their keys. Each change is also applied to the caches and the open
//! connections of every node.

use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, AppId, AppKeyId, CredentialId, UserId};
use muster_protocol::realtime::app::{App, AppKey};
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::wire::websocket::CloseCode;

use super::directory::Directory;
use super::end_users::EndUsers;
use super::keys::Keys;
use super::node_requests::{NodeRequest, Nodes};
use super::socket::PeerHandle;
use super::usage::Meters;
use crate::agents::notices::Notices;
use crate::context::Context;
use crate::ports::store::{Page, PageRequest, StoreResult};

pub struct Apps {
    pub(super) context: Arc<Context>,
    pub(super) notices: Arc<Notices>,
    pub(super) keys: Arc<Keys>,
    pub(super) end_users: Arc<EndUsers>,
    pub(super) meters: Arc<Meters>,
    pub(super) directory: Arc<Directory>,
    pub(super) nodes: Arc<Nodes>,
}

impl Apps {
    pub async fn create(&self, app: App) -> StoreResult<()> {
        self.context
            .store
            .create_app(app, self.context.limits.apps_per_user_max)
            .await
    }

    pub async fn get(&self, owner: Option<UserId>, id: AppId) -> StoreResult<App> {
        self.context.store.app(owner, id).await
    }

    pub async fn list(&self, owner: Option<UserId>, page: PageRequest) -> StoreResult<Page<App>> {
        self.context.store.apps(owner, page).await
    }

    pub async fn agents(&self, app: AppId) -> StoreResult<Vec<AgentId>> {
        self.context.store.app_agents(app).await
    }

    /// Returns the app that the agent is bound to.
    pub async fn of_agent(&self, agent: AgentId) -> StoreResult<App> {
        self.context.store.app_of_agent(agent).await
    }

    pub async fn create_key(
        &self,
        key: AppKey,
        created_by: Option<CredentialId>,
        keys_max: usize,
    ) -> StoreResult<()> {
        self.context
            .store
            .create_app_key(key, created_by, keys_max)
            .await
    }

    pub async fn keys(&self, app: AppId) -> StoreResult<Vec<AppKey>> {
        self.context.store.app_keys(app).await
    }

    /// # Errors
    /// Fails with `Conflict` if the app has changed since it was read, and with `AlreadyExists` if
    /// one of the agents is bound to another app.
    pub async fn save(&self, app: App, agents: Option<Vec<AgentId>>) -> StoreResult<()> {
        let id = app.id;
        self.context.store.save_app(app, agents).await?;

        // New channel features also apply to existing connections.
        self.reload(id).await;
        self.nodes.request(NodeRequest::Changed(id)).await;
        Ok(())
    }

    pub async fn delete(&self, app: AppId) -> StoreResult<()> {
        let keys = self
            .context
            .store
            .delete_app(app, self.context.environment.now())
            .await?;
        self.end_keys(&keys);
        self.end_users.forget_app(app);
        Ok(())
    }

    /// Revokes a key, and returns the number of connections that this closed on this node.
    pub async fn revoke_key(&self, app: AppId, key: AppKeyId) -> StoreResult<usize> {
        self.context
            .store
            .revoke_app_key(app, key, self.context.environment.now())
            .await?;
        Ok(self.end_keys(&[key]))
    }

    /// Rereads an app from the store, and applies its settings to this node's connections.
    pub(super) async fn reload(&self, id: AppId) {
        self.keys.forget_app(id);
        self.end_users.forget_app(id);

        match self.context.store.app(None, id).await {
            Ok(app) => {
                self.meters.configure(&app);
                self.close_false_agents(&app).await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot reload an app; keeping its previous settings")
            }
        }
    }

    /// Closes the connections that use an agent's peer id without being that agent, and the
    /// connections of agents that are no longer bound to the app.
    async fn close_false_agents(&self, app: &App) {
        let agents = match self.context.store.app_agents(app.id).await {
            Ok(agents) => agents,
            Err(error) => {
                return tracing::warn!(%error, "cannot load an app's list of agents from the store");
            }
        };

        let is_impostor = |peer: &dyn PeerHandle| match peer.agent() {
            Some(agent) => !agents.contains(&agent),
            None => app.is_bound && agent_of(&peer.socket().grant.peer).is_some(),
        };

        for peer in self.directory.all() {
            let socket = peer.socket();
            if socket.app() == app.id && is_impostor(&*peer) {
                socket.close(
                    CloseCode::InvalidToken,
                    "this peer id is reserved for an agent. Connect with another peer id",
                );
            }
        }
    }

    /// Evicts the keys from the cache and closes their connections on all nodes. Returns the number
    /// of connections closed on this node.
    fn end_keys(&self, keys: &[AppKeyId]) -> usize {
        for key in keys {
            self.keys.forget(*key);
        }

        let credential_ids: Vec<_> = keys
            .iter()
            .map(|key| CredentialId::from_bytes(*key.as_bytes()))
            .collect();
        self.notices
            .credentials_ended(&credential_ids, "the key was revoked")
    }
}
