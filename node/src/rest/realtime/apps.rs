//! Endpoints with which a user manages apps and their keys. An app holds the settings for one
//! product: its realtime channels and limits, the agents that are bound to it, and its end users.

use muster_protocol::agents::account::check_name;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, AppId, AppKeyId, UserId};
use muster_protocol::base::json::{Json, given};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user::EndUserSettings;
use muster_protocol::limit;
use muster_protocol::realtime::app::{
    self, Actions, AppKey, AppLimits, AppPermission, ChannelPatterns, KEYS_MAX, KeyKind,
    ORIGINS_MAX, PATTERNS_MAX, RealtimeApp,
};
use muster_protocol::wire::phoenix::handshake::OriginPattern;
use muster_store::StoreError;
use muster_store::types::ResultPage;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::revealed_secret::RevealedSecret;
use crate::rest::common::extract::{Body, Id, IdPair, PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RemovedResponse};
use crate::rest::conversations::end_users;

/// Fields of an app to create or update.
#[derive(Deserialize, ToSchema)]
pub struct AppRequest {
    /// Display name.
    name: Option<String>,
    /// Usage limits.
    #[serde(default)]
    limits: LimitsRequest,
    /// All of the user's agents that are bound to the app. Each agent has the peer id `agent-<id>`. Send `[]` to unbind
    /// all agents.
    agents: Option<Vec<AgentId>>,
    /// Agents to bind in addition to the others. Unlike `agents`, this keeps what a concurrent request has bound.
    #[serde(default)]
    add_agents: Vec<AgentId>,
    /// The fields of `EndUserSettings` to set. An update merges them into the app's settings, also inside `task` and `jwks`,
    /// and a field that is `null` is removed. `null` in place of the object disables access for end users.
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<EndUserSettings>)]
    end_users: Option<Option<Json>>,
}

/// An app's usage limits. Omitted fields are unchanged; `null` means unlimited.
#[derive(Default, Deserialize, ToSchema)]
pub struct LimitsRequest {
    /// Concurrent connections.
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<u32>)]
    connections_max: Option<Option<u32>>,
    /// The maximum number of messages per calendar month (UTC).
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<u64>)]
    messages_per_month_max: Option<Option<u64>>,
    /// Frames per second per connection, with bursts of twice as many. Capped by `limits.messages_per_socket`.
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<u32>)]
    messages_per_second: Option<Option<u32>>,
}

impl LimitsRequest {
    fn apply_to(&self, limits: AppLimits) -> AppLimits {
        AppLimits {
            connections_max: self.connections_max.unwrap_or(limits.connections_max),
            messages_per_month_max: self
                .messages_per_month_max
                .unwrap_or(limits.messages_per_month_max),
            messages_per_second: self
                .messages_per_second
                .unwrap_or(limits.messages_per_second),
        }
    }
}

/// An app.
#[derive(Serialize, ToSchema)]
pub struct AppView {
    pub id: AppId,
    pub name: String,
    pub owner_user_id: UserId,
    pub limits: AppLimits,
    pub agents: Vec<AgentId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_users: Option<EndUserSettings>,
    pub created_at: Timestamp,
    /// Sentences about settings that may be mistakes. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

/// A token that Muster issues can narrow the app's `targets`, but an identity provider's token cannot.
fn open_targets_warning(settings: &EndUserSettings) -> Option<String> {
    let is_open = settings.jwks.is_some() && settings.targets.iter().any(|target| target == "*");
    is_open.then(|| {
        "`end_users.targets` contains `*`, so every user of the identity provider can call all your \
         capabilities, including internal ones. List only the capabilities that end users may call."
            .to_owned()
    })
}

impl AppView {
    async fn load(app: &State, realtime_app: &RealtimeApp) -> Result<Self, ApiRejection> {
        let RealtimeApp {
            id,
            owner,
            name,
            created_at,
            limits,
            is_bound,
            end_users,
            ..
        } = realtime_app.clone();

        let agents = if is_bound {
            app.realtime.apps.agents(id).await?
        } else {
            Vec::new()
        };
        Ok(Self {
            id,
            name,
            owner_user_id: owner,
            limits,
            agents,
            warnings: end_users.iter().filter_map(open_targets_warning).collect(),
            end_users,
            created_at,
        })
    }
}

/// An app that was just updated. The request replaces `agents` as a whole, so the response names the
/// agents that the app has lost.
#[derive(Serialize, ToSchema)]
pub struct UpdatedApp {
    #[serde(flatten)]
    app: AppView,
    /// The agents that this request has unbound. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    unbound_agents: Vec<AgentId>,
}

/// Deduplicates and validates the agents that are to be added to an app. Each agent must belong to
/// the app's owner. Adding an agent lets the app's tokens read that agent's data, so a user must
/// not be able to add someone else's agent.
async fn check_agents(
    app: &State,
    owner: UserId,
    field: &'static str,
    agents: &mut Vec<AgentId>,
) -> Result<(), ApiRejection> {
    let invalid = |message: String| Refusal::field(ErrorCode::InvalidPayload, field, message);
    agents.sort_unstable();
    agents.dedup();
    if agents.len() > AGENTS_MAX {
        return Err(invalid(format!("must have at most {AGENTS_MAX} items")).into());
    }

    for id in agents.iter() {
        if app.core.agents.owner_of(*id).await? != Some(owner) {
            return Err(invalid(format!(
                "the agent {id} does not belong to the app's owner. List only agents that belong to the \
                same user as the app"
            ))
            .into());
        }
    }

    Ok(())
}

/// Adds agents to an app's list. An agent that is already in the list is not added again.
fn add_agents(agents: &mut Vec<AgentId>, added: &[AgentId]) -> Result<(), Refusal> {
    agents.extend_from_slice(added);
    agents.sort_unstable();
    agents.dedup();

    if agents.len() > AGENTS_MAX {
        let message = format!("an app can have at most {AGENTS_MAX} agents");
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "add_agents",
            message,
        ));
    }
    Ok(())
}

