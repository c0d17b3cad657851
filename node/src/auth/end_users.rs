//! Verifies the tokens of end users.
//!
//! A token is a JWT that is signed either with one of the app's secrets, or by the app's identity
//! provider. A client sends an identity provider's token as `<app id>:<jwt>`.
//!
//! An end user's `targets` are the capabilities and agents that the user may call. Tags are labels
//! on the user's tasks, such as `org=acme`, to which limits can be attached.

mod claims;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::decode_header;
use muster_actors::realtime::Realtime;
use muster_actors::services::Core;
use muster_protocol::agents::account::{CredentialKind, Principal, Scopes, check_name};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AppId, AppKeyId, CredentialId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user::{
    EndUser, EndUserIdentity, TokenIssuer, revocation_id,
};
use muster_protocol::limits::Tenant;
use muster_protocol::realtime::app::{KeyKind, parse_token_key_id};
use muster_protocol::realtime::grant::{ConnectionDenial, RealtimeTokenClaims};
use muster_protocol::tasks::record::tags::Tags;
use serde::Deserialize;
use serde_json::Value;

use super::jwks::{Jwks, SignatureError};
use super::token;

/// An app's agent can ask Muster to issue a token for an end user. The key id (`kid`) of such a
/// token starts with this prefix. The full form is `agent:<app id>:<id of the agent's key>`.
const AGENT_KID_PREFIX: &str = "agent:";
/// Clock skew allowed for `nbf`.
const NOT_BEFORE_SKEW_MS: i64 = 30_000;
/// How often the end user of an open stream is checked for revocation.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An authenticated end user.
#[derive(Clone, Debug)]
pub struct EndUserCaller {
    pub user: EndUser,
    /// Identifies the end user when limits are applied and when connections are listed. The
    /// principal is not linked to an agent or to a Muster account, so it grants no access by
    /// itself.
    pub principal: Principal,
}

/// An end user's token that has been recognised by its format, but not verified yet.
pub enum EndUserToken<'a> {
    SignedWithAppKey(AppKeyId, &'a str),
    IssuedForAgent(AppId, CredentialId, &'a str),
    FromIdentityProvider(AppId, &'a str),
}

impl<'a> EndUserToken<'a> {
    /// Returns `None` if the text is not an end user's token. For example, the text may be a JWT
    /// that an API gateway added for its own use.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        if !text.contains('.') {
            return None;
        }
        if let Some((app, jwt)) = text.split_once(':') {
            return Some(Self::FromIdentityProvider(app.parse().ok()?, jwt));
        }

        let kid = decode_header(text).ok()?.kid?;
        match kid
            .strip_prefix(AGENT_KID_PREFIX)
            .and_then(|ids| ids.split_once(':'))
        {
            Some((app, key)) => Some(Self::IssuedForAgent(
                app.parse().ok()?,
                key.parse().ok()?,
                text,
            )),
            None => Some(Self::SignedWithAppKey(parse_token_key_id(&kid)?, text)),
        }
    }
}

#[must_use]
pub fn agent_kid(app: AppId, key: CredentialId) -> String {
    format!("{AGENT_KID_PREFIX}{app}:{key}")
}

fn unauthenticated(message: &str) -> Refusal {
    Refusal::with_message(ErrorCode::Unauthenticated, message)
}

fn invalid_token() -> Refusal {
    unauthenticated(
        "the token is invalid or revoked. Get a new token. If the new token also fails, \
         check that the app's `end_users` setting allows end users",
    )
}

fn expired_token() -> Refusal {
    unauthenticated("the token has expired; get a new one")
}

fn erased_token() -> Refusal {
    unauthenticated(
        "the end user was erased, which ends their earlier tokens. Get a new token. If you sign it \
         yourself, give it an `iat` claim that is later than the erasure",
    )
}

