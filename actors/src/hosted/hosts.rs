//! The registry of hosts on all nodes, and the choice of the host that starts an instance.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;
use muster_protocol::hosted::frame::Access;
use muster_protocol::hosted::instance::{Input, Placement};
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::{HostNews, HostOrder, Offer, Relayed};
use parking_lot::{Mutex, RwLock};
use smol_str::SmolStr;

use super::Hosted;
use super::host::Host;
use crate::ports::store::AgentClass;

#[derive(Default)]
pub(super) struct Hosts {
    here: RwLock<HashMap<SmolStr, Arc<Host>>>,
    /// The last announcement to other nodes. Held while sending, which preserves order.
    announced: Mutex<Announced>,
    market: Mutex<Market>,
}

#[derive(Default)]
struct Announced {
    offers: Vec<Offer>,
    /// Whether instances were placed since then, so that their owners hold estimated counts.
    is_outdated: bool,
}

#[derive(Default)]
struct Market {
    /// The hosts of all nodes, including this one.
    offers: Vec<(NodeKey, Offer)>,
    /// Instances here that wait for a host, by class.
    waiting: HashMap<SmolStr, HashSet<SmolStr>>,
}

impl Hosts {
    pub fn find(&self, session: &str) -> Option<Arc<Host>> {
        self.here.read().get(session).cloned()
    }

    fn all_here(&self) -> Vec<Arc<Host>> {
        self.here.read().values().cloned().collect()
    }

    pub fn offers(&self) -> Vec<Offer> {
        self.market.lock().offers.iter().map(|(_, offer)| offer.clone()).collect()
    }

    pub fn stop_waiting(&self, key: &Key) {
        if let Some(names) = self.market.lock().waiting.get_mut(&key.class) {
            names.remove(&key.name);
        }
    }
}

impl Hosted {
    /// How many hosts serve a class, on all nodes.
    #[must_use]
    pub fn count_hosts(&self, class: &str) -> usize {
        let market = self.hosts.market.lock();
        market
            .offers
            .iter()
            .filter(|(_, offer)| offer.classes.iter().any(|known| known.class == class))
            .count()
    }

    /// A class's access rule: the strictest among its hosts, since any of them may run the instance. Without hosts, the
    /// last one declared. Never more open than the rule that it has kept from a former owner.
    #[must_use]
    pub fn access(&self, class: &AgentClass) -> Access {
        let market = self.hosts.market.lock();
        let declared = market.offers.iter().filter_map(|(_, offer)| {
            let known = offer.classes.iter().find(|known| known.class == class.name)?;
            Some(if offer.owner_only.contains(&class.name) { Access::Owner } else { known.access })
        });
        declared.max().unwrap_or(class.access).max(class.access_min)
    }

    /// Picks the less loaded of two random hosts of the class. If none has room, the instance is woken when one does.
    pub(super) fn find_host(&self, key: &Key) -> Option<Box<Placement>> {
        let Market { offers, waiting } = &mut *self.hosts.market.lock();
        let class_of = |offer: &Offer| offer.classes.iter().find(|class| class.class == key.class).cloned();
        let open = offers.iter_mut().filter(|(_, offer)| offer.is_open && offer.awake < offer.slots);
        let mut fit: Vec<_> = open.filter(|(_, offer)| class_of(offer).is_some()).collect();
        let draw = || {
            let at = usize::from_be_bytes(self.context.environment.random()).checked_rem(fit.len())?;
            Some(fit.swap_remove(at))
        };
        let drawn = std::iter::from_fn(draw).take(2);
        let best =
            drawn.min_by(|(_, one), (_, other)| (one.awake * other.slots).cmp(&(other.awake * one.slots)));
        let Some((node, offer)) = best else {
            waiting.entry(key.class.clone()).or_default().insert(key.name.clone());
            return None;
        };
        // Count it locally: the host's node reports its load only periodically.
        offer.awake += 1;
        let (node, session) = (node.clone(), offer.session.clone());
        Some(Box::new(Placement { node, session, start: self.number(), class: class_of(offer)? }))
    }

