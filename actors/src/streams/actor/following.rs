//! The behaviour of a stream's actor on a *follower*, a node that uses the stream while another
//! node owns it. The follower subscribes to the owner's chunks, serves local readers, and forwards
//! local requests in order. Requests without a reply are resent to the next owner.
//!
//! If the owner stops responding, this node may *claim* the stream, which means taking ownership in
//! the store. It does not claim the stream in these cases:
//!
//! * An earlier claim by this node is still in flight. That claim could commit after the new one,
//!   and would then invalidate the node's own ownership.
//! * Nobody on this node uses the stream. The owner may be unreachable only from this node, and may
//!   still be serving its clients.
//! * This node cannot reach any other node (`ClusterMembers::isolated`). It keeps the streams that
//!   it already owns until the store rejects its writes.
//!
//! A client that has waited `OWNER_WAIT_MS` for an owner gets the error `owner_unreachable`.
//!
//! Terms used here:
//!
//! * A `seq` is the sequence number of a chunk of the task's output.
//! * `follow` is the number of one subscription of a follower to the owner.
//! * `held` contains the commands that are deferred until the stream's owner is known.
//! * The stream's *epoch* increases whenever a node claims the stream. It is 0 if no node has
//!   claimed it.
//! * The *producer node* is the node that receives the worker's chunks, and is the preferred owner.

use std::collections::VecDeque;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::owner::owner_with_producer;
use muster_protocol::cluster::stream::{StreamPeerMessage, WireChunk};
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::tasks::record::{Task, TaskAction, TaskOutcome};
use ractor::ActorRef;

use super::forwarding::Waiting;
use super::{Role, State};
use crate::ports::store::{StoreError, StreamHead};
use crate::runtime::inbox::Wake;
use crate::streams::INBOX_COMMANDS_MAX;
use crate::streams::command::StreamCommand;

/// How long to wait for a reply to a follow request. After that, this node determines the owner
/// again.
const ANSWER_MS: u64 = 1_500;
/// Delay between attempts to find the owner.
const LOOK_AGAIN_MS: u64 = 100;
/// How long clients wait for a stream to get an owner. This is longer than it takes to detect a
/// node's failure.
const OWNER_WAIT_MS: u64 = 9_000;
/// A stream counts as unused only after it has been idle for this long. This gives a client that
/// has just opened the stream time to send its command.
const UNUSED_MS: u64 = 1_000;
/// When a node announces that it is taking over the stream, it is treated as the owner for this
/// long, even if the list of cluster members suggests another node.
const FAVOUR_MS: u64 = 3_000;

/// A follower's view of the owner, and its pending requests.
pub(super) struct Following {
    /// The number of the current subscription to the owner. Messages for earlier subscriptions are
    /// ignored.
    pub follow: u64,
    pub phase: Phase,
    /// Monotonic time at which the phase began.
    phase_since_ms: u64,
    /// The time since which the stream has had no confirmed owner.
    unsettled_since_ms: u64,
    /// Whether this node has asked the owner for chunks. A node without readers only forwards
    /// requests.
    wants_chunks: bool,
    /// The owner's last seq at the moment when it accepted the subscription. Reads wait until the
    /// local log has reached this seq, so that a partial copy is not mistaken for the complete
    /// stream.
    caught_up_at: u64,
    /// Whether the task is being reloaded because the owner has a newer record.
    awaits_record: bool,
    pub requests: VecDeque<Waiting>,
    pub next_number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No owner is known.
    Looking,
    /// The local node is claiming the stream.
    Claiming,
    /// A follow request was sent to the given node.
    Asked(NodeKey),
    /// The given node has confirmed that it is the owner.
    Settled(NodeKey),
}

impl Following {
    pub fn new(wants_chunks: bool, now_ms: u64) -> Self {
        Self {
            follow: 0,
            phase: Phase::Looking,
            phase_since_ms: now_ms,
            unsettled_since_ms: now_ms,
            wants_chunks,
            caught_up_at: 0,
            awaits_record: false,
            requests: VecDeque::new(),
            next_number: 1,
        }
    }

    /// Whether local clients have unanswered requests.
    pub fn is_waited_for(&self) -> bool {
        !self.requests.is_empty()
    }

    fn is_settled(&self) -> bool {
        matches!(self.phase, Phase::Settled(_))
    }

