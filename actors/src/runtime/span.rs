//! The spans of requests, sockets and tasks, which put an id on each of their log lines.
//!
//! A span is only that id, and the log's writer reads it when there is a line. The spans of `tracing` are registered and
//! formatted whether or not anything is logged, which adds about a tenth to the CPU of a chunk or a heartbeat.

use muster_protocol::base::ids::TaskId;
use tokio::task::JoinHandle;
use tokio::task::futures::TaskLocalFuture;

/// Its client gets it in hexadecimal, as `x-request-id`.
pub type RequestId = [u8; 12];

#[derive(Clone, Copy, Default)]
pub enum Span {
    #[default]
    None,
    Request(RequestId),
    /// With the id of its handshake.
    Socket(RequestId),
    Task(TaskId),
}

tokio::task_local!(static CURRENT: Span);

impl Span {
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_get().unwrap_or_default()
    }

    pub fn in_scope<T>(self, run: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, run)
    }

    pub fn instrument<F: Future>(self, future: F) -> TaskLocalFuture<Self, F> {
        CURRENT.scope(self, future)
    }
}

/// The id of the request that is being handled.
#[must_use]
pub fn request_id() -> RequestId {
    if let Span::Request(id) = Span::current() { id } else { RequestId::default() }
}

/// Spawns a task that logs under the current span.
pub fn spawn<F: Future<Output: Send> + Send + 'static>(future: F) -> JoinHandle<F::Output> {
    tokio::spawn(Span::current().instrument(future))
}
