//! The actor of one task's output stream. It gives each chunk a sequence number (`seq`), sends the
//! chunk to the store and to the readers, and makes sure that the task ends only after its last
//! chunk.
//!
//! In a cluster, only one node does this: the stream's *owner*. On every other node that uses the
//! stream, the same actor runs as a *follower*. A follower keeps a copy of the stream for its local
//! readers, so each chunk is sent to each node only once. A follower never assigns a seq,
//! acknowledges a chunk or ends the task by itself.
//!
//! The roles can change without disconnecting readers. Once the task has ended, the stream needs no
//! owner, and any node serves it from the store.
//!
//! In a cluster, readers receive a chunk only after it is committed to the store. The reason is
//! that an owner may have been replaced without knowing it, while it was paused or cut off from the
//! network. If the old owner delivered uncommitted chunks, the new owner could give the same seqs
//! to different chunks. Readers would never notice the mismatch, because they resume after the last
//! seq that they received.
//!
//! Terms used here:
//!
//! * A task's *client* is the agent (account) that submitted the task, and its *provider* is the
//!   agent that runs the task.
//! * *Server parts* are the entries that the server itself adds to a task's output stream, such as
//!   the task's questions and their answers.
//! * A stream's *head* is its stored state and newest chunks. `follow` is the number of one
//!   subscription of a follower to the owner.

mod appending;
mod claims;
mod delivery;
mod ending;
mod following;
mod forwarding;
mod linger;
mod moving;
mod owning;
mod scheduling;
mod server_parts;
mod stalling;
mod storing;
mod taking_over;

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::stream::StreamPeerMessage;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::log::{LogMemoryLimits, StreamLog};
use muster_protocol::tasks::record::{Task, TaskOutcome};
use ractor::ActorRef;

use self::linger::ChunkLinger;
use super::ack::ChunkAck;
use super::command::StreamCommand;
use super::reader::StreamReader;
use super::{StreamHandle, StreamRegistry, StreamTail};
use crate::egress::SubscriberSet;
use crate::ports::store::{StepData, StoreError, StreamHead};
use crate::runtime::inbox::Wake;

pub(super) use self::scheduling::{ParkedStream, StreamActor};
pub use self::stalling::stall_event;

/// This node's role for the stream.
enum Role {
    /// Assigns seqs and writes to the store.
    Owner(owning::Owning),
    /// Another node is the owner, or the owner is not known yet.
    Follower(following::Following),
}

/// State of one stream.
pub(super) struct State {
    handle: Arc<StreamHandle>,
    registry: Arc<StreamRegistry>,
    role: Role,
    /// The number that the store increments whenever a node takes ownership. The store rejects
    /// writes with an older epoch.
    epoch: u64,
    /// Commands that are deferred until the stream's owner is known.
    held: Vec<StreamCommand>,
    /// Whether the commands in `held` should be tried again.
    run_held_again: bool,
    /// The node that has announced that it is taking over the stream, and the time of that
    /// announcement. For a short while, that node is treated as the owner.
    favoured: Option<(NodeKey, u64)>,
    /// Tracks which node the chunks come from, in order to move the stream there.
    producer: moving::Producer,
    /// When the next timeout check is due.
    wake_due_ms: Option<u64>,
    log: StreamLog,
    /// The highest seq visible to readers.
    shown_seq: u64,
    /// The first seq that the store still has. Older chunks were deleted.
    stored_from: u64,
    task: Task,
    /// Whether `task` is stale, because the task has changed and could not be reloaded.
    is_outdated: bool,
    /// When a task is retried, the worker can ask to continue the earlier attempt's output instead
    /// of discarding it. This is the number of the latest attempt that asked for this, or 0 if none
    /// has.
    resuming: u32,
    /// The task's outcome, once the task has ended.
    ending: Option<TaskOutcome>,
    /// When the provider went offline, if readers were notified.
    stalled_since: Option<Timestamp>,
    readers: SubscriberSet<StreamReader>,
    /// The acknowledgements that are waiting for a commit, each with its chunk's seq.
    acks: Vec<(u64, ChunkAck)>,
    /// Chunks that have a seq, but were not yet submitted to the store.
    fresh: Vec<Chunk>,
    /// Whether the next append also moves the task from pending to in progress.
    begins_task: bool,
    /// The checkpoint (state that the worker saves for later attempts) and the step records to
    /// commit together with the `fresh` chunks.
    saved: Option<Box<StepData>>,
    /// The number of appends that the store has not finished yet.
    appends_pending: usize,
    appended_at_ms: Option<u64>,
    /// The size of `log`, as last added to the node's total of stream memory.
    bytes_counted: usize,
    active_at_ms: u64,
    tick_pending: bool,
    /// Decides whether to wait for more chunks before sending to many readers.
    gathering: ChunkLinger,
}

