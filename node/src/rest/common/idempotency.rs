//! `Idempotency-Key`: a POST or PUT repeated under the same key within 24 hours runs once and gets
//! the original answer.
//!
//! A key is scoped to method, path and owner (agent, user, end user or operator), so it outlives a
//! credential. Body, query and acting agent must match. The record holds only hashes of key and
//! request, and answers that contain secrets are not kept. Unauthenticated requests have no keys:
//! nothing is stored for a stranger, and a DID registers only once anyway.
//!
//! The key is recorded before the request and the answer after it, in separate transactions;
//! sharing the request's would mean passing the key through every store method. If a node dies in
//! between, the key is free after a minute and the effect may repeat. What must never repeat has
//! its own key in the same transaction: chunks, exactly-once messages, nonces and seqs, and tasks,
//! hirings, negotiations, teams and payment channels by the request's [`Key`].

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use muster_actors::ports::store::KeyedRequest;
use muster_protocol::agents::account::{Owner, Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::{ERASED_BODY, Hash, KeptAnswer, KeyDecision, hash};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::subjects::Subjects;
use muster_protocol::limits::Tenant;

use super::extract::Key;
use super::request_key::{NAMES, adopt, request_key};
use crate::app::App;
use crate::auth::end_users::EndUserCaller;
use crate::http::answer::Answer;
use crate::http::credentials::presented_secret;
use crate::http::needs::{Idempotency, Needs};
use crate::http::peer::Origin;
use crate::http::revealed::HoldsSecret;

/// Retry delay for a rate-limited caller.
const LIMITED_RETRY_MS: u64 = 1_000;
/// Marks a replayed response.
const REPLAYED_HEADER: &str = "idempotency-replayed";

/// Runs a request, deduplicated by its key if it has one. `run` must return a fully buffered
/// response.
pub async fn once<F: Future<Output = Response<Body>>>(
    app: &App,
    mut request: Request<Bytes>,
    request_id: &str,
    run: impl FnOnce(Request<Bytes>) -> F,
) -> Response<Body> {
    let rule = Needs::of(request.extensions()).idempotency;
    if [Method::POST, Method::PUT].contains(request.method()) && !matches!(rule, Idempotency::None)
    {
        adopt(&mut request);
    }

    let refused = |refusal| Answer::refused(refusal).render(request_id, app.core.environment.now());
    let (keyed, owner) = match keyed(app, &request).await {
        Ok(None) => return run(request).await,
        Ok(Some(keyed)) => keyed,
        Err(refusal) => return refused(refusal),
    };

    let bytes_max = app.config.limits.idempotency_answer_bytes_max;
    let may_run_again =
        matches!(rule, Idempotency::StoredOrRunAgain(_)) && request.body().len() > bytes_max / 2;
    let begun = app.core.idempotency.begin(keyed).await;
    if let (false, Some(credential)) = (matches!(begun, Ok(Ok(KeyDecision::Run))), owner.credential)
    {
        // A request that is not run still counts against the rate limit, which was checked earlier.
        let _left = app
            .core
            .cluster_usage
            .take_request(credential, owner.tenant);
    }

    match begun {
        Ok(Ok(KeyDecision::Run)) => {}
        Ok(Ok(KeyDecision::Replay(KeptAnswer {
            status: 201,
            body: None,
        }))) if may_run_again => {
            request.extensions_mut().insert(Key(Some(keyed.key)));
            let mut response = run(request).await;
            response
                .headers_mut()
                .insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
            return response;
        }
        Ok(Ok(KeyDecision::Replay(answer))) => return replay(answer).unwrap_or_else(refused),
        Ok(Err(refusal)) => return refused(refusal),
        Err(error) => {
            tracing::error!(%error, "store");
            return refused(ErrorCode::StoreUnavailable.into());
        }
    }

    request.extensions_mut().insert(Key(Some(keyed.key)));
    let uri = request.uri().clone();
    let (head, body) = run(request).await.into_parts();

    // The body is in memory; reading it cannot fail.
    let body = body
        .collect()
        .await
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    let is_kept = head.extensions.get::<HoldsSecret>().is_none()
        && (matches!(rule, Idempotency::StoredAtAnySize) || body.len() <= bytes_max);
    let kept = KeptAnswer {
        status: head.status.as_u16(),
        body: is_kept.then(|| body.to_vec()),
    };
    let subjects = Subjects::of(
        owner.account,
        uri.path(),
        head.status.is_success(),
        kept.body.as_deref().unwrap_or_default(),
    );

    if let Err(error) = app.core.idempotency.end(keyed, kept, subjects).await {
        tracing::error!(%error, "cannot store the response to a request that has an idempotency key. If the \
            client repeats the request, the request may run twice");
    }
    Response::from_parts(head, Body::from(body))
}

/// Rebuilds a stored response.
fn replay(answer: KeptAnswer) -> Result<Response<Body>, Refusal> {
    let KeptAnswer { status, body } = answer;
    let body = body
        .filter(|body| body != ERASED_BODY)
        .ok_or_else(|| Refusal::new(ErrorCode::AnswerNotKept).with("answer_status", &status))?;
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

/// The request's idempotency record and owner; `None` if it is not deduplicated here.
async fn keyed(
    app: &App,
    request: &Request<Bytes>,
) -> Result<Option<(KeyedRequest, KeyOwner)>, Refusal> {
    let names_key = NAMES
        .iter()
        .any(|name| request.headers().contains_key(*name));
    if !names_key
        || ![Method::POST, Method::PUT].contains(request.method())
        || has_its_own_keys(request)
    {
        return Ok(None);
    }

    let Some(owner) = owner(app, request).await? else {
        return Ok(None);
    };

    let Some(key) = request_key(
        request.headers(),
        app.config.limits.idempotency_key_bytes_max,
    )?
    else {
        return Ok(None);
    };

    let uri = request.uri();
    let method = request.method().as_str();
    let acting = request
        .headers()
        .get("x-agent-id")
        .map(HeaderValue::as_bytes);
    let fingerprint = hash(&[
        request.body(),
        uri.query().unwrap_or_default().as_bytes(),
        acting.unwrap_or_default(),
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
            attempt: app.core.environment.random(),
        },
        owner,
    )))
}

