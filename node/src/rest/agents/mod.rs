//! Endpoints for agents: registration, updates and public keys. The submodules cover discovery,
//! block lists and analytics.
//!
//! To replace its public key A with B, an agent uses A to sign a statement that names B. That
//! statement is valid whenever A is the agent's current key. If the agent later went back to A,
//! anyone could send the old statement again and switch the key to B. For that reason, only the
//! operator can restore an old key.
//!
//! An agent's *DID* (decentralized identifier) is its unique public name. In this file, to *claim*
//! an agent is to become its owner.

pub mod analytics;
pub mod blocks;
pub mod discovery;

use muster_protocol::agents::account::{CredentialKind, CredentialOwner, Scope, Scopes};
use muster_protocol::agents::agent::{
    Agent, AgentRegistration, AgentStatus, PricingModel, check_capabilities, merge_metadata,
};
use muster_protocol::agents::audience::{AgentAudience, Viewer};
use muster_protocol::agents::capability::has;
use muster_protocol::agents::handlers::{HandlerChanges, ON_OFFER_FOR};
use muster_protocol::agents::input_schemas::{HandlerVersions, SchemaChanges, validate_changes};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::limit;
use muster_protocol::limits::{Limit, Limits};
use muster_protocol::signing::{PublicKey, public_key_statement};
use muster_store::StoreError;
use muster_store::types::RECORD_BYTES;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::common::extract::{AgentInPath, Body, Id, ME, PageParams, Params, State};
use super::common::views::{
    AgentView, Envelope, ErrorResponses, RegisteredAgentResponse, VersionBlocked,
};
use crate::app::App;
use crate::auth::{Caller, CredentialOptions};
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::revealed_secret::RevealedSecret;

/// An agent to register.
#[derive(Deserialize, ToSchema)]
pub struct NewAgent {
    /// The agent's profile.
    agent: AgentRegistration,
    /// Whether the agent's first key gets the scope `rules`, with which it can change its owner's rules. Requires a user
    /// token.
    #[serde(default)]
    rules_scope: bool,
}

const KEY_MESSAGE: &str = "Save the api_key now. It is shown only once.";

/// Registers an agent.
///
/// If the request has a user token, the agent belongs to that user. Otherwise it has no owner, which is possible only if
/// the operator has set `accounts.open_registration`.
#[utoipa::path(post, path = "/api/v1/agents/register", request_body = NewAgent, security(()),
    responses((status = 201, body = Envelope<RegisteredAgentResponse>), VersionBlocked, ErrorResponses))]
pub async fn register(
    app: State,
    origin: RequestOrigin,
    headers: http::HeaderMap,
    Body(new): Body<NewAgent>,
) -> ApiResult {
    let secret = presented_secret(&headers);
    // If the request has a user token, that user will own the agent. The operator's token is
    // treated like no credential, and so is a staff token, because they own no agents.
    let operator = app
        .auth
        .find_operator(secret.as_ref(), origin.address)
        .await?;
    let presented_credential = if operator.is_some() {
        None
    } else {
        app.auth
            .find_optional_credential(secret.as_ref(), origin.address)
            .await?
    };
    if let Some(credential) = presented_credential
        && let CredentialOwner::User(user) = credential.owner
    {
        if !credential.scopes.allows(Scope::Write) {
            return Err(ErrorCode::Forbidden.into());
        }
        return create_agent(&app, new, Some(user), Some(credential.issuer_id())).await;
    }

    if !app.config.accounts.open_registration {
        let message = "registration requires a user token, because `accounts.open_registration` is false. The \
            operator can create a token with `muster user create` and `muster token create`, or set \
            `accounts.open_registration = true` for a public marketplace";
        return Err(Refusal::with_message(ErrorCode::Forbidden, message).into());
    }

    app.may_register(origin.address)?;
    create_agent(&app, new, None, None).await
}