/// Interval between checks for stalled readers and an idle stream.
const TICK_MS: u64 = 5_000;

pub(super) struct Arguments {
    pub handle: Arc<StreamHandle>,
    pub registry: Arc<StreamRegistry>,
    pub head: StreamHead,
    pub is_owner: bool,
}

/// Merges a command into the previous one, if possible. This lets chunks that the owner sent in
/// several messages reach each local reader in one write.
fn merges(command: &mut StreamCommand, previous: &mut StreamCommand) -> bool {
    match (previous, command) {
        (
            StreamCommand::Peer {
                node,
                follow,
                what: StreamPeerMessage::Chunks { chunks },
            },
            StreamCommand::Peer {
                node: next_node,
                follow: next_follow,
                what:
                    StreamPeerMessage::Chunks {
                        chunks: next_chunks,
                    },
            },
        ) if node == next_node && follow == next_follow => {
            chunks.append(next_chunks);
            true
        }
        (StreamCommand::TaskChanged, StreamCommand::TaskChanged) => true,
        _ => false,
    }
}

impl State {
    fn new(
        Arguments {
            handle,
            registry,
            head,
            is_owner,
        }: Arguments,
    ) -> Self {
        let active_at_ms = registry.context.environment.monotonic_ms();
        let role = if is_owner {
            Role::Owner(owning::Owning::default())
        } else {
            Role::Follower(following::Following::new(false, active_at_ms))
        };

        let mut state = Self {
            role,
            held: Vec::new(),
            run_held_again: false,
            favoured: None,
            producer: moving::Producer::at(head.producer_node),
            wake_due_ms: None,
            ending: TaskOutcome::from_task(&head.task),
            epoch: head.epoch,
            shown_seq: head.last_seq,
            log: StreamLog::restore(head.last_seq, head.newest_chunks),
            stored_from: head.first_seq,
            task: head.task,
            is_outdated: false,
            resuming: 0,
            handle,
            registry,
            stalled_since: None,
            readers: SubscriberSet::default(),
            acks: Vec::new(),
            fresh: Vec::new(),
            begins_task: false,
            saved: None,
            appends_pending: 0,
            appended_at_ms: None,
            bytes_counted: 0,
            active_at_ms,
            tick_pending: false,
            gathering: ChunkLinger::default(),
        };
        state.registry.context.metrics.streams.inc();
        state.count_bytes();
        state
    }

