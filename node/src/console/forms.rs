//! Handles the console's forms. Every change goes through [`submit`], which checks the request's
//! origin.
//!
//! Most forms do their work by calling a REST handler. Those handlers expect an agent or its owner
//! as the caller. `caller_on_behalf_of(agent)` builds such a caller, so that the operator can use
//! the forms too.

use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use http::StatusCode;
use http::header::SET_COOKIE;
use http::request::Parts;
use muster_protocol::agents::account::{Scope, Secret};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::schedules::request::SchedulePatch;
use muster_protocol::wire::phoenix::params::ConnectionParams;
use muster_store::types::WebhookScope;
use serde_json::{Value, json};

use super::session::{self, ConsoleSession};
use super::{bulk, chat, error_page, oidc, refunds, render_page, revocation, rules, task};
use crate::app::App;
use crate::audit::{AuditChange, created_id};
use crate::http::api_response::{ApiRejection, ApiResponse};
use crate::http::connection_info::RequestOrigin;
use crate::rest::accounts::{erasure, keys};
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::{self, actions};
use crate::rest::agents::{find_by_id_or_did, require_own_agent};
use crate::rest::common::extract;
use crate::rest::common::extract::{
    AgentInPath, Body, Id, IdPair, IdempotencyKeyHash, State, parse_body,
};
use crate::rest::common::operator::path_id;
use crate::rest::money::{ledger, payments};
use crate::rest::realtime::apps;
use crate::rest::tasks::{TaskRole, require_role};

pub(super) struct FormFields(pub ConnectionParams);

impl FormFields {
    pub fn field(&self, name: &str) -> Option<&str> {
        self.0
            .text(name)
            .map(str::trim)
            .filter(|text| !text.is_empty())
    }

    /// Splits a field at commas and spaces.
    fn words(&self, name: &str) -> Option<Vec<&str>> {
        let words = self.field(name)?.split([',', ' ']);
        Some(words.filter(|word| !word.is_empty()).collect())
    }

    fn return_path(&self) -> &str {
        session::return_path(self.field("back"))
    }
}

pub async fn submit(app: State, origin: RequestOrigin, head: Parts, body: Bytes) -> Response {
    if let Err(refusal) = session::check_origin(&head.headers, &head.uri) {
        return error_page(&app, None, &refusal, "/console");
    }
    let Ok(form) = ConnectionParams::parse(&String::from_utf8_lossy(&body)).map(FormFields) else {
        return error_page(&app, None, &ErrorCode::MalformedRequest.into(), "/console");
    };

    let path: Vec<&str> = head.uri.path().split('/').skip(2).collect();
    let session = match path[..] {
        ["sign-out"] => return sign_out(&app, &head).await,
        ["sign-in"] => form
            .field("token")
            .and_then(Secret::parse)
            .map(|token| ConsoleSession::new(&app, token)),
        _ => ConsoleSession::from_cookie(&app, &head.headers),
    };

    let Some(session) = session else {
        return error_page(
            &app,
            None,
            &ErrorCode::Unauthenticated.into(),
            form.return_path(),
        );
    };

    if session.needs_renewal(&app) {
        return oidc::unsent_form_page(&app, form.return_path());
    }

    let administrator = match session
        .authenticate(&app, origin.address, Scope::Read)
        .await
    {
        Ok(administrator) => administrator,
        Err(refusal) => return error_page(&app, None, &refusal, form.return_path()),
    };

    let result = if path == ["sign-in"] {
        let cookie = session
            .cookie(&app, &head.headers)
            .ok_or(ErrorCode::Internal.into());
        cookie.map(|cookie| {
            ([(SET_COOKIE, cookie)], Redirect::to(form.return_path())).into_response()
        })
    } else {
        Box::pin(apply_change(
            app.clone(),
            administrator.clone(),
            &path,
            &form,
        ))
        .await
    };
    result.unwrap_or_else(|ApiRejection(refusal)| {
        error_page(&app, Some(&administrator), &refusal, form.return_path())
    })
}

