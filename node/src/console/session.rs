//! The console's session cookie, and the origin check that protects it from cross-site requests.
//!
//! The cookie holds the token and an expiry time. It is encrypted with a key that all nodes share,
//! so the session works behind any load balancer. Revoking the token ends the session. The cookie
//! cannot be used to call the API.

use std::net::IpAddr;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{COOKIE, HOST, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, Uri};
use muster_protocol::agents::account::{Principal, Scope, Secret};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::time::Timestamp;

use crate::app::App;
use crate::http::upgrade::header;
use crate::rest::admin::administrator::Administrator;

/// Hosted agents can neither read nor set cookies whose name begins with `muster_`.
const COOKIE_NAME: &str = "muster_console";
const LINK_QUERY: &str = "session=";
const LIFETIME_S: i64 = 12 * 3_600;

pub struct ConsoleSession {
    token: Secret,
    expires_at: Timestamp,
}

impl ConsoleSession {
    pub fn new(app: &App, token: Secret) -> Self {
        Self {
            token,
            expires_at: app.core.environment.now().plus_ms(LIFETIME_S * 1_000),
        }
    }

    pub fn from_cookie(app: &App, headers: &HeaderMap) -> Option<Self> {
        // The cookies are read as bytes, because another application on this host may have set a
        // cookie that is not ASCII.
        let cookies = headers
            .get_all(COOKIE)
            .iter()
            .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let mut values = cookies.filter_map(|cookie| {
            cookie
                .trim_ascii()
                .strip_prefix(COOKIE_NAME.as_bytes())?
                .strip_prefix(b"=")
        });
        Self::unseal(app, values.next()?)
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
        Self::unseal(app, sealed.as_bytes())
    }

    pub fn link_query(&self, app: &App) -> String {
        format!("{LINK_QUERY}{}", self.seal(app).unwrap_or_default())
    }

    fn unseal(app: &App, text: &[u8]) -> Option<Self> {
        let mut sealed = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (nonce, content) = sealed.split_first_chunk_mut::<NONCE_LEN>()?;
        let content = cookie_key(app)?
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), content)
            .ok()?;
        let (expiry, token) = content.split_first_chunk()?;
        let expires_at = Timestamp::from_unix_ms(i64::from_be_bytes(*expiry));
        let token = Secret::parse(std::str::from_utf8(token).ok()?)?;
        (app.core.environment.now() < expires_at).then_some(Self { token, expires_at })
    }

    fn seal(&self, app: &App) -> Option<String> {
        let nonce: [u8; NONCE_LEN] = app.core.environment.random();
        let mut content = [
            &self.expires_at.unix_ms().to_be_bytes(),
            self.token.reveal().as_bytes(),
        ]
        .concat();
        cookie_key(app)?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::empty(),
                &mut content,
            )
            .ok()?;
        Some(URL_SAFE_NO_PAD.encode([&nonce[..], &content].concat()))
    }

    /// The `Set-Cookie` value for a sign-in request with these headers.
    pub fn cookie(&self, app: &App, headers: &HeaderMap) -> Option<String> {
        let value = self.seal(app)?;
        // `Origin` shows that the browser uses HTTPS even if a load balancer terminates TLS.
        let secure = if header(headers, &ORIGIN).is_some_and(|origin| origin.starts_with("https:"))
        {
            "; Secure"
        } else {
            ""
        };

        Some(format!(
            "{COOKIE_NAME}={value}; Path=/console; Max-Age={LIFETIME_S}; HttpOnly; SameSite=Lax{secure}"
        ))
    }

    pub async fn authenticate(
        &self,
        app: &App,
        client_ip: IpAddr,
        scope: Scope,
    ) -> Result<Administrator, Refusal> {
        Administrator::authenticate(app, Some(&self.token), client_ip, scope).await
    }

    /// Returns the principal (the signed-in identity) with an expiry time that is no later than the
    /// end of this session. The node closes a connection when its principal expires, so connections
    /// opened with the result close when the session ends.
    pub fn limit_expiry(&self, principal: Principal) -> Principal {
        let expires_at = principal
            .expires_at
            .into_iter()
            .chain([self.expires_at])
            .min();
        Principal {
            expires_at,
            ..principal
        }
    }
}

pub fn removal_cookie() -> String {
    format!("{COOKIE_NAME}=; Path=/console; Max-Age=0")
}

fn cookie_key(app: &App) -> Option<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, &app.admin.session_key)
        .ok()
        .map(LessSafeKey::new)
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
