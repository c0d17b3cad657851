//! Completes the OpenAPI document with what utoipa cannot derive. This module adds the credentials
//! that each operation accepts, allows `null` in free-form values, and lets requests send amounts
//! as numbers.
//!
//! The changes are applied to the whole document as JSON, so no handler can forget them.
//!
//! An amount of money may be a number in a request, but is always a string in a response. So if a
//! type contains an amount, do not use that type for both a request and a response. The response
//! would wrongly be documented as allowing numbers.

mod bounds;

use std::collections::BTreeSet;

use http::StatusCode;
use muster_protocol::limits::Limits;
use serde_json::{Map, Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::realtime::response::RealtimeRefusal;
use crate::http::route_options::IdempotencyMode;
use crate::http::routes::Routes;

const SCHEMA_REF_PREFIX: &str = "#/components/schemas/";

/// The whole document, for a node with these limits.
#[must_use]
pub fn complete(routes: &Routes, limits: &Limits) -> Value {
    let mut document = routes.document();
    document.info.title = "Muster".into();
    document.info.version = env!("CARGO_PKG_VERSION").into();
    document.info.description = Some(
        "The REST API of Muster. Responses are JSON objects with `data`, `meta` and `errors`. Send an agent key in \
         `X-API-Key`, and a user token or session token in `Authorization: Bearer`. If you repeat a POST or PUT with the \
         same `Idempotency-Key` within 24 hours, you receive the original response with `idempotency-replayed: true`."
            .into(),
    );

    // Add this schema by hand. Only error responses use it, and utoipa does not collect the schemas
    // of error responses.
    let schemas = &mut document.components.get_or_insert_default().schemas;
    schemas.insert(RealtimeRefusal::name().into(), RealtimeRefusal::schema());
    document.info.license = None;
    document.info.contact = None;

    let mut value = serde_json::to_value(document).unwrap_or_default();
    simplify_nullable_schemas(&mut value);
    allow_numeric_amounts(&mut value);
    bounds::add(&mut value, limits);
    if let Some(components) = value.get_mut("components").and_then(Value::as_object_mut) {
        components.insert("securitySchemes".into(), security_schemes());
    }

    let mut shared = Map::new();
    let paths = value.get_mut("paths").and_then(Value::as_object_mut);
    for (path, item) in paths.into_iter().flatten() {
        for (method, operation) in item.as_object_mut().into_iter().flatten() {
            if let Some(operation) = operation.as_object_mut() {
                add_security(path, operation);
                describe_responses(operation);
                // Endpoints under `/v1` have their own responses.
                if path.starts_with("/api/") {
                    add_body_errors(operation);
                    if ["post", "put"].contains(&method.as_str())
                        && takes_idempotency_key(routes, path, operation)
                    {
                        add_idempotency_key_parameter(operation, limits);
                    }
                }
                share_errors(path, operation, &mut shared);
            }
        }
    }

    value["components"]["responses"] = shared.into();
    value
}

/// Deduplicates the error responses of the OpenAPI document. Each error response of `operation` is
/// moved into `shared`, and replaced with a reference. `shared` has one response for each HTTP
/// status, with a name such as `NotFound`. If `shared` already has a different response for a
/// status, the operation keeps its own response.
fn share_errors(path: &str, operation: &mut Map<String, Value>, shared: &mut Map<String, Value>) {
    let prefix = if path.starts_with("/v1/") {
        "Realtime"
    } else {
        ""
    };
    let responses = operation
        .get_mut("responses")
        .and_then(Value::as_object_mut);

    for (status, response) in responses.into_iter().flatten() {
        let status = status
            .parse::<StatusCode>()
            .ok()
            .filter(|status| status.as_u16() >= 400);
        let Some(reason) = status.and_then(|status| status.canonical_reason()) else {
            continue;
        };

        let name = format!("{prefix}{}", reason.replace(' ', ""));
        if shared.entry(&name).or_insert_with(|| response.clone()) == response {
            *response = json!({ "$ref": format!("#/components/responses/{name}") });
        }
    }
}

/// OpenAPI requires a description for every response.
fn describe_responses(operation: &mut Map<String, Value>) {
    let responses = operation
        .get_mut("responses")
        .and_then(Value::as_object_mut);
    for (status, response) in responses.into_iter().flatten() {
        let text = match status.as_str() {
            "201" => "The resource was created.",
            "202" => "The request was accepted.",
            _ => "Success.",
        };
        if let Some(response) = response.as_object_mut() {
            response.entry("description").or_insert(text.into());
        }
    }
}

/// Returns whether the router or the handler reads the key. The router ignores it on the routes for
/// chunks, whose handlers accept it in either header.
fn takes_idempotency_key(routes: &Routes, path: &str, operation: &Map<String, Value>) -> bool {
    let route = routes.by_path.get(path);
    let parameters = operation.get("parameters").and_then(Value::as_array);
    let mut parameters = parameters.into_iter().flatten();
    route.is_some_and(|route| !matches!(route.options.idempotency, IdempotencyMode::None))
        || parameters.any(|parameter| parameter["name"] == "x-idempotency-key")
}

/// Adds `Idempotency-Key` to mutating operations that have an authenticated caller.
fn add_idempotency_key_parameter(operation: &mut Map<String, Value>, limits: &Limits) {
    if operation
        .get("security")
        .is_some_and(|security| *security == json!([{}]))
    {
        return;
    }

    let parameters = operation.entry("parameters").or_insert_with(|| json!([]));
    if let Some(parameters) = parameters.as_array_mut() {
        parameters.push(json!({
            "name": "idempotency-key", "in": "header", "required": false,
            "description": "A request repeated with the same key runs once and gets the original response.",
            "schema": { "type": "string", "minLength": 1, "maxLength": limits.idempotency_key_bytes_max },
        }));
    }
}

fn security_schemes() -> Value {
    json!({
        "api_key": {
            "type": "apiKey", "in": "header", "name": "X-API-Key",
            "description": "An agent key (`ap_…`). A user token or a session token also works. With a user token, set \
                `X-Agent-ID` to the agent to act as.",
        },
        "bearer": {
            "type": "http", "scheme": "bearer",
            "description": "A user token (`ap_…`) or a session token (`as_…`). An agent key also works. An end user's \
                token gives access to that user's conversations. It also allows reading, answering, \
                messaging and cancelling that user's tasks.",
        },
        "realtime": {
            "type": "http", "scheme": "bearer",
            "description": "A secret key of an app, as `sk_id_…:sk_secret_…` or the secret alone.",
        },
        "operator": {
            "type": "http", "scheme": "bearer",
            "description": "The operator token (`MUSTER_ADMIN_TOKEN`) or a staff token (`sf_…`). A staff token with the \
                role `viewer` can only read.",
        },
    })
}

/// Adds an operation's security requirements. Public operations declare theirs at the handler.
fn add_security(path: &str, operation: &mut Map<String, Value>) {
    let requirements = if path.starts_with("/api/v1/admin/") {
        json!([{ "operator": [] }])
    } else {
        json!([{ "api_key": [] }, { "bearer": [] }])
    };
    operation.entry("security").or_insert(requirements);
}

/// Adds the responses for oversized and non-JSON bodies to operations that take a body.
fn add_body_errors(operation: &mut Map<String, Value>) {
    if !operation.contains_key("requestBody") {
        return;
    }

    let Some(responses) = operation
        .get_mut("responses")
        .and_then(Value::as_object_mut)
    else {
        return;
    };

    for (status, description) in [
        (
            "413",
            "The body is larger than `limits.http_body_bytes_max`, before or after decompression.",
        ),
        (
            "415",
            "The body is not JSON (a form, for example), or its Content-Encoding is not supported.",
        ),
    ] {
        let envelope = json!({ "$ref": format!("{SCHEMA_REF_PREFIX}Envelope_Json") });
        responses.entry(status).or_insert(json!({
            "description": description,
            "content": { "application/json": { "schema": envelope } },
        }));
    }
}

/// Visits a value and all its descendants.
fn visit<'a>(value: &'a Value, visitor: &mut dyn FnMut(&'a Value)) {
    visitor(value);
    match value {
        Value::Array(items) => {
            for item in items {
                visit(item, visitor);
            }
        }
        Value::Object(fields) => {
            for field in fields.values() {
                visit(field, visitor);
            }
        }
        _ => {}
    }
}

/// Calls `apply` on every object in a value, parents first.
fn for_each_object_mut(value: &mut Value, apply: &mut dyn FnMut(&mut Map<String, Value>)) {
    match value {
        Value::Array(items) => {
            for item in items {
                for_each_object_mut(item, apply);
            }
        }
        Value::Object(fields) => {
            apply(fields);
            for field in fields.values_mut() {
                for_each_object_mut(field, apply);
            }
        }
        _ => {}
    }
}

/// The schema name in a `$ref`.
fn schema_name(reference: Option<&Value>) -> Option<&str> {
    reference?.as_str()?.strip_prefix(SCHEMA_REF_PREFIX)
}

/// Whether a schema accepts any value.
fn accepts_any_value(schema: &Value) -> bool {
    let has_keyword = |name: &str| schema.get(name).is_some();
    match schema.get("$ref") {
        reference @ Some(_) => schema_name(reference) == Some("Json"),
        None => !["type", "oneOf", "anyOf", "allOf", "enum", "const"]
            .into_iter()
            .any(has_keyword),
    }
}

/// Simplifies each schema of the form `oneOf: [any, null]`. That form wrongly rejects `null`,
/// because `oneOf` requires exactly one match and `null` matches both choices.
fn simplify_nullable_schemas(value: &mut Value) {
    let null = json!({ "type": "null" });
    for_each_object_mut(value, &mut |fields| {
        let choices = fields.get("oneOf").and_then(Value::as_array);
        let nullable_choices = choices.filter(|choices| choices.contains(&null));
        let unconstrained = nullable_choices.and_then(|choices| {
            choices
                .iter()
                .find(|choice| **choice != null && accepts_any_value(choice))
        });
        if let Some(Value::Object(unconstrained)) = unconstrained.cloned() {
            fields.remove("oneOf");
            fields.extend(unconstrained);
        }
    });
}

/// Names of the schemas to which a part of the document refers.
fn references(value: &Value) -> Vec<String> {
    let mut found = Vec::new();
    visit(value, &mut |part| {
        found.extend(schema_name(part.get("$ref")).map(str::to_owned))
    });
    found
}

/// The named schemas and all that they refer to, transitively.
fn reachable_schemas(document: &Value, mut pending: Vec<String>) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    while let Some(name) = pending.pop() {
        let schema = document.pointer(&format!("/components/schemas/{name}"));
        if reached.insert(name)
            && let Some(schema) = schema
        {
            pending.extend(references(schema));
        }
    }
    reached
}