/// Whether the endpoint deduplicates by itself, or not at all.
fn has_its_own_keys(request: &Request<Bytes>) -> bool {
    match Needs::of(request.extensions()).idempotency {
        Idempotency::None | Idempotency::ByHandler => true,
        Idempotency::StoredUnless(has_own_key) | Idempotency::StoredOrRunAgain(has_own_key) => {
            has_own_key(request.body())
        }
        Idempotency::Stored | Idempotency::StoredAtAnySize => false,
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

/// The key's owner. `None` if unauthenticated: nothing is stored, and the endpoint does its own
/// rejecting.
async fn owner(app: &App, request: &Request<Bytes>) -> Result<Option<KeyOwner>, Refusal> {
    if let Some(caller) = request.extensions().get::<Arc<EndUserCaller>>() {
        let Principal {
            credential, tenant, ..
        } = caller.principal;
        return within_rate(
            app,
            hash(&[b"end user", credential.as_bytes()]),
            credential,
            tenant,
        )
        .map(Some);
    }

    let secret = presented_secret(request.headers());
    let from = request
        .extensions()
        .get::<Origin>()
        .ok_or(ErrorCode::Internal)?
        .address;
    if app.auth.is_operator(secret.as_ref(), from) {
        return Ok(Some(KeyOwner {
            id: hash(&[b"operator"]),
            account: None,
            credential: None,
            tenant: Tenant::OPERATOR,
        }));
    }

    let Some(credential) = app.auth.known(secret.as_ref(), from).await? else {
        return Ok(None);
    };
    if !credential.scopes.allows(Scope::Write) {
        return Ok(None);
    }

    let tenant = app.auth.tenant(secret.as_ref(), from);
    let (kind, account): (&[u8], _) = match credential.owner {
        Owner::Agent(agent) => (b"agent", *agent.as_bytes()),
        Owner::User(user) => (b"user", *user.as_bytes()),
    };
    let owner = within_rate(app, hash(&[kind, &account]), credential.id, tenant)?;
    Ok(Some(KeyOwner {
        account: Some(account),
        ..owner
    }))
}

/// Replays are rate-limited too. If a request were passed on without its key, it might be admitted
/// and run twice.
fn within_rate(
    app: &App,
    id: Hash,
    credential: CredentialId,
    tenant: Tenant,
) -> Result<KeyOwner, Refusal> {
    if app
        .core
        .cluster_usage
        .requests
        .remaining(&credential, app.core.environment.monotonic_ms())
        == 0
    {
        return Err(tenant
            .requests(&app.config.limits)
            .exceeded(LIMITED_RETRY_MS));
    }

    Ok(KeyOwner {
        id,
        account: None,
        credential: Some(credential),
        tenant,
    })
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
            assert_eq!(has_its_own_keys(&request(path, body)), own, "{path} {body}");
        }
    }

    #[test]
    fn an_answer_is_replayed_if_it_was_kept() {
        let kept = |body: Option<&str>| {
            replay(KeptAnswer {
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
