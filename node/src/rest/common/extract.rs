//! Request extractors: the caller, the body, path ids and pagination.
//!
//! A `Caller` is an authenticated user or agent.

use std::str::FromStr;
use std::sync::Arc;

use axum::extract::{FromRequest, FromRequestParts, Path};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Uri};
use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::is_nested_deeper_than;
use muster_protocol::base::unknown_fields::{fields, parse_checked, parse_checked_beside};
use muster_protocol::limit;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_store::types::PageRequest;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::endings::is_first_ending;
use super::query::{self, ParsedQuery};
use super::request_key::request_key;
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::ApiRejection;
use crate::http::body::media_type;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::list_filters::ListFields;
use crate::http::request_fields::{IDEMPOTENCY_KEY_FIELDS, ParsedFields, reject_parameters};
use crate::http::route_options::RouteOptions;

pub type State = axum::extract::State<Arc<App>>;

fn origin(parts: &Parts) -> Result<RequestOrigin, ApiRejection> {
    parts
        .extensions
        .get::<RequestOrigin>()
        .cloned()
        .ok_or(ApiRejection(ErrorCode::Internal.into()))
}

impl FromRequestParts<Arc<App>> for RequestOrigin {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, _app: &Arc<App>) -> Result<Self, ApiRejection> {
        origin(parts)
    }
}

/// Authenticates the request, then checks scope and rate limit.
impl FromRequestParts<Arc<App>> for Caller {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        caller(parts, app, required_scope(parts)).await
    }
}

/// Returns the scope (the permission of the credential) that a request needs. Opening an event
/// stream needs `connect`, as joining a WebSocket topic does.
pub(crate) fn required_scope(parts: &Parts) -> Scope {
    let needs = RouteOptions::from_extensions(&parts.extensions);
    match parts.method {
        _ if needs.opens_event_stream(&parts.method, &parts.headers) => Scope::Connect,
        Method::GET | Method::HEAD => Scope::Read,
        _ => Scope::Write,
    }
}

/// Authenticates the caller, requires `scope` and applies the rate limit.
pub(crate) async fn caller(parts: &Parts, app: &App, scope: Scope) -> Result<Caller, ApiRejection> {
    authenticate(parts, app, scope, CredentialCheck::Fresh).await
}

/// Whether a credential has to be checked against the store, or a cached check is good enough.
#[derive(Clone, Copy)]
enum CredentialCheck {
    Fresh,
    Cached,
}

/// Authenticates and admits a request. The future is boxed so that it does not enlarge every
/// handler's future.
fn authenticate<'a>(
    parts: &'a Parts,
    app: &'a App,
    scope: Scope,
    check: CredentialCheck,
) -> BoxFuture<'a, Result<Caller, ApiRejection>> {
    Box::pin(async move {
        let origin = origin(parts)?;
        if let Some(operator) =
            super::operator::authenticate_operator(app, parts, origin.address).await?
        {
            return Ok(operator);
        }

        let secret = presented_secret(&parts.headers);
        let requested_agent = requested_agent_header(&parts.headers);
        let caller = match check {
            CredentialCheck::Fresh => {
                app.auth
                    .authenticate(secret.as_ref(), requested_agent, origin.address)
                    .await?
            }
            CredentialCheck::Cached => {
                app.auth
                    .authenticate_cached(secret.as_ref(), requested_agent, origin.address)
                    .await?
            }
        };
        admit_request(app, &caller.principal, scope, parts).await?;
        Ok(caller)
    })
}

/// The caller of an endpoint that is used very often, for example once for every task. To save a
/// store read, the caller's credential may be checked against the cache. See
/// [`crate::auth::Authenticator::authenticate_cached`].
pub struct FrequentCaller(pub Caller);

impl FromRequestParts<Arc<App>> for FrequentCaller {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        authenticate(parts, app, required_scope(parts), CredentialCheck::Cached)
            .await
            .map(Self)
    }
}

/// Returns the agent that a user wants to act as. A header that is not valid text becomes `?`,
/// which matches no agent.
pub(super) fn requested_agent_header(headers: &HeaderMap) -> Option<&str> {
    headers
        .get("x-agent-id")
        .map(|value| value.to_str().unwrap_or("?"))
}

