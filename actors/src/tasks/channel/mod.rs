//! Task channels (`task:<id>`): data between two agents, stored before it is acknowledged and
//! delivered to the other side on any node.
//!
//! The transaction that adds a chunk validates it ([`muster_protocol::tasks::channel`]) and numbers
//! it in order of arrival. Nodes publish changes on an internal topic. Each join follows the
//! numbers, and reads the store for chunks that it missed, that predate it, or that did not fit its
//! connection. So a channel needs no owner, and a lost publication only causes a delay.

mod feed;
mod writer;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::piece::HighSurrogate;
use muster_protocol::tasks::channel::batch::{PutChunk, TaskFacts};
use muster_protocol::tasks::channel::payloads::JoinRequest;
use muster_protocol::tasks::channel::task_view::{task_payload, view};
use muster_protocol::tasks::channel::{ChannelChunk, Checksum, Closing, Direction, Side, Verifier};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::record::progress::{Checkpoint, Progress};
use muster_protocol::tasks::record::{Task, TaskStatus, TaskView};
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::topic::{event, part, task_channel_topic};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use self::feed::Feed;
use self::writer::Write;
use crate::context::Context;
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Outlet, OutletId};
use crate::ports::store::storage::{QuotaOwner, ROW_BYTES};
use crate::ports::store::{ChunkRange, CloseStream, StoreError};
use crate::pubsub::{PubSub, Subscription};
use crate::runtime::group_commit::{Queue, Weight};
use crate::runtime::reply::Reply;
use crate::runtime::span;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Audience {
    /// Only joins of this side.
    Only(Side),
    Both,
}

/// The payload of a channel event published between nodes.
#[derive(Debug, Serialize, Deserialize)]
struct ChannelEvent {
    to: Audience,
    /// The stream, and its chunk count as of this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    of: Option<(Direction, u64)>,
    payload: Json,
}

/// Internal event, never sent to clients: the task has a new provider.
const REASSIGNED: &str = "reassigned";

fn tell(pubsub: &PubSub, task: TaskId, event: &'static str, told: &ChannelEvent) {
    pubsub.publish(&task_channel_topic(task), event, Json::of(told));
}

/// Notifies both sides that the task has completed, failed or been cancelled.
pub(crate) fn ended(pubsub: &PubSub, task: &Task) {
    let Some(event) = end_event(task.status) else {
        return;
    };

    let publish = |to, side| {
        let told = || {
            Json::of(&ChannelEvent {
                to,
                of: None,
                payload: task_payload(task, side),
            })
        };
        pubsub.publish_with(&task_channel_topic(task.id), event, told);
    };

    if task.max_price.is_none() {
        return publish(Audience::Both, Side::Provider);
    }

    for side in [Side::Client, Side::Provider] {
        publish(Audience::Only(side), side);
    }
}

/// Announces a new provider, which closes the previous provider's joins.
pub(crate) fn reassigned(pubsub: &PubSub, task: &Task) {
    let told = ChannelEvent {
        to: Audience::Both,
        of: None,
        payload: Json::of(&task.provider),
    };
    tell(pubsub, task.id, REASSIGNED, &told);
}

pub(crate) fn tell_client(pubsub: &PubSub, task: TaskId, event: &'static str, payload: Json) {
    tell(
        pubsub,
        task,
        event,
        &ChannelEvent {
            to: Audience::Only(Side::Client),
            of: None,
            payload,
        },
    );
}

