//! Filters a page of a list by those fields of its records for which the endpoint has no parameter.
//!
//! The store does not know these filters, so a page may come out short or empty and still have a
//! cursor.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use axum::extract::Query;
use http::Uri;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use serde_json::Value;

/// The fields of the records that each route lists.
pub type RecordFields = HashMap<String, BTreeSet<String>>;

/// Fields, and the value that each must have. A field that is named twice may have either.
pub struct ListFilters(Vec<(String, String)>);

impl ListFilters {
    /// The query's parameters that `is_field` accepts. One without a value filters nothing.
    #[must_use]
    pub fn of(uri: &Uri, is_field: impl Fn(&str) -> bool) -> Self {
        let pairs = Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map(|query| query.0)
            .unwrap_or_default();
        Self(
            pairs
                .into_iter()
                .filter(|(name, value)| is_field(name) && !value.trim().is_empty())
                .collect(),
        )
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(field, _)| field == name)
    }

    #[must_use]
    pub fn matches(&self, record: &Json) -> bool {
        if self.is_empty() {
            return true;
        }

        let fields: BTreeMap<String, Json> = record.parse().unwrap_or_default();
        let value = |name| {
            fields
                .get(name)
                .and_then(|value| value.parse().ok())
                .unwrap_or_default()
        };

        let wanted_for = |name| {
            self.0
                .iter()
                .filter(move |(field, _)| field == name)
                .map(|(_, wanted)| wanted.trim())
        };
        self.0
            .iter()
            .all(|(name, _)| wanted_for(name).any(|wanted| is_or_holds(&value(name), wanted)))
    }
}

/// A list or an object, such as a reference with an id and a name, matches if one of its values
/// does.
fn is_or_holds(value: &Value, wanted: &str) -> bool {
    let is_number = |number: Option<f64>| number.is_some() && number == wanted.parse().ok();
    match value {
        Value::Null => wanted == "null",
        Value::Bool(truth) => truth.to_string().eq_ignore_ascii_case(wanted),
        Value::Number(number) => is_number(number.as_f64()),
        Value::String(text) => is_same_text(text, wanted),
        Value::Array(items) => items.iter().any(|item| is_or_holds(item, wanted)),
        Value::Object(fields) => fields.values().any(|field| is_or_holds(field, wanted)),
    }
}

/// Ids are the same in either case, and amounts with or without trailing zeros.
fn is_same_text(text: &str, wanted: &str) -> bool {
    text == wanted
        || text.parse::<AgentId>().is_ok() && text.eq_ignore_ascii_case(wanted)
        || wanted.contains('.')
            && Amount::parse(text).is_ok_and(|amount| Amount::parse(wanted) == Ok(amount))
}

/// Reads the fields from the OpenAPI document, so that a new list or field needs no entry anywhere.
#[must_use]
pub fn record_fields(document: &Value) -> RecordFields {
    let listed = |operations: &Value| {
        let answer = resolved(
            document,
            operations.pointer("/get/responses/200/content/application~1json/schema")?,
        );
        Some(properties(
            document,
            answer.pointer("/properties/data/items")?,
        ))
    };

    let paths = document["paths"].as_object().into_iter().flatten();
    paths
        .filter_map(|(route, operations)| Some((route.clone(), listed(operations)?)))
        .collect()
}

fn resolved<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    schema["$ref"]
        .as_str()
        .and_then(|name| document.pointer(name.trim_start_matches('#')))
        .unwrap_or(schema)
}

fn properties(document: &Value, schema: &Value) -> BTreeSet<String> {
    let schema = resolved(document, schema);
    let own = schema["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| name.clone());

    let parts = ["allOf", "oneOf"]
        .into_iter()
        .filter_map(|word| schema[word].as_array())
        .flatten();
    own.chain(parts.flat_map(|part| properties(document, part)))
        .collect()
}
