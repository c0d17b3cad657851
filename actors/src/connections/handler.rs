//! The interface between the WebSocket event loop and the protocols that run over WebSocket.

use std::sync::Arc;

use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::realtime::FRAME_BYTES_MAX;
use muster_protocol::wire::websocket::CloseCode;
use muster_protocol::wire::websocket::decoder::DecoderLimits;

use crate::egress::liveness::PeerLiveness;
use crate::egress::{Sink, SinkLimits};
use crate::runtime::fair_semaphore::FairPermit;

/// The protocol handler of a connection.
pub trait SocketHandler: Send + Sync + 'static {
    /// Returns the limits of the connection's outgoing queue.
    fn sink_limits(limits: &Limits) -> SinkLimits {
        SinkLimits::from(limits)
    }

    /// Returns the write side of the connection.
    fn sink(&self) -> &Arc<Sink>;

    /// Returns the tracker of the client's last activity.
    fn liveness(&self) -> &PeerLiveness;

    /// Size limits for incoming messages.
    fn decoder_limits(&self) -> DecoderLimits;

    /// Returns the tenant (a user, or the IP address of an anonymous client) whose memory quota is
    /// charged for this socket's large messages. Returns `None` if the messages are not charged to
    /// any quota.
    fn tenant(&self, anonymous: Tenant) -> Option<Tenant> {
        Some(anonymous)
    }

    /// Gives the handler the permit that reserves memory for the next incoming message. If the
    /// handler does not process that message at once, it must keep the permit until the message is
    /// processed.
    fn set_next_permit(&self, _permit: Option<FairPermit<Tenant>>) {}

    /// Returns `false` while backpressure pauses reading.
    fn may_read(&self) -> bool {
        true
    }

    /// Records that bytes were received.
    fn on_bytes_received(&self) {}

    /// Handles a text message. An error is a protocol violation and closes the connection.
    fn handle_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.handle_binary(text.as_bytes())
    }

    /// Like [`Self::handle_text`], for a binary message.
    fn handle_binary(self: &Arc<Self>, _data: &[u8]) -> Result<(), &'static str> {
        Err("this socket does not accept messages from the client")
    }

    /// Called when the peer sends a close frame.
    fn on_peer_close(&self, _code: Option<u16>, _reason: &str) {}

    fn close(&self, code: CloseCode, reason: &str) {
        self.sink().close(code, reason);
    }

    /// Called when the connection has ended.
    fn finish(&self) {
        self.sink().kill();
    }
}

/// A connection that is opened only to send a close reason. Browsers cannot read the response to a
/// failed handshake, so this is the only way to tell them why they were rejected.
pub struct RejectedSocket {
    sink: Arc<Sink>,
    liveness: PeerLiveness,
}

impl RejectedSocket {
    /// Closes a connection that has just been opened.
    #[must_use]
    pub fn new(sink: Arc<Sink>, code: CloseCode, reason: &str) -> Arc<Self> {
        sink.close(code, reason);
        Arc::new(Self {
            sink,
            liveness: PeerLiveness::new(0),
        })
    }
}

impl SocketHandler for RejectedSocket {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn liveness(&self) -> &PeerLiveness {
        &self.liveness
    }

    fn decoder_limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: FRAME_BYTES_MAX,
            fragments_max: 1,
        }
    }
}
