//! The session of a host. The session forwards frames between the host and the nodes that own its
//! instances, and applies backpressure in both directions. It survives a brief disconnection.
//!
//! The *link* counts the frames in both directions, and resends unacknowledged frames after a
//! reconnect, so that none is lost or repeated.

mod incoming;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::frame::{ClassDeclaration, Hello, StopReason, ToHost};
use muster_protocol::hosted::link::ResumableLink;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{HostCommand, HostOffer, HostUpdate, HostedMessage};
use muster_protocol::hosted::sizes::HostedSizeLimits;
use muster_protocol::wire::websocket::CloseCode;
use muster_store::types::ClassOwner;
use parking_lot::{Mutex, MutexGuard};
use smol_str::{SmolStr, format_smolstr};

use super::call_order::CallOrder;
use super::calls::AgentCalls;
use super::client_sessions::HostedClientSessions;
use super::host_socket::HostSocket;
use super::instances::InstanceRegistry;
use super::relay::HostedRelay;
use super::tunnels::{TunnelCarrier, Tunnels};
use crate::runtime::span;

/// How long a disconnected host has to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between acknowledgements to the host, which also serve as heartbeats. The timer
/// that sends them ticks every 500 ms, and one should go out on every third tick. The value is a
/// little under 1,500 ms, so that jitter cannot postpone a heartbeat to the fourth tick.
const ACK_INTERVAL_MS: u64 = 1_400;
/// A host that is silent for this long is considered dead or hung.
const SILENCE_TIMEOUT_MS: u64 = 8_000;
/// A host that keeps sending but reads nothing for this long is dropped, because its backlog would
/// grow without bound.
const STALL_TIMEOUT_MS: u64 = 30_000;
/// Reading from a host pauses once this many bytes from the host are waiting to be processed by
/// instances.
const UNPROCESSED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A host with this many unacknowledged bytes gets no new instances, because starting an instance
/// sends its whole database.
const BUSY_BACKLOG_BYTES: usize = 64 * 1024 * 1024;
/// The session ends if the host leaves more than this many bytes unacknowledged. Room for one
/// encoded database is added to this limit. The node stops sending events long before the limit, so
/// a host can reach it only by making requests without reading the responses.
const BACKLOG_BYTES_MAX: usize = 2 * BUSY_BACKLOG_BYTES;
/// A host has a limit on its events in progress. Even at that limit, each instance may still have a
/// few events in progress. The size of this reserve is the host's limit divided by this number.
///
/// The reserve prevents a deadlock. For example, instance A may use up the limit with events that
/// all wait for a call to instance B. Without a reserve, B could never receive those calls.
const EVENT_RESERVE_DIVISOR: usize = 100;

/// The credential with which a host has authenticated.
#[derive(Clone)]
pub struct HostIdentity {
    pub principal: Principal,
    pub agent: AgentId,
    /// The owner of the host's agent. That user's other agents may host the same classes.
    pub user: Option<UserId>,
}

impl HostIdentity {
    /// Returns the owners whose classes this host may run. If the host's agent belongs to a user,
    /// that user comes first in the list. The agent itself comes last. A class that has no owner
    /// yet is assigned to the first entry.
    pub(super) fn owners(&self) -> Vec<ClassOwner> {
        let user = self.user.map(|user| *user.as_bytes());
        user.into_iter().chain([*self.agent.as_bytes()]).collect()
    }
}

/// The parts of the node that all host sessions share.
pub(super) struct HostServices {
    pub relay: Arc<HostedRelay>,
    pub instances: Arc<InstanceRegistry>,
    pub calls: Arc<AgentCalls>,
    pub client_sessions: Arc<HostedClientSessions>,
}

/// A listener for the changes to a host's session that must be announced to the other nodes.
pub(super) trait HostSessionListener: Send + Sync {
    /// The host has started or stopped accepting instances.
    fn availability_changed(&self);
    fn session_ended(&self, session: &str);
}

pub(super) struct HostSession {
    pub session: SmolStr,
    pub identity: HostIdentity,
    classes: Vec<ClassDeclaration>,
    /// How many instances the host can run at once.
    slots: usize,
    pub sizes: HostedSizeLimits,
    tunnels: Arc<Tunnels<Self>>,
    services: Arc<HostServices>,
    listener: Arc<dyn HostSessionListener>,
    /// The lock is held while sending to owner nodes, which keeps frames in order across
    /// reconnects.
    state: Mutex<HostSessionState>,
}

