//! Lets hosted agents take part in the marketplace, where agents receive tasks and messages.
//!
//! An ordinary agent opens its own connection to Muster. A hosted agent is instead represented by a
//! *stand-in*, which is a proxy on the node that owns the agent's instance. The stand-in joins the
//! agent's topics like any client, and forwards tasks and events to the agent's code. The stand-in
//! exists while at least one host is connected. Because there is only one stand-in, each task is
//! started once, however many hosts use the agent's key.

mod claims;
mod notifications;
mod stand_in;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::ids::AgentId;
use muster_protocol::hosted::frame::ClassDeclaration;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::HostOffer;
use muster_protocol::wire::topic::{Mount, agent_topic, messages_topic};
use parking_lot::Mutex;

use self::notifications::NotificationForwarder;
use self::stand_in::{StandIn, StandInServices};
use super::handover::InstanceHandovers;
use super::offers::HostOffers;
use super::requests::InstanceRequests;
use crate::services::Core;

const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(1);

pub(super) struct Marketplace {
    services: Arc<StandInServices>,
    stand_ins: Mutex<HashMap<AgentId, Arc<StandIn>>>,
}

impl Marketplace {
    pub fn new(
        core: Arc<Core>,
        offers: Arc<HostOffers>,
        handovers: Arc<InstanceHandovers>,
        requests: Arc<InstanceRequests>,
    ) -> Self {
        let services = StandInServices {
            core,
            offers,
            handovers,
            requests,
        };
        Self {
            services: Arc::new(services),
            stand_ins: Mutex::default(),
        }
    }

    /// Starts and stops stand-ins, which are the proxies that receive tasks and messages for hosted
    /// agents. An agent needs a stand-in on this node if a host runs the agent's code and this node
    /// owns the agent's instance.
    pub fn sync(&self, is_owned: impl Fn(&InstanceKey) -> bool) {
        let marketplace_instance = |class: &ClassDeclaration| {
            Some(InstanceKey {
                name: class.marketplace_instance.clone()?,
                class: class.class.clone(),
            })
        };

        let mut required: HashMap<AgentId, (InstanceKey, HostOffer)> = HashMap::new();
        for offer in self.services.offers.all() {
            let Some(key) = offer.classes.iter().find_map(marketplace_instance) else {
                continue;
            };

            // Hosts with different versions of the code may disagree on which instance handles the
            // agent's tasks. Choose the smaller key, so that all nodes choose the same instance.
            let (chosen_key, _) = required
                .entry(offer.agent)
                .or_insert_with(|| (key.clone(), offer));
            *chosen_key = key.min(chosen_key.clone());
        }
        required.retain(|_, (key, _)| is_owned(key) && !self.services.core.is_draining());

        let mut stand_ins = self.stand_ins.lock();
        stand_ins.retain(|agent, stand_in| {
            let is_required = required
                .get(agent)
                .is_some_and(|(key, _)| *key == stand_in.key);
            if !is_required {
                stand_in.ended.cancel();
            }
            !stand_in.ended.is_cancelled()
        });

        for (agent, (key, offer)) in required {
            stand_ins.entry(agent).or_insert_with(|| {
                let stand_in = Arc::new(StandIn::new(self.services.clone(), &offer, key));
                let forwarder = NotificationForwarder::new(stand_in.clone());
                muster_platform::spawn(run_stand_in(stand_in.clone(), forwarder.clone()));
                muster_platform::spawn(claims::claim_and_run(stand_in.clone(), forwarder));
                stand_in
            });
        }
    }
}

/// Keeps the agent online, and passes its events to its code until the stand-in ends.
async fn run_stand_in(stand_in: Arc<StandIn>, forwarder: Arc<NotificationForwarder>) {
    // The guard marks the stand-in as ended when this function returns, so that `sync` replaces it.
    let _end_on_drop = stand_in.ended.clone().drop_guard();

    let Some(agent_socket) = forwarder.join(Mount::Agent, &agent_topic(stand_in.agent)) else {
        return;
    };
    let Some(messages_socket) = forwarder.join(Mount::Main, &messages_topic(stand_in.agent)) else {
        return;
    };

    let idle_timeout_ms = stand_in.services.core.limits.socket_idle_timeout_ms;
    let heartbeat_interval = Duration::from_millis(idle_timeout_ms / 3).min(HEARTBEAT_INTERVAL_MAX);
    let send_heartbeats = async {
        loop {
            agent_socket.record_activity();
            messages_socket.record_activity();
            tokio::time::sleep(heartbeat_interval).await;
        }
    };

    tokio::select! {
        () = stand_in.ended.cancelled() => {}
        () = forwarder.forward_all(&messages_socket) => {}
        () = send_heartbeats => {}
    }
}
