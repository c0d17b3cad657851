//! Implements `Idempotency-Key`. A POST or PUT that is repeated with the same key within 24 hours
//! runs only once, and gets the original response.
//!
//! A key is scoped to one HTTP method, one path and one owner. The owner is an agent, a user, an
//! end user or the operator, and not a particular credential. A retry therefore still matches if
//! the owner has switched to a new credential. The retry must have the same body, query and acting
//! agent as the first request.
//!
//! Only hashes of the key and the request are stored. The body of a response that contains a secret
//! is never stored.
//!
//! The keys of unauthenticated requests are ignored, so that anonymous clients cannot fill the
//! store. It is still safe to repeat an anonymous request to register an agent, because an agent's
//! unique name (its DID) can be registered only once.
//!
//! The key is stored before the request runs, and the response is stored afterwards. Both writes
//! are separate from the request's own transaction, so that the store's methods need not know about
//! keys. If a node dies between the two writes, nobody knows whether the request took effect. A
//! repeated request then fails with `outcome_unknown`. The same is true after a server error that
//! may have followed a commit.
//!
//! A *repeatable* route runs again instead. Most such routes also store a key in the same
//! transaction as their own write. Chunks, exactly-once messages, nonces and sequence numbers have
//! their own keys for this purpose. Tasks and their messages, hirings, negotiations, teams and
//! payment channels store the request's [`IdempotencyKeyHash`].

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use muster_protocol::agents::account::{CredentialOwner, Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::{ERASED_BODY, Hash, KeyDecision, StoredResponse, hash};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::referenced_records::ReferencedRecords;
use muster_protocol::limits::Tenant;
use muster_store::types::KeyedRequest;

use super::endings::{ExemptEnding, is_first_ending};
use super::extract::{IdempotencyKeyHash, requested_agent_header};
use super::request_key::{KEY_HEADERS, normalize_key_header, request_key};
use crate::app::App;
use crate::auth::end_users::EndUserCaller;
use crate::http::api_response::ApiResponse;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::revealed_secret::HoldsSecret;
use crate::http::route_options::{IdempotencyMode, RouteOptions};

/// Retry delay for a rate-limited caller.
const LIMITED_RETRY_MS: u64 = 1_000;
/// Marks a replayed response.
const REPLAYED_HEADER: &str = "idempotency-replayed";

/// Runs a request, deduplicated by its key if it has one. `run` must return a fully buffered
/// response.
pub async fn run_once<F: Future<Output = Response<Body>>>(
    app: &App,
    mut request: Request<Bytes>,
    request_id: &str,
    run: impl FnOnce(Request<Bytes>) -> F,
) -> Response<Body> {
    let policy = RouteOptions::from_extensions(request.extensions()).idempotency;
    if [Method::POST, Method::PUT].contains(request.method())
        && !matches!(policy, IdempotencyMode::None)
    {
        normalize_key_header(&mut request);
    }

    let error_response =
        |refusal| ApiResponse::refused(refusal).render(request_id, app.core.environment.now());
    let (keyed_request, owner) = match keyed_request_of(app, &mut request).await {
        Ok(None) => return run(request).await,
        Ok(Some(keyed_request)) => keyed_request,
        Err(refusal) => return error_response(refusal),
    };

    let bytes_max = app.config.limits.idempotency_answer_bytes_max;
    let may_run_again = matches!(policy, IdempotencyMode::StoredOrRunAgain(_))
        && request.body().len() > bytes_max / 2;
    let decision = app.core.idempotency.begin(keyed_request).await;
    let will_run = matches!(decision, Ok(Ok(KeyDecision::Run)));
    if !will_run && let Some(credential) = owner.credential {
        // Count this request against the rate limit, although its handler will not run. Ignore the
        // result, because `check_rate_limit` has already checked the limit.
        let _ = app
            .core
            .cluster_usage
            .check_request_rate(credential, owner.tenant);
    }

    match decision {
        Ok(Ok(KeyDecision::Run)) => {}
        Ok(Ok(KeyDecision::Replay(StoredResponse {
            status: 201,
            body: None,
        }))) if may_run_again => {
            // The response was too large to store. Running the request again is safe, because the
            // handler finds the existing task by the key.
            request
                .extensions_mut()
                .insert(IdempotencyKeyHash(Some(keyed_request.key)));
            let mut response = run(request).await;
            response
                .headers_mut()
                .insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
            return response;
        }
        Ok(Ok(KeyDecision::Replay(stored_response))) => {
            return replay(stored_response).unwrap_or_else(error_response);
        }
        Ok(Err(refusal)) => return error_response(refusal),
        Err(error) => {
            tracing::error!(%error, "store");
            return error_response(ErrorCode::StoreUnavailable.into());
        }
    }

    request
        .extensions_mut()
        .insert(IdempotencyKeyHash(Some(keyed_request.key)));
    let uri = request.uri().clone();
    let (head, body) = run(request).await.into_parts();

    // The body is in memory; reading it cannot fail.
    let body = body
        .collect()
        .await
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    let should_store_body = head.extensions.get::<HoldsSecret>().is_none()
        && (matches!(policy, IdempotencyMode::StoredAtAnySize) || body.len() <= bytes_max);
    let stored_response = StoredResponse {
        status: head.status.as_u16(),
        body: should_store_body.then(|| body.to_vec()),
    };
    // Record which tasks and accounts the response mentions. If one of them is erased later, the
    // stored response body is replaced with `ERASED_BODY`.
    let referenced_records = ReferencedRecords::from_exchange(
        owner.account,
        uri.path(),
        head.status.is_success(),
        stored_response.body.as_deref().unwrap_or_default(),
    );

    if let Err(error) = app
        .core
        .idempotency
        .end(keyed_request, stored_response, referenced_records)
        .await
    {
        tracing::error!(%error, "cannot store the response to a request that has an idempotency key. If the \
            client repeats the request, it may be told that the outcome is unknown");
    }
    Response::from_parts(head, Body::from(body))
}

/// Rebuilds a stored response.
fn replay(stored_response: StoredResponse) -> Result<Response<Body>, Refusal> {
    let StoredResponse { status, body } = stored_response;
    let body = body.filter(|body| body != ERASED_BODY).ok_or_else(|| {
        Refusal::new(ErrorCode::AnswerNotKept).with_detail("answer_status", &status)
    })?;
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::OK);

    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/json; charset=utf-8"),
    );
    headers.insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
    Ok(response)
}

