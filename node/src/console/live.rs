//! The WebSocket that keeps a console page up to date. The node periodically renders the page's
//! live part again, and sends the HTML if it has changed.
//!
//! The page is rendered on a timer, and not whenever its data changes. The cost of an open page
//! therefore does not grow with the server's traffic, and the code that delivers messages does no
//! extra work. A page that is slow to render is rendered less often.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use http::{Request, Response, Uri};
use muster_actors::connections::handler::SocketHandler;
use muster_actors::connections::{ClientConnection, ConnectionDescription, SocketReservation};
use muster_actors::egress::liveness::PeerLiveness;
use muster_actors::egress::{Sink, WriteClass};
use muster_actors::runtime::span;
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::wire::phoenix::params::ConnectionParams;
use muster_protocol::wire::websocket::decoder::DecoderLimits;
use muster_protocol::wire::websocket::{CloseCode, encoder};
use tokio_util::sync::CancellationToken;

use super::session::{self, ConsoleSession};
use super::{pages, templates};
use crate::app::App;
use crate::http::connection_info::ConnectionInfo;
use crate::http::upgrade::{complete_upgrade, upgrade_header_problem};
use crate::panic_guard::catch_panic;
use crate::rest::admin::administrator::Administrator;

pub const PATH: &str = "/console/live";
/// The maximum number of live pages per token on one node. Hidden tabs close their socket, so they
/// do not count.
const PAGES_MAX: usize = 32;
/// After rendering a page, the node pauses for the rendering time multiplied by this ratio. An open
/// page therefore uses at most 0.4% of a CPU core.
const PAUSE_TO_RENDER_RATIO: u64 = 250;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

struct LivePage {
    app: Arc<App>,
    administrator: Administrator,
    page: Uri,
    sink: Arc<Sink>,
    liveness: Arc<PeerLiveness>,
    closed: CancellationToken,
    _connection_permit: SocketReservation,
}

pub async fn connect<B>(
    app: Arc<App>,
    mut request: Request<B>,
    peer: ConnectionInfo,
) -> Result<Response<Body>, Refusal> {
    session::check_origin(request.headers(), request.uri())?;
    let client_ip = app.client_address(peer.address, request.headers());
    let session =
        ConsoleSession::from_cookie(&app, request.headers()).ok_or(ErrorCode::Unauthenticated)?;
    let administrator = session.authenticate(&app, client_ip, Scope::Read).await?;
    let params = ConnectionParams::parse(request.uri().query().unwrap_or_default()).ok();
    let page: Option<Uri> = params.and_then(|params| params.text("page")?.parse().ok());
    let Some(page) = page else {
        return Err(ErrorCode::MalformedRequest.into());
    };
    if upgrade_header_problem(&request).is_some() {
        return Err(ErrorCode::MalformedRequest.into());
    }
    if app.core.is_draining() {
        return Err(ErrorCode::Draining.into());
    }

    let principal = session.bind(administrator.caller().principal.clone());
    // The node limits the open sockets of each credential id. A live page should not use up the
    // token's limit for ordinary sockets. Live pages are therefore counted under a made-up id,
    // which is the token's id with all bits inverted.
    let page_counter_id =
        CredentialId::from_bytes(principal.credential.as_bytes().map(|byte| !byte));
    let connection_permit = app
        .core
        .connections
        .reserve_socket(page_counter_id, PAGES_MAX)
        .ok_or(ErrorCode::LimitReached)?;

    Ok(complete_upgrade(
        &app.clone(),
        &mut request,
        peer,
        async move |sink| {
            let live = Arc::new(LivePage {
                sink,
                liveness: Arc::new(PeerLiveness::new(app.core.environment.monotonic_ms())),
                closed: CancellationToken::new(),
                _connection_permit: connection_permit,
                app,
                administrator,
                page,
            });
            let weak: Weak<LivePage> = Arc::downgrade(&live);
            let registered = live.app.core.connections.register(&principal, weak);
            let running = live.clone();
            span::spawn(async move {
                let _registered = registered;
                if let Err(refusal) = catch_panic(Box::pin(running.keep_current()))
                    .await
                    .flatten()
                {
                    running
                        .sink
                        .close(CloseCode::Disconnected, refusal.code.rest_code());
                }
            });
            live
        },
    ))
}

impl LivePage {
    /// Renders and sends the page repeatedly, until the socket closes.
    ///
    /// A rendering is never cancelled halfway, because it holds a lock that allows only one
    /// database query at a time. Cancelling the rendering would release the lock while its query is
    /// still running, so a second query could start.
    async fn keep_current(&self) -> Result<(), Refusal> {
        let clock = &self.app.core.environment;
        let mut last_sent_html = String::new();
        let mut pause = PAUSE_MIN;
        while !self.closed.is_cancelled() {
            let started_us = clock.monotonic_us();
            let page = pages::load(&self.app, &self.administrator, &self.page)
                .await
                .map_err(|refused| refused.0)?;
            let html = templates::render("live.html", Some(&self.administrator), page)?;
            if html != last_sent_html {
                self.sink
                    .write(WriteClass::Snapshot, &[encoder::text(html.as_bytes())]);
                last_sent_html = html;
            }

            // The pause grows with the rendering time, but at most doubles in each round. That
            // keeps one unusually slow rendering from causing a long pause. For example, a
            // rendering may be slow only because it waited for a node that had just died.
            let target_pause =
                Duration::from_micros((clock.monotonic_us() - started_us) * PAUSE_TO_RENDER_RATIO);
            pause = target_pause.min(pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            self.closed
                .run_until_cancelled(tokio::time::sleep(pause))
                .await;
            self.sink.drained().await;
        }

        Ok(())
    }
}

impl ClientConnection for LivePage {
    fn describe(&self) -> ConnectionDescription {
        ConnectionDescription {
            queued_bytes: self.sink.queued_bytes(),
            ..ConnectionDescription::new("console")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        self.sink.close(code, reason);
    }

    fn end_if_idle(&self, now_ms: u64) {
        if self.liveness.is_idle(
            &self.sink,
            now_ms,
            self.app.config.limits.socket_idle_timeout_ms,
        ) {
            self.sink.close(CloseCode::ProtocolError, "idle timeout");
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl SocketHandler for LivePage {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn liveness(&self) -> &PeerLiveness {
        &self.liveness
    }

    fn decoder_limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: 1_024,
            fragments_max: 1,
        }
    }

    fn on_bytes_received(&self) {
        self.liveness
            .record_activity(self.app.core.environment.monotonic_ms());
    }

    fn finish(&self) {
        self.closed.cancel();
        self.sink.kill();
    }
}
