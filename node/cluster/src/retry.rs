//! Exponential backoff for reconnects.

use muster_actors::ports::environment::Environment;

const DOUBLINGS_MAX: u32 = 8;

/// The retry delay: `first_ms`, doubled per failure and capped at `most_ms`.
pub fn wait_ms(environment: &Environment, failures: u32, first_ms: u64, most_ms: u64) -> u64 {
    let ms = (first_ms << failures.min(DOUBLINGS_MAX)).min(most_ms);
    // Jitter to 50–100%, so that nodes that start together do not retry in lockstep.
    let [random] = environment.random();
    ms / 2 + ms * u64::from(random) / (2 * u64::from(u8::MAX))
}
