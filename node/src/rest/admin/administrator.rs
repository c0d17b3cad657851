//! Who may use the console and its endpoints: the operator for everything, a user for what is
//! theirs.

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

#[derive(Clone)]
pub struct Administrator(Caller);

impl Administrator {
    /// # Errors
    /// The secret is not valid, is an agent's, lacks the scope, or is over its rate limit.
    pub async fn authenticate(
        app: &App,
        secret: Option<&Secret>,
        from: IpAddr,
        scope: Scope,
    ) -> Result<Self, Refusal> {
        if app.auth.is_operator(secret, from) {
            let principal = Principal {
                credential: OPERATOR_CREDENTIAL,
                kind: CredentialKind::UserToken,
                agent: None,
                user: None,
                scopes: Scopes::ALL,
                expires_at: None,
                as_of: app.core.connections.ends(),
                address: Some(from),
                tenant: Tenant::OPERATOR,
            };

            return Ok(Self(Caller {
                principal,
                agent: None,
                maker: OPERATOR_CREDENTIAL,
            }));
        }

        let caller = app.auth.caller(secret, None, from).await?;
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

    /// None for the operator.
    #[must_use]
    pub const fn user(&self) -> Option<UserId> {
        self.0.principal.user
    }

    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.0
    }

    /// The operator gets the rights of this agent. A user keeps their own, so the usual checks
    /// apply to both.
    #[must_use]
    pub fn standing_in_for(&self, agent: AgentId) -> Caller {
        let mut caller = self.0.clone();
        caller.principal.agent = self.user().is_none().then_some(agent);
        caller
    }

    /// Logs a change, since its record may not show who made it.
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
        let from = Origin::from_request_parts(parts, app).await?.address;
        let secret = presented_secret(&parts.headers);
        let who = Self::authenticate(app, secret.as_ref(), from, scope_of(parts))
            .boxed()
            .await?;
        if chosen(header(
            &parts.headers,
            &HeaderName::from_static("x-agent-id"),
        ))
        .is_some()
        {
            let message = "this endpoint does not accept X-Agent-ID. Remove the header. To filter a list by agent, \
                use the query parameter `agent_id`";
            return Err(Refusal::saying(ErrorCode::Forbidden, message).into());
        }

        Ok(who)
    }
}
