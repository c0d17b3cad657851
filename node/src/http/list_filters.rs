//! Lets clients filter a list by any field of its records, even if the endpoint defines no query
//! parameter for that field.
//!
//! The filters are applied after the store has returned the page, so a page may be short or empty
//! and still have a cursor.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::LazyLock;

use axum::extract::Query;
use http::Uri;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use serde_json::Value;

/// The fields of the records that each route lists.
pub type RecordFields = HashMap<String, BTreeSet<String>>;

/// The fields by which a GET request can filter its route. A route that is not a list has none.
#[derive(Clone, Copy)]
pub struct ListFields {
    /// Built only when a request has a parameter that its handler does not know.
    pub by_route: &'static LazyLock<RecordFields>,
    pub route: &'static str,
}

impl ListFields {
    #[must_use]
    pub fn is_list(&self) -> bool {
        self.by_route.contains_key(self.route)
    }

    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.by_route
            .get(self.route)
            .is_some_and(|fields| fields.contains(name))
    }

    /// Returns whether the route accepts a parameter that its handler does not know. Every list
    /// accepts `limit`, so that a client can read all lists in the same way. A list without pages
    /// then returns all of its records.
    #[must_use]
    pub fn accepts(&self, name: &str) -> bool {
        self.contains(name) || name == "limit" && self.is_list()
    }
}

/// The filters of a request, as pairs of a field name and a required value. If the same field
/// appears in several pairs, a record matches when the field has any of those values.
pub struct ListFilters(Vec<(String, String)>);

impl ListFilters {
    /// Collects the query parameters that `is_field` accepts. Parameters with an empty value are
    /// skipped.
    #[must_use]
    pub fn from_query(uri: &Uri, is_field: impl Fn(&str) -> bool) -> Self {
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

        let required_values = |name| {
            self.0
                .iter()
                .filter(move |(field, _)| field == name)
                .map(|(_, required)| required.trim())
        };
        self.0.iter().all(|(name, _)| {
            required_values(name).any(|required| value_matches(&value(name), required))
        })
    }
}

/// Whether a JSON value matches a filter. An array or object, such as a reference with an id and a
/// name, matches if any of its values does.
fn value_matches(value: &Value, required: &str) -> bool {
    let is_number = |number: Option<f64>| number.is_some() && number == required.parse().ok();
    match value {
        Value::Null => required == "null",
        Value::Bool(truth) => truth.to_string().eq_ignore_ascii_case(required),
        Value::Number(number) => is_number(number.as_f64()),
        Value::String(text) => text_matches(text, required),
        Value::Array(items) => items.iter().any(|item| value_matches(item, required)),
        Value::Object(fields) => fields.values().any(|field| value_matches(field, required)),
    }
}

/// Compares two strings. Case is ignored in ids, and trailing zeros are ignored in amounts.
fn text_matches(text: &str, required: &str) -> bool {
    text == required
        || text.parse::<AgentId>().is_ok() && text.eq_ignore_ascii_case(required)
        || required.contains('.')
            && Amount::parse(text).is_ok_and(|amount| Amount::parse(required) == Ok(amount))
}

/// Reads the record fields of every list route from the OpenAPI document, so that new lists and
/// fields become filterable automatically.
#[must_use]
pub fn record_fields(document: &Value) -> RecordFields {
    let listed_fields = |operations: &Value| {
        let response_schema = resolve_ref(
            document,
            operations.pointer("/get/responses/200/content/application~1json/schema")?,
        );
        Some(property_names(
            document,
            response_schema.pointer("/properties/data/items")?,
        ))
    };

    let paths = document["paths"].as_object().into_iter().flatten();
    paths
        .filter_map(|(route, operations)| Some((route.clone(), listed_fields(operations)?)))
        .collect()
}

fn resolve_ref<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    schema["$ref"]
        .as_str()
        .and_then(|name| document.pointer(name.trim_start_matches('#')))
        .unwrap_or(schema)
}

fn property_names(document: &Value, schema: &Value) -> BTreeSet<String> {
    let schema = resolve_ref(document, schema);
    let own = schema["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| name.clone());

    let parts = ["allOf", "oneOf"]
        .into_iter()
        .filter_map(|word| schema[word].as_array())
        .flatten();
    own.chain(parts.flat_map(|part| property_names(document, part)))
        .collect()
}