    pub(super) fn hear_offers(self: &Arc<Self>, node: &NodeKey, offers: Vec<Offer>) {
        let mut market = self.hosts.market.lock();
        let mut woken = Vec::new();
        for class in offers
            .iter()
            .filter(|offer| offer.is_open && offer.awake < offer.slots)
            .flat_map(|offer| &offer.classes)
        {
            let names = market.waiting.remove(&class.class).into_iter().flatten();
            woken.extend(names.map(|name| Key { class: class.class.clone(), name }));
        }
        let before = market.offers.len();
        market.offers.retain(|(known, _)| known != node);
        market.offers.extend(offers.into_iter().map(|offer| (node.clone(), offer)));
        if market.offers.len() != before {
            self.changed.notify_one();
            self.timers.look();
        }
        drop(market);
        woken.iter().for_each(|key| self.give(key, Input::HostsChanged));
    }

    /// Lets all nodes know which hosts are here, if that has changed.
    pub(super) fn announce_hosts(self: &Arc<Self>) {
        let mut announced = self.hosts.announced.lock();
        let offers: Vec<Offer> = self.hosts.all_here().iter().map(|host| host.offer()).collect();
        if std::mem::take(&mut announced.is_outdated) || announced.offers != offers {
            announced.offers.clone_from(&offers);
            self.context.cluster.send_each(
                &self.context.cluster.others(),
                Message::Hosted(Box::new(Relayed::Hosts(offers.clone()))),
            );
            self.hear_offers(self.context.cluster.me(), offers);
        }
    }

    pub(super) fn introduce_hosts(self: &Arc<Self>, node: &NodeKey) {
        let announced = self.hosts.announced.lock();
        if !announced.offers.is_empty() {
            self.send(node, Relayed::Hosts(announced.offers.clone()));
        }
    }

    pub(super) fn add_host(self: &Arc<Self>, host: &Arc<Host>) {
        self.hosts.here.write().insert(host.session.clone(), host.clone());
    }

    pub(super) fn remove_host(self: &Arc<Self>, host: &Host) {
        self.hosts.here.write().remove(&host.session);
        self.announce_hosts();
    }

    pub(super) fn order_host(self: &Arc<Self>, owner: &NodeKey, session: &str, start: u64, order: HostOrder) {
        let host = self.hosts.find(session);
        let HostOrder::Place(key) = order else {
            if let Some(host) = host {
                host.handle_order(start, order);
            }
            return;
        };
        let is_taken = host.is_some_and(|host| host.take_in(start, owner, &key));
        self.hosts.announced.lock().is_outdated = true;
        if !is_taken {
            // Announce the real load first, or the owner would pick the same host again.
            self.announce_hosts();
            self.send(owner, Relayed::Start(key, start, HostNews::Lost));
        }
    }

    /// Forgets a lost node's hosts, and stops its instances on local hosts.
    pub(super) fn hosts_lose(self: &Arc<Self>, node: &NodeKey) {
        self.hear_offers(node, Vec::new());
        self.hosts.all_here().iter().for_each(|host| host.stop_those_of(node));
    }

    pub(super) fn check_hosts(self: &Arc<Self>) {
        let (hosts, now_ms) = (self.hosts.all_here(), self.context.environment.monotonic_ms());
        hosts.iter().for_each(|host| host.tick(now_ms));
        self.announce_hosts();
        let awake = self.hosts.announced.lock().offers.iter().map(|offer| offer.awake).sum();
        let waiting = self.hosts.market.lock().waiting.values().map(HashSet::len).sum();
        let metrics = &self.context.metrics;
        for (gauge, count) in [
            (&metrics.hosts, hosts.len()),
            (&metrics.instances_awake, awake),
            (&metrics.instances_waiting, waiting),
        ] {
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }
}