/// Like [`admit`], but exempts the first ending of a task from the rate limit.
pub(crate) async fn admit_request(
    app: &App,
    principal: &Principal,
    scope: Scope,
    parts: &Parts,
) -> Result<(), ApiRejection> {
    let Err(refusal) = admit(app, principal, scope, &origin(parts)?) else {
        return Ok(());
    };

    let is_exempt = refusal.code == ErrorCode::RateLimited
        && is_first_ending(app, principal, &parts.uri, &parts.extensions).await;
    if is_exempt {
        Ok(())
    } else {
        Err(refusal.into())
    }
}

/// Requires `scope` and applies the rate limit.
fn admit(
    app: &App,
    principal: &Principal,
    scope: Scope,
    origin: &RequestOrigin,
) -> Result<(), Refusal> {
    principal.require(scope)?;
    let now_ms = app.core.environment.monotonic_ms();
    let rate_limit_result = app
        .core
        .cluster_usage
        .check_request_rate(principal.credential, principal.tenant);

    // The response's rate-limit headers report these two numbers.
    let burst = principal
        .tenant
        .request_rate(&app.config.limits)
        .value
        .burst;
    let remaining = app
        .core
        .cluster_usage
        .requests
        .remaining(&principal.credential, now_ms);
    let _ = origin.rate_limit_status.set((burst, remaining));

    rate_limit_result
}

/// The caller of an endpoint that writes a task's streamed output or reports its usage. Unlike a
/// [`Caller`], this type does not include the agent's record. Authentication can therefore usually
/// be served from the cache, without a store read.
pub struct ProducerCaller(pub Principal);

impl ProducerCaller {
    pub(crate) async fn authenticate(
        app: &App,
        headers: &HeaderMap,
        origin: &RequestOrigin,
    ) -> Result<Self, ApiRejection> {
        let secret = presented_secret(headers);
        if app.auth.is_operator_token(secret.as_ref(), origin.address) {
            return Err(super::operator::operator_is_read_only());
        }
        let principal = app
            .auth
            .authenticate_principal(
                secret.as_ref(),
                requested_agent_header(headers),
                origin.address,
            )
            .await?;
        admit(app, &principal, Scope::Write, origin)?;
        Ok(Self(principal))
    }
}

impl FromRequestParts<Arc<App>> for ProducerCaller {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        Self::authenticate(app, &parts.headers, &origin(parts)?).await
    }
}

impl Caller {
    /// The agent the caller acts as; an error if there is none.
    pub fn acting_agent(&self) -> Result<&Arc<Agent>, Refusal> {
        self.principal.acting_agent()?;
        self.agent
            .as_ref()
            .ok_or_else(|| ErrorCode::Forbidden.into())
    }
}

/// An extractor that requires the operator's token or a staff token. A viewer may only read.
pub struct Operator {
    /// The person, or `None` for the operator's token.
    pub staff_name: Option<String>,
}

impl FromRequestParts<Arc<App>> for Operator {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let client_ip = origin(parts)?.address;
        let secret = presented_secret(&parts.headers);
        let operator = app
            .auth
            .require_operator(secret.as_ref(), client_ip, required_scope(parts))
            .await?;
        Ok(Self {
            staff_name: operator.principal(client_ip).staff_name(),
        })
    }
}

/// A JSON object as body. An empty body reads as `{}`.
pub struct Body<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Arc<App>> for Body<T> {
    type Rejection = ApiRejection;

    async fn from_request(
        request: Request<axum::body::Body>,
        app: &Arc<App>,
    ) -> Result<Self, ApiRejection> {
        let (content_type, bytes, parsed_fields) = receive_body(request).await?;
        let body = Self::parse(app, content_type.as_ref(), &bytes)?;
        parsed_fields.record_body::<T>();
        Ok(body)
    }
}

