//! Updates to agent records, including the announcements and status that agents report themselves.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::Audience;
use muster_protocol::agents::status;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::wire::topic::{DISCOVERY, event};
use serde::Serialize;

use super::notices::Notices;
use crate::context::Context;
use crate::ports::store::StoreError;
use crate::presence::Presence;

/// Number of lock stripes for agent updates.
const CHANGE_STRIPES: usize = 64;
/// Maximum attempts when an update conflicts with another node's.
const CHANGE_ATTEMPTS_MAX: usize = 8;

pub struct AgentChanges {
    context: Arc<Context>,
    notices: Arc<Notices>,
    presence: Arc<Presence>,
    /// Serialises this node's updates per agent.
    changing: [tokio::sync::Mutex<()>; CHANGE_STRIPES],
}

impl AgentChanges {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        notices: Arc<Notices>,
        presence: Arc<Presence>,
    ) -> Arc<Self> {
        let changing = std::array::from_fn(|_| tokio::sync::Mutex::default());
        Arc::new(Self {
            context: context.clone(),
            notices,
            presence,
            changing,
        })
    }

    /// Updates an agent's record and notifies its watchers.
    ///
    /// # Errors
    /// `new` rejects the change, or the store cannot be written.
    pub async fn change(
        &self,
        id: AgentId,
        new: impl Fn(Agent) -> Result<Agent, Refusal>,
    ) -> Result<Arc<Agent>, Refusal> {
        let change = |agent| new(agent).map(Some);
        self.change_unless(id, change)
            .await?
            .ok_or_else(|| ErrorCode::Internal.into())
    }

    /// Like [`Self::change`], but does nothing if `new` returns `None`.
    async fn change_unless(
        &self,
        id: AgentId,
        new: impl Fn(Agent) -> Result<Option<Agent>, Refusal>,
    ) -> Result<Option<Arc<Agent>>, Refusal> {
        // The last byte of an id is random.
        let _alone = self.changing[usize::from(id.as_bytes()[15]) % CHANGE_STRIPES]
            .lock()
            .await;

        for _ in 0..CHANGE_ATTEMPTS_MAX {
            let read = self.context.store.agent(id).await?;
            // Strictly increasing, so compare-and-set detects two changes within one millisecond.
            let updated_at = self
                .context
                .environment
                .now()
                .max(read.updated_at.plus_ms(1));

            let Some(new) = new(read.clone())? else {
                return Ok(None);
            };

            let changed = Agent { updated_at, ..new };
            match self
                .context
                .store
                .update_agent(&read, changed.clone())
                .await
            {
                Ok(()) => {
                    let agent = Arc::new(changed);
                    self.notices.agent_changed(&agent);
                    return Ok(Some(agent));
                }
                Err(StoreError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Err(ErrorCode::Overloaded.into())
    }

    /// Publishes an agent's capabilities and metadata to watchers that may see it. Skips
    /// unpublished agents.
    pub fn announce(&self, agent: &Agent) {
        #[derive(Serialize)]
        struct Updated<'a> {
            agent_id: AgentId,
            capabilities: &'a [String],
            metadata: &'a Json,
        }

        // Sent through presence, which applies blocks and visibility. It knows an agent's audience
        // only while the agent is online.
        let is_known = agent.visible_to == Audience::Everybody || self.notices.is_online(agent.id);
        if agent.status.is_discoverable() && is_known {
            let capabilities = &agent.capabilities;
            let metadata = &agent.metadata;
            let updated = Json::of(&Updated {
                agent_id: agent.id,
                capabilities,
                metadata,
            });
            self.presence.tell(
                DISCOVERY,
                &agent.id.to_string(),
                event::AGENT_UPDATED,
                updated,
            );
        }
    }

    /// Validates a self-reported status.
    ///
    /// # Errors
    /// The status would make the agent's metadata too large.
    pub async fn check_status(&self, id: AgentId, payload: &Json) -> Result<(), Refusal> {
        let agent = self.context.store.agent(id).await?;
        let now = self.context.environment.now();
        status::said(&agent.metadata, payload, now, false, &self.context.limits).map(drop)
    }

    /// Stores a status that the agent reported at `at`, and notifies its watchers. A repeat is
    /// ignored if a newer status exists.
    ///
    /// # Errors
    /// As for [`Self::check_status`]; the store cannot be written.
    pub async fn set_status(
        &self,
        id: AgentId,
        payload: &Json,
        at: Timestamp,
        is_repeat: bool,
    ) -> Result<(), Refusal> {
        let said = |agent: Agent| {
            let metadata = status::said(
                &agent.metadata,
                payload,
                at,
                is_repeat,
                &self.context.limits,
            )?;
            Ok(metadata.map(|metadata| Agent { metadata, ..agent }))
        };

        if let Some(agent) = self.change_unless(id, said).await? {
            self.announce(&agent);
        }
        Ok(())
    }
}
