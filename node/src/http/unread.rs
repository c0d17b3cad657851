//! Tracks unused query parameters and body fields for `meta.ignored`. Extractors record what they
//! skipped; if a handler does not extract the query or body, all of it counts as ignored.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Uri};
use muster_protocol::base::spelling::is_spelling;
use muster_protocol::base::unknown_fields::{sent_name, shortened};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Maximum number of names in `meta.ignored`.
const LISTED_MAX: usize = 20;

/// The parameters and fields of a request that its handler did not use.
#[derive(Clone, Default)]
pub struct IgnoredFields(Arc<Mutex<UnreadNames>>);

#[derive(Default)]
struct UnreadNames {
    names: Vec<String>,
    query_is_read: bool,
    /// Parameters sent under an alias, as (canonical name, alias).
    sent_as: Vec<(String, String)>,
    /// Finds the alias under which a body field was sent. Set once the body is parsed.
    body: Option<SentName>,
}

type SentName = fn(&[u8], &str) -> Option<String>;

impl IgnoredFields {
    /// Marks the query as parsed, and records its unused parameters and aliases.
    pub fn of_query(&self, names: Vec<String>, aliases: Vec<(String, String)>) {
        let mut state = self.0.lock();
        state.query_is_read = true;
        state.sent_as = aliases;
        state.names.extend(names);
    }

    /// Marks the body as parsed into `T`, and records its unused fields.
    pub fn of_body<T: DeserializeOwned>(&self, names: Vec<String>) {
        let mut state = self.0.lock();
        state.body = Some(sent_name::<T>);
        // The idempotency key is not ignored, because the idempotency layer has used it.
        for name in names.into_iter().filter(|name| !is_key_field(name)) {
            // This function is called once per line for a body of JSON lines, so names may repeat.
            if state.names.len() < LISTED_MAX && !state.names.contains(&name) {
                state.names.push(name);
            }
        }
    }

    /// The alias under which the client sent `field`, if any.
    #[must_use]
    pub fn sent_as(&self, request: &RawRequest, field: &str) -> Option<String> {
        let state = self.0.lock();
        if let Some((_, name)) = state
            .sent_as
            .iter()
            .find(|(canonical_name, _)| canonical_name == field)
        {
            return Some(name.clone());
        }
        let find_alias = state.body?;
        drop(state);
        find_alias(&request.body, field)
    }

    /// Returns the ignored names. For a rejected request, it returns only the names that extractors
    /// recorded, because the rest of the request was never examined.
    #[must_use]
    pub fn names(&self, request: &RawRequest, succeeded: bool) -> Vec<String> {
        let state = self.0.lock();
        let mut names = state.names.clone();
        if succeeded && !state.query_is_read {
            names.extend(query_names(&request.uri));
        }
        if succeeded && state.body.is_none() {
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
    pub fn of(request: &Request<Bytes>) -> Self {
        Self {
            uri: request.uri().clone(),
            body: request.body().clone(),
        }
    }

    #[must_use]
    pub fn uri(&self) -> &Uri {
        &self.uri
    }
}

fn query_names(uri: &Uri) -> impl Iterator<Item = String> {
    let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri);
    let pairs = pairs.map(|query| query.0).unwrap_or_default();
    pairs.into_iter().map(|(name, _)| shortened(&name))
}

fn body_names(body: &[u8]) -> impl Iterator<Item = String> {
    #[derive(Default, Deserialize)]
    #[serde(transparent)]
    struct Fields(std::collections::BTreeMap<String, serde::de::IgnoredAny>);
    let fields: Fields = serde_json::from_slice(body).unwrap_or_default();
    fields.0.into_keys().map(|name| shortened(&name))
}

/// Whether a body field is the idempotency key.
pub fn is_key_field(name: &str) -> bool {
    is_spelling(name, KEY_FIELD)
}

/// The body field equivalent to the `Idempotency-Key` header.
pub const KEY_FIELD: &str = "idempotency_key";
