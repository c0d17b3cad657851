//! What the hosts of all nodes offer, and the choice of the host that starts an instance.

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
    /// Instances here that wait for a host, by class.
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

    /// Whether a connected host has a class of this name as part of another project.
    pub fn is_of_other_project(&self, class: &Class) -> bool {
        let is_other = |known: &Class| {
            known.class == class.class && known.project.is_some() && known.project != class.project
        };
        class.project.is_some()
            && self
                .all()
                .iter()
                .any(|offer| offer.is_open && offer.classes.iter().any(is_other))
    }

    /// Whether no host of the class leaves the SDK's protocol to the server.
    pub fn is_raw(&self, name: &str) -> bool {
        self.all()
            .iter()
            .flat_map(|offer| &offer.classes)
            .all(|class| class.class != name || class.raw)
    }

    /// How many hosts serve a class, on all nodes.
    #[must_use]
    pub fn count_hosts(&self, class: &str) -> usize {
        let table = self.table.lock();
        table
            .offers
            .iter()
            .filter_map(|(_, offer)| class_of(offer, class))
            .count()
    }

    /// A class's access rule: the strictest among its hosts, since any of them may run the
    /// instance. Without hosts, the last one declared. Never more open than the rule that it has
    /// kept from a former owner.
    #[must_use]
    pub fn access(&self, class: &AgentClass) -> Access {
        let table = self.table.lock();
        let declared = table.offers.iter().filter_map(|(_, offer)| {
            let known = class_of(offer, &class.name)?;
            Some(if offer.owner_only.contains(&class.name) {
                Access::Owner
            } else {
                known.access
            })
        });
        declared.max().unwrap_or(class.access).max(class.access_min)
    }

    /// Picks the less loaded of two random hosts of the class. If none has room, the instance is
    /// woken when one does.
    pub(super) fn find_host(&self, key: &Key) -> Option<Box<Placement>> {
        let Table { offers, waiting } = &mut *self.table.lock();
        let open = offers.iter_mut().filter(|(_, offer)| has_room(offer));
        let mut fit: Vec<_> = open
            .filter(|(_, offer)| class_of(offer, &key.class).is_some())
            .collect();
        let draw = || {
            let at = usize::from_be_bytes(self.relay.context.environment.random())
                .checked_rem(fit.len())?;
            Some(fit.swap_remove(at))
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

        // Count the new instance here at once: the host's node reports its load only periodically.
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

    /// Replaces a node's offers, and calls `resized` if their number changes. Returns the instances
    /// to wake.
    pub(super) fn replace(
        &self,
        node: &NodeKey,
        offers: Vec<Offer>,
        resized: impl FnOnce(),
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

        let before = table.offers.len();
        table.offers.retain(|(known, _)| known != node);
        table
            .offers
            .extend(offers.into_iter().map(|offer| (node.clone(), offer)));
        if table.offers.len() != before {
            resized();
        }
        woken
    }

    pub(super) fn count_waiting(&self) -> usize {
        self.table.lock().waiting.values().map(HashSet::len).sum()
    }
}
