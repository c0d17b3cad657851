//! The WebSocket handshake of a host.
//!
//! The host signs in with the key of an ordinary agent.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use http::header::{HeaderMap, HeaderValue, SEC_WEBSOCKET_PROTOCOL};
use http::{Request, Response};
use hyper::body::Incoming;
use muster_actors::hosted::host_connection::{HostConnection, HostIdentity};
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::hosted::frame::SUBPROTOCOL;

use crate::addresses::is_local;
use crate::app::App;
use crate::auth::Caller;
use crate::config::WhoHosts;
use crate::http::connection_info::ConnectionInfo;
use crate::http::credentials::presented_secret;
use crate::http::handshake::{mark_credential_rejected, rejection_response};
use crate::http::upgrade::{check_upgrade_request, complete_upgrade};

pub const PATH: &str = "/socket/host";

pub async fn connect(
    app: Arc<App>,
    mut request: Request<Incoming>,
    peer: ConnectionInfo,
) -> Response<Body> {
    let client_ip = match check_upgrade_request(&app, &request, &peer) {
        Ok(client_ip) => client_ip,
        Err(response) => return *response,
    };
    let identity = match identify(&app, request.headers(), client_ip).await {
        Ok(identity) => identity,
        Err(refusal) => return mark_credential_rejected(rejection_response(&refusal)),
    };

    let hosted = app.hosted.clone();
    let is_public_by_default = app.config.agents.public_by_default;
    let connection_permit = match app.reserve_socket(identity.principal.credential) {
        Ok(connection_permit) => connection_permit,
        Err(refusal) => return rejection_response(&refusal),
    };
    let mut response = complete_upgrade(&app, &mut request, peer, async move |sink| {
        HostConnection::start(
            &hosted,
            identity,
            is_public_by_default,
            connection_permit,
            sink,
        )
    });
    if request.headers().contains_key(SEC_WEBSOCKET_PROTOCOL) {
        response.headers_mut().insert(
            SEC_WEBSOCKET_PROTOCOL,
            HeaderValue::from_static(SUBPROTOCOL),
        );
    }

    response
}

async fn identify(
    app: &App,
    headers: &HeaderMap,
    client_ip: IpAddr,
) -> Result<HostIdentity, Refusal> {
    let Caller {
        principal, agent, ..
    } = app
        .auth
        .authenticate(presented_secret(headers).as_ref(), None, client_ip)
        .await?;
    let has_scopes =
        principal.scopes.allows(Scope::Connect) && principal.scopes.allows(Scope::Write);
    let agent = match agent {
        Some(agent) if has_scopes => agent,
        _ => {
            return Err(Refusal::with_message(
                ErrorCode::Forbidden,
                "to run hosted agents, use an agent key that has the scopes `connect` and `write`",
            ));
        }
    };

    if agent.owner.is_none()
        && !is_local(client_ip, headers)
        && app.config.agents.hosts != WhoHosts::Everybody
    {
        let message = "this key cannot run hosted agents, because its agent was registered without an owner. \
                   Use the key of an agent that a user owns. Alternatively, ask the operator to set \
                   `agents.hosts` to `everybody`";
        return Err(Refusal::with_message(ErrorCode::Forbidden, message));
    }

    Ok(HostIdentity {
        principal,
        agent: agent.id,
        user: agent.owner,
    })
}
