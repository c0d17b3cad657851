//! The web console at `/console`. Its pages are rendered on the node, and kept up to date over a
//! WebSocket ([`live`]).
//!
//! The pages show what the admin endpoints return, and the forms call the handlers of those
//! endpoints. The console therefore has the same access rules as the REST API. Links and forms work
//! without JavaScript.
//!
//! The signed-in `Administrator` is either a user, who sees and manages only their own data, or the
//! operator of the server, for whom `user()` is `None`.

mod bulk;
mod charts;
mod chat;
mod content;
mod cookies;
mod forms;
mod inputs;
pub mod live;
mod map;
mod negotiations;
mod oidc;
mod pages;
mod refunds;
mod revocation;
mod rules;
pub mod session;
mod step_labels;
mod steps;
mod task;
mod teams;
mod templates;
mod timeline;
mod usage;

use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{any, get};
use http::StatusCode;
use http::header::{self, HeaderValue};
use http::request::Parts;
use muster_protocol::agents::account::{Scope, Scopes};
use muster_protocol::agents::staff::hidden_from_viewer;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::text::hex;
use serde_json::{Value, json};

use self::session::ConsoleSession;
use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::RequestOrigin;
use crate::http::endpoint::boxed;
use crate::http::handshake;
use crate::http::route_options::{RequestDuration, RouteOptions};
use crate::http::routes::Routes;
use crate::http::upgrade::header;
use crate::rest::admin::administrator::Administrator;
use crate::rest::common::extract::{Id, Params, State};
use crate::rest::realtime::response::SkipEnvelope;
use crate::rest::streams::{self, ReadParams};
use crate::rest::tasks;

const SCRIPT: &str = include_str!("assets/console.js");
const TRY_SCRIPT: &str = include_str!("assets/try.js");
const TAIL_SCRIPT: &str = include_str!("assets/tail.js");
const DRAFTS_SCRIPT: &str = include_str!("assets/drafts.js");
const MAP_SCRIPT: &str = include_str!("assets/map.js");
const MAP_LAYOUT_SCRIPT: &str = include_str!("assets/map-layout.js");
const STYLE: &str = include_str!("assets/console.css");
const MAP_STYLE: &str = include_str!("assets/map.css");

pub fn routes(routes: Routes) -> Routes {
    let asset = |kind: &'static str, text: &'static str| {
        get(async move || {
            (
                [
                    (header::CONTENT_TYPE, kind),
                    (header::CACHE_CONTROL, "no-cache"),
                ],
                text,
            )
        })
    };

    let pages = [
        (
            "/console/console.js",
            asset("text/javascript; charset=utf-8", SCRIPT),
        ),
        (
            "/console/try.js",
            asset("text/javascript; charset=utf-8", TRY_SCRIPT),
        ),
        (
            "/console/tail.js",
            asset("text/javascript; charset=utf-8", TAIL_SCRIPT),
        ),
        (
            "/console/drafts.js",
            asset("text/javascript; charset=utf-8", DRAFTS_SCRIPT),
        ),
        (
            "/console/console.css",
            asset("text/css; charset=utf-8", STYLE),
        ),
        (
            "/console/map.js",
            asset("text/javascript; charset=utf-8", MAP_SCRIPT),
        ),
        (
            "/console/map-layout.js",
            asset("text/javascript; charset=utf-8", MAP_LAYOUT_SCRIPT),
        ),
        (
            "/console/map.css",
            asset("text/css; charset=utf-8", MAP_STYLE),
        ),
        ("/console/tasks/{id}/stream", get(boxed(stream))),
        ("/console", get(boxed(page))),
        (
            "/console/{*page}",
            get(boxed(page)).post(boxed(forms::submit)),
        ),
    ];

    let page_options = RouteOptions {
        duration: RequestDuration::Short,
        ..RouteOptions::PLAIN
    };
    let routes = routes.current_area("console", RouteOptions::SOCKET).raw(
        live::PATH,
        async |app, request, peer| {
            live::connect(app, request, peer)
                .await
                .unwrap_or_else(|refusal| handshake::rejection_response(&refusal))
        },
    );

    // Request metrics have a label for the *area*, which is a named group of routes. To measure
    // each console page separately, every page gets its own area, named after the page's path.
    let mut routes = routes
        .current_area("/", RouteOptions::PLAIN)
        .route("/", any(boxed(root)));
    for (path, page) in pages {
        routes = routes.current_area(path, page_options).route(path, page);
    }

    // These routes wait for the identity provider, so they must not hold a permit for the store.
    routes
        .current_area(oidc::START_PATH, RouteOptions::PLAIN)
        .route(oidc::START_PATH, get(boxed(oidc::start)))
        .current_area(oidc::CALLBACK_PATH, RouteOptions::PLAIN)
        .route(oidc::CALLBACK_PATH, get(boxed(oidc::callback)))
}

/// Redirects browsers to the console. Programs get a 404, as for any other unknown path.
async fn root(head: Parts) -> Response {
    if header(&head.headers, &header::ACCEPT)
        .is_some_and(|accepted| accepted.starts_with("text/html"))
    {
        return Redirect::to("/console").into_response();
    }
    let message = "the console is at /console, and the API is described at /api/v1/openapi.json";
    ApiRejection(Refusal::with_message(ErrorCode::RouteNotFound, message)).into_response()
}

