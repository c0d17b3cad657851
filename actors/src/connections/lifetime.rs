//! Registers long-running HTTP requests as connections, so that they are cancelled when their
//! credential is revoked.

use std::sync::Arc;

use muster_protocol::agents::account::Principal;
use muster_protocol::wire::websocket::CloseCode;
use tokio_util::sync::CancellationToken;

use super::{Connection, Connections, Description, Registered};

/// A registered request. Dropping it removes the registration.
pub struct Lifetime {
    request: Arc<Request>,
    _registered: Registered,
}

struct Request {
    protocol: &'static str,
    ended: CancellationToken,
    ends_with_drain: bool,
}

impl Connection for Request {
    fn describe(&self) -> Description {
        Description::of(self.protocol)
    }

    fn end(&self, code: CloseCode, _reason: &str) {
        if code != CloseCode::Restart || self.ends_with_drain {
            self.ended.cancel();
        }
    }
}

impl Lifetime {
    /// Returns a token that is cancelled when the credential is revoked or expires, or when the
    /// request is disconnected.
    #[must_use]
    pub fn ended(&self) -> &CancellationToken {
        &self.request.ended
    }
}

impl Connections {
    /// Registers a request that only waits for something to happen. Such a request is also
    /// cancelled when the node drains before shutdown.
    #[must_use]
    pub fn waiting(
        self: &Arc<Self>,
        principal: &Principal,
        protocol: &'static str,
        cancellation: CancellationToken,
    ) -> Lifetime {
        self.lifetime(
            principal,
            Request {
                protocol,
                ended: cancellation,
                ends_with_drain: true,
            },
        )
    }

    /// Registers a request that does work. Such a request is allowed to finish when the node drains
    /// before shutdown.
    #[must_use]
    pub fn working(self: &Arc<Self>, principal: &Principal, protocol: &'static str) -> Lifetime {
        self.lifetime(
            principal,
            Request {
                protocol,
                ended: CancellationToken::new(),
                ends_with_drain: false,
            },
        )
    }

    fn lifetime(self: &Arc<Self>, principal: &Principal, request: Request) -> Lifetime {
        let request = Arc::new(request);
        let connection: Arc<dyn Connection> = request.clone();
        Lifetime {
            _registered: self.register(principal, Arc::downgrade(&connection)),
            request,
        }
    }
}
