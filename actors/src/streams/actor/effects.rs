//! Runs the stream's ownership state machine: tells it what has happened, and performs its effects.
//! `muster_protocol::cluster::stream_ownership` defines the terms.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use muster_protocol::base::database_history::DatabaseHistory;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::ClusterMembers;
use muster_protocol::cluster::stream::{
    StreamPeerMessage, StreamRequest, StreamResponse, WireNewChunk,
};
use muster_protocol::cluster::stream_ownership::{
    ForwardedRequest, OwnershipEffect, OwnershipEvent, StreamSituation,
};
use muster_protocol::streams::chunk::NewChunk;
use muster_store::{StoreError, StoreResult};
use tokio::sync::watch;

use super::LoadedStream;
use crate::context::Context;
use crate::runtime::inbox::Wake;
use crate::streams::ack::ChunkAck;
use crate::streams::command::StreamCommand;
use crate::streams::losses::CheckedHead;

/// A stream counts as idle only after this long without use. That gives a client that has just
/// opened the stream time to send its command.
const IDLE_MS: u64 = 1_000;

/// A stream's copy of the cluster's members and the database's era. The copy saves taking a lock
/// that all streams share for every chunk.
pub(super) struct NodeFacts {
    members: Arc<ClusterMembers>,
    pub era: u64,
    member_changes: watch::Receiver<Arc<ClusterMembers>>,
    history_changes: watch::Receiver<DatabaseHistory>,
}

impl NodeFacts {
    pub fn new(context: &Context) -> Self {
        let mut member_changes = context.cluster.members();
        let mut history_changes = context.history.changes();
        let members = member_changes.borrow_and_update().clone();
        let era = history_changes.borrow_and_update().era;
        Self {
            members,
            era,
            member_changes,
            history_changes,
        }
    }

    pub fn refresh(&mut self) {
        if self.member_changes.has_changed().unwrap_or(false) {
            self.members = self.member_changes.borrow_and_update().clone();
        }
        if self.history_changes.has_changed().unwrap_or(false) {
            self.era = self.history_changes.borrow_and_update().era;
        }
    }
}

/// Converts a forwarded request back to a command, because this node has become the owner.
fn into_command(forwarded: ForwardedRequest<ChunkAck>) -> StreamCommand {
    StreamCommand::Emit {
        by: forwarded.request.by,
        chunk: forwarded.request.chunk.into_chunk(),
        ack: forwarded.recipient,
    }
}

impl LoadedStream {
    /// Passes an event to the state machine, and performs the resulting effects.
    pub(super) fn apply(&mut self, event: OwnershipEvent<ChunkAck>) {
        if self.is_closed {
            return;
        }
        self.handle_event(event);

        let mut unreachable_node = None;
        while let Some(effect) = self.ownership.next_effect() {
            self.perform(effect, &mut unreachable_node);
        }
    }

    fn handle_event(&mut self, event: OwnershipEvent<ChunkAck>) {
        let now_ms = self.io.now_ms();
        let is_watched = self.io.handle.tail.receiver_count() > 0;
        let situation = StreamSituation {
            now_ms,
            members: &self.node.members,
            era: self.node.era,
            has_ended: self.task.has_ended(),
            task_updated_at: self.task.record.updated_at,
            has_readers: !self.readers.is_empty() || is_watched || !self.deferred.is_empty(),
            is_idle: now_ms.saturating_sub(self.active_at_ms) >= IDLE_MS && self.is_unused_here(),
        };
        self.ownership.handle(event, &situation);
    }

