//! Sends presence to watchers. If the outgoing queue of a watcher's connection is full, the watcher
//! is skipped until the queue drains, and then receives a new snapshot.
//!
//! An entry is *restricted* if only some viewers may see it.

use std::sync::Arc;

use bytes::Bytes;
use muster_protocol::agents::audience::{RestrictedVisibility, Viewer};
use muster_protocol::agents::discovery::PresenceView;
use muster_protocol::agents::presence::{PresenceDiff, PresenceMeta, TopicPresence};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::wire::phoenix::event;
use muster_protocol::wire::websocket::CloseCode;
use smol_str::SmolStr;

use super::observers::RegisteredObserver;
use super::{HiddenKeys, Presence, PresenceCommand};
use crate::egress::fan_out::encode_with_shared_payload;
use crate::egress::{
    EventBurst, HasSubscriberId, SubscriberHandle, SubscriberId, SubscriberSet, WriteClass,
    WriteOutcome, batch,
};

/// A watcher's connection is closed with code 1013 if its outgoing queue is full and the client
/// reads nothing for this long.
pub(super) const STALL_MS: u64 = 3_000;

/// Stops watching on drop.
pub struct WatchGuard {
    pub(super) presence: Arc<Presence>,
    pub(super) topic: SmolStr,
    pub(super) subscriber_id: SubscriberId,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let command = PresenceCommand::Unwatch {
            topic: std::mem::take(&mut self.topic),
            subscriber_id: self.subscriber_id,
        };
        let _ = self.presence.inbox.push_always(command);
    }
}

/// The members and the watchers of one topic.
#[derive(Default)]
pub(super) struct PresenceTopic {
    pub presence: TopicPresence,
    pub watchers: SubscriberSet<TopicWatcher>,
    /// The watchers that will receive a snapshot with the next flush.
    pub awaiting_snapshot: SubscriberSet<TopicWatcher>,
    /// Slow watchers, which are skipped until their queues drain. They then receive a new snapshot.
    pub slow_watchers: SubscriberSet<SlowWatcher>,
    /// Local callbacks that relay changes in their own format.
    pub observers: Vec<RegisteredObserver>,
}

/// A watcher whose outgoing queue is full.
pub(super) struct SlowWatcher {
    pub watcher: TopicWatcher,
    /// When the client last read anything, in monotonic milliseconds.
    last_progress_ms: u64,
    /// The total number of bytes that had been written to the connection as of `last_progress_ms`.
    written_bytes: u64,
}

pub(super) struct TopicWatcher {
    pub subscriber: Arc<SubscriberHandle>,
    /// The identity used for visibility checks.
    pub viewer: Viewer,
    pub view: Arc<PresenceView>,
    pub hidden: Option<Arc<HiddenKeys>>,
}

impl HasSubscriberId for TopicWatcher {
    fn subscriber_id(&self) -> SubscriberId {
        self.subscriber.id()
    }
}

impl HasSubscriberId for SlowWatcher {
    fn subscriber_id(&self) -> SubscriberId {
        self.watcher.subscriber.id()
    }
}

impl TopicWatcher {
    /// Returns `true` unless `key` is one of the keys that are hidden from this watcher.
    pub fn can_see_key(&self, key: &str) -> bool {
        !self
            .hidden
            .as_ref()
            .is_some_and(|hidden| hidden.contains(key))
    }

    /// Returns whether a meta (presence entry) passes the watcher's view filter and the meta's
    /// visibility rule. This does not check hidden keys.
    pub fn can_see_meta(&self, meta: &PresenceMeta) -> bool {
        self.view.includes(&meta.attributes)
            && self.passes_restriction(meta.attributes.restricted_visibility.as_ref())
    }

    fn passes_restriction(&self, restriction: Option<&RestrictedVisibility>) -> bool {
        restriction.is_none_or(|restriction| restriction.allows(&self.viewer))
    }

    fn can_see(&self, key: &str, meta: &PresenceMeta) -> bool {
        self.can_see_meta(meta) && self.can_see_key(key)
    }

    fn is_unfiltered(&self) -> bool {
        *self.view == PresenceView::Full && self.hidden.is_none()
    }

