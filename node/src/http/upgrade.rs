//! Upgrades HTTP requests to WebSockets. For Phoenix sockets, the checks run in the same order as
//! in Phoenix itself: query, origin, token and subprotocol, version, credential, and finally the
//! upgrade headers.
//!
//! A node that is *draining* is about to shut down, and accepts no new sockets.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use fastwebsockets::upgrade::{UpgradeFut, is_upgrade_request, upgrade};
use http::header::{
    CACHE_CONTROL, HeaderMap, HeaderName, HeaderValue, ORIGIN, SEC_WEBSOCKET_PROTOCOL,
};
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use muster_actors::connections::SocketReservation;
use muster_actors::connections::handler::SocketHandler;
use muster_actors::egress::Sink;
use muster_actors::phoenix::socket::{PhoenixSocket, SocketParts};
use muster_actors::runtime::span;
use muster_http::tcp::LazyTcpStream;
use muster_http::write_timeout::WriteTimeoutStream;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::wire::phoenix::SerializerVersion;
use muster_protocol::wire::phoenix::handshake::{SUBPROTOCOL, parse_subprotocols};
use muster_protocol::wire::phoenix::params::ConnectionParams;
use muster_protocol::wire::topic::Mount;
use tokio_rustls::server::TlsStream;

use super::connection_info::ConnectionInfo;
use super::handshake::{self, mark_credential_rejected, rejection_response};
use super::websocket::WebSocketConnection;
use super::websocket::io::SocketIo;
use crate::app::App;

/// The result of a successful handshake.
struct AcceptedHandshake {
    mount: Mount,
    version: SerializerVersion,
    principal: Principal,
    connection_permit: SocketReservation,
    echo_subprotocol: bool,
}

/// Handles a request to the WebSocket path of a Phoenix socket.
pub async fn handle(
    app: Arc<App>,
    mut request: Request<Incoming>,
    mount: Mount,
    peer: ConnectionInfo,
) -> Response<Body> {
    if request.method() != Method::GET {
        return rejection_response(&Refusal::with_message(
            ErrorCode::MalformedRequest,
            "a WebSocket handshake must use the GET method",
        ));
    }

    let address = app.client_address(peer.address, request.headers());
    let accepted = match check_handshake(&app, &request, mount, address).await {
        Ok(accepted) => accepted,
        Err(refusal) => return mark_credential_rejected(rejection_response(&refusal)),
    };

    // Enforce the limit on new connections only if the client is behind a proxy. A direct
    // connection was already checked when the listener accepted it.
    let is_proxied = address != peer.address.to_canonical();
    let rate_check = handshake::check_connection_rate(&app, address);
    if is_proxied && let Err(refusal) = rate_check {
        return rejection_response(&refusal);
    }
    if let Some(problem) = upgrade_header_problem(&request) {
        return text_response(StatusCode::BAD_REQUEST, problem);
    }

    if app.core.is_draining() {
        return rejection_response(&ErrorCode::Draining.into());
    }

    let AcceptedHandshake {
        mount,
        version,
        principal,
        connection_permit,
        echo_subprotocol,
    } = accepted;

    let core = app.core.clone();
    let mut response = complete_upgrade(&app, &mut request, peer, async move |sink| {
        PhoenixSocket::start(SocketParts {
            core,
            mount,
            principal,
            reservation: connection_permit,
            version,
            sink,
        })
    });

    response.headers_mut().insert(
        CACHE_CONTROL,
        HeaderValue::from_static("max-age=0, private, must-revalidate"),
    );
    if echo_subprotocol {
        let phoenix = HeaderValue::from_static(SUBPROTOCOL);
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_PROTOCOL, phoenix);
    }

    response
}

async fn check_handshake<B>(
    app: &App,
    request: &Request<B>,
    mount: Mount,
    address: IpAddr,
) -> Result<AcceptedHandshake, Refusal> {
    let params = ConnectionParams::parse(request.uri().query().unwrap_or_default())
        .map_err(|error| Refusal::with_message(ErrorCode::MalformedRequest, error.to_string()))?;
    check_origin(app, request.headers(), address)?;
    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL).iter();
    let subprotocol =
        parse_subprotocols(offered.filter_map(|value| value.to_str().ok())).map_err(|error| {
            Refusal::with_message(
                ErrorCode::Forbidden,
                format!("Sec-WebSocket-Protocol: {error}"),
            )
        })?;

    let version = handshake::requested_version(app, &params, address)?;
    let credential = handshake::find_credential(
        mount,
        &params,
        subprotocol.token.as_deref(),
        request.headers(),
    );
    let (principal, connection_permit) =
        handshake::connect(app, mount, &params, credential.as_ref(), address).await?;
    Ok(AcceptedHandshake {
        mount,
        version,
        principal,
        connection_permit,
        echo_subprotocol: subprotocol.offers_phoenix,
    })
}

/// Rejects origins that `http.origins` does not allow.
pub(crate) fn check_origin(app: &App, headers: &HeaderMap, address: IpAddr) -> Result<(), Refusal> {
    if app.origins.allows(header(headers, &ORIGIN)) {
        return Ok(());
    }
    app.auth
        .log_rejection(address, None, "origin not in http.origins");
    Err(Refusal::with_message(
        ErrorCode::Forbidden,
        "this Origin is not allowed. The operator can add the web page's origin to the setting `http.origins`",
    ))
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    // A header that is not text becomes "null", so that it is rejected rather than treated as
    // absent.
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or("null"))
}