    fn owner(&self) -> Option<&NodeKey> {
        match &self.phase {
            Phase::Asked(owner) | Phase::Settled(owner) => Some(owner),
            Phase::Looking | Phase::Claiming => None,
        }
    }

    fn enter(&mut self, phase: Phase, now_ms: u64) {
        self.phase = phase;
        self.phase_since_ms = now_ms;
    }
}

impl State {
    /// Returns whether this node needs the stream's chunks, because it has local readers or
    /// deferred commands.
    pub(super) fn wants_chunks(&self) -> bool {
        !self.readers.is_empty() || self.handle.tail.receiver_count() > 0 || !self.held.is_empty()
    }

    /// Determines which node should own the stream. If it is this node, claims the stream in the
    /// store. Otherwise, asks the owner to let this node follow it.
    pub(super) fn settle(&mut self, myself: &ActorRef<Wake>) {
        self.settle_released(myself, self.epoch == 0);
    }

    /// Finds the stream's owner, like [`Self::settle`]. Set `is_released` if it is certain that no
    /// other node owns the stream. This node can then claim the stream without first asking the
    /// other nodes to release it.
    pub(super) fn settle_released(&mut self, myself: &ActorRef<Wake>, is_released: bool) {
        let now_ms = self.registry.context.environment.monotonic_ms();
        let wanted_owner = self.owner_wanted(now_ms);
        let me = self.registry.context.cluster.me().clone();
        let Role::Follower(following) = &mut self.role else {
            return;
        };
        if following.phase == Phase::Claiming {
            // This node is already claiming the stream, so do not start a second claim. If the
            // older claim committed last, it would invalidate the newer one, and the store would
            // reject this node's chunks.
            return;
        }

        if following.is_settled() {
            following.unsettled_since_ms = now_ms;
        }

        following.follow = self.registry.next_number();
        let follow = following.follow;
        let chunks = following.wants_chunks;
        match wanted_owner {
            Some(owner) if owner == me => {
                following.enter(Phase::Claiming, now_ms);
                self.registry
                    .clone()
                    .claim(self.handle.clone(), follow, is_released);
            }
            Some(owner) => {
                following.enter(Phase::Asked(owner.clone()), now_ms);
                if !self.ask_to_follow(owner, follow, chunks) {
                    self.look_again(myself, now_ms);
                }
            }
            None => following.enter(Phase::Looking, now_ms),
        }

        self.wake_in(myself, LOOK_AGAIN_MS);
    }

    /// Like [`Self::settle`], but stops the actor instead if nobody on this node uses the stream.
    /// Returns whether the actor stopped.
    ///
    /// A node should not take over a stream that it does not use. The owner may be unreachable only
    /// from this node, and may still be serving its own clients.
    fn settle_if_used(&mut self, myself: &ActorRef<Wake>) -> bool {
        let idle_ms = self
            .registry
            .context
            .environment
            .monotonic_ms()
            .saturating_sub(self.active_at_ms);
        let has_ended = idle_ms >= UNUSED_MS && self.end_if_unused(myself);
        if !has_ended {
            self.settle(myself);
        }
        has_ended
    }

    /// Sends a follow request with this node's last seq and epoch.
    fn ask_to_follow(&self, owner: NodeKey, follow: u64, chunks: bool) -> bool {
        self.tell(
            owner,
            follow,
            StreamPeerMessage::Follow {
                after: self.log.last_seq(),
                epoch: self.epoch,
                chunks,
            },
        )
    }

    /// Forgets the presumed owner, and schedules another attempt to find the owner.
    pub(super) fn look_again(&mut self, myself: &ActorRef<Wake>, now_ms: u64) {
        if let Role::Follower(following) = &mut self.role {
            if following.is_settled() {
                following.unsettled_since_ms = now_ms;
            }
            following.enter(Phase::Looking, now_ms);
        }
        self.wake_in(myself, LOOK_AGAIN_MS);
    }

