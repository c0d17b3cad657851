//! Starting tokio tasks.

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

/// Like `tokio::spawn`, but boxes the future. Otherwise, tokio's task code would be compiled again
/// for every caller.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: BoxFuture<'static, T> = Box::pin(future);
    tokio::spawn(future)
}
