//! Stores and looks up the input schemas of capabilities. If several agents declare different
//! schemas for one capability, the most recently set schema applies. Among one owner's agents, a
//! higher handler version takes precedence.
//!
//! An *audience* is the set of agents whose schemas are searched.

use muster_protocol::agents::agent::{Agent, check_capabilities};
use muster_protocol::agents::capability::{is_same, normalized};
use muster_protocol::agents::input_schemas::{InputSchema, SchemaChange};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::NOBODY;
use muster_protocol::tasks::record::queue_record::QueueAudience;
use muster_store::StoreResult;
use muster_store::types::CapabilitySearch;

use super::Conversations;
use crate::tasks::access::TurnSender;

const SCHEMAS_MAX: usize = 100;

const fn search_in(audience: QueueAudience) -> CapabilitySearch {
    CapabilitySearch {
        client: NOBODY,
        audience,
        only_capability: None,
        limit: SCHEMAS_MAX,
    }
}

impl Conversations {
    pub async fn set_input_schemas(
        &self,
        agent: &Agent,
        changes: Vec<SchemaChange>,
    ) -> Result<(), Refusal> {
        let context = &self.context;
        let stored = self
            .store()
            .input_schemas(search_in(QueueAudience::Provider(agent.id)), false)
            .await?;
        let growth = |change: &SchemaChange| {
            let old = stored
                .iter()
                .find(|old| is_same(&old.capability, &change.capability));
            change
                .schema
                .as_ref()?
                .as_bytes()
                .len()
                .checked_sub(old.map_or(0, |old| old.schema.as_bytes().len()))
        };

        let bytes: usize = changes.iter().filter_map(growth).sum();
        // Check the quota only if the schemas grow. A worker with unchanged schemas must be able to
        // start even if its owner's quota is full.
        if bytes > 0 {
            context.quotas.admit(agent.owner, bytes).await?;
        }

        Ok(self
            .store()
            .set_input_schemas(agent.id, changes, context.environment.now())
            .await?)
    }

    /// Returns the input schema that applies when this sender submits a task to the target.
    pub async fn input_schema(
        &self,
        sender: TurnSender<'_>,
        target: &TaskTarget,
    ) -> Result<Option<Json>, Refusal> {
        sender.task_request_for(target)?;
        let found = match (target, sender.capability_search()) {
            (TaskTarget::Agent(agent), _) => {
                self.input_schema_of_agent(
                    &self.admission.load_provider(sender.agent(), *agent).await?,
                )
                .await?
            }
            (TaskTarget::Capability(capability), Some(search)) => {
                self.find_schema(search, capability).await?
            }
            (TaskTarget::Capability(_), None) => None,
        };
        Ok(found.map(|found| found.schema))
    }

    /// Returns the schema of the agent's first capability. A protocol endpoint uses that capability
    /// for tasks that it sends to the agent.
    pub async fn input_schema_of_agent(&self, agent: &Agent) -> StoreResult<Option<InputSchema>> {
        let Some(capability) = agent.capabilities.first() else {
            return Ok(None);
        };
        self.find_schema(search_in(QueueAudience::Provider(agent.id)), capability)
            .await
    }

    /// Returns one schema for each capability of a user's agents, or of all agents if `user` is
    /// `None`.
    pub async fn input_schemas_of_user(
        &self,
        user: Option<UserId>,
    ) -> StoreResult<Vec<InputSchema>> {
        let search = search_in(user.map_or(QueueAudience::Anybody, QueueAudience::Owner));
        self.store().input_schemas(search, user.is_none()).await
    }

    async fn find_schema(
        &self,
        search: CapabilitySearch,
        capability: &str,
    ) -> StoreResult<Option<InputSchema>> {
        if check_capabilities(&[capability.to_owned()], &self.context.limits).is_err() {
            return Ok(None);
        }
        let search = CapabilitySearch {
            only_capability: Some(normalized(capability)),
            limit: 1,
            ..search
        };
        Ok(self.store().input_schemas(search, false).await?.pop())
    }
}
