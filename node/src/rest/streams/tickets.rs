//! Tickets for event streams. A browser's `EventSource` cannot set headers, so it passes a ticket
//! in the URL. Because URLs end up in logs, a ticket opens only one task's stream, and expires if
//! it is still unused after a minute.
//!
//! A ticket is created by a user, an agent or an end user, and is stored with a hash of its
//! creator's credential.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;
use muster_protocol::agents::account::{CredentialOwner, Principal, Scope, Secret};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::limits::Tenant;
use muster_store::StoreError;
use muster_store::types::StreamTicket;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::events::is_resuming;
use crate::app::App;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::{presented_secret, secret_from_standard_headers};
use crate::http::revealed_secret::RevealedSecret;
use crate::rest::common::extract::{Id, State, caller, read_query, required_scope};
use crate::rest::common::party::{AccountOrEndUser, end_user};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// A ticket expires if it is not first used within this time.
const UNUSED_TTL_MS: i64 = 60_000;
/// How long a ticket remains valid after each use. This is longer than any connection lasts.
const USED_TTL_MS: i64 = 30 * 24 * 3_600_000;

/// A new stream ticket.
#[derive(Serialize, ToSchema)]
pub struct TicketView {
    /// For `?ticket=`; shown only once.
    #[schema(value_type = String)]
    pub ticket: RevealedSecret,
}

/// Creates a stream ticket for clients that cannot set headers.
///
/// Use the ticket within a minute, as `GET /api/v1/tasks/{id}/stream?ticket=…`. You can then
/// reconnect with the same ticket. The ticket expires with the credential that created it. Once the
/// task has ended, the ticket also expires after an hour without use. Creating a ticket requires
/// the same scopes as reading the stream.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/stream-tickets",
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 201, body = Envelope<TicketView>, description = "The ticket, which is shown only once."), ErrorResponses))]
pub async fn create(app: State, creator: TicketCreator, Id(task): Id<TaskId>) -> ApiResult {
    let TicketCreator { party, secret } = creator;
    let principal = party.principal();
    app.core
        .tasks
        .access
        .authorize_stream_reader(party.requester(), task)
        .await?;

    let environment = &app.core.environment;
    let now = environment.now();
    let ticket = Secret::generate_ticket(environment.random());
    let owner = match (principal.user, principal.agent) {
        (Some(user), _) => CredentialOwner::User(user),
        (None, Some(agent)) => CredentialOwner::Agent(agent),
        // Each ticket needs an owner, because the number of tickets is limited per owner. An owner
        // must be a user or an agent, and an end user is neither. So make up an agent id from the
        // end user's credential id. Each end user then gets a separate quota.
        (None, None) if party.end_user().is_some() => {
            CredentialOwner::Agent(AgentId::from_bytes(*principal.credential.as_bytes()))
        }
        (None, None) => return Err(ErrorCode::Forbidden.into()),
    };

    let stored_ticket = StreamTicket {
        hash: ticket.hash(),
        task,
        issuer_hash: secret.as_ref().unwrap_or(&ticket).hash(),
        end_user: party.end_user().map(|user| user.identity.clone()),
        owner,
        agent: principal.agent,
        is_used: false,
        expires_at: now.plus_ms(UNUSED_TTL_MS),
    };

    app.core
        .accounts
        .create_stream_ticket(stored_ticket, now)
        .await?;
    ApiResponse::created(&TicketView {
        ticket: RevealedSecret::from(&ticket),
    })
}

/// The caller that creates a stream ticket, together with the caller's secret. A ticket grants read
/// access to a stream, so the caller must be allowed to read too.
pub struct TicketCreator {
    party: AccountOrEndUser,
    /// `None` for an end user.
    secret: Option<Secret>,
}

impl FromRequestParts<Arc<App>> for TicketCreator {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        if let Some(user) = end_user(parts, app).await? {
            return Ok(Self {
                party: AccountOrEndUser::EndUser(user),
                secret: None,
            });
        }

        let party = AccountOrEndUser::Account(caller(parts, app, Scope::Connect).await?);
        let secret = presented_secret(&parts.headers).ok_or(ErrorCode::Unauthenticated)?;
        Ok(Self {
            party,
            secret: Some(secret),
        })
    }
}

/// A stream's reader, authenticated by credential or ticket.
pub struct StreamReaderCaller(pub AccountOrEndUser);

impl FromRequestParts<Arc<App>> for StreamReaderCaller {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        #[derive(Deserialize)]
        struct TicketParam {
            ticket: Option<String>,
        }

        if let Some(user) = end_user(parts, app).await? {
            return Ok(Self(AccountOrEndUser::EndUser(user)));
        }

        let presented_ticket = read_query::<TicketParam>(&parts.uri)
            .ok()
            .and_then(|params| params.ticket);

