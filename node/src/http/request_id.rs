//! The id of a request, which its client gets as `x-request-id` and its log lines as `request_id`.

use std::fmt;

use muster_actors::ports::environment::Environment;
use muster_protocol::base::text::hex;

/// It is in the extensions of every request. A socket keeps that of its handshake.
#[derive(Clone, Copy, Default)]
pub struct RequestId([u8; 12]);

impl RequestId {
    #[must_use]
    pub fn new(environment: &Environment) -> Self {
        Self(environment.random())
    }

    pub fn of(extensions: &http::Extensions) -> Self {
        extensions.get().copied().unwrap_or_default()
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}
