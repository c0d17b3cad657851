//! Defines the metrics of the HTTP server and the store, each with its name, unit, labels and help
//! text.
//!
//! In the help texts, *the ownerless* means all agents that belong to no user. Those agents share
//! one storage quota.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;

use muster_platform::metrics;
use muster_platform::metrics::{Label, histogram};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The labels of a request. The route is the pattern from the route table, never the path that the
/// client sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    pub method: &'static str,
    pub route: &'static str,
    pub status: u16,
}

/// A normalized capability. `limits.metric_capabilities_max` bounds their number.
pub type CapabilityLabel = [(&'static str, String); 1];

/// The failed runs of each periodic job. The label is `name`, because Prometheus reserves `job`.
pub static JOB_FAILURES: LazyLock<Family<Label, Counter>> = LazyLock::new(Family::default);

metrics! {
    pub struct HttpMetrics {
        pub connections: Gauge = "connections", "TCP connections open now";
        pub connections_refused: Family<Label, Counter> = "connections_refused",
            "TCP connections rejected, by reason";
        pub requests: Family<RequestLabels, Counter> = "http_requests",
            "HTTP requests by method, route and status";
        pub request_seconds: Histogram = "http_request" in Seconds,
            "Time from request headers to response headers", histogram(0.000_25, 16);
        pub event_streams: Gauge = "event_streams", "Event streams (SSE) open now";
        pub damaged_rows: Counter = "store_damaged_rows",
            "Damaged rows that this node has read, counted once for each table and task", muster_store::damage::DAMAGED_ROWS.clone();
        pub store_pool_wait: Histogram = "store_pool_wait" in Seconds,
            "Time that a store call has waited for a connection", muster_store::metrics::POOL_WAIT.clone();
        pub store_rule_lock_wait: Histogram = "store_rule_lock_wait" in Seconds,
            "Time to lock and read the counters of rules, including one round trip", muster_store::metrics::RULE_LOCK_WAIT.clone();
        pub store_lock_timeouts: Counter = "store_lock_timeouts",
            "Transactions that gave up waiting for a lock, and ran again", muster_store::metrics::LOCK_TIMEOUTS.clone();
        pub commits_lost: Family<Label, Gauge> = "store_commits_lost",
            "1 for an hour after a failover of the database has lost commits, by certainty";
        pub deliveries_lost: Family<Label, Counter> = "deliveries_lost",
            "Webhook events and messages of durable groups that were given up, by kind", muster_store::metrics::DELIVERIES_LOST.clone();
        pub job_failures: Family<Label, Counter> = "job_failures",
            "Failed runs of background jobs, by the job's name", JOB_FAILURES.clone();
        pub expiry_backlog: Family<Label, Gauge> = "expiry_backlog" in Seconds,
            "How far behind this node is with deleting expired data, by kind";
        pub mcp_sessions: Gauge = "mcp_sessions", "MCP sessions open now";
        pub longpoll_sessions: Gauge = "longpoll_sessions",
            "Long-poll sessions open now; each is a socket too";
        pub queue_workers: Family<CapabilityLabel, Gauge> = "queue_workers",
            "Workers connected to this node, by capability";
        pub store_free: Family<Label, Gauge> = "store_free" in Bytes, "Free space on the embedded store's volume";
    }
    with |registry| {
        pub backlog: BacklogGauges = BacklogGauges::register(registry);
    }
}

metrics! {
    /// These values are counted in the store, so every node reports the whole cluster's values.
    pub struct BacklogGauges {
        pub tasks_open: Family<Label, Gauge> = "tasks_open", "Open tasks in the cluster, by status";
        pub tasks_waiting: Gauge = "tasks_waiting", "Tasks in the cluster that wait in a queue";
        pub tasks_parked: Gauge = "tasks_parked", "Tasks in the cluster that wait for answers, children or a time";
        pub tasks_stuck: Gauge = "tasks_stuck", "Tasks in the cluster that are stuck";
        pub queue_age: Gauge<f64, AtomicU64> = "queue_age" in Seconds, "Wait of the oldest task in any queue";
        pub queue_waiting: Family<CapabilityLabel, Gauge> = "queue_tasks_waiting",
            "Tasks in the cluster that wait for a worker, by capability";
        pub queue_running: Family<CapabilityLabel, Gauge> = "queue_tasks_running",
            "Tasks in the cluster that a worker has claimed, by capability";
        pub messages_waiting: Gauge = "messages_waiting", "Unacknowledged messages in the cluster";
        pub webhooks_due: Gauge = "webhooks_due", "Webhook deliveries in the cluster that are due";
        pub stored: Family<Label, Gauge> = "stored" in Bytes, "Data that counts against quotas, of all users and of the ownerless";
        pub quota: Family<Label, Gauge> = "quota" in Bytes, "The quota of each user and of the ownerless; 0 for none";
        pub users_at_quota: Gauge = "users_at_quota", "Users whose stored data has reached their quota";
        pub store_size: Gauge = "store_size" in Bytes, "Size of the database";
    }
    with |_| {
        /// The earliest time of the next refresh, on the monotonic clock. Locked during a refresh.
        pub due_ms: tokio::sync::Mutex<u64> = 0.into();
        /// The capabilities that currently appear as labels in these metrics.
        pub capabilities: parking_lot::Mutex<Vec<String>> = parking_lot::Mutex::default();
    }
}

/// A registry whose names all begin with `muster_`.
#[must_use]
pub fn registry() -> Registry {
    Registry::with_prefix("muster")
}
