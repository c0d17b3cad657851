//! Spaces out the batches of background work, so that most requests find the store free.

use std::time::Duration;

use tokio::time::Instant;

/// A pause lasts this many times as long as the batch before it.
const PAUSE_PER_BATCH: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Pacer {
    next_at: Option<Instant>,
}

impl Pacer {
    /// Runs a batch once the pause after the previous one is over.
    pub async fn run<T>(&mut self, batch: impl Future<Output = T>) -> T {
        if let Some(next_at) = self.next_at {
            tokio::time::sleep_until(next_at).await;
        }
        let began = Instant::now();
        let result = batch.await;
        self.next_at = Some(Instant::now() + PAUSE_MAX.min(began.elapsed() * PAUSE_PER_BATCH));
        result
    }
}
