//! Asks the server once whether it can serve this library.
//!
//! Every request names the library's version in a header. The server compares the versions, and
//! rejects a mismatch. The first request goes to a route of its own, because a server that lacks
//! this route ignores the header.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::timeout;

use crate::connector::{Connector, with_causes};
use crate::limits::MIB;

pub const VERSION_HEADER: &str = "muster-library";
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
pub const VERSION_PATH: &str = "/api/v1/version";
pub const SERVER_TOO_OLD: &str = "server_too_old";
pub const LIBRARY_TOO_OLD: &str = "library_too_old";
const TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Clone)]
pub enum CheckFailure {
    Unreachable(String),
    /// The server does not have the route.
    NoRoute,
    /// Any other response than the server's version. The caller reports it as it would report a
    /// response to its own request.
    Rejected {
        status: u16,
        body: Bytes,
    },
}

type Outcome = Result<(), CheckFailure>;

pub fn no_route_message(url: &str) -> String {
    format!(
        "{url} is older than this library, or is not a Muster server: upgrade the server to \
         {VERSION}, or correct MUSTER_URL."
    )
}

/// Remembers a success. Concurrent callers share one request.
#[derive(Default)]
pub struct VersionCheck {
    has_passed: AtomicBool,
    /// The reference is weak, so that the request is dropped once no caller waits for it.
    latest: Mutex<Option<WeakShared<BoxFuture<'static, Outcome>>>>,
}

impl VersionCheck {
    pub fn has_passed(&self) -> bool {
        self.has_passed.load(Ordering::Relaxed)
    }

    pub async fn run(&self, connector: &Connector, request: Request<Bytes>) -> Outcome {
        self.join_or_start(connector, request).await?;
        self.has_passed.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn join_or_start(
        &self,
        connector: &Connector,
        request: Request<Bytes>,
    ) -> Shared<BoxFuture<'static, Outcome>> {
        let mut latest = self.latest.lock();
        if let Some(check) = latest.as_ref().and_then(WeakShared::upgrade)
            && !matches!(check.peek(), Some(Err(_)))
        {
            return check;
        }

        let asking = timeout(TIMEOUT, ask(connector.clone(), request));
        let timed_out = |_| Err(CheckFailure::Unreachable("timed out".into()));
        let check = asking
            .map(move |outcome| outcome.unwrap_or_else(timed_out))
            .boxed()
            .shared();
        *latest = check.downgrade();
        check
    }
}

async fn ask(connector: Connector, request: Request<Bytes>) -> Outcome {
    let response = connector.send(request).await;
    let response = response.map_err(|error| CheckFailure::Unreachable(error.to_string()))?;
    let status = response.status();
    let body = Limited::new(response.into_body(), MIB).collect().await;
    let body = body.map_err(|error| CheckFailure::Unreachable(with_causes(&*error)))?;
    let body = body.to_bytes();

    let envelope: Value = serde_json::from_slice(&body).unwrap_or_default();
    // A 404 that is not Muster's may come from an ingress that has no node behind it yet.
    let lacks_route = envelope["errors"][0]["details"]["reason"] == "route_not_found";
    match status {
        StatusCode::OK if envelope["data"]["version"].is_string() => Ok(()),
        StatusCode::NOT_FOUND if lacks_route => Err(CheckFailure::NoRoute),
        _ => Err(CheckFailure::Rejected {
            status: status.as_u16(),
            body,
        }),
    }
}
