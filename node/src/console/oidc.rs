//! Signs staff in to the console through their identity provider.
//!
//! [`start`] sends the browser to the provider, which sends it back to [`callback`]. In between,
//! the attempt is kept in an encrypted cookie, so the two requests may reach different nodes.
//!
//! The provider's confirmation is valid for `oidc.recheck_ms`. The browser then makes the same trip
//! again with `prompt=none`, which shows no page of the provider. Refresh tokens are not used: not
//! every provider issues them, and nodes would have to take turns with one that rotates.

use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use http::StatusCode;
use http::header::{CACHE_CONTROL, SET_COOKIE};
use http::request::Parts;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::text::hex;
use muster_protocol::base::time::Timestamp;
use muster_protocol::wire::phoenix::params::ConnectionParams;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cookies::{self, CookieKey};
use super::render_page;
use super::session::{self, ConsoleSession, ProviderSession};
use crate::app::App;
use crate::auth::oidc::{AttemptSecrets, OidcClient, SignInError, encode_query};
use crate::http::connection_info::RequestOrigin;
use crate::http::public_address::PublicAddress;
use crate::rest::common::extract::State;

pub const START_PATH: &str = "/console/oidc/start";
pub const CALLBACK_PATH: &str = "/console/oidc/callback";
/// The name of an attempt's cookie ends with the attempt's state, because several tabs may sign in
/// at once.
const ATTEMPT_COOKIE_PREFIX: &str = "muster_sign_in_";
const ATTEMPT_PURPOSE: &str = "sign-in attempt";
/// How long a person has to sign in at the provider.
const ATTEMPT_LIFETIME_S: i64 = 600;
/// A cookie holds 4 KB, so a longer address is not remembered.
const RETURN_PATH_BYTES_MAX: usize = 1_024;
const PROVIDER_ERROR_CHARS_MAX: usize = 300;

#[derive(Serialize, Deserialize)]
struct SignInAttempt {
    secrets: AttemptSecrets,
    started_at: Timestamp,
    /// Whether the attempt renews a session without the person's involvement.
    is_renewal: bool,
    return_path: String,
}

impl SignInAttempt {
    fn cookie(&self, app: &App, public_url: &str) -> Option<String> {
        let content = serde_json::to_vec(self).ok()?;
        let value = CookieKey::for_provider(app)?.seal(app, ATTEMPT_PURPOSE, content)?;
        Some(format!(
            "{ATTEMPT_COOKIE_PREFIX}{}={value}; Path={CALLBACK_PATH}; Max-Age={ATTEMPT_LIFETIME_S}; {}",
            self.secrets.state,
            cookies::attributes(public_url)
        ))
    }

    fn removal_cookie(&self) -> String {
        let state = &self.secrets.state;
        format!("{ATTEMPT_COOKIE_PREFIX}{state}=; Path={CALLBACK_PATH}; Max-Age=0")
    }

    /// Returns the attempt with this state, if this browser has started it recently.
    fn from_cookie(app: &App, head: &Parts, state: &str) -> Option<Self> {
        let sealed = cookies::find(&head.headers, &format!("{ATTEMPT_COOKIE_PREFIX}{state}"))?;
        let content = CookieKey::for_provider(app)?.unseal(ATTEMPT_PURPOSE, sealed)?;
        let attempt: Self = serde_json::from_slice(&content).ok()?;

        let age_ms = app.core.environment.now().ms_since(attempt.started_at);
        let is_valid = attempt.secrets.state == state && age_ms < ATTEMPT_LIFETIME_S * 1_000;
        is_valid.then_some(attempt)
    }
}

/// The URL of the link that signs a person in, and then shows the page at `return_path`.
pub fn sign_in_url(return_path: &str) -> String {
    format!("{START_PATH}?{}", encode_query(&[("back", return_path)]))
}

/// The page that renews a session. It is not a redirect, because the content security policy stops
/// a redirect to another site after a form, and because the console's script looks for the status.
pub fn renewal_page(app: &App, return_path: &str) -> Response {
    let page = json!({
        "view": "renewal",
        "title": "Confirming your access",
        "renewal_url": format!("{}&renew=true", sign_in_url(return_path)),
    });
    render_page(app, StatusCode::UNAUTHORIZED, None, page)
}

