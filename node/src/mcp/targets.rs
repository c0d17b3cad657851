//! The HTTP transport of `/mcp/tools/<targets>`, which offers one tool for each capability or agent
//! that the path lists. It uses no sessions in any protocol version, so any node can serve any
//! request.

use std::convert::Infallible;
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

use super::envelope::{self, Kind, McpGeneration};
use super::target_tools::{Caller, TargetTools};
use super::{Mcp, SESSION_ID, events_in, form, generation_of, service_config};
use crate::doors::DOOR;
use crate::doors::client::Client;
use crate::doors::following::KEEP_ALIVE;
use crate::http::answer::Refused;
use crate::http::endpoint::boxed;
use crate::http::event_stream;
use crate::http::needs::{Duration, Needs};
use crate::http::routes::Routes;
use crate::rest::common::extract::Id;
use crate::rest::realtime::answer::OwnForm;

type Service = StreamableHttpService<TargetTools, NeverSessionManager>;

pub(super) fn routes(routes: Routes, mcp: &Arc<Mcp>) -> Routes {
    // rmcp gets a token that is never cancelled, so that a shutdown does not cut its responses off.
    // Each call ends by itself during a shutdown, and tells its client how to continue.
    let config = service_config(&mcp.app)
        .with_legacy_session_mode(false)
        .with_cancellation_token(CancellationToken::new());
    let config = config.with_sse_keep_alive(Some(KEEP_ALIVE.every));
    let service = Service::new(|| Ok(TargetTools), Arc::default(), config);
    let mcp = mcp.clone();
    let handler = move |client: Client, Id(targets): Id<String>, head: Parts, body: Bytes| async move {
        mcp.check_host_and_origin(&head)?;
        let targets = targets
            .split(',')
            .map(str::trim)
            .filter(|target| !target.is_empty())
            .map(str::to_owned)
            .collect();

        let caller = Caller {
            client: Arc::new(client),
            targets,
        };
        let mut response =
            Box::pin(serve(&service, caller, Request::from_parts(head, body))).await?;
        response.extensions_mut().insert(OwnForm);
        Ok::<_, Refused>(response)
    };

    routes
        .area(
            "mcp-tools",
            Needs {
                refused: Some(envelope::refused),
                duration: Duration::Long,
                ..DOOR
            },
        )
        .route("/mcp/tools/{targets}", post(boxed(handler)))
}

async fn serve(
    service: &Service,
    caller: Caller,
    mut request: Request<Bytes>,
) -> Result<Response, Refusal> {
    let client = caller.client.clone();
    client.admit_stream()?;
    for target in &caller.targets {
        client.target(target)?;
    }

    let generation = if generation_of(request.headers()) == McpGeneration::Stateless {
        McpGeneration::Tasks
    } else {
        McpGeneration::Sessions
    };
    let format = form::choose(&Method::POST, request.headers_mut());
    let kind = match envelope::check(
        &mut request,
        generation,
        client.app.config.limits.json_depth_max,
    ) {
        Ok(Kind::Unknown) => {
            return Ok(form::fit(envelope::unknown_method(request.body()), format).await);
        }
        Ok(kind) => kind,
        Err(response) => return Ok(*response),
    };

    if kind == Kind::Initialize {
        caller.require_targets().await?;
    }

    // Dropping the request's extensions releases its admission permits, which must not be held
    // while a call waits.
    let arguments = std::mem::take(request.extensions_mut()).remove::<envelope::Arguments>();
    request
        .extensions_mut()
        .insert((caller, arguments, Span::current()));
    request.headers_mut().remove(SESSION_ID);

    let response = form::fit(
        service.handle(request.map(Full::new)).await.map(Body::new),
        format,
    )
    .await;
    if !form::is_stream(response.headers()) {
        return Ok(response);
    }

    let mut response =
        response.map(|body| Body::from_stream(events_in(body, ()).map(Ok::<_, Infallible>)));
    event_stream::set_headers(response.headers_mut());
    Ok(response)
}
