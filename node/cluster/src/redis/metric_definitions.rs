//! The names, units, labels and help texts of the metrics about the Redis transport.

use muster_platform::metrics;
use muster_platform::metrics::{Label, histogram};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

metrics! {
    #[derive(Clone)]
    pub struct RedisMetrics {
        pub up: Gauge = "cluster_redis_up", "1 while frames for other nodes can go over Redis";
        pub connected: Counter = "cluster_redis_connected", "Connections to Redis that became usable";
        pub failed: Counter = "cluster_redis_failed",
            "Connections to Redis that were lost or could not be opened";
        pub published: Counter = "cluster_redis_published", "Encrypted frames published to Redis";
        pub unheard: Counter = "cluster_redis_unheard", "Frames published to Redis that had no subscriber";
        pub received: Counter = "cluster_redis_received", "Valid frames from Redis";
        queue_bytes: Gauge = "cluster_redis_queue" in Bytes, "Frames queued for Redis";
        // The buckets range from 100 microseconds to 3 seconds.
        pub publish_seconds: Histogram = "cluster_redis_publish" in Seconds,
            "Time until Redis acknowledges a published batch", histogram(0.000_1, 15);
        refused: Family<Label, Counter> = "cluster_redis_refused",
            "Rejected messages from Redis, by reason: forged, repeated, malformed";
        dropped: Family<Label, Counter> = "cluster_redis_dropped",
            "Frames that did not go to Redis, by reason: full, down; they are sent again";
    }
}

impl RedisMetrics {
    /// Counts a rejected incoming message.
    pub fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&[("reason", reason)]).inc();
    }

    /// Records the size of the outgoing queue.
    pub fn set_queue_bytes(&self, bytes: usize) {
        self.queue_bytes
            .set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Counts outgoing frames that were dropped.
    pub fn dropped(&self, reason: &'static str, frames: usize) {
        self.dropped
            .get_or_create(&[("reason", reason)])
            .inc_by(frames as u64);
    }
}
