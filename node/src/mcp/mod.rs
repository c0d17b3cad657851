//! The Model Context Protocol (MCP) server for agents.
//!
//! * `/mcp` serves Streamable HTTP, with sessions up to protocol version 2025-11-25, and without
//!   sessions from 2026-07-28 on.
//! * `/mcp/sse` serves the older HTTP+SSE transport.
//! * `/mcp/tools/<targets>` offers one tool for each capability or agent that the path lists.
//!
//! The `rmcp` crate implements the protocol. This module adds authentication, origin and host
//! checks, JSON-RPC errors, and session ownership and expiry.

mod abandoned_calls;
pub mod arguments;
mod client_tools;
mod endings;
pub mod envelope;
mod hosts;
mod legacy;
mod message_tools;
mod queue_tools;
mod replay;
mod response_format;
mod resuming;
mod sessionless_presence;
mod sessions;
mod target_tools;
mod target_transport;
mod tools;

use std::borrow::Cow;
use std::future::ready;
use std::sync::Arc;

use axum::body::Body;
use axum::routing::any;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::header::{HeaderMap, HeaderValue, ORIGIN};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use muster_actors::connections::ConnectionDescription;
use muster_actors::runtime::span::Span;
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::wire::event_stream::escape_line_separators;
use rmcp::transport::streamable_http_server::session::local::{LocalSessionManager, SessionConfig};
use rmcp::transport::streamable_http_server::{StreamableHttpServerConfig, StreamableHttpService};
use serde::Deserialize;

use self::envelope::{JsonRpcKind, McpGeneration, error_response};
use self::hosts::AllowedHosts;
use self::legacy::LegacySessions;
use self::replay::McpEventStore;
use self::response_format::McpResponseFormat;
use self::sessions::{McpSession, McpSessions, NewSessionSlot};
use self::tools::AgentTools;
use crate::admission::{ResponseMemoryPermit, SMALL_BYTES};
use crate::app::App;
use crate::auth::Caller;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::endpoint::boxed;
use crate::http::event_stream::{self, KeepAlive};
use crate::http::route_options;
use crate::http::route_options::{OutputTarget, RouteOptions};
use crate::http::routes::Routes;

/// Marks the response to a tool call that is meant to wait, such as `wait_task`. The metrics then
/// do not count the call as a slow request.
#[derive(Clone, Copy)]
pub struct LongPollResponse;

struct McpServer {
    app: Arc<App>,
    service: StreamableHttpService<AgentTools, LocalSessionManager>,
    sessions: Arc<McpSessions>,
    legacy: Arc<LegacySessions>,
    hosts: AllowedHosts,
}

/// Path below which the older transport's messages are posted.
const MESSAGES_PATH: &str = "/mcp/messages/";

/// First protocol version without sessions.
const STATELESS_FROM: &str = "2026-07-28";
const SESSION_ID_HEADER: &str = "mcp-session-id";
const VERSION_HEADER: &str = "mcp-protocol-version";

#[derive(Clone, Copy, PartialEq, Eq)]
enum McpEndpoint {
    Streamable,
    LegacyStream,
    LegacyMessages,
}

pub fn routes(routes: Routes, app: &Arc<App>) -> Routes {
    let mcp = Arc::new(McpServer::new(app.clone()));
    let serve = |endpoint| {
        let mcp = mcp.clone();
        any(boxed(move |head: Parts, body: Bytes| async move {
            mcp.serve(Request::from_parts(head, body), endpoint).await
        }))
    };

    // The routes take no permit for store access, because each tool call takes its own.
    target_transport::routes(routes, &mcp)
        .current_area(
            "mcp",
            RouteOptions {
                error_format: route_options::ErrorFormat::Unchanged,
                // The router may reject a request before any tool runs, for example because the
                // request is too large. That request may have carried a task's result. The error is
                // therefore recorded on the tasks that the caller is working on, so that their
                // submitters can see it.
                output_target: Some(OutputTarget::AnyClaimedTask),
                ..RouteOptions::PLAIN
            },
        )
        .route("/mcp", serve(McpEndpoint::Streamable))
        .route("/mcp/sse", serve(McpEndpoint::LegacyStream))
        .route(
            "/mcp/messages/{*session}",
            serve(McpEndpoint::LegacyMessages),
        )
}