async fn receive_body(
    request: Request<axum::body::Body>,
) -> Result<(Option<HeaderValue>, Bytes, ParsedFields), ApiRejection> {
    let parsed_fields = request
        .extensions()
        .get::<ParsedFields>()
        .cloned()
        .unwrap_or_default();
    let content_type = request.headers().get(CONTENT_TYPE).cloned();
    let bytes = Bytes::from_request(request, &())
        .await
        .map_err(|_| ErrorCode::MalformedRequest)?;
    Ok((content_type, bytes, parsed_fields))
}

impl<T: DeserializeOwned> Body<T> {
    pub(crate) fn parse(
        app: &App,
        content_type: Option<&HeaderValue>,
        bytes: &[u8],
    ) -> Result<Self, Refusal> {
        let content_type = content_type.and_then(|value| value.to_str().ok());
        let text = json_text(bytes, app.config.limits.json_depth_max).map_err(|refusal| {
            explain_wrong_media_type(refusal, &media_type(content_type), bytes)
        })?;
        parse_checked_beside(text, IDEMPOTENCY_KEY_FIELDS).map(Self)
    }
}

/// Improves the parse error for a body that is not JSON at all, such as a form. The new error tells
/// the client to send JSON. If the content type or the body's first character suggests that the
/// client meant to send JSON, the original error is kept.
fn explain_wrong_media_type(refusal: Refusal, content_type: &str, body: &[u8]) -> Refusal {
    let is_json = content_type.is_empty() || content_type.ends_with("json");
    // Some clients label JSON as a form or plain text.
    let begins_like_json = matches!(body.trim_ascii_start().first(), Some(b'{' | b'['));
    if refusal.code != ErrorCode::MalformedRequest
        || is_json
        || begins_like_json
        || content_type == "text/plain"
    {
        return refusal;
    }

    let is_form = content_type.contains("form");
    let actual_format = if is_form { "a form" } else { "not JSON" };
    let message = format!(
        "the body is {actual_format}; send a JSON object, with Content-Type: application/json"
    );
    Refusal::with_message(ErrorCode::UnsupportedMediaType, message)
}

/// Parses a JSON body.
///
/// Fails with `malformed_request` for invalid UTF-8, invalid JSON or nesting beyond `depth_max`.
/// Also rejects everything that [`parse_checked`] rejects.
pub fn read_body<T: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Result<T, Refusal> {
    parse_checked(json_text(bytes, depth_max)?)
}

/// Parses the fields of a console form in the same way as a REST endpoint parses its body, so that
/// the errors are the same.
pub fn parse_body<T: DeserializeOwned>(fields: &serde_json::Value) -> Result<Body<T>, Refusal> {
    read_body(fields.to_string().as_bytes(), usize::MAX).map(Body)
}

fn json_text(bytes: &[u8], depth_max: usize) -> Result<&str, Refusal> {
    let malformed = |message: String| Refusal::with_message(ErrorCode::MalformedRequest, message);
    let text = std::str::from_utf8(bytes).map_err(|_| malformed("the body is not UTF-8".into()))?;
    if is_nested_deeper_than(bytes, depth_max) {
        return Err(malformed(format!(
            "the JSON in the body is nested more than {depth_max} levels deep (`limits.json_depth_max`)"
        )));
    }

    let text = if text.trim().is_empty() { "{}" } else { text };
    // Syntax errors are reported separately from schema errors.
    if let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(text) {
        return Err(malformed(format!("the body is not valid JSON: {error}")));
    }
    Ok(text)
}

/// An id in the path. A malformed id is `not_found`.
pub struct Id<T>(pub T);

impl<T: FromStr + Send> FromRequestParts<Arc<App>> for Id<T> {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let not_found = || ApiRejection(ErrorCode::NotFound.into());
        let Path(text) = Path::<String>::from_request_parts(parts, app)
            .await
            .map_err(|_| not_found())?;
        text.parse().map(Self).map_err(|_| not_found())
    }
}

/// An agent in the path, by its id or its DID.
pub struct AgentInPath(pub AgentId);