/// Maximum agents bound to one app.
const AGENTS_MAX: usize = 1_000;

/// The user whose apps the caller sees; `None` for the operator, who sees all.
fn owner_filter(caller: &Caller) -> Result<Option<UserId>, Refusal> {
    match caller.principal.user {
        None if caller.is_operator() => Ok(None),
        None => {
            let message = "managing apps requires a user token";
            Err(Refusal::with_message(ErrorCode::Forbidden, message))
        }
        user => Ok(user),
    }
}

pub(crate) async fn own_app(
    app: &State,
    caller: &Caller,
    id: AppId,
) -> Result<RealtimeApp, ApiRejection> {
    Ok(app.realtime.apps.get(owner_filter(caller)?, id).await?)
}

/// Applies a change to the latest version of the app and of its list of agents, and notifies all
/// nodes.
pub(crate) async fn update_app(
    app: &State,
    caller: &Caller,
    id: AppId,
    mut change: impl FnMut(&mut RealtimeApp, &mut Vec<AgentId>) -> Result<(), Refusal>,
) -> Result<RealtimeApp, ApiRejection> {
    loop {
        // The agents are read after the app, so the app's revision also detects a change to them.
        let mut changed = own_app(app, caller, id).await?;
        let stored_agents = app.realtime.apps.agents(id).await?;

        let mut agents = stored_agents.clone();
        change(&mut changed, &mut agents)?;
        changed.revision += 1;

        let changed_agents = (agents != stored_agents).then_some(agents);
        match app
            .realtime
            .apps
            .save(changed.clone(), changed_agents)
            .await
        {
            // Another request updated the app first. Read the new version and apply the change
            // again.
            Err(StoreError::Conflict) => {}
            Err(StoreError::AlreadyExists) => {
                let message =
                    "one of the agents is already bound to another app. An agent can belong to only one app"
                        .to_owned();
                return Err(Refusal::field(ErrorCode::InvalidPayload, "agents", message).into());
            }
            saved => {
                saved?;

                return Ok(changed);
            }
        }
    }
}

async fn bind_agents(
    app: &State,
    caller: &Caller,
    id: AppId,
    agents: Vec<AgentId>,
) -> Result<RealtimeApp, ApiRejection> {
    update_app(app, caller, id, |app, bound_agents| {
        bound_agents.clone_from(&agents);
        app.is_bound = true;
        Ok(())
    })
    .await
}

/// Creates a realtime app. Its peers, channels and keys are isolated from other apps.
#[utoipa::path(post, path = "/api/v1/apps", request_body = AppRequest,
    responses((status = 201, body = Envelope<AppView>), ErrorResponses))]