/// Returns the reason why a request is not a valid WebSocket upgrade, or `None` if it is valid.
/// Some of the messages are the same as in the Phoenix framework.
pub(crate) fn upgrade_header_problem<B>(request: &Request<B>) -> Option<String> {
    let format_values = |name: &str| {
        let values: Vec<_> = request
            .headers()
            .get_all(name)
            .iter()
            .map(|v| String::from_utf8_lossy(v.as_bytes()))
            .collect();
        format!("{values:?}")
    };

    let has_token = |name: &str, token: &str| {
        request
            .headers()
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .any(|value| {
                value
                    .split(',')
                    .any(|part| part.trim().eq_ignore_ascii_case(token))
            })
    };

    if !has_token("connection", "upgrade") {
        return Some(format!(
            "'connection' header must contain 'upgrade', got {}",
            format_values("connection")
        ));
    }

    if !is_upgrade_request(request) {
        return Some(format!(
            "'upgrade' header must contain 'websocket', got {}",
            format_values("upgrade")
        ));
    }

    let key = request.headers().get("sec-websocket-key");
    if key.is_none_or(|key| key.as_bytes().len() != WEBSOCKET_KEY_BYTES) {
        return Some("'sec-websocket-key' header is absent or malformed".into());
    }

    if !has_token("sec-websocket-version", "13") {
        return Some(format!(
            "'sec-websocket-version' header must equal '13', got {}",
            format_values("sec-websocket-version")
        ));
    }

    None
}

/// The length of the `Sec-WebSocket-Key` header. Its 16 bytes take 24 characters in base64.
const WEBSOCKET_KEY_BYTES: usize = 24;

pub(crate) fn text_response(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    response
}

/// Checks whether a request may open a socket, and returns the client's address.
///
/// Fails with an error response if the request is not an upgrade, its origin is not allowed, or the
/// node is draining. It also fails if a proxied client exceeds its connection rate. The rate of a
/// direct connection was already checked when the connection was accepted.
pub(crate) fn check_upgrade_request<B>(
    app: &App,
    request: &Request<B>,
    peer: &ConnectionInfo,
) -> Result<IpAddr, Box<Response<Body>>> {
    if request.method() != Method::GET {
        return Err(rejection_response(&Refusal::with_message(
            ErrorCode::MalformedRequest,
            "a WebSocket handshake must use the GET method",
        ))
        .into());
    }

    let address = app.client_address(peer.address, request.headers());
    check_origin(app, request.headers(), address)
        .map_err(|refusal| rejection_response(&refusal))?;
    if let Some(problem) = upgrade_header_problem(request) {
        return Err(text_response(StatusCode::BAD_REQUEST, problem).into());
    }

    let is_proxied = address != peer.address.to_canonical();
    let rate_check = handshake::check_connection_rate(app, address);
    if is_proxied && let Err(refusal) = rate_check {
        return Err(rejection_response(&refusal).into());
    }
    if app.core.is_draining() {
        return Err(rejection_response(&ErrorCode::Draining.into()).into());
    }
    Ok(address)
}

/// Completes the upgrade. `start_handler` receives the connection's output queue, called the sink,
/// and creates the protocol handler.
pub(crate) fn complete_upgrade<S: SocketHandler, F, B>(
    app: &Arc<App>,
    request: &mut Request<B>,
    peer: ConnectionInfo,
    start_handler: impl FnOnce(Arc<Sink>) -> F + Send + 'static,
) -> Response<Body>
where
    F: Future<Output = Arc<S>> + Send,
{
    let Ok((response, upgraded)) = upgrade(&mut *request) else {
        return text_response(StatusCode::BAD_REQUEST, "not a WebSocket handshake".into());
    };

    let app = app.clone();
    let client_ip = app.client_address(peer.address, request.headers());
    span::spawn(async move {
        let Some((io, early_bytes)) = into_raw_socket(upgraded).await else {
            return;
        };

        let sink = Sink::new(io, S::sink_limits(&app.config.limits));
        let handler = start_handler(sink.clone()).await;
        app.websockets.add(Box::new(WebSocketConnection::new(
            handler,
            sink,
            &early_bytes,
            peer.slot,
            peer.open_guard,
            client_ip,
        )));
    });
    response.map(|_| Body::empty())
}

/// The socket of an upgraded connection, and any bytes that arrived right after the handshake.
async fn into_raw_socket(upgraded: UpgradeFut) -> Option<(SocketIo, Bytes)> {
    let upgraded = upgraded.await.ok()?.into_inner().into_inner();
    let (tcp, session, early_bytes) =
        match upgraded.downcast::<TokioIo<WriteTimeoutStream<LazyTcpStream>>>() {
            Ok(parts) => (parts.io.into_inner().into_inner(), None, parts.read_buf),
            Err(upgraded) => {
                let parts = upgraded
                    .downcast::<TokioIo<WriteTimeoutStream<TlsStream<LazyTcpStream>>>>()
                    .ok()?;
                let (tcp, session) = parts.io.into_inner().into_inner().into_inner();
                (tcp, Some(session), parts.read_buf)
            }
        };
    Some((SocketIo::new(tcp.into_std().ok()?, session), early_bytes))
}
