//! The lifecycle of one hosted agent instance on the node that owns it, as a pure state machine.
//!
//! The instance sleeps until an event arrives. The owner node then starts it in three steps:
//!
//! 1. It finds a host.
//! 2. It *claims* the instance in the store. This increments the instance's epoch. The store
//!    rejects writes that carry an older epoch.
//! 3. It sends the stored state to the host.
//!
//! The time from this start until the instance stops is a *run*. Every failure is handled by
//! starting a new run from the stored state, so no other coordination is needed.
//!
//! # Layout
//! This file starts and ends runs. The rest of the work is divided among these modules:
//! * `queue`: the events that wait for a host
//! * `clients`: the connected clients
//! * `run`: the current run
//! * `unapplied_frames`: the host's frames that wait for a write to the store
//! * `start_attempts`: the search for a host
//! * `store_access`: the store operation in progress
//! * `departed`: the clients that left before the instance could start
//! * `dispatch` and `rejection`: sending events to the host, or failing them
//! * `host_frames`: applying the host's frames
//! * `effects`: the actions that the caller must perform
//! * `dormant`: the compact form of a sleeping instance
//!
//! A `Fenced` result means that the store rejected a write because of its epoch. The state is
//! *verified* unless another node may have changed it since this node read it.

mod clients;
mod connection_ids;
mod departed;
mod dispatch;
mod dormant;
mod effects;
mod host_frames;
mod queue;
mod rejection;
mod run;
mod start_attempts;
mod store_access;
#[cfg(test)]
mod tests;
mod unapplied_frames;

use std::sync::Arc;

use smol_str::SmolStr;

use self::clients::InstanceClients;
use self::dispatch::InstanceEventDispatcher;
pub use self::dormant::DormantInstance;
use self::effects::InstanceEffects;
use self::host_frames::HostFrameHandler;
use self::queue::{InstanceEventQueue, InstanceEventSource, QueuedInstanceEvent};
use self::run::{HostedRun, HostedRunPhase, MOVE_DURATION_MAX_MS};
use self::start_attempts::StartAttempts;
use self::store_access::InstanceStoreAccess;
use super::client::MESSAGE_LOST;
use super::edge::ClientProfile;
use super::event::{ConnectionClose, InstanceEvent};
use super::frame::{
    self, AgentCallRequest, ClassDeclaration, FromHost, HostRequest, InstanceFrame, StopReason,
    ToHost,
};
use super::names::InstanceKey;
use super::relay::{
    EdgeMessage, HostCommand, HostUpdate, HostedMessage, InstanceFailure, ResponsePart,
    SequencedEvent,
};
use super::sizes::HostedSizeLimits;
use super::storage::{
    ClaimedInstance, HostRequestResult, InstanceStoreCommand, InstanceStoreOperation,
    InstanceStoreResult,
};
use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::limits::Limits;

/// The host on which an instance's code runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPlacement {
    /// The node that the host is connected to.
    pub node: NodeKey,
    /// Identifies the host on that node.
    pub session: SmolStr,
    /// The id of the run.
    pub run_id: u64,
    /// The class as this host declares it.
    pub class: ClassDeclaration,
}

