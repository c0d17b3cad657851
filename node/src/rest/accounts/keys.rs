//! Agent keys: issuing, listing and revoking.
//!
//! The store records which credential created each credential and webhook (`made_by`). Revoking a
//! key ends its sessions, the keys it issued and their webhooks in one transaction, and what an
//! expiring key issues expires no later. Creation locks the maker's row, so it cannot race with a
//! revocation. Sessions are short-lived, so what they create is attributed to their key; a rotated
//! key's successor takes its place in both directions. What a user's token issued is revoked with
//! it only on request.
//!
//! At the limit, a new key or token is refused, while a new session evicts the oldest. Ended
//! credentials are purged after 30 days.

use muster_protocol::agents::account::{CredentialKind, Owner};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId};
use muster_protocol::limit;

use crate::auth::{Caller, Terms};
use crate::http::answer::{Answer, Handled};
use crate::rest::admin::NewToken;
use crate::rest::agents::{maker_ended, own_agent};
use crate::rest::common::extract::{AgentInPath, Body, Pair, State};
use crate::rest::common::views::{CredentialView, Envelope, Issued, Refusals, Revoked};

/// Creates an additional key for your agent.
///
/// The operator can do this for any agent. The key is shown only once.
#[utoipa::path(post, path = "/api/v1/agents/{id}/credentials", request_body = NewToken,
    params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 201, body = Envelope<Issued>), Refusals))]
pub async fn create_key(
    app: State,
    caller: Caller,
    AgentInPath(id): AgentInPath,
    Body(new): Body<NewToken>,
) -> Handled {
    let agent = own_agent(&app, &caller, id).await?;
    let mut terms = Terms {
        made_by: caller.issuer(),
        ..new.terms(&app)?
    };

    // A new key cannot have more scopes than its issuer.
    let wanted = terms.scopes.list();
    if !wanted
        .iter()
        .all(|scope| caller.principal.scopes.allows(*scope))
    {
        return Err(ErrorCode::Forbidden.into());
    }

    // A key that an agent issues cannot outlive the issuing credential.
    if let (Some(mine), None) = (caller.principal.expires_at, caller.principal.user) {
        if terms.expires_at.is_some_and(|end| end > mine) {
            let message = "is too late. A new key cannot expire later than the credential that you use to create it";
            return Err(Refusal::field(ErrorCode::Forbidden, "expires_at", message).into());
        }
        terms.expires_at = terms.expires_at.or(Some(mine));
    }

    let (credential, secret) =
        app.auth
            .issue(CredentialKind::AgentKey, Owner::Agent(agent.id), terms);
    let created = app
        .core
        .accounts
        .add_credential(credential.clone(), secret.hash())
        .await;
    created.map_err(|error| {
        maker_ended(error, limit!(app.config.limits, credentials_per_owner_max))
    })?;
    Answer::created(&Issued::new(&credential, &secret))
}

/// Lists your agent's credentials, without their secrets.
#[utoipa::path(get, path = "/api/v1/agents/{id}/credentials",
    params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 200, body = Envelope<Vec<CredentialView>>), Refusals))]
pub async fn list_keys(app: State, caller: Caller, AgentInPath(id): AgentInPath) -> Handled {
    let agent = own_agent(&app, &caller, id).await?;
    let credentials = app
        .core
        .accounts
        .credentials_of(Owner::Agent(agent.id))
        .await?;
    Answer::ok(
        &credentials
            .iter()
            .map(CredentialView::from)
            .collect::<Vec<_>>(),
    )
}

/// Revokes a credential of the caller's agent and closes its sockets. All sessions, keys and webhooks derived from it,
/// directly or indirectly, end too.
#[utoipa::path(delete, path = "/api/v1/agents/{id}/credentials/{credential}",
    params(("id" = AgentId, Path, description = "The agent."), ("credential" = CredentialId, Path, description = "The credential's id.")),
    responses((status = 200, body = Envelope<Revoked>), Refusals))]
pub async fn revoke_key(
    app: State,
    caller: Caller,
    Pair(agent, credential): Pair<AgentId, CredentialId>,
) -> Handled {
    let agent = own_agent(&app, &caller, agent).await?;
    let (revoked, closed) = app
        .core
        .accounts
        .revoke(
            Owner::Agent(agent.id),
            credential,
            true,
            "credential revoked",
        )
        .await?;

    Answer::ok(&Revoked {
        revoked: true,
        connections_closed: Some(closed),
        credentials: revoked,
    })
}
