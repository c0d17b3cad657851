//! The HTTP transport of `/mcp/tools/<targets>`, which offers one tool for each capability or agent
//! that the path lists. It uses no sessions in any protocol version, so any node can serve any
//! request.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use axum::routing::post;
use bytes::Bytes;
use futures_util::StreamExt;
use http::request::Parts;
use http::{Method, Request};
use http_body_util::Full;
use muster_actors::runtime::span::Span;
use muster_protocol::base::error_code::Refusal;
use rmcp::transport::streamable_http_server::StreamableHttpService;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use tokio_util::sync::CancellationToken;

use super::abandoned_calls::OpenCalls;
use super::envelope::{self, JsonRpcKind, McpGeneration};
use super::target_tools::{TargetToolCaller, TargetTools};
use super::{
    McpServer, SESSION_ID_HEADER, events_in, generation_of, response_format, service_config,
};
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::ClientDisconnected;
use crate::http::endpoint::boxed;
use crate::http::event_stream;
use crate::http::route_options::{EndingRoute, RequestDuration, RouteOptions};
use crate::http::routes::Routes;
use crate::protocol_endpoints::ENDPOINT_NEEDS;
use crate::protocol_endpoints::client::EndpointClient;
use crate::protocol_endpoints::task_stream::KEEP_ALIVE;
use crate::rest::common::extract::Id;
use crate::rest::realtime::response::SkipEnvelope;

type Service = StreamableHttpService<TargetTools, NeverSessionManager>;

pub(super) fn routes(routes: Routes, mcp: &Arc<McpServer>) -> Routes {
    // Give `rmcp` a token that is never cancelled, because cancelling the token would cut off the
    // responses in progress. Running calls still end at shutdown: each call notices the shutdown
    // itself, and tells its client how to continue.
    let config = service_config(&mcp.app)
        .with_legacy_session_mode(false)
        .with_cancellation_token(CancellationToken::new());
    let config = config.with_sse_keep_alive(Some(KEEP_ALIVE.interval));
    let service = Service::new(|| Ok(TargetTools), Arc::default(), config);
    let mcp = mcp.clone();
    let open_calls = Arc::new(OpenCalls::default());
    let handler = move |client: EndpointClient,
                        Id(targets): Id<String>,
                        head: Parts,
                        body: Bytes| async move {
        mcp.check_host_and_origin(&head)?;
        let targets = targets
            .split(',')
            .map(str::trim)
            .filter(|target| !target.is_empty())
            .map(str::to_owned)
            .collect();

        let caller = TargetToolCaller {
            client: Arc::new(client),
            targets,
            open_calls,
        };
        let mut response =
            Box::pin(serve(&service, caller, Request::from_parts(head, body))).await?;
        response.extensions_mut().insert(SkipEnvelope);
        Ok::<_, ApiRejection>(response)
    };

    routes
        .current_area(
            "mcp-tools",
            RouteOptions {
                render_error: Some(envelope::error_response),
                duration: RequestDuration::Long,
                ending: Some(EndingRoute::JsonRpc),
                ..ENDPOINT_NEEDS
            },
        )
        .route("/mcp/tools/{targets}", post(boxed(handler)))
}

async fn serve(
    service: &Service,
    caller: TargetToolCaller,
    mut request: Request<Bytes>,
) -> Result<Response, Refusal> {
    let client = caller.client.clone();
    // A call can wait for a long time, so it counts against the caller's limit of open streams.
    client.admit_stream()?;
    for target in &caller.targets {
        client.parse_target(target)?;
    }

    let generation = if generation_of(request.headers()) == McpGeneration::Stateless {
        McpGeneration::Tasks
    } else {
        McpGeneration::Sessions
    };
    let format = response_format::negotiate(&Method::POST, request.headers_mut());
    let kind = match envelope::check(
        &mut request,
        generation,
        client.app.config.limits.json_depth_max,
    ) {
        Ok(JsonRpcKind::Unknown) => {
            return Ok(response_format::convert_response(
                envelope::unknown_method(request.body()),
                format,
            )
            .await);
        }
        Ok(kind) => kind,
        Err(response) => return Ok(*response),
    };

    if kind == JsonRpcKind::Initialize {
        caller.require_targets().await?;
    }
    // Without sessions, rmcp ignores a cancellation.
    if kind == JsonRpcKind::Other
        && let Some(request_id) = envelope::cancelled_request_id(request.body())
    {
        caller.open_calls.cancel(&client, &request_id);
    }

    // Only a tool call ends with its connection. Other requests are quick, and take effect anyway.
    let hung_up = match request.extensions().get::<ClientDisconnected>() {
        Some(ClientDisconnected(token)) if kind == JsonRpcKind::Call => token.clone(),
        _ => CancellationToken::new(),
    };

    // The request's extensions hold permits that count against the caller's limits on requests and
    // memory. A tool call may wait for a long time, and must not hold those permits while it waits.
    // Dropping the extensions releases the permits.
    let arguments = std::mem::take(request.extensions_mut()).remove::<envelope::RawToolArguments>();
    request
        .extensions_mut()
        .insert((caller, arguments, Span::current()));
    request.headers_mut().remove(SESSION_ID_HEADER);

    // The router lets a handler run on after a disconnect. But rmcp tells a call that its client
    // has gone only if this future, or later the response's body, is dropped.
    let handling = Box::pin(async {
        let response = service.handle(request.map(Full::new)).await;
        response_format::convert_response(response.map(Body::new), format).await
    });
    let Some(response) = hung_up.run_until_cancelled(handling).await else {
        return Err(Refusal::invalid("the client has closed the connection"));
    };
    if !response_format::is_stream(response.headers()) {
        return Ok(response);
    }

    let mut response = response.map(|body| Body::from_stream(events_in(body, ()).map(Ok::<_, !>)));
    event_stream::set_headers(response.headers_mut());
    Ok(response)
}
