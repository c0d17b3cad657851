//! Accepts connections, within the bounds of `limits`, and gives their requests to the router.
//!
//! A connection refused for its credential gets its `limits.connects_per_ip` token back, within a
//! second budget of the same size. Clients retrying with an old key thus do not starve others
//! behind the same address.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use muster_http::connection::{Connection, Handler, ResponseFuture};
use muster_http::tcp::Listener;
use muster_http::write_timeout::ConnectionAbort;
use muster_protocol::limits::Limits;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::router::{self, Front};
use crate::addresses::limit_key;
use crate::app::App;
use crate::http::incoming::SmallBodies;
use crate::http::peer::{OpenConnection, Peer};
use crate::http::places::Places;

/// How long a full node serves a connection that may be a probe. It is short, so that others cannot
/// keep probes out.
const PROBE_WITHIN: Duration = Duration::from_secs(1);

/// Accepts until `stop`, then lets the connections finish their requests.
pub async fn serve(
    front: Arc<Front>,
    listener: Listener,
    tls: Option<TlsAcceptor>,
    stop: CancellationToken,
    connections: TaskTracker,
) {
    let app = front.app.clone();
    let places = Places::new(app.config.limits.connections_max);
    loop {
        let (stream, address) = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let from = address.ip();
        let counted = Some(from).filter(|from| !app.trusted_proxies.contains(from.to_canonical()));
        let refused = counted
            .filter(|from| !app.may_connect(*from))
            .map(|_| "rate");
        let place = match (
            refused,
            places.take(counted.filter(|from| app.is_limited(*from)).map(limit_key)),
        ) {
            (None, Some(place)) => Arc::new(place),
            (reason, _) => {
                count_refusal(&app, reason.unwrap_or("full"));
                continue;
            }
        };

        let is_spare = place.is_spare;
        let open = Arc::new(OpenConnection::new(app.clone(), counted));
        let cut = Arc::new(ConnectionAbort::new(
            app.core.metrics.readers_stalled.clone(),
        ));
        let peer = Peer {
            address: from,
            place,
            open,
            cut: cut.clone(),
            small_bodies: SmallBodies::default(),
        };

        let handler = Arc::new(Accepted {
            front: front.clone(),
            peer,
        });
        let mut serving = Connection {
            handler,
            cut,
            stop: stop.clone(),
        }
        .serve(stream, tls.clone());

        if is_spare {
            count_refusal(&app, "full");
            serving = Box::pin(async {
                tokio::time::timeout(PROBE_WITHIN, serving)
                    .await
                    .unwrap_or(())
            });
        }

        connections.spawn(serving);
    }
}

fn count_refusal(app: &App, reason: &'static str) {
    app.metrics
        .connections_refused
        .get_or_create(&[("reason", reason)])
        .inc();
}

struct Accepted {
    front: Arc<Front>,
    peer: Peer,
}

impl Handler for Accepted {
    fn limits(&self) -> &Limits {
        &self.front.app.config.limits
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        cut: Arc<ConnectionAbort>,
    ) -> ResponseFuture {
        router::serve(
            self.front.clone(),
            request,
            Peer {
                cut,
                ..self.peer.clone()
            },
        )
    }

    fn note_failed_handshake(&self) {
        count_refusal(&self.front.app, "tls");
    }
}
