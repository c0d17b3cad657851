//! A transport over Redis or Valkey pub/sub. Nodes use it to discover each other, and to
//! communicate when their direct connection is down or disabled.
//!
//! Each process subscribes to its own channel, `muster:CLUSTER:NODE#INCARNATION`, and to the
//! broadcast channel `muster:CLUSTER`. One Redis connection both publishes and subscribes. A node
//! broadcasts an announcement on every heartbeat and receives it too, so a healthy connection is
//! never silent. If no messages arrive, or if Redis times out, the connection is reopened. The
//! session with each node then resends the lost frames.
//!
//! A failover can leave a connection open to a server that is no longer the primary. So on every
//! heartbeat, a node asks its server for its role, and asks the Sentinels, if there are any, for
//! the primary. The node moves as soon as a new connection reaches the new primary. Until then, the
//! node keeps using the old server, where it can still reach the other nodes that have not moved.
//!
//! The outgoing queue is bounded (`limits.cluster_redis_queue_bytes_max`), and its contents are
//! dropped when Redis goes down. Incoming frames are passed on without buffering.

mod connect;
mod envelope;
pub mod metric_definitions;
mod role;
mod secrets;
mod sentinel;
mod subscriber_tracker;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use muster_platform::environment::Environment;
use muster_platform::error::RunError;
use muster_platform::failure_log::FailureLog;
use muster_protocol::base::backoff::Backoff;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::frame::{FRAME_OVERHEAD_BYTES_MAX, ITEM_OVERHEAD_BYTES};
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use redis::aio::{AsyncPushSender, MultiplexedConnection, SendError};
use redis::{ConnectionAddr, PushInfo, PushKind, Value};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::connect::{RedisConnection, RedisServer};
use self::envelope::{EnvelopeError, EnvelopeOpener, EnvelopeSealer};
use self::metric_definitions::RedisMetrics;
use self::role::{ServerRole, ask_role};
pub use self::secrets::ClusterSecrets;
use self::subscriber_tracker::SubscriberTracker;
use super::transport::{FallbackTransport, FrameReceiver, TransportStatus};
use crate::config::ClusterConfig;

/// The target size of a batch of frames that are published together. A batch may exceed this size
/// because of its last frame.
const BATCH_BYTES: usize = 512 * 1_024;
/// Frames per publish batch.
const BATCH_FRAMES_MAX: usize = 128;
/// The reconnect delay, which grows after each connection that fails before it is stable. The
/// maximum is well below the time after which a silent node is considered down.
const RETRY: Backoff = Backoff {
    first_ms: 200,
    max_ms: 1_000,
};
/// A connection that lasts this long is stable.
const STABLE_AFTER_MS: u64 = 10_000;
/// Minimum interval between log lines about rejected messages.
const LOG_EVERY_MS: u64 = 10_000;
/// Extra space for the Redis framing around an encrypted frame, and for the replies to a batch of
/// publications.
const SLACK_BYTES: usize = 64 * 1_024;
/// Time allowed for flushing the queue at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Polling interval while the queue drains at shutdown.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Memory used by a queued frame in addition to its payload.
const QUEUED_OVERHEAD_BYTES: usize = 96;
/// What the log and the status say while the server is a replica.
const REPLICA_PROBLEM: &str = "the Redis server is a replica, so only nodes on the same server hear this node. The node \
    moves when `cluster.redis_url` leads to a primary";

/// Returns the name of a process's channel, or of the broadcast channel if `key` is `None`. The
/// result is unambiguous, because cluster and node names contain neither `:` nor `#`.
fn channel(cluster: &str, key: Option<&NodeKey>) -> String {
    match key {
        Some(key) => format!("muster:{cluster}:{key}"),
        None => format!("muster:{cluster}"),
    }
}

struct QueuedFrame {
    /// The recipient, or `None` for a broadcast.
    to: Option<NodeKey>,
    channel: String,
    frame: Bytes,
}

impl QueuedFrame {
    fn bytes(&self) -> usize {
        self.channel.len() + self.frame.len() + QUEUED_OVERHEAD_BYTES
    }
}