/// The response to a form that arrived after the provider's confirmation had expired. It waits for
/// a click, so that the person notices that the form had no effect.
pub fn unsent_form_page(app: &App, return_path: &str) -> Response {
    let problem = json!({
        "code": ErrorCode::Unauthenticated.rest_code(),
        "message": "Nothing was changed, because your access must be confirmed again. Go back, and repeat the action.",
    });
    let page = json!({
        "view": "problem",
        "is_form_unsent": true,
        "title": "The request failed",
        "problem": problem,
        "back": return_path,
    });
    render_page(app, StatusCode::UNAUTHORIZED, None, page)
}

pub async fn start(app: State, PublicAddress(public_url): PublicAddress, head: Parts) -> Response {
    let Some(client) = &app.oidc else {
        return Redirect::to("/console").into_response();
    };

    let query = parse_query(&head);
    let mut return_path = session::return_path(query.text("back"));
    if return_path.len() > RETURN_PATH_BYTES_MAX {
        return_path = "/console";
    }

    let is_renewal = query.text("renew").is_some();
    let mut renewed_person = None;
    if is_renewal {
        // Only a click signs a person in again after they have signed out.
        let Some(session) = ProviderSession::from_cookie(&app, &head.headers) else {
            return Redirect::to(return_path).into_response();
        };
        renewed_person = Some(session.person);
    }

    let environment = &app.core.environment;
    let attempt = SignInAttempt {
        secrets: AttemptSecrets {
            state: hex(&environment.random::<16>()),
            nonce: hex(&environment.random::<16>()),
            code_verifier: hex(&environment.random::<32>()),
        },
        started_at: environment.now(),
        is_renewal,
        return_path: return_path.to_owned(),
    };

    let redirect_uri = format!("{public_url}{CALLBACK_PATH}");
    let url = client.authorization_url(
        &attempt.secrets,
        &redirect_uri,
        renewed_person.as_ref(),
        attempt.started_at,
    );
    let url = match Box::pin(url).await {
        Ok(url) => url,
        Err(error) => return rejection_page(&app, &head, &error, return_path),
    };

    let cookie = attempt.cookie(&app, &public_url);
    with_cookies(cookie.into_iter().collect(), Redirect::to(&url))
}

pub async fn callback(
    app: State,
    origin: RequestOrigin,
    PublicAddress(public_url): PublicAddress,
    head: Parts,
) -> Response {
    let Some(client) = &app.oidc else {
        return Redirect::to("/console").into_response();
    };

    let query = parse_query(&head);
    let state = query.text("state").unwrap_or_default();
    let Some(attempt) = SignInAttempt::from_cookie(&app, &head, state) else {
        // The browser's session is left alone, because any site can link to this address.
        let error = SignInError::Unconfirmed(format!(
            "This browser did not start this sign-in (`state`), or it took too long. Start again at {public_url}/console."
        ));
        return rejection_page(&app, &head, &error, "/console");
    };

    // Anybody can start an attempt, and each one that gets further sends a request to the provider.
    if !app.may_connect(origin.address) {
        let error = SignInError::Unconfirmed(
            "There were too many requests from your address. Try again shortly.".into(),
        );
        return rejection_page(&app, &head, &error, &attempt.return_path);
    }

    let session = finish_attempt(&app, client, &attempt, &head, &query, &public_url);
    let mut cookies = vec![attempt.removal_cookie()];
    match Box::pin(session).await {
        Ok(session) => {
            if !attempt.is_renewal {
                let administrator = session.administrator(&app, origin.address);
                administrator.audit("sign in", &session.person.subject);
            }
            cookies.extend(ConsoleSession::Provider(session).cookie_for_url(&app, &public_url));
            with_cookies(cookies, Redirect::to(&attempt.return_path))
        }
        Err(error) => {
            let (SignInError::ProviderFailed(problem)
            | SignInError::Unconfirmed(problem)
            | SignInError::NoRole(problem)) = &error;
            let problem = problem.as_str();
            tracing::warn!(address = %origin.address, problem, "rejected a sign-in to the console");

            // An outage keeps the expired session, so that the page's link can renew it later.
            let is_final = !matches!(error, SignInError::ProviderFailed(_));
            if is_final && ProviderSession::from_cookie(&app, &head.headers).is_some() {
                cookies.push(session::removal_cookie());
            }
            with_cookies(
                cookies,
                rejection_page(&app, &head, &error, &attempt.return_path),
            )
        }
    }
}

