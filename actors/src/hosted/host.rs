//! The session of a host, a process that runs the code of some classes. It survives a brief
//! disconnection.

mod incoming;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::frame::{Access, Class, Hello, StopReason, ToHost};
use muster_protocol::hosted::link::Link;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{HostNews, HostOrder, Offer, Relayed};
use muster_protocol::hosted::sizes::Sizes;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::{Mutex, MutexGuard};
use smol_str::{SmolStr, format_smolstr};

use super::calls::CallOrder;
use super::host_connection::{Identity, Line};
use super::hosts::Hosts;
use super::tunnels::Tunnels;
use crate::connections::handler::SocketHandler;
use crate::runtime::span;

/// Grace period for a disconnected host to reconnect.
const RESUME_WITHIN: Duration = Duration::from_secs(2);
/// Interval of acknowledgements to the host, which double as heartbeats. Hosts are checked every
/// 500 ms; this is a little under three checks, so that a late one does not push the next heartbeat
/// to the fourth.
const ACK_EVERY_MS: u64 = 1_400;
/// A host silent for this long is considered dead or hung.
const SILENT_MS: u64 = 8_000;
/// A host that sends but reads nothing for this long is broken; its backlog would grow without
/// bound.
const STALLED_MS: u64 = 30_000;
/// Reading from a host pauses while its instances have this many bytes unprocessed.
const PENDING_BYTES_MAX: usize = 2 * 1024 * 1024;
/// A host with this backlog gets no new instances: each may bring a database.
const CROWDED_BYTES: usize = 64 * 1024 * 1024;
/// A backlog beyond this and one database ends the session. Events pause much earlier, so the host
/// is asking without reading.
const WAITING_BYTES_MAX: usize = 2 * CROWDED_BYTES;
/// Each instance may always use 1/n of the host's event limit, since the others may be waiting for
/// it.
const RESERVE_PART: usize = 100;

pub(super) struct Host {
    pub session: SmolStr,
    pub identity: Identity,
    classes: Vec<Class>,
    slots: usize,
    pub sizes: Sizes,
    /// `None` while the cluster has older nodes.
    tunnels: Option<Arc<Tunnels>>,
    hosts: Arc<Hosts>,
    /// Held while sending to owners, which preserves order across reconnects.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    link: Link,
    line: Option<Arc<Line>>,
    lines: u64,
    acked_at_ms: u64,
    /// The acknowledged frame count when the host last made progress, and the time of that.
    progress: (u64, u64),
    starts: BTreeMap<u64, Start>,
    /// Instances whose events are paused by backpressure.
    paused: BTreeSet<u64>,
    /// `events` and `pending_bytes` are totals over `starts`.
    events: usize,
    pending_bytes: usize,
    /// Pending calls from code outside any instance.
    calls: usize,
    call_order: CallOrder,
    /// The code to close with once it has no instances.
    drains_with: Option<u16>,
    is_congested: bool,
    awaits_sink: bool,
    is_lost: bool,
}

struct Start {
    key: Key,
    owner: NodeKey,
    is_begun: bool,
    /// Events in progress whose answer has not begun.
    events: usize,
    streaming: BTreeSet<u64>,
    pending_bytes: usize,
}

impl State {
    fn is_open(&self) -> bool {
        self.line.is_some()
            && self.drains_with.is_none()
            && self.link.unacked_bytes() < CROWDED_BYTES
    }

    fn is_on(&self, line: &Line) -> bool {
        self.line
            .as_deref()
            .is_some_and(|known| std::ptr::eq(known, line))
    }

    fn acknowledge(&mut self) {
        let ack = ToHost::Ack {
            got: self.link.acknowledge(),
        };
        self.line.iter().for_each(|line| line.write(&ack));
    }

    fn processed(&mut self, bytes: usize) {
        if self.pending_bytes >= PENDING_BYTES_MAX {
            self.line.iter().for_each(|line| line.sink.wake());
        }
        self.pending_bytes -= bytes;
    }

    fn remove(&mut self, number: u64) {
        let Some(start) = self.starts.remove(&number) else {
            return;
        };
        self.paused.remove(&number);
        self.events -= start.events;
        self.processed(start.pending_bytes);
    }
}

impl Host {
    pub fn new(
        hosts: &Arc<Hosts>,
        identity: Identity,
        hello: Hello,
        sizes: Option<Sizes>,
    ) -> Arc<Self> {
        let session = format_smolstr!(
            "{:016x}",
            u64::from_be_bytes(hosts.relay.context.environment.random())
        );
        let Hello { classes, slots, .. } = hello;
        Arc::new_cyclic(|host| Self {
            tunnels: sizes.map(|_| Tunnels::new(hosts.seats.clone(), host.clone())),
            sizes: sizes.unwrap_or(Sizes::OF_OLDER_NODES),
            session,
            identity,
            classes,
            slots,
            hosts: hosts.clone(),
            state: Mutex::default(),
        })
    }