/// The payload of `output_restart`.
pub(crate) fn restart(attempt: u32) -> Json {
    Json::of(&serde_json::json!({ "attempt": attempt }))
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
pub struct TaskChannels(Arc<Shared>);

struct Shared {
    context: Arc<Context>,
    writers: Vec<Queue<Write>>,
    /// Budget for chunks waiting to be stored; one permit is one KiB.
    room: Arc<Semaphore>,
    /// One feed per join.
    feeds: Mutex<HashMap<OutletId, Weak<Feed>>>,
    /// Stream deliveries currently being recorded in the store.
    heard: Mutex<HashSet<(TaskId, AgentId, Direction)>>,
}

impl Shared {
    /// Records that an agent has received part of a stream. Later joins replay it only on request.
    fn note_heard(self: Arc<Self>, task: TaskId, agent: AgentId, direction: Direction) {
        if !self.heard.lock().insert((task, agent, direction)) {
            return;
        }
        span::spawn(async move {
            if let Err(error) = self.context.store.note_heard(task, direction, agent).await {
                tracing::warn!(%error, "cannot record that an agent received a stream; the stream will be resent when the agent rejoins");
            }
            self.heard.lock().remove(&(task, agent, direction));
        });
    }
}

/// Writers per node. All chunks of a task use the same one, which preserves their order.
const WRITERS: usize = 4;
/// Attempts to verify and close a stream while chunks keep arriving.
const CLOSE_ATTEMPTS_MAX: usize = 4;

/// One join of a task channel: its identity and subscriptions.
pub struct Joined {
    pub task: TaskId,
    /// The agent that joined.
    pub agent: AgentId,
    /// `Some` for a queued task, with the attempt that held it at join time, if any.
    pub claim: Option<Option<u32>>,
    quota_owner: QuotaOwner,
    facts: TaskFacts,
    _feed: Arc<Feed>,
    _registered: Registered,
    /// Shows all nodes that the provider has joined.
    _provider: Option<Box<Subscription>>,
}

/// Unregisters a feed when dropped.
struct Registered {
    shared: Arc<Shared>,
    outlet: OutletId,
    _subscription: Subscription,
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.shared.feeds.lock().remove(&self.outlet);
    }
}

impl Joined {
    /// Checks that the agent is the given side of the task.
    ///
    /// # Errors
    /// `unauthorized`
    pub fn require(&self, side: Side) -> Result<(), Refusal> {
        if self.facts.is(self.agent, side) {
            return Ok(());
        }
        let role = side.as_str();
        let message = format!("only the task's {role} can send this event");
        let refusal = Refusal::saying(ErrorCode::Unauthorized, message);
        Err(refusal.with("role", role))
    }
}

impl TaskChannels {
    #[must_use]
    pub fn new(context: &Arc<Context>) -> Self {
        let room_kib =
            kib(context.limits.task_channel_queue_bytes_max).clamp(1, Semaphore::MAX_PERMITS);
        let writers = (0..WRITERS).map(|_| writer::start(context)).collect();
        let room = Arc::new(Semaphore::new(room_kib));
        let feeds = Mutex::default();
        let heard = Mutex::default();
        Self(Arc::new(Shared {
            writers,
            context: context.clone(),
            room,
            feeds,
            heard,
        }))
    }

    /// Called when publications from other nodes may have been lost: all joins resync from the
    /// store.
    pub fn missed(&self) {
        let feeds: Vec<_> = self
            .0
            .feeds
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        for feed in feeds {
            feed.missed();
        }
    }

    /// Replies to the join, replays what was requested, then delivers live.
    ///
    /// # Errors
    /// The agent is no longer a party, or the store cannot be read; no reply was sent.
    /// `task_not_active`: damage stops the task, which the caller must end.
    pub async fn join(
        &self,
        agent: AgentId,
        life: &Arc<PeerLiveness>,
        outlet: &Arc<Outlet>,
        task: TaskId,
        request: JoinRequest,
        reference: &Ref,
    ) -> Result<Joined, Refusal> {
        let shared = &self.0;
        let feed = Feed::new(shared, task, agent, outlet.clone(), life.clone());

        // Subscribe before reading, so nothing is missed. Duplicates are dropped by chunk number.
        let topic = task_channel_topic(task);
        let subscription = shared
            .context
            .pubsub
            .listen(&topic, outlet.id(), feed.clone())
            .await;

        shared
            .feeds
            .lock()
            .insert(outlet.id(), Arc::downgrade(&feed));
        let registered = Registered {
            shared: shared.clone(),
            outlet: outlet.id(),
            _subscription: subscription,
        };

        // Checked before reading the store: a delivery that is no longer pending is already stored.
        let being_noted = Direction::ALL.map(|of| shared.heard.lock().contains(&(task, agent, of)));
        let mut state = shared.context.store.task_channel(task).await?;
        for (heard_by, _) in state
            .heard_by
            .iter_mut()
            .zip(being_noted)
            .filter(|(_, is_noted)| *is_noted)
        {
            *heard_by = Some(agent);
        }

        let facts = facts_of(&state.task);
        let is_begun = facts.status != TaskStatus::Pending;
        let claim = state
            .task
            .queue
            .as_ref()
            .map(|record| is_begun.then_some(record.attempt));

        let mut joined = Joined {
            quota_owner: state.task.client_owner,
            task,
            agent,
            claim,
            facts,
            _feed: feed.clone(),
            _registered: registered,
            _provider: None,
        };

        if joined.require(Side::Client).is_err() && joined.require(Side::Provider).is_err() {
            return Err(ErrorCode::Unauthorized.into());
        }

        #[derive(Serialize)]
        struct Reply<'a> {
            task: TaskView<'a>,
            last_input_seq: Option<u64>,
            last_output_seq: Option<u64>,
            input_complete: bool,
            output_complete: bool,
            checkpoint: Option<&'a Checkpoint>,
            progress: Option<&'a Progress>,
        }