pub async fn create(app: State, caller: Caller, Body(mut request): Body<AppRequest>) -> ApiResult {
    let owner_missing = || {
        Refusal::with_message(
            ErrorCode::Forbidden,
            "set the X-User-ID header to the user who will own the app",
        )
    };
    let owner = owner_filter(&caller)?.ok_or_else(owner_missing)?;
    let name = request.name.unwrap_or_default();
    check_name(&name, &app.config.limits)?;

    let now = app.core.environment.now();
    let id = AppId::new(now, app.core.environment.id_entropy());
    let limits = request.limits.apply_to(AppLimits::default());
    let mut new_app = RealtimeApp {
        id,
        owner,
        name,
        created_at: now,
        limits,
        namespaces: Vec::new(),
        is_bound: false,
        revision: 0,
        end_users: None,
        signing_key: None,
    };

    let mut agents = request.agents.unwrap_or_default();
    check_agents(&app, owner, "agents", &mut agents).await?;
    check_agents(&app, owner, "add_agents", &mut request.add_agents).await?;
    add_agents(&mut agents, &request.add_agents)?;
    if let Some(Some(fields)) = &request.end_users {
        let settings = end_users::merge_settings(None, fields)?;
        end_users::check_settings(&app, owner, &settings).await?;
    }

    end_users::apply_settings(&app, &mut new_app, request.end_users.as_ref(), &agents)?;
    app.realtime
        .apps
        .create(new_app.clone())
        .await
        .map_err(|error| {
            error.into_refusal_with_limit(limit!(app.config.limits, apps_per_user_max))
        })?;

    let new_app = if agents.is_empty() {
        new_app
    } else {
        bind_agents(&app, &caller, id, agents).await?
    };
    ApiResponse::created(&AppView::load(&app, &new_app).await?)
}

/// Lists a user's apps, oldest first.
///
/// The operator sees all apps.
#[utoipa::path(get, path = "/api/v1/apps", params(PageParams),
    responses((status = 200, body = Envelope<Vec<AppView>>), ErrorResponses))]
pub async fn list(app: State, caller: Caller, Params(page): Params<PageParams>) -> ApiResult {
    let page = app
        .realtime
        .apps
        .list(owner_filter(&caller)?, page.to_page_request(&app)?)
        .await?;
    let mut views = Vec::new();
    for realtime_app in &page.items {
        views.push(AppView::load(&app, realtime_app).await?);
    }

    let page = ResultPage {
        items: views,
        next: page.next,
        total: page.total,
    };
    ApiResponse::page(&page, Json::from_value)
}

/// Returns an app.
#[utoipa::path(get, path = "/api/v1/apps/{id}", params(("id" = AppId, Path, description = "The app.")),
    responses((status = 200, body = Envelope<AppView>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<AppId>) -> ApiResult {
    let realtime_app = own_app(&app, &caller, id).await?;
    ApiResponse::ok(&AppView::load(&app, &realtime_app).await?)
}

/// Updates an app's name, limits, agents or end users. Open connections keep their limits.
#[utoipa::path(patch, path = "/api/v1/apps/{id}", request_body = AppRequest,
    params(("id" = AppId, Path, description = "The app.")),
    responses((status = 200, body = Envelope<UpdatedApp>), ErrorResponses))]
pub async fn update(
    app: State,
    caller: Caller,
    Id(id): Id<AppId>,
    Body(mut request): Body<AppRequest>,
) -> ApiResult {
    if let Some(name) = &request.name {
        check_name(name, &app.config.limits)?;
    }

    let current = own_app(&app, &caller, id).await?;
    let owner = current.owner;
    if let Some(agents) = &mut request.agents {
        check_agents(&app, owner, "agents", agents).await?;
    }
    check_agents(&app, owner, "add_agents", &mut request.add_agents).await?;
    if let Some(Some(changes)) = &request.end_users {
        let settings = end_users::merge_settings(current.end_users.as_ref(), changes)?;
        end_users::check_settings(&app, owner, &settings).await?;
    }

    let mut unbound_agents: Vec<AgentId> = Vec::new();
    let changed = update_app(&app, &caller, id, |changed, agents| {
        let earlier_agents = agents.clone();

        changed.name = request.name.clone().unwrap_or_else(|| changed.name.clone());
        changed.limits = request.limits.apply_to(changed.limits);

        if let Some(replacement) = &request.agents {
            agents.clone_from(replacement);
            changed.is_bound = !agents.is_empty();
        }
        if !request.add_agents.is_empty() {
            add_agents(agents, &request.add_agents)?;
            changed.is_bound = true;
        }

        unbound_agents = earlier_agents;
        unbound_agents.retain(|agent| !agents.contains(agent));
        end_users::apply_settings(&app, changed, request.end_users.as_ref(), agents)
    })
    .await?;

    ApiResponse::ok(&UpdatedApp {
        app: AppView::load(&app, &changed).await?,
        unbound_agents,
    })
}