    pub fn offer(&self) -> Offer {
        let owner_only = self
            .classes
            .iter()
            .filter(|class| class.access == Access::Owner);
        let readable = |class: &Class| Class {
            access: class.access.min(Access::Credential),
            ..class.clone()
        };

        let state = self.state.lock();
        Offer {
            session: self.session.clone(),
            agent: self.identity.agent,
            user: self.identity.user,
            credential: self.identity.principal.credential,
            classes: self.classes.iter().map(readable).collect(),
            owner_only: owner_only.map(|class| class.class.clone()).collect(),
            slots: self.slots,
            awake: state.starts.len(),
            is_open: state.is_open(),
        }
    }

    pub fn may_read(&self) -> bool {
        let state = self.state.lock();
        state.is_lost || !state.is_congested && state.pending_bytes < PENDING_BYTES_MAX
    }

    /// Reserves a slot for an instance start. Returns `false` if none is available.
    pub fn reserve(&self, number: u64, owner: &NodeKey, key: &Key) -> bool {
        let mut state = self.state.lock();
        let has_room = state.is_open() && state.starts.len() < self.slots;
        if has_room {
            let start = Start {
                key: key.clone(),
                owner: owner.clone(),
                is_begun: false,
                events: 0,
                streaming: BTreeSet::new(),
                pending_bytes: 0,
            };
            state.starts.insert(number, start);
        }

        has_room
    }

    pub fn handle_order(self: &Arc<Self>, number: u64, order: HostOrder) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some(start) = state.starts.get_mut(&number) else {
            return;
        };

        match order {
            HostOrder::Event(frame) => {
                start.events += 1;
                state.events += 1;
                state.link.send(frame);
                if !self.takes_from(state, number) && state.paused.insert(number) {
                    self.notify_owner(state, number, HostNews::Room(false));
                }
            }
            HostOrder::Tell(_)
                if !start.is_begun && state.link.unacked_bytes() >= CROWDED_BYTES =>
            {
                self.notify_owner(state, number, HostNews::Lost);
                state.remove(number);
            }
            HostOrder::Tell(frame) => {
                start.is_begun = true;
                state.link.send(frame);
            }
            HostOrder::Heard(bytes) => {
                let bytes = bytes.min(start.pending_bytes);
                start.pending_bytes -= bytes;
                state.processed(bytes);
            }
            HostOrder::Leave => state.remove(number),
            HostOrder::Place(_) => {}
        }

