//! Lists the hosts of the whole cluster, and picks the host on which an instance starts. Each host
//! is described by an *offer*, which announces the host's classes and free capacity to all nodes.
//!
//! A *slot* is a host's capacity to run one instance. A *draining* host is shutting down, and takes
//! no new instances.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::frame::{Access, ClassDeclaration};
use muster_protocol::hosted::instance::HostPlacement;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::project::ProjectIdentity;
use muster_protocol::hosted::relay::HostOffer;
use muster_store::types::AgentClass;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::relay::HostedRelay;

pub struct HostOffers {
    relay: Arc<HostedRelay>,
    table: Mutex<HostOfferTable>,
}

#[derive(Default)]
struct HostOfferTable {
    /// The hosts of all nodes, including this one.
    offers: Vec<(NodeKey, HostOffer)>,
    /// The names of this node's instances that are waiting for a host, by class.
    waiting_instances: HashMap<SmolStr, HashSet<SmolStr>>,
}

/// The host that runs a hosted agent's tasks.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct TaskHost {
    pub session: SmolStr,
    pub class: ClassDeclaration,
}

fn find_class<'a>(offer: &'a HostOffer, name: &str) -> Option<&'a ClassDeclaration> {
    offer.classes.iter().find(|class| class.class == name)
}

fn has_free_slot(offer: &HostOffer) -> bool {
    offer.accepts_instances && offer.running_instances < offer.slots
}

/// If an instance receives tasks, returns the host on which it runs or will start. The choice is not
/// random, because a task is claimed for one host before it wakes the instance.
fn choose_task_host(offers: &[(NodeKey, HostOffer)], key: &InstanceKey) -> Option<TaskHost> {
    let (offer, class) = offers
        .iter()
        .filter(|(_, offer)| offer.runs_marketplace_instance || has_free_slot(offer))
        .filter_map(|(_, offer)| Some((offer, find_class(offer, &key.class)?)))
        .filter(|(_, class)| class.is_marketplace_instance(key))
        .max_by_key(|(offer, _)| (offer.runs_marketplace_instance, &offer.session))?;
    offer.accepts_instances.then(|| TaskHost {
        session: offer.session.clone(),
        class: class.clone(),
    })
}

impl HostOffers {
    pub(super) fn new(relay: Arc<HostedRelay>) -> Self {
        Self {
            relay,
            table: Mutex::default(),
        }
    }

    pub(super) fn all(&self) -> Vec<HostOffer> {
        self.table
            .lock()
            .offers
            .iter()
            .map(|(_, offer)| offer.clone())
            .collect()
    }

    pub(super) fn task_host(&self, key: &InstanceKey) -> Option<TaskHost> {
        choose_task_host(&self.table.lock().offers, key)
    }

    pub(super) fn stop_waiting(&self, key: &InstanceKey) {
        if let Some(names) = self.table.lock().waiting_instances.get_mut(&key.class) {
            names.remove(&key.name);
        }
    }

    /// Returns whether a connected host runs the class for a project other than `project`.
    pub fn is_hosted_by_other_project(&self, class: &SmolStr, project: &ProjectIdentity) -> bool {
        let table = self.table.lock();
        table
            .offers
            .iter()
            .filter(|(_, offer)| offer.accepts_instances)
            .filter_map(|(_, offer)| find_class(offer, class))
            .any(|hosted| !project.may_use_class_of(&ProjectIdentity::from_declaration(hosted)))
    }

    /// Returns whether every host of the class has declared the class as raw. Normally, the server
    /// interprets the protocol frames that the client SDK sends. For a raw class, the server leaves
    /// those frames to the agent's code.
    pub fn is_raw(&self, name: &str) -> bool {
        self.all()
            .iter()
            .flat_map(|offer| &offer.classes)
            .all(|class| class.class != name || class.raw)
    }

    /// Counts the hosts of a class, on all nodes.
    #[must_use]
    pub fn count_hosts(&self, class: &str) -> usize {
        let table = self.table.lock();
        table
            .offers
            .iter()
            .filter_map(|(_, offer)| find_class(offer, class))
            .count()
    }

    /// Returns who may connect to a class. The connected hosts may declare different access rules,
    /// and the strictest one applies. If no host is connected, the last declared rule applies.
    ///
    /// The result is never more open than `class.access_min`. That field preserves the rule of a
    /// former owner after the class has been transferred.
    #[must_use]
    pub fn access(&self, class: &AgentClass) -> Access {
        let table = self.table.lock();
        let declared = table
            .offers
            .iter()
            .filter_map(|(_, offer)| find_class(offer, &class.name))
            .map(|hosted_class| hosted_class.access.unwrap_or_default());
        declared.max().unwrap_or(class.access).max(class.access_min)
    }

    /// Picks the instance's task host, or else the less loaded of two random hosts of the class. If no
    /// host has a free slot, the instance is recorded as waiting, and is woken when a slot becomes free.
    pub(super) fn find_host(&self, key: &InstanceKey) -> Option<Box<HostPlacement>> {
        let HostOfferTable {
            offers,
            waiting_instances: waiting,
        } = &mut *self.table.lock();
        let task_host = choose_task_host(offers, key).map(|host| host.session);
        let open = offers.iter_mut().filter(|(_, offer)| {
            has_free_slot(offer) && task_host.as_ref().is_none_or(|host| *host == offer.session)
        });
        let mut candidates: Vec<_> = open
            .filter(|(_, offer)| find_class(offer, &key.class).is_some())
            .collect();
        let draw = || {
            let index = usize::from_be_bytes(self.relay.context.environment.random())
                .checked_rem(candidates.len())?;
            Some(candidates.swap_remove(index))
        };

        let drawn = std::iter::from_fn(draw).take(2);
        // Compare the ratios `running_instances / slots` by cross-multiplying.
        let best = drawn.min_by(|(_, one), (_, other)| {
            (one.running_instances * other.slots).cmp(&(other.running_instances * one.slots))
        });
        let Some((node, offer)) = best else {
            waiting
                .entry(key.class.clone())
                .or_default()
                .insert(key.name.clone());
            return None;
        };

        // The new instance is counted immediately, because the host's node reports its load only
        // periodically.
        offer.running_instances += 1;
        let class = find_class(offer, &key.class)?.clone();
        let session = offer.session.clone();
        Some(Box::new(HostPlacement {
            node: node.clone(),
            session,
            run_id: self.relay.random_id(),
            class,
        }))
    }

    /// Replaces the offers of one node, and calls `on_count_changed` if the number of hosts
    /// changes. Returns the waiting instances for which a host may now be available.
    pub(super) fn replace(
        &self,
        node: &NodeKey,
        offers: Vec<HostOffer>,
        on_count_changed: impl FnOnce(),
    ) -> Vec<InstanceKey> {
        let mut table = self.table.lock();
        let mut woken = Vec::new();
        for class in offers
            .iter()
            .filter(|offer| has_free_slot(offer))
            .flat_map(|offer| &offer.classes)
        {
            let names = table
                .waiting_instances
                .remove(&class.class)
                .into_iter()
                .flatten();
            woken.extend(names.map(|name| InstanceKey {
                class: class.class.clone(),
                name,
            }));
        }

        let previous_count = table.offers.len();
        table.offers.retain(|(offer_node, _)| offer_node != node);
        table
            .offers
            .extend(offers.into_iter().map(|offer| (node.clone(), offer)));
        if table.offers.len() != previous_count {
            on_count_changed();
        }
        woken
    }

    pub(super) fn count_waiting(&self) -> usize {
        self.table
            .lock()
            .waiting_instances
            .values()
            .map(HashSet::len)
            .sum()
    }
}