fn signature_error(error: SignatureError) -> Refusal {
    unauthenticated(match error {
        SignatureError::UnsupportedAlgorithm => {
            "an identity provider's token must be signed with RSA, ES256, ES384 or EdDSA"
        }
        SignatureError::UnknownKey => {
            "the token's signing key was not found at the identity provider. Check that the \
             app's `jwks.url` is correct and reachable"
        }
        SignatureError::WrongSignature => {
            "the token's signature is wrong. Get a new token from the identity provider"
        }
    })
}

/// Rejects a token with invalid tags. Ignoring the tags would exempt the end user from the limits
/// that are set for those tags.
fn checked_tags(tags: Result<Tags, String>) -> Result<Tags, Refusal> {
    let tags = tags.map_err(|problem| unauthenticated(&problem))?;
    tags.check("tags")
        .map_err(|refusal| unauthenticated(refusal.message_or_default()))?;
    Ok(tags)
}

pub struct EndUserAuthenticator {
    pub core: Arc<Core>,
    pub realtime: Arc<Realtime>,
    pub jwks: Jwks,
}

impl EndUserAuthenticator {
    pub async fn authenticate(
        &self,
        token: EndUserToken<'_>,
        client_ip: IpAddr,
    ) -> Result<EndUserCaller, Refusal> {
        let (app, issuer, key, jwt) = match token {
            EndUserToken::FromIdentityProvider(app, jwt) => {
                return self.authenticate_provider_token(app, jwt, client_ip).await;
            }
            EndUserToken::SignedWithAppKey(id, jwt) => {
                let app_key = self
                    .realtime
                    .keys
                    .find(id)
                    .await?
                    .ok_or_else(invalid_token)?;
                (
                    app_key.app.id,
                    TokenIssuer::AppKey(id),
                    Some(app_key.key.kind.clone()),
                    jwt,
                )
            }
            EndUserToken::IssuedForAgent(app, id, jwt) => {
                let key = self
                    .realtime
                    .end_users
                    .app(app)
                    .await?
                    .and_then(|found| found.signing_key);
                (app, TokenIssuer::AgentKey(id), key, jwt)
            }
        };

        let Some(KeyKind::Secret(secret)) = key else {
            return Err(invalid_token());
        };

        let claims: RealtimeTokenClaims = token::verify(jwt, &secret).ok_or_else(invalid_token)?;
        let checked = claims.check(self.core.environment.now());
        let (sub, expires_s) = checked.map_err(|denied| {
            if denied == ConnectionDenial::Expired {
                expired_token()
            } else {
                invalid_token()
            }
        })?;

        let issued_at = claims.earliest_issue_time();
        let targets = claims.targets.ok_or_else(|| {
            unauthenticated(
                "the token has no `targets` claim. Create a new token, and set `targets` to the \
                 capabilities or agents that the end user may call",
            )
        })?;

        let identity = EndUserIdentity {
            app,
            sub,
            issuer,
            issued_at,
            expires_at: Timestamp::from_unix_ms(expires_s * 1_000),
        };
        let mut caller = self.caller_for_identity(identity, client_ip).await?;

        caller.user.targets = Some(targets);
        caller.user.claims = claims.metadata;
        if let Some(tags) = claims.tags.filter(|tags| tags.as_str().starts_with('{')) {
            caller.user.tags = checked_tags(tags.parse().map_err(|_| {
                "the values in `tags` must be strings. Correct the token's `tags` claim".into()
            }))?;
        }
        Ok(caller)
    }