/// Registers an agent that belongs to the caller.
#[utoipa::path(post, path = "/api/v1/agents", request_body = NewAgent,
    responses((status = 201, body = Envelope<RegisteredAgentResponse>), VersionBlocked, ErrorResponses))]
pub async fn create(app: State, caller: Caller, Body(new): Body<NewAgent>) -> ApiResult {
    let user = require_user(&caller)?;
    create_agent(&app, new, Some(user), Some(caller.creator_credential_id)).await
}

fn require_user(caller: &Caller) -> Result<UserId, ApiRejection> {
    let forbidden = || {
        ApiRejection(Refusal::with_message(
            ErrorCode::Forbidden,
            "this request requires a user token",
        ))
    };
    caller.principal.user.ok_or_else(forbidden)
}

/// Creates an agent with its first key, and responds with both.
pub async fn create_agent(
    app: &App,
    new: NewAgent,
    owner: Option<UserId>,
    made_by: Option<CredentialId>,
) -> ApiResult {
    let environment = &app.core.environment;
    let now = environment.now();
    let id = AgentId::new(now, environment.id_entropy());
    let sets_visible_to = new.agent.visible_to.is_some();
    let sets_takes_work_from = new.agent.takes_work_from.is_some();
    let mut agent = new.agent.into_agent(id, owner, now, &app.config.limits)?;

    // If the request does not say who can discover the agent or submit work to it, the configured
    // default applies. An agent without an owner stays open, because nobody could reach it otherwise.
    if owner.is_some() && !sets_visible_to {
        agent.visible_to = app.config.accounts.new_agents.into();
    }
    if owner.is_some() && !sets_takes_work_from {
        agent.takes_work_from = app.config.accounts.new_agents.into();
    }

    let scopes = match (new.rules_scope, owner) {
        (false, _) => Scopes::DEFAULT,
        (true, Some(_)) => Scopes::ALL,
        (true, None) => {
            let message = "requires a user token";
            return Err(Refusal::field(ErrorCode::Forbidden, "rules_scope", message).into());
        }
    };

    // The new record must fit in the owner's storage quota.
    app.core
        .quotas
        .admit(owner, RECORD_BYTES + agent.metadata.as_bytes().len())
        .await?;

    let options = CredentialOptions {
        scopes,
        made_by,
        ..CredentialOptions::default()
    };
    let (credential, secret) = app.auth.issue(
        CredentialKind::AgentKey,
        CredentialOwner::Agent(agent.id),
        options,
    );
    let created = app
        .core
        .agents
        .create(agent.clone(), credential, secret.hash())
        .await;

    created.map_err(|error| match error {
        StoreError::AlreadyExists => ApiRejection(Refusal::field(
            ErrorCode::AlreadyExists,
            "did",
            "an agent with this DID already exists",
        )),
        other => issuance_error(other, limit!(app.config.limits, agents_per_user_max)),
    })?;

    ApiResponse::created(&RegisteredAgentResponse {
        agent: AgentView::new(&agent, false, true),
        api_key: RevealedSecret::from(&secret),
        message: KEY_MESSAGE,
    })
}

/// Converts the store's error for a new credential or webhook. `NotFound` means that the issuing
/// credential was revoked during the request, which is an ordinary authentication failure.
pub(super) fn issuance_error(error: StoreError, limit: Limit) -> ApiRejection {
    match error {
        StoreError::NotFound => ErrorCode::Unauthenticated.into(),
        other => other.into_refusal_with_limit(limit).into(),
    }
}

/// Lists the caller's agents, newest first. The operator sees all.
#[utoipa::path(get, path = "/api/v1/agents", params(PageParams),
    responses((status = 200, body = Envelope<Vec<AgentView>>), ErrorResponses))]
