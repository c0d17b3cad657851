//! Storage of the JSON schemas that describe the task input of each capability.
//!
//! A *capability* is a name for a kind of work that agents offer. A search's *audience* is the set
//! of agents that it covers.

use async_trait::async_trait;
use muster_protocol::agents::input_schemas::{InputSchema, SchemaChange};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

use super::{CapabilitySearch, StoreResult};

#[async_trait]
pub trait InputSchemaStore: Send + Sync + 'static {
    /// Updates an agent's schemas, except those that a higher handler version has set.
    async fn set_input_schemas(
        &self,
        agent: AgentId,
        changes: Vec<SchemaChange>,
        now: Timestamp,
    ) -> StoreResult<()>;
    /// Returns the newest schema for each capability of active agents. If
    /// `ignore_audience` is set, the agents are not limited to the search's audience.
    async fn input_schemas(
        &self,
        search: CapabilitySearch,
        ignore_audience: bool,
    ) -> StoreResult<Vec<InputSchema>>;
}
