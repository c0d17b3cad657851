//! The names, units, labels and help texts of the metrics about connections between nodes.

use muster_platform::metrics;
use muster_platform::metrics::{Label, histogram};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use super::status::ClusterStatus;
use crate::redis::metric_definitions::RedisMetrics;

metrics! {
    #[derive(Clone)]
    pub struct ClusterMetrics {
        nodes: Gauge = "cluster_nodes", "Live nodes, including this one";
        isolated: Gauge = "cluster_isolated",
            "1 while this node reaches none of its expected peers, or is on the side of a split that has stopped";
        cannot_work: Gauge = "cluster_cannot_work",
            "1 while this node is not ready because it lacks its links or its own connection to the database";
        links: Family<Label, Gauge> = "cluster_links", "Links to live nodes, by the transport in use";
        outbox_bytes: Gauge = "cluster_outbox" in Bytes, "Messages queued or in flight to other nodes";
        // The buckets range from 50 microseconds, which is typical on one machine, to 3 seconds.
        round_trip_seconds: Histogram = "cluster_round_trip" in Seconds,
            "Round-trip time to other nodes", histogram(0.000_05, 16);
        dropped: Counter = "cluster_messages_dropped",
            "Queued messages dropped because their node went down or its outbox overflowed";
        refused: Family<Label, Counter> = "cluster_frames_refused",
            "Rejected frames from other nodes, by reason";
        connections: Family<Label, Counter> = "cluster_connections",
            "Connections with other nodes, by outcome";
        pub sent: Counter = "cluster_messages_sent", "Messages queued for other nodes";
        pub received: Counter = "cluster_messages_received", "Messages from other nodes";
        pub passed_over: Counter = "cluster_messages_passed_over",
            "Messages from other nodes that this version does not know";
        pub resets: Counter = "cluster_session_resets", "Resets of sessions with other nodes";
    }
    with |registry| {
        pub redis: RedisMetrics = RedisMetrics::register(registry);
    }
}

impl ClusterMetrics {
    pub fn dropped(&self, messages: u64) {
        self.dropped.inc_by(messages);
    }

    /// Counts a rejected frame.
    pub fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&[("reason", reason)]).inc();
    }

    /// Counts a connection attempt by outcome.
    pub fn count_connection(&self, outcome: &'static str) {
        self.connections
            .get_or_create(&[("outcome", outcome)])
            .inc();
    }

    #[allow(
        clippy::cast_precision_loss,
        reason = "a round trip is far below 2^52 microseconds"
    )]
    pub fn observe_round_trip(&self, microseconds: u64) {
        self.round_trip_seconds.observe(microseconds as f64 / 1e6);
    }

    pub fn observe(&self, status: &ClusterStatus) {
        let gauge = |value: usize| i64::try_from(value).unwrap_or(i64::MAX);
        let up = || status.nodes.iter().filter(|node| node.state.is_up());
        self.nodes.set(gauge(up().count()));
        self.isolated.set(i64::from(status.isolated));
        let cannot_work = up().any(|node| node.is_self && !node.can_work);
        self.cannot_work.set(i64::from(cannot_work));

        for transport in ["direct", "redis", "none"] {
            let links =
                up().filter(|node| !node.is_self && node.transport.unwrap_or("none") == transport);
            self.links
                .get_or_create(&[("transport", transport)])
                .set(gauge(links.count()));
        }

        self.outbox_bytes.set(gauge(
            status.nodes.iter().map(|node| node.outbox_bytes).sum(),
        ));
    }
}
