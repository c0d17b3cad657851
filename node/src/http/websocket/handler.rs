//! Adapts each socket protocol to the WebSocket loop.

use std::net::IpAddr;
use std::sync::Arc;

use muster_actors::egress::liveness::PeerLiveness;
use muster_actors::egress::{Sink, SinkLimits};
use muster_actors::hosted::client::Client;
use muster_actors::hosted::host_connection::Line;
use muster_actors::phoenix::socket::Socket;
use muster_actors::realtime::Peer;
use muster_actors::runtime::shares::Share;
use muster_protocol::hosted;
use muster_protocol::hosted::event::Body;
use muster_protocol::limit;
use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::realtime::FRAME_BYTES_MAX;
use muster_protocol::wire::phoenix::decode;
use muster_protocol::wire::websocket::CloseCode;
use muster_protocol::wire::websocket::decoder::DecoderLimits;

use crate::addresses::limit_key;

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
    fn limits(&self) -> DecoderLimits;
    /// Whose share of memory its large messages take; `None` if they need none.
    fn tenant(&self, from: IpAddr) -> Option<Tenant> {
        Some(Tenant::Anonymous(limit_key(from)))
    }
    /// Gives the next message its share, for a handler that keeps messages for later.
    fn set_next_share(&self, _share: Option<Share<Tenant>>) {}
    /// False while backpressure pauses reading.
    fn may_read(&self) -> bool;
    /// Records that bytes were received.
    fn heard(&self);
    /// Handles a text message. An error is a protocol violation and closes the connection.
    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str>;
    /// Like [`Self::take_text`], for a binary message.
    fn take_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str>;
    /// Called when the peer sends a close frame.
    fn on_peer_close(&self, _code: Option<u16>, _reason: &str) {}
    fn close(&self, code: CloseCode, reason: &str);
    /// Called when the connection has ended.
    fn finish(&self);
}

impl SocketHandler for Socket {
    fn tenant(&self, _from: IpAddr) -> Option<Tenant> {
        Some(self.principal.tenant)
    }

    fn set_next_share(&self, share: Option<Share<Tenant>>) {
        self.set_next_share(share);
    }

    fn sink(&self) -> &Arc<Sink> {
        self.sink()
    }

    fn life(&self) -> &PeerLiveness {
        self.life()
    }

    fn limits(&self) -> DecoderLimits {
        let limits = &self.core.limits;
        DecoderLimits {
            message_bytes_max: limits.message_bytes_max,
            fragments_max: limits.message_fragments_max,
        }
    }

    fn may_read(&self) -> bool {
        self.may_read()
    }

    fn heard(&self) {
        self.heard();
    }

    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        let message = decode::text(self.version(), text, &self.core.limits).map_err(|problem| problem.0)?;
        self.receive(&message);
        Ok(())
    }

    fn take_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        let message = decode::binary(self.version(), data, &self.core.limits).map_err(|problem| problem.0)?;
        self.receive(&message);
        Ok(())
    }

    fn close(&self, code: CloseCode, reason: &str) {
        let limits = &self.core.limits;
        if code == CloseCode::TooBig {
            let limit = if reason.contains("fragments") {
                limit!(limits, message_fragments_max)
            } else {
                limit!(limits, message_bytes_max)
            };
            return self.close(code, &format!("{reason} ({limit})"));
        }
        self.close(code, reason);
    }

    fn finish(&self) {
        self.finish();
    }
}

impl SocketHandler for Peer {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: FRAME_BYTES_MAX,
            fragments_max: self.limits().message_fragments_max,
        }
    }

    fn may_read(&self) -> bool {
        self.may_read()
    }

    fn heard(&self) {
        self.heard();
    }

    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.receive(text);
        Ok(())
    }

    /// Some clients send JSON as bytes.
    fn take_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        self.receive(std::str::from_utf8(data).unwrap_or_default());
        Ok(())
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.close(code, reason);
    }

    fn finish(&self) {
        self.finish();
    }
}

impl SocketHandler for Client {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn limits(&self) -> DecoderLimits {
        let fragments_max = self.limits().message_fragments_max;
        DecoderLimits { message_bytes_max: hosted::MESSAGE_BYTES_MAX, fragments_max }
    }

    fn may_read(&self) -> bool {
        self.may_read()
    }

    fn heard(&self) {
        self.heard();
    }

    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.receive(Body::Text(text.into()));
        Ok(())
    }

    fn take_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        self.receive(Body::Binary(data.to_vec()));
        Ok(())
    }

    fn on_peer_close(&self, code: Option<u16>, reason: &str) {
        self.on_peer_close(code, reason);
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.close(code, reason);
    }

    fn finish(&self) {
        self.finish();
    }
}

impl SocketHandler for Line {
    /// Requests that hold shares wait for a host's answers.
    fn tenant(&self, _from: IpAddr) -> Option<Tenant> {
        None
    }

    /// Leaves room for acknowledgements behind a frame of maximum size.
    fn sink_limits(limits: &Limits) -> SinkLimits {
        SinkLimits::from(limits).with_reserve(2 * hosted::FRAME_BYTES_MAX)
    }

    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn limits(&self) -> DecoderLimits {
        DecoderLimits { message_bytes_max: hosted::FRAME_BYTES_MAX, fragments_max: 1_024 }
    }

    fn may_read(&self) -> bool {
        self.may_read()
    }

    fn heard(&self) {
        self.heard();
    }

    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.receive(text);
        Ok(())
    }

    fn take_binary(self: &Arc<Self>, _data: &[u8]) -> Result<(), &'static str> {
        Err("a host speaks text")
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.close(code, reason);
    }

    fn finish(&self) {
        self.finish();
    }
}

/// A connection opened only to send a close reason, because browsers cannot read a failed handshake's response.
pub struct RejectedSocket {
    sink: Arc<Sink>,
    life: PeerLiveness,
}

impl RejectedSocket {
    /// Closes a connection that has just been opened.
    #[must_use]
    pub fn new(sink: Arc<Sink>, code: CloseCode, reason: &str) -> Arc<Self> {
        sink.close(code, reason);
        Arc::new(Self { sink, life: PeerLiveness::new(0) })
    }
}

impl SocketHandler for RejectedSocket {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn limits(&self) -> DecoderLimits {
        DecoderLimits { message_bytes_max: FRAME_BYTES_MAX, fragments_max: 1 }
    }

    fn may_read(&self) -> bool {
        true
    }

    fn heard(&self) {}

    fn take_text(self: &Arc<Self>, _text: &str) -> Result<(), &'static str> {
        Ok(())
    }

    fn take_binary(self: &Arc<Self>, _data: &[u8]) -> Result<(), &'static str> {
        Ok(())
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.sink.close(code, reason);
    }

    fn finish(&self) {
        self.sink.kill();
    }
}