pub async fn list(app: State, caller: Caller, Params(page): Params<PageParams>) -> ApiResult {
    let page = page.to_page_request(&app)?;
    let page = if caller.is_operator() && caller.principal.user.is_none() {
        app.core.agents.list(page).await?
    } else {
        app.core
            .agents
            .owned_by(require_user(&caller)?, page)
            .await?
    };
    ApiResponse::page(&page, |agent| {
        AgentView::new(agent, app.core.is_online_for_messages(agent.id), true)
    })
}

/// Agents to claim.
#[derive(Deserialize, ToSchema)]
pub struct Claims {
    /// The agents, each with its key as proof of control.
    agents: Vec<Claim>,
}

/// An agent to claim.
#[derive(Deserialize, ToSchema)]
pub struct Claim {
    /// The agent.
    #[serde(alias = "id")]
    agent_id: AgentId,
    /// Its key.
    api_key: String,
}

/// The outcome of a claim.
#[derive(Serialize, ToSchema)]
pub struct Claimed {
    /// The agent.
    agent_id: AgentId,
    /// Whether it belongs to the caller now.
    assigned: bool,
    /// Why the claim failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
}

/// Makes the caller the owner of agents that have no owner yet.
///
/// The request must include each agent's key.
#[utoipa::path(post, path = "/api/v1/agents/assign", request_body = Claims,
    responses((status = 200, body = Envelope<Vec<Claimed>>), ErrorResponses))]
pub async fn assign(
    app: State,
    caller: Caller,
    origin: RequestOrigin,
    Body(claims): Body<Claims>,
) -> ApiResult {
    let user = require_user(&caller)?;
    if claims.agents.len() > app.config.limits.page_items_max {
        let refusal = Refusal::field(
            ErrorCode::InvalidPayload,
            "agents",
            "is a list with too many items. Split the list across several requests",
        );
        return Err(refusal
            .with_limit(&limit!(app.config.limits, page_items_max))
            .into());
    }

    let mut results = Vec::new();
    for claim in claims.agents {
        let reason = assign_to_user(&app, user, &claim, &origin)
            .await
            .err()
            .map(|refused| refused.0.code.reason());
        results.push(Claimed {
            agent_id: claim.agent_id,
            assigned: reason.is_none(),
            reason,
        });
    }

    ApiResponse::ok(&results)
}

async fn assign_to_user(
    app: &App,
    user: UserId,
    claim: &Claim,
    origin: &RequestOrigin,
) -> Result<(), ApiRejection> {
    let secret = muster_protocol::agents::account::Secret::parse(&claim.api_key);
    let key_caller = app
        .auth
        .authenticate(secret.as_ref(), None, origin.address)
        .await?;
    if key_caller.principal.kind != CredentialKind::AgentKey
        || key_caller.principal.agent != Some(claim.agent_id)
    {
        return Err(ErrorCode::Unauthenticated.into());
    }

    // Transferring ownership counts as a write.
    key_caller.principal.require(Scope::Write)?;
    Ok(app.core.agents.claim(claim.agent_id, user).await?)
}

/// Finds an agent by id or DID, without a visibility check.
pub async fn find_by_id_or_did(app: &App, name: &str) -> Result<Agent, ApiRejection> {
    let found = match name.parse() {
        Ok(id) => app.core.agents.get(id).await,
        Err(_) => app.core.agents.by_did(name).await,
    };
    Ok(found?)
}

/// Finds an agent by id or DID. A caller can always find itself and the agents that it owns. Any
/// other agent is reported as `not_found` if it is not visible to the caller, blocks the caller, or
/// is blocked by the caller.
pub async fn find_visible_agent(
    app: &App,
    caller: &Caller,
    name: &str,
) -> Result<Agent, ApiRejection> {
    let agent = match caller.principal.agent {
        Some(id) if name == ME => app.core.agents.get(id).await?,
        _ => find_by_id_or_did(app, name).await?,
    };
    if is_or_owns(caller, &agent) {
        return Ok(agent);
    }

    let viewer = Viewer {
        agent: caller.principal.agent,
        owner: owner_of(caller),
    };
    if !agent.is_visible_to(&viewer) {
        return Err(ErrorCode::NotFound.into());
    }

    if let Some(viewer) = viewer.agent
        && app
            .core
            .blocks
            .hidden_from(viewer)
            .await?
            .contains(&agent.id)
    {
        return Err(ErrorCode::NotFound.into());
    }

    Ok(agent)
}

