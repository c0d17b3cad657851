//! Task channels (the topic `task:<id>`) carry data between a task's client and its provider. Each
//! channel has an input stream and an output stream. A chunk is stored before it is acknowledged,
//! and is delivered to the other side on any node.
//!
//! The transaction that stores a chunk validates it ([`muster_protocol::tasks::channel`]) and
//! numbers it in order of arrival. The node then publishes the chunk on an internal topic.
//!
//! Each subscriber has a *feed*, which tracks which chunks have been sent to that subscriber. The
//! feed reads a chunk from the store if the publication was lost, if the chunk predates the
//! subscription, or if the connection was full. A channel therefore needs no owner node, and a lost
//! publication only causes a delay.
//!
//! A stream's `trailer` holds its final size and checksum, and is set once the sender has completed
//! the stream. A chunk's `seq` is the number that its sender chose, which can differ from its order
//! of arrival.

mod feed;
mod writer;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use muster_platform::group_commit::{WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::piece::HighSurrogate;
use muster_protocol::tasks::channel::batch::{ChannelTaskInfo, PutChunk};
use muster_protocol::tasks::channel::payloads::ChannelJoinRequest;
use muster_protocol::tasks::channel::task_view::{task_payload, view};
use muster_protocol::tasks::channel::{
    ChannelChunk, ChannelDirection, Checksum, ChecksumVerifier, StreamTrailer, TaskSide,
};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::record::claim_kind::ClaimKind;
use muster_protocol::tasks::record::progress::{Checkpoint, TaskProgress};
use muster_protocol::tasks::record::{Task, TaskStatus, TaskView};
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::topic::{event, subtopic, task_channel_topic};
use muster_store::StoreError;
use muster_store::types::{ChunkRange, CloseStream, QuotaOwner, ROW_BYTES};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use self::feed::ChannelFeed;
use self::writer::ChannelWrite;
use crate::context::Context;
use crate::egress::liveness::PeerLiveness;
use crate::egress::{SubscriberHandle, SubscriberId, WriteClass};
use crate::pubsub::{PubSub, Subscription};
use crate::runtime::span;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChannelAudience {
    /// Only the subscribers on this side of the task.
    Only(TaskSide),
    Both,
}

/// The payload of a channel event published between nodes.
#[derive(Debug, Serialize, Deserialize)]
struct ChannelEvent {
    to: ChannelAudience,
    /// The direction of the stream that the event belongs to, and the stream's chunk count at the
    /// time of the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "of")]
    stream_position: Option<(ChannelDirection, u64)>,
    payload: Json,
}

/// An internal event that reports a new provider for the task. Clients never receive it.
const REASSIGNED: &str = "reassigned";

fn publish_event(pubsub: &PubSub, task: TaskId, event: &'static str, channel_event: &ChannelEvent) {
    pubsub.publish(
        &task_channel_topic(task),
        event,
        Json::from_value(channel_event),
    );
}

/// Notifies both sides that the task has completed, failed or been cancelled.
pub(crate) fn publish_ended(pubsub: &PubSub, task: &Task) {
    let Some(event) = end_event(task.status) else {
        return;
    };

    let publish = |to, side| {
        let encode_event = || {
            Json::from_value(&ChannelEvent {
                to,
                stream_position: None,
                payload: task_payload(task, side),
            })
        };
        pubsub.publish_with(&task_channel_topic(task.id), event, encode_event);
    };

    // Only the client may see `max_price`. If the task has a `max_price`, the client and the
    // provider therefore need separate payloads.
    if task.max_price.is_none() {
        return publish(ChannelAudience::Both, TaskSide::Provider);
    }

    for side in [TaskSide::Client, TaskSide::Provider] {
        publish(ChannelAudience::Only(side), side);
    }
}

/// Announces a new provider, which closes the previous provider's subscriptions.
pub(crate) fn publish_reassigned(pubsub: &PubSub, task: &Task) {
    let channel_event = ChannelEvent {
        to: ChannelAudience::Both,
        stream_position: None,
        payload: Json::from_value(&task.provider),
    };
    publish_event(pubsub, task.id, REASSIGNED, &channel_event);
}

pub(crate) fn publish_to_client(pubsub: &PubSub, task: TaskId, event: &'static str, payload: Json) {
    publish_event(
        pubsub,
        task,
        event,
        &ChannelEvent {
            to: ChannelAudience::Only(TaskSide::Client),
            stream_position: None,
            payload,
        },
    );
}

/// Returns the payload of the `output_restart` event.
pub(crate) fn restart_payload(attempt: u32) -> Json {
    Json::from_value(&serde_json::json!({ "attempt": attempt }))
}

fn end_event(status: TaskStatus) -> Option<&'static str> {
    match status {
        TaskStatus::Completed => Some(event::CHANNEL_TASK_COMPLETED),
        TaskStatus::Failed => Some(event::CHANNEL_TASK_FAILED),
        TaskStatus::Cancelled => Some(event::CHANNEL_TASK_CANCELLED),
        TaskStatus::Pending | TaskStatus::InProgress => None,
    }
}

