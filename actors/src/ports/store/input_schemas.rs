//! Storage of the schemas of capabilities' inputs.

use async_trait::async_trait;
use muster_protocol::agents::input_schemas::{InputSchema, SchemaChanges};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

use super::{CapabilitySearch, StoreResult};

#[async_trait]
pub trait InputSchemaStore: Send + Sync + 'static {
    /// `changes` has normalized capabilities.
    async fn set_input_schemas(
        &self,
        agent: AgentId,
        changes: SchemaChanges,
        now: Timestamp,
    ) -> StoreResult<()>;
    /// For each capability of active agents, the one that was set last. `of_all` ignores the
    /// search's audience.
    async fn input_schemas(
        &self,
        search: CapabilitySearch,
        of_all: bool,
    ) -> StoreResult<Vec<InputSchema>>;
}