/// Returns an agent, by id or DID.
#[utoipa::path(get, path = "/api/v1/agents/{id}",
    params(("id" = String, Path, description = "The agent's id or DID, or `me`.")),
    responses((status = 200, body = Envelope<AgentView>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(name): Id<String>) -> ApiResult {
    let agent = find_visible_agent(&app, &caller, &name).await?;
    let is_own = is_or_owns(&caller, &agent);

    // An agent that is hidden from discovery, such as a draft or a suspended agent, is visible only
    // to itself and its owner.
    if !is_own && !agent.status.is_discoverable() {
        return Err(ErrorCode::NotFound.into());
    }

    // The response names the agent's owner only if the caller is the agent itself, its owner, or
    // another agent of that owner.
    let shows_owner = is_own || agent.owner.is_some() && agent.owner == owner_of(&caller);
    ApiResponse::ok(&AgentView::new(
        &agent,
        app.core.is_online_for_messages(agent.id),
        shows_owner,
    ))
}

/// The calling user, or the owner of the calling agent.
fn owner_of(caller: &Caller) -> Option<UserId> {
    caller
        .principal
        .user
        .or_else(|| caller.agent.as_ref().and_then(|agent| agent.owner))
}

/// Whether the caller is the agent, or owns it.
fn is_or_owns(caller: &Caller, agent: &Agent) -> bool {
    let is_agent_itself =
        caller.principal.user.is_none() && caller.principal.agent == Some(agent.id);
    let is_owner = caller.principal.user.is_some() && caller.principal.user == agent.owner;
    is_agent_itself || is_owner
}

/// The agent, if the caller is or owns it; otherwise `not_found`.
pub async fn require_own_agent(
    app: &App,
    caller: &Caller,
    id: AgentId,
) -> Result<Agent, ApiRejection> {
    match app.core.agents.get(id).await {
        Ok(agent) if is_or_owns(caller, &agent) => Ok(agent),
        // Another owner's agent gets the same error as a missing agent, so that its existence is
        // not revealed.
        Ok(_) | Err(StoreError::NotFound) => Err(ErrorCode::NotFound.into()),
        Err(error) => Err(error.into()),
    }
}

/// Fields to update. Omitted fields are unchanged.
#[derive(Deserialize, ToSchema)]
pub struct AgentChanges {
    /// Display name.
    name: Option<String>,
    /// The agent's capabilities.
    capabilities: Option<Vec<String>>,
    /// Capabilities to add. Several processes that share an agent can safely add capabilities at the same time.
    add_capabilities: Option<Vec<String>>,
    /// Capabilities to remove, together with their prices and offer handlers. Other owners' open tasks for them
    /// are cancelled and refunded. Leaving a name out of `capabilities` cancels nothing.
    remove_capabilities: Option<Vec<String>>,
    /// Maps each capability to the JSON Schema of its input. `null` removes a schema. Protocol endpoints and the console
    /// show these schemas.
    #[schema(value_type = Option<Object>)]
    input_schemas: Option<SchemaChanges>,
    /// Maps each key of `input_schemas` to the version of its handler, which is 0 by default. A schema does not
    /// replace that of a higher version.
    #[schema(value_type = Option<Object>)]
    handler_versions: Option<HandlerVersions>,
    /// Declares the agent's task handlers. Each key is a capability, and its value has the
    /// handler's options, such as `price`, `metered`, `agreement_ms` and `handoffs`.
    /// An agent can also receive messages, offers or
    /// votes as tasks. For that, use one of the keys `on:<message type>`, `on:offer`,
    /// `on:offer:<capability>` or `on:vote`, with the value `{}`. The value `null` removes such a
    /// handler. For a capability, `null` removes only its options.
    #[schema(value_type = Option<Object>)]
    handlers: Option<HandlerChanges>,
    /// How it prices its work.
    pricing_model: Option<PricingModel>,
    /// Sets the default price, unless the value equals the `base_price` that the agent already shows. You
    /// can therefore send back an agent that you have read.
    base_price: Option<Amount>,
    /// Sets the default price, which applies to the capabilities that have no price of their own. If you
    /// send both fields, this one counts only if `base_price` is unchanged.
    default_price: Option<Amount>,
    /// Merged into the existing metadata; `null` removes a key.
    metadata: Option<Json>,
    /// `active`, `inactive` or `draft`. Only the operator sets other statuses.
    status: Option<AgentStatus>,
    /// Who can discover the agent: `"everybody"`, `"owner"` (agents of the same owner), or a list of agent ids. A list
    /// also allows the owner's agents. If the agent has an owner, only the owner can change this.
    visible_to: Option<Json>,
    /// Who can submit work to the agent. Accepts the same values as `visible_to`.
    takes_work_from: Option<Json>,
    /// The same fields, nested as in a registration.
    #[schema(value_type = Option<Object>)]
    agent: Option<Box<AgentChanges>>,
}

impl AgentChanges {
    /// Merges the top-level fields with those nested under `agent`.
    fn flatten(self) -> Self {
        let Some(inner) = self.agent else { return self };
        let inner = inner.flatten();
        Self {
            name: self.name.or(inner.name),
            capabilities: self.capabilities.or(inner.capabilities),
            add_capabilities: self.add_capabilities.or(inner.add_capabilities),
            remove_capabilities: self.remove_capabilities.or(inner.remove_capabilities),
            input_schemas: self.input_schemas.or(inner.input_schemas),
            handler_versions: self.handler_versions.or(inner.handler_versions),
            handlers: self.handlers.or(inner.handlers),
            pricing_model: self.pricing_model.or(inner.pricing_model),
            base_price: self.base_price.or(inner.base_price),
            default_price: self.default_price.or(inner.default_price),
            metadata: self.metadata.or(inner.metadata),
            status: self.status.or(inner.status),
            visible_to: self.visible_to.or(inner.visible_to),
            takes_work_from: self.takes_work_from.or(inner.takes_work_from),
            agent: None,
        }
    }

    /// Returns the default price that the changes set, if any. An agent's `base_price` shows its
    /// highest price, which must not become the default price just because it was sent back.
    fn new_default_price(&self, agent: &Agent) -> Option<Amount> {
        let changed_price = self.base_price.filter(|price| *price != agent.base_price);
        changed_price.or(self.default_price)
    }

    /// Returns the capabilities that the agent will have after these changes.
    fn resulting_capabilities(
        &self,
        agent: &Agent,
        limits: &Limits,
    ) -> Result<Vec<String>, Refusal> {
        let mut capabilities = self
            .capabilities
            .as_ref()
            .unwrap_or(&agent.capabilities)
            .clone();

        if let Some(removed) = &self.remove_capabilities {
            check_capabilities(removed, limits)
                .map_err(|refusal| refusal.for_field("remove_capabilities"))?;
            if self
                .add_capabilities
                .iter()
                .flatten()
                .any(|added| has(removed, added))
            {
                let message = "must not contain a capability that is also in `add_capabilities`";
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "remove_capabilities",
                    message,
                ));
            }
            capabilities.retain(|capability| !has(removed, capability));
        }

        for added in self.add_capabilities.iter().flatten() {
            if !has(&capabilities, added) {
                capabilities.push(added.clone());
                check_capabilities(&capabilities, limits)
                    .map_err(|refusal| refusal.for_field("add_capabilities"))?;
            }
        }

        Ok(capabilities)
    }

    /// Returns the changes to the handlers, including the removal of the handlers of removed
    /// capabilities.
    fn handler_changes(&self) -> HandlerChanges {
        let mut changes = self.handlers.clone().unwrap_or_default();
        for capability in self.remove_capabilities.iter().flatten() {
            changes.insert(capability.clone(), None);
            changes.insert(format!("{ON_OFFER_FOR}{capability}"), None);
        }
        changes
    }

    /// Parses the new values of `visible_to` and `takes_work_from`, and returns them in that order.
    /// If the agent has an owner, the agent may not change these fields with its own key.
    fn audiences(
        &self,
        caller: &Caller,
        agent: &Agent,
        limits: &Limits,
    ) -> Result<[Option<AgentAudience>; 2], Refusal> {
        let parse =
            |value: &Option<Json>, field: &'static str| -> Result<Option<AgentAudience>, Refusal> {
                let Some(value) = value else { return Ok(None) };
                if agent.owner.is_some() && caller.principal.user.is_none() {
                    return Err(Refusal::field(
                        ErrorCode::Forbidden,
                        field,
                        "only the agent's owner can change this field. Use the owner's user token",
                    ));
                }
                Ok(Some(AgentAudience::from_json(value, field, limits)?))
            };

        let visible_to = parse(&self.visible_to, "visible_to")?;
        let takes_work_from = parse(&self.takes_work_from, "takes_work_from")?;
        Ok([visible_to, takes_work_from])
    }
}

