//! The metrics of this crate: name, unit, labels and help text, in one place. No agent, user or topic is ever a label.

use muster_protocol::wire::websocket::CloseCode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

/// One label of a few fixed values.
pub type Label = [(&'static str, &'static str); 1];

/// Metrics of sockets, channels, streams and presence.
pub struct Metrics {
    pub sockets: Gauge,
    pub hosts: Gauge,
    pub instances_awake: Gauge,
    pub instances_waiting: Gauge,
    pub work_events: Family<Label, Counter>,
    pub work_rounds: Counter,
    pub joins: Gauge,
    pub joins_total: Family<Label, Counter>,
    pub messages_received: Family<Label, Counter>,
    pub closes: Family<Label, Counter>,
    pub crashes: Family<Label, Counter>,
    pub chunks: Counter,
    pub chunks_deduplicated: Counter,
    pub chunks_refused: Family<Label, Counter>,
    pub chunks_delivered: Counter,
    pub chunk_ack_seconds: Histogram,
    pub streams: Gauge,
    pub streams_moved: Counter,
    pub stream_bytes: Gauge,
    pub readers_lagged: Counter,
    pub readers_stalled: Counter,
    pub agents_online: Gauge,
    pub presence_diffs: Counter,
    pub presence_remote_entries: Gauge,
    pub presence_repairs: Family<Label, Counter>,
    pub presence_refused: Family<Label, Counter>,
    pub published: Counter,
    pub delivered: Counter,
    pub agent_messages: Family<Label, Counter>,
    pub publications_dropped: Counter,
    pub figures_dropped: Counter,
    pub webhook_attempts: Family<Label, Counter>,
    pub overloaded: Counter,
    pub wakeups: Wakeups,
    /// The series of [`Self::messages_received`] that every chunk and every heartbeat count in, looked up once.
    pub pushes_received: Counter,
    pub heartbeats_received: Counter,
}

/// Who wakes whom. On the path of a chunk, a wake-up costs more than the work that it leads to.
#[derive(Clone, Default)]
pub struct Wakeups {
    /// A WebSocket has become readable or writable.
    pub connection_by_kernel: Counter,
    /// Another task has left output for a WebSocket, or lets it read again.
    pub connection_by_task: Counter,
    /// A stream's actor has work that its sender could not do itself.
    pub stream_by_task: Counter,
}