/// An input to the state machine.
#[derive(Debug)]
pub enum InstanceInput {
    /// A message from a client or a caller on the given node.
    FromEdge(NodeKey, EdgeMessage),
    /// The result of [`InstanceEffect::FindHost`].
    Placed(Box<HostPlacement>),
    /// A host may have become available.
    HostsChanged,
    /// An update from the node that is connected to the host. The number is the id of the run.
    HostUpdate(u64, HostUpdate),
    /// A frame from a host that is connected to this node. The values are the run's id, the parsed
    /// frame and its size in bytes.
    InstanceFrame(u64, InstanceFrame, usize),
    /// The result of [`InstanceEffect::Store`].
    StoreFinished(InstanceStoreResult),
    /// The run id, the request id and the result of an [`InstanceEffect::Call`].
    CallFinished(u64, u64, HostRequestResult),
    /// This node has become the instance's owner (`true`), or has stopped being its owner.
    OwnershipChanged(bool),
    /// A node is down, or messages to and from it may have been lost.
    NodeLost(NodeKey),
    /// The instance must check its state against the store, because another node may have run the
    /// instance and changed the state.
    VerifyState,
    /// The deadline from [`HostedInstance::due_ms`] has passed.
    DeadlinePassed,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum InstanceEffect {
    Send(NodeKey, HostedMessage),
    /// Find a host for the instance. If none is available, the caller must send `HostsChanged` once
    /// a host may have become available.
    FindHost,
    /// The instance no longer needs a host.
    CancelHostSearch,
    Store(InstanceStoreOperation),
    /// Call another agent. The numbers are the run id and the request id.
    Call(u64, u64, Box<AgentCallRequest>),
    /// Close a client's socket on the given node. If that node is unreachable, the caller must
    /// close the socket later, when the node is back. The socket must not stay open, because the
    /// agent's code has been told that the client left.
    DisconnectClient(NodeKey, u64),
    /// Log that a client's messages were dropped, because it left and the instance could not take them.
    ReportDroppedMessages,
}

#[derive(Debug)]
pub struct HostedInstance {
    key: InstanceKey,
    limits: Arc<Limits>,
    now_ms: u64,
    is_owner: bool,
    queue: InstanceEventQueue,
    clients: InstanceClients,
    run: HostedRun,
    start_attempts: StartAttempts,
    store: InstanceStoreAccess,
    effects: InstanceEffects,
}

impl HostedInstance {
    /// The longest time that an instance takes to leave a node or a host.
    pub const MOVE_TIMEOUT_MS: u64 = MOVE_DURATION_MAX_MS;

    #[must_use]
    pub fn new(key: InstanceKey, limits: Arc<Limits>, is_owner: bool) -> Self {
        Self {
            key,
            limits,
            now_ms: 0,
            is_owner,
            queue: InstanceEventQueue::default(),
            clients: InstanceClients::default(),
            run: HostedRun::default(),
            start_attempts: StartAttempts::default(),
            store: InstanceStoreAccess::default(),
            effects: InstanceEffects::default(),
        }
    }

    /// Returns whether the instance has nothing to do until the next input.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        !self.run.is_placed() && !self.store.is_busy() && self.due_ms().is_none()
    }

    /// Returns whether the instance can be dropped.
    #[must_use]
    pub fn can_be_dropped(&self) -> bool {
        self.is_asleep() && self.clients.is_empty() && self.queue.is_empty()
    }

