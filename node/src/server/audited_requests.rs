//! Recognises the REST requests that make administrative changes, and writes them to the audit log.
//!
//! Console forms, bulk actions and the endpoints that take an `Administrator` are not handled here,
//! because they write their own audit entries.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::record::questions::AnswersRequest;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use crate::app::App;
use crate::audit::{AuditActor, AuditChange, created_id, summarize_answers};
use crate::auth::end_users::EndUserCaller;
use crate::http::api_response::ApiResponse;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::rest::realtime::caller::AppBackend;

/// The method, route and action of each change. Routes without a leading slash are below
/// `/api/v1/`.
const AUDITED_ROUTES: &[(&str, &str, &str)] = &[
    ("POST", "admin/users", "create user"),
    ("DELETE", "admin/users/{id}", "delete user"),
    ("PUT", "admin/users/{id}/status", "set user status"),
    ("POST", "admin/users/{id}/tokens", "create token"),
    ("DELETE", "admin/users/{id}/tokens/{token}", "revoke token"),
    ("POST", "admin/staff-tokens", "create staff token"),
    ("DELETE", "admin/staff-tokens/{id}", "revoke staff token"),
    ("PUT", "admin/agents/{id}/status", "set agent status"),
    ("PUT", "admin/agent-classes/{class}", "assign agent class"),
    (
        "DELETE",
        "admin/agent-classes/{class}",
        "delete agent class",
    ),
    ("POST", "admin/drills/clock", "move clock"),
    ("POST", "admin/drills/streams/{id}/crash", "crash stream"),
    ("POST", "admin/ledger/credit", "credit account"),
    ("POST", "admin/ledger/debit", "debit account"),
    ("POST", "admin/ledger/fees/withdraw", "withdraw fees"),
    (
        "POST",
        "admin/ledger/stranded/{id}/release",
        "release stranded money",
    ),
    (
        "POST",
        "admin/payment-channels/{id}/resolve",
        "resolve dispute",
    ),
    ("POST", "admin/tasks/{id}/resolve", "resolve dispute"),
    ("POST", "ledger/transfer", "transfer money"),
    ("POST", "agents", "create agent"),
    ("POST", "agents/register", "register agent"),
    ("POST", "agents/assign", "assign agent"),
    ("PUT", "agents/{id}", "update agent"),
    ("DELETE", "agents/{id}", "delete agent"),
    ("PUT", "agents/{id}/public_key", "set public key"),
    ("POST", "agents/{id}/credentials", "create agent key"),
    (
        "DELETE",
        "agents/{id}/credentials/{credential}",
        "revoke agent key",
    ),
    ("POST", "auth/rotate-key", "rotate key"),
    ("POST", "apps", "create app"),
    ("PATCH", "apps/{id}", "update app"),
    ("DELETE", "apps/{id}", "remove app"),
    ("POST", "apps/{id}/keys", "create app key"),
    ("DELETE", "apps/{id}/keys/{key}", "revoke app key"),
    ("PUT", "apps/{id}/namespaces/{prefix}", "set namespace"),
    (
        "DELETE",
        "apps/{id}/namespaces/{prefix}",
        "delete namespace",
    ),
    ("POST", "blocks", "block agent"),
    ("DELETE", "blocks/{id}", "unblock agent"),
    ("POST", "webhooks", "create webhook"),
    ("POST", "webhooks/{id}/enable", "enable webhook"),
    ("DELETE", "webhooks/{id}", "delete webhook"),
    ("PUT", "rules/{name}", "set rule"),
    ("DELETE", "rules/{name}", "delete rule"),
    ("PUT", "tasks/{id}/budget", "set budget"),
    ("PUT", "schedules/{name}", "set schedule"),
    ("PATCH", "schedules/{name}", "update schedule"),
    ("DELETE", "schedules/{name}", "delete schedule"),
    ("POST", "schedules/{name}/run", "run schedule"),
    ("DELETE", "tasks/{id}", "delete task"),
    ("DELETE", "files/{id}", "delete file"),
    ("DELETE", "conversations/{name}", "delete conversation"),
    ("DELETE", "external-clients/{name}", "delete an end user"),
    ("DELETE", "/v1/peers/{peer}", "disconnect peer"),
];

/// The path parameters of these routes identify a person or are secret, so they are not logged.
const ROUTES_WITH_PRIVATE_NAMES: [&str; 4] = [
    "/conversations/",
    "/external-clients/",
    "/peers/",
    "/callbacks/",
];
/// The action of a staff member's change that is ordinary work for anybody else.
const OTHER_STAFF_ACTION: &str = "other change";
/// The only fields of a request's body that are logged.
const LOGGED_BODY_FIELDS: [&str; 14] = [
    "status",
    "role",
    "paused",
    "running",
    "amount",
    "agent_id",
    "user_id",
    "from_agent_id",
    "to_agent_id",
    "provider_agent_id",
    "refund",
    "balance_a",
    "balance_b",
    "overlap_ms",
];
const VALUE_CHARS_MAX: usize = 200;
/// A larger body is not parsed for its details.
const BODY_BYTES_MAX: usize = 16 * 1024;

/// The name of the administrative change that a request to this route makes, if any.
pub(super) fn audit_action(
    app: &App,
    request: &Request<Bytes>,
    route: &str,
) -> Option<&'static str> {
    if request.method().is_safe() {
        return None;
    }

    let route = route.strip_prefix("/api/v1/").unwrap_or(route);
    if let Some(action) = listed_action(request.method(), route) {
        return Some(action);
    }

    // Every change by a staff member or the operator is logged, even on a route that is not listed.
    let has_own_entry = route.starts_with("admin/") || route == "tasks/bulk";
    let is_staff = presented_secret(request.headers()).is_some_and(|secret| {
        secret.has_staff_format() || app.auth.matches_operator_token(&secret)
    });
    (is_staff && !has_own_entry).then_some(OTHER_STAFF_ACTION)
}