#[derive(Default)]
struct PublishQueue {
    frames: VecDeque<QueuedFrame>,
    bytes: usize,
}

pub struct RedisTransport(Arc<RedisTransportState>);

struct RedisTransportState {
    server: RedisServer,
    environment: Environment,
    metrics: RedisMetrics,
    cluster: String,
    own_channel: String,
    broadcast_channel: String,
    heartbeat_ms: u64,
    silent_after_ms: u64,
    queue_bytes_max: usize,
    queue: Mutex<PublishQueue>,
    wake: Notify,
    is_publishing: AtomicBool,
    subscriber_tracker: Mutex<SubscriberTracker>,
    sealer: Mutex<EnvelopeSealer>,
    opener: Mutex<EnvelopeOpener>,
    /// The number of connections so far, which identifies the current connection.
    connection_number: AtomicU64,
    is_up: AtomicBool,
    /// Whether the server of the current connection last reported that it is a replica.
    is_on_replica: AtomicBool,
    primary_search_failures: FailureLog,
    /// When the transport last went up or down.
    since_ms: AtomicU64,
    last_received_ms: AtomicU64,
    last_error: Mutex<String>,
    unlogged_rejections: Mutex<UnloggedRejections>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// The rejected messages that have not been logged yet.
#[derive(Default)]
struct UnloggedRejections {
    count: u64,
    /// When rejections were last logged, if ever.
    last_logged_ms: Option<u64>,
}

/// Dependencies of the transport.
pub struct RedisTransportParts<'a> {
    /// The `[cluster]` section of the configuration.
    pub config: &'a ClusterConfig,
    pub url: &'a str,
    pub secrets: &'a ClusterSecrets,
    pub limits: &'a Limits,
    pub me: &'a NodeKey,
    pub environment: &'a Environment,
    pub metrics: RedisMetrics,
}

impl RedisTransport {
    /// Creates the transport, which does not connect until [`FallbackTransport::start`] is called.
    /// Fails if the settings are invalid, or if the secret is missing or too short.
    pub fn new(parts: RedisTransportParts<'_>) -> Result<Self, RunError> {
        let RedisTransportParts {
            config,
            url,
            secrets,
            limits,
            me: local_node,
            environment,
            metrics,
        } = parts;
        let (sealer, opener) = secrets.prepare_encryption(&config.name, environment.random())?;

        let response_bytes_max = limits.cluster_message_bytes_max
            + ITEM_OVERHEAD_BYTES
            + FRAME_OVERHEAD_BYTES_MAX
            + envelope::OVERHEAD_BYTES
            + SLACK_BYTES;

        let timeout = Duration::from_millis(config.suspect_after_ms);
        Ok(Self(Arc::new(RedisTransportState {
            server: RedisServer::new(config, url, timeout, response_bytes_max)?,
            environment: environment.clone(),
            metrics,
            own_channel: channel(&config.name, Some(local_node)),
            broadcast_channel: channel(&config.name, None),
            cluster: config.name.clone(),
            heartbeat_ms: config.heartbeat_ms,
            silent_after_ms: config.suspect_after_ms,
            queue_bytes_max: limits.cluster_redis_queue_bytes_max,
            queue: Mutex::default(),
            wake: Notify::new(),
            is_publishing: AtomicBool::new(false),
            subscriber_tracker: Mutex::default(),
            sealer: Mutex::new(sealer),
            opener: Mutex::new(opener),
            connection_number: AtomicU64::new(0),
            is_up: AtomicBool::new(false),
            is_on_replica: AtomicBool::new(false),
            primary_search_failures: FailureLog::new("looking for the Redis primary"),
            since_ms: AtomicU64::new(environment.monotonic_ms()),
            last_received_ms: AtomicU64::new(0),
            last_error: Mutex::new("not connected yet".into()),
            unlogged_rejections: Mutex::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        })))
    }
}