    /// Returns the time at which the instance next needs [`InstanceInput::DeadlinePassed`].
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        let unreachable_due_ms = if self.is_owner {
            self.clients.unreachable_due_ms()
        } else {
            None
        };
        let deadlines = [
            self.start_attempts.due_ms(self.now_ms),
            self.run.stop_due_ms(self.now_ms),
            self.queue.due_ms(),
            self.clients.resend_due_ms(),
            self.clients.connection_ids.due_ms(),
            unreachable_due_ms,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Applies an input and returns its effects.
    #[must_use]
    pub fn handle_input(&mut self, input: InstanceInput, now_ms: u64) -> Vec<InstanceEffect> {
        self.now_ms = now_ms;
        let current_run_id = self.run.id();

        match input {
            InstanceInput::FromEdge(node, message) => self.handle_edge_message(node, message),
            InstanceInput::Placed(placement) => self.begin_run(placement),
            InstanceInput::HostsChanged => self.start_attempts.end_search(),
            InstanceInput::HostUpdate(run_id, update) if run_id == current_run_id => {
                self.handle_host_update(update)
            }
            InstanceInput::InstanceFrame(run_id, frame, bytes) if run_id == current_run_id => {
                self.receive_frame(frame, bytes)
            }
            InstanceInput::CallFinished(run_id, request_id, result) if run_id == current_run_id => {
                self.run.calls_in_progress -= 1;
                self.run
                    .send_frame(&ToHost::response(request_id, &result), &mut self.effects);
            }
            // These inputs belong to an earlier run.
            InstanceInput::HostUpdate(..)
            | InstanceInput::InstanceFrame(..)
            | InstanceInput::CallFinished(..) => {}
            InstanceInput::StoreFinished(result) => self.handle_store_result(result),
            InstanceInput::OwnershipChanged(is_owner) => self.is_owner = is_owner,
            InstanceInput::NodeLost(node) => self.handle_node_lost(&node),
            InstanceInput::VerifyState => self.store.require_verification(),
            InstanceInput::DeadlinePassed => self.handle_deadlines(),
        }

        self.advance();
        self.effects.take()
    }

    /// Acknowledges the frames that were received from the host. The node that is connected to the
    /// host stops reading if too many frames are unacknowledged. Call this once after each batch of
    /// inputs.
    #[must_use]
    pub fn acknowledge_frames(&mut self) -> Option<InstanceEffect> {
        let bytes = std::mem::take(&mut self.run.unacknowledged_bytes);
        if bytes == 0 {
            return None;
        }

        self.run
            .send_command(HostCommand::Acknowledge(bytes), &mut self.effects);
        self.effects.take().pop()
    }

    /// Shuts the instance down after an internal error. All later clients and callers are rejected.
    #[must_use]
    pub fn fail(&mut self) -> Vec<InstanceEffect> {
        self.abort_run();
        self.clients
            .dismiss_all(1011, "internal server error", &mut self.effects);
        self.handle_input(InstanceInput::OwnershipChanged(false), self.now_ms)
    }

    /// Converts a sleeping instance into a form that uses less memory. Returns `None` if the
    /// instance holds any data other than its list of clients. After a successful conversion, the
    /// caller must drop the instance.
    pub fn make_dormant(&mut self) -> Option<DormantInstance> {
        let has_only_clients = self.is_owner
            && !self.start_attempts.has_failures()
            && self.store.is_verified()
            && self.is_asleep()
            && self.queue.is_empty();
        has_only_clients.then(|| DormantInstance(self.clients.take_compact()))
    }

    fn dispatcher(&mut self) -> InstanceEventDispatcher<'_> {
        InstanceEventDispatcher {
            limits: &self.limits,
            now_ms: self.now_ms,
            queue: &mut self.queue,
            clients: &mut self.clients,
            run: &mut self.run,
            effects: &mut self.effects,
        }
    }