/// Updates the caller's agent, and notifies its subscribers.
///
/// You can use `me` as the id.
#[utoipa::path(put, path = "/api/v1/agents/{id}", request_body = AgentChanges,
    params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 200, body = Envelope<AgentView>), ErrorResponses))]
pub async fn update(
    app: State,
    caller: Caller,
    AgentInPath(id): AgentInPath,
    Body(changes): Body<AgentChanges>,
) -> ApiResult {
    let changes = changes.flatten();
    let current_agent = require_own_agent(&app, &caller, id).await?;
    let limits = &app.config.limits;
    let [visible_to, takes_work_from] = changes.audiences(&caller, &current_agent, limits)?;

    if let Some(name) = &changes.name {
        muster_protocol::agents::account::check_name(name, limits)?;
    }
    if let Some(capabilities) = &changes.capabilities {
        check_capabilities(capabilities, limits)?;
    }

    if changes.status.is_some_and(|status| !status.may_connect()) {
        return Err(Refusal::field(
            ErrorCode::Forbidden,
            "status",
            "only the operator can suspend or ban an agent",
        )
        .into());
    }

    let schemas = match &changes.input_schemas {
        Some(schemas) => Some(validate_changes(
            schemas,
            changes.handler_versions.as_ref(),
            &changes.resulting_capabilities(&current_agent, limits)?,
            limits,
        )?),
        None => None,
    };

    let handler_changes = changes.handler_changes();
    let removed_capabilities = changes.remove_capabilities.as_deref().unwrap_or_default();
    let agent = app
        .core
        .agent_updater
        .change_and_unregister(id, removed_capabilities, |agent| {
            if changes.status.is_some() && !agent.status.may_connect() {
                return Err(ErrorCode::Forbidden.into());
            }

            let metadata = match &changes.metadata {
                Some(new) => merge_metadata(&agent.metadata, new, limits)?,
                None => agent.metadata.clone(),
            };
            let handlers = agent.handlers.with_changes(&handler_changes, limits)?;
            let default_price = changes.new_default_price(&agent);
            Ok(Agent {
                name: changes.name.clone().unwrap_or_else(|| agent.name.clone()),
                capabilities: changes.resulting_capabilities(&agent, limits)?,
                pricing_model: changes.pricing_model.unwrap_or(agent.pricing_model),
                status: changes.status.unwrap_or(agent.status),
                visible_to: visible_to
                    .clone()
                    .unwrap_or_else(|| agent.visible_to.clone()),
                takes_work_from: takes_work_from
                    .clone()
                    .unwrap_or_else(|| agent.takes_work_from.clone()),
                metadata,
                ..agent.with_prices(default_price, handlers)
            })
        })
        .await?;

    if let Some(schemas) = schemas {
        app.core
            .conversations
            .set_input_schemas(&agent, schemas)
            .await?;
    }

    // `true` includes the agent's owner in the response.
    ApiResponse::ok(&AgentView::new(
        &agent,
        app.core.is_online_for_messages(id),
        true,
    ))
}

