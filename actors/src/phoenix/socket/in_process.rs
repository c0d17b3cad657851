//! A Phoenix connection without a network socket, for adapters that translate other protocols into
//! Phoenix messages. The same authorisation rules and limits apply as to a real connection.

use std::io::{self, IoSlice};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use muster_protocol::agents::account::Principal;
use muster_protocol::realtime::bridge::ServerMessage;
use muster_protocol::wire::phoenix::{SerializerVersion, decode};
use muster_protocol::wire::topic::Mount;
use muster_protocol::wire::websocket::{Opcode, encoder};
use parking_lot::Mutex;

use super::{PhoenixSocket, SocketParts};
use crate::connections::handler::SocketHandler;
use crate::egress::sink::{FlushNeed, FlushOutcome};
use crate::egress::{Sink, SinkLimits, SinkTransport};
use crate::services::Core;

/// The delay before the next flush while the listener is full.
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(20);

pub(crate) type ReadCallback = Box<dyn FnOnce() + Send>;

/// Receives the messages that the server sends on the connection. The methods run under the
/// connection's lock, so they must not send on the same connection.
pub(crate) trait InProcessListener: Send + Sync + 'static {
    /// While this returns `false`, frames wait in the connection's queue.
    fn has_capacity(&self) -> bool;

    fn on_message(&self, message: &ServerMessage<'_>);

    /// Runs `callback` later, once all frames so far have been delivered. The server relies on this
    /// callback to confirm delivery, and resends messages that are not confirmed.
    fn when_read(&self, callback: ReadCallback);

    /// Called when the server has closed the connection.
    fn on_closed(&self);
}

/// An in-process connection, closed by `finish` or on drop.
pub(crate) struct InProcessSocket {
    socket: Arc<PhoenixSocket>,
    /// Ensures that the socket is finished only once.
    finished: OnceLock<()>,
}

impl InProcessSocket {
    /// Returns `None` if the credential is at its socket limit.
    pub fn open(
        core: &Arc<Core>,
        mount: Mount,
        principal: Principal,
        listener: Weak<dyn InProcessListener>,
    ) -> Option<Self> {
        let reservation = core
            .connections
            .reserve_socket(principal.credential, core.limits.sockets_per_credential_max)?;
        let socket_cell = Arc::new(OnceLock::new());
        let transport = InProcessTransport {
            listener: listener.clone(),
            socket: socket_cell.clone(),
            partial_frame: Mutex::default(),
        };

        let socket = PhoenixSocket::start(SocketParts {
            core: core.clone(),
            mount,
            principal,
            reservation,
            version: SerializerVersion::V2,
            sink: Sink::new(transport, SinkLimits::from(core.limits.as_ref())),
        });
        socket_cell.get_or_init(|| Arc::downgrade(&socket));

        // Starting the socket incremented the gauge of open sockets. Undo that, because in-process
        // sockets are not counted.
        core.metrics.sockets.dec();
        muster_platform::spawn(flush_until_closed(socket.sink().clone(), listener));
        Some(Self {
            socket,
            finished: OnceLock::new(),
        })
    }

    /// Returns `false` if `text` is not a valid message. The reply may arrive before this returns.
    pub fn send(&self, text: &str) -> bool {
        decode::text(SerializerVersion::V2, text, &self.socket.core.limits)
            .map(|message| self.socket.receive(&message))
            .is_ok()
    }

    /// Records activity, which keeps the socket from being closed as idle.
    pub fn record_activity(&self) {
        self.socket.on_bytes_received();
    }

    pub fn finish(&self) {
        self.finished.get_or_init(|| self.socket.finish());
    }
}

impl Drop for InProcessSocket {
    fn drop(&mut self) {
        self.finish();
        // Dropping the `PhoenixSocket` decrements the gauge, but `open` has already decremented it.
        // Increment it here to compensate.
        self.socket.core.metrics.sockets.inc();
    }
}

struct InProcessTransport {
    listener: Weak<dyn InProcessListener>,
    socket: Arc<OnceLock<Weak<PhoenixSocket>>>,
    /// Bytes of an incomplete frame.
    partial_frame: Mutex<Vec<u8>>,
}

impl InProcessTransport {
    fn pong(&self, payload: Vec<u8>) -> ReadCallback {
        let socket = self.socket.clone();
        Box::new(move || {
            if let Some(socket) = socket.get().and_then(Weak::upgrade) {
                socket.liveness().handle_pong(socket.sink(), &payload);
            }
        })
    }
}

impl SinkTransport for InProcessTransport {
    fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let listener = self.listener.upgrade().ok_or(io::ErrorKind::BrokenPipe)?;
        if !listener.has_capacity() {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let mut buffer = self.partial_frame.lock();
        for part in parts {
            buffer.extend_from_slice(part);
        }

        let mut offset = 0;
        while let Some(frame) = encoder::parse_header(&buffer[offset..]) {
            let end = offset + frame.header_bytes + frame.payload_bytes;
            let Some(payload) = buffer.get(offset + frame.header_bytes..end) else {
                break;
            };

            match frame.opcode {
                Opcode::Text => {
                    if let Ok(text) = std::str::from_utf8(payload)
                        && let Some(message) = ServerMessage::parse(text)
                    {
                        listener.on_message(&message);
                    }
                }
                Opcode::Ping => listener.when_read(self.pong(payload.to_vec())),
                _ => {}
            }

            offset = end;
        }

        buffer.drain(..offset);
        Ok(parts.iter().map(|part| part.len()).sum())
    }
}

/// Flushes frames queued while the listener was full, until the connection closes.
async fn flush_until_closed(sink: Arc<Sink>, listener: Weak<dyn InProcessListener>) {
    loop {
        std::future::poll_fn(|context| match sink.poll_work(context) {
            FlushNeed::Nothing => Poll::Pending,
            FlushNeed::Soon | FlushNeed::Now => Poll::Ready(()),
        })
        .await;
        match sink.flush() {
            Ok(FlushOutcome::Empty) => {}
            Ok(FlushOutcome::Blocked) => tokio::time::sleep(FLUSH_RETRY_DELAY).await,
            Ok(FlushOutcome::Closed) | Err(_) => break,
        }
    }

    if let Some(listener) = listener.upgrade() {
        listener.on_closed();
    }
}