impl McpServer {
    fn new(app: Arc<App>) -> Self {
        let replay = Arc::new(McpEventStore::new(app.core.environment.clone()));
        muster_platform::spawn(replay.clone().forget_erased(app.core.erased.subscribe()));
        let mut manager = LocalSessionManager::default().with_event_store(replay);
        manager.session_config = SessionConfig::default();

        // rmcp does not count an open event stream as activity, so `McpSessions` expires idle
        // sessions instead.
        manager.session_config.keep_alive = None;
        let manager = Arc::new(manager);
        let tools_app = app.clone();
        let service = StreamableHttpService::new(
            move || Ok(AgentTools::new(tools_app.clone(), false)),
            manager.clone(),
            service_config(&app),
        );

        let sessions = McpSessions::new(app.clone(), manager);
        let hosts = AllowedHosts::new(&app.config.mcp.allowed_hosts, &app.config.http.listen);
        Self {
            service,
            sessions,
            legacy: LegacySessions::new(app.clone()),
            hosts,
            app,
        }
    }

    async fn serve(&self, mut request: Request<Bytes>, endpoint: McpEndpoint) -> Response<Body> {
        let is_long_poll =
            request.body().len() <= SMALL_BYTES && calls_long_polling_tool(request.body());
        let response_permit = ResponseMemoryPermit::default();
        request.extensions_mut().insert(response_permit.clone());
        // rmcp runs tools in separate Tokio tasks, so the span has to travel with the request.
        request.extensions_mut().insert(Span::current());
        let mut response = response_permit.attach(Box::pin(self.route(request, endpoint)).await);
        if is_long_poll {
            response.extensions_mut().insert(LongPollResponse);
        }
        response
    }

    async fn route(&self, request: Request<Bytes>, endpoint: McpEndpoint) -> Response<Body> {
        let (mut request, caller) = match self.admit(request, endpoint).await {
            Ok(admitted) => admitted,
            Err(response) => return *response,
        };
        match endpoint {
            McpEndpoint::LegacyStream => return self.legacy.open(request, caller).await,
            McpEndpoint::LegacyMessages => return self.legacy.post(request, &caller).await,
            McpEndpoint::Streamable => {}
        }

        let generation = generation_of(request.headers());
        let method = request.method().clone();
        let format = response_format::negotiate(&method, request.headers_mut());
        let response = match self
            .classify_streamable_request(&mut request, generation, &caller)
            .await
        {
            // Send the "unknown method" error only if the request has a session. A request without
            // a session falls to the next match arm, which passes it to the `rmcp` crate. `rmcp`
            // then rejects it.
            Ok((JsonRpcKind::Unknown, Some(_))) => envelope::unknown_method(request.body()),
            Ok((kind, session)) => {
                return self
                    .forward_to_rmcp(request, kind, format, session, &caller)
                    .await;
            }
            Err(response) => return *response,
        };
        response_format::convert_response(response, format).await
    }

    /// Classifies a Streamable HTTP request and finds its session. On failure, returns the response
    /// that the client should get.
    async fn classify_streamable_request(
        &self,
        request: &mut Request<Bytes>,
        generation: McpGeneration,
        caller: &Caller,
    ) -> Result<(JsonRpcKind, Option<Arc<McpSession>>), Box<Response<Body>>> {
        let refuse = |code: ErrorCode| Err(Box::new(error_response(&code.into())));
        if generation == McpGeneration::Stateless && request.method() != Method::POST {
            return refuse(ErrorCode::MethodNotAllowed);
        }

        let kind = if request.method() == Method::POST {
            envelope::check(request, generation, self.app.config.limits.json_depth_max)?
        } else {
            JsonRpcKind::Other
        };

        let mut session = None;
        if generation == McpGeneration::Stateless {
            request.headers_mut().remove(SESSION_ID_HEADER);
            self.sessions
                .sessionless_presence
                .record_request(&caller.principal)
                .await;
        } else if kind == JsonRpcKind::Initialize {
            // `initialize` starts a new session. Ignore any old session id that the client still
            // sends, for example after the node has restarted.
            request.headers_mut().remove(SESSION_ID_HEADER);
            request.headers_mut().remove(VERSION_HEADER);
        } else if let Some(id) = request.headers().get(SESSION_ID_HEADER) {
            // Another caller's session gets the same error as a missing session, so that its
            // existence is not revealed.
            let id = id.to_str().unwrap_or_default().to_owned();
            let found = self.sessions.find(&id, caller, request).await;
            session = Some(
                found.map_err(|refusal| Box::new(envelope::unknown_session_response(&refusal)))?,
            );
        }

        // Check the limit before opening a session or stream.
        let opens_session_or_stream =
            kind == JsonRpcKind::Initialize || request.method() == Method::GET;
        if opens_session_or_stream {
            self.app
                .core
                .cluster_usage
                .may_open_stream(&caller.principal)
                .map_err(|refusal| Box::new(error_response(&refusal)))?;
        }

        Ok((kind, session))
    }