fn listed_action(method: &Method, route: &str) -> Option<&'static str> {
    AUDITED_ROUTES
        .iter()
        .find(|&&(change_method, change_route, _)| {
            change_route == route && change_method == method.as_str()
        })
        .map(|&(_, _, action)| action)
}

/// The audit entry of a request that has not been handled yet.
pub(super) struct PendingAuditEntry {
    actor: AuditActor,
    change: AuditChange,
}

impl PendingAuditEntry {
    /// Identifies the actor before the handler runs, because the change may revoke or erase the
    /// actor's own credential.
    pub(super) async fn begin(
        app: &App,
        action: &'static str,
        route: &str,
        request: &Request<Bytes>,
    ) -> Result<Box<Self>, Refusal> {
        let actor = identify_actor(app, request).await?;
        // User ids and agent ids have the same format, so `AgentId` parses both.
        let id_from_header = |header: &str| {
            request
                .headers()
                .get(header)?
                .to_str()
                .ok()?
                .trim()
                .parse::<AgentId>()
                .ok()
        };

        // The body of a callback is another system's event, so none of its fields is Muster's.
        let mut details = Map::new();
        if !route.contains("/callbacks/") {
            details = logged_fields(request.body());
        }
        if action == OTHER_STAFF_ACTION {
            let description = format!("{} {route}", request.method());
            details.insert("request".into(), description.into());
        }
        let details = (!details.is_empty()).then(|| Value::Object(details).to_string());

        let change = AuditChange {
            action,
            id: last_path_parameter(route, request.uri().path()),
            on_behalf_of: id_from_header("x-agent-id")
                .or_else(|| id_from_header("x-user-id"))
                .map(|id| id.to_string()),
            details,
            ..AuditChange::default()
        };
        Ok(Box::new(Self { actor, change }))
    }

    /// Logs the change, unless the request was rejected.
    pub(super) fn finish(&mut self, response: &Response<Body>) {
        let status = response.status();
        if status == StatusCode::CREATED {
            let data = response
                .extensions()
                .get::<ApiResponse>()
                .map(ApiResponse::data)
                .unwrap_or_default();
            self.change.created = created_id(&data);
        }

        let api_response = response.extensions().get::<ApiResponse>();
        if let Some(details) = api_response.and_then(ApiResponse::audit_details) {
            self.change.details = Some(details);
        }

        self.change.is_uncertain = status.is_server_error();
        if status.is_success() || status.is_server_error() {
            self.actor.log(&self.change);
        }
    }
}

async fn identify_actor(app: &App, request: &Request<Bytes>) -> Result<AuditActor, Refusal> {
    let client_ip = request
        .extensions()
        .get::<RequestOrigin>()
        .ok_or(ErrorCode::Internal)?
        .address;
    let secret = presented_secret(request.headers());
    let (role, id, credential) = if let Some(caller) =
        request.extensions().get::<Arc<EndUserCaller>>()
    {
        ("end_user", Some(caller.user.identity.app.to_string()), None)
    } else if let Some(operator) = app.auth.find_operator(secret.as_ref(), client_ip).await? {
        return Ok(AuditActor::from_principal(&operator.principal(client_ip)));
    } else if let Some(backend) = Box::pin(AppBackend::authenticate(app, request.headers())).await?
    {
        let key = &backend.app_key.key;
        ("app", Some(key.app.to_string()), Some(key.name()))
    } else if let Some(credential) =
        Box::pin(app.auth.find_credential(secret.as_ref(), client_ip)).await?
    {
        let (role, id) = match credential.owner {
            CredentialOwner::Agent(agent) => ("agent", agent.to_string()),
            CredentialOwner::User(user) => ("user", user.to_string()),
        };
        (role, Some(id), Some(credential.issuer_id().to_string()))
    } else {
        ("anonymous", None, None)
    };

    Ok(AuditActor {
        role,
        id,
        credential,
        address: Some(client_ip),
    })
}

fn last_path_parameter(route: &str, path: &str) -> Option<String> {
    if ROUTES_WITH_PRIVATE_NAMES
        .into_iter()
        .any(|part| route.contains(part))
    {
        return None;
    }

    let (_, value) = route
        .rsplit('/')
        .zip(path.rsplit('/'))
        .find(|(segment, _)| segment.starts_with('{'))?;
    Some(
        percent_decode_str(value)
            .decode_utf8_lossy()
            .chars()
            .take(VALUE_CHARS_MAX)
            .collect(),
    )
}

fn logged_fields(body: &[u8]) -> Map<String, Value> {
    if body.len() > BODY_BYTES_MAX {
        return Map::new();
    }

    let mut fields: Map<String, Value> = serde_json::from_slice(body).unwrap_or_default();
    fields.retain(|name, value| {
        LOGGED_BODY_FIELDS.contains(&name.as_str()) && value.to_string().len() <= VALUE_CHARS_MAX
    });
    if let Ok(request) = serde_json::from_slice::<AnswersRequest>(body) {
        fields.insert("answers".into(), summarize_answers(&request).into());
    }
    fields
}

#[cfg(test)]
mod tests {
    use muster_protocol::limits::Limits;

    use super::AUDITED_ROUTES;

    #[test]
    fn every_listed_route_exists() {
        let document = crate::rest::document(&Limits::default());
        for (method, route, _) in AUDITED_ROUTES {
            let prefix = if route.starts_with('/') {
                ""
            } else {
                "/api/v1/"
            };
            let operation = &document["paths"][format!("{prefix}{route}")][method.to_lowercase()];
            assert!(operation.is_object(), "{method} {route}");
        }
    }
}
