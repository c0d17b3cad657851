//! The actor of one task's output stream. It gives each chunk a sequence number (`seq`), sends the
//! chunk to the store and to the readers, and makes sure that readers get the task's outcome only
//! after its last chunk.
//!
//! In a cluster, only the stream's owner node does this. On every other node that uses the stream,
//! the same actor runs as a *follower*. [`StreamOwnership`] decides which role this node has, and
//! its module explains the design. The actor passes it events and performs its effects.
//!
//! # Layout
//! This file takes the commands from the inbox and routes them.
//!
//! * `scheduling` decides which thread does that, and `deferred` keeps the commands that must wait.
//! * `effects` runs the state machine, and `io` makes the store calls that run in the background.
//! * `beginning` gets the claim for a provider's first chunk.
//! * `appending` adds chunks, `storing` acknowledges them, and `server_parts` adds the server's
//!   own.
//! * `delivery`, `stalling` and `linger` serve the readers.
//! * `cached_task` and `task_updates` keep a copy of the task.
//! * `unloading` stops the actor.

mod appending;
mod beginning;
mod cached_task;
mod deferred;
mod delivery;
mod effects;
mod io;
mod linger;
mod scheduling;
mod server_parts;
mod stalling;
mod storing;
mod task_updates;
mod unloading;

use std::sync::Arc;

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::stream::{StreamPeerMessage, StreamRequest};
use muster_protocol::cluster::stream_ownership::{
    OwnershipEvent, OwnershipSetup, StreamAccess, StreamOwnership,
};
use ractor::ActorRef;

use self::appending::ChunkWriter;
use self::cached_task::CachedTask;
use self::deferred::DeferredCommands;
use self::delivery::StreamReaders;
use self::effects::NodeFacts;
use self::io::StreamIo;
use super::StreamHandle;
use super::ack::ChunkAck;
use super::command::StreamCommand;
use super::losses::CheckedHead;
use super::registry::StreamRegistry;
use crate::context::settings::{Acknowledge, StreamOwner};
use crate::runtime::inbox::Wake;

pub(super) use self::scheduling::{ParkedStream, StreamActor};
pub use self::stalling::stall_event;

/// A stream that is in this node's memory.
pub(super) struct LoadedStream {
    actor: ActorRef<Wake>,
    io: StreamIo,
    node: NodeFacts,
    ownership: StreamOwnership<ChunkAck>,
    task: CachedTask,
    writer: ChunkWriter,
    readers: StreamReaders,
    deferred: DeferredCommands,
    /// Whether a provider's first chunk is waiting for its claim.
    is_beginning: bool,
    /// The size of the chunks in memory, as last added to the node's total.
    counted_bytes: usize,
    /// When the stream was last used, in monotonic milliseconds.
    active_at_ms: u64,
    /// Whether the actor is stopping, and must process nothing more.
    is_closed: bool,
}

pub(super) struct StreamArguments {
    pub handle: Arc<StreamHandle>,
    pub registry: Arc<StreamRegistry>,
    pub head: CheckedHead,
    pub is_owner: bool,
    /// The database's era before `head` was read. The *era* is a number that changes with each
    /// failover.
    pub era: u64,
}

impl LoadedStream {
    fn new(actor: ActorRef<Wake>, arguments: StreamArguments) -> Self {
        let StreamArguments {
            handle,
            registry,
            head,
            is_owner,
            era,
        } = arguments;
        let context = &registry.context;
        let now_ms = context.environment.monotonic_ms();
        let setup = OwnershipSetup {
            task: head.task.id,
            me: context.cluster.me().clone(),
            is_alone: context.cluster.is_alone(),
            are_acks_durable: registry.settings.acknowledge != Acknowledge::Memory,
            // Each load of a stream gets its own range of numbers.
            first_number: registry.next_number() << 32,
        };
        context.metrics.streams.inc();

        let mut stream = Self {
            actor,
            node: NodeFacts::new(context),
            ownership: StreamOwnership::new(setup, head.stored, is_owner, era, now_ms),
            writer: ChunkWriter::new(registry.has_unreported_loss(head.task.id)),
            task: CachedTask::new(head.task),
            readers: StreamReaders::default(),
            deferred: DeferredCommands::default(),
            is_beginning: false,
            io: StreamIo { handle, registry },
            counted_bytes: 0,
            active_at_ms: now_ms,
            is_closed: false,
        };
        stream.count_bytes();
        stream
    }

