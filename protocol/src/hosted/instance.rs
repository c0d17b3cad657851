//! An instance's lifecycle on its owner node, as a pure state machine.
//!
//! The instance sleeps until an event arrives. The owner then finds a host, claims the next epoch
//! and sends the host the stored state. Every failure is handled by restarting from that state, so
//! no other coordination is needed.

mod clients;
mod dispatch;
mod dormant;
mod host_frames;
mod queue;
mod starting;
mod stopping;
mod storing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smol_str::SmolStr;

use self::clients::Client;
pub use self::dormant::Dormant;
use self::queue::{Queue, Waiting};
use self::storing::UnappliedFrames;
use super::frame::{self, Call, Class, FromHost, InstanceFrame, ToHost};
use super::names::Key;
use super::relay::{HostNews, HostOrder, Relayed, Visit};
use super::sizes::Sizes;
use super::storage::{Answer, Job, Outcome};
use crate::base::idempotency::Hash;
use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::limits::Limits;

/// Where an instance's code runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub node: NodeKey,
    /// The host's session there.
    pub session: SmolStr,
    /// The number of this start.
    pub start: u64,
    /// The class as this host describes it.
    pub class: Class,
}

/// An input to the state machine.
#[derive(Debug)]
pub enum Input {
    /// From a client or caller on the given node.
    Visit(NodeKey, Visit),
    /// The answer to [`Effect::FindHost`].
    Placed(Box<Placement>),
    /// A host may have become available.
    HostsChanged,
    /// An update from the host's node, with the start number.
    Host(u64, HostNews),
    /// An already parsed frame, with its start number and size in bytes.
    InstanceFrame(u64, InstanceFrame, usize),
    /// The answer to [`Effect::Store`].
    Stored(Outcome),
    /// The result of [`Effect::Call`], with the start and request numbers.
    Answered(u64, u64, Answer),
    /// Whether this node is the owner.
    Owned(bool),
    /// A node is down, or messages to and from it may have been lost.
    NodeLost(NodeKey),
    /// Another node may have owned the instance in the meantime.
    Doubt,
    /// The [`Instance::due_ms`] deadline has passed.
    Time,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    Send(NodeKey, Relayed),
    /// Find a host now, or report when one may be available.
    FindHost,
    /// No host is needed any more.
    StopWaiting,
    Store(Job),
    /// Call another agent. Carries the start and request numbers.
    Call(u64, u64, Box<Call>),
    /// Close a client's socket, even if its node reconnects only later: the agent's code is told
    /// that it left.
    Expel(NodeKey, u64),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Claiming,
    /// `onStart` runs.
    Starting,
    Awake,
    /// The host must confirm the stop by this deadline.
    Stopping(u64),
    /// The host is lost. Frames already received still apply and are waiting for the store.
    Lost,
}

/// State that exists only while the instance is placed on a host.
#[derive(Debug, Default)]
struct Run {
    phase: Phase,
    /// 0 until the instance is claimed.
    epoch: u64,
    /// The committed state, which clients see.
    state: Option<Json>,
    /// Events in flight on the host, by number.
    sent: BTreeMap<u64, Waiting>,
    /// The events in `sent` whose answer has begun. An answer may go on for hours, so these leave
    /// their slots to other events.
    streaming: BTreeSet<u64>,
    numbers: u64,
    held: UnappliedFrames,
    /// Bytes received from the host and not yet acknowledged to its node.
    heard_bytes: usize,
    /// Pending calls to other agents.
    calls: usize,
    is_host_full: bool,
    is_host_draining: bool,
    /// When the instance began waiting for an idle moment to stop.
    leaving_since_ms: Option<u64>,
    is_deleted: bool,
}

#[derive(Debug)]
pub struct Instance {
    key: Key,
    limits: Arc<Limits>,
    now_ms: u64,
    out: Vec<Effect>,
    is_owner: bool,
    is_seeking: bool,
    placement: Option<Box<Placement>>,
    run: Run,
    /// Whether a store job is in progress.
    is_busy: bool,
    /// The epoch of a start that may have left an empty row.
    cleanup_epoch: Option<u64>,
    doubt: Reread,
    /// Hash of the state that clients had when the last start ended.
    shown: Option<Hash>,
    failed_starts: u32,
    retry_at_ms: u64,
    queue: Queue,
    /// Boxed: a B-tree node allocates eleven slots, and most instances have one client.
    clients: BTreeMap<u64, Box<Client>>,
    /// Clients whose sockets are not read.
    paused: BTreeSet<u64>,
    /// Clients that need the current state.
    stale: BTreeSet<u64>,
    /// Deadlines for resending the state to clients whose write may have crossed an update.
    mixed_up: VecDeque<(u64, u64)>,
    /// Deadlines after which the clients of a lost node count as disconnected.
    absent: VecDeque<(u64, u64)>,
}

/// Whether state and ownership must be reread from the store before more events go to the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reread {
    None,
    Raised,
    Reading,
}