    async fn forward_to_rmcp(
        &self,
        mut request: Request<Bytes>,
        kind: JsonRpcKind,
        format: McpResponseFormat,
        session: Option<Arc<McpSession>>,
        caller: &Caller,
    ) -> Response<Body> {
        let new_session = NewSessionSlot::default();
        if kind == JsonRpcKind::Initialize {
            request.extensions_mut().insert(new_session.clone());
        }

        let session_id = request
            .headers()
            .get(SESSION_ID_HEADER)
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        // The session id that clients see wraps rmcp's own session id. Pass only the inner id to
        // rmcp.
        let rmcp_id = session_id.as_deref().and_then(resuming::extract_rmcp_id);
        if let Some(Ok(rmcp_id)) = rmcp_id.map(HeaderValue::from_str) {
            request.headers_mut().insert(SESSION_ID_HEADER, rmcp_id);
        }

        let method = request.method().clone();
        let mut response = self
            .service
            .handle(request.map(Full::new))
            .await
            .map(Body::new);

        let new_rmcp_id = response
            .headers()
            .get(SESSION_ID_HEADER)
            .and_then(|value| value.to_str().ok());
        if let Some(new_rmcp_id) = new_rmcp_id
            && let Some(public_id) = self.sessions.register(new_rmcp_id, &new_session)
            && let Ok(header_value) = HeaderValue::try_from(public_id)
        {
            response
                .headers_mut()
                .insert(SESSION_ID_HEADER, header_value);
        }

        if method == Method::DELETE
            && response.status().is_success()
            && let Some(session_id) = session_id
        {
            self.sessions.close(&session_id).await;
            // rmcp returns 202, which clients treat as a failure.
            response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NO_CONTENT;
        }

        if method == Method::POST {
            response = response_format::convert_response(response, format).await;
        }

        // A session counts as connected while the event stream of a GET is open, because a client
        // keeps that stream open for as long as it is there. The stream of a POST does not count,
        // because it carries just one response.
        let stream_session = if method == Method::GET {
            session.as_ref()
        } else {
            None
        };
        self.close_when_credential_ends(response, caller, stream_session)
    }

    fn check_host_and_origin(&self, head: &Parts) -> Result<(), Refusal> {
        self.hosts
            .check(head, self.app.core.environment.monotonic_ms())?;
        let origin = head
            .headers
            .get(ORIGIN)
            .map(|value| value.to_str().unwrap_or("null"));
        if self.app.origins.allows(origin) {
            return Ok(());
        }

        let message = "the page's Origin is not allowed. The operator can add the origin to the setting `http.origins`";
        Err(Refusal::with_message(ErrorCode::Forbidden, message))
    }

