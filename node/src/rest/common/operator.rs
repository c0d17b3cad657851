//! Lets the operator's token and staff tokens use the ordinary REST endpoints, mostly for reading.
//!
//! The operator's request runs with the identity of the resource's owner. The owner is found from
//! the resource itself, or from the `X-Agent-ID` or `X-User-ID` header. The endpoints therefore
//! need no separate access rules for the operator. If the operator requests a list without naming
//! an owner, the list covers all owners.
//!
//! Through the ordinary endpoints, the operator can make only a few kinds of change. The operator
//! can delete data, run bulk actions, send events to tasks, and change apps, rules and agents'
//! keys. For other changes, the operator has separate endpoints.
//!
//! The `client` of a task, hiring or agreement is the agent that ordered the work.

use std::net::IpAddr;
use std::sync::Arc;

use http::Method;
use http::request::Parts;
use muster_protocol::agents::account::{
    CredentialKind, OPERATOR_CREDENTIAL, Principal, Scope, Scopes,
};
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::staff::staff_issuer_id;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use percent_encoding::percent_decode_str;

use crate::app::App;
use crate::auth::{Caller, non_empty_agent_id};
use crate::http::api_response::ApiRejection;
use crate::http::credentials::presented_secret;
use crate::http::route_options::{AcceptedCredential, RouteOptions};
use crate::rest::agents::find_by_id_or_did;

impl Caller {
    /// Whether this is the operator or a staff member.
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.principal.is_operator()
    }

    /// Returns the id to record as the creator of a new key. Returns `None` for the operator token.
    #[must_use]
    pub fn issuer(&self) -> Option<CredentialId> {
        if self.is_operator() {
            self.principal.staff_name().as_deref().map(staff_issuer_id)
        } else {
            Some(self.creator_credential_id)
        }
    }
}

/// Returns the error for a write that the operator's token does not allow.
pub(crate) fn operator_is_read_only() -> ApiRejection {
    let message = "the operator token has read-only access to this endpoint, and so has a staff token. To make changes, use a user token or an agent key";
    ApiRejection(Refusal::with_message(ErrorCode::Unauthenticated, message))
}

/// Returns the caller if the request has the operator's token or a staff token, and `None`
/// otherwise. Rejects most writes, and requests that need an agent or user but do not name one.
pub async fn authenticate_operator(
    app: &App,
    parts: &Parts,
    client_ip: IpAddr,
) -> Result<Option<Caller>, ApiRejection> {
    let secret = presented_secret(&parts.headers);
    let Some(operator) = app.auth.find_operator(secret.as_ref(), client_ip).await? else {
        return Ok(None);
    };

    let may_write = match RouteOptions::from_extensions(&parts.extensions).credential {
        AcceptedCredential::AccountOrOperator => true,
        AcceptedCredential::AccountOrDeletingOperator => parts.method == Method::DELETE,
        _ => false,
    };
    if parts.method != Method::GET && parts.method != Method::HEAD {
        operator.require(Scope::Write)?;
        if !may_write {
            return Err(operator_is_read_only());
        }
    }

    let header_value = |name: &str| {
        non_empty_agent_id(
            parts
                .headers
                .get(name)
                .map(|value| value.to_str().unwrap_or("?")),
        )
    };
    let (agent, user) = match (header_value("x-agent-id"), header_value("x-user-id")) {
        (Some(agent), _) => (Some(Arc::new(find_by_id_or_did(app, agent).await?)), None),
        (None, Some(user)) => {
            let user: UserId = user
                .parse()
                .map_err(|_| Refusal::new(ErrorCode::NotFound))?;
            (None, Some(app.core.accounts.user(user).await?.id))
        }
        (None, None) => (agent_with_access(app, parts).await?.map(Arc::new), None),
    };

    if agent.is_none() && user.is_none() && requires_account(&path_segments(parts)) {
        return Err(ApiRejection(Refusal::with_message(
            ErrorCode::Forbidden,
            "the operator token has no account of its own. Set the X-Agent-ID or X-User-ID header to the \
             account that you want to read",
        )));
    }

    let principal = Principal {
        kind: if user.is_some() {
            CredentialKind::UserToken
        } else {
            CredentialKind::AgentKey
        },
        agent: agent.as_ref().map(|agent| agent.id),
        user,
        scopes: if may_write && !operator.is_viewer() {
            Scopes::ALL
        } else {
            Scopes::from_list(&[Scope::Connect, Scope::Read])
        },
        ..operator.principal(client_ip)
    };

    Ok(Some(Caller {
        principal,
        agent,
        creator_credential_id: OPERATOR_CREDENTIAL,
    }))
}

/// The path segments after `/api/v1/`.
fn path_segments(parts: &Parts) -> Vec<&str> {
    let path = parts.uri.path().trim_end_matches('/');
    path.strip_prefix("/api/v1/")
        .unwrap_or_default()
        .split('/')
        .collect()
}

/// Returns whether the path can be used only for one agent or user, and not across all of them.
fn requires_account(path: &[&str]) -> bool {
    matches!(
        path,
        [
            "messages"
                | "blocks"
                | "teams"
                | "payment-channels"
                | "ledger"
                | "queues"
                | "conversations"
                | "files",
            ..
        ] | ["tasks", "dead-letters"]
            | ["external-clients", _]
    )
}

/// Returns an agent that may see the requested resource, so that the operator can act as that
/// agent. Returns `None` for lists, and for paths that this function does not know.
async fn agent_with_access(app: &App, parts: &Parts) -> Result<Option<Agent>, ApiRejection> {
    let agent_id = match path_segments(parts).as_slice() {
        ["agents", "discover"] | ["messages" | "tasks", "dead-letters"] | ["tasks", "bulk"] => {
            return Ok(None);
        }
        ["agents", agent, ..] | ["analytics", "agents", agent, ..] => {
            let name = percent_decode_str(agent).decode_utf8_lossy();
            return find_by_id_or_did(app, &name).await.map(Some);
        }
        ["tasks", id, ..] => app
            .core
            .tasks
            .queries
            .get(path_id(id)?)
            .await
            .map(|task| task.client),
        ["hirings", id, ..] => app
            .core
            .tasks
            .hirings
            .get(path_id(id)?)
            .await
            .map(|hiring| hiring.client),
        ["messages", id, ..] => app
            .core
            .messages
            .get(path_id(id)?)
            .await
            .map(|message| message.from),
        ["negotiations", id] => app
            .core
            .negotiations
            .stored(path_id(id)?)
            .await
            .map(|negotiation| negotiation.client.agent),
        ["agreements", id, ..] => app
            .core
            .negotiations
            .agreement(path_id(id)?)
            .await
            .map(|agreement| agreement.client),
        ["payment-channels", id] => app
            .core
            .payments
            .stored(path_id(id)?)
            .await
            .map(|channel| channel.agent_a),
        ["teams", id, ..] => app
            .core
            .teams
            .stored(path_id(id)?)
            .await
            .map(|team| team.owner),
        ["ledger", ..] => {
            let query = parts.uri.query().unwrap_or_default();
            let Some(agent) = query
                .split('&')
                .find_map(|pair| pair.strip_prefix("agent_id="))
            else {
                return Ok(None);
            };
            Ok(path_id::<AgentId>(agent)?)
        }
        _ => return Ok(None),
    };
    Ok(Some(app.core.agents.get(agent_id?).await?))
}

/// An id in the path. A malformed id is `not_found`.
pub fn path_id<T: std::str::FromStr>(text: &str) -> Result<T, ApiRejection> {
    text.parse()
        .map_err(|_| ApiRejection(ErrorCode::NotFound.into()))
}