        self.advance(guard);
    }

    pub fn send(self: &Arc<Self>, frame: &ToHost<'_>) {
        let frame = frame.text();
        let mut state = self.state.lock();
        state.link.send(frame);
        self.advance(state);
    }

    /// Whether more output would risk the whole session.
    pub fn is_overloaded(&self) -> bool {
        self.state.lock().link.unacked_bytes()
            > CROWDED_BYTES.saturating_add(self.sizes.database_bytes_max.saturating_mul(2))
    }

    /// Stops the instances owned by a lost node.
    pub fn stop_those_of(self: &Arc<Self>, node: &NodeKey) {
        let mut state = self.state.lock();
        let theirs = state
            .starts
            .iter()
            .filter(|(_, start)| start.owner == *node);

        for number in theirs.map(|(number, _)| *number).collect::<Vec<_>>() {
            state.remove(number);
            state.link.send(
                ToHost::Stop {
                    i: number,
                    why: StopReason::Moved,
                    ms: 0,
                }
                .text(),
            );
        }

        self.advance(state);
    }

    /// Whether an instance may send the host more events.
    fn takes_from(&self, state: &State, number: u64) -> bool {
        let most = self.hosts.relay.context.limits.hosted_events_per_host_max;
        let has_few = || {
            state
                .starts
                .get(&number)
                .is_some_and(|start| start.events < most.div_ceil(RESERVE_PART))
        };
        state.line.is_some() && state.link.has_room() && (state.events < most || has_few())
    }

    fn notify_owner(&self, state: &State, number: u64, news: HostNews) -> bool {
        let start = state.starts.get(&number);
        start.is_some_and(|start| {
            self.hosts.relay.send(
                &start.owner,
                Relayed::Start(start.key.clone(), number, news),
            )
        })
    }

    fn notify_owners(&self, news: &HostNews) {
        let state = self.state.lock();
        for number in state.starts.keys() {
            self.notify_owner(&state, *number, news.clone());
        }
    }

    /// Runs after each state change: resumes paused instances, writes pending frames and completes
    /// a drain.
    fn advance(self: &Arc<Self>, mut guard: MutexGuard<'_, State>) {
        let state = &mut *guard;
        let most =
            WAITING_BYTES_MAX.saturating_add(self.sizes.database_bytes_max.saturating_mul(2));
        if state.link.unacked_bytes() > most && !state.is_lost {
            state.line.iter().for_each(|line| line.sink.kill());
            return self.lose_locked(guard);
        }

        if state.link.has_room() {
            let resumed = state
                .paused
                .iter()
                .copied()
                .filter(|number| self.takes_from(state, *number));
            for number in resumed.collect::<Vec<_>>() {
                state.paused.remove(&number);
                self.notify_owner(state, number, HostNews::Room(true));
            }
        }

        let Some(sink) = state.line.as_ref().map(|line| &line.sink) else {
            return;
        };

        while state.link.has_more()
            && sink.is_drained()
            && let Some(frame) = state.link.next_frame()
        {
            // Coalesces the frames of many instances into one write.
            sink.write_soon(|out| out.extend_from_slice(frame.as_bytes()));
        }

        if !state.link.has_more() {
            if let Some(code) = state
                .drains_with
                .filter(|_| state.starts.is_empty() && state.calls == 0)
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

    /// Attaches a connection; `resumes` is the host's received frame count. Returns `false` if it
    /// cannot resume.
    pub fn attach(self: &Arc<Self>, line: &Arc<Line>, resumes: Option<u64>) -> bool {
        let mut state = self.state.lock();
        if state.is_lost || resumes.is_some_and(|got| !state.link.acknowledged(got)) {
            return false;
        }

        line.belong_to(self);
        state.link.begin_anew();
        line.write(&ToHost::Welcome {
            session: &self.session,
            resumed: resumes.is_some(),
            got: state.link.acknowledge(),
            frame_bytes_max: self.sizes.frame_bytes_max(),
            message_bytes_max: self.sizes.message_bytes_max,
            database_bytes_max: self.sizes.database_bytes_max,
            tunnels: self.tunnels.is_some(),
        });

        state.lines += 1;
        state.progress.1 = self.hosts.relay.context.environment.monotonic_ms();
        state.awaits_sink = false;
        state.is_congested = false;
        if let Some(former) = state.line.replace(line.clone()) {
            former.sink.kill();
        }

        self.advance(state);
        self.hosts.announce();
        true
    }

    /// Moves each instance to another host when it is idle, then closes the connection with `code`.
    pub fn drain(self: &Arc<Self>, code: u16) {
        self.state.lock().drains_with = Some(code);
        self.hosts.announce();
        self.notify_owners(&HostNews::Drains);
        self.advance(self.state.lock());
    }

    /// Handles a disconnect. The host has `RESUME_WITHIN` to resume.
    pub fn detach(self: &Arc<Self>, line: &Line) {
        let mut state = self.state.lock();
        if !state.is_on(line) {
            return;
        }

        state.line = None;
        if state.drains_with.is_some() && state.starts.is_empty() {
            return self.lose_locked(state);
        }

        // Pause the instances so that new events queue there. Sent to a host that may be dead, they
        // would count as interrupted.
        state.paused = state.starts.keys().copied().collect();
        for number in &state.paused {
            self.notify_owner(&state, *number, HostNews::Room(false));
        }

        let host = self.clone();
        let lines = state.lines;
        drop(state);
        self.hosts.announce();
        span::spawn(async move {
            tokio::time::sleep(RESUME_WITHIN).await;
            let state = host.state.lock();
            if state.lines == lines {
                host.lose_locked(state);
            }
        });
    }

    /// Ends the session; its instances restart elsewhere.
    pub fn lose(&self) {
        self.lose_locked(self.state.lock());
    }

    fn lose_locked(&self, mut state: MutexGuard<'_, State>) {
        state.is_lost = true;
        state.line = None;
        drop(state);
        self.hosts.remove(self);
        self.tunnels.iter().for_each(Tunnels::host_lost);
        self.notify_owners(&HostNews::Lost);
    }

    /// Sends a heartbeat, and drops the host if it is silent or stalled.
    pub fn tick(self: &Arc<Self>, now_ms: u64) {
        let is_read = self.may_read();
        let mut state = self.state.lock();
        let Some(line) = state.line.clone() else {
            return;
        };

        if !is_read {
            line.heard();
        }
        if !is_read || state.link.has_room() || state.link.acked() != state.progress.0 {
            state.progress = (state.link.acked(), now_ms);
        }

        if line.silent_ms(now_ms) >= SILENT_MS || now_ms >= state.progress.1 + STALLED_MS {
            line.sink.kill();
            return self.lose_locked(state);
        }

        if now_ms >= state.acked_at_ms + ACK_EVERY_MS {
            state.acked_at_ms = now_ms;
            state.acknowledge();
            span::spawn(self.clone().check_classes(line));
        }
    }

    /// Closes the connection if the operator has transferred or deleted one of its classes, on any
    /// node.
    async fn check_classes(self: Arc<Self>, line: Arc<Line>) {
        for Class { class: name, .. } in &self.classes {
            if let Ok(class) = self.hosts.calls.classes.get(name).await
                && !class.is_some_and(|class| self.identity.owners().contains(&class.owner))
            {
                return line.close(
                    CloseCode::ForeignClass,
                    &format!("the class {name} was deleted or assigned to another owner"),
                );
            }
        }
    }
}
