//! The JSON Schemas that describe the input of an agent's capabilities. Protocol endpoints such as
//! MCP, and the console, present them to clients. The server does not validate inputs against them,
//! because workers do that.

use std::collections::BTreeMap;

use super::capability::{has, normalized};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::limit;
use crate::limits::Limits;
use crate::limits::check_document;

const FIELD: &str = "input_schemas";

/// The new schemas by capability. `None` removes a schema.
pub type SchemaChanges = BTreeMap<String, Option<Json>>;

#[derive(Clone, Debug)]
pub struct InputSchema {
    pub capability: String,
    pub schema: Json,
}

/// Validates changes to an agent's input schemas. `capabilities` are the agent's capabilities.
/// Returns the changes, keyed by the normalized name of each capability.
pub fn validate_changes(
    changes: &SchemaChanges,
    capabilities: &[String],
    limits: &Limits,
) -> Result<SchemaChanges, Refusal> {
    let invalid = |message| Refusal::field(ErrorCode::InvalidPayload, FIELD, message);
    if !changes
        .keys()
        .all(|capability| has(capabilities, capability))
    {
        return Err(invalid("must contain only capabilities that the agent has"));
    }

    for schema in changes.values().flatten() {
        check_document(schema, FIELD, limit!(limits, input_schema_bytes_max))?;
        if !schema.as_bytes().starts_with(b"{") {
            return Err(invalid(
                "must map each capability to a JSON Schema object, or to null to remove the schema",
            ));
        }
    }

    Ok(changes
        .iter()
        .map(|(capability, schema)| (normalized(capability), schema.clone()))
        .collect())
}