/// Removes an app and its keys, and closes their connections.
#[utoipa::path(delete, path = "/api/v1/apps/{id}", params(("id" = AppId, Path, description = "The app.")),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove(app: State, caller: Caller, Id(id): Id<AppId>) -> ApiResult {
    let realtime_app = own_app(&app, &caller, id).await?;
    app.realtime.apps.delete(realtime_app.id).await?;
    ApiResponse::ok(&RemovedResponse { removed: true })
}

/// The type of key.
#[derive(Clone, Copy, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum KeyType {
    /// For servers: it signs tokens and publishes by REST.
    Secret,
    /// For browsers: safe to embed in web pages.
    Publishable,
}

/// A key to create.
#[derive(Deserialize, ToSchema)]
pub struct KeyRequest {
    /// The type of key.
    r#type: KeyType,
    /// Display name.
    label: Option<String>,
    /// Allowed channel patterns. `*` matches any characters except `/`, and `**` also matches `/`. Required for a
    /// publishable key. Default for a secret key: all.
    #[serde(default, alias = "channelPatterns")]
    channel_patterns: Option<Vec<String>>,
    /// Allowed actions. Required for a publishable key. Default for a secret key: all.
    actions: Option<Vec<AppPermission>>,
    /// Allowed browser origins, such as `https://example.com` or `//*.example.com`. Default: all.
    #[serde(default, alias = "allowedOrigins")]
    allowed_origins: Option<Vec<String>>,
}

impl KeyRequest {
    /// Anybody can read a publishable key from a web page, so its rights have no default.
    fn require_explicit_rights(&self) -> Result<(), Refusal> {
        let field = match self.r#type {
            KeyType::Publishable if self.channel_patterns.is_none() => "channel_patterns",
            KeyType::Publishable if self.actions.is_none() => "actions",
            _ => return Ok(()),
        };
        let message = "is required for a publishable key. Name its channels and actions, as in `muster app key APP \
            --publishable --channel 'lobby/*' --action subscribe,publish`";
        Err(Refusal::field(ErrorCode::InvalidPayload, field, message))
    }
}

/// A key.
#[derive(Serialize, ToSchema)]
pub struct KeyView {
    /// A secret key's id (`sk_id_…`) is used as `kid` in tokens. A publishable key's id (`pk_live_…`) is the whole
    /// credential.
    pub id: String,
    pub r#type: KeyType,
    pub label: Option<String>,
    pub channel_patterns: Vec<String>,
    pub actions: Vec<AppPermission>,
    pub allowed_origins: Vec<String>,
    pub created_at: Timestamp,
    pub revoked_at: Option<Timestamp>,
    /// The secret that signs tokens (HS256). Secret keys only; shown only once.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub secret: Option<RevealedSecret>,
}

impl From<&AppKey> for KeyView {
    fn from(key: &AppKey) -> Self {
        let r#type = if key.kind == KeyKind::Publishable {
            KeyType::Publishable
        } else {
            KeyType::Secret
        };
        Self {
            id: key.name(),
            r#type,
            label: key.label.clone(),
            channel_patterns: key.channel_patterns.sources().to_vec(),
            actions: key.actions.list(),
            allowed_origins: key.allowed_origins.clone(),
            created_at: key.created_at,
            revoked_at: key.revoked_at,
            secret: None,
        }
    }
}

fn parse_channel_patterns(requested: Option<Vec<String>>) -> Result<ChannelPatterns, Refusal> {
    let invalid =
        |message: String| Refusal::field(ErrorCode::InvalidPayload, "channel_patterns", message);
    let requested = requested.unwrap_or_else(|| vec!["**".into()]);
    if requested.is_empty() || requested.len() > PATTERNS_MAX {
        return Err(invalid(format!(
            "must have 1 to {PATTERNS_MAX} items. To allow all channels, use `**`"
        )));
    }

    ChannelPatterns::parse(requested).map_err(|_| {
        invalid("must contain only patterns that have 1 to 256 printable characters".into())
    })
}

