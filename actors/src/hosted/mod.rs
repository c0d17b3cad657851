//! Runs hosted agents, which are stateful agents whose code runs in *hosts*: user processes that
//! can be started and killed at any time. An agent's code defines a *class*, and each named agent
//! of that class is an *instance*.
//!
//! ```text
//! client ── edge (socket, unfinished events) ── owner (queue, order, store) ── host's node (link) ── host (code)
//! ```
//!
//! The *edge* is the node that a client is connected to, and the *owner* is the node that is
//! responsible for the instance. The three roles exchange [`Relayed`] messages even within one
//! node, so a single node runs the same code as a cluster.
//!
//! The owner holds nothing that cannot be replaced. The state is in the store, which rejects writes
//! from a former owner, and each edge resends its clients' tags and unfinished events to the next
//! owner. Sockets therefore outlive hosts and owners, and a sleeping instance needs no actor.
//!
//! Everything that an instance does passes through its owner in order, and waits until earlier
//! changes are committed. Each hop applies backpressure. No role sends to a node whose link is a
//! quarter full, because an overflow would reset the link for all of its users.
//!
//! # Layout
//! * Every node: `relay` (messages between the roles), `offers` (the cluster's hosts), `classes`
//!   (who owns a class), `call_order`, `store_errors`
//! * The edge: [`client`] (a socket), `client_sessions` (routes to owners), `requests` (requests
//!   without a socket)
//! * The owner: `instances` (their actors), `store_operations`, `calls` (to other agents),
//!   `handover` (moving between owners)
//! * The host's node: [`host_connection`], `host_socket`, `host` (a session), `hosts` (all
//!   sessions), `tunnels` (a host as a client)
//! * Other sources of events: `timers`, `marketplace` (tasks and messages)

mod call_order;
mod calls;
mod classes;
pub mod client;
mod handover;
mod host;
pub mod host_connection;
mod host_socket;
mod hosts;
mod instances;
mod jobs;
mod marketplace;
mod offers;
pub(crate) mod relay;
mod requests;
mod seats;
mod store_errors;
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

/// Holds this node's services for hosted agents, and passes the cluster's events and messages to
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
    marketplace: Marketplace,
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
            let client_sessions = Arc::new(Seats::new(relay.clone()));
            let requests = Arc::new(Requests::new(relay.clone()));
            let offers = Arc::new(Offers::new(relay.clone()));
            let handovers = Arc::new(Handovers::new(relay.clone()));
            let classes = Arc::new(Classes::new(
                context.clone(),
                client_sessions.clone(),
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

            let store_operations = Jobs::new(relay.clone(), handovers.clone(), timers.clone());
            let instances = Instances::new(
                relay.clone(),
                offers.clone(),
                handovers.clone(),
                store_operations,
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
                    client_sessions.clone(),
                )),
                marketplace,
                core: core.clone(),
                changed: Notify::new(),
                classes,
                offers,
                requests,
                timers,
                relay,
                seats: client_sessions,
                handovers,
                instances,
            }
        })
    }

    /// Returns the specification of the supervisor for instance actors.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.instances.awake.child()
    }

    /// Waits until a host or a node joins or leaves.
    pub async fn wait_for_hosts(&self) {
        self.changed.notified().await;
    }

    /// Runs the periodic maintenance. It sends heartbeats to hosts, drops silent hosts, and keeps
    /// marketplace agents online while they have a host.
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
        let is_local = self.seats.has_any(key) || self.instances.contains(key);
        !is_local && self.core.store.has_instance(key.clone()).await == Ok(false)
    }

    /// Returns the configured size limits, or `None` while the cluster has a node that is too old
    /// to support those settings and tunnels.
    pub async fn sizes(&self) -> Result<Option<Sizes>, Refusal> {
        let is_supported = self.core.context.upgrades.allows(Feature::Waits).await?;
        Ok(is_supported.then(|| Sizes::of(&self.core.limits)))
    }

    /// Deletes an instance with all its data, stops its code and closes its clients. This works
    /// even if no host is connected.
    pub async fn delete_instance(&self, key: &Key) -> Result<(), Refusal> {
        self.core.context.upgrades.require(Feature::Waits).await?;
        let owner = self
            .core
            .store
            .quota_owner_of_class(key.class.clone())
            .await?;

        self.core.store.remove_instance(key.clone()).await?;
        self.core.quotas.changed(owner);

        // If the owner node cannot be reached, the store rejects its next write instead.
        let response = self.requests.send(key, Event::Deleted.into()).await;
        let _ = response.ended().await;
        Ok(())
    }

    /// Handles a change in cluster membership.
    pub fn members_changed(&self) {
        self.handovers.members_changed();
        self.instances.reconsider_owners();
        self.changed.notify_one();
    }

    /// Resynchronises with a node that has come up, or after messages to or from it were lost.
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

    /// Returns whether a node that is shutting down must keep waiting. It waits for instances and
    /// clients that have not moved yet, and for running timers, which would otherwise run twice.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        !self.instances.owns_all() || self.timers.is_running_any() || !self.seats.have_owners()
    }

    /// Reports how far this node has got in handing an instance over to `node`.
    fn handover_to(&self, node: &NodeKey, key: &Key) -> Handover {
        let is_running_here = self.instances.contains(key);
        if self.relay.owner(key) != *node {
            Handover::Behind
        } else if node != self.core.cluster.me()
            && (is_running_here || self.marketplace.is_running_tasks_in(key))
        {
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
                let waiting_instances = self.offers.replace(node, offers, || {
                    self.changed.notify_one();
                    self.timers.wake();
                });
                for key in &waiting_instances {
                    self.instances.notify(key, Input::HostsChanged);
                }
            }
            Relayed::Host(session, run_id, command) => {
                self.hosts.handle_order(node, &session, run_id, command)
            }
            Relayed::Start(key, run_id, update) => {
                self.instances.notify(&key, Input::Host(run_id, update))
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
