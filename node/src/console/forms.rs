//! Handles the console's forms. Every change goes through [`submit`], which checks the request's
//! origin.

use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use http::StatusCode;
use http::header::SET_COOKIE;
use http::request::Parts;
use muster_protocol::agents::account::{Scope, Secret};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::schedules::request::SchedulePatch;
use muster_protocol::wire::phoenix::params::Params;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::session::{self, Session};
use super::{bulk, chat, refused, respond, rules, task};
use crate::app::App;
use crate::audit::{Change, created_id};
use crate::http::answer::Refused;
use crate::http::peer::Origin;
use crate::rest::accounts::{erasure, keys};
use crate::rest::admin::administrator::Administrator;
use crate::rest::admin::{self, actions};
use crate::rest::agents::{by_name, own_agent};
use crate::rest::common::extract;
use crate::rest::common::extract::{AgentInPath, Body, Id, Key, Operator, Pair, State, read_body};
use crate::rest::common::operator::path_id;
use crate::rest::money::payments;
use crate::rest::realtime::apps;
use crate::rest::tasks::{Role, in_role};

pub(super) struct Form(pub Params);

impl Form {
    pub fn field(&self, name: &str) -> Option<&str> {
        self.0
            .text(name)
            .map(str::trim)
            .filter(|text| !text.is_empty())
    }

    /// Returns the page to go back to. It is always a console page, which prevents open redirects.
    fn back(&self) -> &str {
        let is_console_path = |back: &&str| {
            let path = back.split('?').next().unwrap_or_default();
            path.starts_with("/console/")
                && path
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"/-".contains(&byte))
                && back.bytes().all(|byte| byte.is_ascii_graphic())
        };
        self.field("back")
            .filter(is_console_path)
            .unwrap_or("/console")
    }
}

pub async fn submit(app: State, origin: Origin, head: Parts, body: Bytes) -> Response {
    if let Err(refusal) = session::check_origin(&head.headers, &head.uri) {
        return refused(&app, None, &refusal, "/console");
    }
    let Ok(form) = Params::parse(&String::from_utf8_lossy(&body)).map(Form) else {
        return refused(&app, None, &ErrorCode::MalformedRequest.into(), "/console");
    };

    let path: Vec<&str> = head.uri.path().split('/').skip(2).collect();
    let session = match path[..] {
        ["sign-out"] => {
            return ([(SET_COOKIE, session::removal())], Redirect::to("/console")).into_response();
        }
        ["sign-in"] => form
            .field("token")
            .and_then(Secret::presented)
            .map(|token| Session::new(&app, token)),
        _ => Session::of(&app, &head.headers),
    };

    let Some(session) = session else {
        return refused(&app, None, &ErrorCode::Unauthenticated.into(), form.back());
    };

    let administrator = match session
        .authenticate(&app, origin.address, Scope::Read)
        .await
    {
        Ok(administrator) => administrator,
        Err(refusal) => return refused(&app, None, &refusal, form.back()),
    };

    let result = if path == ["sign-in"] {
        let cookie = session
            .cookie(&app, &head.headers)
            .ok_or(ErrorCode::Internal.into());
        cookie.map(|cookie| ([(SET_COOKIE, cookie)], Redirect::to(form.back())).into_response())
    } else {
        Box::pin(change(app.clone(), administrator.clone(), &path, &form)).await
    };
    result.unwrap_or_else(|Refused(refusal)| {
        refused(&app, Some(&administrator), &refusal, form.back())
    })
}