impl FromRequestParts<Arc<App>> for AgentInPath {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let Id(name) = Id::<String>::from_request_parts(parts, app).await?;
        match name.parse() {
            Ok(id) => Ok(Self(id)),
            Err(_) if name == ME => {
                let caller = Caller::from_request_parts(parts, app).await?;
                Ok(Self(caller.principal.agent.ok_or(ErrorCode::NotFound)?))
            }
            // Anything that is neither an id nor a DID is `not_found`.
            Err(_) => Ok(Self(app.core.agents.by_did(&name).await?.id)),
        }
    }
}

/// A path can contain this word in place of an agent's id. It means the calling agent.
pub const ME: &str = "me";

/// Two ids in the path.
pub struct IdPair<A, B>(pub A, pub B);

impl<A: FromStr + Send, B: FromStr + Send> FromRequestParts<Arc<App>> for IdPair<A, B> {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let not_found = || ApiRejection(ErrorCode::NotFound.into());
        let Path((a, b)) = Path::<(String, String)>::from_request_parts(parts, app)
            .await
            .map_err(|_| not_found())?;
        match (a.parse(), b.parse()) {
            (Ok(a), Ok(b)) => Ok(Self(a, b)),
            _ => Err(not_found()),
        }
    }
}

/// The hash of the request's `Idempotency-Key`, if the request has one. The hash is stored with the
/// record that the request creates, so that a repeated request cannot create a second record.
#[derive(Clone, Copy)]
pub struct IdempotencyKeyHash(pub Option<RequestHash>);

impl FromRequestParts<Arc<App>> for IdempotencyKeyHash {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, _app: &Arc<App>) -> Result<Self, ApiRejection> {
        Ok(parts
            .extensions
            .get::<Self>()
            .copied()
            .unwrap_or(Self(None)))
    }
}

/// Returns the idempotency key as text, for records that store the key themselves, such as chunks
/// and ledger transactions.
pub fn idempotency_key_text(app: &App, headers: &HeaderMap) -> Result<Option<String>, Refusal> {
    request_key(headers, app.config.limits.idempotency_key_bytes_max)
}

/// The parsed query string. [`reject_parameters`] decides about unknown parameters.
pub struct Params<T>(pub T);

impl<T: DeserializeOwned> FromRequestParts<Arc<App>> for Params<T> {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, _app: &Arc<App>) -> Result<Self, ApiRejection> {
        let list_fields = parts.extensions.get::<ListFields>();
        let is_filter = |name: &str| list_fields.is_some_and(|fields| fields.contains(name));
        let ParsedQuery {
            params,
            unknown_names,
        } = query::parse_query(&parts.uri, &is_filter)?;

        let known_names = fields::<T>().unwrap_or_default();
        reject_parameters(parts, unknown_names.iter(), known_names)?;
        if let Some(parsed_fields) = parts.extensions.get::<ParsedFields>() {
            parsed_fields.record_parameters(known_names);
        }
        Ok(Self(params))
    }
}

/// Parses a query string. The error, `invalid_payload`, names the parameter and its expected form but never echoes the
/// value.
pub fn read_query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Refusal> {
    query::parse_query(uri, &|_| false).map(|read| read.params)
}

/// The query parameters that select one page of a list.
#[derive(Clone, Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PageParams {
    /// Maximum number of items.
    pub limit: Option<usize>,
    /// The `cursor` of the previous page.
    pub cursor: Option<String>,
}

impl PageParams {
    /// Validates the page request. Rejects an out-of-range limit or an invalid cursor.
    pub fn to_page_request(&self, app: &App) -> Result<PageRequest, Refusal> {
        let limits = &app.config.limits;
        let limit = self.limit.unwrap_or(limits.page_items_default);
        if limit == 0 || limit > limits.page_items_max {
            let message = format!("must be from 1 to {}", limits.page_items_max);
            return Err(Refusal::field(ErrorCode::InvalidPayload, "limit", message)
                .with_limit(&limit!(limits, page_items_max)));
        }

        let after = match &self.cursor {
            None => None,
            Some(cursor) => Some(read_cursor(cursor).ok_or_else(|| {
                Refusal::field(
                    ErrorCode::InvalidPayload,
                    "cursor",
                    "is not valid. Pass the `cursor` value from an earlier response, unchanged",
                )
            })?),
        };
        Ok(PageRequest { limit, after })
    }
}

