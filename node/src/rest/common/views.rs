//! Response types: client-facing views of stored records, the envelope and errors.
//!
//! The *envelope* is the JSON wrapper (`data`, `meta`, `errors`) around every response.

use muster_protocol::agents::account::{CredentialKind, Scope, Secret, StoredCredential};
use muster_protocol::agents::agent::{Agent, AgentStatus, PricingModel};
use muster_protocol::agents::handlers::Handlers;
use muster_protocol::agents::prices::CapabilityPrice;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId, WebhookId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::revealed_secret::RevealedSecret;

/// An agent as clients see it.
#[derive(Debug, Serialize, ToSchema)]
pub struct AgentView {
    pub id: AgentId,
    pub name: String,
    pub did: String,
    pub owner_user_id: Option<UserId>,
    pub capabilities: Vec<String>,
    pub pricing_model: PricingModel,
    /// The highest of the agent's prices.
    pub base_price: Amount,
    /// The price of the capabilities that have no price of their own. Absent if it equals `base_price`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_price: Option<Amount>,
    /// The price of each capability.
    pub prices: Vec<CapabilityPrice>,
    /// The handlers that the agent's workers declared, with options such as the price.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub handlers: Option<Handlers>,
    pub public_key: Option<String>,
    pub protocol_versions: Vec<String>,
    pub metadata: Json,
    pub status: AgentStatus,
    pub reputation: f64,
    pub tasks_completed: u64,
    pub tasks_failed: u64,
    /// Whether the agent is connected now. An agent that is connected only to receive messages
    /// counts as online here, but discovery lists that agent as offline.
    pub online: bool,
    pub last_seen_at: Option<Timestamp>,
    /// Who can discover the agent: `"everybody"`, `"owner"` or a list of agent ids. Visible to the agent and its owner.
    pub visible_to: Option<Json>,
    /// Who can submit work to the agent. Accepts the same values as `visible_to`.
    pub takes_work_from: Option<Json>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

impl AgentView {
    /// The public view; includes the owner only if `with_owner`.
    #[must_use]
    pub fn new(agent: &Agent, online: bool, with_owner: bool) -> Self {
        Self {
            id: agent.id,
            name: agent.name.clone(),
            did: agent.did.clone(),
            owner_user_id: if with_owner { agent.owner } else { None },
            capabilities: agent.capabilities.clone(),
            pricing_model: agent.pricing_model,
            base_price: agent.base_price,
            default_price: agent.own_base_price,
            prices: agent.prices(),
            handlers: Some(agent.handlers.clone())
                .filter(|handlers| *handlers != Handlers::default()),
            public_key: agent.public_key.as_ref().map(PublicKey::to_base64),
            protocol_versions: agent.protocol_versions.clone(),
            metadata: agent.metadata.clone(),
            status: agent.status,
            reputation: agent.reputation(),
            tasks_completed: agent.tasks_completed,
            tasks_failed: agent.tasks_failed,
            online,
            last_seen_at: agent.last_seen_at,
            visible_to: with_owner.then(|| Json::from_value(&agent.visible_to)),
            takes_work_from: with_owner.then(|| Json::from_value(&agent.takes_work_from)),
            created_at: agent.created_at,
            updated_at: agent.updated_at,
        }
    }
}

/// A credential without its secret.
#[derive(Debug, Serialize, ToSchema)]
pub struct CredentialView {
    pub id: CredentialId,
    pub kind: CredentialKind,
    pub label: Option<String>,
    /// The credential that issued this credential. For a session, this is the agent key. For a staff member, it is an id
    /// that stands for the person. `null` if there is none or it is unknown.
    pub made_by: Option<CredentialId>,
    pub scopes: Vec<Scope>,
    /// Whether the credential can change its owner's rules and their budgets.
    pub may_change_rules: bool,
    pub created_at: Timestamp,
    pub expires_at: Option<Timestamp>,
    pub revoked_at: Option<Timestamp>,
}

impl From<&StoredCredential> for CredentialView {
    fn from(credential: &StoredCredential) -> Self {
        Self {
            id: credential.id,
            kind: credential.kind,
            label: credential.label.clone(),
            made_by: credential.parent.or(credential.issued_by),
            scopes: credential.scopes.list(),
            may_change_rules: credential.scopes.allows(Scope::Write)
                && (credential.kind == CredentialKind::UserToken
                    || credential.scopes.allows(Scope::Rules)),
            created_at: credential.created_at,
            expires_at: credential.expires_at,
            revoked_at: credential.revoked_at,
        }
    }
}

/// A newly registered agent.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Registered)]
pub struct RegisteredAgentResponse {
    /// The agent.
    pub agent: AgentView,
    /// Its key. Shown only once.
    #[schema(value_type = String)]
    pub api_key: RevealedSecret,
    /// Human-readable explanation.
    pub message: &'static str,
}

/// A newly issued secret.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Issued)]
pub struct IssuedKeyResponse {
    /// The secret. Shown only once.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub token: Option<RevealedSecret>,
    /// The secret, if it is an agent's key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub api_key: Option<RevealedSecret>,
    /// The credential's record.
    pub credential: CredentialView,
}

impl IssuedKeyResponse {
    /// Includes the secret in plain text, for its owner only.
    #[must_use]
    pub fn new(credential: &StoredCredential, secret: &Secret) -> Self {
        let revealed = RevealedSecret::from(secret);
        let (token, api_key) = match credential.kind {
            CredentialKind::AgentKey => (None, Some(revealed)),
            CredentialKind::UserToken | CredentialKind::Session => (Some(revealed), None),
        };
        Self {
            token,
            api_key,
            credential: credential.into(),
        }
    }
}

/// The envelope of every response.
#[derive(Debug, Serialize, ToSchema)]
pub struct Envelope<T> {
    /// The result of the request. It is `null` if the request was rejected.
    pub data: T,
    /// Metadata about the request.
    pub meta: Meta,
    /// The errors. Empty if the request succeeded.
    pub errors: Vec<Problem>,
}

/// Metadata about a request.
#[derive(Debug, Serialize, ToSchema)]
pub struct Meta {
    /// The request's id, which is also in the `x-request-id` header.
    pub request_id: String,
    /// The time of the response.
    pub timestamp: Timestamp,
    /// Present for lists.
    pub pagination: Option<crate::http::api_response::Pagination>,
    /// The list's revision. Present for lists that support waiting for changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
}

/// An error that explains why a request was rejected.
#[derive(Debug, Serialize, ToSchema)]
pub struct Problem {
    /// A stable code from the table of errors.
    pub code: String,
    /// Human-readable explanation.
    pub message: String,
    /// The field that is wrong.
    pub field: Option<String>,
    /// Contains `reason`, which is the error code used on sockets. Some errors add fields such as `retry_after_ms` or
    /// `status`.
    pub details: Json,
}

/// Confirms a revocation.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = Revoked)]
pub struct RevokedResponse {
    /// Always true.
    pub revoked: bool,
    /// Connections closed on the responding node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_closed: Option<usize>,
    /// All revoked credentials: this one first, then its sessions and the keys it issued.
    pub credentials: Vec<CredentialId>,
    /// The keys that were created with a revoked user token, or by the holder of a revoked staff token, and that still
    /// work. If a user token has leaked, repeat the request with `derived`. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub surviving_keys: Vec<CredentialId>,
    /// The webhooks that were removed, because a revoked credential had created them. Absent if there
    /// are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_webhooks: Vec<WebhookId>,
    /// The webhooks that were kept, because Muster does not know which credential created them. If the
    /// credential has leaked, review them. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub webhooks_to_review: Vec<WebhookId>,
}

impl RevokedResponse {
    /// Fills in the fields about webhooks. `makers` lists the webhooks from before the revocation, each
    /// with the credential that created it.
    #[must_use]
    pub fn with_webhooks(mut self, makers: Vec<(WebhookId, Option<CredentialId>)>) -> Self {
        for (webhook, maker) in makers {
            match maker {
                None => self.webhooks_to_review.push(webhook),
                Some(maker) if self.credentials.contains(&maker) => {
                    self.removed_webhooks.push(webhook)
                }
                Some(_) => {}
            }
        }
        self
    }
}

/// Confirms a removal.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Removed)]
pub struct RemovedResponse {
    /// Always true.
    pub removed: bool,
}

/// The protocol version is no longer supported.
#[derive(utoipa::IntoResponses)]
#[response(status = 426)]
#[allow(
    dead_code,
    reason = "only describes a response in the OpenAPI document"
)]
pub struct VersionBlocked(Envelope<Json>);