#[derive(Default)]
struct HostSessionState {
    link: ResumableLink,
    /// `None` while the host is disconnected.
    socket: Option<Arc<HostSocket>>,
    /// How many sockets have been attached so far.
    sockets_attached: u64,
    acked_at_ms: u64,
    /// How many frames the host had acknowledged when it last made progress.
    acked_at_last_progress: u64,
    last_progress_at_ms: u64,
    /// The instances on this host, by run id.
    runs: BTreeMap<u64, RunOnHost>,
    /// The runs whose events are paused by backpressure.
    paused_runs: BTreeSet<u64>,
    /// The number of events in progress, summed over all runs.
    events_in_progress: usize,
    /// The number of unprocessed bytes, summed over all runs.
    unprocessed_bytes: usize,
    /// The number of unfinished calls that the host's process has made to hosted agents. Calls from
    /// inside an instance's code are not counted here.
    calls_in_progress: usize,
    call_order: CallOrder,
    /// Set while the host is draining. The socket is closed with this code once no instances are
    /// left.
    drain_close_code: Option<u16>,
    /// Whether reading is paused because the link to an owner node is congested.
    is_congested: bool,
    /// Whether a callback is waiting for the socket's output to drain.
    awaits_sink: bool,
    has_ended: bool,
}

/// One instance's run on this host.
struct RunOnHost {
    key: InstanceKey,
    owner: NodeKey,
    /// Whether the first frame of the run has been sent to the host.
    has_started: bool,
    /// The number of events that the host has been sent but has not yet begun to answer.
    events_in_progress: usize,
    /// The events whose response is being streamed. They do not count against the host's event
    /// limit.
    streaming_events: BTreeSet<u64>,
    /// The bytes that the host has sent for this run and that the owner node has not yet processed.
    unprocessed_bytes: usize,
}

impl HostSessionState {
    /// Returns whether the host accepts new instances.
    fn is_open(&self) -> bool {
        self.socket.is_some()
            && self.drain_close_code.is_none()
            && self.link.unacked_bytes() < BUSY_BACKLOG_BYTES
    }

    fn is_current_socket(&self, socket: &HostSocket) -> bool {
        self.socket
            .as_deref()
            .is_some_and(|current| std::ptr::eq(current, socket))
    }

    fn acknowledge(&mut self) {
        let ack = ToHost::Ack {
            frames_received: self.link.take_ack_count(),
        };
        if let Some(socket) = &self.socket {
            socket.write_control(&ack);
        }
    }

    /// Subtracts `bytes` from the count of unprocessed bytes. The host sent these bytes to the
    /// nodes that own its instances. Reading from the host pauses while the count is too high. If
    /// reading was paused, this wakes the socket so that it can resume.
    fn record_processed(&mut self, bytes: usize) {
        if self.unprocessed_bytes >= UNPROCESSED_BYTES_MAX
            && let Some(socket) = &self.socket
        {
            socket.sink.wake();
        }
        self.unprocessed_bytes -= bytes;
    }

    fn remove_run(&mut self, run_id: u64) {
        let Some(run) = self.runs.remove(&run_id) else {
            return;
        };
        self.paused_runs.remove(&run_id);
        self.events_in_progress -= run.events_in_progress;
        self.record_processed(run.unprocessed_bytes);
    }
}

impl HostSession {
    pub fn new(
        services: Arc<HostServices>,
        listener: Arc<dyn HostSessionListener>,
        identity: HostIdentity,
        hello: Hello,
    ) -> Arc<Self> {
        let session = format_smolstr!(
            "{:016x}",
            u64::from_be_bytes(services.relay.context.environment.random())
        );
        let Hello { classes, slots, .. } = hello;
        Arc::new_cyclic(|host| Self {
            tunnels: Tunnels::new(services.client_sessions.clone(), host.clone()),
            sizes: HostedSizeLimits::from_limits(&services.relay.context.limits),
            session,
            identity,
            classes,
            slots,
            services,
            listener,
            state: Mutex::default(),
        })
    }

