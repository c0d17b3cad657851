//! Presence observers are callbacks inside the server that are notified when keys join or leave a
//! topic. They let other protocols relay presence in their own format.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_protocol::agents::presence::PresenceDiff;
use muster_protocol::base::json::Json;
use smol_str::SmolStr;

use super::watchers::PresenceTopic;
use super::{FlushCallback, Presence, PresenceCommand};

/// The keys that have changed. Each key comes with its fields, or with `None` if the key has left.
pub type PresenceChanges = Vec<(SmolStr, Option<Json>)>;

/// Receives a topic's presence changes.
pub trait PresenceObserver: Send + Sync + 'static {
    /// Called first with the full state, then with changes. Runs on the presence actor, so it must
    /// not block.
    fn observe(&self, changes: PresenceChanges);
}

/// An observer that ignores all changes. It is useful because registering any observer makes the
/// other nodes send the topic's entries to this node.
impl PresenceObserver for () {
    fn observe(&self, _: PresenceChanges) {}
}

/// Unregisters the observer on drop.
pub struct ObserverGuard {
    presence: Arc<Presence>,
    topic: SmolStr,
    observer_id: u64,
}

impl Drop for ObserverGuard {
    fn drop(&mut self) {
        let command = PresenceCommand::Unobserve {
            topic: std::mem::take(&mut self.topic),
            number: self.observer_id,
        };
        let _ = self.presence.inbox.push_always(command);
    }
}

/// An observer, and whether it has received the initial state.
pub(super) struct RegisteredObserver {
    observer_id: u64,
    observer: Arc<dyn PresenceObserver>,
    has_initial_state: bool,
}

impl Presence {
    #[must_use]
    pub fn observe(
        self: &Arc<Self>,
        topic: SmolStr,
        observer: Arc<dyn PresenceObserver>,
    ) -> ObserverGuard {
        let observer_id = self.next_track_id.fetch_add(1, Ordering::Relaxed);
        let _ = self.inbox.push_always(PresenceCommand::Observe {
            topic: topic.clone(),
            number: observer_id,
            observer,
        });

        ObserverGuard {
            presence: self.clone(),
            topic,
            observer_id,
        }
    }

    /// Runs `callback` once all changes so far have been published locally and sent to the other
    /// nodes.
    pub fn when_flushed(&self, callback: FlushCallback) {
        let _ = self
            .inbox
            .push_always(PresenceCommand::NotifyWhenFlushed(callback));
    }

    /// Returns the key and fields of every meta (presence entry) on a topic. A key appears once for
    /// each of its connections, and its newest connection comes last.
    #[must_use]
    pub fn entries(&self, topic: &str) -> Vec<(SmolStr, Json)> {
        let state = self.state.lock();
        let active = state.topics.get(topic);
        let compact = state.compact_topics.metas(topic);
        let active = active.into_iter().flat_map(|topic| topic.presence.metas());
        let mut metas: Vec<_> = active
            .chain(compact.iter().map(|(key, meta)| (key, meta)))
            .collect();
        metas.sort_by_key(|(key, meta)| (*key, meta.rank));
        metas
            .into_iter()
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
        let compact = state
            .compact_topics
            .metas(topic)
            .iter()
            .map(|(_, meta)| meta.id);
        state
            .replicas
            .count(topic, active.map(|(_, meta)| meta.id).chain(compact))
    }
}

impl PresenceTopic {
    pub(super) fn add_observer(&mut self, observer_id: u64, observer: Arc<dyn PresenceObserver>) {
        if self.observers.is_empty() {
            self.observers.reserve_exact(1);
        }
        self.observers.push(RegisteredObserver {
            observer_id,
            observer,
            has_initial_state: false,
        });
    }

    pub(super) fn remove_observer(&mut self, observer_id: u64) {
        self.observers
            .retain(|registered| registered.observer_id != observer_id);
    }

    pub(super) fn notify_observers(&mut self, diff: Option<&PresenceDiff>) {
        let current_fields = |key: &SmolStr| {
            // A key, such as an agent, may have several connections. Report only the fields of the
            // newest connection, because an older connection may be dead.
            let newest_meta = self.presence.metas_of(key).last();
            (key.clone(), newest_meta.map(|meta| meta.fields.clone()))
        };

        for registered in &mut self.observers {
            let changed: BTreeSet<&SmolStr> = match diff {
                _ if !registered.has_initial_state => {
                    self.presence.metas().map(|(key, _)| key).collect()
                }
                Some(diff) => diff
                    .joins
                    .iter()
                    .chain(&diff.leaves)
                    .map(|(key, _)| key)
                    .collect(),
                None => continue,
            };

            registered.has_initial_state = true;
            registered
                .observer
                .observe(changed.into_iter().map(current_fields).collect());
        }
    }
}
