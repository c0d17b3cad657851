//! The metrics of the links between nodes: name, unit, labels and help text, in one place.

use muster_actors::metric_definitions::Label;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use super::status::Status;
use crate::redis::metric_definitions::RedisMetrics;

#[derive(Clone)]
pub struct ClusterMetrics {
    nodes: Gauge,
    isolated: Gauge,
    links: Family<Label, Gauge>,
    outbox_bytes: Gauge,
    round_trip_seconds: Histogram,
    dropped: Counter,
    refused: Family<Label, Counter>,
    connections: Family<Label, Counter>,
    /// Messages queued for other nodes.
    pub sent: Counter,
    pub received: Counter,
    /// Messages that this version does not know.
    pub passed_over: Counter,
    /// Session resets.
    pub resets: Counter,
    pub redis: RedisMetrics,
}

impl ClusterMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            nodes: Gauge::default(),
            isolated: Gauge::default(),
            links: Family::default(),
            outbox_bytes: Gauge::default(),
            // From 50 microseconds, as on one machine, to 3 seconds.
            round_trip_seconds: Histogram::new(exponential_buckets(0.000_05, 2.0, 16)),
            dropped: Counter::default(),
            refused: Family::default(),
            connections: Family::default(),
            sent: Counter::default(),
            received: Counter::default(),
            passed_over: Counter::default(),
            resets: Counter::default(),
            redis: RedisMetrics::register(registry),
        };
        metrics.register_nodes(registry);
        metrics.register_messages(registry);
        metrics
    }

    fn register_nodes(&self, registry: &mut Registry) {
        registry.register("cluster_nodes", "Live nodes, including this one", self.nodes.clone());
        registry.register(
            "cluster_isolated",
            "1 while this node reaches none of its expected peers",
            self.isolated.clone(),
        );
        registry.register(
            "cluster_links",
            "Links to live nodes, by the transport in use",
            self.links.clone(),
        );
        registry.register_with_unit(
            "cluster_round_trip",
            "Round-trip time to other nodes",
            Unit::Seconds,
            self.round_trip_seconds.clone(),
        );
        registry.register(
            "cluster_connections",
            "Connections with other nodes, by outcome",
            self.connections.clone(),
        );
    }

    fn register_messages(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "cluster_outbox",
            "Messages queued or in flight to other nodes",
            Unit::Bytes,
            self.outbox_bytes.clone(),
        );
        registry.register("cluster_messages_sent", "Messages queued for other nodes", self.sent.clone());
        registry.register("cluster_messages_received", "Messages from other nodes", self.received.clone());
        registry.register(
            "cluster_messages_dropped",
            "Queued messages dropped because their node went down or its outbox overflowed",
            self.dropped.clone(),
        );
        registry.register(
            "cluster_messages_passed_over",
            "Messages from other nodes that this version does not know",
            self.passed_over.clone(),
        );
        registry.register(
            "cluster_frames_refused",
            "Rejected frames from other nodes, by reason",
            self.refused.clone(),
        );
        registry.register(
            "cluster_session_resets",
            "Resets of sessions with other nodes",
            self.resets.clone(),
        );
    }

    pub fn dropped(&self, messages: u64) {
        self.dropped.inc_by(messages);
    }

    /// Counts a rejected frame.
    pub fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&[("reason", reason)]).inc();
    }

    /// Counts a connection attempt by outcome.
    pub fn connection(&self, outcome: &'static str) {
        self.connections.get_or_create(&[("outcome", outcome)]).inc();
    }

    #[allow(clippy::cast_precision_loss, reason = "a round trip is far below 2^52 microseconds")]
    pub fn round_trip(&self, microseconds: u64) {
        self.round_trip_seconds.observe(microseconds as f64 / 1e6);
    }

    pub fn observe(&self, status: &Status) {
        let gauge = |value: usize| i64::try_from(value).unwrap_or(i64::MAX);
        let up = || status.nodes.iter().filter(|node| node.state.is_up());
        self.nodes.set(gauge(up().count()));
        self.isolated.set(i64::from(status.isolated));
        for transport in ["direct", "redis", "none"] {
            let links = up().filter(|node| !node.is_self && node.transport.unwrap_or("none") == transport);
            self.links.get_or_create(&[("transport", transport)]).set(gauge(links.count()));
        }
        self.outbox_bytes.set(gauge(status.nodes.iter().map(|node| node.outbox_bytes).sum()));
    }
}
