//! Connects a Phoenix socket to the WebSocket event loop, by implementing [`SocketHandler`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_protocol::limit;
use muster_protocol::limits::Tenant;
use muster_protocol::wire::phoenix::decode;
use muster_protocol::wire::websocket::CloseCode;
use muster_protocol::wire::websocket::decoder::DecoderLimits;

use super::{PhoenixSocket, end_join};
use crate::connections::handler::SocketHandler;
use crate::egress::Sink;
use crate::egress::liveness::PeerLiveness;
use crate::runtime::fair_semaphore::FairPermit;

impl SocketHandler for PhoenixSocket {
    fn tenant(&self, _anonymous: Tenant) -> Option<Tenant> {
        Some(self.principal.tenant)
    }

    fn set_next_permit(&self, permit: Option<FairPermit<Tenant>>) {
        *self.next_memory_permit.lock() = permit.map(Box::new);
    }

    fn sink(&self) -> &Arc<Sink> {
        self.sink()
    }

    fn liveness(&self) -> &PeerLiveness {
        self.liveness()
    }

    fn decoder_limits(&self) -> DecoderLimits {
        let limits = &self.core.limits;
        DecoderLimits {
            message_bytes_max: limits.message_bytes_max,
            fragments_max: limits.message_fragments_max,
        }
    }

    /// Applies backpressure by returning `false` while too many requests are in flight or too much
    /// output is queued.
    fn may_read(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) < self.core.limits.requests_in_flight_per_socket_max
            && self.sink.backlog() <= self.core.limits.outbound_queue_bytes_max
    }

    fn on_bytes_received(&self) {
        self.liveness
            .record_activity(self.core.environment.monotonic_ms());
    }

    fn handle_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        let message =
            decode::text(self.version(), text, &self.core.limits).map_err(|problem| problem.0)?;
        self.receive(&message);
        Ok(())
    }

    fn handle_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        let message =
            decode::binary(self.version(), data, &self.core.limits).map_err(|problem| problem.0)?;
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

    /// Ends all joins. Each join first handles its queued messages.
    fn finish(&self) {
        self.count_close();
        self.sink.kill();
        let joins = self.session.lock().take_all();
        let joined = joins
            .iter()
            .filter(|join| !join.handle.subscriber.is_pending());
        self.remember_topics_for_rejoin(joined.map(|join| join.handle.subscriber.topic().as_str()));
        for join in &joins {
            end_join(&join.handle);
        }
    }
}
