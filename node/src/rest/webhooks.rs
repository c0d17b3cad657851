//! Endpoints for webhooks: creating, listing, enabling, removing and testing them. A new webhook
//! belongs to the agent that the caller acts as, or else to the calling user. Users also see their
//! agents' webhooks, and the operator sees all webhooks.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;
use muster_actors::webhooks::NewWebhook;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId, DeliveryId, UserId, WebhookId};
use muster_protocol::base::json::is_default;
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{LostEvents, Webhook};
use muster_store::types::{AttemptEntry, WebhookScope};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::common::extract::{Body, Id, PageParams, Params, State, required_scope};
use super::common::views::{Envelope, ErrorResponses};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::revealed_secret::RevealedSecret;

/// A webhook to create.
#[derive(Deserialize, ToSchema)]
pub struct WebhookRequest {
    /// The receiver: an `https` or `http` URL with a public address.
    url: Option<String>,
    /// Alias of `url`.
    callback_url: Option<String>,
    /// Event names to subscribe to; all if omitted or empty.
    events: Option<Vec<String>>,
    /// Alias of `events`.
    event_types: Option<Vec<String>>,
    /// The signing secret, 8 to 256 characters. Generated if omitted.
    secret: Option<String>,
}

impl WebhookRequest {
    fn into_new_webhook(self) -> Result<NewWebhook, Refusal> {
        let conflicting_alias = |field, name: &str| {
            Refusal::field(
                ErrorCode::InvalidPayload,
                field,
                format!(
                    "is an alias of `{name}`, but you sent different values for the two fields. Send only \
                 `{name}`"
                ),
            )
        };

        let url = match (self.url, self.callback_url) {
            (Some(url), Some(alias_value)) if url != alias_value => {
                return Err(conflicting_alias("callback_url", "url"));
            }
            (Some(url), _) | (None, Some(url)) => url,
            (None, None) => {
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "url",
                    "is required",
                ));
            }
        };

        let events = match (self.events, self.event_types) {
            (Some(events), Some(alias_value)) if events != alias_value => {
                return Err(conflicting_alias("event_types", "events"));
            }
            (Some(events), _) | (None, Some(events)) => events,
            (None, None) => Vec::new(),
        };

        Ok(NewWebhook {
            url,
            events,
            secret: self.secret,
        })
    }
}

/// A webhook as its owner sees it.
#[derive(Serialize, ToSchema)]
pub struct WebhookView {
    pub id: WebhookId,
    pub url: String,
    pub callback_url: String,
    pub events: Vec<&'static str>,
    pub event_types: Vec<&'static str>,
    /// The owner, if it is an agent.
    pub agent_id: Option<AgentId>,
    /// The owner, if it is a user.
    pub user_id: Option<UserId>,
    /// The key or token that created the webhook. The webhook ends when that credential is revoked,
    /// but not when it expires or is rotated.
    pub made_by: Option<CredentialId>,
    /// False for webhooks created before `made_by` was recorded. These last until they are removed.
    pub maker_known: bool,
    /// Always null, because a webhook does not expire.
    pub expires_at: Option<Timestamp>,
    /// `active`, or `disabled` after days of failed deliveries.
    pub status: &'static str,
    pub created_at: Timestamp,
    /// When the current run of failed deliveries began.
    pub failing_since: Option<Timestamp>,
    pub disabled_at: Option<Timestamp>,
    /// Null unless the webhook has lost events.
    pub lost_events: Option<LostEvents>,
    /// Shown once, when it is created.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub secret: Option<RevealedSecret>,
}

impl From<&Webhook> for WebhookView {
    fn from(webhook: &Webhook) -> Self {
        Self {
            id: webhook.id,
            url: webhook.url.clone(),
            callback_url: webhook.url.clone(),
            events: webhook.events.names(),
            event_types: webhook.events.names(),
            agent_id: if let CredentialOwner::Agent(agent) = webhook.owner {
                Some(agent)
            } else {
                None
            },
            user_id: if let CredentialOwner::User(user) = webhook.owner {
                Some(user)
            } else {
                None
            },
            made_by: webhook.creator_credential,
            maker_known: webhook.creator_credential.is_some(),
            expires_at: None,
            status: if webhook.disabled_at.is_some() {
                "disabled"
            } else {
                "active"
            },
            created_at: webhook.created_at,
            failing_since: webhook.failing_since,
            disabled_at: webhook.disabled_at,
            lost_events: webhook.lost_events,
            secret: None,
        }
    }
}

