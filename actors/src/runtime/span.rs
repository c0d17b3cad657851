//! The spans of requests, sockets and tasks, which put an id on each of their log lines.

use tokio::task::JoinHandle;
use tracing::Instrument;

/// Logging enables this target whatever `log.level` says, so that no line lacks its id.
pub const TARGET: &str = "muster_span";

/// A span without a parent: a stream outlives the request that opened it, and serves others.
#[macro_export]
macro_rules! span {
    ($name:literal, $($fields:tt)*) => {
        tracing::error_span!(target: $crate::runtime::span::TARGET, parent: None, $name, $($fields)*)
    };
}

/// Spawns a task that logs under the current span.
pub fn spawn<F: Future<Output: Send> + Send + 'static>(future: F) -> JoinHandle<F::Output> {
    tokio::spawn(future.in_current_span())
}
