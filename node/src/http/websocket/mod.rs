//! One WebSocket connection, which reads and writes as much as it can whenever its event loop polls
//! it. Incoming messages go to a protocol handler. Output comes from the handler's sink, to which
//! other code writes frames. An idle connection holds no buffer, which saves memory.

pub mod io;
mod memory;

use std::cell::RefCell;
use std::net::{IpAddr, TcpStream};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use muster_actors::connections::handler::SocketHandler;
use muster_actors::egress::sink::{FlushNeed, FlushOutcome};
use muster_actors::egress::{Sink, WriteClass};
use muster_actors::runtime::span::{self, RequestId, Span};
use muster_platform::inline;
use muster_protocol::limits::Tenant;
use muster_protocol::wire::websocket::{CloseCode, DecodedFrame, FrameDecoder, encoder};
use tokio::time::Sleep;

use self::io::SocketIo;
use self::memory::MemoryReservation;
use crate::addresses::limit_key;
use crate::admission::SMALL_BYTES;
use crate::event_loops::PolledConnection;
use crate::http::connection_info::{OpenConnection, SharedConnectionSlot};

/// Bytes read at a time, into a buffer that all connections of a thread share.
const READ_BYTES: usize = 64 * 1024;
/// Reads per connection before it yields.
const READS_PER_POLL: usize = 2;
/// Time allowed for the peer to read queued output and answer the close frame.
const LINGER: Duration = Duration::from_secs(2);

/// The FIN bit in the first byte of a frame.
const FINAL_FRAGMENT: u8 = 0x80;

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// A WebSocket connection and its protocol handler. Dropping it for any reason ends the handler's
/// subscriptions.
pub struct WebSocketConnection<S: SocketHandler> {
    socket: Arc<S>,
    /// The socket's sink, which holds the transport.
    sink: Arc<Sink<SocketIo>>,
    readiness: ReadState,
    decoder: FrameDecoder,
    /// Bytes of an incomplete frame.
    pending: Vec<u8>,
    /// Set while a large message is arriving.
    reservation: Option<Box<MemoryReservation>>,
    /// Whether `pending` may hold complete messages that have not been handled yet. This happens if
    /// the handler was still busy with earlier messages.
    has_deferred_messages: bool,
    /// Whether reading is paused by backpressure: too many messages in flight, or too much queued
    /// output.
    is_read_paused: bool,
    phase: ClosePhase,
    is_write_shut_down: bool,
    linger: Option<Pin<Box<Sleep>>>,
    /// Counts the connection against the node's connection limit.
    _slot: SharedConnectionSlot,
    open_guard: Arc<OpenConnection>,
    /// The client's IP address. If the connection comes from a trusted proxy, this is the address
    /// that the proxy reported.
    client_ip: IpAddr,
    /// The id of the handshake's request.
    request_id: RequestId,
}

