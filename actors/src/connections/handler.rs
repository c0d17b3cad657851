//! What the WebSocket loop needs of each socket protocol.

use std::sync::Arc;

use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::realtime::FRAME_BYTES_MAX;
use muster_protocol::wire::websocket::CloseCode;
use muster_protocol::wire::websocket::decoder::DecoderLimits;

use crate::egress::liveness::PeerLiveness;
use crate::egress::{Sink, SinkLimits};
use crate::runtime::shares::Share;

/// The protocol handler of a connection.
pub trait SocketHandler: Send + Sync + 'static {
    /// The bounds of its sink.
    fn sink_limits(limits: &Limits) -> SinkLimits {
        SinkLimits::from(limits)
    }
    fn sink(&self) -> &Arc<Sink>;
    /// Tracks when the peer was last active.
    fn life(&self) -> &PeerLiveness;
    /// Size limits for incoming messages.
    fn decoder_limits(&self) -> DecoderLimits;
    /// The tenant whose share of memory this socket's large messages take; `None` if they need no
    /// share.
    fn tenant(&self, anonymous: Tenant) -> Option<Tenant> {
        Some(anonymous)
    }
    /// Gives the next message its share, for a handler that keeps messages for later.
    fn set_next_share(&self, _share: Option<Share<Tenant>>) {}
    /// False while backpressure pauses reading.
    fn may_read(&self) -> bool {
        true
    }
    /// Records that bytes were received.
    fn heard(&self) {}
    /// Handles a text message. An error is a protocol violation and closes the connection.
    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.take_binary(text.as_bytes())
    }
    /// Like [`Self::take_text`], for a binary message.
    fn take_binary(self: &Arc<Self>, _data: &[u8]) -> Result<(), &'static str> {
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

/// A connection opened only to send a close reason, because browsers cannot read a failed
/// handshake's response.
pub struct RejectedSocket {
    sink: Arc<Sink>,
    life: PeerLiveness,
}

impl RejectedSocket {
    /// Closes a connection that has just been opened.
    #[must_use]
    pub fn new(sink: Arc<Sink>, code: CloseCode, reason: &str) -> Arc<Self> {
        sink.close(code, reason);
        Arc::new(Self {
            sink,
            life: PeerLiveness::new(0),
        })
    }
}

impl SocketHandler for RejectedSocket {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn decoder_limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: FRAME_BYTES_MAX,
            fragments_max: 1,
        }
    }
}
