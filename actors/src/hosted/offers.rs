//! Lists the hosts (processes that run hosted agents) of the whole cluster, and picks the host on
//! which an instance starts. Each host is described by an *offer*, which has its classes and its
//! free capacity.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::hosted::frame::{Access, Class};
use muster_protocol::hosted::instance::Placement;
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::relay::Offer;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::relay::Relay;
use crate::ports::store::AgentClass;

pub struct Offers {
    relay: Arc<Relay>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// The hosts of all nodes, including this one.
    offers: Vec<(NodeKey, Offer)>,
    /// The names of this node's instances that are waiting for a host, by class.
    waiting: HashMap<SmolStr, HashSet<SmolStr>>,
}

fn class_of<'a>(offer: &'a Offer, name: &str) -> Option<&'a Class> {
    offer.classes.iter().find(|class| class.class == name)
}

fn has_room(offer: &Offer) -> bool {
    offer.is_open && offer.awake < offer.slots
}

impl Offers {
    pub(super) fn new(relay: Arc<Relay>) -> Self {
        Self {
            relay,
            table: Mutex::default(),
        }
    }

    pub(super) fn all(&self) -> Vec<Offer> {
        self.table
            .lock()
            .offers
            .iter()
            .map(|(_, offer)| offer.clone())
            .collect()
    }

    pub(super) fn stop_waiting(&self, key: &Key) {
        if let Some(names) = self.table.lock().waiting.get_mut(&key.class) {
            names.remove(&key.name);
        }
    }

    /// Returns whether a connected host runs a class with the same name for a different project.
    pub fn is_of_other_project(&self, class: &Class) -> bool {
        let is_other = |hosted_class: &Class| {
            hosted_class.class == class.class
                && hosted_class.project.is_some()
                && hosted_class.project != class.project
        };
        class.project.is_some()
            && self
                .all()
                .iter()
                .any(|offer| offer.is_open && offer.classes.iter().any(is_other))
    }

    /// Returns whether all hosts of the class handle the client SDK's frames themselves, instead of
    /// leaving them to the server.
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
            .filter_map(|(_, offer)| class_of(offer, class))
            .count()
    }

    /// Returns a class's access rule. Any host may run an instance, so the strictest rule among the
    /// hosts applies. Without hosts, the last declared rule applies. The result is never more open
    /// than a rule that the class has retained from a former owner.
    #[must_use]
    pub fn access(&self, class: &AgentClass) -> Access {
        let table = self.table.lock();
        let declared = table.offers.iter().filter_map(|(_, offer)| {
            let hosted_class = class_of(offer, &class.name)?;
            Some(if offer.owner_only.contains(&class.name) {
                Access::Owner
            } else {
                hosted_class.access
            })
        });
        declared.max().unwrap_or(class.access).max(class.access_min)
    }

    /// Picks the less loaded of two random hosts of the class. If no host has a free slot, the
    /// instance is recorded as waiting, and is woken when a slot becomes free.
    pub(super) fn find_host(&self, key: &Key) -> Option<Box<Placement>> {
        let Table { offers, waiting } = &mut *self.table.lock();
        let open = offers.iter_mut().filter(|(_, offer)| has_room(offer));
        let mut candidates: Vec<_> = open
            .filter(|(_, offer)| class_of(offer, &key.class).is_some())
            .collect();
        let draw = || {
            let index = usize::from_be_bytes(self.relay.context.environment.random())
                .checked_rem(candidates.len())?;
            Some(candidates.swap_remove(index))
        };

        let drawn = std::iter::from_fn(draw).take(2);
        let best = drawn.min_by(|(_, one), (_, other)| {
            (one.awake * other.slots).cmp(&(other.awake * one.slots))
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
        offer.awake += 1;
        let class = class_of(offer, &key.class)?.clone();
        let session = offer.session.clone();
        Some(Box::new(Placement {
            node: node.clone(),
            session,
            start: self.relay.number(),
            class,
        }))
    }

    /// Replaces the offers of one node, and calls `on_count_changed` if the number of hosts
    /// changes. Returns the waiting instances for which a host may now be available.
    pub(super) fn replace(
        &self,
        node: &NodeKey,
        offers: Vec<Offer>,
        on_count_changed: impl FnOnce(),
    ) -> Vec<Key> {
        let mut table = self.table.lock();
        let mut woken = Vec::new();
        for class in offers
            .iter()
            .filter(|offer| has_room(offer))
            .flat_map(|offer| &offer.classes)
        {
            let names = table.waiting.remove(&class.class).into_iter().flatten();
            woken.extend(names.map(|name| Key {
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
        self.table.lock().waiting.values().map(HashSet::len).sum()
    }
}
