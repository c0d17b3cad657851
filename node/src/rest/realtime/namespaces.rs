//! Endpoints for namespaces. A namespace enables message history or subscriber groups for all of an
//! app's realtime channels whose names have a given prefix.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AppId;
use muster_protocol::realtime::names::CHANNEL_CHARS_MAX;
use muster_protocol::realtime::namespace::{
    HISTORY_MESSAGES_MAX, HISTORY_MS_MAX, HistoryRetention, NAMESPACES_MAX, Namespace,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::apps::{own_app, update_app};
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, IdPair, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RemovedResponse};

/// The features of a namespace. Omitted features are turned off.
#[derive(Deserialize, ToSchema)]
pub struct NamespaceRequest {
    /// Messages retained per channel, up to 10,000. Defaults to the maximum if only `history_ms` is given.
    #[serde(default, alias = "historyMessages")]
    history_messages: Option<u32>,
    /// Retention in milliseconds, up to 30 days. Defaults to the maximum if only `history_messages` is given.
    #[serde(default, alias = "historyMs")]
    history_ms: Option<u64>,
    /// Whether subscribers may form groups that divide the messages among their members.
    groups: Option<bool>,
}

/// The features of channels with a name prefix.
#[derive(Serialize, ToSchema)]
pub struct NamespaceView {
    /// Channel name prefix.
    prefix: String,
    /// Messages retained per channel.
    history_messages: u32,
    /// Retention time in milliseconds.
    history_ms: u64,
    /// Whether subscribers may form groups that divide the messages among their members.
    groups: bool,
}

impl From<&Namespace> for NamespaceView {
    fn from(namespace: &Namespace) -> Self {
        let Namespace {
            prefix,
            history,
            groups,
        } = namespace;
        let HistoryRetention { messages, ms } =
            history.unwrap_or(HistoryRetention { messages: 0, ms: 0 });
        Self {
            prefix: prefix.clone(),
            history_messages: messages,
            history_ms: ms,
            groups: *groups,
        }
    }
}

impl NamespaceRequest {
    fn retention(&self) -> Result<Option<HistoryRetention>, Refusal> {
        let Self {
            history_messages,
            history_ms,
            ..
        } = *self;
        let messages = history_messages.unwrap_or(HISTORY_MESSAGES_MAX);
        let ms = history_ms.unwrap_or(HISTORY_MS_MAX);
        let too_large = |name, max: String| {
            Refusal::field(
                ErrorCode::InvalidPayload,
                name,
                format!("must be at most {max}"),
            )
        };

        if messages > HISTORY_MESSAGES_MAX {
            return Err(too_large(
                "history_messages",
                HISTORY_MESSAGES_MAX.to_string(),
            ));
        }
        if ms > HISTORY_MS_MAX {
            return Err(too_large("history_ms", HISTORY_MS_MAX.to_string()));
        }

        let is_enabled =
            (history_messages.is_some() || history_ms.is_some()) && messages > 0 && ms > 0;
        Ok(is_enabled.then_some(HistoryRetention { messages, ms }))
    }
}

/// Lists the namespaces of an app.
#[utoipa::path(get, path = "/api/v1/apps/{id}/namespaces", params(("id" = AppId, Path, description = "The app.")),
    responses((status = 200, body = Envelope<Vec<NamespaceView>>), ErrorResponses))]
pub async fn list_namespaces(app: State, caller: Caller, Id(id): Id<AppId>) -> ApiResult {
    let realtime_app = own_app(&app, &caller, id).await?;
    let views: Vec<_> = realtime_app
        .namespaces
        .iter()
        .map(NamespaceView::from)
        .collect();
    ApiResponse::ok(&views)
}

/// Configures history and groups for channels with a name prefix. The longest matching prefix applies.
#[utoipa::path(put, path = "/api/v1/apps/{id}/namespaces/{prefix}", request_body = NamespaceRequest,
    params(("id" = AppId, Path, description = "The app."),
        ("prefix" = String, Path, description = "Channel name prefix; slashes need no escaping.")),
    responses((status = 200, body = Envelope<NamespaceView>), ErrorResponses))]
pub async fn put_namespace(
    app: State,
    caller: Caller,
    IdPair(id, prefix): IdPair<AppId, String>,
    Body(request): Body<NamespaceRequest>,
) -> ApiResult {
    let invalid_prefix =
        |message: String| Refusal::field(ErrorCode::InvalidPayload, "prefix", message);
    if prefix.chars().count() > CHANNEL_CHARS_MAX || prefix.chars().any(char::is_control) {
        return Err(invalid_prefix(format!(
            "must have 1 to {CHANNEL_CHARS_MAX} printable characters"
        ))
        .into());
    }

    if prefix.contains('*') {
        return Err(
            invalid_prefix("must be a prefix, not a pattern. Remove the `*`".into()).into(),
        );
    }

    let namespace = Namespace {
        prefix,
        history: request.retention()?,
        groups: request.groups.unwrap_or_default(),
    };
    let update = update_app(&app, &caller, id, |app, _agents| {
        app.namespaces
            .retain(|existing| existing.prefix != namespace.prefix);
        if app.namespaces.len() >= NAMESPACES_MAX {
            let message = format!("an app can have at most {NAMESPACES_MAX} namespaces");
            return Err(Refusal::with_message(ErrorCode::LimitReached, message));
        }
        app.namespaces.push(namespace.clone());
        app.namespaces.sort_by(|a, b| a.prefix.cmp(&b.prefix));
        Ok(())
    });
    update.await?;
    ApiResponse::ok(&NamespaceView::from(&namespace))
}

/// Removes a namespace. Its channels lose its features, and their history eventually expires.
#[utoipa::path(delete, path = "/api/v1/apps/{id}/namespaces/{prefix}",
    params(("id" = AppId, Path, description = "The app."),
        ("prefix" = String, Path, description = "Channel name prefix; slashes need no escaping.")),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove_namespace(
    app: State,
    caller: Caller,
    IdPair(id, prefix): IdPair<AppId, String>,
) -> ApiResult {
    let update = update_app(&app, &caller, id, |app, _agents| {
        let count_before = app.namespaces.len();
        app.namespaces.retain(|existing| existing.prefix != prefix);
        if app.namespaces.len() == count_before {
            Err(ErrorCode::NotFound.into())
        } else {
            Ok(())
        }
    });
    update.await?;
    ApiResponse::ok(&RemovedResponse { removed: true })
}