    /// Admits only agents with an authorized credential and an allowed origin.
    async fn admit(
        &self,
        request: Request<Bytes>,
        endpoint: McpEndpoint,
    ) -> Result<(Request<Bytes>, Caller), Box<Response<Body>>> {
        let refuse = |refusal: &Refusal| Box::new(error_response(refusal));
        let (head, body) = request.into_parts();
        self.check_host_and_origin(&head)
            .map_err(|refusal| refuse(&refusal))?;
        let mut request = Request::from_parts(head, body);
        let origin = request
            .extensions()
            .get::<RequestOrigin>()
            .cloned()
            .ok_or_else(|| refuse(&ErrorCode::Internal.into()))?;

        let requested_agent = request
            .headers()
            .get("x-agent-id")
            .map(|value| value.to_str().unwrap_or("?"));
        let secret = presented_secret(request.headers());
        let caller = self.app.auth.authenticate(secret.as_ref(), requested_agent, origin.address).await.map_err(|refusal| {
            if self.app.auth.is_operator_token(secret.as_ref(), origin.address) {
                let message = "the operator token cannot act as an agent. Use an agent key, or a user token with the X-Agent-ID header";
                return refuse(&Refusal::with_message(ErrorCode::Unauthenticated, message));
            }
            refuse(&refusal)
        })?;

        caller.acting_agent().map_err(|refusal| refuse(&refusal))?;
        caller
            .principal
            .require(Scope::Connect)
            .map_err(|refusal| refuse(&refusal))?;

        if let Err(refusal) = self
            .app
            .core
            .cluster_usage
            .check_request_rate(caller.principal.credential, caller.principal.tenant)
            && !endings::is_first_ending(&self.app, &caller.principal, request.body()).await
        {
            let in_session = endpoint == McpEndpoint::Streamable
                && generation_of(request.headers()) == McpGeneration::Sessions;
            let jsonrpc_error = if in_session {
                envelope::in_session_error_response(request.body(), &refusal)
            } else {
                None
            };
            let Some(response) = jsonrpc_error else {
                return Err(refuse(&refusal));
            };

            let format = response_format::negotiate(&Method::POST, request.headers_mut());
            return Err(Box::new(
                response_format::convert_response(response, format).await,
            ));
        }

        if self.app.core.is_draining() {
            return Err(refuse(&ErrorCode::Draining.into()));
        }

        request.extensions_mut().insert(caller.clone());
        Ok((request, caller))
    }

    /// Closes an event stream when its credential expires or is revoked.
    fn close_when_credential_ends(
        &self,
        response: Response<Body>,
        caller: &Caller,
        session: Option<&Arc<McpSession>>,
    ) -> Response<Body> {
        if !response_format::is_stream(response.headers()) {
            return response;
        }

        let (mut head, body) = response.into_parts();
        let stream_guard = session.map(McpSession::open_stream);
        let events = events_in(body, stream_guard);
        let stream = event_stream::respond(
            &self.app,
            &caller.principal,
            ConnectionDescription::new("mcp"),
            None,
            KeepAlive::COMMENT,
            events.boxed(),
        );
        event_stream::set_headers(&mut head.headers);
        Response::from_parts(head, stream.into_body())
    }
}

/// Returns the events of rmcp's response body. `guard` lives until the returned stream is dropped.
fn events_in<T>(body: Body, guard: T) -> impl Stream<Item = Bytes> {
    // rmcp emits only complete events.
    body.into_data_stream()
        .scan(guard, |_guard, events| ready(events.ok()))
        .map(|events| match escape_line_separators(&events) {
            Cow::Borrowed(_) => events,
            Cow::Owned(escaped) => escaped.into(),
        })
}

fn service_config(app: &App) -> StreamableHttpServerConfig {
    StreamableHttpServerConfig::default()
        // This module checks the host itself, for all transports.
        .disable_allowed_hosts()
        .with_sse_keep_alive(None)
        .with_cancellation_token(app.closing.child_token())
        .with_max_request_body_bytes(app.config.limits.http_body_bytes_max)
}

/// Returns whether the body calls a tool that can wait for something to happen.
fn calls_long_polling_tool(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Call<'a> {
        #[serde(borrow)]
        params: ToolName<'a>,
    }
    #[derive(Deserialize)]
    struct ToolName<'a> {
        name: &'a str,
    }

    serde_json::from_slice::<Call<'_>>(body)
        .is_ok_and(|call| ["claim_task", "wait_task", "wait_messages"].contains(&call.params.name))
}

fn generation_of(headers: &HeaderMap) -> McpGeneration {
    let version = headers
        .get(VERSION_HEADER)
        .and_then(|version| version.to_str().ok());
    // Versions are dates and compare as text. rmcp rejects anything else.
    let is_date = |version: &str| version.starts_with(|first: char| first.is_ascii_digit());
    match version {
        Some(version) if is_date(version) && version >= STATELESS_FROM => McpGeneration::Stateless,
        _ => McpGeneration::Sessions,
    }
}
