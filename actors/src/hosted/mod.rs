//! Runs hosted agents, which are long-lived objects with state, such as chat rooms. The user writes
//! an agent as a *class*, and each named object of that class is an *instance*. The code runs in a
//! *host*, which is a process that the user can start or kill at any time.
//!
//! ```text
//! client ── edge (socket, unfinished events) ── owner (queue, order, store) ── host's node (link) ── host (code)
//! ```
//!
//! A node can play three roles. The *edge* is the node that a client is connected to. The *owner*
//! is the node that queues the instance's events, and starts and stops it. The *host's node* is the
//! node that the host is connected to. The roles exchange [`HostedMessage`] values even within one
//! node, so a single node runs the same code as a cluster.
//!
//! A *run* lasts from the start of an instance on a host until the instance stops.
//!
//! Losing the owner loses no data. The instance's state is in the store, which rejects writes from
//! a former owner. Each edge resends its clients' details and unfinished events to the next owner.
//! A client's socket therefore stays open when the host or the owner changes, and a sleeping
//! instance needs no actor.
//!
//! Everything that an instance does passes through its owner in order, and waits until earlier
//! changes have been stored. Each hop applies backpressure. Sending to a node pauses while the
//! outbox for that node is more than a quarter full. If the outbox overflowed, the link between the
//! two nodes would be reset, which would disrupt all other traffic on the link.
//!
//! # Layout
//! * Every node: `relay` (messages between the roles), `offers` (the cluster's hosts), `classes`
//!   (who owns a class), `call_order`, `store_errors`
//! * The edge: [`client`] (a socket), `client_sessions` (routes to owners), `requests` (requests
//!   without a socket)
//! * The owner: `instances` (their actors), `store_operations`, `calls` (to other agents),
//!   `handover` (moving between owners)
//! * The host's node: [`host_connection`], `host_socket`, `host` (a session), `hosts` (all
//!   sessions), `tunnels` (a host as a client), `unbound_data` (data that a host would lose)
//! * Other sources of events: `timers`, `overdue_timers`, `marketplace` (tasks and messages)

mod call_order;
mod calls;
mod classes;
pub mod client;
mod client_sessions;
mod handover;
mod host;
pub mod host_connection;
mod host_socket;
mod hosts;
mod instances;
mod marketplace;
mod offers;
mod overdue_timers;
pub(crate) mod relay;
mod requests;
mod store_errors;
mod store_operations;
mod timers;
mod tunnels;
mod unbound_data;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::event::InstanceEvent;
use muster_protocol::hosted::instance::InstanceInput;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{EdgeMessage, HandoverProgress, HostedMessage};
use muster_protocol::hosted::sizes::HostedSizeLimits;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::calls::AgentCalls;
use self::classes::AgentClasses;
use self::client_sessions::HostedClientSessions;
use self::handover::InstanceHandovers;
use self::hosts::HostSessions;
use self::instances::InstanceRegistry;
use self::marketplace::Marketplace;
use self::offers::HostOffers;
use self::relay::{HostedMessageReceiver, HostedRelay};
use self::requests::InstanceRequests;
pub use self::requests::InstanceResponse;
use self::store_operations::InstanceStoreRunner;
use self::timers::HostedTimers;
use crate::runtime::supervisor::ChildSpec;
use crate::services::Core;

/// Holds this node's services for hosted agents, and passes the cluster's events and messages to
/// them.
pub struct HostedAgents {
    pub classes: Arc<AgentClasses>,
    pub offers: Arc<HostOffers>,
    pub requests: Arc<InstanceRequests>,
    pub timers: Arc<HostedTimers>,
    core: Arc<Core>,
    relay: Arc<HostedRelay>,
    client_sessions: Arc<HostedClientSessions>,
    handovers: Arc<InstanceHandovers>,
    instances: Arc<InstanceRegistry>,
    hosts: Arc<HostSessions>,
    marketplace: Marketplace,
    /// Signalled when hosts or nodes join or leave.
    hosts_changed: Notify,
    /// The instances whose timers were waiting for a host at the last check.
    with_overdue_timers: Mutex<BTreeSet<InstanceKey>>,
}

fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

impl HostedAgents {
    #[must_use]
    pub fn new(core: &Arc<Core>) -> Arc<Self> {
        Arc::new_cyclic(|myself: &Weak<Self>| {
            let context = &core.context;
            let relay = Arc::new(HostedRelay {
                context: context.clone(),
                local_receiver: myself.clone(),
            });
            let client_sessions = Arc::new(HostedClientSessions::new(relay.clone()));
            let requests = Arc::new(InstanceRequests::new(relay.clone()));
            let offers = Arc::new(HostOffers::new(relay.clone()));
            let handovers = Arc::new(InstanceHandovers::new(relay.clone()));
            let classes = Arc::new(AgentClasses::new(
                context.clone(),
                client_sessions.clone(),
                requests.clone(),
                offers.clone(),
            ));

            let calls = Arc::new(AgentCalls {
                classes: classes.clone(),
                requests: requests.clone(),
                sizes: HostedSizeLimits::from_limits(&context.limits),
            });
            let timers = Arc::new(HostedTimers::new(
                context.clone(),
                offers.clone(),
                classes.clone(),
                requests.clone(),
            ));

            let store_operations =
                InstanceStoreRunner::new(relay.clone(), handovers.clone(), timers.clone());
            let instances = InstanceRegistry::new(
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
                hosts: Arc::new(HostSessions::new(
                    relay.clone(),
                    instances.clone(),
                    calls,
                    client_sessions.clone(),
                )),
                marketplace,
                core: core.clone(),
                hosts_changed: Notify::new(),
                with_overdue_timers: Mutex::default(),
                classes,
                offers,
                requests,
                timers,
                relay,
                client_sessions,
                handovers,
                instances,
            }
        })
    }

