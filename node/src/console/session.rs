//! The console's session cookie, and the checks that protect it from other sites.
//!
//! The cookie holds a token, or a person whom the identity provider has confirmed. It is encrypted
//! with a key that all nodes share, so the session works behind any load balancer. The cookie cannot
//! be used to call the API.
//!
//! Each session has a random id. Signing out stores that id as revoked, which ends every copy of the
//! cookie, and the link that the session came from.

use std::net::IpAddr;

use http::header::{HOST, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, Uri};
use muster_protocol::agents::account::{Principal, Scope, Secret};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::cookies::{self, CookieKey};
use crate::app::App;
use crate::auth::oidc::ConfirmedPerson;
use crate::auth::operators::OperatorIdentity;
use crate::http::upgrade::header;
use crate::rest::admin::administrator::Administrator;

const COOKIE_NAME: &str = "muster_console";
const LINK_QUERY: &str = "session=";
const LIFETIME_S: i64 = 12 * 3_600;
/// How far the clock of the node that confirmed a person may be ahead of this node's.
const CLOCK_SKEW_MS: i64 = 60_000;
/// Changing this value would end every session that was opened with a token.
const TOKEN_PURPOSE: &str = "token session";

pub enum ConsoleSession {
    Token(TokenSession),
    Provider(ProviderSession),
}

impl ConsoleSession {
    pub fn new(app: &App, token: Secret) -> Self {
        Self::Token(TokenSession {
            id: new_session_id(app),
            token,
            expires_at: app.core.environment.now().plus_ms(LIFETIME_S * 1_000),
        })
    }

    pub fn from_cookie(app: &App, headers: &HeaderMap) -> Option<Self> {
        match TokenSession::unseal(app, cookies::find(headers, COOKIE_NAME)?) {
            Some(session) => Some(Self::Token(session)),
            None => ProviderSession::from_cookie(app, headers).map(Self::Provider),
        }
    }

    /// Reads the session from a sign-in link that `muster dev` printed.
    pub fn from_link(app: &App, request: &Parts) -> Option<Self> {
        // Reject the link if the browser got here from a web page. Otherwise another site could use
        // such a link to sign its visitors in as someone else.
        let is_from_web_page = request
            .headers
            .get("sec-fetch-site")
            .is_some_and(|site| site != "none");
        if is_from_web_page {
            return None;
        }

        let sealed = request.uri.query()?.strip_prefix(LINK_QUERY)?;
        TokenSession::unseal(app, sealed.as_bytes()).map(Self::Token)
    }

    pub fn link_query(&self, app: &App) -> String {
        format!("{LINK_QUERY}{}", self.seal(app).unwrap_or_default())
    }

    fn seal(&self, app: &App) -> Option<String> {
        match self {
            Self::Token(session) => session.seal(app),
            Self::Provider(session) => session.seal(app),
        }
    }

    /// The `Set-Cookie` value for a sign-in request with these headers.
    pub fn cookie(&self, app: &App, headers: &HeaderMap) -> Option<String> {
        // `Origin` shows that the browser uses HTTPS even if a load balancer terminates TLS.
        self.cookie_for_url(app, header(headers, &ORIGIN).unwrap_or_default())
    }

    /// The `Set-Cookie` value for a browser that reaches the console at this URL.
    pub fn cookie_for_url(&self, app: &App, browser_url: &str) -> Option<String> {
        let value = self.seal(app)?;
        let attributes = cookies::attributes(browser_url);
        Some(format!(
            "{COOKIE_NAME}={value}; Path=/console; Max-Age={LIFETIME_S}; {attributes}"
        ))
    }

    pub const fn id(&self) -> CredentialId {
        match self {
            Self::Token(session) => session.id,
            Self::Provider(session) => session.id,
        }
    }

    /// Whether the session grants nothing until the identity provider confirms the person again.
    pub fn needs_renewal(&self, app: &App) -> bool {
        matches!(self, Self::Provider(session) if session.needs_renewal(app))
    }

    pub async fn authenticate(
        &self,
        app: &App,
        client_ip: IpAddr,
        scope: Scope,
    ) -> Result<Administrator, Refusal> {
        let administrator = match self {
            Self::Token(session) => {
                Administrator::authenticate(app, Some(&session.token), client_ip, scope).await?
            }
            Self::Provider(session) if session.needs_renewal(app) => {
                return Err(ErrorCode::Unauthenticated.into());
            }
            Self::Provider(session) => {
                let administrator = session.administrator(app, client_ip);
                administrator.caller().principal.require(scope)?;
                administrator
            }
        };

        // This comes after the administrator has noted the node's count of revocations, so that
        // signing out during the lookup closes new connections.
        if app.core.accounts.is_signed_out(self.id()).await? {
            return Err(ErrorCode::Unauthenticated.into());
        }
        Ok(administrator)
    }

    /// Returns a principal (the signed-in identity) whose connections close when this session expires,
    /// or when the person signs out.
    pub fn bind(&self, principal: Principal) -> Principal {
        let ends_at = match self {
            Self::Token(session) => session.expires_at,
            Self::Provider(session) => session.ends_at,
        };
        let expires_at = principal.expires_at.into_iter().chain([ends_at]).min();
        Principal {
            expires_at,
            revocation_id: Some(self.id()),
            ..principal
        }
    }
}

fn new_session_id(app: &App) -> CredentialId {
    CredentialId::from_bytes(app.core.environment.random())
}

/// The session of somebody who signed in with a token. Revoking the token ends the session.
pub struct TokenSession {
    id: CredentialId,
    token: Secret,
    expires_at: Timestamp,
}

