//! The WebSocket handshake of a host: a process that runs agents' code.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use http::header::{HeaderMap, HeaderValue, SEC_WEBSOCKET_PROTOCOL};
use http::{Request, Response};
use hyper::body::Incoming;
use muster_actors::hosted::host_connection::{Identity, Line};
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::hosted::frame::SUBPROTOCOL;

use crate::addresses::is_local;
use crate::app::App;
use crate::auth::Caller;
use crate::config::WhoHosts;
use crate::http::credentials::presented_secret;
use crate::http::handshake::{not_let_in, refused};
use crate::http::peer::Peer;
use crate::http::upgrade::{check_opening, open_for};

pub const PATH: &str = "/socket/host";

pub async fn connect(app: Arc<App>, mut request: Request<Incoming>, peer: Peer) -> Response<Body> {
    let from = match check_opening(&app, &request, &peer) {
        Ok(from) => from,
        Err(response) => return *response,
    };
    let identity = match identify(&app, request.headers(), from).await {
        Ok(identity) => identity,
        Err(refusal) => return not_let_in(refused(&refusal)),
    };

    let hosted = app.hosted.clone();
    let place = match app.place_socket(identity.principal.credential) {
        Ok(place) => place,
        Err(refusal) => return refused(&refusal),
    };
    let mut response = open_for(&app, &mut request, peer, async move |sink| {
        Line::start(&hosted, identity, place, sink)
    });
    if request.headers().contains_key(SEC_WEBSOCKET_PROTOCOL) {
        response.headers_mut().insert(
            SEC_WEBSOCKET_PROTOCOL,
            HeaderValue::from_static(SUBPROTOCOL),
        );
    }

    response
}

async fn identify(app: &App, headers: &HeaderMap, from: IpAddr) -> Result<Identity, Refusal> {
    let Caller {
        principal, agent, ..
    } = app
        .auth
        .caller(presented_secret(headers).as_ref(), None, from)
        .await?;
    let agent = agent.filter(|_| {
        principal.scopes.allows(Scope::Connect) && principal.scopes.allows(Scope::Write)
    });
    let agent = agent.ok_or_else(|| {
        Refusal::saying(
            ErrorCode::Forbidden,
            "to run hosted agents, use an agent key that has the scopes `connect` and `write`",
        )
    })?;

    if agent.owner.is_none()
        && !is_local(from, headers)
        && app.config.agents.hosts != WhoHosts::Everybody
    {
        let why = "this key cannot run hosted agents, because its agent was registered without an owner. \
                   Use the key of an agent that a user owns. Alternatively, ask the operator to set \
                   `agents.hosts` to `everybody`";
        return Err(Refusal::saying(ErrorCode::Forbidden, why));
    }

    Ok(Identity {
        principal,
        agent: agent.id,
        user: agent.owner,
    })
}