        let side = if joined.require(Side::Client).is_ok() {
            Side::Client
        } else {
            Side::Provider
        };
        if side == Side::Provider && damage::stops(&state.task, state.checkpoint.as_ref()) {
            return Err(ErrorCode::TaskNotActive.into());
        }

        let reply = Json::of(&Reply {
            task: view(&state.task, side),
            last_input_seq: state.input.last_seq,
            last_output_seq: state.output.last_seq,
            input_complete: state.input.closing.is_some(),
            output_complete: state.output.closing.is_some(),
            checkpoint: state.checkpoint.as_ref(),
            progress: state.task.progress.as_ref(),
        });
        outlet.open(reference, &reply);
        feed.begin(&state, request);
        if side == Side::Client {
            self.tell_stall(&state.task, outlet).await;
        }

        if joined.require(Side::Provider).is_ok() && !state.task.status.is_final() {
            let topic = provider_topic(task);
            joined._provider = Some(Box::new(
                shared
                    .context
                    .pubsub
                    .listen(&topic, outlet.id(), feed)
                    .await,
            ));
        }

        Ok(joined)
    }

    /// Notifies a new join if the task is stalled.
    async fn tell_stall(&self, task: &Task, outlet: &Outlet) {
        let shared = &self.0;
        let age_ms = shared.context.environment.now().ms_since(task.updated_at);
        let is_old = u64::try_from(age_ms)
            .is_ok_and(|age_ms| age_ms >= shared.context.limits.provider_absent_ms);
        if task.status.is_final() || !is_old {
            return;
        }

        match shared.context.store.stalled_since(task.id).await {
            Ok(Some(since)) => {
                outlet.push(
                    Class::Stream,
                    event::TASK_STALLED,
                    &stall_payload(task, since),
                );
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot read whether a task is stalled"),
        }
    }

    /// Whether a task's provider has joined its channel, at any node.
    #[must_use]
    pub fn has_provider(&self, task: TaskId) -> bool {
        self.0.context.pubsub.has_subscribers(&provider_topic(task))
    }

    /// Queues a chunk, which is acknowledged once stored. Waits while the queue is full.
    ///
    /// # Errors
    /// The node is draining.
    pub async fn put(
        &self,
        joined: &Joined,
        direction: Direction,
        chunk: ChannelChunk,
        outlet: &Arc<Outlet>,
        reference: &Ref,
    ) -> Result<(), Refusal> {
        let shared = &self.0;
        let room_kib = kib(chunk.bytes.len()).clamp(
            1,
            kib(shared.context.limits.task_channel_queue_bytes_max).max(1),
        );
        let wanted = u32::try_from(room_kib).unwrap_or(u32::MAX);
        let room = shared
            .room
            .clone()
            .acquire_many_owned(wanted)
            .await
            .map_err(|_| ErrorCode::Draining)?;

        let task = joined.task;
        let by = joined.agent;
        let now = shared.context.environment.now();
        shared
            .context
            .quotas
            .add(joined.quota_owner, ROW_BYTES + chunk.bytes.len());

        let digest = Checksum::of(&chunk.bytes);
        let reply = Reply::to_push(outlet.clone(), reference.clone(), Json::clone).holding(room);
        let put = Box::new(PutChunk {
            task,
            direction,
            by,
            chunk,
            digest,
            now,
        });

        self.writer(task)
            .submit(Weight::row(put.chunk.bytes.len()), Write::Put(put, reply))
            .await;
        Ok(())
    }

    /// The unpaired high surrogate, if any, that ends the stored chunk before `seq`.
    pub async fn half_before(
        &self,
        joined: &Joined,
        direction: Direction,
        seq: u64,
    ) -> Result<Option<HighSurrogate>, Refusal> {
        let Some(before) = seq.checked_sub(1) else {
            return Ok(None);
        };

        self.settle(joined.task).await;
        let range = ChunkRange::BySeq {
            after: before.checked_sub(1),
            nth_max: u64::MAX,
        };
        let read = self
            .0
            .context
            .store
            .read_channel_chunks(joined.task, direction, range, 1)
            .await;

        let found = read?.into_iter().map(|stored| stored.chunk);
        Ok(found
            .into_iter()
            .find(|chunk| chunk.seq == before)
            .and_then(|chunk| chunk.half()))
    }

    /// Waits until all earlier chunks are stored or rejected, so that later events cannot overtake
    /// them.
    pub async fn settle(&self, task: TaskId) {
        let (reply, settled) = Reply::channel();
        self.writer(task)
            .submit(Weight::row(0), Write::Barrier(reply))
            .await;
        // A crash drops the pending chunks, which also settles them.
        let _settled = settled.await;
    }

    fn writer(&self, task: TaskId) -> &Queue<Write> {
        // The last byte of an id is random.
        &self.0.writers[usize::from(task.as_bytes()[15]) % WRITERS]
    }

    /// Closes a stream if its bytes match `closing`. Returns `true` if it was already closed with
    /// the same values. Only one page of chunks is in memory at a time.
    ///
    /// # Errors
    /// `missing_chunks`, `checksum_mismatch`, `stream_complete`, `task_not_active`, or a store
    /// error.
    pub async fn complete_stream(
        &self,
        joined: &Joined,
        direction: Direction,
        closing: Closing,
    ) -> Result<bool, Refusal> {
        let shared = &self.0;
        let task = joined.task;
        self.settle(task).await;
        for _ in 0..CLOSE_ATTEMPTS_MAX {
            let state = shared.context.store.task_channel(task).await?;
            let checked = *state.stream(direction);
            if checked.is_closed_with(&closing)? {
                return Ok(true);
            }

            facts_of(&state.task).admit(joined.agent, direction.sender())?;
            let mut verifier = Verifier::new(&checked);
            let mut after = None;
            loop {
                let range = ChunkRange::BySeq {
                    after,
                    nth_max: checked.chunks,
                };
                let bytes_max = shared.context.limits.stream_read_bytes_max;
                let read = shared
                    .context
                    .store
                    .read_channel_chunks(task, direction, range, bytes_max);
                let chunks = read.await?;
                let Some(last) = chunks.last() else { break };
                after = Some(last.chunk.seq);
                chunks
                    .iter()
                    .for_each(|stored| verifier.feed(&stored.chunk));
            }

            verifier.finish(&closing)?;
            let close = CloseStream {
                task,
                direction,
                by: joined.agent,
                checked,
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
                    let of = Some((direction, checked.chunks));
                    let to = Audience::Only(direction.sender().other());
                    let told = ChannelEvent {
                        to,
                        of,
                        payload: Json::of(&closing),
                    };
                    tell(
                        &shared.context.pubsub,
                        task,
                        direction.complete_event(),
                        &told,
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
    /// `unauthorized`, `task_not_active`, or a store error.
    pub async fn progress(&self, joined: &Joined, progress: Progress) -> Result<(), Refusal> {
        let payload = Json::of(&progress);
        let shared = &self.0;
        let task = joined.task;
        let now = shared.context.environment.now();
        shared
            .context
            .store
            .set_progress(task, joined.agent, progress, now)
            .await??;
        self.relay(task, Side::Client, event::PROGRESS, payload);
        Ok(())
    }

    /// Stores a checkpoint and returns whether it is new.
    ///
    /// # Errors
    /// `stale_checkpoint`, `seq_conflict`, `unauthorized`, `task_not_active`, or a store error.
    pub async fn checkpoint(
        &self,
        joined: &Joined,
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
    pub fn relay(&self, task: TaskId, to: Side, event: &'static str, payload: Json) {
        tell(
            &self.0.context.pubsub,
            task,
            event,
            &ChannelEvent {
                to: Audience::Only(to),
                of: None,
                payload,
            },
        );
    }
}

/// A subtopic that the provider subscribes to only to show that it has joined; nothing is published
/// on it.
fn provider_topic(task: TaskId) -> String {
    part(&task_channel_topic(task), "provider")
}

fn facts_of(task: &Task) -> TaskFacts {
    TaskFacts {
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
    Json::of(&StallPayload {
        since,
        task: task.client_view(),
    })
}
