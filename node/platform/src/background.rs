//! Marks the work that no client is waiting for as background work. The store runs background calls
//! one at a time, so that an idle node needs few database connections.

tokio::task_local! {
    static BACKGROUND: ();
}

/// Runs `work` as background work.
pub async fn scope<T>(work: impl Future<Output = T>) -> T {
    BACKGROUND.scope((), work).await
}

/// Returns whether the caller is running inside [`scope`].
#[must_use]
pub fn is_current() -> bool {
    BACKGROUND.try_with(|()| ()).is_ok()
}