/// Ends the browser's session on all nodes. The cookie is removed even if that fails, because the
/// person may be leaving a shared computer.
async fn sign_out(app: &App, head: &Parts) -> Response {
    let removal = [(SET_COOKIE, session::removal_cookie())];
    if let Some(session) = ConsoleSession::from_cookie(app, &head.headers)
        && app.core.accounts.sign_out(session.id()).await.is_err()
    {
        let message = "This browser is signed out, but the store is unavailable. A copy of the session's cookie or link \
            would work until the session expires.";
        let refusal = Refusal::with_message(ErrorCode::StoreUnavailable, message);
        return (removal, error_page(app, None, &refusal, "/console")).into_response();
    }
    (removal, Redirect::to("/console")).into_response()
}

async fn apply_change(
    app: State,
    administrator: Administrator,
    path: &[&str],
    form: &FormFields,
) -> Result<Response, ApiRejection> {
    let caller = administrator.caller().clone();
    caller.principal.require(Scope::Write)?;
    match *path {
        ["tasks", id, "cancel"] => {
            actions::cancel_task(
                app,
                administrator,
                Id(path_id(id)?),
                parse_body(&json!({ "reason": "cancelled in the console" }))?,
            )
            .await?;
        }
        ["bulk"] => return Box::pin(bulk::run_action(&app, &administrator, form)).await,
        ["rules", verb] => {
            let warnings = Box::pin(rules::change(&app, &administrator, verb, form)).await?;
            let title = "What the pause does not cover";
            return Ok(page_with_remainders(
                &app,
                &administrator,
                title,
                &warnings,
                form,
            ));
        }
        ["schedules", id, verb] => Box::pin(change_schedule(app, administrator, id, verb)).await?,
        ["tasks", id, "release"] => {
            Box::pin(actions::release_task(app, administrator, Id(path_id(id)?))).await?;
        }
        ["tasks", id, "retry"] => {
            let from = form
                .field("from")
                .map(|from| from.parse::<u32>().map_or(json!(from), Value::from));
            let request = parse_body(&json!({ "from": from }))?;
            let task = actions::retry_task(
                app,
                administrator,
                IdempotencyKeyHash(None),
                Id(path_id(id)?),
                request,
            )
            .await?
            .data();
            return Ok(Redirect::to(&format!(
                "/console/tasks/{}",
                task["id"].as_str().unwrap_or(id)
            ))
            .into_response());
        }
        ["tasks", id, "payment", verb] => {
            let id = path_id(id)?;
            Box::pin(refunds::change(app, &administrator, id, verb, &form.0)).await?
        }
        ["tasks", id, "reassign"] => {
            // Check access to the task before looking up the new provider. Otherwise someone
            // without access could use the error message to find out whether an agent exists.
            let client = administrator
                .caller_on_behalf_of(app.core.tasks.queries.get(path_id(id)?).await?.client);
            let task = require_role(&app, &client, path_id(id)?, TaskRole::Client).await?;
            let provider = find_by_id_or_did(&app, form.field("provider").unwrap_or_default())
                .await?
                .id;
            let from = form.field("from");
            let body = parse_body(&json!({ "provider_agent_id": provider, "from": from }))?;
            Box::pin(actions::reassign_task(
                app,
                administrator,
                Id(task.id),
                body,
            ))
            .await?;
        }
        [list @ ("tasks" | "agents" | "users"), id, "delete"] => {
            let erased = Box::pin(delete(app.clone(), &administrator, list, id)).await?;
            return Ok(page_after_erasure(&app, &administrator, &erased, form));
        }
        ["messages", id, "redeliver"] => {
            actions::redeliver_message(app, administrator, Id(path_id(id)?)).await?;
        }
        ["webhooks", id, "enable"] => {
            let scope = administrator
                .user()
                .map_or(WebhookScope::Everybody, WebhookScope::UserAndAgents);
            app.core.webhooks.enable(scope, path_id(id)?).await?;
            administrator.audit("enable webhook", &id);
        }
        ["connections", id, "disconnect"] => {
            actions::disconnect(app, administrator, Id(path_id(id)?)).await?;
        }
        ["instances", "remove"] => {
            let [class, name] =
                ["class", "name"].map(|field| form.0.text(field).unwrap_or_default().to_owned());
            admin::instances::remove_instance(app, administrator, IdPair(class, name)).await?;
        }
        ["apps"] => {
            let created = apps::create(
                app,
                caller,
                parse_body(&json!({ "name": form.field("name") }))?,
            )
            .await?;
            administrator.audit_change(&creation_audit("create app", None, &created.data()));
        }
        ["apps", id, "keys"] => {
            let request = json!({
                "type": form.field("type"),
                "label": form.field("label"),
                "channel_patterns": form.words("patterns"),
                "actions": form.words("actions"),
            });
            let key =
                apps::create_key(app.clone(), caller, Id(path_id(id)?), parse_body(&request)?)
                    .await?
                    .data();
            administrator.audit_change(&creation_audit("create app key", Some(id), &key));

            let page = json!({ "view": "new-key", "title": "New key", "key": key, "back": form.return_path() });
            return Ok(render_page(
                &app,
                StatusCode::CREATED,
                Some(&administrator),
                page,
            ));
        }
        ["apps", id, "keys", key, "revoke"] => {
            apps::revoke_key(app, caller, IdPair(path_id(id)?, key.to_owned())).await?;
            administrator.audit("revoke app key", &key);
        }
        ["apps", id, "remove"] => {
            apps::remove(app, caller, Id(path_id(id)?)).await?;
            administrator.audit("remove app", &id);
            return Ok(Redirect::to("/console/apps").into_response());
        }
        ["playground" | "conversations", ..] | ["tasks", _, "answer"] => {
            return Box::pin(change_conversation(&app, &administrator, path, form)).await;
        }
        _ => return Box::pin(change_account(app, administrator, path, form)).await,
    }

    Ok(Redirect::to(form.return_path()).into_response())
}