async fn change(
    app: State,
    administrator: Administrator,
    path: &[&str],
    form: &Form,
) -> Result<Response, Refused> {
    let caller = administrator.caller().clone();
    caller.principal.require(Scope::Write)?;
    match *path {
        ["tasks", id, "cancel"] => {
            actions::cancel_task(
                app,
                administrator,
                Id(path_id(id)?),
                body(&json!({ "reason": "cancelled in the console" }))?,
            )
            .await?;
        }
        ["bulk"] => return Box::pin(bulk::act(&app, &administrator, form)).await,
        ["rules", verb] => Box::pin(rules::change(&app, &administrator, verb, form)).await?,
        ["schedules", id, verb] => Box::pin(change_schedule(app, administrator, id, verb)).await?,
        ["tasks", id, "retry"] => {
            let from = form
                .field("from")
                .map(|from| from.parse::<u32>().map_or(json!(from), Value::from));
            let request = body(&json!({ "from": from }))?;
            let task =
                actions::retry_task(app, administrator, Key(None), Id(path_id(id)?), request)
                    .await?
                    .data();
            return Ok(Redirect::to(&format!(
                "/console/tasks/{}",
                task["id"].as_str().unwrap_or(id)
            ))
            .into_response());
        }
        ["tasks", id, "reassign"] => {
            // Access is checked before the provider is looked up, so that the response does not
            // reveal to others whether an agent exists.
            let client = administrator
                .standing_in_for(app.core.tasks.queries.get(path_id(id)?).await?.client);
            let task = in_role(&app, &client, path_id(id)?, Role::Client).await?;
            let provider = by_name(&app, form.field("provider").unwrap_or_default())
                .await?
                .id;
            actions::reassign_task(
                app,
                administrator,
                Id(task.id),
                body(&json!({ "provider_agent_id": provider }))?,
            )
            .await?;
        }
        [list @ ("tasks" | "agents" | "users"), id, "delete"] => {
            Box::pin(delete(app, &administrator, list, id)).await?
        }
        ["messages", id, "redeliver"] => {
            actions::redeliver_message(app, administrator, Id(path_id(id)?)).await?;
        }
        ["connections", id, "disconnect"] => {
            actions::disconnect(app, administrator, Id(path_id(id)?)).await?;
        }
        ["instances", "remove"] => {
            let [class, name] =
                ["class", "name"].map(|field| form.0.text(field).unwrap_or_default().to_owned());
            admin::instances::remove_instance(app, administrator, Pair(class, name)).await?;
        }
        ["apps"] => {
            let created =
                apps::create(app, caller, body(&json!({ "name": form.field("name") }))?).await?;
            administrator.audit_change(&creation("create app", None, &created.data()));
        }
        ["apps", id, "keys"] => {
            let patterns = form.field("patterns").map(|text| {
                text.split([',', ' '])
                    .filter(|part| !part.is_empty())
                    .collect::<Vec<_>>()
            });
            let request = json!({ "type": form.field("type"), "label": form.field("label"), "channel_patterns": patterns });
            let key = apps::create_key(app.clone(), caller, Id(path_id(id)?), body(&request)?)
                .await?
                .data();
            administrator.audit_change(&creation("create app key", Some(id), &key));

            let page =
                json!({ "view": "new-key", "title": "New key", "key": key, "back": form.back() });
            return Ok(respond(
                &app,
                StatusCode::CREATED,
                Some(&administrator),
                page,
            ));
        }
        ["apps", id, "keys", key, "revoke"] => {
            apps::revoke_key(app, caller, Pair(path_id(id)?, key.to_owned())).await?;
            administrator.audit("revoke app key", &key);
        }
        ["apps", id, "remove"] => {
            apps::remove(app, caller, Id(path_id(id)?)).await?;
            administrator.audit("remove app", &id);
            return Ok(Redirect::to("/console/apps").into_response());
        }
        ["playground" | "conversations", ..] | ["tasks", _, "answer"] => {
            return Box::pin(converse(&app, &administrator, path, form)).await;
        }
        _ => return Box::pin(change_account(app, administrator, path, form)).await,
    }

    Ok(Redirect::to(form.back()).into_response())
}

