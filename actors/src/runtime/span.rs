//! Lightweight logging spans, which add the id of the current request, socket or task to each log
//! line.
//!
//! A span contains only the id, and the log writer reads the id when it writes a line. The spans of
//! the `tracing` crate are not used, because they are registered and formatted even if nothing is
//! logged. They would add about 10% to the CPU cost of handling a chunk or a heartbeat.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::trace_parent::TraceParent;
use tokio::task::JoinHandle;
use tokio::task::futures::TaskLocalFuture;

/// A request's id, which the client gets in hexadecimal as `x-request-id`.
pub type RequestId = [u8; 12];

#[derive(Clone, Copy, Default)]
pub enum Span {
    #[default]
    None,
    /// A request and its caller's trace. The tasks that the request creates continue that trace.
    Request(RequestId, Option<TraceParent>),
    /// A socket, identified by the request id of its handshake.
    Socket(RequestId),
    Task(TaskId),
}

tokio::task_local!(static CURRENT: Span);

impl Span {
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_get().unwrap_or_default()
    }

    #[must_use]
    pub const fn trace(self) -> Option<TraceParent> {
        if let Self::Request(_, trace) = self {
            trace
        } else {
            None
        }
    }

    /// Attaches a trace to the span. If `trace` is `None`, the span is returned unchanged.
    #[must_use]
    pub fn with_trace(self, trace: Option<TraceParent>) -> Self {
        match self {
            _ if trace.is_none() => self,
            Self::Request(id, _) | Self::Socket(id) => Self::Request(id, trace),
            Self::None | Self::Task(_) => Self::Request(RequestId::default(), trace),
        }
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
    if let Span::Request(id, _) = Span::current() {
        id
    } else {
        RequestId::default()
    }
}

/// Spawns a task that logs under the current span.
pub fn spawn<F: Future<Output: Send> + Send + 'static>(future: F) -> JoinHandle<F::Output> {
    muster_platform::spawn(Span::current().instrument(future))
}