    fn frame_handler(&mut self) -> HostFrameHandler<'_> {
        HostFrameHandler {
            key: &self.key,
            limits: &self.limits,
            now_ms: self.now_ms,
            queue: &mut self.queue,
            clients: &mut self.clients,
            run: &mut self.run,
            effects: &mut self.effects,
        }
    }

    /// Advances the state machine as far as possible.
    fn advance(&mut self) {
        self.stop_if_due();
        // If the state needs to be read from the store, start that read before the next write.
        // Otherwise, an instance that writes continuously would never get to read.
        self.synchronize_state();
        self.apply_stored_frames();
        self.stop_if_due();

        if !self.run.is_placed() && !self.is_owner {
            self.dispatcher().hand_over();
            self.store.cancel_verification();
            self.start_attempts.clear_delay();
        }

        self.synchronize_state();
        self.start_if_needed();
        if self.store.is_verified() {
            self.dispatcher().dispatch();
        }
        self.dispatcher().resume_clients();
    }

    fn handle_edge_message(&mut self, node: NodeKey, message: EdgeMessage) {
        match message {
            EdgeMessage::Join(client_id, profile) => self.add_client(node, client_id, *profile),
            EdgeMessage::Event(client_id, _) if !self.clients.contains(client_id) => {}
            EdgeMessage::Event(client_id, event)
                if matches!(event.event, InstanceEvent::Closed(_)) =>
            {
                self.handle_disconnect(client_id, event);
            }
            EdgeMessage::Event(client_id, event) => {
                self.dispatcher().accept_client_event(client_id, event)
            }
            EdgeMessage::Request(request_id, request)
                if request.event == InstanceEvent::Deleted && self.is_owner =>
            {
                self.dispatcher().clear_after_deletion();
                self.abort_run();
                self.effects.respond(
                    &InstanceEventSource::Request(node, request_id),
                    ResponsePart::End,
                );
            }
            EdgeMessage::Request(request_id, request) => {
                self.dispatcher().accept_request(node, request_id, *request)
            }
            EdgeMessage::ReadProgress(request_id, bytes) => {
                self.dispatcher()
                    .forward_read_progress(&InstanceEventSource::Request(node, request_id), bytes);
            }
            EdgeMessage::Pong(client_id) => self.dispatcher().accept_pong(client_id),
            EdgeMessage::Cancel(request_id) => {
                let caller = InstanceEventSource::Request(node, request_id);
                self.dispatcher().cancel(|source| *source == caller);
            }
        }
    }

    fn add_client(&mut self, node: NodeKey, client_id: u64, profile: ClientProfile) {
        if self.clients.contains(client_id) {
            // The client is joining a second time. This happens when its node has lost the link to
            // this node, so the client has missed some output. The client is closed, which makes it
            // reconnect.
            return self
                .clients
                .close(client_id, 1012, MESSAGE_LOST, &mut self.effects);
        }

        // If the agent's code has seen this client before, the client was already connected while
        // another node ran the instance. That node may have changed the state, so check the state
        // against the store.
        let is_returning = profile.is_accepted || profile.is_connect_finished;
        if is_returning {
            self.store.require_verification();
        }
        if profile.is_connect_finished && self.run.phase != HostedRunPhase::NotStarted {
            for frame in frame::connection_frames(self.run.id(), [(client_id, &profile)]) {
                self.run
                    .send_command(HostCommand::Frame(frame), &mut self.effects);
            }
        }
        self.clients.insert(client_id, node, profile, is_returning);

        let clients_max = self.limits.hosted_connections_max;
        if !is_returning && self.clients.len() > clients_max {
            let reason = format!("an agent can have at most {clients_max} connections");
            self.clients
                .dismiss(client_id, 1013, &reason, &mut self.effects);
        }
    }

    fn handle_disconnect(&mut self, client_id: u64, close_event: SequencedEvent) {
        let is_start_blocked =
            self.start_attempts.is_searching() || self.start_attempts.is_delayed(self.now_ms);
        self.dispatcher()
            .accept_disconnect(client_id, close_event, is_start_blocked);
    }

    fn handle_node_lost(&mut self, node: &NodeKey) {
        self.clients.mark_node_lost(node, self.now_ms);
        self.dispatcher().cancel(
            |source| matches!(source, InstanceEventSource::Request(caller_node, _) if caller_node == node),
        );

        let has_host_there = self
            .run
            .placement
            .as_ref()
            .is_some_and(|placement| placement.node == *node);
        if has_host_there {
            self.handle_host_lost();
        }
    }

    fn handle_deadlines(&mut self) {
        let is_waiting_for_host = self.start_attempts.is_searching();
        self.dispatcher().reject_expired(is_waiting_for_host);
        self.clients.mark_due_resends(self.now_ms);
        while let Some(connection_id) = self.clients.connection_ids.pop_due(self.now_ms) {
            self.dispatcher().resume_newcomers(&connection_id);
        }

        // Disconnect the clients whose node cannot be reached. Skip this if the instance is moving
        // to another node, because that node may still be able to reach them.
        while self.is_owner
            && let Some(client_id) = self.clients.pop_unreachable(self.now_ms)
        {
            let Some(client) = self.clients.get(client_id) else {
                continue;
            };

            self.effects.push(InstanceEffect::DisconnectClient(
                client.node.clone(),
                client_id,
            ));
            // The sequence numbers of a client's real events start at 1. This close event did not
            // come from the client, so it gets the number 0.
            let close_event = SequencedEvent {
                seq: 0,
                event: InstanceEvent::Closed(ConnectionClose::abnormal()),
                is_redelivery: false,
            };
            self.handle_disconnect(client_id, close_event);
        }
    }

    fn start_if_needed(&mut self) {
        if self.queue.is_empty() {
            self.start_attempts.cancel_search(&mut self.effects);
        }
        if self.run.is_placed() || self.store.is_busy() {
            return;
        }

        if let Some(epoch) = self.store.cleanup_epoch.take() {
            self.store.begin(
                InstanceStoreOperation::DeleteIfEmpty(epoch),
                &mut self.effects,
            );
        } else if !self.queue.is_empty() {
            self.start_attempts.search(self.now_ms, &mut self.effects);
        }
    }

    /// Reserves a slot on the chosen host, and claims the instance in the store.
    fn begin_run(&mut self, placement: Box<HostPlacement>) {
        self.start_attempts.end_search();
        self.run.placement = Some(placement);
        self.run.send_command(
            HostCommand::ReserveSlot(self.key.clone()),
            &mut self.effects,
        );
        self.store
            .begin(InstanceStoreOperation::Claim, &mut self.effects);
    }

    /// Sends the host everything that it needs to start the instance.
    fn start_on_host(&mut self, claimed: ClaimedInstance) {
        let ClaimedInstance {
            epoch,
            state,
            pages,
            has_timers,
        } = claimed;
        let Some(class) = self.run.class() else {
            // The run ended while this node was still claiming the instance. The claim created a
            // row in the store, so mark that row for deletion if it has no state.
            self.store.cleanup_epoch = state.is_none().then_some(epoch);
            return;
        };

        self.clients.apply_class(class, &mut self.effects);
        self.clients
            .send_stored_state(state.as_ref(), self.now_ms, &mut self.effects);

        let run_id = self.run.id();
        let connected_clients = self.clients.connected_profiles();
        let start = ToHost::Start {
            run_id,
            class: &self.key.class,
            name: &self.key.name,
            epoch,
            state: state.as_ref(),
            props: self.queue.props(),
            connections: connected_clients.len(),
            pages: pages.put.len(),
            timers: has_timers,
        };

        let mut frames = vec![start.to_json()];
        frames.extend(frame::connection_frames(run_id, connected_clients));
        frames.extend(frame::page_frames(run_id, &pages));
        for frame in frames {
            self.run
                .send_command(HostCommand::Frame(frame), &mut self.effects);
        }

        self.run.phase = HostedRunPhase::Starting;
        self.run.epoch = epoch;
        self.run.state = state;
    }

    /// Handles the result of the agent's `onStart` handler. A failed start is retried after a
    /// delay.
    fn handle_start_result(&mut self, has_succeeded: bool) {
        if has_succeeded {
            self.start_attempts.record_success();
            if self.run.phase == HostedRunPhase::Starting {
                self.run.phase = HostedRunPhase::Running;
            }
            return;
        }

        self.end_run();
        let has_failed_too_often = self.start_attempts.record_failure(self.now_ms);
        if has_failed_too_often {
            self.dispatcher().reject_queued(
                |_| true,
                InstanceFailure::StartFailed,
                "the agent could not be started",
            );
        }
    }

    fn handle_host_update(&mut self, update: HostUpdate) {
        match update {
            HostUpdate::Frame(text) => {
                if let Ok(FromHost::Instance(_, frame)) =
                    frame::parse(&text, HostedSizeLimits::UNCHECKED)
                {
                    self.receive_frame(frame, text.len());
                }
            }
            HostUpdate::Lost => self.handle_host_lost(),
            HostUpdate::Draining => self.run.is_host_draining = true,
            HostUpdate::HasCapacity(has_capacity) => self.run.is_host_full = !has_capacity,
        }
    }

    fn receive_frame(&mut self, frame: InstanceFrame, bytes: usize) {
        self.run.unacknowledged_bytes += bytes;
        if matches!(
            self.run.phase,
            HostedRunPhase::NotStarted | HostedRunPhase::HostLost
        ) {
            return;
        }

        self.run.unapplied.push(frame, bytes);
        if self.run.unapplied.bytes() > self.limits.hosted_unstored_bytes_max {
            self.abort_run();
        }
    }

    /// Applies the host's frames in order. Stops at the first frame whose change has not been
    /// stored yet, and starts writing that change to the store.
    fn apply_stored_frames(&mut self) {
        loop {
            if self.run.unapplied.is_waiting_for_store() && !self.run.is_deleted {
                if !self.store.is_busy() {
                    let operation = self.run.next_store_operation();
                    self.store.begin(operation, &mut self.effects);
                }
                return;
            }

            let Some(frame) = self.run.unapplied.pop() else {
                return;
            };
            self.apply_frame(frame);
        }
    }

    fn apply_frame(&mut self, frame: InstanceFrame) {
        match frame {
            // The event id 0 is reserved for the result of starting the instance.
            InstanceFrame::Done { event: 0, result } => self.handle_start_result(result.is_ok()),
            InstanceFrame::Idle => {
                let is_still_idle = self.run.phase == HostedRunPhase::Running
                    && self.run.in_flight.is_empty()
                    && self.queue.is_empty();
                if is_still_idle {
                    self.run
                        .stop(StopReason::Idle, self.now_ms, &mut self.effects);
                }
            }
            InstanceFrame::Stopped if self.run.phase == HostedRunPhase::HostLost => {
                self.end_lost_run()
            }
            InstanceFrame::Stopped => self.end_run(),
            output => self.frame_handler().apply(output),
        }
    }

    /// Handles the result of a store operation. A new run of the instance never begins while an
    /// operation is in progress. So if there is a current run, the result cannot be left over from
    /// an earlier run.
    fn handle_store_result(&mut self, result: InstanceStoreResult) {
        self.store.record_finished();
        match result {
            InstanceStoreResult::Claimed(claimed) => self.start_on_host(*claimed),
            InstanceStoreResult::Written => self.run.unapplied.finish_save(),
            InstanceStoreResult::CommandFinished(result) => self.handle_command_result(&result),
            InstanceStoreResult::Read(row) => self.verify_against_store(row),
            InstanceStoreResult::Fenced => {
                self.abort_run();
                // Another node has claimed the instance. Wait before claiming it back, because both
                // nodes may believe that they are the owner. Without the delay, they would take the
                // instance from each other in a tight loop.
                self.start_attempts.delay(self.now_ms);
            }
            InstanceStoreResult::OverQuota => {
                self.end_run();
                self.dispatcher().reject_queued(
                    |_| true,
                    InstanceFailure::NotRun,
                    "the agent cannot be created, because the owner's stored data has reached its quota",
                );
            }
            InstanceStoreResult::ClassFull => {
                self.end_run();
                self.dispatcher().reject_queued(
                    |_| true,
                    InstanceFailure::NotRun,
                    "this class has reached its limit of agent instances. Delete unused \
                     instances, or ask the operator to raise the limit",
                );
            }
            InstanceStoreResult::Unavailable => {
                if self.run.phase == HostedRunPhase::NotStarted {
                    self.end_run();
                }
                self.store.retry_verification();
                self.start_attempts.delay(self.now_ms);
            }
        }
    }

    /// Passes the result of a store command to the code that requested it.
    fn handle_command_result(&mut self, result: &HostRequestResult) {
        let Some(InstanceFrame::Request(request_id, HostRequest::Store(command))) =
            self.run.unapplied.pop()
        else {
            return;
        };

        self.run
            .send_frame(&ToHost::response(request_id, result), &mut self.effects);
        if result.is_err() {
            return;
        }

        let changed_timer_id = match command {
            InstanceStoreCommand::Delete => return self.handle_deleted_by_code(),
            InstanceStoreCommand::CancelTimer(timer_id) => Some(timer_id),
            InstanceStoreCommand::SetTimer(request) => request.id,
            InstanceStoreCommand::ListTimers(..) => None,
        };

        // The agent's code has replaced or cancelled a timer. An event that fires the old timer may
        // already be queued, especially if that timer is what woke the instance. Drop any such
        // event.
        if let Some(timer_id) = changed_timer_id {
            self.dispatcher().reject_queued(
                |queued: &QueuedInstanceEvent| matches!(&queued.event, InstanceEvent::Timer(firing) if firing.timer.id == timer_id),
                InstanceFailure::NotRun,
                "the timer was changed while it was waiting to run, so this run was skipped",
            );
        }
    }

    fn handle_deleted_by_code(&mut self) {
        self.run.is_deleted = true;
        self.run.state = None;
        self.dispatcher().clear_after_deletion();
        if matches!(
            self.run.phase,
            HostedRunPhase::Starting | HostedRunPhase::Running
        ) {
            self.run
                .stop(StopReason::Deleted, self.now_ms, &mut self.effects);
        }
    }

    /// Sends the state to the clients that need it. If the state is not loaded or may be out of
    /// date, it is read from the store first.
    fn synchronize_state(&mut self) {
        if self.store.is_verified() && self.clients.has_stale() {
            if self.run.phase == HostedRunPhase::NotStarted {
                self.store.require_verification();
            } else {
                self.clients.send_state_to_stale(
                    self.run.state.as_ref(),
                    self.now_ms,
                    &mut self.effects,
                );
            }
        }

        if !self.start_attempts.is_delayed(self.now_ms) {
            self.store.begin_verification(&mut self.effects);
        }
    }

    /// Compares the stored epoch and state with this node's view. A different epoch means that
    /// another node has started the instance.
    fn verify_against_store(&mut self, row: Option<(u64, Option<Json>)>) {
        if !self.store.finish_verification() {
            return;
        }

        let (epoch, state) = row.unwrap_or_default();
        if !self.run.is_placed() {
            self.clients
                .send_stored_state(state.as_ref(), self.now_ms, &mut self.effects);
        } else if epoch != self.run.epoch && !self.run.is_deleted {
            self.abort_run();
        }
    }

    /// Stops the run if the instance must move to another host or node, and gives up on a host that
    /// does not confirm a stop in time.
    fn stop_if_due(&mut self) {
        let must_move = self.run.is_host_draining || !self.is_owner;
        match self.run.phase {
            HostedRunPhase::Stopping { deadline_ms } if self.now_ms >= deadline_ms => {
                self.handle_host_lost()
            }
            HostedRunPhase::NotStarted if must_move => self.end_run(),
            HostedRunPhase::Starting | HostedRunPhase::Running if must_move => {
                let reason = if self.is_owner {
                    StopReason::Drain
                } else {
                    StopReason::Moved
                };
                self.run
                    .stop_when_idle(reason, self.now_ms, &mut self.effects);
            }
            _ => self.run.moving_since_ms = None,
        }
    }

    /// Handles the loss of the host. The frames that the host had already sent are still applied,
    /// and then the run ends.
    fn handle_host_lost(&mut self) {
        // The host may still be running, for example if it is only slow or a message from its node
        // was lost. It is therefore told to stop.
        self.run.stop_immediately(&mut self.effects);
        if self.run.unapplied.is_empty() {
            return self.end_lost_run();
        }

        self.run.phase = HostedRunPhase::HostLost;
        self.run.unapplied.push(InstanceFrame::Stopped, 0);
    }

    /// Ends the run at once, and discards the host's frames that have not been applied yet. The
    /// clients may then have a different state than the store, so the state is read again.
    fn abort_run(&mut self) {
        self.run.stop_immediately(&mut self.effects);
        self.end_lost_run();
        self.store.require_verification();
    }

    /// Ends a run that the host did not end itself.
    fn end_lost_run(&mut self) {
        let has_started = self.run.phase != HostedRunPhase::NotStarted;
        if has_started
            && self
                .run
                .class()
                .is_some_and(|class| class.closes_clients_on_interruption)
        {
            self.clients.force_reconnect(&mut self.effects);
        }
        self.end_run();
    }

    /// Frees the host's slot, and retries or rejects the events that the host had not finished.
    fn end_run(&mut self) {
        self.run
            .send_command(HostCommand::ReleaseSlot, &mut self.effects);
        let Some(placement) = self.run.placement.take() else {
            return;
        };

        let run = std::mem::take(&mut self.run);
        if run.phase != HostedRunPhase::NotStarted {
            self.clients.record_final_state(run.state.as_ref());
            // Claiming the instance created a row in the store. If the run stored no state, that
            // row may still be empty, so it is marked for cleanup.
            self.store.cleanup_epoch =
                (run.state.is_none() && !run.is_deleted).then_some(run.epoch);
        }
        self.dispatcher()
            .retry_or_reject(run.in_flight, placement.class.redelivers_messages);
    }
}
