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
use crate::audit::{AuditActor, AuditChange};
use crate::auth::{Caller, non_empty_agent_id};
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::upgrade::header;
use crate::rest::common::extract::required_scope;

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
                revocations_seen: app.core.connections.revocation_count(),
                address: Some(client_ip),
                tenant: Tenant::OPERATOR,
            };

            return Ok(Self(Caller {
                principal,
                agent: None,
                creator_credential_id: OPERATOR_CREDENTIAL,
            }));
        }

        let caller = app.auth.authenticate(secret, None, client_ip).await?;
        if caller.principal.user.is_none() {
            let message =
                "an agent key cannot be used here. Use the operator token or a user token";
            return Err(Refusal::with_message(ErrorCode::Forbidden, message));
        }

        caller.principal.require(scope)?;
        app.core
            .cluster_usage
            .check_request_rate(caller.principal.credential, caller.principal.tenant)?;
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

    /// Returns a caller that can be passed to the ordinary REST handlers. For the server's
    /// operator, the returned caller has the rights of `agent`. For a user, the returned caller has
    /// that user's own rights, and `agent` is ignored.
    #[must_use]
    pub fn caller_on_behalf_of(&self, agent: AgentId) -> Caller {
        let mut caller = self.0.clone();
        caller.principal.agent = self.user().is_none().then_some(agent);
        caller
    }

    /// Records an action in the audit log, because the affected resource itself might not show who
    /// changed it.
    pub fn audit(&self, action: &'static str, id: &dyn std::fmt::Display) {
        self.audit_change(&AuditChange {
            action,
            id: Some(id.to_string()),
            ..AuditChange::default()
        });
    }

    /// Like [`Self::audit`], for a change with more fields.
    pub fn audit_change(&self, change: &AuditChange) {
        AuditActor::from_principal(&self.0.principal).log(change);
    }
}

impl FromRequestParts<Arc<App>> for Administrator {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let client_ip = RequestOrigin::from_request_parts(parts, app).await?.address;
        let secret = presented_secret(&parts.headers);
        let administrator =
            Self::authenticate(app, secret.as_ref(), client_ip, required_scope(parts))
                .boxed()
                .await?;

        let agent_header_name = HeaderName::from_static("x-agent-id");
        let requested_agent = non_empty_agent_id(header(&parts.headers, &agent_header_name));
        if requested_agent.is_some() {
            let message = "this endpoint does not accept X-Agent-ID. Remove the header. To filter a list by agent, \
                use the query parameter `agent_id`";
            return Err(Refusal::with_message(ErrorCode::Forbidden, message).into());
        }

        Ok(administrator)
    }
}