fn webhook_owner(caller: &Caller) -> Result<CredentialOwner, Refusal> {
    match (caller.principal.agent, caller.principal.user) {
        (Some(agent), _) => Ok(CredentialOwner::Agent(agent)),
        (None, Some(user)) => Ok(CredentialOwner::User(user)),
        (None, None) => Err(ErrorCode::Forbidden.into()),
    }
}

/// Which webhooks the caller may manage.
pub struct WebhookAccess(WebhookScope);

impl FromRequestParts<Arc<App>> for WebhookAccess {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let origin = RequestOrigin::from_request_parts(parts, app).await?;
        let secret = presented_secret(&parts.headers);
        if let Some(operator) = app
            .auth
            .find_operator(secret.as_ref(), origin.address)
            .await?
        {
            operator.require(required_scope(parts))?;
            return Ok(Self(WebhookScope::Everybody));
        }

        let caller = Caller::from_request_parts(parts, app).await?;
        Ok(Self(match webhook_owner(&caller)? {
            CredentialOwner::User(user) => WebhookScope::UserAndAgents(user),
            agent @ CredentialOwner::Agent(_) => WebhookScope::OwnedBy(agent),
        }))
    }
}

/// Creates a webhook.
///
/// The webhook's secret is shown only once. The webhook lasts until it is removed, or the key or token
/// that created it is revoked. If you authenticate with a session, that is the session's agent key.
#[utoipa::path(post, path = "/api/v1/webhooks", request_body = WebhookRequest,
    responses((status = 201, body = Envelope<WebhookView>), ErrorResponses))]
pub async fn create(app: State, caller: Caller, Body(request): Body<WebhookRequest>) -> ApiResult {
    let webhook = app
        .core
        .webhooks
        .create(
            webhook_owner(&caller)?,
            caller.creator_credential_id,
            request.into_new_webhook()?,
        )
        .await?;
    ApiResponse::created(&WebhookView {
        secret: Some(webhook.secret.clone().into()),
        ..WebhookView::from(&webhook)
    })
}

/// Lists webhooks, oldest first, without secrets.
///
/// An agent sees its own webhooks. A user also sees their agents' webhooks, and the operator sees all webhooks. `limit`
/// defaults to the maximum.
#[utoipa::path(get, path = "/api/v1/webhooks", params(PageParams),
    security(("api_key" = []), ("bearer" = []), ("operator" = [])),
    responses((status = 200, body = Envelope<Vec<WebhookView>>), ErrorResponses))]
pub async fn list(
    app: State,
    WebhookAccess(scope): WebhookAccess,
    Params(page): Params<PageParams>,
) -> ApiResult {
    let limit = page.limit.or(Some(app.config.limits.page_items_max));
    let request = PageParams { limit, ..page }.to_page_request(&app)?;
    ApiResponse::page(&app.core.webhooks.list(scope, request).await?, |webhook| {
        WebhookView::from(webhook)
    })
}

/// Returns a webhook, without its secret.
#[utoipa::path(get, path = "/api/v1/webhooks/{id}", params(("id" = WebhookId, Path, description = "The webhook.")),
    security(("api_key" = []), ("bearer" = []), ("operator" = [])),
    responses((status = 200, body = Envelope<WebhookView>), ErrorResponses))]
pub async fn show(
    app: State,
    WebhookAccess(scope): WebhookAccess,
    Id(id): Id<WebhookId>,
) -> ApiResult {
    ApiResponse::ok(&WebhookView::from(&app.core.webhooks.get(scope, id).await?))
}

