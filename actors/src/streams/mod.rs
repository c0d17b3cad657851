//! The service for task streams. A stream is the sequence of chunks in which a worker writes a
//! task's output, and each chunk has a sequence number (`seq`).
//!
//! Each stream that is in use has one actor, which is loaded from the store on first use and
//! unloaded when idle. In a cluster, only the stream's owner node assigns sequence numbers
//! and writes to the store. Chunks from WebSocket, REST and MCP all arrive through
//! [`StreamService::emit`]. Readers start with [`StreamService::attach`], [`StreamService::read`]
//! or [`StreamService::follow`].
//!
//! A chunk is validated in `emitting`, gets its seq in `actor::appending`, is acknowledged in
//! `actor::storing` and reaches readers in `actor::delivery`.
//!
//! `muster_protocol::cluster::stream_ownership` decides which node is the owner, and `losses` handles the
//! chunks that a failover of the database has lost. `resuming` protects the readers that reconnect
//! after a failover.
//!
//! A stream's commands are usually processed directly by the thread that submits a chunk. The actor
//! wakes up only if a command has to wait, or if the stream has many readers (`actor::scheduling`).
//!
//! When a task asks a question or gets an answer, the server adds a `wait` or `answer` part to the
//! task's stream. These *server parts* are first committed to the table `server_parts`, together
//! with the change to the task. The stream's owner then appends them before it accepts another
//! chunk or reader (`actor::server_parts`). The stream therefore still has only one writer.
//!
//! Terms used here:
//!
//! * An *unopened* stream is one that this node has just created with its task, and that nobody has
//!   used yet.
//! * A stream's *head* is its stored state and newest chunks.

pub mod ack;
mod actor;
mod authorizing;
mod command;
mod emitting;
mod folding;
mod follow;
mod losses;
mod peer_messages;
pub(crate) mod queued;
mod reader;
mod registry;
mod resuming;
mod unopened;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::owner::owner_with_producer;
use muster_protocol::limit;
use muster_protocol::limits::rate_limiter::TokenBucket;
use muster_protocol::outsiders::errors::outcome_for_outsider;
use muster_protocol::outsiders::output::chunk_for_outsider;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::generation::{is_chunk_position, must_start_over};
use muster_protocol::tasks::record::TaskParties;
use muster_protocol::wire::phoenix::Ref;
use muster_store::StoreError;
use muster_store::types::{CREATED_EPOCH, StreamHead};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OnceCell, oneshot, watch};

use self::actor::ParkedStream;
pub use self::actor::stall_event;
use self::command::StreamCommand;
pub use self::command::StreamReadResult;
pub use self::follow::StreamEvent;
use self::losses::StreamLosses;
pub use self::reader::ReaderOptions;
use self::reader::{PendingStreamJoin, lost_chunk_outcome};
use self::registry::StreamRegistry;
use self::unopened::UnopenedTask;
use crate::context::Context;
use crate::context::settings::StreamSettings;
use crate::egress::SubscriberHandle;
use crate::reports::analytics::Analytics;
use crate::runtime::inbox::{Inbox, PushError};
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::runtime::supervisor::{ChildSpec, DynamicSupervisor};

/// Inbox capacity per stream. Further chunks are rejected with `overloaded`.
const INBOX_COMMANDS_MAX: usize = 8_192;

/// The maximum number of concurrent store reads that compare streams with the store.
const CONCURRENT_CHECKS_MAX: usize = 8;

/// The task streams of a node.
#[derive(Clone)]
pub struct StreamService {
    registry: Arc<StreamRegistry>,
}

type StreamSlot = OnceCell<Arc<StreamHandle>>;

/// A stream's inbox, and the state shared with its actor.
struct StreamHandle {
    task: TaskId,
    parties: RwLock<TaskParties>,
    inbox: Inbox<StreamCommand>,
    /// The stream's state while no thread is processing its commands.
    parked: Mutex<ParkedStream>,
    /// Whether the actor is waiting for a write to the store. If so, the callback that reports the
    /// write's result must make sure that the inbox is processed.
    awaits_store: AtomicBool,
    rate_limit: Mutex<Option<TokenBucket>>,
    tail: watch::Sender<StreamTail>,
    /// Whether this node is in a cluster and has taken ownership of the stream in the store.
    is_owned_here: AtomicBool,
}

