//! Ties a request that waits or streams to its credential.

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
    /// Cancelled when the credential ends or the request is disconnected.
    #[must_use]
    pub fn ended(&self) -> &CancellationToken {
        &self.request.ended
    }
}

impl Connections {
    /// Registers a request that only waits, and so also ends when the node drains.
    #[must_use]
    pub fn waiting(
        self: &Arc<Self>,
        principal: &Principal,
        protocol: &'static str,
        ended: CancellationToken,
    ) -> Lifetime {
        self.lifetime(
            principal,
            Request {
                protocol,
                ended,
                ends_with_drain: true,
            },
        )
    }

    /// Registers a request that a draining node lets finish.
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