    /// Suspends the watcher, and schedules a new snapshot for when its connection drains.
    pub fn suspend(self, topic: &SmolStr, service: &Arc<Presence>) -> SlowWatcher {
        let presence = service.clone();
        let topic = topic.clone();
        let subscriber_id = self.subscriber.id();
        let written_bytes = self.subscriber.sink().written_bytes();
        self.subscriber.sink().when_drained(Box::new(move || {
            let _ = presence.inbox.push_always(PresenceCommand::Drained {
                topic,
                subscriber_id,
            });
        }));

        SlowWatcher {
            watcher: self,
            last_progress_ms: service.environment.monotonic_ms(),
            written_bytes,
        }
    }
}

impl SlowWatcher {
    /// Closes the connection if it has made no progress for [`STALL_MS`]. Returns whether it is
    /// closed.
    pub fn close_if_stalled(&mut self, now_ms: u64) -> bool {
        let sink = self.watcher.subscriber.sink();
        let written_bytes = sink.written_bytes();
        if written_bytes > self.written_bytes {
            self.last_progress_ms = now_ms;
            self.written_bytes = written_bytes;
        } else if now_ms.saturating_sub(self.last_progress_ms) >= STALL_MS {
            sink.close(
                CloseCode::Overloaded,
                "the client is reading presence updates too slowly",
            );
        }

        sink.is_closed()
    }
}

impl PresenceTopic {
    /// Returns the agents that are watching this topic.
    pub fn viewers(&self) -> impl Iterator<Item = AgentId> {
        let slow = self.slow_watchers.iter().map(|slow| &slow.watcher);
        self.watchers
            .iter()
            .chain(self.awaiting_snapshot.iter())
            .chain(slow)
            .filter_map(|watcher| watcher.viewer.agent)
    }

    pub fn flush(&mut self, name: &SmolStr, service: &Arc<Presence>) {
        let diff = self.presence.flush();
        if let Some(diff) = &diff {
            service.metrics.presence_diffs.inc();
            self.send_diff(name, diff, service);
        }

        self.notify_observers(diff.as_ref());
        let new_watchers = self.awaiting_snapshot.take();

        // The metas with restricted visibility are needed only for snapshots.
        let mut restricted: Vec<Arc<PresenceMeta>> = Vec::new();
        if !new_watchers.is_empty() {
            for (_, meta) in self.presence.metas() {
                if meta.attributes.restricted_visibility.is_some() {
                    restricted.push(meta.clone());
                }
            }
        }

        let mut public_snapshot = None;
        for watcher in new_watchers {
            // The snapshot must follow the join reply, which has not been sent yet.
            if watcher.subscriber.is_pending() {
                self.awaiting_snapshot.insert(watcher);
                continue;
            }

            // Most watchers can see either every entry or only the public entries, so they can
            // share a snapshot.
            let snapshot = match *watcher.view {
                PresenceView::Nobody => Json::empty_object(),
                _ if watcher.is_unfiltered()
                    && restricted.iter().all(|meta| watcher.can_see_meta(meta)) =>
                {
                    self.presence.snapshot()
                }
                _ if watcher.is_unfiltered()
                    && !restricted.iter().any(|meta| watcher.can_see_meta(meta)) =>
                {
                    public_snapshot
                        .get_or_insert_with(|| {
                            self.presence.filtered_snapshot(|_, meta| {
                                meta.attributes.restricted_visibility.is_none()
                            })
                        })
                        .clone()
                }
                _ => self
                    .presence
                    .filtered_snapshot(|key, meta| watcher.can_see(key, meta)),
            };

            let parts =
                encode_with_shared_payload(&watcher.subscriber, event::PRESENCE_STATE, &snapshot);
            match watcher.subscriber.write(WriteClass::Snapshot, &parts) {
                WriteOutcome::Accepted => {
                    service.metrics.delivered.inc();
                    self.watchers.insert(watcher);
                }
                WriteOutcome::Full => self.slow_watchers.insert(watcher.suspend(name, service)),
                WriteOutcome::Closed => {}
            }
        }
    }

