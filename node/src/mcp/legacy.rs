//! MCP's older HTTP+SSE transport (2024-11-05). The client opens an event stream. The first event
//! names an endpoint, and the client POSTs its messages there. The responses arrive on the stream.
//! When the stream ends, so does the session. A client that then opens a new stream gets a new
//! session, but does not have to initialise again.
//!
//! The endpoint in that first event is an absolute path, because the client SDKs disagree on how to
//! resolve a relative path. If a proxy serves the node under a path prefix, the proxy must send
//! that prefix in `X-Forwarded-Prefix`.
//!
//! The caller is an agent. While the caller's stream is open, other agents see the caller as
//! online.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{SinkExt, StreamExt, stream};
use http::{Method, Request, Response, StatusCode};
use muster_actors::connections::ConnectionDescription;
use muster_actors::presence::online::OnlineGuard;
use muster_actors::runtime::span;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::text::hex;
use muster_protocol::wire::event_stream::write_event;
use parking_lot::Mutex;
use rmcp::model::{
    ClientJsonRpcMessage, ClientRequest, ErrorCode as JsonRpcCode, GetMeta, RequestId,
    ServerJsonRpcMessage,
};
use rmcp::service::serve_server_with_ct;
use rmcp::transport::sink_stream::SinkStreamTransport;
use rmcp::transport::{Transport, TransportAdapterIdentity};
use rmcp::{ErrorData, RoleServer, ServerHandler};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, PollSendError, PollSender};

use super::MESSAGES_PATH;
use super::envelope::{
    self, JsonRpcKind, McpGeneration, error_response, malformed_message_response,
};
use super::resuming::{attach_request_head, is_synthetic_initialize_reply, synthetic_initialize};
use super::sessionless_presence::{agent_to_mark_online, mark_online};
use super::tools::AgentTools;
use crate::app::App;
use crate::auth::Caller;
use crate::http::event_stream::{self, KeepAlive};
use crate::http::forwarded::prefix;
use crate::http::upgrade::text_response;

const VERSION: &str = "2024-11-05";
/// Queued messages per session and direction; further POSTs get 503.
const MESSAGES_MAX: usize = 64;

pub(super) struct LegacySessions {
    app: Arc<App>,
    sessions: Mutex<HashMap<String, LegacySession>>,
}

struct LegacySession {
    agent: AgentId,
    /// Whether rmcp has received the session's opening message.
    is_initialized: Arc<Mutex<bool>>,
    inbound: mpsc::Sender<ClientJsonRpcMessage>,
    /// Sends the responses that this module creates itself, without `rmcp`. This is a weak sender,
    /// which does not keep the channel open. The event stream therefore ends as soon as `rmcp`
    /// drops its own sender.
    outbound: mpsc::WeakSender<ServerJsonRpcMessage>,
}

/// The part of a session that the event stream owns. Dropping it ends the session.
struct LegacyEventStream {
    sessions: Arc<LegacySessions>,
    id: String,
    outbound: mpsc::Receiver<ServerJsonRpcMessage>,
    service: CancellationToken,
    /// An open stream keeps its agent online, in any protocol version.
    _online_guard: Option<OnlineGuard>,
}

impl Drop for LegacyEventStream {
    fn drop(&mut self) {
        self.sessions.sessions.lock().remove(&self.id);
        self.service.cancel();
    }
}

impl LegacySessions {
    pub fn new(app: Arc<App>) -> Arc<Self> {
        Arc::new(Self {
            app,
            sessions: Mutex::default(),
        })
    }

    /// Opens a session and its event stream.
    pub async fn open(self: &Arc<Self>, request: Request<Bytes>, caller: Caller) -> Response<Body> {
        if request.method() != Method::GET {
            return error_response(&ErrorCode::MethodNotAllowed.into());
        }
        let Some(agent) = caller.principal.agent else {
            return error_response(&ErrorCode::Forbidden.into());
        };

        if let Err(refusal) = self
            .app
            .core
            .cluster_usage
            .may_open_stream(&caller.principal)
        {
            return error_response(&refusal);
        }

        let id = hex(&self.app.core.environment.random::<16>());
        let (inbound, from_client) = mpsc::channel::<ClientJsonRpcMessage>(MESSAGES_MAX);
        let (to_client, outbound) = mpsc::channel::<ServerJsonRpcMessage>(MESSAGES_MAX);
        let online_guard = match agent_to_mark_online(&caller.principal) {
            Some(agent) => mark_online(&self.app, agent).await,
            None => None,
        };

        let session = LegacySession {
            agent,
            is_initialized: Arc::default(),
            inbound,
            outbound: to_client.downgrade(),
        };
        self.sessions.lock().insert(id.clone(), session);

        let service = CancellationToken::new();
        let tools = AgentTools::new(self.app.clone(), online_guard.is_some());
        spawn_session(tools, transport(from_client, to_client), service.clone());
        let endpoint = format!(
            "event: endpoint\ndata: {}{MESSAGES_PATH}{id}\n\n",
            prefix(request.headers())
        );

        let stream = LegacyEventStream {
            sessions: self.clone(),
            id,
            outbound,
            service,
            _online_guard: online_guard,
        };
        let messages = stream::unfold(stream, |mut stream| async {
            Some((stream.next().await?, stream))
        });
        let events = stream::iter([Bytes::from(endpoint)])
            .chain(messages)
            .boxed();
        event_stream::respond(
            &self.app,
            &caller.principal,
            ConnectionDescription::new("mcp"),
            None,
            KeepAlive::COMMENT,
            events,
        )
    }

