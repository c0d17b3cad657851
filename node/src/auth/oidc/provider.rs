//! The requests that the node sends to the staff's identity provider.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::WebhookSettings;
use serde::Deserialize;
use serde_json::Value;

use super::SignInError;
use crate::auth::jwks::{Jwks, SignatureError};
use crate::config::{ClientSecret, is_secure_url};
use crate::outbound::url_encoding::encode_component;
use crate::outbound::webhook::{JsonRequest, WebhookClient};

const REQUEST_TIMEOUT_MS: u64 = 5_000;
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// How long the result of discovery is reused. It is short, because discovery also finds out that
/// the provider is down before a browser is sent there.
const DISCOVERY_TTL_MS: i64 = 10_000;
/// The errors of a token endpoint, from RFC 6749. Any other text is not shown, because it might
/// repeat the request, which contains the client's secret.
const TOKEN_ERRORS: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// The provider's discovery document.
#[derive(Clone, Deserialize)]
pub(super) struct ProviderMetadata {
    issuer: String,
    pub authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    pub userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl ProviderMetadata {
    fn parse(body: &[u8], issuer: &str) -> Result<Self, String> {
        let metadata: Self = serde_json::from_slice(body)
            .map_err(|_| "the response is not an OpenID Connect discovery document")?;
        if metadata.issuer != issuer {
            return Err(format!(
                "it names the issuer {:?}, but `oidc.issuer` is {issuer:?}",
                metadata.issuer
            ));
        }

        let required_endpoints = [
            &metadata.authorization_endpoint,
            &metadata.token_endpoint,
            &metadata.jwks_uri,
        ];
        for endpoint in required_endpoints
            .into_iter()
            .chain(&metadata.userinfo_endpoint)
        {
            if !is_secure_url(endpoint) {
                return Err(format!("the endpoint {endpoint:?} is not an HTTPS URL"));
            }
        }
        Ok(metadata)
    }

    /// Basic authentication is the default of a provider that lists no methods.
    fn accepts_basic_authentication(&self) -> bool {
        self.token_endpoint_auth_methods_supported
            .as_ref()
            .is_none_or(|methods| methods.iter().any(|method| method == "client_secret_basic"))
    }
}

#[derive(Deserialize)]
pub(super) struct IssuedTokens {
    pub id_token: String,
    pub access_token: String,
}

struct CachedDiscovery {
    result: Result<ProviderMetadata, String>,
    started_at: Timestamp,
}

pub(super) struct ProviderClient {
    pub issuer: String,
    pub client_id: String,
    pub client_secret: ClientSecret,
    jwks: Jwks,
    /// The lock is held during a fetch, so that concurrent sign-ins share one request.
    discovery: tokio::sync::Mutex<Option<CachedDiscovery>>,
}

impl ProviderClient {
    pub fn new(issuer: &str, client_id: &str, client_secret: ClientSecret) -> Result<Self, String> {
        // Private addresses are allowed, because the operator chose this provider, and no user.
        let http = WebhookClient::new(&WebhookSettings {
            allow_private: vec!["0.0.0.0/0".into(), "::/0".into()],
            timeout_ms: REQUEST_TIMEOUT_MS,
            ..WebhookSettings::default()
        })?;

        Ok(Self {
            issuer: issuer.to_owned(),
            client_id: client_id.to_owned(),
            client_secret,
            jwks: Jwks::new(http),
            discovery: tokio::sync::Mutex::new(None),
        })
    }

    pub async fn discover(&self, now: Timestamp) -> Result<ProviderMetadata, SignInError> {
        let url = format!(
            "{}/.well-known/openid-configuration",
            self.issuer.trim_end_matches('/')
        );

        let mut discovery = self.discovery.lock().await;
        let result = match &*discovery {
            Some(cached) if now.ms_since(cached.started_at).abs() < DISCOVERY_TTL_MS => {
                cached.result.clone()
            }
            _ => {
                let body = Box::pin(self.jwks.client.get(&url, RESPONSE_BYTES_MAX)).await;
                let result = body.and_then(|body| ProviderMetadata::parse(&body, &self.issuer));
                // Anybody can start a sign-in, so a failure is logged once for each fetch.
                if let Err(problem) = &result {
                    let (url, problem) = (url.as_str(), problem.as_str());
                    tracing::warn!(url, problem, "cannot use the identity provider");
                }
                *discovery = Some(CachedDiscovery {
                    result: result.clone(),
                    started_at: now,
                });
                result
            }
        };
        result.map_err(|problem| request_failed(&url, &problem))
    }