fn parse_allowed_origins(requested: Option<Vec<String>>) -> Result<Vec<String>, Refusal> {
    let invalid =
        |message: String| Refusal::field(ErrorCode::InvalidPayload, "allowed_origins", message);
    let requested = requested.unwrap_or_default();
    if requested.len() > ORIGINS_MAX {
        return Err(invalid(format!("must have at most {ORIGINS_MAX} items")));
    }

    // Origins copied from an address bar have a trailing slash.
    let origins: Vec<String> = requested
        .iter()
        .map(|text| text.trim().trim_end_matches('/').to_owned())
        .collect();
    if origins.iter().any(|origin| origin == "*") {
        return Ok(Vec::new());
    }

    match origins
        .iter()
        .find_map(|origin| OriginPattern::parse(origin).err())
    {
        Some(error) => Err(invalid(error.to_string())),
        None => Ok(origins),
    }
}

/// Creates a key. If it is a secret key, its `secret` is shown only once. To authenticate with that
/// key at `/v1`, send `id:secret` as the bearer token.
#[utoipa::path(post, path = "/api/v1/apps/{id}/keys", request_body = KeyRequest,
    params(("id" = AppId, Path, description = "The app.")),
    responses((status = 201, body = Envelope<KeyView>), ErrorResponses))]
pub async fn create_key(
    app: State,
    caller: Caller,
    Id(id): Id<AppId>,
    Body(request): Body<KeyRequest>,
) -> ApiResult {
    let realtime_app = own_app(&app, &caller, id).await?;
    if let Some(label) = &request.label {
        check_name(label, &app.config.limits).map_err(|refusal| refusal.for_field("label"))?;
    }

    let environment = &app.core.environment;
    let now = environment.now();
    let id = AppKeyId::new(now, environment.id_entropy());
    request.require_explicit_rights()?;
    let secret = match request.r#type {
        KeyType::Secret => Some(app::new_secret(id, environment.random())),
        KeyType::Publishable => None,
    };

    let key = AppKey {
        id,
        app: realtime_app.id,
        kind: secret.clone().map_or(KeyKind::Publishable, KeyKind::Secret),
        label: request.label,
        channel_patterns: parse_channel_patterns(request.channel_patterns)?,
        actions: request
            .actions
            .map_or(Actions::ALL, |actions| Actions::from_actions(&actions)),
        allowed_origins: parse_allowed_origins(request.allowed_origins)?,
        created_at: now,
        revoked_at: None,
    };

    app.realtime
        .apps
        .create_key(key.clone(), caller.issuer(), KEYS_MAX)
        .await
        .map_err(|error| match error {
            StoreError::LimitReached => Refusal::with_message(
                ErrorCode::LimitReached,
                format!("an app can have at most {KEYS_MAX} active keys. Revoke a key first"),
            ),
            other => other.into(),
        })?;

    ApiResponse::created(&KeyView {
        secret: secret.map(RevealedSecret::from),
        ..KeyView::from(&key)
    })
}

/// Lists the keys of an app, oldest first, without their secrets.
#[utoipa::path(get, path = "/api/v1/apps/{id}/keys", params(("id" = AppId, Path, description = "The app.")),
    responses((status = 200, body = Envelope<Vec<KeyView>>), ErrorResponses))]
pub async fn list_keys(app: State, caller: Caller, Id(id): Id<AppId>) -> ApiResult {
    let realtime_app = own_app(&app, &caller, id).await?;
    let keys = app.realtime.apps.keys(realtime_app.id).await?;
    ApiResponse::ok(&keys.iter().map(KeyView::from).collect::<Vec<_>>())
}

/// A key that was revoked.
#[derive(Serialize, ToSchema)]
pub struct KeyRevoked {
    /// Always true.
    revoked: bool,
    /// The number of connections closed on the responding node. Connections on other nodes are closed too.
    connections_closed: usize,
}

/// Revokes a key, and closes connections that use it or a token signed with it.
#[utoipa::path(delete, path = "/api/v1/apps/{id}/keys/{key}",
    params(("id" = AppId, Path, description = "The app."), ("key" = String, Path, description = "The key's id.")),
    responses((status = 200, body = Envelope<KeyRevoked>), ErrorResponses))]
pub async fn revoke_key(
    app: State,
    caller: Caller,
    IdPair(id, key): IdPair<AppId, String>,
) -> ApiResult {
    let realtime_app = own_app(&app, &caller, id).await?;
    let key = app::parse_key_name(&key).ok_or(ErrorCode::NotFound)?;
    let connections_closed = app.realtime.apps.revoke_key(realtime_app.id, key).await?;
    ApiResponse::ok(&KeyRevoked {
        revoked: true,
        connections_closed,
    })
}
