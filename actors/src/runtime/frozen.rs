//! An environment for unit tests.

use std::sync::Arc;

use muster_platform::environment::{Clock, Entropy, Environment};
use muster_protocol::base::time::Timestamp;

struct Frozen;

impl Clock for Frozen {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(0)
    }

    fn monotonic_us(&self) -> u64 {
        0
    }
}

impl Entropy for Frozen {
    fn fill(&self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

/// Returns an environment in which time stands still and every random byte is zero.
pub fn environment() -> Environment {
    Environment::new(Arc::new(Frozen), Arc::new(Frozen))
}