/// Lets the amounts in request bodies be numbers as well as strings. In responses, amounts are
/// always strings.
fn allow_numeric_amounts(document: &mut Value) {
    let items = document
        .get("paths")
        .and_then(Value::as_object)
        .into_iter()
        .flat_map(Map::values);
    let operations = items.filter_map(Value::as_object).flat_map(Map::values);
    let bodies = operations.filter_map(|operation| operation.get("requestBody"));
    let requested = reachable_schemas(document, bodies.flat_map(references).collect());
    let schemas = document
        .pointer_mut("/components/schemas")
        .and_then(Value::as_object_mut);
    let Some(schemas) = schemas else { return };

    for name in requested {
        let Some(schema) = schemas.get_mut(&name) else {
            continue;
        };
        for_each_object_mut(schema, &mut |fields| {
            if schema_name(fields.get("$ref")) == Some("Amount") {
                fields.insert(
                    "$ref".into(),
                    format!("{SCHEMA_REF_PREFIX}AmountGiven").into(),
                );
            }
        });
    }

    schemas.insert(
        "AmountGiven".into(),
        json!({
            "description": "A decimal amount with at most six fraction digits, as a string or as a JSON number, without an exponent.",
            "type": ["string", "number"],
            "pattern": r"^[0-9]+(\.[0-9]{1,6})?$",
            "minimum": 0,
        }),
    );
}

#[cfg(test)]
mod tests;