    /// Handles a message posted to a session.
    pub async fn post(&self, mut request: Request<Bytes>, caller: &Caller) -> Response<Body> {
        let id = request
            .uri()
            .path()
            .strip_prefix(MESSAGES_PATH)
            .unwrap_or_default();
        if request.method() != Method::POST {
            return error_response(&ErrorCode::MethodNotAllowed.into());
        }

        let (is_initialized, inbound, outbound) = match self.sessions.lock().get(id) {
            // Another agent's session gets the same error as a missing session, so that its
            // existence is not revealed.
            Some(session) if Some(session.agent) == caller.principal.agent => (
                session.is_initialized.clone(),
                session.inbound.clone(),
                session.outbound.clone(),
            ),
            _ => return error_response(&ErrorCode::NotFound.into()),
        };

        match envelope::check(
            &mut request,
            McpGeneration::Sessions,
            self.app.config.limits.json_depth_max,
        ) {
            Err(response) => return *response,
            Ok(JsonRpcKind::Unknown) => {
                let Some(outbound) = outbound.upgrade() else {
                    return error_response(&ErrorCode::NotFound.into());
                };

                let id = envelope::request_id(request.body());
                let id = id.and_then(|id| serde_json::from_str::<RequestId>(id.get()).ok());
                let error = ErrorData::new(
                    JsonRpcCode::METHOD_NOT_FOUND,
                    envelope::NO_SUCH_METHOD,
                    None,
                );
                return enqueue_response(outbound.try_send(ServerJsonRpcMessage::error(error, id)));
            }
            Ok(_) => {}
        }

        let (parts, body) = request.into_parts();
        let Ok(mut message) = serde_json::from_slice::<ClientJsonRpcMessage>(&body) else {
            return malformed_message_response();
        };

        // Hold the lock until this message is queued. Otherwise a concurrent POST could reach rmcp
        // before the message that opens the session.
        let mut is_initialized = is_initialized.lock();
        if !*is_initialized && can_open_session(&message) {
            if assumes_initialized_session(&message)
                && let Some(initialize) = synthetic_initialize(VERSION, parts.clone())
                && let Err(full) = inbound.try_send(initialize)
            {
                return enqueue_response(Err::<(), _>(full));
            }
            *is_initialized = true;
        }

        // Attach the HTTP request's head to the message, because tool handlers read the caller from
        // it. rmcp does this itself for the Streamable HTTP transport, but not for this transport.
        attach_request_head(&mut message, parts);
        enqueue_response(inbound.try_send(message))
    }
}

/// Returns whether a message can open a session. Pings and discovery requests cannot, because a
/// client may send them before it opens the session.
fn can_open_session(message: &ClientJsonRpcMessage) -> bool {
    !matches!(message, ClientJsonRpcMessage::Request(inner)
        if matches!(inner.request, ClientRequest::PingRequest(_) | ClientRequest::DiscoverRequest(_)))
}

/// Returns whether the message can be handled only in a session that is already initialised. Two
/// kinds of message need no such session: `initialize` itself, and requests that state their own
/// protocol version (as they do from version 2026-07-28 on).
fn assumes_initialized_session(message: &ClientJsonRpcMessage) -> bool {
    match message {
        ClientJsonRpcMessage::Request(inner) => {
            !matches!(inner.request, ClientRequest::InitializeRequest(_))
                && inner.request.get_meta().protocol_version().is_none()
        }
        _ => true,
    }
}

/// Maps the result of queueing a message to the POST's response.
fn enqueue_response<T>(sent: Result<(), mpsc::error::TrySendError<T>>) -> Response<Body> {
    match sent {
        Ok(()) => text_response(StatusCode::ACCEPTED, "Accepted".into()),
        Err(mpsc::error::TrySendError::Full(_)) => error_response(&ErrorCode::Overloaded.into()),
        Err(mpsc::error::TrySendError::Closed(_)) => error_response(&ErrorCode::NotFound.into()),
    }
}

type FromClient = mpsc::Receiver<ClientJsonRpcMessage>;
type ToClient = mpsc::Sender<ServerJsonRpcMessage>;

/// Adapts the session's queues to an rmcp transport.
fn transport(from_client: FromClient, to_client: ToClient) -> impl Transport<RoleServer> + 'static {
    let stream = stream::unfold(from_client, |mut receiver| async move {
        let message = receiver.recv().await?;
        Some((message, receiver))
    });
    SinkStreamTransport::new(
        PollSender::new(to_client).sink_map_err(broken_pipe as fn(_) -> _),
        stream.boxed(),
    )
}

/// Serves a session in its own task. The function is generic, because the compiler cannot prove
/// that rmcp's future is `Send` when the transport has a concrete type.
pub(super) fn spawn_session<S: ServerHandler, T: Transport<RoleServer> + 'static>(
    handler: S,
    transport: T,
    end: CancellationToken,
) {
    span::spawn(async move {
        let serving =
            serve_server_with_ct::<_, _, _, TransportAdapterIdentity>(handler, transport, end);
        match serving.await {
            Ok(running) => {
                if let Err(error) = running.waiting().await {
                    tracing::warn!(%error, "an MCP session did not close cleanly");
                }
            }
            Err(error) => tracing::debug!(%error, "an MCP session did not begin"),
        }
    });
}

fn broken_pipe(_: PollSendError<ServerJsonRpcMessage>) -> std::io::Error {
    std::io::ErrorKind::BrokenPipe.into()
}

impl LegacyEventStream {
    /// Returns the next message for the client. It skips the reply to an `initialize` request that
    /// the server generated itself.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let message = self.outbound.recv().await?;
            if !is_synthetic_initialize_reply(&message) {
                let mut event = Vec::new();
                write_event(
                    &mut event,
                    None,
                    "message",
                    &serde_json::to_vec(&message).ok()?,
                );
                return Some(event.into());
            }
        }
    }
}
