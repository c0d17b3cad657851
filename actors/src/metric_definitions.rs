//! Defines the name, unit, labels and help text of this crate's metrics. An agent, user or topic is
//! never used as a label, because such a label would have too many values.

use muster_platform::metrics;
use muster_platform::metrics::{Label, histogram};
use muster_protocol::tasks::record::warnings::{OTHER_CODE, known_codes};
use muster_protocol::wire::websocket::CloseCode;
use muster_store::metrics::STORE_FAILURES;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// Returns counters that all start at zero, so that a rate also shows their first increase.
fn counters_from_zero(
    label: &'static str,
    values: impl IntoIterator<Item = &'static str>,
) -> Family<Label, Counter> {
    let counters = Family::<Label, Counter>::default();
    for value in values {
        counters.get_or_create(&[(label, value)]).inc_by(0);
    }
    counters
}

metrics! {
    /// Metrics of sockets, channels, streams and presence.
    pub struct Metrics {
        pub sockets: Gauge = "sockets", "Sockets open now";
        pub hosts: Gauge = "agent_hosts", "Agent hosts connected to this node";
        pub instances_awake: Gauge = "agent_instances_awake", "Instances running on this node's hosts";
        pub instances_waiting: Gauge = "agent_instances_waiting",
            "Instances of this node that wait for a host";
        pub work_events: Family<Label, Counter> = "work_events", "Work queue events, by kind",
            counters_from_zero("event", ["held"]);
        pub task_warnings: Family<Label, Counter> = "task_warnings", "Warnings stored with tasks, by code",
            counters_from_zero("code", known_codes().chain([OTHER_CODE]));
        pub work_rounds: Counter = "work_rounds", "Work queue transactions";
        pub joins: Gauge = "joins", "Joined topics now";
        pub joins_total: Family<Label, Counter> = "join_attempts", "Joins by outcome";
        pub messages_received: Family<Label, Counter> = "messages_received",
            "Messages from clients, by outcome";
        pub closes: Family<Label, Counter> = "socket_closes", "Sockets closed by the server, by close code";
        pub crashes: Family<Label, Counter> = "actor_crashes", "Actors that crashed, by kind";
        pub chunks: Counter = "chunks_appended", "Chunks appended to streams";
        pub chunks_deduplicated: Counter = "chunks_deduplicated",
            "Duplicate chunks detected by idempotency key";
        pub chunks_refused: Family<Label, Counter> = "chunks_refused", "Chunks refused, by reason";
        pub chunks_delivered: Counter = "chunks_delivered", "Chunks written to readers";
        pub chunk_ack_seconds: Histogram = "chunk_acknowledgement" in Seconds,
            "Time from a chunk's arrival to its acknowledgement", histogram(0.000_25, 16);
        pub streams: Gauge = "streams", "Streams in memory";
        pub streams_moved: Counter = "streams_moved", "Streams that went from this node to another";
        pub stream_bytes: Gauge = "stream_memory" in Bytes, "Memory that stream logs take";
        pub readers_lagged: Counter = "readers_lagged",
            "Stream readers that fell behind and resumed from the log";
        pub readers_stalled: Counter = "readers_stalled",
            "Stream and response readers closed because they stopped reading";
        pub agents_online: Gauge = "agents_online", "Agents online by a connection to this node";
        pub presence_diffs: Counter = "presence_diffs", "Presence diffs made";
        pub presence_remote_entries: Gauge = "presence_remote_entries",
            "Presence entries replicated from other nodes";
        pub presence_repairs: Family<Label, Counter> = "presence_repairs",
            "Requests to other nodes for presence deltas or snapshots, and mismatches detected";
        pub presence_refused: Family<Label, Counter> = "presence_refused",
            "Presence replication data rejected, by kind";
        pub published: Counter = "broadcasts_published", "Broadcasts published";
        pub delivered: Counter = "broadcasts_delivered", "Broadcasts written to connections";
        pub agent_messages: Family<Label, Counter> = "agent_messages",
            "Messages between agents that were accepted, pushed, retried, given up or requeued";
        pub publications_dropped: Counter = "broadcasts_dropped",
            "Broadcasts dropped because their topic was behind";
        pub tasks_deleted: Counter = "tasks_deleted", "Tasks that this node has deleted, by retention or erasure";
        pub store_failures: Counter = "store_failures",
            "Failed database calls, plus requests that were refused because the database or bucket was unavailable", STORE_FAILURES.clone();
        pub figures_dropped: Counter = "figures_dropped",
            "Analytics entries dropped because their store is unavailable or slow";
        pub webhook_attempts: Family<Label, Counter> = "webhook_attempts",
            "Webhook delivery attempts, by outcome";
        pub overloaded: Counter = "sockets_overloaded",
            "Sockets closed because their outbound queue overflowed";
    }
    with |registry| {
        pub wakeups: Wakeups = Wakeups::register(registry);
        /// Every chunk and heartbeat increments one of these series, so they are looked up in advance.
        pub pushes_received: Counter = messages_received.get_or_create(&[("kind", "push")]).clone();
        pub heartbeats_received: Counter = messages_received.get_or_create(&[("kind", "heartbeat")]).clone();
    }
}

/// Counts how often tokio tasks are woken, by cause. This is worth measuring because a wake-up
/// costs more than delivering a chunk does.
#[derive(Clone, Default)]
pub struct Wakeups {
    /// A WebSocket has become readable or writable.
    pub connection_by_kernel: Counter,
    /// Another tokio task has queued output for a WebSocket, or has allowed it to read again.
    pub connection_by_task: Counter,
    /// A stream's actor was woken to process a command. This happens when the command's sender
    /// cannot process the command directly on its own thread.
    pub stream_by_task: Counter,
}

impl Wakeups {
    fn register(registry: &mut Registry) -> Self {
        let family = Family::<[(&'static str, &'static str); 2], Counter>::default();
        registry.register(
            "wakeups",
            "Wake-ups of WebSockets and streams, by who woke them",
            family.clone(),
        );

        let series = |of, by| family.get_or_create(&[("of", of), ("by", by)]).clone();
        Self {
            connection_by_kernel: series("connection", "kernel"),
            connection_by_task: series("connection", "task"),
            stream_by_task: series("stream", "task"),
        }
    }
}

impl Metrics {
    /// Counts a socket close, if this node initiated it.
    pub fn count_close(&self, code: Option<CloseCode>) {
        let Some(code) = code else { return };
        if code == CloseCode::Overloaded {
            self.overloaded.inc();
        }
        self.closes.get_or_create(&[("code", code.text())]).inc();
    }
}
