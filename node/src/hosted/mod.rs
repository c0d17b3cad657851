//! The HTTP side of hosted agents, at `/agents/{class}/{name}`. It authorizes clients, and opens
//! their sockets or forwards their requests.
//!
//! Each host declares which classes it runs, and who may access each class. `hosted.offers` holds
//! those declarations.
//!
//! The sockets use the protocol of Cloudflare's Agents SDK. That SDK's client library sends the
//! query parameters `_pk` (a connection id that the client chooses) and `__agents_transport`.

mod cookies;
pub mod hosts;
mod request_filter;
mod requests;

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use http::header::{HeaderValue, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use muster_actors::connections::handler::RejectedSocket;
use muster_actors::hosted::client::{HostedClientAdmission, HostedClientSocket};
use muster_actors::runtime::span;
use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::text::hex;
use muster_protocol::hosted::TAG_CHARS_MAX;
use muster_protocol::hosted::client::NEEDS_CREDENTIAL;
use muster_protocol::hosted::edge::ClientProfile;
use muster_protocol::hosted::event::HostedCaller;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::names::{self, InstanceKey};
use muster_protocol::wire::websocket::CloseCode;
use muster_store::types::AgentClass;
use percent_encoding::percent_decode_str;

use self::request_filter::query_parameter;
pub(super) use self::requests::MayHaveRun;
use crate::app::App;
use crate::auth;
use crate::http::api_response::ApiResponse;
use crate::http::connection_info::ConnectionInfo;
use crate::http::route_options::{RequestDuration, RouteOptions};
use crate::http::routes::Routes;
use crate::http::upgrade::{check_upgrade_request, complete_upgrade, text_response};

const PREFIX: &str = "/agents/";
const OWNER_ONLY_MESSAGE: &str = "only this hosted agent's owner has access. Use the owner's user token, or one of the owner's agent keys";

pub fn routes(routes: Routes) -> Routes {
    routes
        .current_area("host", RouteOptions::SOCKET)
        .raw(hosts::PATH, hosts::connect)
        // How long a request takes depends on the hosted agent's code.
        .current_area(
            "hosted",
            RouteOptions {
                duration: RequestDuration::Long,
                ..RouteOptions::PLAIN
            },
        )
        .raw(PREFIX, serve)
        .raw("/agents/{*rest}", serve)
}

/// Returns whether the path starts with `/agents/`, where clients reach hosted agents.
#[must_use]
pub fn is_hosted_path(path: &str) -> bool {
    path.starts_with(PREFIX)
}

/// Parses the class and the instance name from a path, and percent-decodes both. Decoding matters
/// because the server later sends the instance name back to the client. The client compares that
/// name with the unencoded name in its own configuration.
fn parse_instance_key(path: &str) -> Option<InstanceKey> {
    let mut parts = path.strip_prefix(PREFIX)?.split('/');
    // Clients do not escape a literal %, so a name that does not decode to UTF-8 is used verbatim.
    let mut next = || {
        parts.next().map(|part| {
            percent_decode_str(part)
                .decode_utf8()
                .unwrap_or(part.into())
        })
    };

    Some(InstanceKey {
        class: names::normalize_class(&next()?)?,
        name: names::validate_instance(&next()?)?,
    })
}

pub async fn serve(
    app: Arc<App>,
    request: Request<Incoming>,
    peer: ConnectionInfo,
) -> Response<Body> {
    let Some(key) = parse_instance_key(request.uri().path()) else {
        let rules = format!(
            "the path must be /agents/{{class}}/{{name}}, where {}, and {}",
            names::INVALID_CLASS_NAME,
            names::INVALID_INSTANCE_NAME
        );
        return text_response(StatusCode::NOT_FOUND, rules);
    };

    // Check the header's value and not only its presence, because some clients send `Upgrade` with
    // every request to offer HTTP/2.
    if request
        .headers()
        .get(UPGRADE)
        .is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
    {
        connect(&app, request, peer, key).await
    } else {
        requests::serve(&app, request, &peer, &key).await
    }
}

/// Why a client is denied access to an agent.
enum AccessDenial {
    UnknownClass,
    NoCredential,
    NotOwner,
    Unsupported(&'static str),
    Refused(Refusal),
}

impl From<Refusal> for AccessDenial {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

fn error_response(app: &App, refusal: Refusal) -> Response<Body> {
    ApiResponse::refused(refusal).render(&hex(&span::request_id()), app.core.environment.now())
}

/// Authorizes a client. Returns its principal if the class requires authentication.
async fn check_access(
    app: &App,
    head: &Parts,
    key: &InstanceKey,
    client_ip: IpAddr,
) -> Result<Option<Principal>, AccessDenial> {
    let hosted = &app.hosted;
    let class = hosted
        .classes
        .get(&key.class)
        .await
        .map_err(Refusal::from)?
        .ok_or(AccessDenial::UnknownClass)?;

    let secret = request_filter::find_credential(head);
    let access = hosted.offers.access(&class);
    if access != Access::Anyone {
        let caller = app
            .auth
            .authenticate(
                Some(&secret.ok_or(AccessDenial::NoCredential)?),
                None,
                client_ip,
            )
            .await?;
        if !is_class_owner(&caller, &class) {
            if access == Access::Owner {
                return Err(AccessDenial::NotOwner);
            }
            // The caller is authenticated, but on some servers anyone can register an agent and get
            // a valid key. So still limit how fast the caller's IP address can create instances.
            // This check cannot be left to the class's own code, because that code runs only after
            // the instance has been created.
            if app.is_limited(client_ip) && hosted.is_new(key).await {
                app.may_create_instance(client_ip)?;
            }
        }

        return Ok(Some(caller.principal));
    }

    if app.is_limited(client_ip) && hosted.is_new(key).await {
        // The rate limit on new instances does not apply to the owner of the class. The owner's
        // backend has a single IP address, and may need to create one instance for each of its many
        // users.
        let caller = match secret.filter(|secret| secret.has_muster_format()) {
            Some(secret) => Some(
                app.auth
                    .authenticate(Some(&secret), None, client_ip)
                    .await?,
            ),
            None => None,
        };
        if !caller.is_some_and(|caller| is_class_owner(&caller, &class)) {
            app.may_create_instance(client_ip)?;
        }
    }

    Ok(None)
}

/// Whether the caller is the class's owner or one of the owner's agents.
fn is_class_owner(caller: &auth::Caller, class: &AgentClass) -> bool {
    let user = caller
        .principal
        .user
        .or(caller.agent.as_ref().and_then(|agent| agent.owner));
    let ids = [
        user.map(|id| *id.as_bytes()),
        caller.principal.agent.map(|id| *id.as_bytes()),
    ];
    ids.contains(&Some(class.owner))
}

fn caller_info(principal: &Principal) -> Box<HostedCaller> {
    Box::new(HostedCaller {
        agent_id: principal.agent,
        user_id: principal.user,
        scopes: principal.scopes.list(),
    })
}

async fn prepare_client(
    app: &App,
    head: &Parts,
    key: InstanceKey,
    client_ip: IpAddr,
) -> Result<HostedClientAdmission, AccessDenial> {
    // A class is called "raw" if its own code parses its clients' messages. The server only passes
    // those messages on. So if the class is raw, a client may use protocol features that the server
    // itself does not implement.
    let is_raw = || app.hosted.offers.is_raw(&key.class);
    if query_parameter(head, "__agents_transport").is_some_and(|transport| transport == "capnweb")
        && !is_raw()
    {
        return Err(AccessDenial::Unsupported(
            "the `capnweb` transport is not supported. Remove the `transport` option from the client",
        ));
    }

    if let ["sub", _, _, ..] = head.uri.path().split('/').skip(4).collect::<Vec<_>>()[..]
        && !is_raw()
    {
        return Err(AccessDenial::Unsupported(
            "this hosted agent does not support sub-agents. Connect without `/sub/...` in the URL",
        ));
    }

    let mut credential = None;
    if let Some(principal) = check_access(app, head, &key, client_ip).await? {
        principal.require(Scope::Connect)?;
        let connection_permit = app.reserve_socket(principal.credential)?;
        credential = Some((principal, connection_permit));
    }

    let id = query_parameter(head, "_pk").filter(|id| (1..=TAG_CHARS_MAX).contains(&id.len()));
    let id = id.unwrap_or_else(|| hex(&app.core.environment.random::<12>()).into());
    let profile = ClientProfile {
        id: id.as_ref().into(),
        url: request_filter::sanitized_url(app, head).into(),
        caller: credential
            .as_ref()
            .map(|(principal, _)| caller_info(principal)),
        uses_prefixed_state: query_parameter(head, "_state")
            .is_some_and(|format| format == "prefixed"),
        receives_sdk_frames: true,
        ..ClientProfile::default()
    };

    Ok(HostedClientAdmission {
        key,
        profile,
        headers: request_filter::sanitized_headers(app, &head.headers),
        address: client_ip,
        sizes: app.hosted.sizes(),
        credential,
    })
}

async fn connect(
    app: &Arc<App>,
    request: Request<Incoming>,
    peer: ConnectionInfo,
    key: InstanceKey,
) -> Response<Body> {
    let client_ip = match check_upgrade_request(app, &request, &peer) {
        Ok(client_ip) => client_ip,
        Err(response) => return *response,
    };
    let (head, body) = request.into_parts();

    // The client library retries a failed handshake forever. So fail the handshake only if a retry
    // could succeed, for example after an expired session is renewed. For a permanent error, accept
    // the socket and then close it with a code of 4000 or above. Such a code tells the client to
    // stop retrying.
    let new_client = match prepare_client(app, &head, key, client_ip).await {
        Ok(new_client) => Ok(new_client),
        Err(AccessDenial::Refused(refusal)) => return error_response(app, refusal),
        Err(AccessDenial::UnknownClass) => Err((
            CloseCode::Overloaded,
            "no host has registered this agent. Check the name, and start the host (the process that runs the agent's code)",
        )),
        Err(AccessDenial::NoCredential) => Err((CloseCode::NoCredential, NEEDS_CREDENTIAL)),
        Err(AccessDenial::NotOwner) => Err((CloseCode::NoCredential, OWNER_ONLY_MESSAGE)),
        Err(AccessDenial::Unsupported(reason)) => Err((CloseCode::Unsupported, reason)),
    };

    let app = app.clone();
    let mut request = Request::from_parts(head, body);
    let mut response = match new_client {
        Ok(new_client) => complete_upgrade(&app.clone(), &mut request, peer, async move |sink| {
            HostedClientSocket::start(&app.hosted, new_client, sink)
        }),
        Err((code, reason)) => complete_upgrade(&app, &mut request, peer, async move |sink| {
            RejectedSocket::new(sink, code, reason)
        }),
    };

    // Browsers fail the handshake unless one of the offered subprotocols is selected.
    let offered = request
        .headers()
        .get(SEC_WEBSOCKET_PROTOCOL)
        .and_then(|offered| offered.to_str().ok());
    if let Some(first) =
        offered.and_then(|offered| HeaderValue::from_str(offered.split(',').next()?.trim()).ok())
    {
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, first);
    }
    response
}