impl Instance {
    #[must_use]
    pub fn new(key: Key, limits: Arc<Limits>, is_owner: bool) -> Self {
        Self {
            key,
            limits,
            now_ms: 0,
            out: Vec::new(),
            is_owner,
            is_seeking: false,
            placement: None,
            run: Run::default(),
            is_busy: false,
            cleanup_epoch: None,
            doubt: Reread::None,
            shown: None,
            failed_starts: 0,
            retry_at_ms: 0,
            queue: Queue::default(),
            clients: BTreeMap::new(),
            paused: BTreeSet::new(),
            stale: BTreeSet::new(),
            mixed_up: VecDeque::new(),
            absent: VecDeque::new(),
        }
    }

    /// Whether the instance is inactive until the next input.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.placement.is_none() && !self.is_busy && self.due_ms().is_none()
    }

    /// Whether the instance can be dropped.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_asleep() && self.clients.is_empty() && self.queue.is_empty()
    }

    /// When [`Input::Time`] is due next.
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        let retry = Some(self.retry_at_ms).filter(|at| *at > self.now_ms);
        let mixed_up = self.mixed_up.front().map(|(at, _)| *at);
        let absent = self
            .absent
            .front()
            .filter(|_| self.is_owner)
            .map(|(at, _)| *at);
        [
            retry,
            self.stop_due_ms(),
            self.queue.due_ms(),
            mixed_up,
            absent,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Applies an input and returns its effects.
    #[must_use]
    pub fn take(&mut self, input: Input, now_ms: u64) -> Vec<Effect> {
        self.now_ms = now_ms;
        let current = self.start();
        match input {
            Input::Visit(node, visit) => self.visited(node, visit),
            Input::Placed(placement) => self.placed(placement),
            Input::HostsChanged => self.is_seeking = false,
            Input::Host(start, news) if start == current => self.hear_of_host(news),
            Input::InstanceFrame(start, spoken, bytes) if start == current => {
                self.hear(spoken, bytes)
            }
            Input::Answered(start, question, answer) if start == current => {
                self.run.calls -= 1;
                self.tell(&ToHost::answer(question, &answer));
            }
            Input::Host(..) | Input::InstanceFrame(..) | Input::Answered(..) => {}
            Input::Stored(outcome) => self.stored(outcome),
            Input::Owned(is_owner) => self.is_owner = is_owner,
            Input::NodeLost(node) => self.node_lost(&node),
            Input::Doubt => self.doubt = Reread::Raised,
            Input::Time => {
                self.refuse_expired();
                self.run_client_deadlines();
            }
        }

        self.go_on();
        std::mem::take(&mut self.out)
    }

    /// Acknowledges frames so that the host's node keeps reading. Called once per batch of inputs.
    #[must_use]
    pub fn receipt(&mut self) -> Option<Effect> {
        let bytes = Some(std::mem::take(&mut self.run.heard_bytes)).filter(|bytes| *bytes > 0)?;
        self.order(HostOrder::Heard(bytes));
        std::mem::take(&mut self.out).pop()
    }

    fn hear_of_host(&mut self, news: HostNews) {
        match news {
            HostNews::Said(text) => {
                if let Ok(FromHost::Of(_, spoken)) = frame::read(&text, Sizes::UNCHECKED) {
                    self.hear(spoken, text.len());
                }
            }
            HostNews::Lost => self.host_lost(),
            HostNews::Drains => self.run.is_host_draining = true,
            HostNews::Room(has_room) => self.run.is_host_full = !has_room,
        }
    }

    /// Advances the state machine as far as possible.
    fn go_on(&mut self) {
        self.stop_if_due();
        // Read before the next write: continuous writes would starve the read.
        self.resolve_doubt();
        self.catch_up();
        self.stop_if_due();
        if self.placement.is_none() && !self.is_owner {
            self.hand_over();
        }

        self.resolve_doubt();
        self.start_if_needed();
        self.dispatch();
        self.resume_clients();
    }

    /// The current start number; 0, which is never assigned, while asleep.
    fn start(&self) -> u64 {
        self.placement
            .as_ref()
            .map_or(0, |placement| placement.start)
    }

    fn class_is(&self, what: impl FnOnce(&Class) -> bool) -> bool {
        self.placement
            .as_ref()
            .is_some_and(|placement| what(&placement.class))
    }

    fn order(&mut self, order: HostOrder) {
        if let Some(Placement {
            node,
            session,
            start,
            ..
        }) = self.placement.as_deref()
        {
            self.out.push(Effect::Send(
                node.clone(),
                Relayed::Host(session.clone(), *start, order),
            ));
        }
    }

    fn tell(&mut self, frame: &ToHost<'_>) {
        self.order(HostOrder::Tell(frame.text()));
    }

    fn ask_store(&mut self, job: Job) {
        self.is_busy = true;
        self.out.push(Effect::Store(job));
    }
}
