//! Methods that close a connection, either with a WebSocket close frame or abruptly.

use bytes::Bytes;
use muster_protocol::wire::websocket::{CloseCode, encoder};

use super::{Sink, SinkInner, SinkState};

impl Sink {
    /// Closes the WebSocket. The close frame is sent after the queued data, and later writes are
    /// rejected.
    pub fn close(&self, code: CloseCode, reason: &str) {
        self.close_locked(&mut self.inner.lock(), code, reason);
    }

    pub(super) fn close_locked(&self, inner: &mut SinkInner, code: CloseCode, reason: &str) {
        if inner.state == SinkState::Open {
            inner.close_code = Some(code);
        }
        self.close_with(inner, encoder::close(code, reason));
    }

    /// The close code, if the server initiated the close.
    #[must_use]
    pub fn close_code(&self) -> Option<CloseCode> {
        self.inner.lock().close_code
    }

    /// Like [`Self::close`], with an arbitrary numeric code.
    pub fn close_as(&self, number: u16, reason: &str) {
        self.close_with(
            &mut self.inner.lock(),
            encoder::close_with_number(number, reason),
        );
    }

    /// Replies to the client's close frame with the same close code.
    pub fn close_echo(&self, number: Option<u16>) {
        self.close_with(&mut self.inner.lock(), encoder::close_echo(number));
    }

    fn close_with(&self, inner: &mut SinkInner, frame: Bytes) {
        if inner.state != SinkState::Open {
            return;
        }

        let parts = [frame];
        let written = if inner.may_write_now() {
            self.write_now(inner, &parts)
        } else {
            0
        };
        inner.enqueue(&parts, written);
        if inner.state == SinkState::Open {
            inner.state = SinkState::Closing;
        }
        inner.wake();
    }

    /// Closes without a close frame, dropping queued data and rejecting further writes.
    pub fn kill(&self) {
        let mut inner = self.inner.lock();
        inner.state = SinkState::Dead;
        inner.pending = None;
        inner.wake();
    }

    /// Whether the sink is closing or dead.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner.lock().state != SinkState::Open
    }
}
