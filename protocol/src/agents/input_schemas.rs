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

/// The version of each capability's handler. A capability that is not listed has version 0.
pub type HandlerVersions = BTreeMap<String, u32>;

/// A valid change to one capability's schema. It does not replace the schema of a higher handler
/// version, so an old worker that restarts cannot publish its old schema again.
#[derive(Clone, Debug)]
pub struct SchemaChange {
    /// The normalized name.
    pub capability: String,
    pub schema: Option<Json>,
    pub handler_version: u32,
}

#[derive(Clone, Debug)]
pub struct InputSchema {
    pub capability: String,
    pub schema: Json,
}

/// Validates changes to an agent's input schemas. `capabilities` are the agent's capabilities.
pub fn validate_changes(
    changes: &SchemaChanges,
    versions: Option<&HandlerVersions>,
    capabilities: &[String],
    limits: &Limits,
) -> Result<Vec<SchemaChange>, Refusal> {
    let invalid = |message| Refusal::field(ErrorCode::InvalidPayload, FIELD, message);
    if !changes
        .keys()
        .all(|capability| has(capabilities, capability))
    {
        return Err(invalid("must contain only capabilities that the agent has"));
    }

    let mut versioned = versions.into_iter().flat_map(BTreeMap::keys);
    if !versioned.all(|capability| changes.contains_key(capability)) {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "handler_versions",
            "must contain only keys of `input_schemas`",
        ));
    }

    for schema in changes.values().flatten() {
        check_document(schema, FIELD, limit!(limits, input_schema_bytes_max))?;
        if !schema.as_bytes().starts_with(b"{") {
            return Err(invalid(
                "must map each capability to a JSON Schema object, or to null to remove the schema",
            ));
        }
    }

    let version_of = |capability: &str| versions?.get(capability).copied();
    let to_change = |(capability, schema): (&String, &Option<Json>)| SchemaChange {
        capability: normalized(capability),
        schema: schema.clone(),
        handler_version: version_of(capability).unwrap_or(0),
    };
    Ok(changes.iter().map(to_change).collect())
}
