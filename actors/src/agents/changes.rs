//! Updates agent records, including the capabilities and the status that agents report themselves.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::AgentAudience;
use muster_protocol::agents::handlers::ON_DIRECT_FROM_PEERS;
use muster_protocol::agents::status;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::wire::topic::{DISCOVERY, event};
use muster_store::StoreError;
use serde::Serialize;
use tokio::sync::Notify;

use super::notifications::AgentNotifications;
use crate::context::Context;
use crate::presence::Presence;

/// The number of locks that serialize updates to agents. Each agent's id selects one of these
/// locks.
const CHANGE_STRIPES: usize = 64;
/// The maximum number of attempts for an update that conflicts with another node's update.
const CHANGE_ATTEMPTS_MAX: usize = 8;

pub struct AgentUpdater {
    context: Arc<Context>,
    notices: Arc<AgentNotifications>,
    presence: Arc<Presence>,
    /// Serializes this node's updates to each agent.
    update_locks: [tokio::sync::Mutex<()>; CHANGE_STRIPES],
    /// Notified when this node has stored the removal of a capability or a handler.
    pub handler_removed: Notify,
}

impl AgentUpdater {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        notifications: Arc<AgentNotifications>,
        presence: Arc<Presence>,
    ) -> Arc<Self> {
        let update_locks = std::array::from_fn(|_| tokio::sync::Mutex::default());
        Arc::new(Self {
            context: context.clone(),
            notices: notifications,
            presence,
            update_locks,
            handler_removed: Notify::new(),
        })
    }

    /// Updates an agent's record and notifies the agent's watchers.
    ///
    /// # Errors
    /// Fails if `update` rejects the change, or if the store cannot be written.
    pub async fn change(
        &self,
        id: AgentId,
        update: impl Fn(Agent) -> Result<Agent, Refusal>,
    ) -> Result<Arc<Agent>, Refusal> {
        self.change_and_unregister(id, &[], update).await
    }

    /// Like [`Self::change`], but also unregisters `removed_capabilities`, which ends other owners'
    /// waits for them. `update` must take them off the agent's list.
    ///
    /// # Errors
    /// Fails if `update` rejects the change, or if the store cannot be written.
    pub async fn change_and_unregister(
        &self,
        id: AgentId,
        removed_capabilities: &[String],
        update: impl Fn(Agent) -> Result<Agent, Refusal>,
    ) -> Result<Arc<Agent>, Refusal> {
        let change = |agent| update(agent).map(Some);
        self.change_if_needed(id, removed_capabilities, change)
            .await?
            .ok_or_else(|| ErrorCode::Internal.into())
    }

    /// Like [`Self::change_and_unregister`], but does nothing if `update` returns `None`.
    async fn change_if_needed(
        &self,
        id: AgentId,
        removed_capabilities: &[String],
        update: impl Fn(Agent) -> Result<Option<Agent>, Refusal>,
    ) -> Result<Option<Arc<Agent>>, Refusal> {
        // Choose the lock by the last byte of the id. That byte is random, so agents are spread
        // evenly over the locks.
        let _guard = self.update_locks[usize::from(id.as_bytes()[15]) % CHANGE_STRIPES]
            .lock()
            .await;

        for _ in 0..CHANGE_ATTEMPTS_MAX {
            let current = self.context.store.agent(id).await?;
            // The store detects concurrent updates by comparing `updated_at`. Every update must
            // therefore increase this timestamp, even if two updates happen within one millisecond.
            let updated_at = self
                .context
                .environment
                .now()
                .max(current.updated_at.plus_ms(1));

            let Some(updated) = update(current.clone())? else {
                return Ok(None);
            };

            let mut changed = Agent {
                updated_at,
                ..updated
            };
            changed.record_removals(&current, removed_capabilities, &self.context.limits);

            match self
                .context
                .store
                .update_agent(&current, changed.clone())
                .await
            {
                Ok(()) => {
                    let agent = Arc::new(changed);
                    self.notices.agent_changed(&agent);
                    log_if_peers_turned_off(&current, &agent);
                    if agent.has_just_removed_handler() {
                        self.handler_removed.notify_one();
                    }
                    return Ok(Some(agent));
                }
                Err(StoreError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Err(ErrorCode::Overloaded.into())
    }

    /// Publishes an agent's capabilities and metadata to the watchers that may see the agent. Does
    /// nothing if the agent is not discoverable.
    pub fn announce(&self, agent: &Agent) {
        #[derive(Serialize)]
        struct Updated<'a> {
            agent_id: AgentId,
            capabilities: &'a [String],
            metadata: &'a Json,
        }

        // The presence service must hide the update from watchers that may not see the agent. But
        // the service knows who may see an agent only while the agent is online. An offline agent
        // is therefore announced only if everybody may see it.
        let is_audience_known =
            agent.visible_to == AgentAudience::Everybody || self.notices.is_online(agent.id);
        if agent.status.is_discoverable() && is_audience_known {
            let capabilities = &agent.capabilities;
            let metadata = &agent.metadata;
            let updated = Json::from_value(&Updated {
                agent_id: agent.id,
                capabilities,
                metadata,
            });
            self.presence.send_event(
                DISCOVERY,
                &agent.id.to_string(),
                event::AGENT_UPDATED,
                updated,
            );
        }
    }

    /// Validates a status that an agent has reported.
    ///
    /// # Errors
    /// Fails if the status would make the agent's metadata too large.
    pub async fn check_status(&self, id: AgentId, payload: &Json) -> Result<(), Refusal> {
        let agent = self.context.store.agent(id).await?;
        let now = self.context.environment.now();
        status::apply_update(&agent.metadata, payload, now, false, &self.context.limits).map(drop)
    }

    /// Stores a status that the agent reported at the time `at`, and notifies the agent's watchers.
    /// `is_repeat` means that the agent has sent the same report before. A repeated report is
    /// ignored unless it is newer than the stored status.
    ///
    /// # Errors
    /// Fails for the same reason as [`Self::check_status`], or if the store cannot be written.
    pub async fn set_status(
        &self,
        id: AgentId,
        payload: &Json,
        at: Timestamp,
        is_repeat: bool,
    ) -> Result<(), Refusal> {
        let apply_status = |agent: Agent| {
            let metadata = status::apply_update(
                &agent.metadata,
                payload,
                at,
                is_repeat,
                &self.context.limits,
            )?;
            Ok(metadata.map(|metadata| Agent { metadata, ..agent }))
        };

        if let Some(agent) = self.change_if_needed(id, &[], apply_status).await? {
            self.announce(&agent);
        }
        Ok(())
    }
}

/// Any of an agent's workers can turn the option `peers` off for all the others, such as a worker
/// with older code. Only the senders would notice that.
fn log_if_peers_turned_off(previous: &Agent, agent: &Agent) {
    let keeps_handler = agent.handlers.has_trigger(ON_DIRECT_FROM_PEERS);
    if previous.handlers.accepts_peers() && !agent.handlers.accepts_peers() && keeps_handler {
        tracing::warn!(agent = %agent.id, "`on:direct` was registered without the option `peers`, so \
            the direct messages of peers no longer reach that handler in any of the agent's workers");
    }
}