    /// Takes all commands from the inbox and processes them. If that settles which node owns the
    /// stream, the deferred commands are processed too.
    async fn work(&mut self, myself: &ActorRef<Wake>) {
        // If the stream has many readers, wait briefly for more chunks, so that they can be sent
        // together.
        self.linger().await;
        let mut commands = self.handle.inbox.take();
        if self
            .wake_due_ms
            .is_some_and(|due_ms| due_ms <= self.registry.context.environment.monotonic_ms())
        {
            self.wake_due_ms = None;
            self.check_owner_timeouts(myself);
        }

        if commands.is_empty() {
            return;
        }

        // Update the time of the last activity, which decides when an idle stream is unloaded.
        // Background events, such as membership changes, do not count.
        if commands.iter().any(|command| {
            !matches!(
                command,
                StreamCommand::MembersChanged
                    | StreamCommand::NodeChanged(_)
                    | StreamCommand::Stalled(_)
                    | StreamCommand::ProducerRead { .. }
            )
        }) {
            self.active_at_ms = self.registry.context.environment.monotonic_ms();
        }

        let emitted = commands.iter().filter(|command| command.is_emit()).count();
        self.gathering.record_batch(emitted);
        loop {
            self.run(myself, commands).await;
            if !std::mem::take(&mut self.run_held_again) {
                break;
            }
            commands = std::mem::take(&mut self.held);
        }

        // Evict old chunks only after all commands have run. The commands rely on finding the
        // idempotency keys of those chunks in memory.
        self.trim();
        self.update_awaits_store(myself);
    }

    /// Processes one batch of commands in order. Consecutive chunks are collected, and submitted to
    /// the store as one append.
    async fn run(&mut self, myself: &ActorRef<Wake>, mut commands: Vec<StreamCommand>) {
        if !self.registry.context.cluster.is_alone() {
            // Keep track of which node the chunks come from. Then convert the chunks that other
            // nodes have forwarded into local `Emit` commands.
            commands
                .iter()
                .for_each(|command| self.producer.count(command, self.epoch));
            commands = commands
                .into_iter()
                .map(|command| self.as_chunk(command))
                .collect();
        }

        commands.dedup_by(merges);
        if commands
            .iter()
            .any(|command| self.needs_task_reload(command))
        {
            self.reload_task().await;
        }

        let stored_seqs = self.look_up_idempotency_keys(&commands).await;
        for command in commands {
            // Deferred commands go first, to preserve chunk order.
            if self.run_held_again && !self.held.is_empty() {
                self.held.push(command);
                continue;
            }

            // Defer the command if it cannot run yet. This is decided for each command, because an
            // earlier command in the batch may have changed the owner.
            let Some(command) = self.hold(myself, command) else {
                continue;
            };

            // The server writes some entries to the stream itself, such as the task's questions.
            // Append any pending ones before the command runs. Also load the summary of the older
            // chunks, if the command needs it.
            if self.must_prepare(&command) {
                Box::pin(self.prepare()).await;
            }

            match (command, &self.role) {
                (StreamCommand::Emit { by, chunk, ack }, Role::Owner(_)) => {
                    self.emit(by, chunk, ack, &stored_seqs)
                }
                (StreamCommand::Emit { by, chunk, ack }, Role::Follower(_)) => {
                    self.forward_chunk(by, chunk, ack)
                }
                (
                    StreamCommand::Stored {
                        upto,
                        epoch,
                        result: Ok(()),
                    },
                    _,
                ) => self.on_stored(myself, upto, epoch, Ok(())),
                (StreamCommand::Peer { node, follow, what }, Role::Follower(_)) => {
                    self.hear_owner(myself, node, follow, what)
                }
                (other, _) => {
                    // Flush earlier chunks first, to preserve order.
                    self.submit_new_chunks().await;
                    // Box the future. It is large, and would otherwise be copied as part of this
                    // function's future for every batch.
                    Box::pin(self.handle_command(myself, other)).await;
                }
            }
        }

        if self.lacks_server_parts() && !self.is_outdated {
            Box::pin(self.prepare()).await;
        }

        self.submit_new_chunks().await;
        self.deliver_committed();
        // Hand the stream over to the node that has been receiving the worker's chunks.
        if let Some(node) = self.producer.take_due_move() {
            Box::pin(self.move_to(node)).await;
        }
        // If a handover to another node is waiting for the last commit, complete it.
        self.let_go_when_stored(myself);
    }