    fn send_diff(&mut self, name: &SmolStr, diff: &PresenceDiff, service: &Arc<Presence>) {
        if self.watchers.is_empty() {
            return;
        }
        let Some(full_payload) = diff.payload(|_, _| true) else {
            return;
        };

        let mut full_burst = EventBurst::new(name, vec![(event::PRESENCE_DIFF, full_payload)]);
        let restrictions: Vec<&RestrictedVisibility> = diff.visibility_restrictions().collect();
        let mut public_burst = public_payload(&restrictions, || {
            diff.payload(|_, meta| meta.attributes.restricted_visibility.is_none())
        })
        .map(|payload| EventBurst::new(name, vec![(event::PRESENCE_DIFF, payload)]));

        self.send_to_watchers(name, service, |watcher| match *watcher.view {
            PresenceView::Nobody => None,
            _ if watcher.is_unfiltered()
                && restrictions
                    .iter()
                    .all(|restriction| watcher.passes_restriction(Some(restriction))) =>
            {
                Some(full_burst.broadcast(&watcher.subscriber))
            }
            _ if watcher.is_unfiltered()
                && !restrictions
                    .iter()
                    .any(|restriction| watcher.passes_restriction(Some(restriction))) =>
            {
                public_burst
                    .as_mut()
                    .map(|public_burst| public_burst.broadcast(&watcher.subscriber))
            }
            _ => {
                let payload = diff.payload(|key, meta| watcher.can_see(key, meta))?;
                Some(
                    EventBurst::new(name, vec![(event::PRESENCE_DIFF, payload)])
                        .broadcast(&watcher.subscriber),
                )
            }
        });
    }

    /// Sends an event to the watchers that can see `key`.
    pub fn send_event(
        &mut self,
        name: &SmolStr,
        key: &str,
        event: &str,
        payload: Json,
        service: &Arc<Presence>,
    ) {
        let mut burst = EventBurst::new(name, vec![(event, payload)]);
        let restriction = self
            .presence
            .metas_of(key)
            .last()
            .and_then(|meta| meta.attributes.restricted_visibility.clone());
        let can_see = |watcher: &TopicWatcher| {
            watcher.can_see_key(key) && watcher.passes_restriction(restriction.as_ref())
        };

        for watcher in self
            .awaiting_snapshot
            .iter()
            .filter(|watcher| can_see(watcher))
        {
            // If the connection's queue is full, the event is dropped. The watcher is about to
            // receive a snapshot with the current state anyway.
            watcher.subscriber.write(
                WriteClass::Broadcast,
                &[burst.broadcast(&watcher.subscriber)],
            );
        }

        self.send_to_watchers(name, service, |watcher| {
            if can_see(watcher) {
                Some(burst.broadcast(&watcher.subscriber))
            } else {
                None
            }
        });
    }

    /// Calls `frame` for each watcher, and writes the result to that watcher. A watcher whose queue
    /// is full is marked as slow.
    pub fn send_to_watchers(
        &mut self,
        name: &SmolStr,
        service: &Arc<Presence>,
        mut frame: impl FnMut(&TopicWatcher) -> Option<Bytes>,
    ) {
        let mut full_subscriber_ids = Vec::new();
        let write = |watcher: &mut TopicWatcher| {
            let outcome = match frame(watcher) {
                Some(bytes) => watcher.subscriber.write(WriteClass::Broadcast, &[bytes]),
                None if watcher.subscriber.is_closed() => WriteOutcome::Closed,
                None => return true,
            };
            match outcome {
                WriteOutcome::Accepted => service.metrics.delivered.inc(),
                WriteOutcome::Full => {
                    full_subscriber_ids.push(watcher.subscriber.id());
                    return true;
                }
                WriteOutcome::Closed => return false,
            };

            true
        };

        batch::scope(|| self.watchers.retain_mut(write));
        for subscriber_id in full_subscriber_ids {
            if let Some(watcher) = self.watchers.remove(subscriber_id) {
                self.slow_watchers.insert(watcher.suspend(name, service));
            }
        }
    }

    pub fn is_unwatched(&self) -> bool {
        self.watchers.is_empty()
            && self.awaiting_snapshot.is_empty()
            && self.slow_watchers.is_empty()
            && self.observers.is_empty()
    }
}

/// Encodes the payload for watchers that may see only the public entries. On a server with many
/// users, most watchers are of this kind. If all entries are public, no separate payload is needed,
/// so this returns `None` without calling `encode`.
fn public_payload(
    restrictions: &[&RestrictedVisibility],
    encode: impl FnOnce() -> Option<Json>,
) -> Option<Json> {
    if restrictions.is_empty() {
        None
    } else {
        encode()
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::agents::audience::AgentAudience;

    use super::*;

    #[test]
    fn a_diff_is_written_once_where_nothing_is_reserved() {
        let mut written = 0;
        let mut write = || {
            written += 1;
            Some(Json::empty_object())
        };
        assert!(public_payload(&[], &mut write).is_none());

        let reserved = RestrictedVisibility {
            agent: AgentId::from_bytes([1; 16]),
            owner: None,
            audience: AgentAudience::Owner,
        };
        assert!(public_payload(&[&reserved], &mut write).is_some());
        assert_eq!(written, 1);
    }
}