/// Enables a webhook that was disabled after days of failed deliveries.
///
/// The webhook keeps its id and secret, and receives the events that happen from now on. An active webhook is unchanged.
#[utoipa::path(post, path = "/api/v1/webhooks/{id}/enable", params(("id" = WebhookId, Path, description = "The webhook.")),
    security(("api_key" = []), ("bearer" = []), ("operator" = [])),
    responses((status = 200, body = Envelope<WebhookView>), ErrorResponses))]
pub async fn enable(
    app: State,
    WebhookAccess(scope): WebhookAccess,
    Id(id): Id<WebhookId>,
) -> ApiResult {
    let webhook = app.core.webhooks.enable(scope, id).await?;
    ApiResponse::ok(&WebhookView::from(&webhook))
}

/// Confirms the removal of a webhook.
#[derive(Serialize, ToSchema)]
pub struct RemovedWebhook {
    /// Always true.
    removed: bool,
    /// How many events were still waiting for the webhook, and will never be sent to it. Absent if
    /// there were none.
    #[serde(skip_serializing_if = "is_default")]
    #[schema(required = false)]
    undelivered_events: u64,
}

/// Removes a webhook and its pending deliveries.
#[utoipa::path(delete, path = "/api/v1/webhooks/{id}", params(("id" = WebhookId, Path, description = "The webhook.")),
    security(("api_key" = []), ("bearer" = []), ("operator" = [])),
    responses((status = 200, body = Envelope<RemovedWebhook>), ErrorResponses))]
pub async fn remove(
    app: State,
    WebhookAccess(scope): WebhookAccess,
    Id(id): Id<WebhookId>,
) -> ApiResult {
    let undelivered_events = app.core.webhooks.delete(scope, id).await?;
    ApiResponse::ok(&RemovedWebhook {
        removed: true,
        undelivered_events,
    })
}

/// An attempt to deliver.
#[derive(Serialize, ToSchema)]
pub struct AttemptView {
    /// `X-Webhook-Id`: the same for every attempt of a delivery.
    pub id: DeliveryId,
    pub event: String,
    pub attempt: u32,
    pub at: Timestamp,
    pub status: Option<u16>,
    pub error: Option<String>,
    pub duration_ms: u64,
    /// `delivered`, `retry` or `dead`.
    pub outcome: String,
}

impl From<AttemptEntry> for AttemptView {
    fn from(entry: AttemptEntry) -> Self {
        Self {
            id: entry.delivery,
            event: entry.event,
            attempt: entry.attempt,
            at: entry.attempted.at,
            status: entry.attempted.status,
            error: entry.attempted.error,
            duration_ms: entry.attempted.duration_ms,
            outcome: entry.outcome,
        }
    }
}

/// Lists a webhook's last 100 delivery attempts, newest first.
#[utoipa::path(get, path = "/api/v1/webhooks/{id}/deliveries",
    params(("id" = WebhookId, Path, description = "The webhook.")),
    security(("api_key" = []), ("bearer" = []), ("operator" = [])),
    responses((status = 200, body = Envelope<Vec<AttemptView>>), ErrorResponses))]
pub async fn deliveries(
    app: State,
    WebhookAccess(scope): WebhookAccess,
    Id(id): Id<WebhookId>,
) -> ApiResult {
    let attempts = app.core.webhooks.attempts(scope, id).await?;
    let views: Vec<_> = attempts.into_iter().map(AttemptView::from).collect();
    ApiResponse::ok(&views)
}

/// A test delivery.
#[derive(Serialize, ToSchema)]
pub struct Trial {
    /// `X-Webhook-Id` of the delivery.
    delivery_id: DeliveryId,
}

/// Sends the event `webhook.test` to a webhook, regardless of its subscriptions.
#[utoipa::path(post, path = "/api/v1/webhooks/{id}/test", params(("id" = WebhookId, Path, description = "The webhook.")),
    security(("api_key" = []), ("bearer" = []), ("operator" = [])),
    responses((status = 202, body = Envelope<Trial>), ErrorResponses))]
pub async fn test(
    app: State,
    WebhookAccess(scope): WebhookAccess,
    Id(id): Id<WebhookId>,
) -> ApiResult {
    let delivery_id = app.core.webhooks.test(scope, id).await?;
    ApiResponse::accepted(&Trial { delivery_id })
}
