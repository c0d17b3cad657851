//! The interfaces to the clock and to randomness, which tests can replace.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use muster_protocol::base::ids::IdEntropy;
use muster_protocol::base::time::Timestamp;

pub trait Clock: Send + Sync + 'static {
    /// Returns the wall-clock time, which is used in stored records and in responses to clients.
    fn now(&self) -> Timestamp;

    /// Returns the monotonic time, which is used to measure intervals.
    fn monotonic_us(&self) -> u64;

    /// Returns the clock reading that is used to detect pauses of the process. This clock keeps
    /// running while the machine is suspended, and is not affected when a test shifts the time.
    fn elapsed_ms(&self) -> u64 {
        self.monotonic_us() / 1_000
    }
}

pub trait Entropy: Send + Sync + 'static {
    /// Fills the buffer with cryptographically secure random bytes.
    fn fill(&self, buffer: &mut [u8]);
}

/// A clock and a source of randomness.
#[derive(Clone)]
pub struct Environment {
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    id_counter: Arc<AtomicU32>,
}

/// The width of the counter that follows an id's timestamp (RFC 9562 §6.2, method 1). This leaves
/// 48 random bits.
const COUNTER_BITS: u32 = 26;

impl Environment {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            clock,
            entropy,
            id_counter: Arc::default(),
        }
    }

    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    #[must_use]
    pub fn monotonic_ms(&self) -> u64 {
        self.clock.monotonic_us() / 1_000
    }

    #[must_use]
    pub fn monotonic_us(&self) -> u64 {
        self.clock.monotonic_us()
    }

    /// Returns the part of a new id that follows its timestamp: a counter, and then random bits.
    /// Because of the counter, ids that this node generates within one millisecond sort in creation
    /// order. The exception is when the counter wraps around, which happens every 2^26 ids.
    #[must_use]
    pub fn id_entropy(&self) -> IdEntropy {
        let mut bytes: IdEntropy = self.random();
        let counter = self.id_counter.fetch_add(1, Ordering::Relaxed) % (1 << COUNTER_BITS);

        // A UUID overwrites some bits of these bytes with its version and variant, so write the
        // 26-bit counter only to the other bits. The top 12 bits of the counter go into the first
        // two bytes, and the remaining 14 bits go into the next two bytes.
        let [_, _, low_bits @ ..] = (counter & 0x3FFF).to_be_bytes();
        let [_, _, high_bits @ ..] = (counter >> 14).to_be_bytes();
        bytes[..2].copy_from_slice(&high_bits);
        bytes[2..4].copy_from_slice(&low_bits);
        bytes
    }

    #[must_use]
    pub fn random<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.entropy.fill(&mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::ids::TaskId;

    use super::*;

    /// Time stands, and what is drawn gets smaller.
    struct Falling(AtomicU32);

    impl Clock for Falling {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(1_000)
        }

        fn monotonic_us(&self) -> u64 {
            0
        }
    }

    impl Entropy for Falling {
        fn fill(&self, buffer: &mut [u8]) {
            let [.., byte] = (255 - self.0.fetch_add(1, Ordering::Relaxed) % 256).to_be_bytes();
            buffer.fill(byte);
        }
    }

    #[test]
    fn ids_of_one_instant_sort_in_the_order_in_which_they_were_made() {
        let make = || Arc::new(Falling(AtomicU32::new(0)));
        let environment = Environment::new(make(), make());
        let ids: Vec<TaskId> = (0..20_000)
            .map(|_| TaskId::new(environment.now(), environment.id_entropy()))
            .collect();
        assert!(ids.is_sorted_by(|a, b| a < b));
        assert!(ids.iter().all(|id| id.to_string().parse() == Ok(*id)));
    }
}
