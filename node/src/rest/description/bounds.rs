//! Adds length, item-count and range bounds to the OpenAPI document, taken from this node's limits.

use muster_protocol::admin::map;
use muster_protocol::limits::Limits;
use serde_json::{Map, Value, json};

/// Returns the bounds of body fields, as (schema, field, bounds). OpenAPI measures lengths in
/// characters, but some limits are in bytes. Those limits can be used unchanged, because a text
/// never has more characters than bytes.
fn field_bounds(limits: &Limits) -> Vec<(&'static str, &'static str, Value)> {
    let text = |min: usize, max: usize| json!({ "minLength": min, "maxLength": max });
    let items = |max: usize| json!({ "maxItems": max });
    let name = text(1, limits.name_chars_max);
    let mut capabilities = items(limits.capabilities_max);
    capabilities["items"] = text(1, limits.capability_chars_max);
    capabilities["items"]["type"] = "string".into();

    let reason = text(0, limits.message_reason_chars_max);
    let note = text(1, limits.note_chars_max);
    let key = text(1, limits.idempotency_key_bytes_max);
    let mut did = text(1, limits.did_bytes_max);
    did["pattern"] = "^did:[a-z0-9]+:".into();
    vec![
        ("AgentChanges", "capabilities", capabilities.clone()),
        ("AgentChanges", "name", name.clone()),
        ("Batch", "messages", items(limits.message_batch_max)),
        (
            "ChunkRequest",
            "content",
            text(0, limits.chunk_content_bytes_max),
        ),
        ("ChunkRequest", "idempotency_key", key.clone()),
        ("Claims", "agents", items(limits.page_items_max)),
        ("MessageRequest", "dedup_key", key),
        (
            "MessageRequest",
            "type",
            text(1, limits.message_type_chars_max),
        ),
        ("NewMessage", "content", note),
        ("NewTeam", "name", name.clone()),
        ("NewToken", "label", name.clone()),
        ("NewToken", "scopes", json!({ "minItems": 1 })),
        ("NewUser", "name", name.clone()),
        ("Registration", "capabilities", capabilities),
        ("Registration", "did", did),
        ("Registration", "name", name),
        ("Rejection", "reason", reason),
        (
            "RejectRequest",
            "reason",
            text(0, limits.negotiation_reason_chars_max),
        ),
        (
            "TaskRequest",
            "capability",
            text(1, limits.capability_chars_max),
        ),
    ]
}

/// Adds the bounds to the schemas and parameters of a document.
pub fn add(document: &mut Value, limits: &Limits) {
    for (schema, field, bounds) in field_bounds(limits) {
        let pointer = format!("/components/schemas/{schema}/properties/{field}");
        if let (Some(Value::Object(field)), Value::Object(bounds)) =
            (document.pointer_mut(&pointer), bounds)
        {
            merge(field, bounds);
        }
    }

    let paths = document.get_mut("paths").and_then(Value::as_object_mut);
    for (path, item) in paths.into_iter().flatten() {
        let (min, max) = if path.ends_with("/discover") {
            (1, limits.discover_results_max)
        } else if path.ends_with("/admin/map") {
            (map::AGENTS_MIN, map::AGENTS_MAX)
        } else {
            (1, limits.page_items_max)
        };
        let operations = item.as_object_mut().into_iter().flat_map(Map::values_mut);
        let parameters =
            operations.filter_map(|operation| operation.get_mut("parameters")?.as_array_mut());

        for parameter in parameters
            .flatten()
            .filter(|parameter| parameter["name"] == "limit")
        {
            parameter["schema"]["minimum"] = min.into();
            parameter["schema"]["maximum"] = max.into();
        }
    }
}

/// Merges bounds into a field's schema, including its `items`.
fn merge(field: &mut Map<String, Value>, bounds: Map<String, Value>) {
    for (name, value) in bounds {
        match (field.get_mut(&name), value) {
            (Some(Value::Object(inner)), Value::Object(value)) => merge(inner, value),
            (_, value) => {
                field.insert(name, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bound_has_its_field() {
        let limits = Limits::default();
        let document = crate::rest::document(&limits);
        for (schema, field, bounds) in field_bounds(&limits) {
            let found = &document["components"]["schemas"][schema]["properties"][field];
            for (name, value) in bounds.as_object().unwrap() {
                if name != "items" {
                    assert_eq!(&found[name], value, "{schema}.{field}: {found}");
                }
            }
        }

        let parameters = &document["paths"]["/api/v1/agents/discover"]["get"]["parameters"];
        let limit = parameters
            .as_array()
            .unwrap()
            .iter()
            .find(|parameter| parameter["name"] == "limit");
        assert_eq!(
            limit.unwrap()["schema"]["maximum"],
            limits.discover_results_max
        );
    }
}
