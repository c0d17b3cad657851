//! The schemas of the inputs that targets take. Where a capability's agents differ, the one that was set last counts.

use std::collections::HashSet;

use muster_protocol::agents::agent::{Agent, check_capabilities};
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::input_schemas::{InputSchema, SchemaChanges};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::doors::target::Target;
use muster_protocol::tasks::queues::NOBODY;
use muster_protocol::tasks::queues::terms::QueueAudience;

use super::{Conversations, Sender};
use crate::ports::store::{CapabilitySearch, StoreResult};

const LISTED_MAX: usize = 100;

const fn search_in(audience: QueueAudience) -> CapabilitySearch {
    CapabilitySearch { client: NOBODY, audience, only: None, limit: LISTED_MAX }
}

impl Conversations {
    pub async fn set_input_schemas(&self, agent: &Agent, changes: SchemaChanges) -> Result<(), Refusal> {
        let context = &self.tasks.context;
        let bytes: usize = changes.values().flatten().map(|schema| schema.as_bytes().len()).sum();
        // A worker must be able to start even if its owner is at the quota.
        context.quotas.add(agent.owner, bytes);
        Ok(self.store().set_input_schemas(agent.id, changes, context.environment.now()).await?)
    }

    /// The schema for a sender's task to this target. An agent gets such a task for its first capability.
    pub async fn input_schema(&self, sender: Sender<'_>, target: &Target) -> Result<Option<Json>, Refusal> {
        sender.task_for(target)?;
        let (search, capability) = match target {
            Target::Capability(capability) => (sender.search(), Some(capability.clone())),
            Target::Agent(agent) => {
                let first =
                    self.tasks.provider(sender.agent(), *agent).await?.capabilities.into_iter().next();
                (Some(search_in(QueueAudience::Provider(*agent))), first)
            }
        };
        let is_valid = |name: &String| {
            check_capabilities(std::slice::from_ref(name), &self.tasks.context.limits).is_ok()
        };
        let Some((search, capability)) = search.zip(capability.filter(is_valid)) else { return Ok(None) };
        let search = CapabilitySearch { only: Some(normalized(&capability)), limit: 1, ..search };
        Ok(self.store().input_schemas(search, false).await?.pop().map(|found| found.schema))
    }

    pub async fn input_schemas_of_agent(&self, agent: AgentId) -> StoreResult<Vec<InputSchema>> {
        self.store().input_schemas(search_in(QueueAudience::Provider(agent)), false).await
    }

    /// One for each capability of a user's agents, or of all agents.
    pub async fn input_schemas_of_user(&self, user: Option<UserId>) -> StoreResult<Vec<InputSchema>> {
        let search = search_in(user.map_or(QueueAudience::Anybody, QueueAudience::Owner));
        let mut found = self.store().input_schemas(search, user.is_none()).await?;
        let mut seen = HashSet::new();
        found.retain(|found| seen.insert(normalized(&found.capability)));
        Ok(found)
    }
}