    async fn handle_command(&mut self, myself: &ActorRef<Wake>, command: StreamCommand) {
        match command {
            StreamCommand::Emit { .. } => {}
            StreamCommand::Attach { joining, after } => {
                self.deliver_committed();
                self.attach(*joining, after);
            }
            StreamCommand::Detach(id) => self.detach(id),
            StreamCommand::Drained(id) => self.catch_up_reader(id),
            StreamCommand::Fetched(id, fetched) => self.on_chunks_fetched(id, fetched),
            StreamCommand::Read {
                after,
                bytes_max,
                reply,
            } => {
                // Deliver committed chunks first, so that the read includes every chunk that has
                // been acknowledged.
                self.deliver_committed();
                self.read(after, bytes_max, reply);
            }
            StreamCommand::Stored {
                upto,
                epoch,
                result,
            } => {
                // `Fenced` means that the store no longer accepts this node's writes to the stream.
                // For a queued task, the cause may be that the work queue has ended the task.
                // Reload the task to find out.
                if result == Err(StoreError::Fenced) && self.task.queue.is_some() {
                    self.reload_task().await;
                }
                self.on_stored(myself, upto, epoch, result);
            }
            StreamCommand::TaskUpdated { task, last_seq } => {
                self.on_task_updated(*task, last_seq).await
            }
            StreamCommand::TaskChanged => self.reload_task().await,
            StreamCommand::Erased => self.on_erased(myself).await,
            StreamCommand::Finish {
                ending,
                by,
                provider,
                again,
                reply,
            } => {
                self.finish_or_forward(myself, ending, again, by, provider, reply)
                    .await;
            }
            StreamCommand::Reassign {
                provider,
                by,
                again,
                reply,
            } => {
                self.reassign_or_forward(myself, provider, by, again, reply)
                    .await;
            }
            #[allow(clippy::panic, reason = "a crash drill crashes")]
            StreamCommand::Panic => panic!("crash drill"),
            StreamCommand::Peer { node, follow, what } => {
                self.handle_peer_message(myself, node, follow, what).await
            }
            // Check whether another node should now own the stream.
            StreamCommand::MembersChanged => self.examine(myself),
            StreamCommand::NodeChanged(node) => self.gone(myself, &node),
            StreamCommand::Claimed { follow, result } => {
                self.claimed(myself, follow, result.map(|head| *head))
            }
            StreamCommand::Stalled(since) => self.on_stall_changed(since),
            StreamCommand::Verified(epoch) => self.verified(myself, epoch),
            StreamCommand::ProducerRead { known, stored } => {
                self.producer_read(myself, known.as_ref(), stored)
            }
            StreamCommand::TaskRead(read) => self.task_read(read.map(|task| *task)),
            StreamCommand::EndedTaskRead(head) => self.end_read(*head),
        }
    }

    /// Stops the actor after a failed write, since its memory may no longer match the store.
    /// Producers retry, readers rejoin, and the stream is reopened from the store.
    fn give_up(&mut self, myself: &ActorRef<Wake>, error: &StoreError) {
        tracing::error!(%error, task = %self.task.id, "stream cannot be written; closing it");
        self.close(myself, &ErrorCode::StoreUnavailable.into());
    }

    /// Stops the actor, and sends this error to all waiting producers and readers.
    fn close(&mut self, myself: &ActorRef<Wake>, refusal: &Refusal) {
        for (_, ack) in self.acks.drain(..) {
            ack.refuse(refusal);
        }

        for mut reader in self.readers.take() {
            // Without `released`, dropping the reader would report a crash to its client.
            reader.released = true;
            reader.subscriber.fail(refusal.code.reason());
        }

        self.refuse_waiting(refusal);
        self.registry.forget(&self.handle);
        for command in self.handle.inbox.close() {
            command.refuse(refusal);
        }
        myself.stop(None);
    }

    /// Publishes the current end of the stream to the readers that watch it.
    fn tell_tail(&self) {
        if self.handle.tail.receiver_count() > 0 {
            let seq = self.shown_seq;
            let ended = self.ending.is_some();
            self.handle.tail.send_replace(StreamTail {
                seq,
                ended,
                stalled_since: self.stalled_since,
            });
        }
    }

    fn trim(&mut self) {
        self.log.trim(self.retain());
        self.count_bytes();
    }