/// The channels of tasks on this node.
#[derive(Clone)]
pub struct TaskChannels(Arc<TaskChannelsState>);

struct TaskChannelsState {
    context: Arc<Context>,
    writers: Vec<WriteQueue<ChannelWrite>>,
    /// Limits the total size of the chunks that are waiting to be stored. One permit is one KiB.
    queue_capacity: Arc<Semaphore>,
    /// The delivery state of each subscriber.
    feeds: Mutex<HashMap<SubscriberId, Weak<ChannelFeed>>>,
    /// The streams whose delivery to an agent is currently being recorded in the store.
    deliveries_being_recorded: Mutex<HashSet<(TaskId, AgentId, ChannelDirection)>>,
}

impl TaskChannelsState {
    /// Records in the store that an agent has received part of a stream. This affects the agent's
    /// later subscriptions. Before the delivery is recorded, a new subscription gets the stream's
    /// stored chunks automatically. Afterwards, a new subscription gets them only if it asks for a
    /// replay.
    fn record_delivery(self: Arc<Self>, task: TaskId, agent: AgentId, direction: ChannelDirection) {
        if !self
            .deliveries_being_recorded
            .lock()
            .insert((task, agent, direction))
        {
            return;
        }
        span::spawn(async move {
            if let Err(error) = self
                .context
                .store
                .record_stream_notification(task, direction, agent)
                .await
            {
                tracing::warn!(%error, "cannot record that an agent received a stream; the stream will be resent when the agent rejoins");
            }
            self.deliveries_being_recorded
                .lock()
                .remove(&(task, agent, direction));
        });
    }
}

/// The number of chunk writers on each node. All chunks of a task use the same writer, which
/// preserves their order.
const WRITER_COUNT: usize = 4;
/// The maximum number of attempts to verify and close a stream. An attempt fails if more chunks
/// arrive during the verification.
const CLOSE_ATTEMPTS_MAX: usize = 4;

/// An agent's subscription to a task channel. Dropping this value unsubscribes the agent.
pub struct JoinedTaskChannel {
    pub task: TaskId,
    /// The agent that joined.
    pub agent: AgentId,
    /// The attempt that was running when the agent joined. It is `None` if the task was pending,
    /// or if its provider works without asking for a claim.
    pub attempt: Option<u32>,
    quota_owner: QuotaOwner,
    facts: ChannelTaskInfo,
    _feed: Arc<ChannelFeed>,
    _registration: FeedRegistration,
    /// A subscription that lets every node see that the provider has joined.
    _provider: Option<Box<Subscription>>,
}