impl Wakeups {
    fn register(registry: &mut Registry) -> Self {
        let family = Family::<[(&'static str, &'static str); 2], Counter>::default();
        registry.register("wakeups", "Wake-ups of WebSockets and streams, by who woke them", family.clone());
        let series = |of, by| family.get_or_create(&[("of", of), ("by", by)]).clone();
        Self {
            connection_by_kernel: series("connection", "kernel"),
            connection_by_task: series("connection", "task"),
            stream_by_task: series("stream", "task"),
        }
    }
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        let messages_received = Family::<Label, Counter>::default();
        let heartbeats_received = messages_received.get_or_create(&[("kind", "heartbeat")]).clone();
        let pushes_received = messages_received.get_or_create(&[("kind", "push")]).clone();
        let metrics = Self {
            sockets: Gauge::default(),
            hosts: Gauge::default(),
            instances_awake: Gauge::default(),
            instances_waiting: Gauge::default(),
            work_events: Family::default(),
            work_rounds: Counter::default(),
            joins: Gauge::default(),
            joins_total: Family::default(),
            messages_received,
            closes: Family::default(),
            crashes: Family::default(),
            chunks: Counter::default(),
            chunks_deduplicated: Counter::default(),
            chunks_refused: Family::default(),
            chunks_delivered: Counter::default(),
            chunk_ack_seconds: Histogram::new(exponential_buckets(0.000_25, 2.0, 16)),
            streams: Gauge::default(),
            streams_moved: Counter::default(),
            stream_bytes: Gauge::default(),
            readers_lagged: Counter::default(),
            readers_stalled: Counter::default(),
            agents_online: Gauge::default(),
            presence_diffs: Counter::default(),
            presence_remote_entries: Gauge::default(),
            presence_repairs: Family::default(),
            presence_refused: Family::default(),
            published: Counter::default(),
            delivered: Counter::default(),
            agent_messages: Family::default(),
            publications_dropped: Counter::default(),
            figures_dropped: Counter::default(),
            webhook_attempts: Family::default(),
            overloaded: Counter::default(),
            wakeups: Wakeups::register(registry),
            pushes_received,
            heartbeats_received,
        };
        metrics.register_sockets(registry);
        metrics.register_presence(registry);
        metrics.register_streams(registry);
        metrics.register_reports(registry);
        metrics
    }

    /// Counts a socket close, if this node initiated it.
    pub fn count_close(&self, code: Option<CloseCode>) {
        let Some(code) = code else { return };
        if code == CloseCode::Overloaded {
            self.overloaded.inc();
        }
        self.closes.get_or_create(&[("code", code.text())]).inc();
    }

    fn register_sockets(&self, registry: &mut Registry) {
        registry.register("sockets", "Sockets open now", self.sockets.clone());
        registry.register("agent_hosts", "Agent hosts connected to this node", self.hosts.clone());
        registry.register(
            "agent_instances_awake",
            "Instances running on this node's hosts",
            self.instances_awake.clone(),
        );
        registry.register(
            "agent_instances_waiting",
            "Instances of this node that wait for a host",
            self.instances_waiting.clone(),
        );
        registry.register("work_events", "Work queue events, by kind", self.work_events.clone());
        registry.register("work_rounds", "Work queue transactions", self.work_rounds.clone());
        registry.register("joins", "Joined topics now", self.joins.clone());
        registry.register("join_attempts", "Joins by outcome", self.joins_total.clone());
        registry.register(
            "messages_received",
            "Messages from clients, by outcome",
            self.messages_received.clone(),
        );
        registry.register(
            "socket_closes",
            "Sockets closed by the server, by close code",
            self.closes.clone(),
        );
        registry.register("actor_crashes", "Actors that crashed, by kind", self.crashes.clone());
        registry.register("broadcasts_published", "Broadcasts published", self.published.clone());
        registry.register(
            "broadcasts_delivered",
            "Broadcasts written to connections",
            self.delivered.clone(),
        );
        registry.register(
            "agent_messages",
            "Messages between agents that were accepted, pushed, retried, given up or requeued",
            self.agent_messages.clone(),
        );
        registry.register(
            "broadcasts_dropped",
            "Broadcasts dropped because their topic was behind",
            self.publications_dropped.clone(),
        );
        registry.register(
            "sockets_overloaded",
            "Sockets closed because their outbound queue overflowed",
            self.overloaded.clone(),
        );
    }

    fn register_reports(&self, registry: &mut Registry) {
        registry.register(
            "figures_dropped",
            "Analytics entries dropped because their store is unavailable or slow",
            self.figures_dropped.clone(),
        );
        registry.register(
            "webhook_attempts",
            "Webhook delivery attempts, by outcome",
            self.webhook_attempts.clone(),
        );
    }

    fn register_presence(&self, registry: &mut Registry) {
        registry.register(
            "agents_online",
            "Agents online by a connection to this node",
            self.agents_online.clone(),
        );
        registry.register("presence_diffs", "Presence diffs made", self.presence_diffs.clone());
        registry.register(
            "presence_remote_entries",
            "Presence entries replicated from other nodes",
            self.presence_remote_entries.clone(),
        );
        registry.register(
            "presence_repairs",
            "Requests to other nodes for presence deltas or snapshots, and mismatches detected",
            self.presence_repairs.clone(),
        );
        registry.register(
            "presence_refused",
            "Presence replication data rejected, by kind",
            self.presence_refused.clone(),
        );
    }

    fn register_streams(&self, registry: &mut Registry) {
        registry.register("chunks_appended", "Chunks appended to streams", self.chunks.clone());
        registry.register(
            "chunks_deduplicated",
            "Duplicate chunks detected by idempotency key",
            self.chunks_deduplicated.clone(),
        );
        registry.register("chunks_refused", "Chunks refused, by reason", self.chunks_refused.clone());
        registry.register("chunks_delivered", "Chunks written to readers", self.chunks_delivered.clone());
        registry.register_with_unit(
            "chunk_acknowledgement",
            "Time from a chunk's arrival to its acknowledgement",
            Unit::Seconds,
            self.chunk_ack_seconds.clone(),
        );
        registry.register("streams", "Streams in memory", self.streams.clone());
        registry.register(
            "streams_moved",
            "Streams that went from this node to another",
            self.streams_moved.clone(),
        );
        registry.register_with_unit(
            "stream_memory",
            "Memory that stream logs take",
            Unit::Bytes,
            self.stream_bytes.clone(),
        );
        registry.register(
            "readers_lagged",
            "Stream readers that fell behind and resumed from the log",
            self.readers_lagged.clone(),
        );
        registry.register(
            "readers_stalled",
            "Stream and response readers closed because they stopped reading",
            self.readers_stalled.clone(),
        );
    }
}
