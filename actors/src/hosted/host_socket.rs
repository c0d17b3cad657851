//! The WebSocket of a host. A host that reconnects gets a new socket, but can keep its session.

use std::sync::Arc;

use muster_protocol::hosted::frame::ToHost;
use muster_protocol::wire::websocket::encoder;

use crate::egress::liveness::PeerLiveness;
use crate::egress::{Sink, WriteClass};

pub(super) struct HostSocket {
    pub sink: Arc<Sink>,
    pub liveness: PeerLiveness,
}

impl HostSocket {
    /// Returns how long ago the host last sent anything.
    pub fn silent_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.liveness.last_active_at_ms())
    }

    /// Writes a control frame, such as an acknowledgement. Control frames are not numbered, and are
    /// not resent after a reconnect.
    pub fn write_control(&self, frame: &ToHost<'_>) {
        self.sink.write(
            WriteClass::Control,
            &[encoder::text(frame.to_json().as_bytes())],
        );
    }
}