impl TokenSession {
    fn seal(&self, app: &App) -> Option<String> {
        let content = [
            self.id.as_bytes().as_slice(),
            &self.expires_at.unix_ms().to_be_bytes(),
            self.token.reveal().as_bytes(),
        ]
        .concat();
        CookieKey::for_tokens(app)?.seal(app, TOKEN_PURPOSE, content)
    }

    fn unseal(app: &App, text: &[u8]) -> Option<Self> {
        let content = CookieKey::for_tokens(app)?.unseal(TOKEN_PURPOSE, text)?;
        let (id, rest) = content.split_first_chunk()?;
        let (expiry, token) = rest.split_first_chunk()?;
        let session = Self {
            id: CredentialId::from_bytes(*id),
            token: Secret::parse(std::str::from_utf8(token).ok()?)?,
            expires_at: Timestamp::from_unix_ms(i64::from_be_bytes(*expiry)),
        };
        (app.core.environment.now() < session.expires_at).then_some(session)
    }
}

/// The session of a person who signed in at the identity provider. It holds none of the provider's
/// tokens, so a stolen copy cannot be renewed.
#[derive(Serialize, Deserialize)]
pub struct ProviderSession {
    /// A renewal keeps the id, so that signing out also ends the copies from before the renewal.
    pub id: CredentialId,
    pub person: ConfirmedPerson,
    confirmed_at: Timestamp,
    /// From this time on, the session is not renewed.
    pub ends_at: Timestamp,
}

impl ProviderSession {
    pub fn new(app: &App, person: ConfirmedPerson, confirmed_at: Timestamp) -> Self {
        Self {
            id: new_session_id(app),
            person,
            confirmed_at,
            ends_at: confirmed_at.plus_ms(LIFETIME_S * 1_000),
        }
    }

    /// Also returns a session that needs renewal.
    pub fn from_cookie(app: &App, headers: &HeaderMap) -> Option<Self> {
        let sealed = cookies::find(headers, COOKIE_NAME)?;
        let content = CookieKey::for_provider(app)?.unseal(&Self::purpose(app)?, sealed)?;
        let session: Self = serde_json::from_slice(&content).ok()?;

        // A confirmation from the future would be valid for longer than `oidc.recheck_ms`.
        let now = app.core.environment.now();
        if session.confirmed_at > now.plus_ms(CLOCK_SKEW_MS) {
            tracing::warn!(
                "rejected a console session that was confirmed in the future; compare the nodes' clocks"
            );
            return None;
        }
        (now < session.ends_at).then_some(session)
    }

    fn seal(&self, app: &App) -> Option<String> {
        let content = serde_json::to_vec(self).ok()?;
        CookieKey::for_provider(app)?.seal(app, &Self::purpose(app)?, content)
    }

    /// Names the provider, so that replacing or removing the provider ends its sessions.
    fn purpose(app: &App) -> Option<String> {
        let client = app.oidc.as_ref()?;
        let purpose = format!("session at {} for {}", client.issuer(), client.client_id());
        Some(purpose)
    }

    fn confirmed_until(&self, app: &App) -> Timestamp {
        self.confirmed_at.plus_ms(app.config.oidc.recheck_ms)
    }

    pub fn needs_renewal(&self, app: &App) -> bool {
        self.confirmed_until(app) <= app.core.environment.now()
    }

    /// The result expires with the provider's confirmation, which closes its sockets and streams.
    pub fn administrator(&self, app: &App, client_ip: IpAddr) -> Administrator {
        // Connections are counted for each credential, so each person gets an id of their own.
        let subject = self.person.subject.as_bytes();
        let credential = CredentialId::from_bytes(derive_id(&[b"staff subject", subject]));

        let identity = OperatorIdentity::staff(
            self.person.member.clone(),
            credential,
            self.confirmed_until(app),
            app.core.connections.revocation_count(),
        );
        Administrator::for_operator(&identity, client_ip)
    }
}

pub fn removal_cookie() -> String {
    format!("{COOKIE_NAME}=; Path=/console; Max-Age=0")
}

/// Returns the page to go back to. It is always a console page, which prevents open redirects.
pub fn return_path(requested: Option<&str>) -> &str {
    let is_console_path = |back: &&str| {
        let path = back.split('?').next().unwrap_or_default();
        path.starts_with("/console/")
            && path
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"/-".contains(&byte))
            && back.bytes().all(|byte| byte.is_ascii_graphic())
    };
    requested.filter(is_console_path).unwrap_or("/console")
}

/// Accepts a request only if it comes from one of the console's own pages. The setting
/// `http.origins` has no effect on this check.
///
/// Users' hosted agents can serve pages from the same host as the console. A request from such a
/// page still fails the check, because the page is sandboxed and the browser therefore sends
/// `Origin: null`.
pub fn check_origin(headers: &HeaderMap, uri: &Uri) -> Result<(), Refusal> {
    let host = header(headers, &HOST).or_else(|| uri.authority().map(http::uri::Authority::as_str));
    let origin = header(headers, &ORIGIN).and_then(|origin| origin.split_once("://"));

    // If the browser sends `Sec-Fetch-Site`, check that header too. Unlike the comparison of hosts
    // below, it distinguishes HTTP from HTTPS.
    let is_cross_origin = headers
        .get("sec-fetch-site")
        .is_some_and(|site| site != "same-origin");
    if !is_cross_origin
        && origin
            .zip(host)
            .is_some_and(|((_, origin), host)| origin.eq_ignore_ascii_case(host))
    {
        return Ok(());
    }

    let message = "The Origin header of the request does not match the address of the console. If you use a proxy, configure it to forward the Host header unchanged.";
    Err(Refusal::with_message(ErrorCode::Forbidden, message))
}
