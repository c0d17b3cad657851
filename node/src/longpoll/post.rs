//! Long-poll POSTs: passes their messages to the socket in order, with backpressure.
//!
//! A POST is either accepted in full or ends the session with 408, because the client could not
//! tell how much of it was accepted. Every line is processed, whereas Phoenix silently drops the
//! lines after the first 100. A session's POSTs are read one at a time, which costs nothing because
//! clients have only one in flight.

use muster_actors::connections::handler::SocketHandler;
use muster_protocol::limits::Tenant;
use muster_protocol::wire::phoenix::decode;
use muster_protocol::wire::phoenix::longpoll::{BodyForm, Posted, PostedMessages, Status};
use muster_protocol::wire::websocket::CloseCode;

use super::Session;

/// Messages of one POST to handle before yielding.
const MESSAGES_PER_YIELD: usize = 64;

/// The outcome of a POST: `Ok`, `NotTaken` or `Gone`.
pub type Taken = Status;

impl Session {
    #[must_use]
    pub fn tenant(&self) -> Tenant {
        self.socket.principal.tenant
    }

    /// Waits up to one window for earlier POSTs. On timeout, ends the session and returns `None`.
    pub async fn lock_posts(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let guard = tokio::time::timeout(self.window, self.posting.lock()).await;
        if guard.is_err() {
            self.not_taken();
        }
        guard.ok()
    }

    fn not_taken(&self) {
        self.socket.close(
            CloseCode::Overloaded,
            "the server could not process the messages in time",
        );
    }

    /// Passes a body's messages to the socket. Each message waits until the in-flight messages and
    /// the queued output are within their limits, so a flood cannot use more and more memory.
    ///
    /// The session ends if the POST is not fully accepted within the poll window. It also ends on a
    /// malformed message, as a WebSocket would.
    pub async fn post(&self, format: BodyForm, body: &[u8]) -> Taken {
        if self.socket.sink().is_closed() {
            return Status::Gone;
        }
        self.socket.heard();
        let result = tokio::time::timeout(self.window, self.hand_over(format, body)).await;
        result.unwrap_or_else(|_elapsed| {
            self.not_taken();
            Status::NotTaken
        })
    }

    async fn hand_over(&self, format: BodyForm, body: &[u8]) -> Taken {
        let limits = self.socket.core.limits.clone();
        let version = self.socket.version();
        let messages = PostedMessages::new(format, body, limits.message_bytes_max);
        for (index, posted) in messages.enumerate() {
            if index % MESSAGES_PER_YIELD == MESSAGES_PER_YIELD - 1 {
                tokio::task::yield_now().await;
            }

            if !self.may_hand_over().await {
                return if index == 0 {
                    Status::Gone
                } else {
                    Status::NotTaken
                };
            }

            let binary;
            let message = match posted {
                Ok(Posted::Text(text)) => decode::text(version, text, &limits),
                Ok(Posted::Binary(bytes)) => {
                    binary = bytes;
                    decode::binary(version, &binary, &limits)
                }
                Err(error) => {
                    self.socket.close(error.code, error.reason);
                    return Status::NotTaken;
                }
            };

            match message {
                Ok(message) => self.socket.receive(&message),
                Err(undecodable) => {
                    self.socket.close(CloseCode::Undecodable, undecodable.0);
                    return Status::NotTaken;
                }
            }
        }

        Status::Ok
    }

    /// Waits until the socket can accept another message. Returns false if it has closed.
    async fn may_hand_over(&self) -> bool {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.socket.sink().is_closed() {
                return false;
            }
            if self.socket.may_read() {
                return true;
            }
            changed.await;
        }
    }
}