    /// Takes all commands from the inbox and processes them, together with any deferred commands
    /// that can run again.
    async fn run_pass(&mut self) {
        self.readers.linger(&self.io).await;
        let mut commands = self.io.handle.inbox.take();
        // Refresh the node's facts, which include the era, only after taking the commands. Some
        // commands carry results from the store, and the era must be at least as new as those
        // results.
        self.node.refresh();
        if commands.iter().any(StreamCommand::is_activity) {
            self.active_at_ms = self.io.now_ms();
        }
        let chunk_count = commands.iter().filter(|command| command.is_emit()).count();
        self.readers.linger.record_batch(chunk_count);

        self.apply(OwnershipEvent::BatchStarted);
        loop {
            self.run_batch(commands).await;
            match self.deferred.take_if_due() {
                Some(deferred) => commands = deferred,
                None => break,
            }
        }

        // The commands rely on finding idempotency keys in memory, so chunks are evicted last.
        self.evict_chunks();
        self.update_awaits_store();
    }

    /// Processes commands in order. Consecutive chunks are submitted to the store as one append.
    async fn run_batch(&mut self, mut commands: Vec<StreamCommand>) {
        if !self.io.context().cluster.is_alone() {
            commands = commands
                .into_iter()
                .map(|command| self.admit_chunk(command))
                .collect();
        }
        commands.dedup_by(StreamCommand::merge_into);

        let is_task_suspect = |command| self.task.needs_reload_for(command);
        if self.ownership.is_owner() && commands.iter().any(is_task_suspect) {
            self.reload_task().await;
        }
        let originals = self.appender().look_up_keys(&commands).await;

        for command in commands {
            let Some(command) = self.defer_if_needed(command) else {
                continue;
            };
            if self.must_prepare_for(&command) {
                Box::pin(self.prepare_log()).await;
            }
            // The preparation may have closed the stream.
            let Some(command) = self.defer_if_needed(command) else {
                continue;
            };

            let is_owner = self.ownership.is_owner();
            match command {
                StreamCommand::Emit { chunk, ack, .. } if self.lacks_preparation_for(&chunk) => {
                    ack.refuse(&ErrorCode::StoreUnavailable.into());
                }
                StreamCommand::Emit { by, chunk, ack } if is_owner => {
                    self.appender().emit(by, chunk, ack, &originals);
                }
                StreamCommand::Emit { by, chunk, ack } => self.forward_chunk(by, chunk, ack),
                StreamCommand::Stored {
                    last_seq,
                    result: Ok(()),
                } => self.on_committed(last_seq),
                StreamCommand::Peer {
                    node,
                    number,
                    message,
                } if !is_owner => self.receive(node, number, message),
                other => {
                    // Earlier chunks are submitted first, to preserve the order.
                    self.submit_new_chunks().await;
                    // The future is large, and would be copied with this function's for every
                    // batch.
                    Box::pin(self.run_command(other)).await;
                }
            }
        }

        if self.lacks_server_parts() && !self.task.is_outdated {
            Box::pin(self.prepare_log()).await;
        }
        self.submit_new_chunks().await;

        let may_move = self.io.registry.settings.owner == StreamOwner::Producer
            && self.writer.can_move(&self.ownership.replica().log);
        self.apply(OwnershipEvent::BatchEnded { may_move });
    }

    /// Converts a chunk that a follower has forwarded into a local `Emit`, and records which node
    /// each chunk comes from. Other commands pass through.
    fn admit_chunk(&mut self, command: StreamCommand) -> StreamCommand {
        match command {
            StreamCommand::Peer {
                node,
                number: subscription,
                message:
                    StreamPeerMessage::Request {
                        number,
                        request: StreamRequest { by, chunk },
                    },
            } if self.ownership.accepts_requests_from(&node, subscription) => {
                if !chunk.is_flush() {
                    self.ownership.record_forwarded_chunk(&node);
                }
                let peer = self.io.peer(node, subscription);
                StreamCommand::Emit {
                    by,
                    chunk: chunk.into_chunk(),
                    ack: ChunkAck::for_peer(peer, number, self.active_at_ms),
                }
            }
            other => {
                if let StreamCommand::Emit { chunk, ack, .. } = &other
                    && !ack.is_for_peer()
                    && !chunk.claim.is_some_and(|claim| claim.is_last)
                {
                    self.ownership.record_local_chunk();
                }
                other
            }
        }
    }