    /// Returns the node that should own the stream, according to this node's list of cluster
    /// members. Returns `None` if this node is isolated and cannot tell.
    fn owner_wanted(&self, now_ms: u64) -> Option<NodeKey> {
        let members = self.registry.members.borrow().clone();
        let is_up = |node: &NodeKey| members.nodes.iter().any(|member| member.key == *node);
        if let Some((favoured, since_ms)) = &self.favoured
            && now_ms.saturating_sub(*since_ms) < FAVOUR_MS
            && is_up(favoured)
        {
            return Some(favoured.clone());
        }

        if members.isolated {
            return None;
        }
        owner_with_producer(self.task.id, self.producer.node.as_deref(), &members.nodes).cloned()
    }

    /// Re-evaluates ownership after a membership change.
    pub(super) fn examine(&mut self, myself: &ActorRef<Wake>) {
        if self.ending.is_some() && matches!(self.role, Role::Owner(_)) {
            // An ended stream is immutable, so any node can serve it.
            return;
        }

        let wanted_owner = self.owner_wanted(self.registry.context.environment.monotonic_ms());
        match &self.role {
            Role::Owner(_) => {
                if wanted_owner
                    .is_some_and(|wanted_owner| wanted_owner != *self.registry.context.cluster.me())
                {
                    // Another node should own the stream, so start to hand it over.
                    self.leave(myself);
                }
            }
            Role::Follower(following) => {
                if wanted_owner.is_none() || following.owner() != wanted_owner.as_ref() {
                    let _ended = self.settle_if_used(myself);
                }
            }
        }
    }

    /// Handles a node's failure, or possible loss of messages to or from it.
    pub(super) fn gone(&mut self, myself: &ActorRef<Wake>, node: &NodeKey) {
        if self.ending.is_some() {
            // Messages from `node` may have been lost. One of them may have said that the task was
            // erased, so check the store for an erasure.
            let has_conversation = self
                .task
                .queue
                .as_ref()
                .is_some_and(|record| record.links.conversation.is_some());
            self.registry
                .clone()
                .check_erasure(self.handle.clone(), has_conversation);
        }

        match &mut self.role {
            Role::Owner(owning) => {
                owning.forget(node);
                self.verify();
            }
            Role::Follower(following) => {
                if following.owner() == Some(node) {
                    let _ended = self.settle_if_used(myself);
                }
            }
        }
    }

    /// Checks the stored epoch, in case another node has claimed the stream unnoticed.
    pub(super) fn verify(&self) {
        if self.ending.is_none() {
            self.registry.clone().read_epoch(self.handle.clone());
        }
    }

    /// Handles the result of [`Self::verify`]. A newer epoch in the store means that another node
    /// has taken over.
    pub(super) fn verified(&mut self, myself: &ActorRef<Wake>, epoch: u64) {
        if matches!(self.role, Role::Owner(_)) && epoch > self.epoch {
            // Step down, and discard the uncommitted chunks.
            self.lose(myself);
        }
    }

    /// Retries finding an owner, and rejects requests that have waited too long for one.
    pub(super) fn check_owner_timeouts(&mut self, myself: &ActorRef<Wake>) {
        let now_ms = self.registry.context.environment.monotonic_ms();
        let Role::Follower(following) = &self.role else {
            return;
        };
        if following.is_settled() {
            return;
        }

        let waited_ms = now_ms.saturating_sub(following.unsettled_since_ms);
        let phase_ms = now_ms.saturating_sub(following.phase_since_ms);
        let is_due = match following.phase {
            Phase::Looking => phase_ms >= LOOK_AGAIN_MS,
            Phase::Asked(_) => phase_ms >= ANSWER_MS,
            // A claim needs no timeout here, because every store call has one.
            Phase::Claiming | Phase::Settled(_) => false,
        };

        if waited_ms >= OWNER_WAIT_MS {
            self.refuse_waiting(&ErrorCode::OwnerUnreachable.into());
        }
        if is_due {
            self.read_producer_node();
        }

        if is_due && self.settle_if_used(myself) {
            return;
        }
        self.wake_in(myself, LOOK_AGAIN_MS);
    }

    /// Rejects all forwarded requests and deferred commands.
    pub(super) fn refuse_waiting(&mut self, refusal: &Refusal) {
        if let Role::Follower(following) = &mut self.role {
            for waiting in std::mem::take(&mut following.requests) {
                waiting.refuse(refusal);
            }
        }
        for command in std::mem::take(&mut self.held) {
            command.refuse(refusal);
        }
    }

