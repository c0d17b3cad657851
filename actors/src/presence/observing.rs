//! Presence observers are callbacks inside the server that are notified when keys join or leave a
//! topic. They let other protocols relay presence in their own format.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_protocol::agents::presence::Diff;
use muster_protocol::base::json::Json;
use smol_str::SmolStr;

use super::watching::Topic;
use super::{Command, FlushCallback, Presence};

/// One element for each changed key, with the key's fields, or `None` if the key has left.
pub type Changes = Vec<(SmolStr, Option<Json>)>;

/// Receives a topic's presence changes.
pub trait Observer: Send + Sync + 'static {
    /// Called first with the full state, then with changes. Runs on the presence actor, so it must
    /// not block.
    fn observe(&self, changes: Changes);
}

/// An observer that ignores all changes. Registering it still makes other nodes send the topic's
/// entries to this node.
impl Observer for () {
    fn observe(&self, _: Changes) {}
}

/// Unregisters the observer on drop.
pub struct Observing {
    presence: Arc<Presence>,
    topic: SmolStr,
    number: u64,
}

impl Drop for Observing {
    fn drop(&mut self) {
        let command = Command::Unobserve {
            topic: std::mem::take(&mut self.topic),
            number: self.number,
        };
        let _ = self.presence.inbox.push_always(command);
    }
}

/// An observer, and whether it has received the initial state.
pub(super) struct Observed {
    number: u64,
    observer: Arc<dyn Observer>,
    has_begun: bool,
}

impl Presence {
    #[must_use]
    pub fn observe(self: &Arc<Self>, topic: SmolStr, observer: Arc<dyn Observer>) -> Observing {
        let observer_id = self.next_track.fetch_add(1, Ordering::Relaxed);
        let _ = self.inbox.push_always(Command::Observe {
            topic: topic.clone(),
            number: observer_id,
            observer,
        });

        Observing {
            presence: self.clone(),
            topic,
            number: observer_id,
        }
    }

    /// Runs `callback` once all changes so far have been published locally and sent to the other
    /// nodes.
    pub fn when_told(&self, callback: FlushCallback) {
        let _ = self.inbox.push_always(Command::Told(callback));
    }

    /// Returns the key and fields of every meta (presence entry) on a topic. A key appears once for
    /// each of its connections.
    #[must_use]
    pub fn entries(&self, topic: &str) -> Vec<(SmolStr, Json)> {
        let state = self.state.lock();
        let active = state.topics.get(topic);
        let compact = state.asleep.of(topic);
        let active = active.into_iter().flat_map(|topic| topic.presence.metas());
        let metas = active.chain(compact.iter().map(|(key, meta)| (key, meta)));
        metas
            .map(|(key, meta)| (key.clone(), meta.fields.clone()))
            .collect()
    }

    /// Returns the number of metas that a topic has on all nodes.
    #[must_use]
    pub fn count(&self, topic: &SmolStr) -> usize {
        let state = self.state.lock();
        let active = state
            .topics
            .get(topic)
            .into_iter()
            .flat_map(|topic| topic.presence.metas());
        let compact = state.asleep.of(topic).iter().map(|(_, meta)| meta.id);
        state
            .replicas
            .count(topic, active.map(|(_, meta)| meta.id).chain(compact))
    }
}

impl Topic {
    pub(super) fn observe(&mut self, observer_id: u64, observer: Arc<dyn Observer>) {
        if self.observers.is_empty() {
            self.observers.reserve_exact(1);
        }
        self.observers.push(Observed {
            number: observer_id,
            observer,
            has_begun: false,
        });
    }

    pub(super) fn ignore(&mut self, observer_id: u64) {
        self.observers
            .retain(|registered| registered.number != observer_id);
    }

    pub(super) fn tell_observers(&mut self, diff: Option<&Diff>) {
        let current_fields = |key: &SmolStr| {
            // A key with several connections is represented by the oldest connection.
            let oldest_meta = self.presence.of(key).first();
            (key.clone(), oldest_meta.map(|meta| meta.fields.clone()))
        };

        for registered in &mut self.observers {
            let changed: BTreeSet<&SmolStr> = match diff {
                _ if !registered.has_begun => self.presence.metas().map(|(key, _)| key).collect(),
                Some(diff) => diff
                    .joins
                    .iter()
                    .chain(&diff.leaves)
                    .map(|(key, _)| key)
                    .collect(),
                None => continue,
            };

            registered.has_begun = true;
            registered
                .observer
                .observe(changed.into_iter().map(current_fields).collect());
        }
    }
}