#[async_trait]
impl FallbackTransport for RedisTransport {
    fn name(&self) -> &'static str {
        "redis"
    }

    fn start(&self, inbound: Arc<dyn FrameReceiver>) {
        self.0.tasks.spawn(self.0.clone().run(inbound));
    }

    fn connection_number(&self) -> Option<u64> {
        self.0
            .is_up
            .load(Ordering::Acquire)
            .then(|| self.0.connection_number.load(Ordering::Acquire))
    }

    fn may_be_one_way(&self) -> bool {
        self.0.is_on_replica()
    }

    fn send(&self, to: &NodeKey, frame: Bytes) -> bool {
        self.0.push(QueuedFrame {
            to: Some(to.clone()),
            channel: channel(&self.0.cluster, Some(to)),
            frame,
        })
    }

    fn announce(&self, frame: Bytes) -> bool {
        self.0.push(QueuedFrame {
            to: None,
            channel: self.0.broadcast_channel.clone(),
            frame,
        })
    }

    fn status(&self) -> TransportStatus {
        let now_ms = self.0.environment.monotonic_ms();
        let up = self.0.is_up.load(Ordering::Acquire);
        let since_ms = now_ms.saturating_sub(self.0.since_ms.load(Ordering::Relaxed));
        let problem = if up {
            self.0.is_on_replica().then(|| REPLICA_PROBLEM.to_owned())
        } else {
            Some(self.0.last_error.lock().clone())
        };
        TransportStatus {
            name: self.name(),
            up,
            since_ms,
            problem,
            queue_bytes: self.0.queue.lock().bytes,
        }
    }

    async fn close(&self) {
        let is_done = || {
            let is_idle = self.0.queue.lock().frames.is_empty()
                && !self.0.is_publishing.load(Ordering::Acquire);
            is_idle || !self.0.is_up.load(Ordering::Acquire)
        };
        let flushed = async {
            while !is_done() {
                tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
            }
        };

        let _ = tokio::time::timeout(CLOSE_TIMEOUT, flushed).await;
        self.0.stop.cancel();
        self.0.tasks.close();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.0.tasks.wait()).await;
    }
}

impl RedisTransportState {
    fn push(&self, queued: QueuedFrame) -> bool {
        if !self.is_up.load(Ordering::Acquire) {
            return false;
        }

        let mut queue = self.queue.lock();
        let bytes = queued.bytes();
        if queue.bytes + bytes > self.queue_bytes_max {
            drop(queue);
            self.metrics.dropped("full", 1);
            return false;
        }

        queue.bytes += bytes;
        queue.frames.push_back(queued);
        self.metrics.set_queue_bytes(queue.bytes);
        drop(queue);
        self.wake.notify_one();
        true
    }

    /// Connects to Redis, and reconnects after each failure until the transport is stopped.
    async fn run(self: Arc<Self>, inbound: Arc<dyn FrameReceiver>) {
        let mut failures = 0_u32;
        loop {
            let serving = Box::pin(self.follow_primary(&inbound));
            let result = self.stop.run_until_cancelled(serving).await;
            let uptime_ms = self.mark_down();
            let Some(Err(problem)) = result else { return };
            self.metrics.failed.inc();
            if uptime_ms.is_some() || *self.last_error.lock() != problem {
                tracing::warn!(problem, "the Redis transport is down; retrying");
            } else {
                tracing::debug!(problem, "the Redis transport is still down");
            }

            *self.last_error.lock() = problem;
            failures = if uptime_ms.is_some_and(|ms| ms >= STABLE_AFTER_MS) {
                0
            } else {
                failures.saturating_add(1)
            };

            let [random_byte] = self.environment.random();
            let wait_ms = RETRY.jittered_ms(failures, 50..=100, random_byte);
            let wait = tokio::time::sleep(Duration::from_millis(wait_ms));
            if self.stop.run_until_cancelled(wait).await.is_none() {
                return;
            }
        }
    }

    /// Connects, and moves to each new primary, until a connection fails.
    async fn follow_primary(
        self: &Arc<Self>,
        inbound: &Arc<dyn FrameReceiver>,
    ) -> Result<(), String> {
        let address = self.server.current_address().await?;
        let mut connection = self.connect(address, inbound).await?;
        loop {
            connection = self.serve(connection, inbound).await?;
            self.mark_down();
            *self.last_error.lock() = "moving to the new Redis primary".into();
            tracing::info!(address = %connection.address, "moving to the new Redis primary");
        }
    }