/// Handles the forms that send a message, answer a question or stop a conversation.
async fn change_conversation(
    app: &App,
    administrator: &Administrator,
    path: &[&str],
    form: &FormFields,
) -> Result<Response, ApiRejection> {
    // Browsers send every line break of a form as CRLF.
    let text = |name| form.0.text(name).unwrap_or_default().replace("\r\n", "\n");
    match *path {
        ["playground"] => {
            let id = chat::start_conversation(
                app,
                administrator,
                text("capability").trim(),
                &text("message"),
            )
            .await?;
            return Ok(Redirect::to(&format!("/console/conversations/{id}")).into_response());
        }
        ["conversations", id] => {
            chat::send(app, administrator, path_id(id)?, &text("message")).await?
        }
        ["conversations", id, "stop"] => chat::stop(app, administrator, path_id(id)?).await?,
        ["tasks", id, "answer"] => {
            task::answer(
                app,
                administrator,
                path_id(id)?,
                &text("question"),
                text("value").trim(),
            )
            .await?
        }
        _ => return Err(ErrorCode::RouteNotFound.into()),
    }

    Ok(Redirect::to(form.return_path()).into_response())
}

/// Pauses, resumes, runs or deletes a schedule. The result of a run is not reported here, because
/// the next page shows it.
async fn change_schedule(
    app: State,
    administrator: Administrator,
    id: &str,
    verb: &str,
) -> Result<(), ApiRejection> {
    let id = Id(path_id(id)?);
    match verb {
        "pause" | "resume" => {
            let patch = Body(SchedulePatch {
                paused: verb == "pause",
            });
            actions::pause_schedule_by_id(app, administrator, id, patch).await?
        }
        "run" => actions::run_schedule_by_id(app, administrator, id).await?,
        "delete" => actions::remove_schedule_by_id(app, administrator, id).await?,
        _ => return Err(ErrorCode::RouteNotFound.into()),
    };

    Ok(())
}