/// The current end of a stream. Readers that request chunks themselves watch it to learn when there
/// is more to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamTail {
    /// The highest seq visible to readers.
    pub seq: u64,
    /// Whether the task has ended.
    pub ended: bool,
    /// When the provider went offline, if readers were notified.
    pub stalled_since: Option<Timestamp>,
    /// Whether the store has lost chunks that were readable. The stream is then closed, and its
    /// readers must start over.
    pub is_rewound: bool,
}

impl StreamHandle {
    /// Notifies the actor once the reader's connection can take more data.
    fn wake_when_drained(self: &Arc<Self>, subscriber: &Arc<SubscriberHandle>) {
        let handle = self.clone();
        let id = subscriber.id();
        subscriber.sink().when_drained(Box::new(move || {
            let _ = handle.inbox.push_always(StreamCommand::Drained(id));
        }));
    }
}

impl StreamService {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        settings: StreamSettings,
        analytics: Arc<Analytics>,
    ) -> Self {
        Self {
            registry: Arc::new(StreamRegistry {
                live: Mutex::default(),
                unopened: unopened::UnopenedStreams::new(),
                supervisor: DynamicSupervisor::new("streams", "stream", context.metrics.clone()),
                queues: OnceLock::new(),
                agent_buckets: RateLimitBuckets::new(context.limits.chunks_per_agent),
                memory_bytes: AtomicUsize::new(0),
                agent_owner_changes: AtomicU64::new(0),
                members: context.cluster.members(),
                losses: StreamLosses::new(context.limits.streams_live_max),
                buffered_peer_messages: Mutex::default(),
                check_permits: tokio::sync::Semaphore::new(CONCURRENT_CHECKS_MAX),
                number_counter: AtomicU64::new(1),
                settings,
                context: context.clone(),
                analytics,
            }),
        }
    }

    /// Per-agent rate limit on chunks.
    #[must_use]
    pub fn agent_buckets(&self) -> &RateLimitBuckets<AgentId> {
        &self.registry.agent_buckets
    }

    /// The child spec of the streams' supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.registry.supervisor.child()
    }

    /// Returns the agents and the user that are involved in a task, or `None` if the task does not
    /// exist. The stream is not loaded.
    pub async fn parties(&self, task: TaskId) -> Result<Option<TaskParties>, Refusal> {
        if let Some(handle) = self.live_handle(task) {
            return Ok(Some(*handle.parties.read()));
        }
        if let Some(parties) = self.registry.unopened.parties(task) {
            return Ok(Some(parties));
        }

        // This takes a single read whether or not the task exists, so an unauthorized caller cannot
        // tell from the timing which tasks exist.
        match self.registry.context.store.task_without_input(task).await {
            Ok(task) => Ok(Some(task.parties())),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn live_handle(&self, task: TaskId) -> Option<Arc<StreamHandle>> {
        self.registry
            .live
            .lock()
            .get(&task)
            .and_then(|slot| slot.get().cloned())
    }

    /// Subscribes a socket to the stream. The stream replies to the join request, replays the
    /// chunks after the reader's position, and then delivers new chunks as they arrive.
    ///
    /// # Errors
    /// Fails if the stream cannot be opened. The caller must then reply to the join request.
    pub async fn attach(
        &self,
        task: TaskId,
        reader: ReaderOptions,
        subscriber: &Arc<SubscriberHandle>,
        reference: &Ref,
    ) -> Result<StreamSubscription, Refusal> {
        let may_have_lost_chunks = Box::pin(self.may_have_lost_chunks(task, reader.after)).await?;

        let mut handle = self.open(task).await?;
        let mut pending_join = Box::new(PendingStreamJoin::new(
            reader,
            subscriber.clone(),
            reference.clone(),
        ));
        pending_join.may_have_lost_chunks = may_have_lost_chunks;
        let mut command = StreamCommand::Attach {
            joining: pending_join,
            after: reader.after,
        };

        // The actor has stopped in the meantime, so reopen the stream and try again.
        while let Err(PushError::Closed(rejected) | PushError::Full(rejected)) =
            handle.inbox.push_always(command)
        {
            self.registry.forget(&handle);
            handle = self.open(task).await?;
            command = rejected;
        }

        Ok(StreamSubscription {
            handle,
            subscriber_id: subscriber.id(),
        })
    }

    /// Reads the chunks after the seq `after`, without subscribing. With `None`, the read starts at
    /// the oldest chunk in memory.
    ///
    /// # Errors
    /// Fails if the task does not exist, or if the store cannot be read.
    pub async fn read(
        &self,
        task: TaskId,
        after: Option<u64>,
        bytes_max: usize,
    ) -> Result<StreamReadResult, Refusal> {
        self.request(task, |reply| StreamCommand::Read {
            after,
            bytes_max,
            reply,
        })
        .await
    }

    /// Like [`Self::read`], but takes the reader's options into account.
    ///
    /// * A reader that does not understand typed parts discards all its text when the stream
    ///   restarts. The text that survives the restart is therefore sent to this reader again.
    /// * If the store has lost a chunk, the stream ends with an error before that chunk.
    /// * If the reader's position may date from before the store lost commits, the read fails with
    ///   `stream_restored`.
    pub async fn read_for(
        &self,
        reader: ReaderOptions,
        task: TaskId,
        bytes_max: usize,
    ) -> Result<StreamReadResult, Refusal> {
        self.continue_reading(reader, task, bytes_max, &mut None)
            .await
    }

    /// Like [`Self::read_for`], for a reader that stays connected. The first read sets
    /// `doubtful_era`, and later reads reuse it, because this node is then the reader's witness.
    async fn continue_reading(
        &self,
        reader: ReaderOptions,
        task: TaskId,
        bytes_max: usize,
        doubtful_era: &mut Option<u64>,
    ) -> Result<StreamReadResult, Refusal> {
        let read_era = self.registry.context.history.era();
        let mut result = self.read(task, reader.after, bytes_max).await?;
        let is_ahead_of_store = self
            .is_ahead_of_store(task, reader.after, result.last_seq)
            .await?;

        if doubtful_era.is_none() {
            let is_resuming =
                reader.generation.is_some() && reader.after.is_some_and(is_chunk_position);
            let needs_verdict = is_resuming && !is_ahead_of_store;
            let lookup = self.doubtful_era(task, result.created_at, read_era, needs_verdict);
            *doubtful_era = Some(Box::pin(lookup).await?);
        }
        result.generation += doubtful_era.unwrap_or(0);

        let has_other_generation = reader.generation.is_some_and(|reader_generation| {
            must_start_over(reader.after, reader_generation, result.generation)
        });
        if is_ahead_of_store || has_other_generation {
            return Err(Refusal::new(ErrorCode::StreamRestored)
                .with_detail("generation", &result.generation));
        }

        if !reader.reads_parts {
            let count = result.chunks.len();
            self.registry
                .insert_surviving_text(task, &mut result.chunks)
                .await?;
            if result.chunks.len() < count {
                // The last chunks were left for the next read. Withhold the task's outcome too,
                // because it must come after them.
                result.outcome = None;
            }
        }

        if reader.identity.is_outsider {
            for (_, body) in &mut result.chunks {
                *body = chunk_for_outsider(body);
            }
            result.outcome = result.outcome.map(outcome_for_outsider);
        }

        if let Some(first_lost) = result
            .chunks
            .iter()
            .position(|(_, body)| Chunk::is_lost(body))
        {
            result.last_seq = result.chunks[first_lost].0 - 1;
            result.seq = result.last_seq;
            result.chunks.truncate(first_lost);
            result.outcome = Some(lost_chunk_outcome());
        }

        Ok(result)
    }

    /// Returns whether `last_seq` is the end of the stream. It is the end if the task has ended
    /// without further chunks, or if the next chunk is lost.
    ///
    /// The answer comes from the store, because this node may lag behind the node that served the
    /// reader.
    ///
    /// # Errors
    /// Fails if the task does not exist, or if the store cannot be read.
    pub async fn has_ended_after(&self, task: TaskId, last_seq: u64) -> Result<bool, Refusal> {
        let store = &self.registry.context.store;
        let head = store.stream_head(task, 0, 0).await?;
        if head.last_seq > last_seq {
            let next = store.read_chunks(task, last_seq, last_seq + 1, 0).await?;
            return Ok(next
                .first()
                .is_some_and(|chunk| Chunk::is_lost(&chunk.body)));
        }
        Ok(head.task.status.is_final() && head.last_seq == last_seq)
    }

    /// Watches the stream's tail, which changes when there is more to read.
    ///
    /// # Errors
    /// Fails if the task does not exist, or if the store cannot be read.
    pub async fn tail(&self, task: TaskId) -> Result<watch::Receiver<StreamTail>, Refusal> {
        Ok(self.open(task).await?.tail.subscribe())
    }

    /// Updates the streams in memory after the user `owner` has become the owner of the agent
    /// `client`. That user may now read the streams of the agent's tasks.
    pub fn on_client_owner_changed(&self, client: AgentId, owner: UserId) {
        self.registry.unopened.clear();
        self.registry
            .agent_owner_changes
            .fetch_add(1, Ordering::Release);
        for handle in self
            .registry
            .live
            .lock()
            .values()
            .filter_map(|slot| slot.get())
        {
            let mut parties = handle.parties.write();
            if parties.client == client {
                parties.client_owner = Some(owner);
            }
        }
    }

    /// Notifies local readers that a task has stalled or, if `since` is `None`, resumed.
    pub fn stalled(&self, task: TaskId, since: Option<Timestamp>) {
        if let Some(handle) = self.live_handle(task) {
            let _ = handle.inbox.push_always(StreamCommand::Stalled(since));
        }
    }

    /// Crashes a stream's actor on purpose, to test recovery.
    ///
    /// # Errors
    /// Fails if the task does not exist.
    pub async fn crash(&self, task: TaskId) -> Result<(), Refusal> {
        self.send_command(task, || StreamCommand::Panic)
            .await
            .map(|_| ())
    }

    /// Returns the node that should own a stream, according to this node's list of cluster members.
    pub async fn owner(&self, task: TaskId) -> Result<Option<NodeKey>, Refusal> {
        let producer_node = self.registry.context.store.producer_node(task).await?;
        Ok(owner_with_producer(
            task,
            producer_node.as_deref(),
            &self.registry.members.borrow().nodes,
        )
        .cloned())
    }

    /// The number of streams this node owns in a cluster. A draining node waits for them to be
    /// handed over.
    #[must_use]
    pub fn owned_count(&self) -> usize {
        let live = self.registry.live.lock();
        let handles = live.values().filter_map(|slot| slot.get());
        handles
            .filter(|handle| handle.is_owned_here.load(Ordering::Relaxed))
            .count()
    }

    #[must_use]
    pub fn loaded_count(&self) -> usize {
        self.registry.live.lock().len()
    }

    async fn request<T>(
        &self,
        task: TaskId,
        command: impl Fn(oneshot::Sender<Result<T, Refusal>>) -> StreamCommand,
    ) -> Result<T, Refusal> {
        let (mut reply, mut response) = oneshot::channel();
        loop {
            let handle = self.open(task).await?;
            match handle.send(command(reply)) {
                // A dropped reply means that the stream crashed.
                Ok(()) => {
                    return response
                        .await
                        .unwrap_or_else(|_| Err(ErrorCode::Internal.into()));
                }
                Err(_) => {
                    self.registry.forget(&handle);
                    (reply, response) = oneshot::channel();
                }
            }
        }
    }

    async fn send_command(
        &self,
        task: TaskId,
        command: impl Fn() -> StreamCommand,
    ) -> Result<Arc<StreamHandle>, Refusal> {
        loop {
            let handle = self.open(task).await?;
            if handle.inbox.push_always(command()).is_ok() {
                return Ok(handle);
            }
            self.registry.forget(&handle);
        }
    }

    /// Returns the handle of a task's stream, and starts the stream's actor if it is not running.
    /// Concurrent callers share one start.
    async fn open(&self, task: TaskId) -> Result<Arc<StreamHandle>, Refusal> {
        let slot = {
            let mut live = self.registry.live.lock();
            match live.get(&task) {
                Some(slot) => slot.clone(),
                None if live.len() >= self.registry.context.limits.streams_live_max => {
                    return Err(limit!(self.registry.context.limits, streams_live_max)
                        .refusal(ErrorCode::Overloaded));
                }
                None => live.entry(task).or_default().clone(),
            }
        };

        if let Some(handle) = slot.get() {
            return Ok(handle.clone());
        }

        let owner_changes = self.registry.agent_owner_changes.load(Ordering::Acquire);
        let opened = slot.get_or_try_init(|| self.start(task)).await.cloned();
        if let Ok(handle) = &opened
            && self.registry.agent_owner_changes.load(Ordering::Acquire) != owner_changes
        {
            // A user may have become the owner of the client agent while the stream was opening.
            let owner = self
                .registry
                .context
                .store
                .task_without_input(task)
                .await?
                .client_owner;
            handle.parties.write().client_owner = owner;
        }

        if opened.is_err() {
            let mut live = self.registry.live.lock();
            if live
                .get(&task)
                .is_some_and(|existing| Arc::ptr_eq(existing, &slot) && existing.get().is_none())
            {
                live.remove(&task);
            }
        }

        opened
    }

    /// Loads a stream and starts its actor.
    ///
    /// If this node has just created the task, the stream is known to be empty, and the store is
    /// not read. Any other stream is loaded from the store. A node that runs alone takes ownership
    /// of the stream in the same step. In a cluster, the actor finds out later which node owns the
    /// stream.
    async fn start(&self, task: TaskId) -> Result<Arc<StreamHandle>, Refusal> {
        let registry = &self.registry;
        let is_alone = registry.context.cluster.is_alone();
        let era = registry.context.history.era();
        let mut unopened = registry.unopened.take(task);
        let producer_node = if unopened.is_some() && !is_alone {
            registry.name_as_creator(task)
        } else {
            None
        };
        if !is_alone && producer_node.is_none() {
            // Do not use the cached task. Other nodes may not regard this node as the stream's
            // owner, so the stream must be read from the store.
            unopened = None;
        }

        if let Some(UnopenedTask::Current(task)) = unopened {
            let epoch = if is_alone { 0 } else { CREATED_EPOCH };
            let head = StreamHead {
                epoch,
                task: *task,
                last_seq: 0,
                newest_chunks: Vec::new(),
                first_seq: 1,
                producer_node,
            };
            return registry.start(head, true, era).await;
        }

        let (chunks_max, bytes_max) = registry.load_limits();
        let store = &registry.context.store;
        let saved_witness = registry.saved_witness(task);
        let head = if is_alone {
            store.claim_stream(task, chunks_max, bytes_max).await?
        } else {
            store.stream_head(task, chunks_max, bytes_max).await?
        };
        if let Some(witness) = saved_witness {
            Box::pin(registry.report_if_lost(&head, &witness)).await?;
            // From here on, the loaded stream is the witness.
            registry.forget_witness(task);
        }

        // An ended stream is immutable, so every node serves it from the store.
        let has_ended = head.task.status.is_final();
        // If no node has taken ownership since this node created the stream, this node is still the
        // owner.
        let is_unclaimed = unopened.is_some() && head.epoch == CREATED_EPOCH;
        let is_owner = is_alone || has_ended || is_unclaimed;
        registry.start(head, is_owner, era).await
    }
}

/// A socket's subscription to a stream. Dropping it unsubscribes.
pub struct StreamSubscription {
    handle: Arc<StreamHandle>,
    subscriber_id: u64,
}

impl Drop for StreamSubscription {
    fn drop(&mut self) {
        let _ = self
            .handle
            .inbox
            .push_always(StreamCommand::Detach(self.subscriber_id));
    }
}