    /// `unreachable_node` is the last node to which a message of this event could not be sent.
    fn perform(
        &mut self,
        effect: OwnershipEffect<ChunkAck>,
        unreachable_node: &mut Option<NodeKey>,
    ) {
        match effect {
            OwnershipEffect::Send {
                to,
                number,
                message,
            } => {
                // A later message must not overtake one that could not be sent.
                let is_sent =
                    unreachable_node.as_ref() != Some(&to) && self.io.send(&to, number, message);
                if !is_sent {
                    *unreachable_node = Some(to.clone());
                    self.handle_event(OwnershipEvent::SendFailed { to, number });
                }
            }
            OwnershipEffect::WakeIn(delay_ms) => {
                self.actor
                    .send_after(Duration::from_millis(delay_ms), || Wake::Work);
            }
            OwnershipEffect::Deliver(chunks) => self.delivery().deliver(&chunks),
            OwnershipEffect::CatchUpReaders => self.delivery().catch_up_all(),
            OwnershipEffect::Respond {
                recipient,
                response,
            } => match response {
                StreamResponse::Seq(seq) => recipient.ok(seq),
                StreamResponse::Refused(refusal) => recipient.refuse(&refusal.into()),
            },
            OwnershipEffect::Refuse { recipient, code } => recipient.refuse(&code.into()),
            OwnershipEffect::RunDeferred => self.deferred.make_due(),
            OwnershipEffect::RefuseDeferred => {
                self.deferred
                    .refuse_all(&ErrorCode::OwnerUnreachable.into());
            }
            OwnershipEffect::Claim(witness) => self.io.claim(witness),
            OwnershipEffect::CheckStore { number, witness } => self.io.check_store(number, witness),
            OwnershipEffect::RecordMove {
                epoch,
                producer_node,
            } => self.io.record_move(epoch, producer_node),
            OwnershipEffect::ReadProducerNode => self.io.read_producer_node(),
            OwnershipEffect::ReadTask => self.io.read_task(self.ownership.witness()),
            OwnershipEffect::TookOver(requests) => {
                // An ended stream has the epoch 0, and belongs to no node.
                let is_owned = self.ownership.epoch() != 0;
                let handle = &self.io.handle;
                handle.is_owned_here.store(is_owned, Ordering::Relaxed);
                self.delivery().update_parties();
                self.deferred
                    .push_front(requests.into_iter().map(into_command));
            }
            OwnershipEffect::SteppedDown => {
                let handle = &self.io.handle;
                handle.is_owned_here.store(false, Ordering::Relaxed);
                self.io.context().metrics.streams_moved.inc();
                self.writer.reject_as_former_owner();
            }
            OwnershipEffect::Unload => {
                self.unload_if_unused();
            }
            OwnershipEffect::Close => self.close(ErrorCode::StoreUnavailable),
            OwnershipEffect::ChunksLost => self.close_after_loss(),
        }
    }

    pub(super) fn receive(&mut self, from: NodeKey, number: u64, message: StreamPeerMessage) {
        self.apply(OwnershipEvent::Received {
            from,
            number,
            message,
        });
    }

    pub(super) fn forward_chunk(&mut self, by: AgentId, chunk: NewChunk, ack: ChunkAck) {
        // This node accepted another node's chunk and then gave up the stream. The other node
        // resends the chunk by itself.
        if ack.is_for_peer() {
            return ack.reject_as_former_owner(&ErrorCode::OwnerUnreachable.into());
        }
        if self.writer.awaits_loss_report(&self.io) {
            return ack.refuse(&ErrorCode::StoreUnavailable.into());
        }

        // A chunk needs an idempotency key, so that resending it cannot duplicate it. The key starts
        // with a control character, which clients' keys never contain.
        let registry = &self.io.registry;
        let generate_key = || {
            let me = registry.context.cluster.me();
            let number = registry.next_number();
            format!("\u{1}{}/{:x}/{number:x}", me.name, me.incarnation).into()
        };
        let chunk = WireNewChunk::new(chunk, generate_key);
        self.apply(OwnershipEvent::Forward {
            request: StreamRequest { by, chunk },
            recipient: ack,
        });
    }

    pub(super) fn on_claimed(&mut self, result: StoreResult<CheckedHead>) {
        match result {
            Ok(CheckedHead { task, stored }) => {
                // The task may have changed or ended since the claim was committed.
                if !stored.has_lost_chunks && task.updated_at >= self.task.record.updated_at {
                    self.replace_task(task);
                }
                self.apply(OwnershipEvent::Claimed(Some(stored)));
            }
            Err(StoreError::NotFound) => self.close(ErrorCode::NotFound),
            Err(error) => {
                tracing::warn!(%error, task = %self.task.record.id, "cannot take over a stream, because a write to the store failed");
                self.apply(OwnershipEvent::Claimed(None));
            }
        }
    }

    pub(super) async fn on_store_checked(&mut self, number: u64, result: StoreResult<CheckedHead>) {
        let CheckedHead { task, stored } = match result {
            Ok(head) => head,
            Err(StoreError::NotFound) => return self.close(ErrorCode::NotFound),
            Err(error) => {
                tracing::warn!(%error, "cannot look up which node owns a stream");
                let stored = None;
                return self.apply(OwnershipEvent::StoreChecked { number, stored });
            }
        };

        let may_have_lost_task_changes = self.ownership.is_in_doubt()
            && !stored.has_lost_chunks
            && !task.supersedes(&self.task.record);
        let cached_status = self.task.record.status;
        let has_ended_differently =
            cached_status.is_final() && task.status.is_final() && task.status != cached_status;
        if has_ended_differently || (may_have_lost_task_changes && !self.is_task_in_store().await) {
            return self.close(ErrorCode::StoreUnavailable);
        }

        let stored = Some(stored);
        self.apply(OwnershipEvent::StoreChecked { number, stored });
        // Another node may have changed the task, and then failed before announcing the change.
        if task.updated_at != self.task.record.updated_at {
            self.reload_task().await;
        }
    }
}
