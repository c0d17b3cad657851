//! Serves HTTP health probes. This runs on the worker's own thread, so it also responds while the
//! handlers' runtime is blocked.

use std::future::ready;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::environment::invalid_option;
use crate::error::Result;
use crate::settings::{setting, unquoted};

const CONNECTIONS_MAX: usize = 64;
const REQUEST_WITHIN: Duration = Duration::from_secs(5);
/// The pause after a failed `accept`. Without it, a process that has run out of file descriptors
/// would retry in a busy loop.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(100);

pub struct Health {
    pub is_ready: bool,
    pub is_live: bool,
}

type Check<'a> = &'a (dyn Fn() -> Health + Sync);

pub async fn listen(port: u16) -> Result<TcpListener> {
    let everywhere: [SocketAddr; 2] = [
        (Ipv6Addr::UNSPECIFIED, port).into(),
        (Ipv4Addr::UNSPECIFIED, port).into(),
    ];
    let bound = match setting("MUSTER_PROBE_HOST")? {
        Some(host) => TcpListener::bind((unquoted(&host), port)).await,
        // On Windows, an IPv6 socket does not accept IPv4 connections.
        None if cfg!(windows) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await,
        None => TcpListener::bind(&everywhere[..]).await,
    };

    bound.map_err(|error| {
        invalid_option(format!(
            "The health probe cannot listen on port {port} ({error}): set MUSTER_PROBE_PORT to a free port."
        ))
    })
}

pub async fn serve(listener: Option<TcpListener>, check: Check<'_>) -> ! {
    let Some(listener) = listener else {
        std::future::pending().await
    };

    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => connections.push(answer(stream, check)),
                Err(_) => sleep(PAUSE_AFTER_FAILURE).await,
            },
            _ = connections.next(), if !connections.is_empty() => {}
        }
    }
}

async fn answer(stream: TcpStream, check: Check<'_>) {
    let service = service_fn(|request: Request<Incoming>| {
        let status = match (request.uri().path(), check()) {
            ("/ready", Health { is_ready: true, .. }) | ("/live", Health { is_live: true, .. }) => {
                StatusCode::OK
            }
            ("/ready" | "/live", _) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::NOT_FOUND,
        };
        let mut response = Response::new(format!("{status}\n"));
        *response.status_mut() = status;
        ready(Ok::<_, !>(response))
    });

    let connection = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // A broken or slow connection affects only this probe.
    let _ = timeout(REQUEST_WITHIN, connection).await;
}
