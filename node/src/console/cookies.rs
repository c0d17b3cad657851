//! Reads the console's cookies, and encrypts their values with keys that all nodes share.
//!
//! Hosted agents can neither read nor set cookies whose name begins with `muster_`.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use http::header::COOKIE;

use crate::app::App;

/// Returns the value of a cookie. It is read as bytes, because another application on this host may
/// have set a cookie that is not ASCII.
pub fn find<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    let mut cookies = headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies.find_map(|cookie| {
        cookie
            .trim_ascii()
            .strip_prefix(name.as_bytes())?
            .strip_prefix(b"=")
    })
}

/// Returns the last attributes of a `Set-Cookie` value, for a browser that uses this URL.
pub fn attributes(browser_url: &str) -> &'static str {
    if browser_url.starts_with("https:") {
        "HttpOnly; SameSite=Lax; Secure"
    } else {
        "HttpOnly; SameSite=Lax"
    }
}

pub struct CookieKey(LessSafeKey);

impl CookieKey {
    /// The key for a cookie that holds a token. Whoever can read the store can derive it, but a
    /// forged cookie grants nothing without a valid token.
    pub fn for_tokens(app: &App) -> Option<Self> {
        Self::new(&app.admin.session_key)
    }

    /// The key for the cookies of a sign-in at the identity provider. They are trusted because they
    /// decrypt, so the key also depends on the client's secret, which no store or backup contains.
    pub fn for_provider(app: &App) -> Option<Self> {
        let client_secret = app.oidc.as_ref()?.client_secret();
        let stored_key = hmac::Key::new(hmac::HMAC_SHA256, &app.admin.session_key);
        Self::new(hmac::sign(&stored_key, client_secret.reveal().as_bytes()).as_ref())
    }

    fn new(bytes: &[u8]) -> Option<Self> {
        let key = UnboundKey::new(&AES_256_GCM, bytes).ok()?;
        Some(Self(LessSafeKey::new(key)))
    }

    /// Encrypts a value. It can be decrypted only with the same `purpose`, so one kind of cookie
    /// cannot stand in for another.
    pub fn seal(&self, app: &App, purpose: &str, mut content: Vec<u8>) -> Option<String> {
        let nonce: [u8; NONCE_LEN] = app.core.environment.random();
        self.0
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(purpose.as_bytes()),
                &mut content,
            )
            .ok()?;
        Some(URL_SAFE_NO_PAD.encode([&nonce[..], &content].concat()))
    }

    pub fn unseal(&self, purpose: &str, text: &[u8]) -> Option<Vec<u8>> {
        let mut sealed = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (nonce, content) = sealed.split_first_chunk_mut::<NONCE_LEN>()?;
        let content = self
            .0
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(purpose.as_bytes()),
                content,
            )
            .ok()?;
        Some(content.to_vec())
    }
}