/// A new public key.
#[derive(Deserialize, ToSchema)]
pub struct NewPublicKey {
    /// 32 bytes of Ed25519 as base64, base64url or hex.
    public_key: String,
    /// Required when replacing a key. Use the old key to sign these four lines, joined by newlines: `muster-sig-v1`,
    /// `agent.public_key`, the agent's id, and the new key in lower-case hex.
    signature: Option<String>,
}

/// Sets an agent's signing key.
///
/// You must sign the new key with the old key. Someone who steals the agent's API key therefore
/// cannot replace the signing key. The operator needs no signature.
///
/// The old key stops working at once. The agent's payment channels continue with the new key, and its
/// open negotiations can no longer end in an agreement.
///
/// Only the operator can restore a key that the agent used before. Restoring a key is risky,
/// because anyone could then resend the signed request that once replaced that key.
#[utoipa::path(put, path = "/api/v1/agents/{id}/public_key", request_body = NewPublicKey,
    security(("api_key" = []), ("bearer" = []), ("operator" = [])),
    params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 200, body = Envelope<AgentView>), ErrorResponses))]
pub async fn set_public_key(
    app: State,
    origin: RequestOrigin,
    headers: http::HeaderMap,
    AgentInPath(id): AgentInPath,
    Body(new): Body<NewPublicKey>,
) -> ApiResult {
    let secret = presented_secret(&headers);
    let operator = app
        .auth
        .find_operator(secret.as_ref(), origin.address)
        .await?;
    let is_operator = operator.is_some();
    if let Some(operator) = operator {
        operator.require(Scope::Write)?;
    } else {
        let requested_agent = headers
            .get("x-agent-id")
            .map(|value| value.to_str().unwrap_or("?"));
        let caller = app
            .auth
            .authenticate(secret.as_ref(), requested_agent, origin.address)
            .await?;
        caller.principal.require(Scope::Write)?;
        require_own_agent(&app, &caller, id).await?;
    }

    let key = PublicKey::parse(&new.public_key)?;
    // Reject a key that the agent has used before. The agent once signed a request with that key in
    // order to replace it. If the key became current again, the signature would be valid again too,
    // and anyone could resend the old request to change the agent's key.
    if !is_operator && app.core.agents.had_key(id, key).await? {
        let message = "the agent has used this key before. Generate a new key";
        return Err(Refusal::field(ErrorCode::InvalidPayload, "public_key", message).into());
    }

    let agent = app
        .core
        .agent_updater
        .change(id, |agent| {
            match (&agent.public_key, &new.signature) {
                (Some(old), _) if *old == key => {}
                (Some(_), _) if is_operator => {}
                (Some(old), Some(signature)) => old.verify(&public_key_statement(id, &key), signature)?,
                (Some(_), None) => {
                    let message = "is required to replace a public key. Sign the change with the old \
                        private key. For the text to sign, see `agent.public_key` in docs/protocol/payments.md";
                    return Err(Refusal::field(ErrorCode::InvalidSignature, "signature", message));
                }
                (None, _) => {}
            }

            Ok(Agent { public_key: Some(key), ..agent })
        })
        .await?;

    let is_online = app.core.is_online_for_messages(id);
    ApiResponse::ok(&AgentView::new(&agent, is_online, true))
}