/// Unregisters a feed when dropped.
struct FeedRegistration {
    shared: Arc<TaskChannelsState>,
    subscriber_id: SubscriberId,
    _subscription: Subscription,
}

impl Drop for FeedRegistration {
    fn drop(&mut self) {
        self.shared.feeds.lock().remove(&self.subscriber_id);
    }
}

impl JoinedTaskChannel {
    /// Checks that the agent is on the given side of the task.
    ///
    /// # Errors
    /// Fails with `unauthorized` if the agent is not on that side.
    pub fn require_side(&self, side: TaskSide) -> Result<(), Refusal> {
        if self.facts.is_on_side(self.agent, side) {
            return Ok(());
        }
        let role = side.as_str();
        let message = format!("only the task's {role} can send this event");
        let refusal = Refusal::with_message(ErrorCode::Unauthorized, message);
        Err(refusal.with_detail("role", role))
    }
}

impl TaskChannels {
    #[must_use]
    pub fn new(context: &Arc<Context>) -> Self {
        let capacity_kib =
            kib(context.limits.task_channel_queue_bytes_max).clamp(1, Semaphore::MAX_PERMITS);
        let writers = (0..WRITER_COUNT).map(|_| writer::start(context)).collect();
        let queue_capacity = Arc::new(Semaphore::new(capacity_kib));
        let feeds = Mutex::default();
        let deliveries_being_recorded = Mutex::default();
        Self(Arc::new(TaskChannelsState {
            writers,
            context: context.clone(),
            queue_capacity,
            feeds,
            deliveries_being_recorded,
        }))
    }

    /// Makes every subscriber catch up from the store. Call this when publications from other nodes
    /// may have been lost.
    pub fn resync_all(&self) {
        let feeds: Vec<_> = self
            .0
            .feeds
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        for feed in feeds {
            feed.resync();
        }
    }

    /// Replies to a join request, replays the requested chunks, and then starts live delivery.
    ///
    /// # Errors
    /// Fails without replying if the agent is no longer the task's client or provider, or if the
    /// store cannot be read. Fails with `task_not_active` if the task's stored data is too corrupt
    /// for the task to run. The caller must then end the task.
    pub async fn join(
        &self,
        agent: AgentId,
        liveness: &Arc<PeerLiveness>,
        subscriber: &Arc<SubscriberHandle>,
        task: TaskId,
        request: ChannelJoinRequest,
        reference: &Ref,
    ) -> Result<JoinedTaskChannel, Refusal> {
        let shared = &self.0;
        let feed = ChannelFeed::new(shared, task, agent, subscriber.clone(), liveness.clone());

        // Subscribe before reading, so nothing is missed. Duplicates are dropped by chunk number.
        let topic = task_channel_topic(task);
        let subscription = shared
            .context
            .pubsub
            .listen(&topic, subscriber.id(), feed.clone())
            .await;

        shared
            .feeds
            .lock()
            .insert(subscriber.id(), Arc::downgrade(&feed));
        let registration = FeedRegistration {
            shared: shared.clone(),
            subscriber_id: subscriber.id(),
            _subscription: subscription,
        };

        // Find out whether this agent has already received anything from each stream. A delivery is
        // recorded in the store, but the write may still be in progress, so also check the
        // in-memory list of pending writes. The list must be checked first. Otherwise, the write
        // could finish between the two checks, and both would miss it.
        let is_being_recorded = ChannelDirection::ALL.map(|direction| {
            shared
                .deliveries_being_recorded
                .lock()
                .contains(&(task, agent, direction))
        });
        let mut state = shared.context.store.task_channel(task).await?;
        for (delivered_to, is_being_recorded) in
            state.notified_agents.iter_mut().zip(is_being_recorded)
        {
            if is_being_recorded {
                *delivered_to = Some(agent);
            }
        }

        let facts = task_facts(&state.task);
        let has_claim_to_renew =
            facts.status != TaskStatus::Pending && state.task.claim_kind() == ClaimKind::Renewable;
        let attempt = has_claim_to_renew.then_some(state.task.queue.attempt);

        let mut joined = JoinedTaskChannel {
            quota_owner: state.task.client_owner,
            task,
            agent,
            attempt,
            facts,
            _feed: feed.clone(),
            _registration: registration,
            _provider: None,
        };

        if joined.require_side(TaskSide::Client).is_err()
            && joined.require_side(TaskSide::Provider).is_err()
        {
            return Err(ErrorCode::Unauthorized.into());
        }

        #[derive(Serialize)]
        struct JoinReply<'a> {
            task: TaskView<'a>,
            last_input_seq: Option<u64>,
            last_output_seq: Option<u64>,
            input_complete: bool,
            output_complete: bool,
            checkpoint: Option<&'a Checkpoint>,
            progress: Option<&'a TaskProgress>,
        }