    pub async fn redeem_code(
        &self,
        metadata: &ProviderMetadata,
        code: &str,
        code_verifier: &str,
        redirect_uri: &str,
    ) -> Result<IssuedTokens, SignInError> {
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", code_verifier),
            ("redirect_uri", redirect_uri),
        ];
        let mut authorization = None;
        let secret = self.client_secret.reveal();
        if metadata.accepts_basic_authentication() {
            let credentials = format!(
                "{}:{}",
                encode_component(&self.client_id),
                encode_component(secret)
            );
            authorization = Some(format!("Basic {}", STANDARD.encode(credentials)));
        } else {
            form.push(("client_id", self.client_id.as_str()));
            form.push(("client_secret", secret));
        }

        let url = metadata.token_endpoint.as_str();
        let (status, body) = self
            .send(url, authorization, Some(encode_query(&form)))
            .await?;
        if status != StatusCode::OK {
            let error = TOKEN_ERRORS
                .into_iter()
                .find(|error| body["error"] == *error);
            let problem = match error {
                Some(error) => format!("the server returned the error `{error}`"),
                None => format!("the server returned the status {status}"),
            };
            return Err(request_failed(url, &problem));
        }

        serde_json::from_value(body)
            .map_err(|_| request_failed(url, "the response lacks an ID token or an access token"))
    }

    /// Returns the claims of a token that the provider has signed.
    pub async fn verify_signature(
        &self,
        metadata: &ProviderMetadata,
        id_token: &str,
        now: Timestamp,
    ) -> Result<Value, SignInError> {
        let verified = Box::pin(self.jwks.verify(None, &metadata.jwks_uri, id_token, now)).await;
        match verified {
            Ok(claims) => Ok(claims.parse().unwrap_or_default()),
            Err(SignatureError::UnknownKey) => Err(request_failed(
                &metadata.jwks_uri,
                "the ID token's signing key was not found there",
            )),
            Err(SignatureError::UnsupportedAlgorithm) => Err(SignInError::Unconfirmed(
                "The ID token must be signed with RSA, ES256, ES384 or EdDSA.".into(),
            )),
            Err(SignatureError::WrongSignature) => Err(SignInError::Unconfirmed(
                "The ID token's signature is wrong.".into(),
            )),
        }
    }

    pub async fn user_info(&self, url: &str, access_token: &str) -> Result<Value, SignInError> {
        let authorization = format!("Bearer {access_token}");
        let (status, body) = self.send(url, Some(authorization), None).await?;
        if status != StatusCode::OK {
            let problem = format!("the server returned the status {status}");
            return Err(request_failed(url, &problem));
        }
        if !body.is_object() {
            return Err(request_failed(url, "the response is not a JSON object"));
        }
        Ok(body)
    }

    /// Returns the response's status and its body, which is `null` unless it is JSON.
    async fn send(
        &self,
        url: &str,
        authorization: Option<String>,
        form: Option<String>,
    ) -> Result<(StatusCode, Value), SignInError> {
        let request = JsonRequest {
            url,
            authorization,
            form,
            response_bytes_max: RESPONSE_BYTES_MAX,
        };
        let (status, body) = Box::pin(self.jwks.client.fetch(request))
            .await
            .map_err(|problem| request_failed(url, &problem))?;
        Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
    }
}

fn request_failed(url: &str, problem: &str) -> SignInError {
    SignInError::ProviderFailed(format!(
        "The request to the identity provider at {url} failed: {problem}."
    ))
}

/// Encodes a query string or the body of a form.
#[must_use]
pub fn encode_query(parameters: &[(&str, &str)]) -> String {
    let pairs: Vec<String> = parameters
        .iter()
        .map(|(name, value)| format!("{name}={}", encode_component(value)))
        .collect();
    pairs.join("&")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ISSUER: &str = "https://login.example";

    fn parse_with(name: &str, value: Value) -> Result<ProviderMetadata, String> {
        let mut document = json!({
            "issuer": ISSUER,
            "authorization_endpoint": "https://login.example/authorize",
            "token_endpoint": "https://tokens.example/token",
            "jwks_uri": "https://login.example/keys",
        });
        document[name] = value;
        ProviderMetadata::parse(document.to_string().as_bytes(), ISSUER)
    }

    #[test]
    fn discovery_rejects_another_issuer_and_endpoints_without_tls() {
        assert!(parse_with("issuer", json!(ISSUER)).is_ok());
        assert!(parse_with("issuer", json!("https://login.example/")).is_err());

        for name in [
            "authorization_endpoint",
            "token_endpoint",
            "jwks_uri",
            "userinfo_endpoint",
        ] {
            let parsed = parse_with(name, json!("http://login.example/a"));
            assert!(parsed.is_err(), "{name}");
        }
    }

    #[test]
    fn basic_authentication_is_used_unless_the_provider_leaves_it_out() {
        for (methods, is_basic) in [
            (json!(null), true),
            (json!(["client_secret_post", "client_secret_basic"]), true),
            (json!(["client_secret_post"]), false),
        ] {
            let metadata = parse_with("token_endpoint_auth_methods_supported", methods).unwrap();
            assert_eq!(metadata.accepts_basic_authentication(), is_basic);
        }
    }
}