async fn page(app: State, origin: RequestOrigin, head: Parts) -> Response {
    if let Some(cookie) = ConsoleSession::from_link(&app, &head)
        .and_then(|session| session.cookie(&app, &head.headers))
    {
        // The redirect removes the session from the address bar. The path is under `/console`,
        // because the router has matched it.
        let same_page = Redirect::to(head.uri.path());
        return ([(header::SET_COOKIE, cookie)], same_page).into_response();
    }

    let address = head
        .uri
        .path_and_query()
        .map_or("/console", |address| address.as_str());
    // This address shows the form in any session, so that a token can be used whatever the identity
    // provider does.
    if address == "/console/sign-in" {
        return sign_in_page(&app, StatusCode::OK, "/console");
    }

    let Some(session) = ConsoleSession::from_cookie(&app, &head.headers) else {
        let status = if address == "/console" {
            StatusCode::OK
        } else {
            StatusCode::UNAUTHORIZED
        };
        return sign_in_page(&app, status, address);
    };
    if session.needs_renewal(&app) {
        return oidc::renewal_page(&app, address);
    }

    let administrator = match session
        .authenticate(&app, origin.address, Scope::Read)
        .await
    {
        Ok(administrator) => administrator,
        Err(refusal) => return error_page(&app, None, &refusal, address),
    };
    match pages::load(&app, &administrator, &head.uri).await {
        Ok(mut page) => {
            // Tell the template which lists belong to features that are not in use on this server.
            page["unused"] = app.admin.unused_lists().await.unwrap_or_default().into();
            render_page(&app, StatusCode::OK, Some(&administrator), page)
        }
        Err(ApiRejection(refusal)) if refusal.field.is_some() => {
            error_page(&app, Some(&administrator), &refusal, head.uri.path())
        }
        Err(ApiRejection(refusal)) => error_page(&app, Some(&administrator), &refusal, "/console"),
    }
}

/// A task's output as server-sent events.
async fn stream(
    app: State,
    origin: RequestOrigin,
    head: Parts,
    Id(id): Id<TaskId>,
    Params(params): Params<ReadParams>,
) -> Result<Response, ApiRejection> {
    let session =
        ConsoleSession::from_cookie(&app, &head.headers).ok_or(ErrorCode::Unauthenticated)?;
    let administrator = session
        .authenticate(&app, origin.address, Scope::Read)
        .await?;
    // Masking cannot find a secret that spans chunks, so a viewer reads only the rendered output.
    if administrator.is_viewer() {
        return Err(hidden_from_viewer().into());
    }

    let caller = administrator.caller_on_behalf_of(app.core.tasks.queries.get(id).await?.client);
    let (task, roles) = tasks::visible_task(&app, &caller, id).await?;
    let mut principal = session.bind(caller.principal);

    // The stream endpoint requires the `connect` scope, which the signed-in user may not have.
    // Granting that scope here exposes nothing new, because the user's `read` scope already allows
    // fetching the same output as JSON.
    principal.scopes = Scopes::from_list(&[Scope::Read, Scope::Connect]);

    // Some users own only the agent that runs the task (the provider), and not the agent that
    // submitted it (the client). For such a user, read the stream as the provider.
    if !roles.contains(&tasks::TaskRole::Client) {
        principal.agent = Some(task.provider);
    }

    let reader = principal.into();
    streams::read_stream(&app, &reader, &origin, &head.headers, id, &params).await
}

fn sign_in_page(app: &App, status: StatusCode, back: &str) -> Response {
    let page = json!({ "view": "sign-in", "title": "Sign in", "back": back });
    render_page(app, status, None, page)
}

/// Renders an error page. If nobody is signed in, the error appears above the sign-in form.
fn error_page(
    app: &App,
    administrator: Option<&Administrator>,
    refusal: &Refusal,
    back: &str,
) -> Response {
    let status = StatusCode::from_u16(refusal.code.http_status())
        .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let (view, title) = if administrator.is_some() {
        ("problem", "The request failed")
    } else {
        ("sign-in", "Sign in")
    };

    let message = match refusal.code {
        ErrorCode::Unauthenticated => {
            "The token is unknown, revoked or expired, or the session has ended. Sign in with a valid token."
        }
        code => refusal.message.as_deref().unwrap_or(code.meaning()),
    };

    let problem = json!({ "code": refusal.code.rest_code(), "message": message });
    render_page(
        app,
        status,
        administrator,
        json!({ "view": view, "title": title, "problem": problem, "back": back }),
    )
}

fn render_page(
    app: &App,
    status: StatusCode,
    administrator: Option<&Administrator>,
    mut page: Value,
) -> Response {
    // The content security policy allows only scripts that have this nonce. Allowing all scripts
    // from this origin (`'self'`) would be unsafe, because users' hosted agents can serve their own
    // scripts from the same origin.
    let nonce = hex(&app.core.environment.random::<12>());
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; img-src data:; connect-src 'self'; \
         form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
    );

    page["nonce"] = nonce.into();
    if page["view"] == "sign-in" && app.oidc.is_some() {
        page["provider_url"] = oidc::sign_in_url(page["back"].as_str().unwrap_or_default()).into();
    }

    let (Ok(html), Ok(policy)) = (
        templates::render("layout.html", administrator, page),
        HeaderValue::try_from(policy),
    ) else {
        return ApiRejection::from(ErrorCode::Internal).into_response();
    };

    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
        // With `no-referrer`, browsers would send forms with `Origin: null`.
        (
            header::REFERRER_POLICY,
            HeaderValue::from_static("same-origin"),
        ),
    ];
    let mut response = (status, headers, Html(html)).into_response();
    response.extensions_mut().insert(SkipEnvelope);
    response
}