        let side = if joined.require_side(TaskSide::Client).is_ok() {
            TaskSide::Client
        } else {
            TaskSide::Provider
        };
        if side == TaskSide::Provider
            && damage::must_end_task(&state.task, state.checkpoint.as_ref())
        {
            return Err(ErrorCode::TaskNotActive.into());
        }

        let reply = Json::from_value(&JoinReply {
            task: view(&state.task, side),
            last_input_seq: state.input.last_seq,
            last_output_seq: state.output.last_seq,
            input_complete: state.input.trailer.is_some(),
            output_complete: state.output.trailer.is_some(),
            checkpoint: state.checkpoint.as_ref(),
            progress: state.task.progress.as_ref(),
        });
        subscriber.open(reference, &reply);
        feed.begin(&state, request);
        if side == TaskSide::Client {
            self.notify_if_stalled(&state.task, subscriber).await;
        }

        if joined.require_side(TaskSide::Provider).is_ok() && !state.task.status.is_final() {
            let topic = provider_topic(task);
            joined._provider = Some(Box::new(
                shared
                    .context
                    .pubsub
                    .listen(&topic, subscriber.id(), feed)
                    .await,
            ));
        }

        Ok(joined)
    }

    /// Notifies a new subscriber if the task is stalled, which means that its provider has been
    /// absent for too long.
    async fn notify_if_stalled(&self, task: &Task, subscriber: &SubscriberHandle) {
        let shared = &self.0;
        let age_ms = shared.context.environment.now().ms_since(task.updated_at);
        let may_be_stalled = u64::try_from(age_ms)
            .is_ok_and(|age_ms| age_ms >= shared.context.limits.provider_absent_ms);
        if task.status.is_final() || !may_be_stalled {
            return;
        }

        match shared.context.store.stalled_since(task.id).await {
            Ok(Some(since)) => {
                subscriber.push(
                    WriteClass::Stream,
                    event::TASK_STALLED,
                    &stall_payload(task, since),
                );
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot read whether a task is stalled"),
        }
    }

    /// Returns whether a task's provider has joined the task's channel on any node.
    #[must_use]
    pub fn has_provider(&self, task: TaskId) -> bool {
        self.0.context.pubsub.has_subscribers(&provider_topic(task))
    }

    /// Queues a chunk, which is acknowledged once it is stored. Waits while the queue is full.
    ///
    /// # Errors
    /// Fails if the node is draining.
    pub async fn put_chunk(
        &self,
        joined: &JoinedTaskChannel,
        direction: ChannelDirection,
        chunk: ChannelChunk,
        subscriber: &Arc<SubscriberHandle>,
        reference: &Ref,
    ) -> Result<(), Refusal> {
        let shared = &self.0;
        // Cap the number of permits at the queue's capacity. Otherwise, a chunk that is larger than
        // the whole queue would wait forever.
        let queue_kib = kib(shared.context.limits.task_channel_queue_bytes_max).max(1);
        let chunk_kib = kib(chunk.bytes.len()).clamp(1, queue_kib);
        let permit_count = u32::try_from(chunk_kib).unwrap_or(u32::MAX);
        let permit = shared
            .queue_capacity
            .clone()
            .acquire_many_owned(permit_count)
            .await
            .map_err(|_| ErrorCode::Draining)?;

        let task = joined.task;
        let sender = joined.agent;
        shared
            .context
            .quotas
            .add(joined.quota_owner, ROW_BYTES + chunk.bytes.len());

        let digest = Checksum::hash_of(&chunk.bytes);
        let reply = subscriber
            .reply_later(reference, Json::clone)
            .with_permit(permit);
        let put = Box::new(PutChunk {
            task,
            direction,
            sender,
            chunk,
            digest,
        });

        self.writer(task)
            .submit(
                WriteWeight::row(put.chunk.bytes.len()),
                ChannelWrite::Put(put, reply),
            )
            .await;
        Ok(())
    }

    /// A sender may split a character across two chunks, so that the first chunk ends with a UTF-16
    /// high surrogate. Returns that surrogate if the previous chunk (`seq - 1`) ends with one.
    pub async fn high_surrogate_before(
        &self,
        joined: &JoinedTaskChannel,
        direction: ChannelDirection,
        seq: u64,
    ) -> Result<Option<HighSurrogate>, Refusal> {
        let Some(previous_seq) = seq.checked_sub(1) else {
            return Ok(None);
        };

        self.wait_for_pending_chunks(joined.task).await;
        let range = ChunkRange::BySeq {
            after: previous_seq.checked_sub(1),
            arrival_number_max: u64::MAX,
        };
        let stored_chunks = self
            .0
            .context
            .store
            .read_channel_chunks(joined.task, direction, range, 1)
            .await;

        let mut chunks = stored_chunks?.into_iter().map(|stored| stored.chunk);
        Ok(chunks
            .find(|chunk| chunk.seq == previous_seq)
            .and_then(|chunk| chunk.trailing_surrogate()))
    }

    /// Waits until all earlier chunks are stored or rejected, so that later events cannot overtake
    /// them.
    pub async fn wait_for_pending_chunks(&self, task: TaskId) {
        let (reply, barrier_reached) = Reply::channel();
        self.writer(task)
            .submit(WriteWeight::row(0), ChannelWrite::Barrier(reply))
            .await;

        // An error can be ignored. It means that the writer crashed and dropped the pending chunks,
        // so there is nothing left to wait for.
        let _ = barrier_reached.await;
    }

    fn writer(&self, task: TaskId) -> &WriteQueue<ChannelWrite> {
        // Choose the writer by the last byte of the id. That byte is random, so tasks are spread
        // evenly over the writers.
        &self.0.writers[usize::from(task.as_bytes()[15]) % WRITER_COUNT]
    }

    /// Closes a stream if its contents match the size and checksum in `closing`. Returns `true` if
    /// the stream was already closed with the same values. Only one page of chunks is in memory at
    /// a time.
    ///
    /// # Errors
    /// Fails with `missing_chunks`, `checksum_mismatch`, `stream_complete`, `task_not_active` or a
    /// store error.
    pub async fn complete_stream(
        &self,
        joined: &JoinedTaskChannel,
        direction: ChannelDirection,
        closing: StreamTrailer,
    ) -> Result<bool, Refusal> {
        let shared = &self.0;
        let task = joined.task;
        self.wait_for_pending_chunks(task).await;
        for _ in 0..CLOSE_ATTEMPTS_MAX {
            let state = shared.context.store.task_channel(task).await?;
            let stream_state = *state.stream(direction);
            if stream_state.is_closed_with(&closing)? {
                return Ok(true);
            }

            task_facts(&state.task).check_write(joined.agent, direction.sender())?;
            let mut verifier = ChecksumVerifier::new(&stream_state);
            let mut after = None;
            loop {
                let range = ChunkRange::BySeq {
                    after,
                    arrival_number_max: stream_state.chunks,
                };
                let bytes_max = shared.context.limits.stream_read_bytes_max;
                let read = shared
                    .context
                    .store
                    .read_channel_chunks(task, direction, range, bytes_max);
                let chunks = read.await?;
                let Some(last) = chunks.last() else { break };
                after = Some(last.chunk.seq);
                for stored in &chunks {
                    verifier.add_chunk(&stored.chunk);
                }
            }

            verifier.finish(&closing)?;
            let close = CloseStream {
                task,
                direction,
                by: joined.agent,
                validated_state: stream_state,
                closing,
            };
            match shared
                .context
                .store
                .close_channel_stream(close, shared.context.environment.now())
                .await
            {
                Ok(closed) => {
                    closed?;
                    let stream_position = Some((direction, stream_state.chunks));
                    let to = ChannelAudience::Only(direction.sender().other());
                    let channel_event = ChannelEvent {
                        to,
                        stream_position,
                        payload: Json::from_value(&closing),
                    };
                    publish_event(
                        &shared.context.pubsub,
                        task,
                        direction.complete_event(),
                        &channel_event,
                    );
                    return Ok(false);
                }
                // More chunks arrived during verification.
                Err(StoreError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Err(ErrorCode::Overloaded.into())
    }

    /// Stores the task's progress and notifies the client.
    ///
    /// # Errors
    /// Fails with `unauthorized`, `task_not_active` or a store error.
    pub async fn report_progress(
        &self,
        joined: &JoinedTaskChannel,
        progress: TaskProgress,
    ) -> Result<(), Refusal> {
        let payload = Json::from_value(&progress);
        let shared = &self.0;
        let task = joined.task;
        let now = shared.context.environment.now();
        shared
            .context
            .store
            .set_progress(task, joined.agent, progress, now)
            .await??;
        self.relay(task, TaskSide::Client, event::PROGRESS, payload);
        Ok(())
    }

    /// Stores a checkpoint, and returns whether it is new.
    ///
    /// # Errors
    /// Fails with `stale_checkpoint`, `seq_conflict`, `unauthorized`, `task_not_active` or a store
    /// error.
    pub async fn save_checkpoint(
        &self,
        joined: &JoinedTaskChannel,
        checkpoint: Checkpoint,
    ) -> Result<bool, Refusal> {
        let shared = &self.0;
        let now = shared.context.environment.now();
        shared
            .context
            .quotas
            .add(joined.quota_owner, checkpoint.state.as_bytes().len());

        shared
            .context
            .store
            .set_checkpoint(joined.task, joined.agent, checkpoint, now)
            .await?
    }

    /// Publishes an event to one side without storing it.
    pub fn relay(&self, task: TaskId, to: TaskSide, event: &'static str, payload: Json) {
        publish_event(
            &self.0.context.pubsub,
            task,
            event,
            &ChannelEvent {
                to: ChannelAudience::Only(to),
                stream_position: None,
                payload,
            },
        );
    }
}

/// Returns a subtopic that the provider subscribes to only to signal that it has joined. Nothing is
/// published on this subtopic.
fn provider_topic(task: TaskId) -> String {
    subtopic(&task_channel_topic(task), "provider")
}

fn task_facts(task: &Task) -> ChannelTaskInfo {
    ChannelTaskInfo {
        status: task.status,
        client: task.client,
        provider: task.provider,
    }
}

const fn kib(bytes: usize) -> usize {
    bytes.div_ceil(1024)
}

#[derive(Serialize)]
struct StallPayload<'a> {
    since: Timestamp,
    task: TaskView<'a>,
}

/// The payload of the stalled and resumed events.
pub(crate) fn stall_payload(task: &Task, since: Timestamp) -> Json {
    Json::from_value(&StallPayload {
        since,
        task: task.client_view(),
    })
}
