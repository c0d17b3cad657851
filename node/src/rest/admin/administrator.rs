//! Authenticates the callers of the web console and its endpoints. The operator has access to
//! everything, and a user has access to their own resources.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use futures_util::FutureExt;
use http::HeaderName;
use http::request::Parts;
use muster_protocol::agents::account::{
    CredentialKind, OPERATOR_CREDENTIAL, Principal, Scope, Scopes, Secret,
};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::limits::Tenant;

use crate::app::App;
use crate::audit::{Actor, Change};
use crate::auth::{Caller, chosen};
use crate::http::answer::Refused;
use crate::http::credentials::presented_secret;
use crate::http::peer::Origin;
use crate::http::upgrade::header;
use crate::rest::common::extract::scope_of;

/// The operator, or a user who administers their own resources.
#[derive(Clone)]
pub struct Administrator(Caller);

impl Administrator {
    /// # Errors
    /// Fails if the secret is invalid, belongs to an agent, lacks the scope, or has exceeded its
    /// rate limit.
    pub async fn authenticate(
        app: &App,
        secret: Option<&Secret>,
        client_ip: IpAddr,
        scope: Scope,
    ) -> Result<Self, Refusal> {
        if app.auth.is_operator(secret, client_ip) {
            let principal = Principal {
                credential: OPERATOR_CREDENTIAL,
                kind: CredentialKind::UserToken,
                agent: None,
                user: None,
                scopes: Scopes::ALL,
                expires_at: None,
                as_of: app.core.connections.ends(),
                address: Some(client_ip),
                tenant: Tenant::OPERATOR,
            };

            return Ok(Self(Caller {
                principal,
                agent: None,
                maker: OPERATOR_CREDENTIAL,
            }));
        }

        let caller = app.auth.caller(secret, None, client_ip).await?;
        if caller.principal.user.is_none() {
            let message =
                "an agent key cannot be used here. Use the operator token or a user token";
            return Err(Refusal::saying(ErrorCode::Forbidden, message));
        }

        caller.principal.require(scope)?;
        app.core
            .cluster_usage
            .take_request(caller.principal.credential, caller.principal.tenant)?;
        Ok(Self(caller))
    }

    /// Returns the user, or `None` for the operator.
    #[must_use]
    pub const fn user(&self) -> Option<UserId> {
        self.0.principal.user
    }

    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.0
    }

    /// Returns a caller for the ordinary endpoints. The operator gets the rights of `agent`, while
    /// a user keeps their own rights, so the usual access checks work for both.
    #[must_use]
    pub fn standing_in_for(&self, agent: AgentId) -> Caller {
        let mut caller = self.0.clone();
        caller.principal.agent = self.user().is_none().then_some(agent);
        caller
    }

    /// Writes a change to the audit log, because the changed record may not show who made the
    /// change.
    pub fn audit(&self, action: &'static str, id: &dyn std::fmt::Display) {
        self.audit_change(&Change {
            action,
            id: Some(id.to_string()),
            ..Change::default()
        });
    }

    /// Like [`Self::audit`], for a change with more fields.
    pub fn audit_change(&self, change: &Change) {
        Actor::of(&self.0.principal).log(change);
    }
}

impl FromRequestParts<Arc<App>> for Administrator {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, Refused> {
        let client_ip = Origin::from_request_parts(parts, app).await?.address;
        let secret = presented_secret(&parts.headers);
        let administrator = Self::authenticate(app, secret.as_ref(), client_ip, scope_of(parts))
            .boxed()
            .await?;

        let agent_header_name = HeaderName::from_static("x-agent-id");
        let requested_agent = chosen(header(&parts.headers, &agent_header_name));
        if requested_agent.is_some() {
            let message = "this endpoint does not accept X-Agent-ID. Remove the header. To filter a list by agent, \
                use the query parameter `agent_id`";
            return Err(Refusal::saying(ErrorCode::Forbidden, message).into());
        }

        Ok(administrator)
    }
}