/// Handles the forms that send a message, answer a question or stop a conversation.
async fn converse(
    app: &App,
    administrator: &Administrator,
    path: &[&str],
    form: &Form,
) -> Result<Response, Refused> {
    // Browsers send every line break of a form as CRLF.
    let text = |name| form.0.text(name).unwrap_or_default().replace("\r\n", "\n");
    match *path {
        ["playground"] => {
            let id = chat::begin(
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

    Ok(Redirect::to(form.back()).into_response())
}

/// Pauses, resumes, runs or deletes a schedule. The result of a run is not reported here, because
/// the next page shows it.
async fn change_schedule(
    app: State,
    administrator: Administrator,
    id: &str,
    verb: &str,
) -> Result<(), Refused> {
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
) -> Result<(), Refused> {
    match list {
        "tasks" => {
            let caller = administrator.standing_in_for(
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
                administrator.standing_in_for(path_id(id)?),
                AgentInPath(path_id(id)?),
            )
            .await?
        }
        _ if administrator.user().is_some() => return Err(ErrorCode::Forbidden.into()),
        _ => erasure::remove_user(app, Operator, Id(path_id(id)?)).await?,
    };

    let action = match list {
        "tasks" => "delete task",
        "agents" => "delete agent",
        _ => "delete user",
    };
    administrator.audit(action, &id);
    Ok(())
}

/// Changes to agents and users, their credentials and their money.
async fn change_account(
    app: State,
    administrator: Administrator,
    path: &[&str],
    form: &Form,
) -> Result<Response, Refused> {
    let as_operator = || match administrator.user() {
        None => Ok(Operator),
        Some(_) => Err(ErrorCode::Forbidden),
    };
    let show_secret = |secret: &Value| {
        let page = json!({ "view": "new-secret", "title": "New credential", "secret": secret, "back": form.back() });
        respond(&app, StatusCode::CREATED, Some(&administrator), page)
    };

    let labelled = || body(&json!({ "label": form.field("label") }));
    match *path {
        ["agents", id, "keys"] => {
            let caller = administrator.standing_in_for(path_id(id)?);
            let issued =
                keys::create_key(app.clone(), caller, AgentInPath(path_id(id)?), labelled()?)
                    .await?;
            administrator.audit_change(&creation("create agent key", Some(id), &issued.data()));
            return Ok(show_secret(&issued.data()["api_key"]));
        }
        ["agents", id, "keys", key, "revoke"] => {
            keys::revoke_key(
                app,
                administrator.standing_in_for(path_id(id)?),
                Pair(path_id(id)?, path_id(key)?),
            )
            .await?;
            administrator.audit("revoke agent key", &key);
        }
        ["agents", id, "end-users", "delete"] => {
            let mut caller = administrator.standing_in_for(path_id(id)?);
            caller.principal.agent = Some(own_agent(&app, &caller, path_id(id)?).await?.id);
            let name = form.field("name").unwrap_or_default().to_owned();

            // A mistyped name must not look like a successful erasure.
            let erased = erasure::remove_external_client(app, caller, Id(name)).await?;
            if erased.data()["found"] == false {
                return Err(Refusal::saying(
                    ErrorCode::NotFound,
                    "This agent has no data for that end user. Check the spelling of the name.",
                )
                .into());
            }

            administrator.audit("delete an end user", &id);
        }
        ["agents", id, "status"] => {
            let status = body(&json!({ "status": form.field("status") }))?;
            admin::set_agent_status(app, as_operator()?, AgentInPath(path_id(id)?), status).await?;
            administrator.audit_change(&new_status("set agent status", id, form.field("status")));
        }
        ["payment-channels", id, "resolve"] => {
            let operator = as_operator()?;
            let balances = body(
                &json!({ "balance_a": form.field("balance_a"), "balance_b": form.field("balance_b") }),
            )?;
            payments::resolve(app, operator, Id(path_id(id)?), Key(None), balances).await?;
            administrator.audit("resolve dispute", &id);
        }
        ["users"] => {
            let request = json!({ "name": form.field("name") });
            let created = admin::create_user(app, as_operator()?, body(&request)?).await?;
            administrator.audit_change(&creation("create user", None, &created.data()));
        }
        ["users", id, "tokens"] => {
            let issued =
                admin::create_token(app.clone(), as_operator()?, Id(path_id(id)?), labelled()?)
                    .await?;
            administrator.audit_change(&creation("create token", Some(id), &issued.data()));
            return Ok(show_secret(&issued.data()["token"]));
        }
        [
            "users",
            id,
            "tokens",
            token,
            verb @ ("revoke" | "revoke-derived"),
        ] => {
            let ids = Pair(path_id(id)?, path_id(token)?);
            let options = body(&json!({ "derived": verb == "revoke-derived" }))?;
            admin::revoke_token(
                app,
                as_operator()?,
                ids,
                extract::Params(Default::default()),
                options,
            )
            .await?;
            administrator.audit("revoke token", &token);
        }
        ["users", id, status @ ("active" | "suspended")] => {
            let status = body(&json!({ "status": status }))?;
            admin::set_user_status(app, as_operator()?, Id(path_id(id)?), status).await?;
            administrator.audit_change(&new_status("set user status", id, path.last().copied()));
        }
        _ => return Err(ErrorCode::RouteNotFound.into()),
    }

    Ok(Redirect::to(form.back()).into_response())
}

fn creation(action: &'static str, owner: Option<&str>, created: &Value) -> Change {
    Change {
        action,
        id: owner.map(str::to_owned),
        created: created_id(created),
        ..Change::default()
    }
}

fn new_status(action: &'static str, id: &str, status: Option<&str>) -> Change {
    let details = Some(json!({ "status": status }).to_string());
    Change {
        action,
        id: Some(id.to_owned()),
        details,
        ..Change::default()
    }
}

/// Parses fields in the same way as the REST endpoint parses its body, so that the errors are the
/// same.
fn body<T: DeserializeOwned>(fields: &Value) -> Result<Body<T>, Refusal> {
    read_body(fields.to_string().as_bytes(), usize::MAX).map(Body)
}
