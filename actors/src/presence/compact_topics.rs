//! Compact storage for presence topics. A topic can be compact if it has no watcher or member on
//! this node, and only a few entries from other nodes. Most such topics are the `agent:<id>` topics
//! of agents on other nodes. A normal topic takes about a kilobyte, and a compact topic takes a
//! tenth of that.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::agents::presence::{PresenceMeta, TopicPresence, track_number};
use muster_protocol::cluster::presence::PresenceEntryId;
use smol_str::SmolStr;

/// The maximum number of metas (presence entries) in a compact topic. It is small because the metas
/// are searched linearly.
const METAS_MAX: usize = 4;

/// The keys and metas of each compact topic. A topic without metas is removed.
#[derive(Default)]
pub(super) struct CompactTopics(HashMap<SmolStr, Vec<(SmolStr, Arc<PresenceMeta>)>>);

impl CompactTopics {
    /// Applies a change from another node to a topic that is compact or does not exist yet. Returns
    /// `false` if the topic now has too many metas to be compact. The caller must then convert it
    /// to a normal topic and apply the change there.
    pub fn apply_change(&mut self, id: &PresenceEntryId, meta: Option<&Arc<PresenceMeta>>) -> bool {
        if let Some(metas) = self.0.get_mut(&id.topic) {
            let is_other = |(key, stored): &(SmolStr, Arc<PresenceMeta>)| {
                *key != id.key || stored.id != id.track
            };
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

    /// Tries to store an unwatched topic in compact form. That is possible if the topic has only a
    /// few entries, and all of them come from other nodes. Returns `true` if the caller can drop
    /// the full topic, because it was stored or is empty.
    pub fn try_store(&mut self, topic: &SmolStr, presence: &TopicPresence) -> bool {
        // Every entry has a *track number*, which its own node has assigned. For a local entry, the
        // id equals the track number. For a remote entry, the id also encodes the entry's node, so
        // the two values differ.
        let is_remote = |meta: &Arc<PresenceMeta>| track_number(meta.id) != meta.id;
        let metas: Vec<_> = presence.metas().take(METAS_MAX + 1).collect();
        if metas.len() > METAS_MAX || !metas.iter().all(|(_, meta)| is_remote(meta)) {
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

    /// Returns the metas of a compact topic.
    pub fn metas(&self, topic: &str) -> &[(SmolStr, Arc<PresenceMeta>)] {
        self.0.get(topic).map(Vec::as_slice).unwrap_or_default()
    }

    /// Removes a topic from compact storage and returns its metas.
    pub fn take(&mut self, topic: &SmolStr) -> Vec<(SmolStr, Arc<PresenceMeta>)> {
        self.0.remove(topic).unwrap_or_default()
    }
}
