//! The store's metrics. The node registers them together with its other metrics.

use std::future::Future;
use std::sync::LazyLock;
use std::time::Duration;

use muster_platform::environment::Environment;
use muster_platform::metrics::{Label, histogram};
use muster_platform::system_clock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

/// Counts failed store calls, and the requests that are rejected because of such a failure.
pub static STORE_FAILURES: LazyLock<Counter> = LazyLock::new(Counter::default);
/// How long calls have waited for a connection, in seconds.
pub static POOL_WAIT: LazyLock<Histogram> = LazyLock::new(|| histogram(0.001, 14));
/// How long transactions have taken to lock and read the counters of rules, in seconds. A rule is a
/// limit that an owner has set on tasks.
pub static RULE_LOCK_WAIT: LazyLock<Histogram> = LazyLock::new(|| histogram(0.001, 14));
/// How often a transaction has given up waiting for a lock.
pub static LOCK_TIMEOUTS: LazyLock<Counter> = LazyLock::new(Counter::default);

pub(crate) const WEBHOOK_EVENTS: Label = [("kind", "webhook_events")];
pub(crate) const GROUP_MESSAGES: Label = [("kind", "group_messages")];
/// The lost deliveries that this node has recorded. Each counter exists from the start, so that
/// Prometheus sees its first increase. A repeated transaction counts its losses again.
pub static DELIVERIES_LOST: LazyLock<Family<Label, Counter>> = LazyLock::new(|| {
    let counters = Family::<Label, Counter>::default();
    for kind in [WEBHOOK_EVENTS, GROUP_MESSAGES] {
        counters.get_or_create(&kind).inc_by(0);
    }
    counters
});

static CLOCK: LazyLock<Environment> = LazyLock::new(system_clock::environment);

async fn observe<T>(histogram: &Histogram, future: impl Future<Output = T>) -> T {
    let began_us = CLOCK.monotonic_us();
    let result = future.await;
    histogram.observe(Duration::from_micros(CLOCK.monotonic_us() - began_us).as_secs_f64());
    result
}

pub(crate) async fn pool_wait<T>(future: impl Future<Output = T>) -> T {
    observe(&POOL_WAIT, future).await
}

pub(crate) async fn rule_lock_wait<T>(future: impl Future<Output = T>) -> T {
    observe(&RULE_LOCK_WAIT, future).await
}