        // Ignore the ticket if the request has a credential in a standard header. A fallback header
        // such as `apikey` does not override the ticket, because API gateways put their own keys
        // there.
        let presented_ticket = if secret_from_standard_headers(&parts.headers).is_none() {
            presented_ticket
        } else {
            None
        };
        let Some(presented_ticket) = presented_ticket else {
            // If this is the first read of the stream, a cached check of the credential is enough.
            // Such a read usually comes right after the same client submitted the task, when its
            // credential was just checked. A read that resumes a stream gets the normal check.
            if parts.uri.query().is_none_or(|query| query == "parts=true")
                && !is_resuming(&parts.uri, &parts.headers)
            {
                return Ok(Self(
                    AccountOrEndUser::from_request_parts(parts, app).await?,
                ));
            }
            return Ok(Self(AccountOrEndUser::Account(
                caller(parts, app, required_scope(parts)).await?,
            )));
        };

        let Id(task) = Id::<TaskId>::from_request_parts(parts, app).await?;
        let client_ip = RequestOrigin::from_request_parts(parts, app).await?.address;
        let party = authenticate_ticket(
            app,
            &presented_ticket,
            task,
            is_resuming(&parts.uri, &parts.headers),
            client_ip,
        )
        .await?;

        app.core
            .cluster_usage
            .check_request_rate(party.principal().credential, party.principal().tenant)?;
        Ok(Self(party))
    }
}

/// Checks a ticket and returns the caller that created it. The ticket's holder reads the stream
/// with that caller's rights.
async fn authenticate_ticket(
    app: &App,
    presented_ticket: &str,
    task: TaskId,
    is_resuming: bool,
    client_ip: IpAddr,
) -> Result<AccountOrEndUser, ApiRejection> {
    let ticket = Secret::parse(presented_ticket.trim()).ok_or_else(invalid_ticket)?;
    // Read the node's revocation count before reading the ticket from the store. If the ticket's
    // credential is revoked during that read, the revocation has a higher count. The node then
    // notices the revocation, and closes the new stream.
    let revocations_seen = app.core.connections.revocation_count();
    let now = app.core.environment.now();
    let ticket_error = |error: StoreError| {
        if error == StoreError::NotFound {
            invalid_ticket()
        } else {
            error.into()
        }
    };

    let new_expiry = now.plus_ms(USED_TTL_MS);
    let ticket = app
        .core
        .accounts
        .use_stream_ticket(ticket.hash(), task, now, new_expiry)
        .await
        .map_err(ticket_error)?;

    // After the task has ended, a ticket that was already used can only resume the stream. It
    // cannot read the stream from the beginning again.
    if ticket.is_used && !is_resuming && app.core.tasks.queries.get(task).await?.status.is_final() {
        return Err(invalid_ticket());
    }

    if let Some(identity) = ticket.end_user {
        let mut caller = app
            .end_users
            .caller_for_identity(identity, client_ip)
            .await?;
        // Skip the check of the token's `targets` (the capabilities and agents that it may call).
        // That check was made when the ticket was created.
        caller.user.targets = None;
        return Ok(AccountOrEndUser::EndUser(Arc::new(caller)));
    }

    let (credential, agent) = app
        .core
        .accounts
        .caller_by_hash(ticket.issuer_hash)
        .await
        .map_err(ticket_error)?;
    if !credential.is_live(now) {
        return Err(invalid_ticket());
    }

    let is_active = |agent: &Agent| agent.status.may_connect();
    let tenant = match (
        agent.as_ref().and_then(|agent| agent.owner),
        credential.owner,
    ) {
        (Some(user), _) | (None, CredentialOwner::User(user)) => Tenant::User(user),
        (None, CredentialOwner::Agent(agent)) => Tenant::Agent(agent),
    };

    let (user, agent) = match (credential.owner, ticket.agent) {
        (CredentialOwner::Agent(_), _) => (
            None,
            Some(agent.filter(is_active).ok_or(ErrorCode::Forbidden)?.id),
        ),
        (CredentialOwner::User(user), None) => (Some(user), None),
        (CredentialOwner::User(user), Some(agent_id)) => {
            let agent = app.core.agents.get(agent_id).await?;
            let is_own_active_agent = is_active(&agent) && agent.owner == Some(user);
            if !is_own_active_agent {
                return Err(ErrorCode::Forbidden.into());
            }
            (Some(user), Some(agent_id))
        }
    };

    Ok(AccountOrEndUser::from(Principal {
        address: Some(client_ip),
        credential: credential.id,
        kind: credential.kind,
        agent,
        user,
        scopes: credential.scopes,
        expires_at: credential.expires_at,
        revocations_seen,
        revocation_id: None,
        staff: None,
        tenant,
    }))
}

fn invalid_ticket() -> ApiRejection {
    let message = "the stream ticket in the URL has expired or is for another task. Create a new stream \
        ticket, and use it within a minute";
    ApiRejection(Refusal::with_message(ErrorCode::Unauthenticated, message))
}
