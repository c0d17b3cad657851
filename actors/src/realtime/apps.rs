//! Manages realtime apps and their keys. Each change is also applied to the caches and the open
//! connections of every node.

use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, AppId, AppKeyId, CredentialId, UserId};
use muster_protocol::realtime::app::{AppKey, RealtimeApp};
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::wire::websocket::CloseCode;
use muster_store::StoreResult;
use muster_store::types::{PageRequest, ResultPage};

use super::directory::PeerDirectory;
use super::end_users::EndUserVerifier;
use super::keys::AppKeyCache;
use super::node_requests::{NodeRequest, NodeRequester};
use super::socket::PeerHandle;
use super::usage::AppMeters;
use crate::agents::notifications::AgentNotifications;
use crate::context::Context;

pub struct AppService {
    pub(super) context: Arc<Context>,
    pub(super) notices: Arc<AgentNotifications>,
    pub(super) keys: Arc<AppKeyCache>,
    pub(super) end_users: Arc<EndUserVerifier>,
    pub(super) meters: Arc<AppMeters>,
    pub(super) directory: Arc<PeerDirectory>,
    pub(super) nodes: Arc<NodeRequester>,
}

impl AppService {
    pub async fn create(&self, app: RealtimeApp) -> StoreResult<()> {
        self.context
            .store
            .create_app(app, self.context.limits.apps_per_user_max)
            .await
    }

    pub async fn get(&self, owner: Option<UserId>, id: AppId) -> StoreResult<RealtimeApp> {
        self.context.store.app(owner, id).await
    }

    pub async fn list(
        &self,
        owner: Option<UserId>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<RealtimeApp>> {
        self.context.store.apps(owner, page).await
    }

    pub async fn agents(&self, app: AppId) -> StoreResult<Vec<AgentId>> {
        self.context.store.app_agents(app).await
    }

    /// Returns the app that the agent is bound to. A bound agent can connect to the app as a peer.
    pub async fn app_of_agent(&self, agent: AgentId) -> StoreResult<RealtimeApp> {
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
    pub async fn save(&self, app: RealtimeApp, agents: Option<Vec<AgentId>>) -> StoreResult<()> {
        let id = app.id;
        self.context.store.save_app(app, agents).await?;

        // New channel features also apply to existing connections.
        self.reload(id).await;
        self.nodes.request(NodeRequest::AppChanged(id)).await;
        Ok(())
    }

    pub async fn delete(&self, app: AppId) -> StoreResult<()> {
        let keys = self
            .context
            .store
            .delete_app(app, self.context.environment.now())
            .await?;
        self.close_connections_of_keys(&keys);
        self.end_users.evict_app(app);
        Ok(())
    }

    /// Revokes a key and closes its connections. Returns how many of those connections were on this
    /// node.
    pub async fn revoke_key(&self, app: AppId, key: AppKeyId) -> StoreResult<usize> {
        self.context
            .store
            .revoke_app_key(app, key, self.context.environment.now())
            .await?;
        Ok(self.close_connections_of_keys(&[key]))
    }

    /// Rereads an app from the store, and applies its settings to this node's connections.
    pub(super) async fn reload(&self, id: AppId) {
        self.keys.evict_app(id);
        self.end_users.evict_app(id);

        match self.context.store.app(None, id).await {
            Ok(app) => {
                self.meters.configure(&app);
                self.close_agent_impostors(&app).await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot reload an app; keeping its previous settings")
            }
        }
    }

    /// Closes the connections that pose as one of the app's agents. These are ordinary clients that
    /// use a peer id reserved for agents, and agents that have been removed from the app.
    async fn close_agent_impostors(&self, app: &RealtimeApp) {
        let agents = match self.context.store.app_agents(app.id).await {
            Ok(agents) => agents,
            Err(error) => {
                return tracing::warn!(%error, "cannot load an app's list of agents from the store");
            }
        };

        let is_impostor = |peer: &dyn PeerHandle| match peer.agent() {
            Some(agent) => !agents.contains(&agent),
            // This peer did not connect as an agent. It is an impostor if the app lets agents
            // connect (`is_bound`) and the peer id has the format of an agent's peer id.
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
    fn close_connections_of_keys(&self, keys: &[AppKeyId]) -> usize {
        for key in keys {
            self.keys.evict(*key);
        }

        let credential_ids: Vec<_> = keys
            .iter()
            .map(|key| CredentialId::from_bytes(*key.as_bytes()))
            .collect();
        self.notices
            .credentials_revoked(&credential_ids, "the key was revoked")
    }
}
