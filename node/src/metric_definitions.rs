//! The metrics of the front end and the store: name, unit, labels and help text, in one place.

use std::borrow::Cow;
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

/// Labels of a request: the route as written in the code, never the path as sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    pub method: &'static str,
    pub route: Cow<'static, str>,
    pub status: u16,
}

pub struct HttpMetrics {
    pub connections: Gauge,
    pub connections_refused: Family<muster_actors::metric_definitions::Label, Counter>,
    pub requests: Family<RequestLabels, Counter>,
    pub request_seconds: Histogram,
    pub event_streams: Gauge,
    pub mcp_sessions: Gauge,
    pub longpoll_sessions: Gauge,
    pub backlog: BacklogGauges,
}

impl HttpMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            connections: Gauge::default(),
            connections_refused: Family::default(),
            requests: Family::default(),
            request_seconds: Histogram::new(exponential_buckets(0.000_25, 2.0, 16)),
            event_streams: Gauge::default(),
            mcp_sessions: Gauge::default(),
            longpoll_sessions: Gauge::default(),
            backlog: BacklogGauges::register(registry),
        };
        registry.register("connections", "TCP connections open now", metrics.connections.clone());
        registry.register(
            "connections_refused",
            "TCP connections rejected, by reason",
            metrics.connections_refused.clone(),
        );
        registry.register(
            "http_requests",
            "HTTP requests by method, route and status",
            metrics.requests.clone(),
        );
        registry.register_with_unit(
            "http_request",
            "Time from request headers to response headers",
            Unit::Seconds,
            metrics.request_seconds.clone(),
        );
        registry.register("event_streams", "Event streams (SSE) open now", metrics.event_streams.clone());
        registry.register("mcp_sessions", "MCP sessions open now", metrics.mcp_sessions.clone());
        registry.register(
            "longpoll_sessions",
            "Long-poll sessions open now; each is a socket too",
            metrics.longpoll_sessions.clone(),
        );
        metrics
    }
}

/// Counted in the store, so every node reports the whole cluster's values.
#[derive(Default)]
pub struct BacklogGauges {
    pub tasks_open: Family<[(&'static str, &'static str); 1], Gauge>,
    pub tasks_waiting: Gauge,
    pub tasks_stuck: Gauge,
    pub queue_age: Gauge<f64, AtomicU64>,
    pub messages_waiting: Gauge,
    pub webhooks_due: Gauge,
    /// The earliest time of the next refresh, on the monotonic clock. Locked during a refresh.
    pub due_ms: tokio::sync::Mutex<u64>,
}

impl BacklogGauges {
    fn register(registry: &mut Registry) -> Self {
        let gauges = Self::default();
        registry.register("tasks_open", "Open tasks in the cluster, by status", gauges.tasks_open.clone());
        registry.register(
            "tasks_waiting",
            "Tasks in the cluster that wait in a queue",
            gauges.tasks_waiting.clone(),
        );
        registry.register("tasks_stuck", "Tasks in the cluster that are stuck", gauges.tasks_stuck.clone());
        registry.register_with_unit(
            "queue_age",
            "Wait of the oldest task in any queue",
            Unit::Seconds,
            gauges.queue_age.clone(),
        );
        registry.register(
            "messages_waiting",
            "Unacknowledged messages in the cluster",
            gauges.messages_waiting.clone(),
        );
        registry.register(
            "webhooks_due",
            "Webhook deliveries in the cluster that are due",
            gauges.webhooks_due.clone(),
        );
        gauges
    }
}

/// A registry whose names all begin with `muster_`.
#[must_use]
pub fn registry() -> Registry {
    Registry::with_prefix("muster")
}
