//! Compact storage for topics with no local watcher or member and few remote entries, mostly the
//! own topics of remote agents. A full topic takes about a kilobyte; a sleeping one takes a tenth
//! of that.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::agents::presence::{Meta, TopicPresence, track_number};
use muster_protocol::cluster::presence::EntryId;
use smol_str::SmolStr;

/// Maximum metas on a sleeping topic, since they are searched linearly.
const METAS_MAX: usize = 4;

/// Sleeping topics and their metas. No entry is empty.
#[derive(Default)]
pub(super) struct Asleep(HashMap<SmolStr, Vec<(SmolStr, Arc<Meta>)>>);

impl Asleep {
    /// Applies a remote change to a topic that is not awake. Returns `false` if the topic must be
    /// woken first.
    pub fn note(&mut self, id: &EntryId, meta: Option<&Arc<Meta>>) -> bool {
        if let Some(metas) = self.0.get_mut(&id.topic) {
            let is_other =
                |(key, known): &(SmolStr, Arc<Meta>)| *key != id.key || known.id != id.track;
            metas.retain(is_other);
            match meta {
                Some(_) if metas.len() >= METAS_MAX => return false,
                Some(meta) => metas.push((id.key.clone(), meta.clone())),
                None if metas.is_empty() => {
                    self.0.remove(&id.topic);
                }
                None => {}
            }
        } else if let Some(meta) = meta {
            self.0
                .insert(id.topic.clone(), vec![(id.key.clone(), meta.clone())]);
        }

        true
    }

    /// Puts an unwatched topic to sleep if it has few entries, all remote, and returns whether it
    /// did. An empty topic is accepted but not stored.
    pub fn takes(&mut self, topic: &SmolStr, presence: &TopicPresence) -> bool {
        let may_sleep = |meta: &Arc<Meta>| track_number(meta.id) != meta.id;
        let metas: Vec<_> = presence.metas().take(METAS_MAX + 1).collect();
        if metas.len() > METAS_MAX || !metas.iter().all(|(_, meta)| may_sleep(meta)) {
            return false;
        }

        if !metas.is_empty() {
            let metas = metas
                .into_iter()
                .map(|(key, meta)| (key.clone(), meta.clone()))
                .collect();
            self.0.insert(topic.clone(), metas);
        }

        true
    }

    /// A sleeping topic's metas, without waking it.
    pub fn of(&self, topic: &str) -> &[(SmolStr, Arc<Meta>)] {
        self.0.get(topic).map(Vec::as_slice).unwrap_or_default()
    }

    /// Removes a sleeping topic and returns its metas.
    pub fn wake(&mut self, topic: &SmolStr) -> Vec<(SmolStr, Arc<Meta>)> {
        self.0.remove(topic).unwrap_or_default()
    }
}
