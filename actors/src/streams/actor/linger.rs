//! Lingers before a large fan-out when the producer pipelines chunks, so that those in flight join the batch.
//! Consecutive bursts would otherwise never merge, doubling the writes to each reader.

use super::State;

/// Minimum number of readers for lingering.
const READERS_MIN: usize = 64;
/// Divides the duration of a fan-out to give the linger before the next.
const PART: u64 = 6;
/// Upper bound on the linger.
const WAIT_US_MAX: u64 = 3_000;
/// Rounds that linger after one with several chunks.
const ROUNDS: u8 = 8;

/// Tracks whether the producer pipelines chunks.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// How long the last fan-out took, in microseconds.
    fan_out_us: u64,
    /// Rounds left in which the producer is assumed to be pipelining.
    rounds: u8,
}

impl Gathering {
    /// Records the number of chunks in a batch.
    pub fn took(&mut self, chunks: usize) {
        match chunks {
            0 => {}
            1 => self.rounds = self.rounds.saturating_sub(1),
            _ => self.rounds = ROUNDS,
        }
    }

    /// Records the duration of a fan-out.
    pub fn fanned_out(&mut self, us: u64) {
        self.fan_out_us = us;
    }

    /// How long to wait for more, in microseconds, if at all.
    fn patience_us(&self, readers: usize) -> Option<u64> {
        (self.rounds > 0 && readers >= READERS_MIN).then(|| (self.fan_out_us / PART).min(WAIT_US_MAX))
    }
}

impl State {
    /// Runs a fan-out, and records its duration if it is large enough to linger for.
    pub(super) fn timed(&mut self, fan_out: impl FnOnce(&mut Self)) {
        let now_us = |state: &Self| state.registry.context.environment.monotonic_us();
        let begun_us = (self.readers.len() >= READERS_MIN).then(|| now_us(self));
        fan_out(self);
        if let Some(begun_us) = begun_us {
            self.gathering.fanned_out(now_us(self) - begun_us);
        }
    }

    /// Lingers for more chunks, stopping early if nothing arrives for half the linger time.
    pub(super) async fn gather(&self) {
        let Some(patience_us) = self.gathering.patience_us(self.readers.len()) else { return };
        let environment = &self.registry.context.environment;
        let begun_us = environment.monotonic_us();
        let (mut waiting, mut changed_us) = (self.handle.inbox.len(), begun_us);
        loop {
            tokio::task::yield_now().await;
            let (now_us, more) = (environment.monotonic_us(), self.handle.inbox.len());
            if more != waiting {
                (waiting, changed_us) = (more, now_us);
            }
            if now_us - changed_us >= patience_us / 2 || now_us - begun_us >= patience_us {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_producer_that_does_not_wait_is_waited_for() {
        let mut gathering = Gathering::default();
        gathering.fanned_out(1_200);
        assert_eq!(gathering.patience_us(1_000), None);
        gathering.took(2);
        assert_eq!(gathering.patience_us(READERS_MIN - 1), None);
        for _ in 0..ROUNDS {
            assert_eq!(gathering.patience_us(1_000), Some(200));
            gathering.took(1);
        }
        assert_eq!(gathering.patience_us(1_000), None);
        gathering.took(16);
        gathering.fanned_out(10_000_000);
        assert_eq!(gathering.patience_us(READERS_MIN), Some(WAIT_US_MAX));
    }
}
