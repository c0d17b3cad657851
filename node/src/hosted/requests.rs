//! Forwards HTTP requests to a hosted agent and streams its responses back.

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http::header::{CONTENT_SECURITY_POLICY, HeaderName, HeaderValue, RETRY_AFTER, SET_COOKIE};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use muster_actors::hosted::Answering;
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::hosted::BODY_BYTES_MAX;
use muster_protocol::hosted::client::NEEDS_CREDENTIAL;
use muster_protocol::hosted::event::{self, Event};
use muster_protocol::hosted::frame::Head;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Failure, Part};

use super::{Denial, admit, caller, forwarding, refused};
use crate::addresses::client_address;
use crate::app::App;
use crate::http::incoming;
use crate::http::peer::Peer;
use crate::http::upgrade::text;

/// Runs scripts in hosted responses in an opaque origin, isolated from this server's.
const SANDBOX: HeaderValue = HeaderValue::from_static("sandbox allow-scripts allow-forms");
const HEADERS_MAX: usize = 1_000;
/// Headers that hosted code cannot set, because they affect the connection or the whole origin.
const RESERVED_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "keep-alive",
    "transfer-encoding",
    "upgrade",
    "alt-svc",
    "clear-site-data",
    "nel",
    "service-worker-allowed",
    "strict-transport-security",
    "x-accel-redirect",
];

/// Marks a response for which hosted code may have run, so a load balancer must not be asked to retry.
#[derive(Clone, Copy)]
pub struct MayHaveRun;

pub async fn serve(app: &App, request: Request<Incoming>, peer: &Peer, key: &Key) -> Response<Body> {
    match ask(app, request, peer, key).await {
        Ok(answering) => {
            let mut response = answer(answering).await;
            response.extensions_mut().insert(MayHaveRun);
            response
        }
        Err(Denial::UnknownClass) => {
            text(StatusCode::BAD_REQUEST, format!("no host has ever had the agent {}", key.class))
        }
        Err(Denial::NoCredential) => text(StatusCode::UNAUTHORIZED, NEEDS_CREDENTIAL.into()),
        Err(Denial::Unsupported(why)) => text(StatusCode::BAD_REQUEST, why.into()),
        Err(Denial::Refused(refusal)) => refused(app, refusal),
    }
}

async fn ask(app: &App, request: Request<Incoming>, peer: &Peer, key: &Key) -> Result<Answering, Denial> {
    let (head, body) = request.into_parts();
    let body = incoming::read_as_sent(app, &head, body, &peer.small_bodies).await?;
    if body.len() > BODY_BYTES_MAX {
        return Err(Refusal::new(ErrorCode::PayloadTooLarge).into());
    }
    let from = client_address(peer.address, &head.headers, &app.trusted_proxies);
    let principal = admit(app, &head, key, from).await?;
    if let Some(principal) = &principal {
        principal.require(if head.method.is_safe() { Scope::Read } else { Scope::Write })?;
    }
    let asked = event::Request {
        method: head.method.as_str().into(),
        url: forwarding::url(app, &head),
        headers: forwarding::headers(app, &head.headers),
        body: event::Body::of(&body),
        caller: principal.as_ref().map(caller),
        level: None,
    };
    drop(body);
    Ok(app.hosted.ask(key, Event::Request(Box::new(asked)).into()).await)
}

async fn answer(mut answering: Answering) -> Response<Body> {
    match answering.next().await {
        Part::Head(head) if (200..600).contains(&head.status) => streamed(head, answering),
        Part::Failed(failure, why) if failure.is_retryable() => {
            let mut response = text(StatusCode::SERVICE_UNAVAILABLE, why.into_owned());
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("2"));
            response
        }
        Part::Failed(Failure::TooLarge, why) => text(StatusCode::PAYLOAD_TOO_LARGE, why.into_owned()),
        Part::Failed(_, why) => text(StatusCode::INTERNAL_SERVER_ERROR, why.into_owned()),
        _ => text(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the agent answered without a status from 200 to 599".into(),
        ),
    }
}

fn streamed(head: Head, answering: Answering) -> Response<Body> {
    let parts = stream::try_unfold(answering, async |mut answering| match answering.next().await {
        Part::Body(body) => Ok(Some((Bytes::copy_from_slice(body.as_bytes()), answering))),
        Part::End => Ok(None),
        // Fail the body, so that the client can detect the truncation.
        _ => Err("the answer is cut off"),
    });
    let mut response = Response::new(Body::from_stream(parts));
    *response.status_mut() = StatusCode::from_u16(head.status).unwrap_or_default();
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, SANDBOX);
    // nginx would otherwise buffer the stream.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    for (name, value) in head.headers.into_iter().take(HEADERS_MAX) {
        let Ok(name) = HeaderName::try_from(name) else { continue };
        if RESERVED_HEADERS.contains(&name.as_str())
            || name == SET_COOKIE && forwarding::is_own_cookie(&value)
        {
            continue;
        }
        // One byte per character where possible, as in the Fetch API.
        let bytes: Result<Vec<u8>, _> = value.chars().map(u8::try_from).collect();
        if let Ok(value) = HeaderValue::try_from(bytes.unwrap_or_else(|_| value.into_bytes())) {
            headers.append(name, value);
        }
    }
    response
}
