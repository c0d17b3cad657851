//! Stateful agents whose code runs in hosts: any number of user processes, started and killed at
//! will.
//!
//! ```text
//! client ── edge (socket, unfinished events) ── owner (queue, order, store) ── host's node (link) ── host (code)
//! ```
//!
//! The three roles exchange [`Relayed`] messages even within one node, so a single node runs the
//! same code as a cluster. The owner is chosen and fenced like a stream's, and holds nothing
//! irreplaceable: state is in the store, and each edge brings its clients' tags and unfinished
//! events to the next owner. Sockets therefore outlive hosts and owners, and a sleeping instance
//! needs no actor.
//!
//! Everything an instance does passes through its owner in order and waits behind uncommitted
//! changes. Each hop applies backpressure, and none sends to a node whose link is a quarter full,
//! since an overflow resets the link for everyone.
//!
//! # Layout
//! * edge: [`client`] (a socket), `seats` (its route to the owner), `requests` (requests without a
//!   socket)
//! * owner: `instances` (each with its actor), `jobs` (store operations), `calls` (to other
//!   agents), `handover`
//! * host's node: [`host_connection`] (a connection), `host` (a session), `hosts` (all sessions),
//!   `tunnels` (a host as a client)
//! * every node: `relay` (messages between the roles), `offers` (the cluster's hosts), `classes`
//!   (ownership)
//! * sources of events: `timers`, `marketplace`, `task_runner` (assigned tasks), `claiming` (queued
//!   tasks)

mod calls;
mod claiming;
mod classes;
pub mod client;
mod handover;
mod host;
pub mod host_connection;
mod hosts;
mod instances;
mod jobs;
mod marketplace;
mod offers;
pub(crate) mod relay;
mod requests;
mod seats;
mod task_runner;
mod timers;
mod tunnels;

use std::sync::{Arc, Weak};

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::hosted::event::Event;
use muster_protocol::hosted::instance::Input;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{Handover, Relayed, Visit};
use muster_protocol::hosted::sizes::Sizes;
use tokio::sync::Notify;

use self::calls::Calls;
use self::classes::Classes;
use self::handover::Handovers;
use self::hosts::Hosts;
use self::instances::Instances;
use self::jobs::Jobs;
use self::marketplace::Marketplace;
use self::offers::Offers;
use self::relay::{Receiver, Relay};
pub use self::requests::Answering;
use self::requests::Requests;
use self::seats::Seats;
use self::timers::Timers;
use crate::runtime::supervisor::ChildSpec;
use crate::services::Core;

/// Wires the parts, hands them to connections and endpoints, and routes the cluster's events to
/// them.
pub struct Hosted {
    pub classes: Arc<Classes>,
    pub offers: Arc<Offers>,
    pub requests: Arc<Requests>,
    pub timers: Arc<Timers>,
    core: Arc<Core>,
    relay: Arc<Relay>,
    seats: Arc<Seats>,
    handovers: Arc<Handovers>,
    instances: Arc<Instances>,
    hosts: Arc<Hosts>,
    marketplace: Arc<Marketplace>,
    /// Signalled when hosts or nodes join or leave.
    changed: Notify,
}

fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

impl Hosted {
    #[must_use]
    pub fn new(core: &Arc<Core>) -> Arc<Self> {
        Arc::new_cyclic(|myself: &Weak<Self>| {
            let context = &core.context;
            let relay = Arc::new(Relay {
                context: context.clone(),
                local: myself.clone(),
            });
            let seats = Arc::new(Seats::new(relay.clone()));
            let requests = Arc::new(Requests::new(relay.clone()));
            let offers = Arc::new(Offers::new(relay.clone()));
            let handovers = Arc::new(Handovers::new(relay.clone()));
            let classes = Arc::new(Classes::new(
                context.clone(),
                seats.clone(),
                requests.clone(),
                offers.clone(),
            ));

            let calls = Arc::new(Calls {
                classes: classes.clone(),
                requests: requests.clone(),
                sizes: Sizes::of(&context.limits),
            });
            let timers = Arc::new(Timers::new(
                context.clone(),
                offers.clone(),
                classes.clone(),
                requests.clone(),
            ));

            let jobs = Jobs::new(relay.clone(), handovers.clone(), timers.clone());
            let instances = Instances::new(
                relay.clone(),
                offers.clone(),
                handovers.clone(),
                jobs,
                calls.clone(),
            );
            let instances = Arc::new(instances);
            let marketplace = Marketplace::new(
                core.clone(),
                offers.clone(),
                handovers.clone(),
                requests.clone(),
            );

            Self {
                hosts: Arc::new(Hosts::new(
                    relay.clone(),
                    instances.clone(),
                    calls,
                    seats.clone(),
                )),
                marketplace: Arc::new(marketplace),
                core: core.clone(),
                changed: Notify::new(),
                classes,
                offers,
                requests,
                timers,
                relay,
                seats,
                handovers,
                instances,
            }
        })
    }