    /// Returns the specification of the supervisor for instance actors.
    #[must_use]
    pub fn child(&self) -> ChildSpec {
        self.instances.actors.child()
    }

    /// Waits until a host or a node joins or leaves.
    pub async fn wait_for_hosts(&self) {
        self.hosts_changed.notified().await;
    }

    /// Runs the periodic maintenance. It sends heartbeats to hosts and drops silent hosts. It also
    /// looks after the hosted agents that receive tasks and messages. Each of them is kept online
    /// as long as a host runs its code.
    pub fn tick(&self) {
        self.hosts.tick();
        let waiting = self.offers.count_waiting() + self.count_waiting_for_timers();
        self.core
            .metrics
            .instances_waiting
            .set(gauge_value(waiting));
        self.classes.refresh();
        self.marketplace.sync(|key| self.relay.owns(key));
    }

    /// Whether connecting to or calling `key` would create a new instance.
    pub async fn is_new(&self, key: &InstanceKey) -> bool {
        let is_local = self.client_sessions.has_any(key) || self.instances.contains(key);
        !is_local && self.core.store.has_instance(key.clone()).await == Ok(false)
    }

    /// Returns the configured size limits for hosted agents.
    #[must_use]
    pub fn sizes(&self) -> HostedSizeLimits {
        HostedSizeLimits::from_limits(&self.core.limits)
    }

    /// Deletes an instance with all its data, stops its code and closes its clients. This works
    /// even if no host is connected.
    pub async fn delete_instance(&self, key: &InstanceKey) -> Result<(), Refusal> {
        let owner = self
            .core
            .store
            .quota_owner_of_class(key.class.clone())
            .await?;

        self.core.store.remove_instance(key.clone()).await?;
        self.core.quotas.schedule_recount(owner);

        // Tell the node that runs the instance. If that node cannot be reached, it learns of the
        // deletion when the store rejects its next write.
        let response = self.requests.send(key, InstanceEvent::Deleted.into()).await;
        let _ = response.wait_for_end().await;
        Ok(())
    }

    /// Handles a change in cluster membership.
    pub fn members_changed(&self) {
        self.handovers.members_changed();
        self.instances.notify_ownership_changes();
        self.hosts_changed.notify_one();
    }

    /// Resynchronises with a node that has come up, or after messages to or from it were lost.
    pub fn node_up(&self, node: &NodeKey) {
        self.hosts.announce_to(node);
        self.instances.notify_all(|| InstanceInput::VerifyState);
        self.handovers.node_up(node);
    }

    /// Handles the loss of a node. This is also called if messages to or from the node may have
    /// been lost.
    pub fn node_lost(&self, node: &NodeKey) {
        self.receive(node, HostedMessage::Hosts(Vec::new()));
        self.hosts.node_lost(node);
        self.instances
            .notify_all(|| InstanceInput::NodeLost(node.clone()));
        self.requests.owner_lost(node);
        self.client_sessions.owner_lost(node);
    }

    /// Returns whether a node that is shutting down must keep waiting. The node waits until its
    /// instances and clients have moved to other nodes. It also waits for running timers, because
    /// another node would otherwise run them a second time.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        !self.instances.owns_all()
            || self.timers.is_running_any()
            || !self.client_sessions.are_all_routed()
    }

    /// Reports whether an instance that is moving from this node to `node` can start there. Two
    /// things must be true. This node must have stopped running the instance. Also, this node must
    /// already forward the messages of the instance's clients to `node`.
    fn handover_progress(&self, node: &NodeKey, key: &InstanceKey) -> HandoverProgress {
        if self.relay.owner(key) != *node {
            HandoverProgress::NotReady
        } else if node != self.core.cluster.me() && self.instances.contains(key) {
            HandoverProgress::Stopping
        } else if self.client_sessions.are_attached_to(key, node) {
            HandoverProgress::Done
        } else {
            HandoverProgress::NotReady
        }
    }
}

impl HostedMessageReceiver for HostedAgents {
    fn receive(&self, node: &NodeKey, relayed: HostedMessage) {
        match relayed {
            HostedMessage::FromEdge(
                key,
                message @ (EdgeMessage::Join(..) | EdgeMessage::Request(..)),
            ) => self
                .instances
                .notify_or_create(&key, InstanceInput::FromEdge(node.clone(), message)),
            HostedMessage::FromEdge(key, message) => self
                .instances
                .notify(&key, InstanceInput::FromEdge(node.clone(), message)),
            HostedMessage::Write(clients, body) => {
                self.client_sessions.write(node, &clients, &body)
            }
            HostedMessage::Client(number, message) => {
                self.client_sessions.handle_message(node, number, message)
            }
            HostedMessage::Respond(number, part) => self.requests.handle_part(number, part),
            HostedMessage::Hosts(offers) => {
                let waiting_instances = self.offers.replace(node, offers, || {
                    self.hosts_changed.notify_one();
                    self.timers.wake();
                });
                for key in &waiting_instances {
                    self.instances.notify(key, InstanceInput::HostsChanged);
                }
            }
            HostedMessage::ToHostNode(session, run_id, command) => {
                self.hosts.handle_command(node, &session, run_id, command)
            }
            HostedMessage::FromHostNode(key, run_id, update) => self
                .instances
                .notify(&key, InstanceInput::HostUpdate(run_id, update)),
            HostedMessage::HandoverQuery(key, number) => {
                self.relay.send(
                    node,
                    HostedMessage::HandoverReply(number, self.handover_progress(node, &key)),
                );
            }
            HostedMessage::HandoverReply(number, handover) => {
                self.handovers.replies.add(number, handover)
            }
        }
    }
}