/// Returns the offset at which a page of a ranked list begins. The cursor of such a list is the
/// number of items on the earlier pages.
pub fn ranked_offset(cursor: Option<&str>, app: &App) -> Result<usize, Refusal> {
    let after = PageParams {
        limit: Some(1),
        cursor: cursor.map(str::to_owned),
    }
    .to_page_request(app)?
    .after;
    Ok(after.map_or(0, |after| {
        usize::try_from(u128::from_be_bytes(after)).unwrap_or(usize::MAX)
    }))
}

/// The inverse of [`encode_cursor`]; `None` for an invalid cursor.
#[must_use]
pub fn read_cursor(cursor: &str) -> Option<[u8; 16]> {
    URL_SAFE_NO_PAD.decode(cursor).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::api_response::encode_cursor;

    #[derive(Debug, Deserialize, PartialEq)]
    struct Thing {
        #[serde(default)]
        n: u8,
    }

    #[test]
    fn bodies_are_told_apart() {
        let read = |bytes: &[u8]| read_body::<Thing>(bytes, 64).map_err(|refusal| refusal.code);
        assert_eq!(read(b""), Ok(Thing { n: 0 }));
        assert_eq!(read(b" {\"n\":7} "), Ok(Thing { n: 7 }));
        assert_eq!(read(b"{\"n\":7"), Err(ErrorCode::MalformedRequest));
        assert_eq!(read(b"\xFF"), Err(ErrorCode::MalformedRequest));
        assert_eq!(
            read("[".repeat(65).as_bytes()),
            Err(ErrorCode::MalformedRequest)
        );

        assert_eq!(read(b"[7]"), Err(ErrorCode::InvalidPayload));
        assert_eq!(read(b"{\"n\":\"x\"}"), Err(ErrorCode::InvalidPayload));
        assert_eq!(
            read(b"{\"n\":9999999999999999999999}"),
            Err(ErrorCode::InvalidPayload)
        );
    }

    #[test]
    fn a_parameter_that_does_not_fit_is_named_but_not_repeated() {
        let read = |query: &'static str| {
            let uri = Uri::from_static(query);
            let refusal = read_query::<crate::rest::tasks::TaskListParams>(&uri)
                .err()
                .unwrap();
            (
                refusal.field.unwrap_or_default().into_owned(),
                refusal.message.unwrap_or_default(),
            )
        };

        let named =
            |field: &str, message: &str| (field.to_owned(), format!("`{field}`: {message}"));
        assert_eq!(
            read("/?limit=secret"),
            named("limit", "expected a non-negative integer")
        );

        assert_eq!(
            read("/?role=secret"),
            named("role", "expected `client` or `provider`")
        );
        assert_eq!(read("/?role=a:%20b,%20expected%20c").0, "role");
        assert!(!read("/?limit=1&limit=2").1.contains('1'));
        assert_eq!(
            read("/?limit=1&capability=a%00b"),
            (
                "capability".into(),
                "`capability` must not contain U+0000".into()
            )
        );
    }

    #[test]
    fn to_open_an_event_stream_is_to_listen_however_it_is_written() {
        let scope = |path: &str, accept: &str| {
            let request = Request::get("/")
                .extension(crate::rest::tests::needs(path))
                .header("accept", accept)
                .body(())
                .unwrap();
            required_scope(&request.into_parts().0)
        };

        for accept in [
            "text/event-stream",
            "Text/Event-Stream",
            "application/json, TEXT/EVENT-STREAM;q=0.9",
        ] {
            assert_eq!(
                scope("/api/v1/tasks/{id}/stream", accept),
                Scope::Connect,
                "{accept}"
            );
            assert_eq!(scope("/api/v1/tasks/{id}", accept), Scope::Read, "{accept}");
        }

        assert_eq!(
            scope("/api/v1/tasks/{id}/stream", "application/json"),
            Scope::Read
        );
    }

    #[test]
    fn cursors_round_trip() {
        assert_eq!(read_cursor(&encode_cursor([7; 16])), Some([7; 16]));
        assert_eq!(read_cursor("AAAA"), None);
    }
}
