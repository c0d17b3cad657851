//! The task streams that are loaded on this node, and what they share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use foldhash::fast::RandomState;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::ClusterMembers;
use muster_protocol::cluster::owner::owner_with_producer;
use muster_protocol::cluster::stream::StreamPeerMessage;
use muster_protocol::streams::log::LogMemoryLimits;
use muster_store::types::StreamHead;
use parking_lot::{Mutex, RwLock};
use ractor::Actor;
use smol_str::{SmolStr, ToSmolStr};
use tokio::sync::watch;

use super::actor::{StreamActor, StreamArguments};
use super::command::StreamCommand;
use super::losses::{CheckedHead, StreamLosses};
use super::queued::WorkClaims;
use super::unopened::UnopenedStreams;
use super::{INBOX_COMMANDS_MAX, StreamHandle, StreamSlot, StreamTail};
use crate::context::Context;
use crate::context::settings::{StreamOwner, StreamSettings};
use crate::reports::analytics::Analytics;
use crate::runtime::inbox::Inbox;
use crate::runtime::rate_limits::RateLimitBuckets;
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
    pub losses: StreamLosses,
    /// Peer messages buffered while their stream opens.
    pub buffered_peer_messages: Mutex<HashMap<TaskId, Vec<ReceivedMessage>>>,
    /// Limits how many streams check their state against the store at once, because all streams may
    /// start such a check at the same moment.
    pub check_permits: tokio::sync::Semaphore,
    pub number_counter: AtomicU64,
    pub settings: StreamSettings,
    pub analytics: Arc<Analytics>,
}

/// A message from another node, with the number of the subscription or takeover that it belongs to.
pub(super) struct ReceivedMessage {
    pub node: NodeKey,
    pub number: u64,
    pub message: StreamPeerMessage,
}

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
            && !members.isolated
            && owner_with_producer(task, Some(&name), &members.nodes) == Some(me);
        is_owner.then_some(name)
    }

    /// A number unique within this process.
    pub fn next_number(&self) -> u64 {
        self.number_counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends a command to every loaded stream.
    pub fn send_to_all(&self, command: impl Fn() -> StreamCommand) {
        for handle in self.live.lock().values().filter_map(|slot| slot.get()) {
            let _stream_gone = handle.inbox.push_always(command());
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

    /// Returns how much of a stream may stay in memory, which is nothing if memory is short.
    pub fn memory_limits(&self) -> LogMemoryLimits {
        if self.memory_is_short() {
            return LogMemoryLimits {
                chunks_max: 0,
                bytes_max: 0,
            };
        }

        LogMemoryLimits {
            chunks_max: self.context.limits.stream_buffer_chunks_max,
            bytes_max: self.context.limits.stream_buffer_bytes_max,
        }
    }

    fn memory_is_short(&self) -> bool {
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

    /// Starts a stream's actor from the stream's stored state. If `is_owner` is false, the actor
    /// first has to find the owner. `era` is the database's era before `head` was read. The *era*
    /// is a number that changes with each failover.
    pub async fn start(
        self: &Arc<Self>,
        head: StreamHead,
        is_owner: bool,
        era: u64,
    ) -> Result<Arc<StreamHandle>, Refusal> {
        let tail = StreamTail {
            seq: head.last_seq,
            ended: head.task.status.is_final(),
            ..StreamTail::default()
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
        let arguments = StreamArguments {
            handle: handle.clone(),
            registry: self.clone(),
            head: CheckedHead::new(head, false),
            is_owner,
            era,
        };
        Actor::spawn_linked(None, StreamActor, arguments, supervisor)
            .await
            .map_err(|_| Refusal::new(ErrorCode::Internal))?;
        Ok(handle)
    }
}