/// Returns the record to store for the request's idempotency key, and the key's owner. Returns
/// `None` if this module does not deduplicate the request.
async fn keyed_request_of(
    app: &App,
    request: &mut Request<Bytes>,
) -> Result<Option<(KeyedRequest, KeyOwner)>, Refusal> {
    let has_key_header = KEY_HEADERS
        .iter()
        .any(|name| request.headers().contains_key(*name));
    if !has_key_header
        || ![Method::POST, Method::PUT].contains(request.method())
        || skips_stored_responses(request)
    {
        return Ok(None);
    }

    let Some(owner) = identify_key_owner(app, request).await? else {
        return Ok(None);
    };
    check_rate_limit(app, request, &owner).await?;

    let Some(key) = request_key(
        request.headers(),
        app.config.limits.idempotency_key_bytes_max,
    )?
    else {
        return Ok(None);
    };

    let uri = request.uri();
    let method = request.method().as_str();
    let acting_agent = request
        .headers()
        .get("x-agent-id")
        .map(HeaderValue::as_bytes);
    let fingerprint = hash(&[
        request.body(),
        uri.query().unwrap_or_default().as_bytes(),
        acting_agent.unwrap_or_default(),
    ]);

    let key = hash(&[
        &owner.id,
        method.as_bytes(),
        uri.path().as_bytes(),
        key.as_bytes(),
    ]);

    Ok(Some((
        KeyedRequest {
            key,
            fingerprint,
            // Tells this run apart from other requests with the same key.
            attempt: app.core.environment.random(),
            is_repeatable: RouteOptions::from_extensions(request.extensions()).is_repeatable,
        },
        owner,
    )))
}

/// Returns whether responses are never stored for this route. Such a route either detects repeated
/// requests in its own handler, or ignores idempotency keys.
fn skips_stored_responses(request: &Request<Bytes>) -> bool {
    match RouteOptions::from_extensions(request.extensions()).idempotency {
        IdempotencyMode::None | IdempotencyMode::ByHandler => true,
        IdempotencyMode::StoredUnless(has_own_key)
        | IdempotencyMode::StoredOrRunAgain(has_own_key) => has_own_key(request.body()),
        IdempotencyMode::Stored | IdempotencyMode::StoredAtAnySize => false,
    }
}

/// The owner that an idempotency key is scoped to.
struct KeyOwner {
    id: Hash,
    /// The id of the agent or user.
    account: Option<[u8; 16]>,
    /// The credential to rate-limit; `None` for the operator, who is exempt.
    credential: Option<CredentialId>,
    tenant: Tenant,
}

