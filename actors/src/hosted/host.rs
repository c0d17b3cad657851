//! The session of a host, which is a process that runs the code of hosted agents. The session
//! forwards frames between the host and the nodes that own its instances, and applies backpressure
//! in both directions. It survives a brief disconnection.
//!
//! A *run* is one stay of an instance on this host, from its start until it stops.

mod incoming;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::frame::{Access, Class, Hello, StopReason, ToHost};
use muster_protocol::hosted::link::Link;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{HostNews, HostOrder, Offer, Relayed};
use muster_protocol::hosted::sizes::Sizes;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::{Mutex, MutexGuard};
use smol_str::{SmolStr, format_smolstr};

use super::call_order::CallOrder;
use super::calls::Calls;
use super::host_socket::HostSocket;
use super::instances::Instances;
use super::relay::Relay;
use super::seats::Seats;
use super::tunnels::{TunnelCarrier, Tunnels};
use crate::ports::store::ClassOwner;
use crate::runtime::span;

/// How long a disconnected host has to reconnect.
const RESUME_WITHIN: Duration = Duration::from_secs(2);
/// The interval between acknowledgements to the host, which also serve as heartbeats. Hosts are
/// checked every 500 ms. The interval is a little under three checks, so that a late check does not
/// delay the heartbeat until the fourth.
const ACK_EVERY_MS: u64 = 1_400;
/// A host that is silent for this long is considered dead or hung.
const SILENT_MS: u64 = 8_000;
/// A host that keeps sending but reads nothing for this long is dropped, because its backlog would
/// grow without bound.
const STALLED_MS: u64 = 30_000;
/// Reading from a host pauses while this many of its bytes have not been processed by their
/// instances.
const PENDING_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A host with this many unacknowledged bytes gets no new instances, because starting an instance
/// sends its whole database.
const CROWDED_BYTES: usize = 64 * 1024 * 1024;
/// The session ends if its backlog exceeds this plus the size of one encoded database. Events pause
/// much earlier, so such a host is making requests without reading the responses.
const WAITING_BYTES_MAX: usize = 2 * CROWDED_BYTES;
/// Even if the host is at its event limit, an instance may use the limit divided by this number.
/// The other instances may be waiting for a response from that instance.
const RESERVE_PART: usize = 100;

/// The credential with which a host has authenticated.
#[derive(Clone)]
pub struct Identity {
    pub principal: Principal,
    pub agent: AgentId,
    /// The owner of the host's agent. That user's other agents may host the same classes.
    pub user: Option<UserId>,
}

impl Identity {
    /// Returns the owners whose classes the host may run. A class that has no owner yet is assigned
    /// to the first of them.
    pub(super) fn owners(&self) -> Vec<ClassOwner> {
        let user = self.user.map(|user| *user.as_bytes());
        user.into_iter().chain([*self.agent.as_bytes()]).collect()
    }
}

/// The parts of the node that all host sessions share.
pub(super) struct HostServices {
    pub relay: Arc<Relay>,
    pub instances: Arc<Instances>,
    pub calls: Arc<Calls>,
    pub client_sessions: Arc<Seats>,
}

/// Receives the changes of a session that the rest of the cluster must learn of.
pub(super) trait HostSessionListener: Send + Sync {
    /// The host has started or stopped accepting instances.
    fn availability_changed(&self);
    fn session_ended(&self, session: &str);
}

pub(super) struct Host {
    pub session: SmolStr,
    pub identity: Identity,
    classes: Vec<Class>,
    /// How many instances the host can run at once.
    slots: usize,
    pub sizes: Sizes,
    /// `None` while the cluster has nodes that are too old to support tunnels.
    tunnels: Option<Arc<Tunnels<Self>>>,
    services: Arc<HostServices>,
    listener: Arc<dyn HostSessionListener>,
    /// The lock is held while sending to owner nodes, which keeps frames in order across
    /// reconnects.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    link: Link,
    /// `None` while the host is disconnected.
    line: Option<Arc<HostSocket>>,
    /// How many sockets have been attached so far.
    lines: u64,
    acked_at_ms: u64,
    /// How many frames the host had acknowledged when it last made progress.
    acked_at_last_progress: u64,
    last_progress_at_ms: u64,
    /// The instances on this host, by run id.
    starts: BTreeMap<u64, Start>,
    /// The runs whose events are paused by backpressure.
    paused: BTreeSet<u64>,
    /// The total of the runs' events in progress.
    events: usize,
    /// The total of the runs' unprocessed bytes.
    pending_bytes: usize,
    /// The number of calls in progress from code outside any instance.
    calls: usize,
    call_order: CallOrder,
    /// Set while the host is draining. The socket is closed with this code once no instances are
    /// left.
    drains_with: Option<u16>,
    /// Whether reading is paused because the link to an owner node is congested.
    is_congested: bool,
    /// Whether a callback is waiting for the socket's output to drain.
    awaits_sink: bool,
    is_lost: bool,
}

