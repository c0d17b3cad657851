//! Batches chunks for a stream with many readers. Sending a chunk to all readers is called a
//! *fan-out*, and costs one write for each reader. If the producer sends several chunks without
//! waiting for acknowledgements, the stream waits briefly ("lingers") so that those chunks share
//! one fan-out.
//!
//! The stream estimates how many chunks the producer keeps in flight, using the size of the largest
//! recent batch. Once that many chunks are queued, the stream stops waiting, because no more are
//! expected.

use super::delivery::StreamReaders;
use super::io::StreamIo;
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

impl StreamReaders {
    /// Returns whether the duration of a fan-out is worth measuring.
    pub fn are_many(&self) -> bool {
        self.len() >= READERS_MIN
    }

    /// Waits briefly for more chunks, so that they can be sent together. The wait ends early if no
    /// chunk arrives for half of the maximum wait time.
    pub async fn linger(&self, io: &StreamIo) {
        if !self.linger.is_worthwhile(self.len()) {
            return;
        }

        let count_queued_chunks = || io.handle.inbox.count(StreamCommand::is_emit);
        let environment = &io.context().environment;
        let begun_us = environment.monotonic_us();
        let wait_us = self.linger.wait_us();
        let mut queued = count_queued_chunks();
        let mut changed_us = begun_us;
        while self.linger.expects_more(queued) {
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
        let mut linger = ChunkLinger::default();
        linger.record_batch(1);
        assert!(!linger.is_worthwhile(READERS_MIN));
        linger.record_batch(2);
        assert_eq!(
            [READERS_MIN - 1, READERS_MIN].map(|readers| linger.is_worthwhile(readers)),
            [false, true]
        );
    }

    #[test]
    fn a_producer_is_waited_for_until_its_window_is_full() {
        let mut linger = ChunkLinger::default();
        linger.record_batch(1);
        assert!(!linger.expects_more(1));
        linger.record_batch(16);
        let expected = [0, 1, 15, 16, 17].map(|waiting| linger.expects_more(waiting));
        assert_eq!(expected, [false, true, true, false, false]);
    }

    #[test]
    fn a_producer_that_stops_pipelining_is_soon_no_longer_waited_for() {
        let mut linger = ChunkLinger::default();
        linger.record_batch(16);
        for _ in 0..WINDOW_SHRINK_BATCHES {
            assert!(linger.expects_more(1));
            linger.record_batch(0);
            linger.record_batch(1);
        }
        assert!(!linger.expects_more(1));
    }

    #[test]
    fn the_linger_is_half_a_fan_out_within_a_bound() {
        let mut linger = ChunkLinger::default();
        linger.record_fan_out(1_200);
        assert_eq!(linger.wait_us(), 600);
        linger.record_fan_out(10_000_000);
        assert_eq!(linger.wait_us(), WAIT_US_MAX);
    }
}
