//! The task streams that are loaded on this node, and the store calls that their actors run in the
//! background.
//!
//! In a cluster, one node owns a stream and writes it. A node takes ownership by *claiming* the
//! stream in the store, which increments the stream's *epoch*. The store then rejects writes from
//! the former owner. Before it claims a stream, a node asks the other nodes to *release* it.
//!
//! A stream's *head* is its stored state and newest chunks. A node numbers its requests to
//! subscribe to the owner or to become the owner, and `follow` holds such a number. A task is
//! *stalled* if the agent that should run it has been offline for a long time.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use foldhash::fast::RandomState;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::ClusterMembers;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::cluster::owner::owner_with_producer;
use muster_protocol::cluster::stream::StreamPeerMessage;
use muster_protocol::tasks::record::Task;
use parking_lot::{Mutex, RwLock};
use ractor::Actor;
use smol_str::{SmolStr, ToSmolStr};
use tokio::sync::{oneshot, watch};

use super::ack::StreamPeer;
use super::actor::{Arguments, StreamActor};
use super::command::{StreamCommand, StreamReadResult};
use super::queued::WorkClaims;
use super::unopened::UnopenedStreams;
use super::{INBOX_COMMANDS_MAX, StreamHandle, StreamSlot, StreamTail};
use crate::context::Context;
use crate::context::settings::{StreamOwner, StreamSettings};
use crate::ports::store::{StoreError, StreamHead};
use crate::reports::analytics::Analytics;
use crate::runtime::inbox::Inbox;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::runtime::span;
use crate::runtime::supervisor::DynamicSupervisor;

/// The live streams and their shared dependencies.
pub(super) struct StreamRegistry {
    pub context: Arc<Context>,
    /// The streams that are loaded or loading. The map can use a fast hash function, because the
    /// server chooses the task ids and clients cannot provoke collisions.
    pub live: Mutex<HashMap<TaskId, Arc<StreamSlot>, RandomState>>,
    pub unopened: UnopenedStreams,
    pub supervisor: DynamicSupervisor,
    /// Set later, because the queues are built after the streams.
    pub queues: OnceLock<Weak<dyn WorkClaims>>,
    pub agent_buckets: RateLimitBuckets<AgentId>,
    /// The bytes of all chunks that this node's streams have in memory.
    pub memory_bytes: AtomicUsize,
    /// Counts how often a user has become the owner of an agent. If the count changes while a
    /// stream is opening, the agent that submitted the task may have a new owner, so its owner is
    /// read again.
    pub agent_owner_changes: AtomicU64,
    pub members: watch::Receiver<Arc<ClusterMembers>>,
    /// Pending release requests for streams that this node is about to claim.
    pub releases: Mutex<HashMap<u64, PendingRelease>>,
    /// Peer messages buffered while their stream opens.
    pub buffered_peer_messages: Mutex<HashMap<TaskId, Vec<ReceivedMessage>>>,
    /// Limits concurrent epoch reads.
    pub verifying: tokio::sync::Semaphore,
    pub number_counter: AtomicU64,
    pub settings: StreamSettings,
    pub analytics: Arc<Analytics>,
}

/// A message from another node, with its sender and the number of the subscription that it belongs
/// to.
pub(super) type ReceivedMessage = (NodeKey, u64, StreamPeerMessage);

/// A pending request that other nodes release a stream.
pub(super) struct PendingRelease {
    /// Nodes that have not replied.
    pub waiting_for: Vec<NodeKey>,
    pub done: oneshot::Sender<()>,
}

/// How long to wait for other nodes to release a stream before claiming it anyway.
const RELEASE_MS: u64 = 1_000;

impl StreamRegistry {
    pub fn queues(&self) -> Option<Arc<dyn WorkClaims>> {
        self.queues.get()?.upgrade()
    }

    /// Returns this node's name if this node can own the stream of a task that it is creating.
    /// Returns `None` if other nodes might choose a different owner for the stream.
    pub fn name_as_creator(&self, task: TaskId) -> Option<SmolStr> {
        let me = self.context.cluster.me();
        let name = me.to_smolstr();
        let members = self.members.borrow().clone();
        let is_owner = self.settings.owner == StreamOwner::Producer
            && self.context.upgrades.has_allowed(Feature::CreatedStreams)
            && !members.isolated
            && owner_with_producer(task, Some(&name), &members.nodes) == Some(me);
        is_owner.then_some(name)
    }