/// One instance's run on this host.
struct Start {
    key: Key,
    owner: NodeKey,
    /// Whether the first frame of the run has been sent to the host.
    is_begun: bool,
    /// The number of events in progress whose response has not begun.
    events: usize,
    /// The events whose response is being streamed. They do not count against the host's event
    /// limit.
    streaming: BTreeSet<u64>,
    /// The bytes that the host has sent for this run and that the owner node has not yet processed.
    pending_bytes: usize,
}

impl State {
    /// Returns whether the host accepts new instances.
    fn is_open(&self) -> bool {
        self.line.is_some()
            && self.drains_with.is_none()
            && self.link.unacked_bytes() < CROWDED_BYTES
    }

    fn is_on(&self, socket: &HostSocket) -> bool {
        self.line
            .as_deref()
            .is_some_and(|current| std::ptr::eq(current, socket))
    }

    fn acknowledge(&mut self) {
        let ack = ToHost::Ack {
            got: self.link.acknowledge(),
        };
        if let Some(socket) = &self.line {
            socket.write_control(&ack);
        }
    }

    /// Records that owner nodes have processed some of the host's bytes, and resumes reading if it
    /// was paused.
    fn processed(&mut self, bytes: usize) {
        if self.pending_bytes >= PENDING_BYTES_MAX
            && let Some(socket) = &self.line
        {
            socket.sink.wake();
        }
        self.pending_bytes -= bytes;
    }

    fn remove(&mut self, run_id: u64) {
        let Some(run) = self.starts.remove(&run_id) else {
            return;
        };
        self.paused.remove(&run_id);
        self.events -= run.events;
        self.processed(run.pending_bytes);
    }
}

impl Host {
    pub fn new(
        services: Arc<HostServices>,
        listener: Arc<dyn HostSessionListener>,
        identity: Identity,
        hello: Hello,
        sizes: Option<Sizes>,
    ) -> Arc<Self> {
        let session = format_smolstr!(
            "{:016x}",
            u64::from_be_bytes(services.relay.context.environment.random())
        );
        let Hello { classes, slots, .. } = hello;
        Arc::new_cyclic(|host| Self {
            tunnels: sizes.map(|_| Tunnels::new(services.client_sessions.clone(), host.clone())),
            sizes: sizes.unwrap_or(Sizes::OF_OLDER_NODES),
            session,
            identity,
            classes,
            slots,
            services,
            listener,
            state: Mutex::default(),
        })
    }

    /// Describes the host for the other nodes.
    pub fn offer(&self) -> Offer {
        let owner_only = self
            .classes
            .iter()
            .filter(|class| class.access == Access::Owner);
        // Older nodes cannot parse `Access::Owner`, so those classes are listed separately.
        let for_older_nodes = |class: &Class| Class {
            access: class.access.min(Access::Credential),
            ..class.clone()
        };

        let state = self.state.lock();
        Offer {
            session: self.session.clone(),
            agent: self.identity.agent,
            user: self.identity.user,
            credential: self.identity.principal.credential,
            classes: self.classes.iter().map(for_older_nodes).collect(),
            owner_only: owner_only.map(|class| class.class.clone()).collect(),
            slots: self.slots,
            awake: state.starts.len(),
            is_open: state.is_open(),
        }
    }

    pub fn may_read(&self) -> bool {
        let state = self.state.lock();
        state.is_lost || (!state.is_congested && state.pending_bytes < PENDING_BYTES_MAX)
    }

    /// Reserves a slot for a run. Returns `false` if the host has no free slot.
    pub fn reserve(&self, run_id: u64, owner: &NodeKey, key: &Key) -> bool {
        let mut state = self.state.lock();
        let has_free_slot = state.is_open() && state.starts.len() < self.slots;
        if has_free_slot {
            let run = Start {
                key: key.clone(),
                owner: owner.clone(),
                is_begun: false,
                events: 0,
                streaming: BTreeSet::new(),
                pending_bytes: 0,
            };
            state.starts.insert(run_id, run);
        }

        has_free_slot
    }