async fn delete(
    app: State,
    administrator: &Administrator,
    list: &str,
    id: &str,
) -> Result<ApiResponse, ApiRejection> {
    let erased = match list {
        "tasks" => {
            let caller = administrator.caller_on_behalf_of(
                app.core
                    .tasks
                    .queries
                    .get_without_input(path_id(id)?)
                    .await?
                    .client,
            );
            erasure::remove_task(app, caller, Id(path_id(id)?)).await?
        }
        "agents" => {
            erasure::remove_agent(
                app,
                administrator.caller_on_behalf_of(path_id(id)?),
                AgentInPath(path_id(id)?),
            )
            .await?
        }
        _ => erasure::remove_user(app, administrator.as_operator()?, Id(path_id(id)?)).await?,
    };

    let action = match list {
        "tasks" => "delete task",
        "agents" => "delete agent",
        _ => "delete user",
    };
    administrator.audit(action, &id);
    Ok(erased)
}

/// Shows what an erasure has left, or returns to the previous page if it has left nothing.
fn page_after_erasure(
    app: &App,
    administrator: &Administrator,
    erased: &ApiResponse,
    form: &FormFields,
) -> Response {
    let remainders = erasure::describe_remainders(&erased.data());
    page_with_remainders(
        app,
        administrator,
        "What the deletion has left",
        &remainders,
        form,
    )
}

/// Shows the keys and webhooks that a revocation has left or removed, if there are any.
fn page_after_revocation(
    app: &App,
    administrator: &Administrator,
    revoked: &ApiResponse,
    form: &FormFields,
) -> Response {
    let remainders = revocation::describe_consequences(&revoked.data());
    page_with_remainders(
        app,
        administrator,
        "The credential is revoked",
        &remainders,
        form,
    )
}

/// Shows what remains to be done after a change, or returns to the previous page if nothing does.
fn page_with_remainders(
    app: &App,
    administrator: &Administrator,
    title: &str,
    remainders: &[String],
    form: &FormFields,
) -> Response {
    if remainders.is_empty() {
        return Redirect::to(form.return_path()).into_response();
    }

    let page = json!({
        "view": "remainders",
        "title": title,
        "remainders": remainders,
        "back": form.return_path(),
    });
    render_page(app, StatusCode::OK, Some(administrator), page)
}

