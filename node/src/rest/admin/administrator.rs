//! Authenticates the callers of the web console and its endpoints. The operator has access to
//! everything, and a user has access to their own resources. For the operator, an `Administrator`'s
//! `user()` is `None`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use futures_util::FutureExt;
use http::HeaderName;
use http::request::Parts;
use muster_protocol::admin::{self, ListDefinition};
use muster_protocol::agents::account::{OPERATOR_CREDENTIAL, Scope, Secret};
use muster_protocol::agents::staff::StaffMember;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};

use crate::app::App;
use crate::audit::{AuditActor, AuditChange};
use crate::auth::operators::OperatorIdentity;
use crate::auth::{Caller, non_empty_agent_id};
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::upgrade::header;
use crate::rest::common::extract::{Operator, required_scope};

/// The operator, a staff member, or a user who administers their own resources.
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
        if let Some(operator) = app.auth.find_operator(secret, client_ip).await? {
            operator.require(scope)?;
            return Ok(Self::for_operator(&operator, client_ip));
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

    #[must_use]
    pub fn for_operator(operator: &OperatorIdentity, client_ip: IpAddr) -> Self {
        Self(Caller {
            principal: operator.principal(client_ip),
            agent: None,
            creator_credential_id: OPERATOR_CREDENTIAL,
        })
    }

    #[must_use]
    pub fn staff(&self) -> Option<&StaffMember> {
        self.0.principal.staff.as_deref()
    }

    /// Whether this is a staff member who may change nothing, and may read no secrets.
    #[must_use]
    pub fn is_viewer(&self) -> bool {
        self.0.principal.is_staff_viewer()
    }

    /// Returns false for a viewer and a list that may contain secrets. A webhook's URL can be a
    /// secret. So can the name of a hosted agent's instance, which its connections show too.
    #[must_use]
    pub fn may_read_list(&self, listing: &ListDefinition) -> bool {
        let hidden_lists = [
            admin::WEBHOOKS.list,
            admin::INSTANCES.list,
            admin::CONNECTIONS.list,
        ];
        !self.is_viewer() || !hidden_lists.contains(&listing.list)
    }

    /// Returns the argument for a REST handler with which only an operator may make a change.
    ///
    /// # Errors
    /// Fails for a user or a viewer.
    pub fn as_operator(&self) -> Result<Operator, Refusal> {
        if self.user().is_some() {
            return Err(ErrorCode::Forbidden.into());
        }

        self.0.principal.require(Scope::Write)?;
        Ok(Operator {
            staff_name: self.0.principal.staff_name(),
        })
    }

    /// Returns the user, or `None` for the operator and the staff.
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

    /// Like [`Self::audit`], but also records what was decided.
    pub fn audit_decision(
        &self,
        action: &'static str,
        id: &dyn std::fmt::Display,
        decision: &serde_json::Value,
    ) {
        self.audit_change(&AuditChange {
            action,
            id: Some(id.to_string()),
            details: Some(decision.to_string()),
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
