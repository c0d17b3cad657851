//! Tracks the query parameters and body fields that a handler did not use. The response lists them
//! in `meta.ignored`. Each extractor records the names that it skipped. If a handler never extracts
//! the query, all query parameters count as ignored. The same goes for the body and its fields.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Uri};
use muster_protocol::base::error_code::{Refusal, with_field_name};
use muster_protocol::base::spelling::is_spelling_variant;
use muster_protocol::base::unknown_fields::{alias_used, truncate_name};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Maximum number of names in `meta.ignored`.
const LISTED_MAX: usize = 20;

/// The parameters and fields of a request that its handler did not use.
#[derive(Clone, Default)]
pub struct IgnoredFields(Arc<Mutex<IgnoredFieldsState>>);

#[derive(Default)]
struct IgnoredFieldsState {
    names: Vec<String>,
    query_is_read: bool,
    /// Finds the alias under which a body field was sent. Set once the body is parsed.
    find_body_alias: Option<FindAlias>,
}

type FindAlias = fn(&[u8], &str) -> Option<String>;

impl IgnoredFields {
    /// Marks the query as parsed, and records its unused parameters.
    pub fn record_query(&self, names: impl IntoIterator<Item = String>) {
        let mut state = self.0.lock();
        state.query_is_read = true;
        state.names.extend(names);
    }

    /// Marks the body as parsed into `T`, and records its unused fields.
    pub fn record_body<T: DeserializeOwned>(&self, names: Vec<String>) {
        let mut state = self.0.lock();
        state.find_body_alias = Some(alias_used::<T>);
        // Do not report the idempotency key as an ignored field. The handler did not use the key,
        // but the idempotency middleware did.
        for name in names
            .into_iter()
            .filter(|name| !is_idempotency_key_field(name))
        {
            // This function is called once per line for a body of JSON lines, so names may repeat.
            if state.names.len() < LISTED_MAX && !state.names.contains(&name) {
                state.names.push(name);
            }
        }
    }

    /// The alias under which the client sent `field`, if any.
    #[must_use]
    pub fn alias_used_for(&self, request: &RawRequest, field: &str) -> Option<String> {
        let find_alias = self.0.lock().find_body_alias?;
        find_alias(&request.body, field)
    }

    /// Returns the names of the parameters and fields that the handler ignored. A handler that
    /// rejects a request may stop before it parses the query or the body. So for a rejected
    /// request, names are reported only from what the handler did parse.
    #[must_use]
    pub fn names(&self, request: &RawRequest, succeeded: bool) -> Vec<String> {
        let state = self.0.lock();
        let mut names = state.names.clone();
        if succeeded && !state.query_is_read {
            names.extend(request.query_names());
        }
        if succeeded && state.find_body_alias.is_none() {
            names.extend(body_names(&request.body));
        }
        names.truncate(LISTED_MAX);
        names
    }
}

/// The query and body as received.
pub struct RawRequest {
    uri: Uri,
    body: Bytes,
}

impl RawRequest {
    #[must_use]
    pub fn from_request(request: &Request<Bytes>) -> Self {
        Self {
            uri: request.uri().clone(),
            body: request.body().clone(),
        }
    }

    #[must_use]
    pub fn uri(&self) -> &Uri {
        &self.uri
    }

    /// Returns the names of the query parameters, each once.
    #[must_use]
    pub fn query_names(&self) -> BTreeSet<String> {
        let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(&self.uri);
        let pairs = pairs.map(|query| query.0).unwrap_or_default();
        pairs.iter().map(|(name, _)| truncate_name(name)).collect()
    }
}

/// Builds the error for a query parameter that the route does not have.
#[must_use]
pub fn unknown_parameter(name: &str, known_names: &[&str]) -> Refusal {
    let mut message = "this route has no such query parameter".to_owned();
    if !known_names.is_empty() {
        message = format!("{message}. Its parameters are: {}", known_names.join(", "));
    }

    Refusal {
        field: Some(name.to_owned().into()),
        ..Refusal::invalid(with_field_name(name, &message))
    }
}

fn body_names(body: &[u8]) -> impl Iterator<Item = String> {
    #[derive(Default, Deserialize)]
    #[serde(transparent)]
    struct Fields(std::collections::BTreeMap<String, serde::de::IgnoredAny>);
    let fields: Fields = serde_json::from_slice(body).unwrap_or_default();
    // The idempotency middleware reads the key even if the handler does not parse the body.
    let names = fields.0.into_keys();
    names
        .filter(|name| !is_idempotency_key_field(name))
        .map(|name| truncate_name(&name))
}

/// Whether a body field is the idempotency key.
pub fn is_idempotency_key_field(name: &str) -> bool {
    is_spelling_variant(name, IDEMPOTENCY_KEY_FIELD)
}

/// The body field equivalent to the `Idempotency-Key` header.
pub const IDEMPOTENCY_KEY_FIELD: &str = "idempotency_key";

#[cfg(test)]
mod tests {
    use super::body_names;

    #[test]
    fn the_idempotency_key_of_an_unparsed_body_is_not_ignored() {
        let names: Vec<String> = body_names(br#"{"idempotency_key":"k","ttl":5}"#).collect();
        assert_eq!(names, ["ttl"]);
    }
}