    async fn connect(
        self: &Arc<Self>,
        address: ConnectionAddr,
        inbound: &Arc<dyn FrameReceiver>,
    ) -> Result<RedisConnection, String> {
        let unparsed_bytes = Arc::new(AtomicUsize::new(0));
        let push_handler = PushHandler {
            redis: self.clone(),
            inbound: inbound.clone(),
            unparsed_bytes: unparsed_bytes.clone(),
        };
        self.server
            .open(address, push_handler, unparsed_bytes)
            .await
    }

    /// Serves one connection until the connection fails or another server becomes the primary.
    /// Returns a connection to that new primary.
    async fn serve(
        self: &Arc<Self>,
        connection: RedisConnection,
        inbound: &Arc<dyn FrameReceiver>,
    ) -> Result<RedisConnection, String> {
        let RedisConnection {
            mut commands,
            mut driver,
            unparsed_bytes,
            address,
            role,
        } = connection;
        let channels = [self.own_channel.as_str(), self.broadcast_channel.as_str()];
        commands
            .subscribe(&channels[..])
            .await
            .map_err(|error| self.server.describe_error(&error))?;

        // A failure is ignored, because the Redis user may lack the permission for `INFO`.
        let info = redis::cmd("INFO")
            .arg("cluster")
            .query_async::<String>(&mut commands)
            .await;
        *self.subscriber_tracker.lock() = SubscriberTracker::new(info.as_deref().ok());
        self.record_role(role.unwrap_or(ServerRole::Primary));
        self.mark_up();

        let new_primary = self.wait_for_new_primary(commands.clone(), &address, inbound);
        let publishing = self.keep_publishing(&mut commands, &unparsed_bytes, inbound.as_ref());
        tokio::select! {
            _ended = &mut driver => Err("Redis has closed the connection".into()),
            problem = publishing => Err(problem),
            connection = new_primary => Ok(connection),
        }
    }