    /// Handles a command from the node that owns a run's instance.
    pub fn handle_order(self: &Arc<Self>, run_id: u64, command: HostOrder) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some(run) = state.starts.get_mut(&run_id) else {
            return;
        };

        match command {
            HostOrder::Event(frame) => {
                run.events += 1;
                state.events += 1;
                state.link.send(frame);
                if !self.takes_from(state, run_id) && state.paused.insert(run_id) {
                    self.notify_owner(state, run_id, HostNews::Room(false));
                }
            }
            HostOrder::Tell(_) if !run.is_begun && state.link.unacked_bytes() >= CROWDED_BYTES => {
                self.notify_owner(state, run_id, HostNews::Lost);
                state.remove(run_id);
            }
            HostOrder::Tell(frame) => {
                run.is_begun = true;
                state.link.send(frame);
            }
            HostOrder::Heard(bytes) => {
                let bytes = bytes.min(run.pending_bytes);
                run.pending_bytes -= bytes;
                state.processed(bytes);
            }
            HostOrder::Leave => state.remove(run_id),
            HostOrder::Place(_) => {}
        }

        self.advance(guard);
    }

    /// Stops the instances whose owner node has been lost.
    pub fn stop_those_of(self: &Arc<Self>, node: &NodeKey) {
        let mut state = self.state.lock();
        let run_ids: Vec<_> = state
            .starts
            .iter()
            .filter(|(_, run)| run.owner == *node)
            .map(|(run_id, _)| *run_id)
            .collect();

        for run_id in run_ids {
            state.remove(run_id);
            let stop = ToHost::Stop {
                i: run_id,
                why: StopReason::Moved,
                ms: 0,
            };
            state.link.send(stop.text());
        }

        self.advance(state);
    }

    /// Returns whether a run may send the host more events.
    fn takes_from(&self, state: &State, run_id: u64) -> bool {
        let events_max = self
            .services
            .relay
            .context
            .limits
            .hosted_events_per_host_max;
        let is_within_reserve = || {
            state
                .starts
                .get(&run_id)
                .is_some_and(|run| run.events < events_max.div_ceil(RESERVE_PART))
        };
        state.line.is_some()
            && state.link.has_room()
            && (state.events < events_max || is_within_reserve())
    }

    fn notify_owner(&self, state: &State, run_id: u64, update: HostNews) -> bool {
        let run = state.starts.get(&run_id);
        run.is_some_and(|run| {
            self.services
                .relay
                .send(&run.owner, Relayed::Start(run.key.clone(), run_id, update))
        })
    }

    fn notify_owners(&self, update: &HostNews) {
        let state = self.state.lock();
        for run_id in state.starts.keys() {
            self.notify_owner(&state, *run_id, update.clone());
        }
    }

    /// Resumes paused instances, writes pending frames and completes a drain. Call it after every
    /// change of the state.
    fn advance(self: &Arc<Self>, mut guard: MutexGuard<'_, State>) {
        let state = &mut *guard;
        let backlog_max =
            WAITING_BYTES_MAX.saturating_add(self.sizes.database_bytes_max.saturating_mul(2));
        if state.link.unacked_bytes() > backlog_max && !state.is_lost {
            if let Some(socket) = &state.line {
                socket.sink.kill();
            }
            return self.lose_locked(guard);
        }

        if state.link.has_room() {
            let resumed = state
                .paused
                .iter()
                .copied()
                .filter(|run_id| self.takes_from(state, *run_id));
            for run_id in resumed.collect::<Vec<_>>() {
                state.paused.remove(&run_id);
                self.notify_owner(state, run_id, HostNews::Room(true));
            }
        }

        let Some(sink) = state.line.as_ref().map(|socket| &socket.sink) else {
            return;
        };

        while state.link.has_more()
            && sink.is_drained()
            && let Some(frame) = state.link.next_frame()
        {
            // This combines the frames of many instances into one write.
            sink.write_soon(|out| out.extend_from_slice(frame.as_bytes()));
        }

        if !state.link.has_more() {
            if let Some(code) = state.drains_with
                && state.starts.is_empty()
                && state.calls == 0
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
        on_accepted: impl FnOnce(),
    ) -> bool {
        let mut state = self.state.lock();
        if state.is_lost || frames_received.is_some_and(|count| !state.link.acknowledged(count)) {
            return false;
        }

        on_accepted();
        state.link.begin_anew();
        socket.write_control(&ToHost::Welcome {
            session: &self.session,
            resumed: frames_received.is_some(),
            got: state.link.acknowledge(),
            frame_bytes_max: self.sizes.frame_bytes_max(),
            message_bytes_max: self.sizes.message_bytes_max,
            database_bytes_max: self.sizes.database_bytes_max,
            tunnels: self.tunnels.is_some(),
        });

        state.lines += 1;
        state.last_progress_at_ms = self.services.relay.context.environment.monotonic_ms();
        state.awaits_sink = false;
        state.is_congested = false;
        if let Some(former) = state.line.replace(socket.clone()) {
            former.sink.kill();
        }

        self.advance(state);
        self.listener.availability_changed();
        true
    }

    /// Moves each instance to another host when it is idle, then closes the connection with `code`.
    pub fn drain(self: &Arc<Self>, code: u16) {
        self.state.lock().drains_with = Some(code);
        self.listener.availability_changed();
        self.notify_owners(&HostNews::Drains);
        self.advance(self.state.lock());
    }

    /// Handles a disconnect. The session ends unless the host reconnects in time.
    pub fn detach(self: &Arc<Self>, socket: &HostSocket) {
        let mut state = self.state.lock();
        if !state.is_on(socket) {
            return;
        }

        state.line = None;
        if state.drains_with.is_some() && state.starts.is_empty() {
            return self.lose_locked(state);
        }

        // The instances are paused, so that new events wait in their queues. An event that was sent
        // to a dead host would count as interrupted.
        state.paused = state.starts.keys().copied().collect();
        for run_id in &state.paused {
            self.notify_owner(&state, *run_id, HostNews::Room(false));
        }

        let host = self.clone();
        let sockets_attached = state.lines;
        drop(state);
        self.listener.availability_changed();

        span::spawn(async move {
            tokio::time::sleep(RESUME_WITHIN).await;
            let state = host.state.lock();
            if state.lines == sockets_attached {
                host.lose_locked(state);
            }
        });
    }

    /// Ends the session. Its instances restart on other hosts.
    pub fn lose(&self) {
        self.lose_locked(self.state.lock());
    }

    fn lose_locked(&self, mut state: MutexGuard<'_, State>) {
        state.is_lost = true;
        state.line = None;
        drop(state);

        self.listener.session_ended(&self.session);
        if let Some(tunnels) = &self.tunnels {
            tunnels.host_lost();
        }
        self.notify_owners(&HostNews::Lost);
    }

    /// Sends a heartbeat, and drops the host if it is silent or stalled.
    pub fn tick(self: &Arc<Self>, now_ms: u64) {
        let is_reading = self.may_read();
        let mut state = self.state.lock();
        let Some(socket) = state.line.clone() else {
            return;
        };

        // While this node has paused reading, the host cannot be blamed for silence or a backlog.
        if !is_reading {
            socket
                .liveness
                .heard(self.services.relay.context.environment.monotonic_ms());
        }
        if !is_reading
            || state.link.has_room()
            || state.link.acked() != state.acked_at_last_progress
        {
            state.acked_at_last_progress = state.link.acked();
            state.last_progress_at_ms = now_ms;
        }

        let is_silent = socket.silent_ms(now_ms) >= SILENT_MS;
        let is_stalled = now_ms >= state.last_progress_at_ms + STALLED_MS;
        if is_silent || is_stalled {
            socket.sink.kill();
            return self.lose_locked(state);
        }

        if now_ms >= state.acked_at_ms + ACK_EVERY_MS {
            state.acked_at_ms = now_ms;
            state.acknowledge();
            span::spawn(self.clone().check_classes(socket));
        }
    }

    /// Ends the session if an operator has transferred or deleted one of its classes, on any node.
    async fn check_classes(self: Arc<Self>, socket: Arc<HostSocket>) {
        for Class { class: name, .. } in &self.classes {
            if let Ok(class) = self.services.calls.classes.get(name).await
                && !class.is_some_and(|class| self.identity.owners().contains(&class.owner))
            {
                let reason = format!("the class {name} was deleted or assigned to another owner");
                socket.sink.close(CloseCode::ForeignClass, &reason);
                return self.lose();
            }
        }
    }
}

impl TunnelCarrier for Host {
    fn send(self: &Arc<Self>, frame: &ToHost<'_>) {
        let frame = frame.text();
        let mut state = self.state.lock();
        state.link.send(frame);
        self.advance(state);
    }

    fn is_overloaded(&self) -> bool {
        let encoded_database_bytes = self.sizes.database_bytes_max.saturating_mul(2);
        self.state.lock().link.unacked_bytes()
            > CROWDED_BYTES.saturating_add(encoded_database_bytes)
    }
}