async fn finish_attempt(
    app: &App,
    client: &OidcClient,
    attempt: &SignInAttempt,
    head: &Parts,
    query: &ConnectionParams,
    public_url: &str,
) -> Result<ProviderSession, SignInError> {
    let code = authorization_code(query, client.issuer())?;
    let redirect_uri = format!("{public_url}{CALLBACK_PATH}");
    let now = app.core.environment.now();
    let person = client
        .confirm(code, &attempt.secrets, &redirect_uri, now)
        .await?;

    // The confirmation counts from the attempt's start. Otherwise a person could get a code before
    // being removed from a group, and extend their access by redeeming it late.
    let mut session = ProviderSession::new(app, person, attempt.started_at);
    if !attempt.is_renewal {
        return Ok(session);
    }

    let unconfirmed = |message: &str| Err(SignInError::Unconfirmed(message.to_owned()));
    let Some(previous) = ProviderSession::from_cookie(app, &head.headers) else {
        return unconfirmed("Your session has ended.");
    };
    match app.core.accounts.is_signed_out(previous.id).await {
        Ok(false) => {}
        Ok(true) => return unconfirmed("Your session has ended."),
        Err(_) => {
            return Err(SignInError::ProviderFailed(
                "Your session cannot be renewed now, because the store is unavailable.".into(),
            ));
        }
    }
    if previous.person.subject != session.person.subject {
        return unconfirmed("Another person is now signed in at the identity provider.");
    }
    // Accepting an outdated confirmation would start the next renewal at once, without end.
    if session.needs_renewal(app) {
        return unconfirmed("The identity provider took too long to confirm your access.");
    }

    session.id = previous.id;
    session.ends_at = previous.ends_at;
    Ok(session)
}

/// Reads the provider's response from the callback's query.
fn authorization_code<'a>(
    query: &'a ConnectionParams,
    issuer: &str,
) -> Result<&'a str, SignInError> {
    if query.text("iss").is_some_and(|named| named != issuer) {
        return Err(SignInError::Unconfirmed(
            "The response's issuer (`iss`) does not match `oidc.issuer`.".into(),
        ));
    }

    let error = match (query.text("error"), query.text("code")) {
        (None, Some(code)) => return Ok(code),
        (error, _) => error.unwrap_or("no code"),
    };
    let reason = match query.text("error_description") {
        Some(description) => format!("{error}: {description}"),
        None => error.to_owned(),
    };
    let reason: String = reason.chars().take(PROVIDER_ERROR_CHARS_MAX).collect();
    Err(SignInError::Unconfirmed(format!(
        "The identity provider did not confirm your access ({reason})."
    )))
}

fn parse_query(head: &Parts) -> ConnectionParams {
    ConnectionParams::parse(head.uri.query().unwrap_or_default()).unwrap_or_default()
}

fn with_cookies(cookies: Vec<String>, response: impl IntoResponse) -> Response {
    let cookies = AppendHeaders(cookies.into_iter().map(|cookie| (SET_COOKIE, cookie)));
    (cookies, [(CACHE_CONTROL, "no-store")], response).into_response()
}

/// Shows the reason above the sign-in form, where a token still works.
fn rejection_page(app: &App, head: &Parts, error: &SignInError, return_path: &str) -> Response {
    let (status, code, message) = match error {
        SignInError::NoRole(message) => (StatusCode::FORBIDDEN, ErrorCode::Forbidden, message),
        SignInError::ProviderFailed(message) | SignInError::Unconfirmed(message) => (
            StatusCode::UNAUTHORIZED,
            ErrorCode::Unauthenticated,
            message,
        ),
    };

    // Reloading the callback cannot work, because its attempt is used up. The page that the person
    // came from starts a new renewal.
    let can_renew = matches!(error, SignInError::ProviderFailed(_))
        && ProviderSession::from_cookie(app, &head.headers).is_some();
    let page = json!({
        "view": "sign-in",
        "can_renew": can_renew,
        "title": "Sign in",
        "problem": { "code": code.rest_code(), "message": message },
        "back": return_path,
    });
    render_page(app, status, None, page)
}