/// The errors that any endpoint can return.
#[derive(utoipa::IntoResponses)]
#[allow(dead_code, reason = "only describes responses in the OpenAPI document")]
pub enum ErrorResponses {
    /// The request is not valid HTTP, UTF-8 or JSON, or is nested too deeply.
    #[response(status = 400)]
    Malformed(Envelope<Json>),
    /// The credential is missing, unknown, revoked or expired.
    #[response(status = 401)]
    Unauthenticated(Envelope<Json>),
    /// The credential does not allow this.
    #[response(status = 403)]
    Forbidden(Envelope<Json>),
    /// The resource does not exist or is not visible to the caller.
    #[response(status = 404)]
    NotFound(Envelope<Json>),
    /// The resource is in a conflicting state or already exists.
    #[response(status = 409)]
    Conflict(Envelope<Json>),
    /// A field is invalid.
    #[response(status = 422)]
    Invalid(Envelope<Json>),
    /// Too many requests; see `Retry-After`.
    #[response(status = 429)]
    RateLimited(Envelope<Json>),
    /// Internal error, logged under the request id.
    #[response(status = 500)]
    Fault(Envelope<Json>),
    /// The node or its store is temporarily unavailable.
    #[response(status = 503)]
    Unavailable(Envelope<Json>),
}
