//! Confines a panic to its request, which gets an immediate error response.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use muster_protocol::base::error_code::{ErrorCode, Refusal};

/// Runs a handler, turning a panic into `internal_error`. Writes made before the panic remain.
pub async fn catch_panic<T>(handler: impl Future<Output = T>) -> Result<T, Refusal> {
    AssertUnwindSafe(handler)
        .catch_unwind()
        .await
        .map_err(|_panic| {
            tracing::error!("the handler of a request panicked");
            ErrorCode::Internal.into()
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_panics_is_answered() {
        assert_eq!(catch_panic(async { 7 }).await, Ok(7));
        let panicking = catch_panic::<u8>(async {
            tokio::task::yield_now().await;
            panic!("on purpose")
        });
        assert_eq!(panicking.await, Err(ErrorCode::Internal.into()));
    }
}
