//! Presence observers: callbacks that learn which keys joined or left, and relay that in their own
//! format.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use muster_protocol::agents::presence::Diff;
use muster_protocol::base::json::Json;
use smol_str::SmolStr;

use super::watching::Topic;
use super::{Command, FlushCallback, Presence};

/// Each changed key once, with its fields, or `None` if it has left.
pub type Changes = Vec<(SmolStr, Option<Json>)>;

/// Receives a topic's presence changes.
pub trait Observer: Send + Sync + 'static {
    /// Called first with the full state, then with changes. Runs on the presence actor, so it must
    /// not block.
    fn observe(&self, changes: Changes);
}

/// For a caller that only needs a channel's remote entries to be on this node.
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
        let _closed = self.presence.inbox.push_always(command);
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
        let number = self.next_track.fetch_add(1, Ordering::Relaxed);
        let _closed = self.inbox.push_always(Command::Observe {
            topic: topic.clone(),
            number,
            observer,
        });

        Observing {
            presence: self.clone(),
            topic,
            number,
        }
    }

    /// Runs `call` once all changes so far have been published locally and sent to the other nodes.
    pub fn when_told(&self, call: FlushCallback) {
        let _closed = self.inbox.push_always(Command::Told(call));
    }

    /// The key and fields of every meta on a topic. A key appears once per meta.
    #[must_use]
    pub fn entries(&self, topic: &str) -> Vec<(SmolStr, Json)> {
        let state = self.state.lock();
        let awake = state.topics.get(topic);
        let asleep = state.asleep.of(topic);
        let awake = awake.into_iter().flat_map(|topic| topic.presence.metas());
        let metas = awake.chain(asleep.iter().map(|(key, meta)| (key, meta)));
        metas
            .map(|(key, meta)| (key.clone(), meta.fields.clone()))
            .collect()
    }
}

impl Presence {
    /// How many metas a topic has on all nodes.
    #[must_use]
    pub fn count(&self, topic: &SmolStr) -> usize {
        let state = self.state.lock();
        let awake = state
            .topics
            .get(topic)
            .into_iter()
            .flat_map(|topic| topic.presence.metas());
        let asleep = state.asleep.of(topic).iter().map(|(_, meta)| meta.id);
        state
            .replicas
            .count(topic, awake.map(|(_, meta)| meta.id).chain(asleep))
    }
}

impl Topic {
    pub(super) fn observe(&mut self, number: u64, observer: Arc<dyn Observer>) {
        if self.observers.is_empty() {
            self.observers.reserve_exact(1);
        }
        self.observers.push(Observed {
            number,
            observer,
            has_begun: false,
        });
    }

    pub(super) fn ignore(&mut self, number: u64) {
        self.observers.retain(|observed| observed.number != number);
    }

    pub(super) fn tell_observers(&mut self, diff: Option<&Diff>) {
        let shown = |key: &SmolStr| {
            // For a key with several connections, use the oldest.
            (
                key.clone(),
                self.presence
                    .of(key)
                    .first()
                    .map(|meta| meta.fields.clone()),
            )
        };

        for observed in &mut self.observers {
            let changed: BTreeSet<&SmolStr> = match diff {
                _ if !observed.has_begun => self.presence.metas().map(|(key, _)| key).collect(),
                Some(diff) => diff
                    .joins
                    .iter()
                    .chain(&diff.leaves)
                    .map(|(key, _)| key)
                    .collect(),
                None => continue,
            };

            observed.has_begun = true;
            observed
                .observer
                .observe(changed.into_iter().map(shown).collect());
        }
    }
}
