//! Tracks the hosts (processes that run hosted agents) that are connected to this node, and
//! announces them to all nodes.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::hosted::frame::Hello;
use muster_protocol::hosted::relay::{HostNews, HostOrder, Offer, Relayed};
use muster_protocol::hosted::sizes::Sizes;
use parking_lot::{Mutex, RwLock};
use smol_str::SmolStr;

use super::calls::Calls;
use super::gauge_value;
use super::host::{Host, HostServices, HostSessionListener, Identity};
use super::instances::Instances;
use super::relay::Relay;
use super::seats::Seats;

pub(super) struct Hosts {
    relay: Arc<Relay>,
    services: Arc<HostServices>,
    here: RwLock<HashMap<SmolStr, Arc<Host>>>,
    /// The last announcement to the other nodes. The lock is held while sending, which keeps
    /// announcements in order.
    announced: Mutex<Announced>,
}

#[derive(Default)]
struct Announced {
    offers: Vec<Offer>,
    /// Whether instances have been placed since the announcement. Their owner nodes have then
    /// adjusted their own copies of the counts, and need a new announcement even if nothing changed
    /// here.
    is_outdated: bool,
}

impl Hosts {
    pub fn new(
        relay: Arc<Relay>,
        instances: Arc<Instances>,
        calls: Arc<Calls>,
        client_sessions: Arc<Seats>,
    ) -> Self {
        let services = HostServices {
            relay: relay.clone(),
            instances,
            calls,
            client_sessions,
        };
        Self {
            relay,
            services: Arc::new(services),
            here: RwLock::default(),
            announced: Mutex::default(),
        }
    }

    pub fn find(&self, session: &str) -> Option<Arc<Host>> {
        self.here.read().get(session).cloned()
    }

    fn all_here(&self) -> Vec<Arc<Host>> {
        self.here.read().values().cloned().collect()
    }

    /// Sends the list of this node's hosts to all nodes, if it has changed.
    pub fn announce(&self) {
        let mut announced = self.announced.lock();
        let offers: Vec<Offer> = self.all_here().iter().map(|host| host.offer()).collect();
        if std::mem::take(&mut announced.is_outdated) || announced.offers != offers {
            announced.offers.clone_from(&offers);
            let cluster = &self.relay.context.cluster;
            cluster.send_each(
                &cluster.others(),
                Message::Hosted(Box::new(Relayed::Hosts(offers.clone()))),
            );
            self.relay.send(cluster.me(), Relayed::Hosts(offers));
        }
    }

    pub fn announce_to(&self, node: &NodeKey) {
        let announced = self.announced.lock();
        if !announced.offers.is_empty() {
            self.relay
                .send(node, Relayed::Hosts(announced.offers.clone()));
        }
    }

    pub fn create_session(
        self: &Arc<Self>,
        identity: Identity,
        hello: Hello,
        sizes: Option<Sizes>,
    ) -> Arc<Host> {
        let host = Host::new(self.services.clone(), self.clone(), identity, hello, sizes);
        self.here.write().insert(host.session.clone(), host.clone());
        host
    }

    /// Handles a command from the node that owns an instance.
    pub fn handle_order(&self, owner: &NodeKey, session: &str, run_id: u64, command: HostOrder) {
        let host = self.find(session);
        let HostOrder::Place(key) = command else {
            if let Some(host) = host {
                host.handle_order(run_id, command);
            }
            return;
        };

        let is_reserved = host.is_some_and(|host| host.reserve(run_id, owner, &key));
        self.announced.lock().is_outdated = true;
        if !is_reserved {
            // The real load is announced first. Otherwise the owner would pick the same host again.
            self.announce();
            self.relay
                .send(owner, Relayed::Start(key, run_id, HostNews::Lost));
        }
    }

    /// Stops the instances whose owner node has been lost.
    pub fn node_lost(&self, node: &NodeKey) {
        for host in self.all_here() {
            host.stop_those_of(node);
        }
    }

    pub fn tick(&self) {
        let hosts = self.all_here();
        let now_ms = self.relay.context.environment.monotonic_ms();
        for host in &hosts {
            host.tick(now_ms);
        }
        self.announce();

        let running_instances = self
            .announced
            .lock()
            .offers
            .iter()
            .map(|offer| offer.awake)
            .sum();

        let metrics = &self.relay.context.metrics;
        metrics.hosts.set(gauge_value(hosts.len()));
        metrics.instances_awake.set(gauge_value(running_instances));
    }
}

impl HostSessionListener for Hosts {
    fn availability_changed(&self) {
        self.announce();
    }

    fn session_ended(&self, session: &str) {
        self.here.write().remove(session);
        self.announce();
    }
}
