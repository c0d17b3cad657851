//! Stateful agents whose code runs in hosts: any number of user processes, started and killed at will.
//!
//! ```text
//! client ── edge (socket, unfinished events) ── owner (queue, order, store) ── host's node (link) ── host (code)
//! ```
//!
//! The three roles exchange [`Relayed`] messages even within one node, so a single node runs the same code as a
//! cluster. The owner is chosen and fenced like a stream's, and holds nothing irreplaceable: state is in the store, and
//! each edge brings its clients' tags and unfinished events to the next owner. Sockets therefore outlive hosts and
//! owners, and a sleeping instance needs no actor.
//!
//! Everything an instance does passes through its owner in order and waits behind uncommitted changes. Each hop applies
//! backpressure, and none sends to a node whose link is a quarter full, since an overflow resets the link for everyone.
//!
//! # Layout
//! * edge: [`client`] (a socket), `seats` (its route to the owner), `requests` (requests without a socket)
//! * owner: `slot` (an instance and its actor), `jobs` (store operations), `calls` (to other agents), `handover`
//! * host's node: [`host_connection`] (a connection), `host` (a session), `hosts` (the registry), `classes` and `transfers`
//!   (ownership)
//! * sources of events: `timers`, `marketplace`, `task_runner` (assigned tasks), `claiming` (queued tasks)

mod calls;
mod claiming;
mod classes;
pub mod client;
mod handover;
mod host;
pub mod host_connection;
mod hosts;
mod jobs;
mod marketplace;
mod requests;
mod seats;
mod slot;
mod task_runner;
mod timers;
mod transfers;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::cluster::owner::owner_of_agent;
use muster_protocol::hosted::instance::Input;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Relayed, Visit};
use parking_lot::RwLock;
use tokio::sync::{Notify, Semaphore};

pub use self::requests::Answering;
use crate::context::Context;
use crate::egress::Sink;
use crate::runtime::supervisor::{ChildSpec, DynamicSupervisor};
use crate::services::Core;

/// Integer bits that JavaScript represents exactly.
const NUMBER_BITS: u32 = 53;
/// Concurrent claims and state reads. When a host or node joins, all instances could otherwise flood the store.
const LOADS_MAX: usize = 64;
/// Poll interval while the link to a node is congested.
const CONGESTION_PAUSE: Duration = Duration::from_millis(5);

/// The hosted agents of a node.
pub struct Hosted {
    context: Arc<Context>,
    core: Arc<Core>,
    slots: RwLock<HashMap<Key, Arc<slot::Slot>>>,
    awake: DynamicSupervisor,
    loads: Semaphore,
    seats: seats::Seats,
    askers: requests::Askers,
    hosts: hosts::Hosts,
    classes: classes::Classes,
    handovers: handover::Handovers,
    timers: timers::Timers,
    marketplace: marketplace::Marketplace,
    /// Signalled when hosts or nodes join or leave.
    changed: Notify,
}

impl Hosted {
    #[must_use]
    pub fn new(core: &Arc<Core>) -> Arc<Self> {
        let context = &core.context;
        Arc::new(Self {
            awake: DynamicSupervisor::new("hosted agents", "hosted agent", context.metrics.clone()),
            context: context.clone(),
            core: core.clone(),
            slots: RwLock::default(),
            loads: Semaphore::new(LOADS_MAX),
            seats: seats::Seats::default(),
            askers: requests::Askers::default(),
            hosts: hosts::Hosts::default(),
            classes: classes::Classes::default(),
            handovers: handover::Handovers::default(),
            timers: timers::Timers::default(),
            marketplace: marketplace::Marketplace::default(),
            changed: Notify::new(),
        })
    }

    /// The child spec of the instance supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.awake.child()
    }

    /// Returns when hosts have changed.
    pub async fn wait_for_hosts(&self) {
        self.changed.notified().await;
    }

    /// Sends heartbeats to hosts, drops silent ones, and keeps marketplace agents online while they have a host.
    pub fn tick(self: &Arc<Self>) {
        self.check_hosts();
        self.refresh_classes();
        self.sync_stand_ins();
    }

    /// A random non-zero id for a client, a request or an instance start.
    fn number(&self) -> u64 {
        (u64::from_be_bytes(self.context.environment.random()) >> (u64::BITS - NUMBER_BITS)).max(1)
    }

    fn owner(&self, key: &Key) -> NodeKey {
        let members = self.context.cluster.members();
        let members = members.borrow();
        owner_of_agent(key, &members.nodes).unwrap_or(self.context.cluster.me()).clone()
    }

    fn owns(&self, key: &Key) -> bool {
        self.owner(key) == *self.context.cluster.me()
    }

    /// Sends to a node, which may be this one. Returns `false` if the message cannot be sent.
    fn send(self: &Arc<Self>, node: &NodeKey, relayed: Relayed) -> bool {
        if node != self.context.cluster.me() {
            return self.context.cluster.send(node, Message::Hosted(Box::new(relayed)));
        }
        self.hear(node, relayed);
        true
    }

    /// Dispatches a message from a node.
    pub fn hear(self: &Arc<Self>, node: &NodeKey, relayed: Relayed) {
        match relayed {
            Relayed::Visit(key, visit @ (Visit::Join(..) | Visit::Ask(..))) => {
                self.open(&key, Input::Visit(node.clone(), visit))
            }
            Relayed::Visit(key, visit) => self.give(&key, Input::Visit(node.clone(), visit)),
            Relayed::Write(clients, body) => self.seats.write(node, &clients, &body),
            Relayed::Client(number, told) => self.tell_seat(node, number, told),
            Relayed::Respond(number, part) => self.askers.answer(number, part),
            Relayed::Hosts(offers) => self.hear_offers(node, offers),
            Relayed::Host(session, start, order) => self.order_host(node, &session, start, order),
            Relayed::Start(key, start, news) => self.give(&key, Input::Host(start, news)),
            Relayed::Gather(key, number) => {
                self.send(node, Relayed::Gathered(number, self.handover_to(node, &key)));
            }
            Relayed::Gathered(number, handover) => self.handovers.answer(number, handover),
        }
    }

    /// Whether sending to a node should pause. A link that overflows is reset, which affects all its users.
    fn is_congested(&self, node: &NodeKey) -> bool {
        node != self.context.cluster.me()
            && self.context.cluster.backlog(node) > self.context.limits.cluster_outbox_bytes_max / 4
    }

    async fn until_clear(&self, node: &NodeKey) {
        while self.is_congested(node) {
            tokio::time::sleep(CONGESTION_PAUSE).await;
        }
    }

    /// Resumes reading from a connection once the link to `node` is no longer congested.
    fn wake_when_clear(
        self: &Arc<Self>,
        node: NodeKey,
        sink: &Arc<Sink>,
        cleared: impl FnOnce() + Send + 'static,
    ) {
        let (hosted, sink) = (self.clone(), sink.clone());
        tokio::spawn(async move {
            hosted.until_clear(&node).await;
            cleared();
            sink.wake();
        });
    }
}