    async fn authenticate_provider_token(
        &self,
        app: AppId,
        jwt: &str,
        client_ip: IpAddr,
    ) -> Result<EndUserCaller, Refusal> {
        #[derive(Deserialize)]
        struct Payload {
            sub: String,
            exp: f64,
            nbf: Option<f64>,
            #[serde(default)]
            iat: Value,
        }

        let now = self.core.environment.now();
        let settings = self
            .realtime
            .end_users
            .app(app)
            .await?
            .ok_or_else(invalid_token)?
            .settings;
        let provider = settings.jwks.as_ref().ok_or_else(invalid_token)?;

        let claims = self
            .jwks
            .verify(Some(app), &provider.url, jwt, now)
            .await
            .map_err(signature_error)?;

        claims::check(provider, &claims).map_err(|problem| unauthenticated(&problem))?;
        let Payload { sub, exp, nbf, iat } = claims
            .parse()
            .map_err(|_| unauthenticated("the token must have the claims `sub` and `exp`"))?;

        let to_timestamp = |seconds: f64| {
            Timestamp::from_unix_ms((seconds.clamp(0.0, u32::MAX.into()) * 1_000.0) as i64)
        };
        if nbf.is_some_and(|nbf| to_timestamp(nbf) > now.plus_ms(NOT_BEFORE_SKEW_MS)) {
            return Err(unauthenticated(
                "the token is not valid yet, because its `nbf` (not before) time is in the future",
            ));
        }

        // A token without a plausible `iat` claim can have any age.
        let issued_s = iat.as_f64().filter(|iat| *iat < exp).unwrap_or_default();
        let identity = EndUserIdentity {
            app,
            sub,
            issuer: TokenIssuer::Provider(provider.issuer.clone()),
            issued_at: to_timestamp(issued_s),
            expires_at: to_timestamp(exp),
        };
        let mut caller = self.caller_for_identity(identity, client_ip).await?;
        // `None` means that the token adds no restriction to the app's own settings.
        caller.user.targets = None;
        caller.user.tags = checked_tags(provider.tags_from_claims(&claims))?;
        caller.user.claims = Some(claims);
        Ok(caller)
    }

    /// Builds the `EndUserCaller` for an end user whose identity has been verified. The end user
    /// starts without permission to call any capability or agent. Set `targets` on the result to
    /// grant that permission.
    pub async fn caller_for_identity(
        &self,
        identity: EndUserIdentity,
        client_ip: IpAddr,
    ) -> Result<EndUserCaller, Refusal> {
        if identity.expires_at <= self.core.environment.now() {
            return Err(expired_token());
        }

        check_name(&identity.sub, &self.core.limits)
            .map_err(|refusal| unauthenticated(refusal.for_field("sub").message_or_default()))?;
        let app = self
            .realtime
            .end_users
            .check(&identity)
            .await?
            .ok_or_else(invalid_token)?;

        // The count is read first, so that an erasure during the lookup closes new connections.
        let revocations_seen = self.core.connections.revocation_count();
        let revocation_id = revocation_id(app.agent.id, &identity.sub);
        let is_erased = self
            .realtime
            .end_users
            .is_erased_since(revocation_id, identity.issued_at)
            .await?;
        if is_erased {
            return Err(erased_token());
        }

        let principal = Principal {
            credential: identity.credential(),
            kind: CredentialKind::Session,
            agent: None,
            user: None,
            scopes: Scopes::ALL,
            expires_at: Some(identity.expires_at),
            revocations_seen,
            revocation_id: Some(revocation_id),
            staff: None,
            address: Some(client_ip),
            tenant: Tenant::EndUser(app.owner, identity.credential()),
        };

        let user = EndUser {
            identity,
            settings: app.settings,
            agent: app.agent,
            targets: Some(Vec::new()),
            claims: None,
            tags: Tags::default(),
        };
        Ok(EndUserCaller { user, principal })
    }

    /// Returns a future that resolves once the end user's token has expired, or its issuer or app no
    /// longer accepts it. If there is no end user, the future never resolves.
    pub fn wait_until_invalid(
        &self,
        user: Option<&EndUser>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let end_users = self.realtime.end_users.clone();
        let identity = user.map(|user| user.identity.clone());
        async move {
            let Some(identity) = identity else {
                return std::future::pending().await;
            };
            while !matches!(Box::pin(end_users.check(&identity)).await, Ok(None)) {
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        }
    }
}
