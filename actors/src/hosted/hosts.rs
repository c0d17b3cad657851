//! Tracks the hosts that are connected to this node, and announces them to all nodes.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::NodeMessage;
use muster_protocol::hosted::frame::Hello;
use muster_protocol::hosted::relay::{HostCommand, HostOffer, HostUpdate, HostedMessage};
use parking_lot::{Mutex, RwLock};
use smol_str::SmolStr;

use super::calls::AgentCalls;
use super::client_sessions::HostedClientSessions;
use super::gauge_value;
use super::host::{HostIdentity, HostServices, HostSession, HostSessionListener};
use super::instances::InstanceRegistry;
use super::relay::HostedRelay;

pub(super) struct HostSessions {
    relay: Arc<HostedRelay>,
    services: Arc<HostServices>,
    by_session: RwLock<HashMap<SmolStr, Arc<HostSession>>>,
    /// The last announcement to the other nodes. The lock is held while sending, which keeps
    /// announcements in order.
    last_announcement: Mutex<HostAnnouncement>,
}

#[derive(Default)]
struct HostAnnouncement {
    offers: Vec<HostOffer>,
    /// Whether the next announcement must be sent even if nothing has changed since the last one.
    ///
    /// When a node picks a host for an instance, that node adds 1 to its own copy of the host's
    /// instance count. The copy can end up too high, for example if the instance stops again
    /// quickly. Only a new announcement corrects the copy, so every request to start an instance
    /// sets this flag.
    is_outdated: bool,
}

impl HostSessions {
    pub fn new(
        relay: Arc<HostedRelay>,
        instances: Arc<InstanceRegistry>,
        calls: Arc<AgentCalls>,
        client_sessions: Arc<HostedClientSessions>,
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
            by_session: RwLock::default(),
            last_announcement: Mutex::default(),
        }
    }

    pub fn find(&self, session: &str) -> Option<Arc<HostSession>> {
        self.by_session.read().get(session).cloned()
    }

    fn all(&self) -> Vec<Arc<HostSession>> {
        self.by_session.read().values().cloned().collect()
    }

    /// Sends the list of this node's hosts to all nodes, if it has changed.
    pub fn announce(&self) {
        let mut announced = self.last_announcement.lock();
        let offers: Vec<HostOffer> = self.all().iter().map(|host| host.offer()).collect();
        if std::mem::take(&mut announced.is_outdated) || announced.offers != offers {
            announced.offers.clone_from(&offers);
            let cluster = &self.relay.context.cluster;
            cluster.send_each(
                &cluster.others(),
                NodeMessage::Hosted(Box::new(HostedMessage::Hosts(offers.clone()))),
            );
            self.relay.send(cluster.me(), HostedMessage::Hosts(offers));
        }
    }

    pub fn announce_to(&self, node: &NodeKey) {
        let announced = self.last_announcement.lock();
        if !announced.offers.is_empty() {
            self.relay
                .send(node, HostedMessage::Hosts(announced.offers.clone()));
        }
    }

    pub fn create_session(
        self: &Arc<Self>,
        identity: HostIdentity,
        hello: Hello,
    ) -> Arc<HostSession> {
        let host = HostSession::new(self.services.clone(), self.clone(), identity, hello);
        self.by_session
            .write()
            .insert(host.session.clone(), host.clone());
        host
    }

    /// Handles a command from the node that owns an instance.
    pub fn handle_command(
        &self,
        owner: &NodeKey,
        session: &str,
        run_id: u64,
        command: HostCommand,
    ) {
        let host = self.find(session);
        let HostCommand::ReserveSlot(key) = command else {
            if let Some(host) = host {
                host.handle_command(run_id, command);
            }
            return;
        };

        let is_reserved = host.is_some_and(|host| host.reserve(run_id, owner, &key));
        self.last_announcement.lock().is_outdated = true;
        if !is_reserved {
            // Announce the host's real load before reporting the failure. Otherwise the owner would
            // pick the same host again.
            self.announce();
            self.relay.send(
                owner,
                HostedMessage::FromHostNode(key, run_id, HostUpdate::Lost),
            );
        }
    }

    /// Stops the instances whose owner node has been lost.
    pub fn node_lost(&self, node: &NodeKey) {
        for host in self.all() {
            host.stop_runs_owned_by(node);
        }
    }

    pub fn tick(&self) {
        let hosts = self.all();
        let now_ms = self.relay.context.environment.monotonic_ms();
        for host in &hosts {
            host.tick(now_ms);
        }
        self.announce();

        let running_instances = self
            .last_announcement
            .lock()
            .offers
            .iter()
            .map(|offer| offer.running_instances)
            .sum();

        let metrics = &self.relay.context.metrics;
        metrics.hosts.set(gauge_value(hosts.len()));
        metrics.instances_awake.set(gauge_value(running_instances));
    }
}

impl HostSessionListener for HostSessions {
    fn availability_changed(&self) {
        self.announce();
    }

    fn session_ended(&self, session: &str) {
        self.by_session.write().remove(session);
        self.announce();
    }
}