    /// Builds the host's *offer*, which tells the other nodes its classes and its free capacity.
    pub fn offer(&self) -> HostOffer {
        let state = self.state.lock();
        let runs_marketplace_instance = self
            .classes
            .iter()
            .filter(|class| class.marketplace_instance.is_some())
            .any(|class| {
                state
                    .runs
                    .values()
                    .any(|run| class.is_marketplace_instance(&run.key))
            });
        HostOffer {
            session: self.session.clone(),
            agent: self.identity.agent,
            user: self.identity.user,
            credential: self.identity.principal.credential,
            classes: self.classes.clone(),
            slots: self.slots,
            running_instances: state.runs.len(),
            accepts_instances: state.is_open(),
            runs_marketplace_instance,
        }
    }

    pub fn may_read(&self) -> bool {
        let state = self.state.lock();
        state.has_ended || (!state.is_congested && state.unprocessed_bytes < UNPROCESSED_BYTES_MAX)
    }

    /// Reserves a slot for a run. Returns `false` if the host has no free slot.
    pub fn reserve(&self, run_id: u64, owner: &NodeKey, key: &InstanceKey) -> bool {
        let mut state = self.state.lock();
        let has_free_slot = state.is_open() && state.runs.len() < self.slots;
        if has_free_slot {
            let run = RunOnHost {
                key: key.clone(),
                owner: owner.clone(),
                has_started: false,
                events_in_progress: 0,
                streaming_events: BTreeSet::new(),
                unprocessed_bytes: 0,
            };
            state.runs.insert(run_id, run);
        }

        has_free_slot
    }

    /// Handles a command from the node that owns a run's instance.
    pub fn handle_command(self: &Arc<Self>, run_id: u64, command: HostCommand) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some(run) = state.runs.get_mut(&run_id) else {
            return;
        };

        match command {
            HostCommand::Event(frame) => {
                run.events_in_progress += 1;
                state.events_in_progress += 1;
                state.link.send(frame);
                if !self.accepts_events_from(state, run_id) && state.paused_runs.insert(run_id) {
                    self.notify_owner(state, run_id, HostUpdate::HasCapacity(false));
                }
            }
            // The host is too far behind to receive a new instance's database. Report the host as
            // lost, so that the owner starts the instance elsewhere.
            HostCommand::Frame(_)
                if !run.has_started && state.link.unacked_bytes() >= BUSY_BACKLOG_BYTES =>
            {
                self.notify_owner(state, run_id, HostUpdate::Lost);
                state.remove_run(run_id);
            }
            HostCommand::Frame(frame) => {
                run.has_started = true;
                state.link.send(frame);
            }
            HostCommand::Acknowledge(bytes) => {
                let bytes = bytes.min(run.unprocessed_bytes);
                run.unprocessed_bytes -= bytes;
                state.record_processed(bytes);
            }
            HostCommand::ReleaseSlot => state.remove_run(run_id),
            HostCommand::ReserveSlot(_) => {}
        }

