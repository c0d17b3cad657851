//! Asks an OpenID Connect provider who a member of staff is, by authorization code with PKCE.
//!
//! The node first contacts the provider when somebody signs in, so a provider that is down affects
//! nothing else. The node stores nothing about a sign-in, so any node can serve any step of it.

mod id_token;
mod person;
mod provider;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use muster_protocol::agents::staff::StaffMember;
use muster_protocol::base::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::person::PersonClaims;
use self::provider::ProviderClient;
pub use self::provider::encode_query;
use crate::config::{ClientSecret, OidcConfig};

/// Why a person is not signed in. Each text is shown to that person, and contains no secret.
#[derive(Debug, PartialEq, Eq)]
pub enum SignInError {
    /// The provider is misconfigured, or it or the store is down. A later attempt may succeed.
    ProviderFailed(String),
    /// The provider did not confirm who the person is.
    Unconfirmed(String),
    /// The provider confirmed the person, but the settings give them no role.
    NoRole(String),
}

/// The random values that tie the provider's response to one attempt to sign in.
#[derive(Serialize, Deserialize)]
pub struct AttemptSecrets {
    pub state: String,
    pub nonce: String,
    pub code_verifier: String,
}

/// A member of staff whom the provider has confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedPerson {
    /// The provider's permanent id of the person.
    pub subject: String,
    /// Tells the provider which account to confirm, if the browser is signed in to several.
    pub login_hint: Option<String>,
    pub member: StaffMember,
}

pub struct OidcClient {
    settings: OidcConfig,
    provider: ProviderClient,
}

impl OidcClient {
    /// Returns `None` if no provider is configured.
    pub fn new(settings: &OidcConfig) -> Result<Option<Self>, String> {
        let (Some(issuer), Some(client_id)) = (&settings.issuer, &settings.client_id) else {
            return Ok(None);
        };

        // This is not checked with the other settings, because `muster migrate` needs no secret.
        let client_secret = settings.client_secret.clone().unwrap_or_default();
        if client_secret.reveal().is_empty() {
            return Err("oidc.client_secret: must be set together with `oidc.issuer`".into());
        }

        Ok(Some(Self {
            provider: ProviderClient::new(issuer, client_id, client_secret)?,
            settings: settings.clone(),
        }))
    }

    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.provider.issuer
    }

    #[must_use]
    pub fn client_id(&self) -> &str {
        &self.provider.client_id
    }

    #[must_use]
    pub fn client_secret(&self) -> &ClientSecret {
        &self.provider.client_secret
    }

    /// Returns the provider's URL to which the browser is sent. With `renewed_person`, the provider
    /// is asked to confirm that person without showing a page.
    pub async fn authorization_url(
        &self,
        secrets: &AttemptSecrets,
        redirect_uri: &str,
        renewed_person: Option<&ConfirmedPerson>,
        now: Timestamp,
    ) -> Result<String, SignInError> {
        let endpoint = self.provider.discover(now).await?.authorization_endpoint;
        let scope = self.settings.scopes.join(" ");
        let code_challenge = code_challenge(&secrets.code_verifier);

        let mut parameters = vec![
            ("response_type", "code"),
            ("client_id", self.client_id()),
            ("redirect_uri", redirect_uri),
            ("scope", scope.as_str()),
            ("state", secrets.state.as_str()),
            ("nonce", secrets.nonce.as_str()),
            ("code_challenge", code_challenge.as_str()),
            ("code_challenge_method", "S256"),
        ];
        if let Some(person) = renewed_person {
            parameters.push(("prompt", "none"));
            if let Some(hint) = &person.login_hint {
                parameters.push(("login_hint", hint.as_str()));
            }
        }

        let separator = if endpoint.contains('?') { '&' } else { '?' };
        Ok(format!(
            "{endpoint}{separator}{}",
            encode_query(&parameters)
        ))
    }

    /// Redeems the code that the browser brought back, and finds the person's role.
    pub async fn confirm(
        &self,
        code: &str,
        secrets: &AttemptSecrets,
        redirect_uri: &str,
        now: Timestamp,
    ) -> Result<ConfirmedPerson, SignInError> {
        let metadata = self.provider.discover(now).await?;
        let tokens = self
            .provider
            .redeem_code(&metadata, code, &secrets.code_verifier, redirect_uri)
            .await?;

        let claims: Value = self
            .provider
            .verify_signature(&metadata, &tokens.id_token, now)
            .await?;
        let expected = id_token::ExpectedClaims {
            issuer: self.issuer(),
            client_id: self.client_id(),
            nonce: &secrets.nonce,
        };
        let subject = id_token::check(&claims, &expected, now).map_err(SignInError::Unconfirmed)?;

        // Some providers put groups and addresses only in the response of their UserInfo endpoint.
        let mut person = PersonClaims::parse(subject, &claims, &self.settings);
        if person.is_incomplete(&self.settings)
            && let Some(endpoint) = &metadata.userinfo_endpoint
        {
            let user_info = self
                .provider
                .user_info(endpoint, &tokens.access_token)
                .await?;
            person.complete(&user_info, &self.settings)?;
        }

        person.admit(&self.settings)
    }
}

fn code_challenge(code_verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, code_verifier.as_bytes()))
}