    /// The child spec of the instance supervisor.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.instances.awake.child()
    }

    /// Returns when hosts have changed.
    pub async fn wait_for_hosts(&self) {
        self.changed.notified().await;
    }

    /// Sends heartbeats to hosts, drops silent ones, and keeps marketplace agents online while they
    /// have a host.
    pub fn tick(&self) {
        self.hosts.tick();
        self.core
            .metrics
            .instances_waiting
            .set(gauge_value(self.offers.count_waiting()));
        self.classes.refresh();
        self.marketplace.sync(|key| self.relay.owns(key));
    }

    /// Whether connecting to or calling `key` would create a new instance.
    pub async fn is_new(&self, key: &Key) -> bool {
        let is_here = self.seats.has_any(key) || self.instances.contains(key);
        !is_here && self.core.store.has_instance(key.clone()).await == Ok(false)
    }

    /// `None` while the cluster has a node that knows neither the settings for sizes nor tunnels.
    pub async fn sizes(&self) -> Result<Option<Sizes>, Refusal> {
        Ok(self
            .core
            .context
            .upgrades
            .allows(Feature::Waits)
            .await?
            .then(|| Sizes::of(&self.core.limits)))
    }

    /// Deletes an instance with all its data, stops its code and closes its clients. It needs no
    /// host.
    pub async fn delete_instance(&self, key: &Key) -> Result<(), Refusal> {
        self.core.context.upgrades.require(Feature::Waits).await?;
        let owner = self
            .core
            .store
            .quota_owner_of_class(key.class.clone())
            .await?;

        self.core.store.remove_instance(key.clone()).await?;
        self.core.quotas.changed(owner);

        // An owner that cannot be reached is fenced off at its next write.
        let _unreached = self
            .requests
            .send(key, Event::Deleted.into())
            .await
            .ended()
            .await;
        Ok(())
    }

    /// Handles a change in cluster membership.
    pub fn members_changed(&self) {
        self.handovers.members_changed();
        self.instances.reconsider_owners();
        self.changed.notify_one();
    }

    /// Resyncs with a node that has come up, or with which messages were lost.
    pub fn node_up(&self, node: &NodeKey) {
        self.hosts.announce_to(node);
        self.instances.notify_all(|| Input::Doubt);
        self.handovers.node_up(node);
    }

    /// Handles the loss of a node, or possibly of messages to and from it.
    pub fn node_lost(&self, node: &NodeKey) {
        self.receive(node, Relayed::Hosts(Vec::new()));
        self.hosts.node_lost(node);
        self.instances.notify_all(|| Input::NodeLost(node.clone()));
        self.requests.owner_lost(node);
        self.seats.owner_lost(node);
    }

    /// Whether this draining node still has instances or clients to hand over, or a timer that
    /// would run twice.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        !self.instances.owns_all() || self.timers.is_running_any() || !self.seats.have_owners()
    }

    fn handover_to(&self, node: &NodeKey, key: &Key) -> Handover {
        let is_here = self.instances.contains(key);
        if self.relay.owner(key) != *node {
            Handover::Behind
        } else if node != self.core.cluster.me() && (is_here || self.marketplace.works_in(key)) {
            Handover::Stopping
        } else if self.seats.have_joined(key, node) {
            Handover::Done
        } else {
            Handover::Behind
        }
    }
}

impl Receiver for Hosted {
    fn receive(&self, node: &NodeKey, relayed: Relayed) {
        match relayed {
            Relayed::Visit(key, visit @ (Visit::Join(..) | Visit::Ask(..))) => {
                self.instances.open(&key, Input::Visit(node.clone(), visit))
            }
            Relayed::Visit(key, visit) => self
                .instances
                .notify(&key, Input::Visit(node.clone(), visit)),
            Relayed::Write(clients, body) => self.seats.write(node, &clients, &body),
            Relayed::Client(number, message) => self.seats.handle_message(node, number, message),
            Relayed::Respond(number, part) => self.requests.handle_part(number, part),
            Relayed::Hosts(offers) => {
                let woken = self.offers.replace(node, offers, || {
                    self.changed.notify_one();
                    self.timers.wake();
                });
                woken
                    .iter()
                    .for_each(|key| self.instances.notify(key, Input::HostsChanged));
            }
            Relayed::Host(session, start, order) => {
                self.hosts.handle_order(node, &session, start, order)
            }
            Relayed::Start(key, start, news) => {
                self.instances.notify(&key, Input::Host(start, news))
            }
            Relayed::Gather(key, number) => {
                self.relay.send(
                    node,
                    Relayed::Gathered(number, self.handover_to(node, &key)),
                );
            }
            Relayed::Gathered(number, handover) => self.handovers.replies.add(number, handover),
        }
    }
}