/// Changes to agents and users, their credentials and their money.
async fn change_account(
    app: State,
    administrator: Administrator,
    path: &[&str],
    form: &FormFields,
) -> Result<Response, ApiRejection> {
    let as_operator = || administrator.as_operator();
    let show_secret = |secret: &Value| {
        let page = json!({ "view": "new-secret", "title": "New credential", "secret": secret, "back": form.return_path() });
        render_page(&app, StatusCode::CREATED, Some(&administrator), page)
    };

    let labelled = || parse_body(&json!({ "label": form.field("label") }));
    match *path {
        ["agents", id, "keys"] => {
            let caller = administrator.caller_on_behalf_of(path_id(id)?);
            let issued =
                keys::create_key(app.clone(), caller, AgentInPath(path_id(id)?), labelled()?)
                    .await?;
            administrator.audit_change(&creation_audit(
                "create agent key",
                Some(id),
                &issued.data(),
            ));
            return Ok(show_secret(&issued.data()["api_key"]));
        }
        ["agents", id, "keys", key, "revoke"] => {
            let revoked = keys::revoke_key(
                app.clone(),
                administrator.caller_on_behalf_of(path_id(id)?),
                IdPair(path_id(id)?, path_id(key)?),
            )
            .await?;
            administrator.audit("revoke agent key", &key);
            return Ok(page_after_revocation(&app, &administrator, &revoked, form));
        }
        ["agents", id, "end-users", "delete"] => {
            let mut caller = administrator.caller_on_behalf_of(path_id(id)?);
            caller.principal.agent = Some(require_own_agent(&app, &caller, path_id(id)?).await?.id);
            let name = form.field("name").unwrap_or_default().to_owned();

            // Report an error if no end user has this name. Otherwise a mistyped name would look
            // like a successful deletion.
            let params = extract::Params(erasure::EndUserErasureParams::default());
            let erased =
                erasure::remove_external_client(app.clone(), caller, Id(name), params).await?;
            if erased.data()["found"] == false {
                let not_found =
                    "This agent has no data for that end user. Check the spelling of the name.";
                let mut sentences = vec![not_found.to_owned()];
                sentences.extend(erasure::describe_remainders(&erased.data()));
                return Err(Refusal::with_message(ErrorCode::NotFound, sentences.join(" ")).into());
            }

            administrator.audit_change(&AuditChange {
                action: "delete an end user",
                id: Some(id.to_owned()),
                details: erased.audit_details(),
                ..AuditChange::default()
            });
            return Ok(page_after_erasure(&app, &administrator, &erased, form));
        }
        ["agents", id, "status"] => {
            let status = parse_body(&json!({ "status": form.field("status") }))?;
            admin::set_agent_status(app, as_operator()?, AgentInPath(path_id(id)?), status).await?;
            administrator.audit_change(&status_audit("set agent status", id, form.field("status")));
        }
        ["payment-channels", id, "resolve"] => {
            let operator = as_operator()?;
            let decision = json!({ "balance_a": form.field("balance_a"), "balance_b": form.field("balance_b") });
            let balances = parse_body(&decision)?;
            payments::resolve(
                app,
                operator,
                Id(path_id(id)?),
                IdempotencyKeyHash(None),
                balances,
            )
            .await?;
            administrator.audit_decision("resolve dispute", &id, &decision);
        }
        ["stranded", id, "release"] => {
            let decision = json!({ "agent_id": form.field("agent_id") });
            let request = parse_body(&decision)?;
            ledger::release_stranded(app, as_operator()?, Id(path_id(id)?), request).await?;
            administrator.audit_decision("release stranded money", &id, &decision);
        }
        ["users"] => {
            let request = json!({ "name": form.field("name") });
            let created = admin::create_user(app, as_operator()?, parse_body(&request)?).await?;
            administrator.audit_change(&creation_audit("create user", None, &created.data()));
        }
        ["users", id, "tokens"] => {
            let issued =
                admin::create_token(app.clone(), as_operator()?, Id(path_id(id)?), labelled()?)
                    .await?;
            administrator.audit_change(&creation_audit("create token", Some(id), &issued.data()));
            return Ok(show_secret(&issued.data()["token"]));
        }
        [
            "users",
            id,
            "tokens",
            token,
            verb @ ("revoke" | "revoke-derived"),
        ] => {
            let ids = IdPair(path_id(id)?, path_id(token)?);
            let options = parse_body(&json!({ "derived": verb == "revoke-derived" }))?;
            let revoked = admin::revoke_token(
                app.clone(),
                as_operator()?,
                ids,
                extract::Params(Default::default()),
                options,
            )
            .await?;
            administrator.audit("revoke token", &token);
            return Ok(page_after_revocation(&app, &administrator, &revoked, form));
        }
        ["users", id, status @ ("active" | "suspended")] => {
            let status = parse_body(&json!({ "status": status }))?;
            admin::set_user_status(app, as_operator()?, Id(path_id(id)?), status).await?;
            administrator.audit_change(&status_audit("set user status", id, path.last().copied()));
        }
        _ => return Err(ErrorCode::RouteNotFound.into()),
    }

    Ok(Redirect::to(form.return_path()).into_response())
}

fn creation_audit(action: &'static str, owner: Option<&str>, created: &Value) -> AuditChange {
    AuditChange {
        action,
        id: owner.map(str::to_owned),
        created: created_id(created),
        ..AuditChange::default()
    }
}

fn status_audit(action: &'static str, id: &str, status: Option<&str>) -> AuditChange {
    let details = Some(json!({ "status": status }).to_string());
    AuditChange {
        action,
        id: Some(id.to_owned()),
        details,
        ..AuditChange::default()
    }
}