/// Identifies the key's owner. Returns `None` if the request is not authenticated or may not write.
/// Nothing is stored then, and the endpoint decides whether to reject the request.
async fn identify_key_owner(
    app: &App,
    request: &Request<Bytes>,
) -> Result<Option<KeyOwner>, Refusal> {
    if let Some(caller) = request.extensions().get::<Arc<EndUserCaller>>() {
        let Principal {
            credential, tenant, ..
        } = caller.principal;
        return Ok(Some(KeyOwner {
            id: hash(&[b"end user", credential.as_bytes()]),
            account: None,
            credential: Some(credential),
            tenant,
        }));
    }

    let secret = presented_secret(request.headers());
    let client_ip = request
        .extensions()
        .get::<RequestOrigin>()
        .ok_or(ErrorCode::Internal)?
        .address;
    if let Some(operator) = app.auth.find_operator(secret.as_ref(), client_ip).await? {
        operator.require(Scope::Write)?;

        // The staff share their keys, so that a request that one person repeats for another still
        // runs only once.
        return Ok(Some(KeyOwner {
            id: hash(&[b"operator"]),
            account: None,
            credential: None,
            tenant: Tenant::OPERATOR,
        }));
    }

    let Some(credential) = app.auth.find_credential(secret.as_ref(), client_ip).await? else {
        return Ok(None);
    };
    if !credential.scopes.allows(Scope::Write) {
        return Ok(None);
    }

    let tenant = app.auth.cached_tenant(secret.as_ref(), client_ip);
    let (kind, account): (&[u8], _) = match credential.owner {
        CredentialOwner::Agent(agent) => (b"agent", *agent.as_bytes()),
        CredentialOwner::User(user) => (b"user", *user.as_bytes()),
    };
    Ok(Some(KeyOwner {
        id: hash(&[kind, &account]),
        account: Some(account),
        credential: Some(credential.id),
        tenant,
    }))
}

/// Fails if the credential has reached its rate limit, unless the request is the first ending of a
/// task. The limit also applies to repeated requests.
///
/// The handler checks the rate limit too, so it may seem enough to pass the request on without
/// storing its key, and let the handler reject it. But the credential might be back under its limit
/// by the time the handler checks. The request would then run without a stored key, and a retry
/// would run it a second time.
async fn check_rate_limit(
    app: &App,
    request: &mut Request<Bytes>,
    owner: &KeyOwner,
) -> Result<(), Refusal> {
    let Some(credential) = &owner.credential else {
        return Ok(());
    };
    let now_ms = app.core.environment.monotonic_ms();
    if app
        .core
        .cluster_usage
        .requests
        .remaining(credential, now_ms)
        > 0
    {
        return Ok(());
    }

    let extensions = request.extensions();
    if RouteOptions::from_extensions(extensions).ending.is_some() {
        let principal = Box::pin(principal_of(app, request)).await?;
        if is_first_ending(app, &principal, request.uri(), extensions).await {
            request.extensions_mut().insert(ExemptEnding);
            return Ok(());
        }
    }

    let limit = owner.tenant.request_rate(&app.config.limits);
    Err(limit.exceeded(LIMITED_RETRY_MS))
}

async fn principal_of(app: &App, request: &Request<Bytes>) -> Result<Principal, Refusal> {
    let extensions = request.extensions();
    if let Some(caller) = extensions.get::<Arc<EndUserCaller>>() {
        return Ok(caller.principal.clone());
    }

    let origin = extensions
        .get::<RequestOrigin>()
        .ok_or(ErrorCode::Internal)?;
    let secret = presented_secret(request.headers());
    let requested_agent = requested_agent_header(request.headers());
    app.auth
        .authenticate_principal(secret.as_ref(), requested_agent, origin.address)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(path: &str, body: &'static str) -> Request<Bytes> {
        Request::post("/")
            .extension(crate::rest::tests::needs(path))
            .body(Bytes::from_static(body.as_bytes()))
            .unwrap()
    }

    #[test]
    fn endpoints_with_keys_of_their_own_keep_them() {
        for (path, body, own) in [
            ("/api/v1/tasks/{id}/chunk", "{}", true),
            ("/api/v1/tasks/{id}/chunks", "{}", true),
            ("/api/v1/tasks", "{}", false),
            (
                "/api/v1/messages",
                r#"{"delivery_guarantee":"exactly_once"}"#,
                true,
            ),
            (
                "/api/v1/messages",
                r#"{"delivery_guarantee":"at_least_once"}"#,
                false,
            ),
            ("/api/v1/messages", r#"{"dedup_key":"k"}"#, false),
            ("/api/v1/messages", "no JSON", false),
            ("/mcp", "{}", true),
        ] {
            assert_eq!(
                skips_stored_responses(&request(path, body)),
                own,
                "{path} {body}"
            );
        }
    }

    #[test]
    fn an_answer_is_replayed_if_it_was_kept() {
        let kept = |body: Option<&str>| {
            replay(StoredResponse {
                status: 201,
                body: body.map(|body| body.as_bytes().to_vec()),
            })
        };
        assert_eq!(kept(None).unwrap_err().code, ErrorCode::AnswerNotKept);

        let again = kept(Some("{}")).unwrap();
        assert_eq!(
            (
                again.status().as_u16(),
                again.headers()[REPLAYED_HEADER].as_bytes()
            ),
            (201, "true".as_bytes())
        );
    }
}