    /// Publishes queued frames until the connection fails. Returns the reason for the failure.
    async fn keep_publishing(
        &self,
        commands: &mut MultiplexedConnection,
        unparsed_bytes: &AtomicUsize,
        inbound: &dyn FrameReceiver,
    ) -> String {
        let mut timer = tokio::time::interval(Duration::from_millis(self.heartbeat_ms));
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.wake.notified() => {}
                _ = timer.tick() => {
                    let heard_at_ms = self.last_received_ms.load(Ordering::Relaxed);
                    if self.environment.monotonic_ms().saturating_sub(heard_at_ms) >= self.silent_after_ms {
                        return "Redis is not delivering messages to this node, not even the node's own messages".into();
                    }
                }
            }
            if let Err(problem) = self.publish_all(commands, unparsed_bytes, inbound).await {
                return problem;
            }
        }
    }

    /// Waits until the server at `address`, to which `commands` leads, has been replaced. Returns a
    /// connection to the new primary.
    async fn wait_for_new_primary(
        self: &Arc<Self>,
        mut commands: MultiplexedConnection,
        address: &ConnectionAddr,
        inbound: &Arc<dyn FrameReceiver>,
    ) -> RedisConnection {
        loop {
            tokio::time::sleep(Duration::from_millis(self.heartbeat_ms)).await;
            if let Some(role) = ask_role(&mut commands).await {
                self.record_role(role);
            }

            let search = self.connect_if_primary_moved(address, inbound).await;
            if let Some(connection) = self.primary_search_failures.record(search).flatten() {
                return connection;
            }
        }
    }

    async fn connect_if_primary_moved(
        self: &Arc<Self>,
        connected_address: &ConnectionAddr,
        inbound: &Arc<dyn FrameReceiver>,
    ) -> Result<Option<RedisConnection>, String> {
        // Look up the address even if the server says that it is a primary. A replaced primary
        // keeps saying so until the Sentinels have reconfigured it.
        let address = self.server.current_address().await?;
        if address == *connected_address && !self.is_on_replica() {
            return Ok(None);
        }

        // Connect even if the address is unchanged, because a DNS name, for example, may now lead
        // to another server.
        let connection = self.connect(address, inbound).await?;
        let is_primary = connection.role == Some(ServerRole::Primary);
        Ok(is_primary.then_some(connection))
    }

    fn is_on_replica(&self) -> bool {
        self.is_on_replica.load(Ordering::Relaxed)
    }

    fn record_role(&self, role: ServerRole) {
        let is_replica = role == ServerRole::Replica;
        let was_replica = self.is_on_replica.swap(is_replica, Ordering::Relaxed);
        if is_replica && !was_replica {
            tracing::warn!("{REPLICA_PROBLEM}");
        }
    }

    fn mark_up(&self) {
        let now_ms = self.environment.monotonic_ms();
        self.connection_number.fetch_add(1, Ordering::AcqRel);
        self.last_received_ms.store(now_ms, Ordering::Relaxed);
        self.since_ms.store(now_ms, Ordering::Relaxed);
        self.metrics.connected.inc();
        self.metrics.up.set(1);
        self.is_up.store(true, Ordering::Release);
        tracing::info!("the Redis transport is up");
    }

    /// Marks the transport down. Returns its uptime in milliseconds, if it was up.
    fn mark_down(&self) -> Option<u64> {
        let was_up = self.is_up.swap(false, Ordering::AcqRel);
        self.is_publishing.store(false, Ordering::Release);
        self.metrics.up.set(0);
        let queue = std::mem::take(&mut *self.queue.lock());
        self.metrics.set_queue_bytes(0);
        if !queue.frames.is_empty() {
            self.metrics.dropped("down", queue.frames.len());
        }

        was_up.then(|| {
            let now_ms = self.environment.monotonic_ms();
            now_ms.saturating_sub(self.since_ms.swap(now_ms, Ordering::Relaxed))
        })
    }

    async fn publish_all(
        &self,
        connection: &mut MultiplexedConnection,
        unparsed_bytes: &AtomicUsize,
        inbound: &dyn FrameReceiver,
    ) -> Result<(), String> {
        while let Some(batch) = self.next_batch() {
            let mut pipeline = redis::Pipeline::with_capacity(batch.len());
            for QueuedFrame { channel, frame, .. } in &batch {
                let sealed = self.sealer.lock().seal(channel, frame);
                let envelope = sealed.ok_or("cannot encrypt a frame")?;
                pipeline.cmd("PUBLISH").arg(channel).arg(envelope);
            }

            let started_us = self.environment.monotonic_us();
            let response = pipeline.query_async::<Vec<u64>>(connection).await;
            unparsed_bytes.store(0, Ordering::Relaxed);
            let subscriber_counts = response.map_err(|error| self.server.describe_error(&error))?;
            self.record_publish_metrics(
                &subscriber_counts,
                self.environment.monotonic_us() - started_us,
            );
            self.report_absent_nodes(&batch, &subscriber_counts, inbound);
        }

        self.is_publishing.store(false, Ordering::Release);
        Ok(())
    }

    #[allow(clippy::cast_precision_loss, reason = "far below 2^52 microseconds")]
    fn record_publish_metrics(&self, subscriber_counts: &[u64], elapsed_us: u64) {
        self.metrics
            .publish_seconds
            .observe(elapsed_us as f64 / 1e6);
        self.metrics
            .published
            .inc_by(subscriber_counts.len() as u64);
        let without_subscribers = subscriber_counts
            .iter()
            .filter(|count| **count == 0)
            .count();
        self.metrics.unheard.inc_by(without_subscribers as u64);
    }

    /// Reports each recipient in `batch` whose Redis channel had no subscriber. Such a node has
    /// exited, or has lost its connection to Redis.
    ///
    /// Nothing is reported for a short time after this node has connected to Redis. Redis may have
    /// just restarted, in which case healthy nodes may not have subscribed again yet. Nothing is
    /// reported on a replica either, because healthy nodes may have moved to the primary.
    fn report_absent_nodes(
        &self,
        batch: &[QueuedFrame],
        subscriber_counts: &[u64],
        inbound: &dyn FrameReceiver,
    ) {
        let now_ms = self.environment.monotonic_ms();
        let is_stable =
            now_ms.saturating_sub(self.since_ms.load(Ordering::Relaxed)) >= STABLE_AFTER_MS;
        for (queued, subscriber_count) in batch.iter().zip(subscriber_counts) {
            let Some(node) = &queued.to else { continue };
            let is_gone = self
                .subscriber_tracker
                .lock()
                .record_count(node, *subscriber_count);
            if is_gone && is_stable && !self.is_on_replica() {
                inbound.on_node_absent(node);
            }
        }
    }

    /// Removes and returns the next batch to publish, or `None` if the queue is empty.
    fn next_batch(&self) -> Option<Vec<QueuedFrame>> {
        let mut queue = self.queue.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES && batch.len() < BATCH_FRAMES_MAX {
            let Some(queued) = queue.frames.pop_front() else {
                break;
            };
            bytes += queued.bytes();
            batch.push(queued);
        }

        queue.bytes -= bytes;
        // Set the flag under the queue's lock. Otherwise `close` could see an empty queue before
        // the flag is set, and stop while this batch is still unpublished.
        self.is_publishing
            .store(!batch.is_empty(), Ordering::Release);
        self.metrics.set_queue_bytes(queue.bytes);
        (!batch.is_empty()).then_some(batch)
    }

    fn receive(&self, push: PushInfo, inbound: &dyn FrameReceiver) {
        if push.kind != PushKind::Message {
            return;
        }

        let decrypted = match <[Value; 2]>::try_from(push.data) {
            Ok([Value::BulkString(channel), Value::BulkString(envelope)]) => {
                self.decrypt(&channel, envelope)
            }
            _ => Err(EnvelopeError::Malformed),
        };
        match decrypted {
            Ok(frame) => {
                self.last_received_ms
                    .store(self.environment.monotonic_ms(), Ordering::Relaxed);
                if let Some(frame) = frame {
                    self.metrics.received.inc();
                    inbound.receive(frame);
                }
            }
            Err(error) => self.record_rejection(error),
        }
    }

    /// Decrypts a message. Returns `None` if this process sent the message itself.
    fn decrypt(&self, channel: &[u8], envelope: Vec<u8>) -> Result<Option<Bytes>, EnvelopeError> {
        let channels = [&self.own_channel, &self.broadcast_channel];
        let channel = channels
            .into_iter()
            .find(|subscribed| subscribed.as_bytes() == channel)
            .ok_or(EnvelopeError::Malformed)?;
        let opened = self.opener.lock().open(channel, envelope)?;
        let is_own = opened.sender_id == self.sealer.lock().sender_id();
        Ok((!is_own).then(|| opened.frame.into()))
    }

    fn record_rejection(&self, error: EnvelopeError) {
        self.metrics.refused(error.reason());
        if error == EnvelopeError::Repeated {
            // This is not logged, because it is normal after a reconnect. A sender's frames on its
            // new connection can overtake the frames on its old connection.
            return;
        }

        let now_ms = self.environment.monotonic_ms();
        let mut unlogged = self.unlogged_rejections.lock();
        unlogged.count += 1;
        let is_log_due = unlogged
            .last_logged_ms
            .is_none_or(|logged_ms| now_ms >= logged_ms + LOG_EVERY_MS);
        if is_log_due {
            let messages = std::mem::take(&mut unlogged.count);
            unlogged.last_logged_ms = Some(now_ms);
            tracing::warn!(
                messages,
                reason = error.reason(),
                "rejected messages from Redis. They were tampered with, or the nodes have different \
                 values of `MUSTER_CLUSTER_SECRET`. To replace the secret, first give the new secret to \
                 every node as `MUSTER_CLUSTER_SECONDARY_SECRET`"
            );
        }
    }
}

/// Receives RESP3 push messages as they are read.
struct PushHandler {
    redis: Arc<RedisTransportState>,
    inbound: Arc<dyn FrameReceiver>,
    unparsed_bytes: Arc<AtomicUsize>,
}

impl AsyncPushSender for PushHandler {
    fn send(&self, push: PushInfo) -> Result<(), SendError> {
        self.unparsed_bytes.store(0, Ordering::Relaxed);
        self.redis.receive(push, self.inbound.as_ref());
        Ok(())
    }
}