    /// Returns how much of the stream may stay in memory. The limits are zero if the node is short
    /// of memory.
    fn retain(&self) -> LogMemoryLimits {
        let limits = &self.registry.context.limits;
        if self.registry.memory_is_short() {
            return LogMemoryLimits {
                chunks_max: 0,
                bytes_max: 0,
            };
        }

        LogMemoryLimits {
            chunks_max: limits.stream_buffer_chunks_max,
            bytes_max: limits.stream_buffer_bytes_max,
        }
    }

    fn count_bytes(&mut self) {
        let before = std::mem::replace(&mut self.bytes_counted, self.log.bytes());
        if before != self.bytes_counted {
            self.registry.count_bytes(before, self.bytes_counted);
        }
    }

    fn schedule_tick(&mut self, myself: &ActorRef<Wake>) {
        if !std::mem::replace(&mut self.tick_pending, true) {
            myself.send_after(Duration::from_millis(TICK_MS), || Wake::Tick);
        }
    }

    /// Runs the periodic checks. This drops the readers that have stopped reading, and unloads the
    /// stream if it has been idle for long enough.
    fn tick(&mut self, myself: &ActorRef<Wake>) {
        self.tick_pending = false;
        let now_ms = self.registry.context.environment.monotonic_ms();
        let stall_ms = self.registry.context.limits.reader_stall_timeout_ms;
        let metrics = &self.registry.context.metrics;
        self.readers.retain_mut(|reader| {
            if !reader.is_stalled(now_ms, stall_ms) {
                return true;
            }
            metrics.readers_stalled.inc();
            reader.released = true;
            reader.subscriber.fail(ErrorCode::ReaderStalled.reason());
            false
        });

        let idle_ms = now_ms.saturating_sub(self.active_at_ms);
        let keep_ms = match self.ending {
            // The task's result is large, and the limit on stream memory does not account for
            // results. Unload the stream as soon as it is unused.
            Some(ref ending)
                if ending.document.as_bytes().len()
                    > self.registry.context.limits.stream_buffer_bytes_max =>
            {
                0
            }
            // Unload sooner if the node has many streams. Otherwise one user could fill the node by
            // opening many streams and leaving them idle.
            _ if self.registry.live.lock().len()
                > self.registry.context.limits.streams_live_max / 2 =>
            {
                self.registry.settings.idle_unload_ms / 4
            }
            Some(_) => self.registry.settings.finished_replay_ms,
            None => self.registry.settings.idle_unload_ms,
        };

        // These two calls matter only if another node owns the stream. `mind_readers` stops
        // receiving chunks from that node if no local reader is left. `remind_owner` renews this
        // node's subscription to the stream.
        self.mind_readers(myself);
        self.remind_owner(myself);
        if idle_ms < keep_ms || !self.end_if_unused(myself) {
            self.schedule_tick(myself);
        }
    }

    /// Stops the actor if the stream is unused on this node, and returns whether it did. The next
    /// use reopens it.
    fn end_if_unused(&mut self, myself: &ActorRef<Wake>) -> bool {
        let unused = self.readers.iter().all(|reader| reader.has_sent_outcome)
            && self.handle.tail.receiver_count() == 0
            && self.acks.is_empty()
            && self.appends_pending == 0
            && self.held.is_empty()
            && match &self.role {
                Role::Owner(owning) => !owning.is_followed(),
                Role::Follower(following) => !following.is_waited_for(),
            };
        if !unused || !self.handle.inbox.close_if_empty() {
            return false;
        }

        self.unfollow();
        self.readers
            .iter_mut()
            .for_each(|reader| reader.released = true);
        self.registry.forget(&self.handle);
        myself.stop(None);
        true
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // When a reader is dropped, its client is told that the stream has crashed. The client's
        // next request must reopen the stream, so unregister the stream before the readers are
        // dropped.
        self.registry.forget(&self.handle);
        self.registry.context.metrics.streams.dec();
        self.registry.count_bytes(self.bytes_counted, 0);
    }
}
