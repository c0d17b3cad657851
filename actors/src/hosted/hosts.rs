//! The hosts that are connected to this node, which it announces to all nodes.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::hosted::relay::{HostNews, HostOrder, Offer, Relayed};
use parking_lot::{Mutex, RwLock};
use smol_str::SmolStr;

use super::calls::Calls;
use super::gauge_value;
use super::host::Host;
use super::instances::Instances;
use super::relay::Relay;
use super::seats::Seats;

pub(super) struct Hosts {
    pub relay: Arc<Relay>,
    pub instances: Arc<Instances>,
    pub calls: Arc<Calls>,
    pub seats: Arc<Seats>,
    here: RwLock<HashMap<SmolStr, Arc<Host>>>,
    /// The last announcement to other nodes. Held while sending, which preserves order.
    announced: Mutex<Announced>,
}

#[derive(Default)]
struct Announced {
    offers: Vec<Offer>,
    /// Whether instances were placed since then, so that their owners hold estimated counts.
    is_outdated: bool,
}

impl Hosts {
    pub fn new(
        relay: Arc<Relay>,
        instances: Arc<Instances>,
        calls: Arc<Calls>,
        seats: Arc<Seats>,
    ) -> Self {
        Self {
            relay,
            instances,
            calls,
            seats,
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

    /// Lets all nodes know which hosts are here, if that has changed.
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

    pub fn add(&self, host: &Arc<Host>) {
        self.here.write().insert(host.session.clone(), host.clone());
    }

    pub fn remove(&self, host: &Host) {
        self.here.write().remove(&host.session);
        self.announce();
    }

    pub fn handle_order(&self, owner: &NodeKey, session: &str, start: u64, order: HostOrder) {
        let host = self.find(session);
        let HostOrder::Place(key) = order else {
            if let Some(host) = host {
                host.handle_order(start, order);
            }
            return;
        };

        let is_taken = host.is_some_and(|host| host.reserve(start, owner, &key));
        self.announced.lock().is_outdated = true;
        if !is_taken {
            // Announce the real load first, or the owner would pick the same host again.
            self.announce();
            self.relay
                .send(owner, Relayed::Start(key, start, HostNews::Lost));
        }
    }

    /// Stops a lost node's instances.
    pub fn node_lost(&self, node: &NodeKey) {
        self.all_here()
            .iter()
            .for_each(|host| host.stop_those_of(node));
    }

    pub fn tick(&self) {
        let hosts = self.all_here();
        let now_ms = self.relay.context.environment.monotonic_ms();
        hosts.iter().for_each(|host| host.tick(now_ms));
        self.announce();
        let awake = self
            .announced
            .lock()
            .offers
            .iter()
            .map(|offer| offer.awake)
            .sum();

        self.relay
            .context
            .metrics
            .hosts
            .set(gauge_value(hosts.len()));
        self.relay
            .context
            .metrics
            .instances_awake
            .set(gauge_value(awake));
    }
}
