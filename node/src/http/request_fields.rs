//! Makes sure that no query parameter or body field of a REST request goes unread.
//!
//! A handler's extractors reject the names that they do not know. [`DocumentedInput`] does the same
//! for a handler that extracts no query or no body.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::Query;
use bytes::Bytes;
use http::request::Parts;
use http::{Request, Uri};
use muster_protocol::base::error_code::{ErrorCode, Refusal, with_field_name};
use muster_protocol::base::unknown_fields::{alias_used, check_field_names, truncate_name};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use utoipa::openapi::RefOr;
use utoipa::openapi::path::{Operation, Parameter, ParameterIn};
use utoipa::openapi::security::SecurityRequirement;

use super::credentials::presented_secret;
use super::list_filters::ListFields;
use super::route_options::RouteOptions;

/// The body fields that are equivalent to the `Idempotency-Key` header. The router reads them, so
/// every body may have one.
pub const IDEMPOTENCY_KEY_FIELDS: &[&str] = &[
    "idempotency_key",
    "idempotencyKey",
    "idempotency-key",
    "IdempotencyKey",
];

/// What a handler reads besides the path, according to its OpenAPI operation.
#[derive(Clone, Copy)]
pub struct DocumentedInput {
    has_query: bool,
    has_body: bool,
    needs_credential: bool,
}

impl DocumentedInput {
    #[must_use]
    pub fn of(operation: &Operation) -> Self {
        let is_in_query = |parameter: &RefOr<Parameter>| match parameter {
            RefOr::T(parameter) => parameter.parameter_in == ParameterIn::Query,
            RefOr::Ref(_) => false,
        };
        Self {
            has_query: operation.parameters.iter().flatten().any(is_in_query),
            has_body: operation.request_body.is_some(),
            needs_credential: !(operation.security.iter().flatten())
                .any(|requirement| *requirement == SecurityRequirement::default()),
        }
    }

    /// Returns the request, unless it has parameters or fields that the handler would not read.
    /// A missing credential is reported first.
    pub async fn check(self, request: Request<Body>) -> Result<Request<Body>, Refusal> {
        let (parts, body) = request.into_parts();
        match self.checked_body(&parts, body).await {
            Ok(body) => Ok(Request::from_parts(parts, body)),
            Err(_) if self.needs_credential && presented_secret(&parts.headers).is_none() => {
                Err(ErrorCode::Unauthenticated.into())
            }
            Err(refusal) => Err(refusal),
        }
    }

    async fn checked_body(self, parts: &Parts, body: Body) -> Result<Body, Refusal> {
        if RouteOptions::from_extensions(&parts.extensions).has_undocumented_input {
            return Ok(body);
        }

        if !self.has_query && parts.uri.query().is_some() {
            let pairs = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri);
            let pairs = pairs.map(|query| query.0).unwrap_or_default();
            reject_parameters(parts, pairs.iter().map(|(name, _)| name), &[])?;
        }
        if self.has_body || body.is_end_stream() {
            return Ok(body);
        }

        // The router has already read the body, within the route's limit.
        let bytes = axum::body::to_bytes(body, usize::MAX)
            .await
            .map_err(|_| ErrorCode::MalformedRequest)?;
        check_field_names(&String::from_utf8_lossy(&bytes), IDEMPOTENCY_KEY_FIELDS)?;
        Ok(Body::from(bytes))
    }
}

/// Rejects the query parameters that a handler does not know, unless they filter a list.
///
/// Ignoring one could give a wrong result, such as an unfiltered list or another end user's
/// conversation. Event streams, probes and the endpoints of other protocols accept them, because
/// their clients add parameters of their own.
pub fn reject_parameters<'a>(
    parts: &Parts,
    mut unknown_names: impl Iterator<Item = &'a String>,
    known_names: &[&str],
) -> Result<(), Refusal> {
    let options = RouteOptions::from_extensions(&parts.extensions);
    let is_strict = parts.uri.path().starts_with("/api/")
        && !options.is_probe
        && !options.opens_event_stream(&parts.method, &parts.headers);
    let list_fields = parts.extensions.get::<ListFields>();
    let is_accepted = |name: &str| list_fields.is_some_and(|fields| fields.accepts(name));

    if is_strict && let Some(name) = unknown_names.find(|name| !is_accepted(name)) {
        return Err(unknown_parameter(&truncate_name(name), known_names));
    }
    Ok(())
}

fn unknown_parameter(name: &str, known_names: &[&str]) -> Refusal {
    let mut message = "this route has no such query parameter".to_owned();
    if !known_names.is_empty() {
        message = format!("{message}. Its parameters are: {}", known_names.join(", "));
    }

    Refusal {
        field: Some(name.to_owned().into()),
        ..Refusal::invalid(with_field_name(name, &message))
    }
}

/// What a handler's extractors have parsed. The router uses it to complete the response.
#[derive(Clone, Default)]
pub struct ParsedFields(Arc<Mutex<ParsedFieldsState>>);

#[derive(Default)]
struct ParsedFieldsState {
    parameter_names: &'static [&'static str],
    /// Finds the alias under which a body field was sent. Set once the body is parsed.
    find_body_alias: Option<FindAlias>,
}

type FindAlias = fn(&[u8], &str) -> Option<String>;

impl ParsedFields {
    pub fn record_parameters(&self, known_names: &'static [&'static str]) {
        self.0.lock().parameter_names = known_names;
    }

    /// Records that the body was parsed into `T`.
    pub fn record_body<T: DeserializeOwned>(&self) {
        self.0.lock().find_body_alias = Some(alias_used::<T>);
    }

    /// Returns whether the handler knows a query parameter.
    #[must_use]
    pub fn has_parameter(&self, name: &str) -> bool {
        self.0.lock().parameter_names.contains(&name)
    }

    /// The alias under which the client sent `field`, if any.
    #[must_use]
    pub fn alias_used_for(&self, request: &RawRequest, field: &str) -> Option<String> {
        let find_alias = self.0.lock().find_body_alias?;
        find_alias(&request.body, field)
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
}
