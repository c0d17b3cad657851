//! Registers and looks up agents, and changes their owner, status and blocks. Changes are announced
//! to every node.
//!
//! A *DID* is an agent's unique public name.

use std::collections::HashSet;
use std::sync::Arc;

use muster_protocol::agents::account::{SecretHash, StoredCredential};
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::DiscoveryQuery;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limit;
use muster_protocol::signing::PublicKey;
use muster_store::types::{PageRequest, ResultPage};
use muster_store::{StoreError, StoreResult};

use super::counterpart::are_acquainted;
use super::notifications::AgentNotifications;
use crate::context::Context;

pub struct AgentDirectory {
    context: Arc<Context>,
    notifications: Arc<AgentNotifications>,
}

impl AgentDirectory {
    pub(crate) fn new(context: &Arc<Context>, notifications: Arc<AgentNotifications>) -> Self {
        Self {
            context: context.clone(),
            notifications,
        }
    }

    pub async fn create(
        &self,
        agent: Agent,
        key: StoredCredential,
        hash: SecretHash,
    ) -> StoreResult<()> {
        self.context
            .store
            .create_agent(agent, key, hash, self.context.limits.agents_per_user_max)
            .await
    }

    pub async fn get(&self, id: AgentId) -> StoreResult<Agent> {
        self.context.store.agent(id).await
    }

    pub async fn by_did(&self, did: &str) -> StoreResult<Agent> {
        self.context.store.agent_by_did(did).await
    }

    pub async fn list(&self, page: PageRequest) -> StoreResult<ResultPage<Agent>> {
        self.context.store.agents(page).await
    }

    pub async fn owned_by(
        &self,
        user: UserId,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Agent>> {
        self.context.store.agents_of(user, page).await
    }

    pub async fn find(
        &self,
        query: &DiscoveryQuery,
        viewer: &Viewer,
        except: &HashSet<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<Agent>> {
        self.context
            .store
            .find_agents(query, viewer, except, limit)
            .await
    }

    pub async fn had_key(&self, id: AgentId, key: PublicKey) -> StoreResult<bool> {
        self.context.store.is_former_key_of(id, key).await
    }

    pub async fn capabilities(&self, limit: usize) -> StoreResult<Vec<(String, u64)>> {
        self.context.store.capabilities(limit).await
    }

    pub async fn set_last_seen(&self, id: AgentId, now: Timestamp) -> StoreResult<()> {
        self.context.store.set_last_seen(id, now).await
    }

    pub async fn blocks_by(
        &self,
        agent: AgentId,
    ) -> StoreResult<Vec<(AgentId, Option<Timestamp>)>> {
        self.context
            .store
            .blocks_by(agent, self.context.environment.now())
            .await
    }

    /// Returns an agent's owner. Returns `None` both for an agent without an owner and for an
    /// unknown agent, so that the result does not reveal which agents exist.
    pub async fn owner_of(&self, id: AgentId) -> StoreResult<Option<UserId>> {
        match self.get(id).await {
            Err(StoreError::NotFound) => Ok(None),
            found => Ok(found?.owner),
        }
    }

    /// Makes `user` the owner of an agent that has no owner yet.
    pub async fn claim(&self, id: AgentId, user: UserId) -> StoreResult<()> {
        let agent = self
            .context
            .store
            .claim_agent(id, user, self.context.environment.now())
            .await?;
        self.notifications.owner_assigned(id, user);
        // The agent's data moves from the shared quota of ownerless agents (`None`) to the user's
        // quota.
        self.context.quotas.schedule_recount(None);
        self.context.quotas.schedule_recount(Some(user));
        self.notifications.agent_changed(&Arc::new(agent));
        Ok(())
    }

    /// Sets an agent's status, and closes the agent's connections if the new status does not allow
    /// it to connect.
    pub async fn set_status(&self, id: AgentId, status: AgentStatus) -> StoreResult<Arc<Agent>> {
        let now = self.context.environment.now();
        let agent = Arc::new(self.context.store.set_agent_status(id, status, now).await?);
        self.notifications.status_changed(&agent);
        Ok(agent)
    }

    /// Blocks `other` until the given time, or indefinitely.
    ///
    /// # Errors
    /// Fails with `not_found` if `other` does not exist, or if `agent` does not know `other`. An
    /// agent knows the agents that it can see, that share a task with it, or that have sent it a
    /// message.
    pub async fn block(
        &self,
        agent: &Agent,
        other: AgentId,
        until: Option<Timestamp>,
    ) -> Result<(), Refusal> {
        let store = self.context.store.as_ref();
        let is_known = store.agent(other).await?.is_visible_to(&agent.viewer())
            || are_acquainted(store, agent.id, other).await?;
        if !is_known {
            return Err(ErrorCode::NotFound.into());
        }

        let limit = limit!(self.context.limits, blocks_per_agent_max);
        store
            .block(agent.id, other, until, limit.value)
            .await
            .map_err(|error| error.into_refusal_with_limit(limit))?;
        self.notifications.blocks_changed([agent.id, other]).await
    }

    pub async fn unblock(&self, agent: AgentId, other: AgentId) -> Result<(), Refusal> {
        self.context.store.unblock(agent, other).await?;
        self.notifications.blocks_changed([agent, other]).await
    }
}