        self.advance(guard);
    }

    /// Stops the instances whose owner node has been lost.
    pub fn stop_runs_owned_by(self: &Arc<Self>, node: &NodeKey) {
        let mut state = self.state.lock();
        let run_ids: Vec<_> = state
            .runs
            .iter()
            .filter(|(_, run)| run.owner == *node)
            .map(|(run_id, _)| *run_id)
            .collect();

        for run_id in run_ids {
            state.remove_run(run_id);
            let stop = ToHost::Stop {
                run_id,
                reason: StopReason::Moved,
                grace_ms: 0,
            };
            state.link.send(stop.to_json());
        }

        self.advance(state);
    }

    /// Returns whether a run may send the host more events.
    fn accepts_events_from(&self, state: &HostSessionState, run_id: u64) -> bool {
        let events_max = self
            .services
            .relay
            .context
            .limits
            .hosted_events_per_host_max;
        let is_within_reserve = || {
            state.runs.get(&run_id).is_some_and(|run| {
                run.events_in_progress < events_max.div_ceil(EVENT_RESERVE_DIVISOR)
            })
        };
        state.socket.is_some()
            && state.link.has_capacity()
            && (state.events_in_progress < events_max || is_within_reserve())
    }

    fn notify_owner(&self, state: &HostSessionState, run_id: u64, update: HostUpdate) -> bool {
        let run = state.runs.get(&run_id);
        run.is_some_and(|run| {
            self.services.relay.send(
                &run.owner,
                HostedMessage::FromHostNode(run.key.clone(), run_id, update),
            )
        })
    }

    fn notify_owners(&self, update: &HostUpdate) {
        let state = self.state.lock();
        for run_id in state.runs.keys() {
            self.notify_owner(&state, *run_id, update.clone());
        }
    }

    /// Resumes paused instances and writes pending frames. If the host is shutting down and has no
    /// instances left, this also closes the connection. Call it after every change to the session's
    /// state.
    fn advance(self: &Arc<Self>, mut guard: MutexGuard<'_, HostSessionState>) {
        let state = &mut *guard;
        let backlog_max =
            BACKLOG_BYTES_MAX.saturating_add(self.sizes.database_bytes_max.saturating_mul(2));
        if state.link.unacked_bytes() > backlog_max && !state.has_ended {
            if let Some(socket) = &state.socket {
                socket.sink.kill();
            }
            return self.end_session_locked(guard);
        }

        if state.link.has_capacity() {
            let resumed = state
                .paused_runs
                .iter()
                .copied()
                .filter(|run_id| self.accepts_events_from(state, *run_id));
            for run_id in resumed.collect::<Vec<_>>() {
                state.paused_runs.remove(&run_id);
                self.notify_owner(state, run_id, HostUpdate::HasCapacity(true));
            }
        }

        let Some(sink) = state.socket.as_ref().map(|socket| &socket.sink) else {
            return;
        };

        while state.link.has_unwritten()
            && sink.is_drained()
            && let Some(frame) = state.link.next_frame()
        {
            // This combines the frames of many instances into one write.
            sink.write_soon(|out| out.extend_from_slice(frame.as_bytes()));
        }

        if !state.link.has_unwritten() {
            if let Some(code) = state.drain_close_code
                && state.runs.is_empty()
                && state.calls_in_progress == 0
            {
                sink.close_as(code, "drained");
            }
        } else if !sink.is_closed() && !std::mem::replace(&mut state.awaits_sink, true) {
            let sink = sink.clone();
            let host = self.clone();
            drop(guard);
            sink.when_drained(Box::new(move || {
                let mut state = host.state.lock();
                state.awaits_sink = false;
                host.advance(state);
            }));
        }
    }

    /// Attaches a socket to the session. When the host resumes a session, `frames_received` is the
    /// number of frames that it has received so far. Returns `false` if the session cannot be
    /// resumed.
    ///
    /// `on_accepted` is called before the welcome frame is written, so that the connection is ready
    /// for the host's next frame.
    pub fn attach(
        self: &Arc<Self>,
        socket: &Arc<HostSocket>,
        frames_received: Option<u64>,
        warnings: &[String],
        on_accepted: impl FnOnce(),
    ) -> bool {
        let mut state = self.state.lock();
        if state.has_ended || frames_received.is_some_and(|count| !state.link.apply_ack(count)) {
            return false;
        }

        on_accepted();
        state.link.rewind();
        socket.write_control(&ToHost::Welcome {
            session: &self.session,
            resumed: frames_received.is_some(),
            frames_received: state.link.take_ack_count(),
            frame_bytes_max: self.sizes.frame_bytes_max(),
            message_bytes_max: self.sizes.message_bytes_max,
            database_bytes_max: self.sizes.database_bytes_max,
            tunnels: true,
            warnings,
        });

        state.sockets_attached += 1;
        state.last_progress_at_ms = self.services.relay.context.environment.monotonic_ms();
        state.awaits_sink = false;
        state.is_congested = false;
        if let Some(former) = state.socket.replace(socket.clone()) {
            former.sink.kill();
        }

        self.advance(state);
        self.listener.availability_changed();
        true
    }

    /// Shuts the host down gracefully. Each instance moves to another host as soon as the instance
    /// is idle. When none is left, the connection is closed with `code`.
    pub fn drain(self: &Arc<Self>, code: u16) {
        self.state.lock().drain_close_code = Some(code);
        self.listener.availability_changed();
        self.notify_owners(&HostUpdate::Draining);
        self.advance(self.state.lock());
    }

    /// Handles a disconnect. The session ends unless the host reconnects in time.
    pub fn detach(self: &Arc<Self>, socket: &HostSocket) {
        let mut state = self.state.lock();
        if !state.is_current_socket(socket) {
            return;
        }

        state.socket = None;
        if state.drain_close_code.is_some() && state.runs.is_empty() {
            return self.end_session_locked(state);
        }

        // Pause the instances, so that new events wait in their queues. If the events were sent now
        // and the host never returned, they would count as interrupted.
        state.paused_runs = state.runs.keys().copied().collect();
        for run_id in &state.paused_runs {
            self.notify_owner(&state, *run_id, HostUpdate::HasCapacity(false));
        }

        let host = self.clone();
        let sockets_attached = state.sockets_attached;
        drop(state);
        self.listener.availability_changed();

        span::spawn(async move {
            tokio::time::sleep(RECONNECT_TIMEOUT).await;
            let state = host.state.lock();
            if state.sockets_attached == sockets_attached {
                host.end_session_locked(state);
            }
        });
    }

    /// Ends the session. Its instances restart on other hosts.
    pub fn end_session(&self) {
        self.end_session_locked(self.state.lock());
    }

    fn end_session_locked(&self, mut state: MutexGuard<'_, HostSessionState>) {
        state.has_ended = true;
        state.socket = None;
        drop(state);

        self.listener.session_ended(&self.session);
        self.tunnels.host_lost();
        self.notify_owners(&HostUpdate::Lost);
    }

    /// Sends a heartbeat, and drops the host if it is silent or stalled.
    pub fn tick(self: &Arc<Self>, now_ms: u64) {
        let is_reading = self.may_read();
        let mut state = self.state.lock();
        let Some(socket) = state.socket.clone() else {
            return;
        };

        // While this node is not reading from the host, it cannot see the host's frames or
        // acknowledgements. That time must not count as silence or as a stall.
        if !is_reading {
            socket
                .liveness
                .record_activity(self.services.relay.context.environment.monotonic_ms());
        }
        if !is_reading
            || state.link.has_capacity()
            || state.link.acked() != state.acked_at_last_progress
        {
            state.acked_at_last_progress = state.link.acked();
            state.last_progress_at_ms = now_ms;
        }

        let is_silent = socket.silent_ms(now_ms) >= SILENCE_TIMEOUT_MS;
        let is_stalled = now_ms >= state.last_progress_at_ms + STALL_TIMEOUT_MS;
        if is_silent || is_stalled {
            socket.sink.kill();
            return self.end_session_locked(state);
        }

        if now_ms >= state.acked_at_ms + ACK_INTERVAL_MS {
            state.acked_at_ms = now_ms;
            state.acknowledge();
            span::spawn(self.clone().check_classes(socket));
        }
    }

    /// Ends the session if one of the host's classes has been transferred or deleted. The operator
    /// may have made that change through any node.
    async fn check_classes(self: Arc<Self>, socket: Arc<HostSocket>) {
        let classes = &self.services.calls.classes;
        for declared in &self.classes {
            let name = &declared.class;
            let Ok(class) = classes.get(name).await else {
                continue;
            };

            let reason = match class.filter(|class| self.identity.owners().contains(&class.owner)) {
                None => format!("the class {name} was deleted or assigned to another owner"),
                Some(class) if classes.is_lost_to_other_project(declared, &class).await => {
                    format!("another project hosts {name}. Rename the class, or use `--prefix`")
                }
                Some(_) => continue,
            };
            socket.sink.close(CloseCode::ForeignClass, &reason);
            return self.end_session();
        }
    }
}

impl TunnelCarrier for HostSession {
    fn send(self: &Arc<Self>, frame: &ToHost<'_>) {
        let frame = frame.to_json();
        let mut state = self.state.lock();
        state.link.send(frame);
        self.advance(state);
    }

    fn is_overloaded(&self) -> bool {
        let encoded_database_bytes = self.sizes.database_bytes_max.saturating_mul(2);
        self.state.lock().link.unacked_bytes()
            > BUSY_BACKLOG_BYTES.saturating_add(encoded_database_bytes)
    }
}
