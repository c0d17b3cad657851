//! Marks the work that no client waits for. Its store calls run one at a time, so that an idle node
//! needs few connections.

tokio::task_local! {
    static BACKGROUND: ();
}

pub async fn scope<T>(work: impl Future<Output = T>) -> T {
    BACKGROUND.scope((), work).await
}

#[must_use]
pub fn is_current() -> bool {
    BACKGROUND.try_with(|()| ()).is_ok()
}
