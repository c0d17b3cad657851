//! Adds pauses between the batches of a background job, so that the store is usually free when a
//! client's request arrives.

use std::time::Duration;

use muster_platform::environment::Environment;

/// Each pause is this many times as long as the batch before it.
const PAUSE_FACTOR: u64 = 3;
const PAUSE_US_MAX: u64 = 1_000_000;

pub struct Pacer {
    environment: Environment,
    next_at_us: u64,
}

impl Pacer {
    #[must_use]
    pub fn new(environment: &Environment) -> Self {
        Self {
            environment: environment.clone(),
            next_at_us: 0,
        }
    }

    /// Lets the next batch run at once.
    pub const fn skip_pause(&mut self) {
        self.next_at_us = 0;
    }

    /// Runs a batch once the pause after the previous one is over.
    pub async fn run<T>(&mut self, batch: impl Future<Output = T>) -> T {
        let pause_us = self
            .next_at_us
            .saturating_sub(self.environment.monotonic_us());
        if pause_us > 0 {
            tokio::time::sleep(Duration::from_micros(pause_us)).await;
        }

        let began_us = self.environment.monotonic_us();
        let result = batch.await;
        let ended_us = self.environment.monotonic_us();
        self.next_at_us = ended_us + PAUSE_US_MAX.min((ended_us - began_us) * PAUSE_FACTOR);
        result
    }
}