    /// A number unique within this process.
    pub fn next_number(&self) -> u64 {
        self.number_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// A handle for sending a stream's messages to `node`.
    pub fn peer(&self, node: NodeKey, task: TaskId, follow: u64) -> StreamPeer {
        StreamPeer {
            cluster: self.context.cluster.clone(),
            node,
            task,
            follow,
        }
    }

    /// Claims a stream in the background, and sends the result to its actor.
    pub fn claim(self: Arc<Self>, handle: Arc<StreamHandle>, follow: u64, is_released: bool) {
        span::spawn(async move {
            if !is_released {
                self.release_elsewhere(handle.task).await;
            }

            let (chunks_max, bytes_max) = self.load_limits();
            let result = self
                .context
                .store
                .claim_stream(handle.task, chunks_max, bytes_max)
                .await;

            let _ = handle.inbox.push_always(StreamCommand::Claimed {
                follow,
                result: result.map(Box::new),
            });
        });
    }

    /// Asks the other nodes to release a stream, so that its owner can commit its pending chunks
    /// before it loses ownership.
    async fn release_elsewhere(&self, task: TaskId) {
        let me = self.context.cluster.me();
        let members = self.members.borrow().clone();
        let others: Vec<NodeKey> = members
            .nodes
            .iter()
            .filter(|member| member.key != *me && !member.suspect)
            .map(|member| member.key.clone())
            .collect();
        if others.is_empty() {
            return;
        }

        let number = self.next_number();
        let (done, released) = oneshot::channel();
        self.releases.lock().insert(
            number,
            PendingRelease {
                waiting_for: others.clone(),
                done,
            },
        );

        for node in others {
            if !self
                .peer(node.clone(), task, number)
                .send(StreamPeerMessage::Release)
            {
                self.released(&node, number);
            }
        }

        if tokio::time::timeout(Duration::from_millis(RELEASE_MS), released)
            .await
            .is_err()
        {
            self.releases.lock().remove(&number);
        }
    }

    /// Records a node's reply to a release request.
    pub fn released(&self, node: &NodeKey, number: u64) {
        let mut releases = self.releases.lock();
        let Some(release) = releases.get_mut(&number) else {
            return;
        };
        release.waiting_for.retain(|waiting| waiting != node);
        if release.waiting_for.is_empty()
            && let Some(release) = releases.remove(&number)
        {
            let _ = release.done.send(());
        }
    }

    /// Stops waiting for `node` to reply to any request to release a stream.
    pub fn gone(&self, node: &NodeKey) {
        let numbers: Vec<u64> = self.releases.lock().keys().copied().collect();
        for number in numbers {
            self.released(node, number);
        }
    }

    /// Returns the maximum number of chunks and of bytes to load when a stream is opened.
    pub fn load_limits(&self) -> (usize, usize) {
        // Load the last chunk even if memory is short. It may end in the middle of a character,
        // which the next chunk has to complete.
        let chunks_max = if self.memory_is_short() {
            1
        } else {
            self.context.limits.stream_buffer_chunks_max
        };
        (chunks_max, self.context.limits.stream_buffer_bytes_max)
    }

    /// Reads the stored epoch, and sends it to the stream's actor.
    pub fn read_epoch(self: Arc<Self>, handle: Arc<StreamHandle>) {
        span::spawn(async move {
            let Ok(_permit) = self.verifying.acquire().await else {
                return;
            };

            match self.context.store.stream_head(handle.task, 0, 0).await {
                Ok(head) => {
                    let _ = handle
                        .inbox
                        .push_always(StreamCommand::Verified(head.epoch));
                    if head.task.queue.is_some() {
                        // Also reload the task. Another node may have changed it, and then failed
                        // before announcing the change.
                        let _ = handle.inbox.push_always(StreamCommand::TaskChanged);
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot look up which node owns a stream"),
            }
        });
    }

    /// Reads a task's record, and sends it to the stream's actor.
    pub fn read_task(self: Arc<Self>, handle: Arc<StreamHandle>) {
        span::spawn(async move {
            let mut read = self.context.store.task_without_input(handle.task).await;
            if read.is_err() {
                tokio::time::sleep(Duration::from_millis(READ_RETRY_DELAY_MS)).await;
                read = self.context.store.task_without_input(handle.task).await;
            }

            let command = match read {
                // Readers must get the task's outcome after the last chunk, which the owner may not
                // have sent yet. So read the last chunks from the store too.
                Ok(task) if task.status.is_final() => {
                    let (chunks_max, bytes_max) = self.load_limits();
                    match self
                        .context
                        .store
                        .stream_head(task.id, chunks_max, bytes_max)
                        .await
                    {
                        Ok(head) => StreamCommand::EndedTaskRead(Box::new(head)),
                        Err(error) => StreamCommand::TaskRead(Err(error)),
                    }
                }
                read => StreamCommand::TaskRead(read.map(Box::new)),
            };
            let _ = handle.inbox.push_always(command);
        });
    }

    /// Notifies the stream's actor if the store has its task marked as stalled.
    pub fn read_stall(self: Arc<Self>, handle: Arc<StreamHandle>) {
        span::spawn(async move {
            match self.context.store.stalled_since(handle.task).await {
                Ok(Some(since)) => {
                    let _ = handle
                        .inbox
                        .push_always(StreamCommand::Stalled(Some(since)));
                }
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "cannot check whether a task is stalled"),
            }
        });
    }

    /// Replies with the task's stored record.
    pub fn reply_with_task(
        self: Arc<Self>,
        task: TaskId,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    ) {
        span::spawn(async move {
            let _ = reply.send(self.context.store.task(task).await.map_err(Refusal::from));
        });
    }

    pub fn memory_is_short(&self) -> bool {
        self.memory_bytes.load(Ordering::Relaxed) > self.context.limits.stream_memory_bytes_max
    }

    pub fn count_bytes(&self, previous_bytes: usize, current_bytes: usize) {
        self.memory_bytes
            .fetch_add(current_bytes, Ordering::Relaxed);
        let sum = self
            .memory_bytes
            .fetch_sub(previous_bytes, Ordering::Relaxed)
            .saturating_sub(previous_bytes);
        self.context
            .metrics
            .stream_bytes
            .set(i64::try_from(sum).unwrap_or(i64::MAX));
    }

    /// Removes a stream from the registry, unless a newer actor for the same task has already
    /// replaced it.
    pub fn forget(&self, handle: &Arc<StreamHandle>) {
        let mut live = self.live.lock();
        if live.get(&handle.task).is_some_and(|slot| {
            slot.get()
                .is_some_and(|registered| Arc::ptr_eq(registered, handle))
        }) {
            live.remove(&handle.task);
        }
    }

    /// Notifies an ended stream if its task or the task's conversation has been erased.
    pub fn check_erasure(self: Arc<Self>, handle: Arc<StreamHandle>, had_conversation: bool) {
        span::spawn(async move {
            let Ok(_permit) = self.verifying.acquire().await else {
                return;
            };

            // The task may still be stored although its conversation was erased. Erasing a
            // conversation unlinks its tasks, so a task that has lost this link counts as erased.
            let is_erased = match self.context.store.task_without_input(handle.task).await {
                Ok(task) => {
                    had_conversation
                        && task
                            .queue
                            .is_some_and(|record| record.links.conversation.is_none())
                }
                Err(error) => error == StoreError::NotFound,
            };
            if is_erased {
                let _ = handle.inbox.push_always(StreamCommand::Erased);
            }
        });
    }

    /// Reads chunks for a reader from the store, and sends them to the stream's actor.
    pub fn fetch(
        self: Arc<Self>,
        handle: Arc<StreamHandle>,
        reader: u64,
        after: u64,
        upto: u64,
        reads_parts: bool,
    ) {
        span::spawn(async move {
            let read = async {
                let bytes_max = self.context.limits.stream_read_bytes_max;
                let chunks = self
                    .context
                    .store
                    .read_chunks(handle.task, after, upto, bytes_max)
                    .await?;
                let mut chunks = chunks
                    .into_iter()
                    .map(|chunk| (chunk.seq, chunk.body))
                    .collect();

                // When a new attempt restarts the stream, part of the earlier text may be kept. A
                // reader without `reads_parts` discards all of its text at a restart, so send it
                // the kept text again.
                if !reads_parts {
                    self.insert_surviving_text(handle.task, &mut chunks).await?;
                }
                Ok(chunks)
            };
            let _ = handle
                .inbox
                .push_always(StreamCommand::Fetched(reader, read.await));
        });
    }

    /// Fills `read_result` with chunks from the store, and replies with it.
    pub fn read_stored(
        self: Arc<Self>,
        task: TaskId,
        after: u64,
        upto: u64,
        bytes_max: usize,
        mut read_result: StreamReadResult,
        reply: oneshot::Sender<Result<StreamReadResult, Refusal>>,
    ) {
        span::spawn(async move {
            let result = self
                .context
                .store
                .read_chunks(task, after, upto, bytes_max)
                .await;
            let result = result.map_err(Refusal::from).map(|chunks| {
                read_result.chunks = chunks
                    .into_iter()
                    .map(|chunk| (chunk.seq, chunk.body))
                    .collect();
                let last = read_result.chunks.last().map(|(seq, _)| *seq);
                if last.is_some_and(|last| last < read_result.seq) {
                    read_result.outcome = None;
                }
                read_result
            });
            let _ = reply.send(result);
        });
    }

    /// Starts a stream's actor from the stream's stored state. If `is_owner` is false, the actor
    /// first has to find the owner.
    pub async fn start(
        self: &Arc<Self>,
        head: StreamHead,
        is_owner: bool,
    ) -> Result<Arc<StreamHandle>, Refusal> {
        let tail = StreamTail {
            seq: head.last_seq,
            ended: head.task.status.is_final(),
            stalled_since: None,
        };
        let handle = Arc::new(StreamHandle {
            task: head.task.id,
            parties: RwLock::new(head.task.parties()),
            inbox: Inbox::new(INBOX_COMMANDS_MAX),
            awaits_store: AtomicBool::new(false),
            rate_limit: Mutex::default(),
            tail: watch::Sender::new(tail),
            is_owned_here: AtomicBool::new(
                is_owner && head.epoch != 0 && !self.context.cluster.is_alone(),
            ),
            parked: Mutex::default(),
        });

        let supervisor = self.supervisor.supervisor().ok_or(ErrorCode::Draining)?;
        let arguments = Arguments {
            handle: handle.clone(),
            registry: self.clone(),
            head,
            is_owner,
        };
        Actor::spawn_linked(None, StreamActor, arguments, supervisor)
            .await
            .map_err(|_| Refusal::new(ErrorCode::Internal))?;
        Ok(handle)
    }
}

/// Delay before retrying a failed task read.
const READ_RETRY_DELAY_MS: u64 = 500;
