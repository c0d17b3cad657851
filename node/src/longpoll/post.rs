//! Long-poll POSTs: passes their messages to the socket in order, with backpressure.
//!
//! If the server can accept only some of a POST's messages, it ends the session with the
//! status 408. It does so because the client cannot tell which messages were accepted.
//!
//! The server processes every line of a POST. This differs from the Phoenix framework, which
//! silently drops the lines after the first 100. A session handles one POST at a time.

use muster_actors::connections::handler::SocketHandler;
use muster_protocol::limits::Tenant;
use muster_protocol::wire::phoenix::decode;
use muster_protocol::wire::phoenix::longpoll::{
    LongpollStatus, PostBodyFormat, PostedMessage, PostedMessages,
};
use muster_protocol::wire::websocket::CloseCode;

use super::PollSession;

/// Messages of one POST to handle before yielding.
const MESSAGES_PER_YIELD: usize = 64;

/// The outcome of a POST: `Ok`, `NotAccepted` or `Gone`.
pub type PostStatus = LongpollStatus;

impl PollSession {
    #[must_use]
    pub fn tenant(&self) -> Tenant {
        self.socket.principal.tenant
    }

    /// Takes the lock that allows one POST at a time. Waits for earlier POSTs for at most one poll
    /// window (`limits.longpoll_window_ms`). If that time runs out, ends the session and returns
    /// `None`.
    pub async fn lock_posts(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let guard = tokio::time::timeout(self.window, self.post_lock.lock()).await;
        if guard.is_err() {
            self.close_as_overloaded();
        }
        guard.ok()
    }

    fn close_as_overloaded(&self) {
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
    pub async fn post(&self, format: PostBodyFormat, body: &[u8]) -> PostStatus {
        if self.socket.sink().is_closed() {
            return LongpollStatus::Gone;
        }
        self.socket.on_bytes_received();
        let result = tokio::time::timeout(self.window, self.deliver_messages(format, body)).await;
        result.unwrap_or_else(|_elapsed| {
            self.close_as_overloaded();
            LongpollStatus::NotAccepted
        })
    }

    async fn deliver_messages(&self, format: PostBodyFormat, body: &[u8]) -> PostStatus {
        let limits = self.socket.core.limits.clone();
        let version = self.socket.version();
        let messages = PostedMessages::new(format, body, limits.message_bytes_max);
        for (index, posted) in messages.enumerate() {
            if index % MESSAGES_PER_YIELD == MESSAGES_PER_YIELD - 1 {
                tokio::task::yield_now().await;
            }

            if !self.wait_for_capacity().await {
                return if index == 0 {
                    LongpollStatus::Gone
                } else {
                    LongpollStatus::NotAccepted
                };
            }

            let binary;
            let message = match posted {
                Ok(PostedMessage::Text(text)) => decode::text(version, text, &limits),
                Ok(PostedMessage::Binary(bytes)) => {
                    binary = bytes;
                    decode::binary(version, &binary, &limits)
                }
                Err(error) => {
                    self.socket.close(error.code, error.reason);
                    return LongpollStatus::NotAccepted;
                }
            };

            match message {
                Ok(message) => self.socket.receive(&message),
                Err(undecodable) => {
                    self.socket.close(CloseCode::Undecodable, undecodable.0);
                    return LongpollStatus::NotAccepted;
                }
            }
        }

        LongpollStatus::Ok
    }

    /// Waits until the socket can accept another message. Returns false if it has closed.
    async fn wait_for_capacity(&self) -> bool {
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
