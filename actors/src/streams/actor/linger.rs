//! Batches chunks for a stream with many readers. Sending a chunk to all readers is called a
//! *fan-out*, and costs one write for each reader. If the producer sends several chunks without
//! waiting for acknowledgements, the stream waits briefly ("lingers") so that those chunks share
//! one fan-out.
//!
//! The stream estimates how many chunks the producer keeps in flight, using the size of the largest
//! recent batch. Once that many chunks are queued, the stream stops waiting, because no more are
//! expected.

use super::State;
use crate::streams::command::StreamCommand;

/// A stream lingers only if it has at least this many readers.
const READERS_MIN: usize = 64;
/// The stream lingers for the duration of the last fan-out, divided by this number.
const WAIT_DIVISOR: u64 = 2;
/// The maximum time for which a stream lingers.
const WAIT_US_MAX: u64 = 5_000;
/// The stream estimates how many chunks the producer keeps in flight. It lowers the estimate once
/// this many batches in a row have been smaller than that.
const WINDOW_SHRINK_BATCHES: u8 = 8;

/// Tracks how many chunks the producer keeps in flight.
#[derive(Debug, Default)]
pub(super) struct ChunkLinger {
    /// How long the last fan-out took, in microseconds.
    fan_out_us: u64,
    /// Chunks in the largest recent batch.
    window: usize,
    /// The number of batches since the batch that set `window`.
    batches_since_peak: u8,
}

impl ChunkLinger {
    /// Records the number of chunks in a batch.
    pub fn record_batch(&mut self, chunks: usize) {
        if chunks == 0 {
            return;
        }
        self.batches_since_peak += 1;
        if chunks >= self.window || self.batches_since_peak >= WINDOW_SHRINK_BATCHES {
            self.window = chunks;
            self.batches_since_peak = 0;
        }
    }

    /// Records the duration of a fan-out.
    pub fn record_fan_out(&mut self, us: u64) {
        self.fan_out_us = us;
    }

    /// Returns whether waiting is worthwhile, which requires many readers and a producer with
    /// several chunks in flight.
    fn is_worthwhile(&self, readers: usize) -> bool {
        readers >= READERS_MIN && self.window > 1
    }

    /// Returns whether more chunks are likely to follow the ones that are queued.
    fn expects_more(&self, queued: usize) -> bool {
        (1..self.window).contains(&queued)
    }

    /// How long to wait for more chunks, in microseconds.
    fn wait_us(&self) -> u64 {
        (self.fan_out_us / WAIT_DIVISOR).min(WAIT_US_MAX)
    }
}

impl State {
    /// Runs a fan-out. If the stream has enough readers to linger, also records how long the
    /// fan-out took.
    pub(super) fn time_fan_out(&mut self, fan_out: impl FnOnce(&mut Self)) {
        let now_us = |state: &Self| state.registry.context.environment.monotonic_us();
        let begun_us = (self.readers.len() >= READERS_MIN).then(|| now_us(self));
        fan_out(self);
        if let Some(begun_us) = begun_us {
            self.gathering.record_fan_out(now_us(self) - begun_us);
        }
    }

    /// Waits briefly for more chunks, so that they can be sent together. The wait ends early if no
    /// chunk arrives for half of the maximum wait time.
    pub(super) async fn linger(&self) {
        if !self.gathering.is_worthwhile(self.readers.len()) {
            return;
        }

        let count_queued_chunks = || self.handle.inbox.count(StreamCommand::is_emit);
        let environment = &self.registry.context.environment;
        let begun_us = environment.monotonic_us();
        let wait_us = self.gathering.wait_us();
        let mut queued = count_queued_chunks();
        let mut changed_us = begun_us;
        while self.gathering.expects_more(queued) {
            tokio::task::yield_now().await;
            let now_us = environment.monotonic_us();
            let now_queued = count_queued_chunks();
            if now_queued != queued {
                queued = now_queued;
                changed_us = now_us;
            }
            if now_us - changed_us >= wait_us / 2 || now_us - begun_us >= wait_us {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_readers_of_a_pipelining_producer_are_lingered_for() {
        let mut gathering = ChunkLinger::default();
        gathering.record_batch(1);
        assert!(!gathering.is_worthwhile(READERS_MIN));
        gathering.record_batch(2);
        assert_eq!(
            [READERS_MIN - 1, READERS_MIN].map(|readers| gathering.is_worthwhile(readers)),
            [false, true]
        );
    }

    #[test]
    fn a_producer_is_waited_for_until_its_window_is_full() {
        let mut gathering = ChunkLinger::default();
        gathering.record_batch(1);
        assert!(!gathering.expects_more(1));
        gathering.record_batch(16);
        let expected = [0, 1, 15, 16, 17].map(|waiting| gathering.expects_more(waiting));
        assert_eq!(expected, [false, true, true, false, false]);
    }

    #[test]
    fn a_producer_that_stops_pipelining_is_soon_no_longer_waited_for() {
        let mut gathering = ChunkLinger::default();
        gathering.record_batch(16);
        for _ in 0..WINDOW_SHRINK_BATCHES {
            assert!(gathering.expects_more(1));
            gathering.record_batch(0);
            gathering.record_batch(1);
        }
        assert!(!gathering.expects_more(1));
    }

    #[test]
    fn the_linger_is_half_a_fan_out_within_a_bound() {
        let mut gathering = ChunkLinger::default();
        gathering.record_fan_out(1_200);
        assert_eq!(gathering.wait_us(), 600);
        gathering.record_fan_out(10_000_000);
        assert_eq!(gathering.wait_us(), WAIT_US_MAX);
    }
}