    pub(super) fn wake_in(&mut self, myself: &ActorRef<Wake>, ms: u64) {
        let due_ms = self.registry.context.environment.monotonic_ms() + ms;
        if self.wake_due_ms.is_none() {
            self.wake_due_ms = Some(due_ms);
            myself.send_after(Duration::from_millis(ms), || Wake::Work);
        }
    }

    /// Defers a command that must wait until the owner is known or the log has caught up. Returns
    /// the command if it can run now.
    pub(super) fn hold(
        &mut self,
        myself: &ActorRef<Wake>,
        command: StreamCommand,
    ) -> Option<StreamCommand> {
        match &mut self.role {
            Role::Owner(owning) if !owning.leaving => Some(command),
            // This owner is handing the stream over, so writes must wait for the next owner.
            Role::Owner(_) => match command {
                StreamCommand::Emit { .. }
                | StreamCommand::Finish { .. }
                | StreamCommand::Reassign { .. } => {
                    self.held_or_refused(command);
                    None
                }
                other => Some(other),
            },
            Role::Follower(following) => match command {
                StreamCommand::Attach { .. } | StreamCommand::Read { .. } => {
                    let is_behind =
                        following.awaits_record || self.log.last_seq() < following.caught_up_at;
                    if following.is_settled() && following.wants_chunks && !is_behind {
                        return Some(command);
                    }
                    self.held.push(command);
                    if !std::mem::replace(&mut following.wants_chunks, true) {
                        self.settle(myself);
                    }
                    None
                }
                // This node is claiming the stream and may be about to become the owner. Defer
                // other nodes' requests until the result is known.
                StreamCommand::Peer {
                    what: StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. },
                    ..
                } if following.phase == Phase::Claiming => {
                    self.held_or_refused(command);
                    None
                }
                other => Some(other),
            },
        }
    }

    /// Defers a command, or rejects it if too many commands are deferred already.
    fn held_or_refused(&mut self, command: StreamCommand) {
        if self.held.len() < INBOX_COMMANDS_MAX {
            self.held.push(command);
        } else {
            command.refuse(&ErrorCode::Overloaded.into());
        }
    }

    /// Handles another node's message while this node is a follower. The sender is either the
    /// owner, or a node that wrongly believes that this node is the owner.
    pub(super) fn hear_owner(
        &mut self,
        myself: &ActorRef<Wake>,
        node: NodeKey,
        follow: u64,
        message: StreamPeerMessage,
    ) {
        let now_ms = self.registry.context.environment.monotonic_ms();
        let Role::Follower(following) = &mut self.role else {
            return;
        };

        match message {
            StreamPeerMessage::Release => {
                let _gone = self.tell(node, follow, StreamPeerMessage::Released);
                return;
            }
            StreamPeerMessage::Follow { .. } | StreamPeerMessage::Request { .. } => {
                let _gone = self.tell(node, follow, StreamPeerMessage::NotOwner);
                return self.read_producer_node();
            }
            StreamPeerMessage::Unfollow | StreamPeerMessage::Released => return,
            StreamPeerMessage::Moved {
                producer_node,
                epoch,
            } => {
                return self.moved(myself, producer_node, epoch);
            }
            StreamPeerMessage::Following { .. }
            | StreamPeerMessage::Chunks { .. }
            | StreamPeerMessage::Changed
            | StreamPeerMessage::NotOwner
            | StreamPeerMessage::Responses(_) => {
                if following.follow != follow || following.owner() != Some(&node) {
                    return;
                }
            }
        }

        match message {
            StreamPeerMessage::Following {
                epoch,
                first_seq,
                from,
                last_seq,
                updated_at,
            } => {
                if epoch < self.epoch && epoch != 0 {
                    // The sender has an outdated epoch, so it is no longer the owner. It will find
                    // that out from the newer epoch in this node's follow request. Keep looking for
                    // the real owner.
                    self.look_again(myself, now_ms);
                    return;
                }

                following.enter(Phase::Settled(node), now_ms);
                let wants_chunks = following.wants_chunks;
                following.caught_up_at = if wants_chunks { last_seq } else { 0 };
                following.awaits_record = updated_at != self.task.updated_at;
                self.epoch = self.epoch.max(epoch);
                self.stored_from = first_seq;
                if wants_chunks {
                    // The owner sends only the chunks after `from`. Readers can get the earlier
                    // chunks from the store.
                    self.log.skip_to(from);
                    self.shown_seq = self.log.last_seq();
                    self.catch_up_all_readers();
                }

                if updated_at != self.task.updated_at {
                    self.registry.clone().read_task(self.handle.clone());
                }

                self.run_held_again = true;
                self.send_requests(true);
            }
            StreamPeerMessage::Chunks { chunks } => self.take_chunks(myself, chunks),
            StreamPeerMessage::Changed => self.registry.clone().read_task(self.handle.clone()),
            StreamPeerMessage::NotOwner => self.look_again(myself, now_ms),
            StreamPeerMessage::Responses(answers) => self.take_answers(answers),
            _ => {}
        }
    }

    /// Adds chunks from the owner to the local log, and delivers them to the readers. If there is a
    /// gap, this node subscribes to the owner again.
    fn take_chunks(&mut self, myself: &ActorRef<Wake>, chunks: Vec<WireChunk>) {
        let mut fresh = Vec::with_capacity(chunks.len());
        for chunk in chunks.into_iter().map(Chunk::from) {
            if chunk.seq <= self.log.last_seq() {
                continue;
            }
            if !self.log.append_durable(chunk.clone()) {
                tracing::error!(task = %self.task.id, seq = chunk.seq, "some chunks did not arrive from the \
                    stream's owner node");
                self.settle(myself);
                break;
            }
            fresh.push(chunk);
        }

        if let Role::Follower(following) = &self.role {
            self.run_held_again |=
                !self.held.is_empty() && self.log.last_seq() >= following.caught_up_at;
        }

        if !fresh.is_empty() {
            if let (Ok(status), None) = (self.task.status.after(TaskAction::Emit), &self.task.queue)
            {
                self.task.status = status;
            }
            self.deliver_chunks(&fresh);
        }

        self.count_bytes();
    }

    /// Applies the final record and the last chunks of an ended task, which were read from the
    /// store. The store is complete at this point, so the owner is not consulted.
    pub(super) fn end_read(&mut self, head: StreamHead) {
        self.stored_from = head.first_seq;
        self.go_on_from_store(head.last_seq, head.newest_chunks);
        self.task_read(Ok(head.task));
        self.count_bytes();
    }

    /// Applies a task record read from the store.
    pub(super) fn task_read(&mut self, read: Result<Task, StoreError>) {
        // Let the waiting readers proceed even if the read failed. In that case, they see the
        // cached task record.
        if let Role::Follower(following) = &mut self.role {
            self.run_held_again |= std::mem::take(&mut following.awaits_record);
        }

        match read {
            Ok(task) if task.supersedes(&self.task) => {
                let changed = task.parties() != self.task.parties();
                self.task = task;
                self.ending = TaskOutcome::from_task(&self.task);
                if changed {
                    self.parties_changed();
                }
                self.catch_up_all_readers();
            }
            Ok(_) => {}
            Err(error) => {
                tracing::error!(%error, task = %self.task.id, "cannot read a task's outcome");
                self.registry.clone().read_task(self.handle.clone());
            }
        }
    }

    /// Notifies the owner that this node has stopped following.
    pub(super) fn unfollow(&self) {
        if let Role::Follower(following) = &self.role
            && let Some(owner) = following.owner()
        {
            let _gone = self.tell(owner.clone(), following.follow, StreamPeerMessage::Unfollow);
        }
    }

    /// Repeats the follow request, in case the owner dropped this follower unnoticed.
    pub(super) fn remind_owner(&mut self, myself: &ActorRef<Wake>) {
        let Role::Follower(following) = &self.role else {
            return;
        };
        match &following.phase {
            Phase::Settled(owner) => {
                let _gone =
                    self.ask_to_follow(owner.clone(), following.follow, following.wants_chunks);
            }
            _ => self.wake_in(myself, LOOK_AGAIN_MS),
        }
    }

    /// Unsubscribes from chunks when there are no local readers.
    pub(super) fn mind_readers(&mut self, myself: &ActorRef<Wake>) {
        let wants = self.wants_chunks();
        if let Role::Follower(following) = &mut self.role
            && following.wants_chunks
            && !wants
        {
            following.wants_chunks = false;
            self.settle(myself);
        }
    }
}
