//! Registers long-running HTTP requests as connections, so that they are cancelled when their
//! credential is revoked.

use std::sync::Arc;

use muster_protocol::agents::account::Principal;
use muster_protocol::wire::websocket::CloseCode;
use tokio_util::sync::CancellationToken;

use super::{ClientConnection, ConnectionDescription, ConnectionRegistration, ConnectionRegistry};

/// A registered request. Dropping it removes the registration.
pub struct RequestRegistration {
    request: Arc<RegisteredRequest>,
    _registered: ConnectionRegistration,
}

struct RegisteredRequest {
    protocol: &'static str,
    cancellation: CancellationToken,
    ends_with_drain: bool,
}

impl ClientConnection for RegisteredRequest {
    fn describe(&self) -> ConnectionDescription {
        ConnectionDescription::new(self.protocol)
    }

    fn end(&self, code: CloseCode, _reason: &str) {
        // `Restart` means that the node is about to shut down. A request that only waits, such as a
        // long poll, is then cancelled. A request that does work is allowed to finish. Any other
        // code cancels both kinds of request.
        if code != CloseCode::Restart || self.ends_with_drain {
            self.cancellation.cancel();
        }
    }
}

impl RequestRegistration {
    /// Returns a token that is cancelled when the credential is revoked or expires, or when the
    /// request is disconnected.
    #[must_use]
    pub fn cancellation(&self) -> &CancellationToken {
        &self.request.cancellation
    }
}

impl ConnectionRegistry {
    /// Registers a request that only waits for something to happen. Such a request is also
    /// cancelled when the node drains before shutdown.
    #[must_use]
    pub fn register_waiting_request(
        self: &Arc<Self>,
        principal: &Principal,
        protocol: &'static str,
        cancellation: CancellationToken,
    ) -> RequestRegistration {
        self.register_request(
            principal,
            RegisteredRequest {
                protocol,
                cancellation,
                ends_with_drain: true,
            },
        )
    }

    /// Registers a request that does work. Such a request is allowed to finish when the node drains
    /// before shutdown.
    #[must_use]
    pub fn register_working_request(
        self: &Arc<Self>,
        principal: &Principal,
        protocol: &'static str,
    ) -> RequestRegistration {
        self.register_request(
            principal,
            RegisteredRequest {
                protocol,
                cancellation: CancellationToken::new(),
                ends_with_drain: false,
            },
        )
    }

    fn register_request(
        self: &Arc<Self>,
        principal: &Principal,
        request: RegisteredRequest,
    ) -> RequestRegistration {
        let request = Arc::new(request);
        let connection: Arc<dyn ClientConnection> = request.clone();
        RequestRegistration {
            _registered: self.register(principal, Arc::downgrade(&connection)),
            request,
        }
    }
}