/// What the socket has available to read. The connection must remember this, because the kernel
/// reports each change only once (its events are edge-triggered).
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadState {
    Nothing,
    Bytes,
    /// The peer has closed its side. Some bytes may still be unread.
    End,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ClosePhase {
    /// Messages go both ways.
    Open,
    /// Our close frame is sent or queued; further messages are ignored.
    Closing,
    /// The peer's close frame has arrived.
    PeerClosed,
}

impl<S: SocketHandler> Drop for WebSocketConnection<S> {
    fn drop(&mut self) {
        self.socket.finish();
    }
}

impl<S: SocketHandler> PolledConnection for WebSocketConnection<S> {
    fn tcp(&self) -> &TcpStream {
        self.io().tcp()
    }

    fn span(&self) -> Span {
        Span::Socket(self.request_id)
    }

    fn mark_readable(&mut self, has_end: bool) {
        self.readiness = if has_end || self.readiness == ReadState::End {
            ReadState::End
        } else {
            ReadState::Bytes
        };
    }

    fn poll_io(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let work = self.socket.sink().poll_work(context);
        match work {
            FlushNeed::Nothing => {}
            // Yield, and write after the other runnable tasks have run.
            FlushNeed::Soon => context.waker().wake_by_ref(),
            FlushNeed::Now => {
                if self.write().is_ready() {
                    return Poll::Ready(());
                }
            }
        }

        // The read below may produce several frames of output. Cork the sink (the output queue), so
        // that it holds those frames back and they can be sent in a single write.
        self.socket.sink().cork();
        // `inline::scope` runs the actors that receive the incoming messages directly on this
        // thread, right after the read. Their replies are therefore in the output queue before
        // `uncork` is called, and can be sent in the same write.
        let is_finished = inline::scope(|| self.read(context)).is_ready();
        let has_output = self.socket.sink().uncork();
        let should_write = has_output && (is_finished || work != FlushNeed::Soon);
        if (should_write && self.write().is_ready()) || is_finished {
            return Poll::Ready(());
        }

        if self.is_read_paused && self.socket.may_read() {
            // Reading was paused because too much output was queued. That output has now been sent,
            // so resume reading.
            context.waker().wake_by_ref();
        }
        if self.linger.is_none() && self.socket.sink().is_closed() {
            self.linger = Some(Box::pin(tokio::time::sleep(LINGER)));
        }

        if let Some(linger) = &mut self.linger {
            ready!(linger.as_mut().poll(context));
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

impl<S: SocketHandler> WebSocketConnection<S> {
    /// `early_bytes` are the bytes that the client sent right after the handshake. `slot` and
    /// `open_guard` count the connection in the node's limit and metrics until it closes.
    #[must_use]
    pub fn new(
        socket: Arc<S>,
        sink: Arc<Sink<SocketIo>>,
        early_bytes: &[u8],
        slot: SharedConnectionSlot,
        open_guard: Arc<OpenConnection>,
        client_ip: IpAddr,
    ) -> Self {
        // A plain socket starts with nothing to read, because the kernel will report any unread
        // bytes when the event loop registers the socket. A TLS socket starts as readable. Its
        // session may already have buffered some bytes, and the kernel would never report those.
        let readiness = if sink.transport().is_encrypted() {
            ReadState::Bytes
        } else {
            ReadState::Nothing
        };

        let mut connection = Self {
            socket,
            sink,
            readiness,
            decoder: FrameDecoder::default(),
            pending: Vec::new(),
            reservation: None,
            has_deferred_messages: false,
            is_read_paused: false,
            phase: ClosePhase::Open,
            is_write_shut_down: false,
            linger: None,
            _slot: slot,
            open_guard,
            client_ip,
            request_id: span::request_id(),
        };
        connection.receive_bytes(&mut early_bytes.to_vec());
        connection
    }

    fn io(&self) -> &SocketIo {
        self.sink.transport()
    }

    /// Flushes queued output, and returns `Poll::Ready` if the connection has ended. If the
    /// kernel's buffer is full, the kernel wakes the event loop when there is space again.
    fn write(&mut self) -> Poll<()> {
        match self
            .socket
            .sink()
            .flush()
            .and_then(|flushed| Ok((flushed, self.io().flush()?)))
        {
            Ok((FlushOutcome::Closed, true)) => self.on_close_frame_flushed(),
            // The TLS session's buffer has just been emptied, so the sink can write more.
            Ok((FlushOutcome::Blocked, true)) if self.io().is_encrypted() => self.write(),
            Ok(_) => Poll::Pending,
            Err(_) => Poll::Ready(()),
        }
    }

    fn on_close_frame_flushed(&mut self) -> Poll<()> {
        if self.phase == ClosePhase::PeerClosed {
            self.io().shutdown_write();
            return Poll::Ready(());
        }
        if !self.is_write_shut_down {
            self.is_write_shut_down = true;
            self.phase = ClosePhase::Closing;
            self.io().shutdown_write();
        }
        Poll::Pending
    }

    /// Reads and handles input, and returns `Poll::Ready` if the connection has ended.
    fn read(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.is_read_paused = false;
        for _ in 0..READS_PER_POLL {
            if self.phase == ClosePhase::PeerClosed {
                return Poll::Pending;
            }

            if self.phase == ClosePhase::Open && !self.socket.may_read() {
                self.is_read_paused = true;
                // The connection is woken again when a message has been handled, or when the peer
                // has read the queued output.
                return Poll::Pending;
            }

            if self.has_deferred_messages {
                self.receive_bytes(&mut []);
                continue;
            }

            if self.phase == ClosePhase::Open
                && self
                    .reservation
                    .as_mut()
                    .is_some_and(|reservation| reservation.poll_granted(context).is_pending())
            {
                return Poll::Pending;
            }

            if self.readiness == ReadState::Nothing {
                return Poll::Pending;
            }

            match READ_BUFFER.with_borrow_mut(|buffer| self.read_once(buffer)) {
                Ok(0) => return Poll::Ready(()),
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    self.readiness = ReadState::Nothing
                }
                Err(_) => return Poll::Ready(()),
            }
        }

        if self.has_deferred_messages || self.readiness != ReadState::Nothing {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn read_once(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.io().try_read(buffer)?;
        // If a read did not fill the buffer, the socket has no more data, so the next read can be
        // skipped. That is not true for TLS, where each read returns only one record.
        if count < buffer.len() && self.readiness == ReadState::Bytes && !self.io().is_encrypted() {
            self.readiness = ReadState::Nothing;
        }
        if count > 0 {
            self.socket.on_bytes_received();
            self.receive_bytes(&mut buffer[..count]);
        }
        Ok(count)
    }

    /// Handles all complete messages and buffers the remainder.
    fn receive_bytes(&mut self, bytes: &mut [u8]) {
        if self.pending.is_empty() {
            let consumed = self.handle_messages(bytes);
            self.pending.extend_from_slice(&bytes[consumed..]);
        } else {
            let mut pending = std::mem::take(&mut self.pending);
            pending.extend_from_slice(bytes);
            let consumed = self.handle_messages(&mut pending);
            pending.drain(..consumed);
            self.pending = pending;
        }

        if self.pending.is_empty() {
            // An idle connection holds no buffer.
            self.pending = Vec::new();
        }
    }

    /// Handles the leading complete messages; returns the number of bytes consumed.
    fn handle_messages(&mut self, bytes: &mut [u8]) -> usize {
        let mut offset = 0;
        self.has_deferred_messages = false;
        let socket = self.socket.clone();
        let limits = self.socket.decoder_limits();
        loop {
            if self.phase != ClosePhase::Open {
                return bytes.len();
            }

            // Check before every message whether the handler can take more. One read can contain
            // more messages than the handler may have in progress.
            if !self.socket.may_read() {
                self.has_deferred_messages = true;
                return offset;
            }

            let buffered_bytes = self.decoder.buffered_bytes();
            let decoded = match self.decoder.decode(&mut bytes[offset..], limits) {
                Ok(decoded) => decoded,
                Err(error) => {
                    self.close(error.code, error.reason);
                    return bytes.len();
                }
            };
            let (consumed, result) = match decoded {
                DecodedFrame::Incomplete { need } => {
                    // The total length of a fragmented message is not known, so the maximum size is
                    // reserved for it.
                    let is_unfragmented = buffered_bytes == 0
                        && bytes
                            .get(offset)
                            .is_some_and(|first| first & FINAL_FRAGMENT != 0);
                    if buffered_bytes + need > SMALL_BYTES {
                        self.reserve_memory(if is_unfragmented {
                            need
                        } else {
                            limits.message_bytes_max
                        });
                    }

                    return offset;
                }
                DecodedFrame::Fragment { consumed } => {
                    offset += consumed;
                    continue;
                }
                DecodedFrame::Pong { consumed, payload } => {
                    self.socket
                        .liveness()
                        .handle_pong(self.socket.sink(), payload);
                    offset += consumed;
                    continue;
                }
                DecodedFrame::Ping { consumed, payload } => {
                    self.socket
                        .sink()
                        .write(WriteClass::Control, &[encoder::pong(payload)]);
                    offset += consumed;
                    continue;
                }
                DecodedFrame::Close { code, reason } => {
                    self.phase = ClosePhase::PeerClosed;
                    self.socket.on_peer_close(code, reason);
                    self.socket.sink().close_echo(code);
                    return bytes.len();
                }
                DecodedFrame::Text { consumed, text } => (
                    consumed,
                    handle_with_reservation(&socket, self.reservation.take(), || {
                        socket.handle_text(text)
                    }),
                ),
                DecodedFrame::Binary { consumed, data } => (
                    consumed,
                    handle_with_reservation(&socket, self.reservation.take(), || {
                        socket.handle_binary(data)
                    }),
                ),
            };

            if let Err(problem) = result {
                self.close(CloseCode::Undecodable, problem);
                return bytes.len();
            }
            offset += consumed;
        }
    }

    fn reserve_memory(&mut self, bytes: usize) {
        let open = &self.open_guard;
        // The memory counts against a tenant: the socket's user, or else the client's IP address.
        let anonymous = Tenant::Anonymous(limit_key(self.client_ip));
        if let (None, Some(tenant)) = (&self.reservation, self.socket.tenant(anonymous)) {
            self.reservation = Some(Box::new(MemoryReservation::new(
                open.app.admission.large_bytes.semaphore(),
                tenant,
                bytes,
            )));
        }
    }

    fn close(&mut self, code: CloseCode, reason: &str) {
        self.phase = ClosePhase::Closing;
        self.socket.close(code, reason);
    }
}

/// Handles a message. The memory reserved for the message is passed to the handler, which holds it
/// until the message has been processed.
fn handle_with_reservation<S: SocketHandler, T>(
    socket: &Arc<S>,
    reservation: Option<Box<MemoryReservation>>,
    handle: impl FnOnce() -> T,
) -> T {
    let Some(reservation) = reservation else {
        return handle();
    };
    socket.set_next_permit(reservation.into_permit());
    let handled = handle();
    socket.set_next_permit(None);
    handled
}