    /// Returns the command if it can run now. Otherwise, defers or rejects it.
    fn defer_if_needed(&mut self, command: StreamCommand) -> Option<StreamCommand> {
        if self.is_closed {
            command.refuse(&ErrorCode::StoreUnavailable.into());
            return None;
        }
        // The deferred commands are older, so they go first, unless they are waiting for this one.
        if self.deferred.is_due() && !matches!(command, StreamCommand::Begun(..)) {
            self.deferred.push(command);
            return None;
        }

        match command.access() {
            Some(StreamAccess::Read) if self.ownership.must_defer(StreamAccess::Read) => {
                self.deferred.push(command);
                self.apply(OwnershipEvent::ReadDeferred);
                None
            }
            Some(StreamAccess::Write) if self.is_beginning => {
                self.deferred.push_or_refuse(command);
                None
            }
            Some(access) if self.ownership.must_defer(access) => {
                self.deferred.push_or_refuse(command);
                None
            }
            _ => Some(command),
        }
    }

    /// Runs a command that is not on the path of every chunk.
    async fn run_command(&mut self, command: StreamCommand) {
        match command {
            StreamCommand::Emit { .. } => {}
            StreamCommand::Begin(unclaimed) => self.begin_task(unclaimed),
            StreamCommand::Begun(sender, result) => self.on_task_begun(sender, &result),
            // First make the committed chunks visible to readers, so that a read includes every
            // chunk that has been acknowledged.
            StreamCommand::Attach { joining, after } => {
                self.apply(OwnershipEvent::RevealCommitted);
                self.delivery().attach(*joining, after);
            }
            StreamCommand::Read {
                after,
                bytes_max,
                reply,
            } => {
                self.apply(OwnershipEvent::RevealCommitted);
                let era = self.node.era;
                self.delivery().read(after, bytes_max, era, reply);
            }
            StreamCommand::Detach(id) => self.readers.detach(id),
            StreamCommand::Drained(id) => self.delivery().catch_up(id),
            StreamCommand::Fetched(id, fetched) => self.on_chunks_fetched(id, fetched),
            StreamCommand::Stalled(since) => self.delivery().on_stall_changed(since),
            StreamCommand::Stored { last_seq, result } => match result {
                Ok(()) => self.on_committed(last_seq),
                Err(error) => self.on_append_failed(last_seq, &error).await,
            },
            StreamCommand::Fenced(acks) => self.refuse_fenced_chunks(acks),
            StreamCommand::TaskUpdated { task, last_seq } => {
                self.on_task_updated(*task, last_seq).await;
            }
            StreamCommand::TaskChanged => self.reload_task().await,
            StreamCommand::TaskRead(read) => self.on_task_read(read.map(|task| *task)),
            StreamCommand::EndedTaskRead(head) => self.on_task_ended(*head),
            StreamCommand::Erased => self.on_erased().await,
            StreamCommand::Peer {
                node,
                number,
                message,
            } => self.receive(node, number, message),
            StreamCommand::MembersChanged => self.apply(OwnershipEvent::MembersChanged),
            StreamCommand::NodeChanged(node) => self.on_node_changed(node),
            // Every pass reads the era, so this command only has to cause a pass.
            StreamCommand::EraChanged => {}
            StreamCommand::Claimed(result) => self.on_claimed(result.map(|head| *head)),
            StreamCommand::StoreChecked { number, result } => {
                self.on_store_checked(number, result.map(|head| *head))
                    .await;
            }
            StreamCommand::MoveRecorded { is_recorded } => {
                self.apply(OwnershipEvent::MoveRecorded { is_recorded });
            }
            StreamCommand::ProducerNodeRead(read) => self.apply(match read {
                Ok(stored) => OwnershipEvent::ProducerNodeRead(stored),
                Err(_) => OwnershipEvent::ProducerNodeUnreadable,
            }),
            #[allow(clippy::panic, reason = "a crash drill crashes")]
            StreamCommand::Panic => panic!("crash drill"),
        }
    }

    fn on_node_changed(&mut self, node: NodeKey) {
        // A message from that node may have been lost, and it may have said that the task was
        // erased. So check the store.
        if self.task.has_ended() {
            self.io.check_erasure(&self.task.record);
        }
        self.apply(OwnershipEvent::NodeChanged(node));
    }
}
