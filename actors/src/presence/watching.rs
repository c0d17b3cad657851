//! Sends a presence snapshot to each watcher of a topic, followed by every later diff. If the
//! outgoing queue of a watcher's connection is full, the watcher is skipped until the queue drains,
//! and then receives a new snapshot.

use std::sync::Arc;

use bytes::Bytes;
use muster_protocol::agents::audience::{RestrictedVisibility, Viewer};
use muster_protocol::agents::discovery::View;
use muster_protocol::agents::presence::{Diff, Meta, TopicPresence};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::wire::phoenix::event;
use muster_protocol::wire::websocket::CloseCode;
use smol_str::SmolStr;

use super::observing::Observed;
use super::{Command, Hidden, Presence};
use crate::egress::fan_out::around_shared_payload;
use crate::egress::{Burst, Class, OfOutlet, Outcome, Outlet, OutletId, Roster, batch};

/// How long a watcher with a full queue may read nothing before its connection is closed with
/// code 1013.
pub(super) const STALL_MS: u64 = 3_000;

/// Stops watching on drop.
pub struct Watching {
    pub(super) presence: Arc<Presence>,
    pub(super) topic: SmolStr,
    pub(super) outlet: OutletId,
}

impl Drop for Watching {
    fn drop(&mut self) {
        let command = Command::Unwatch {
            topic: std::mem::take(&mut self.topic),
            outlet: self.outlet,
        };
        let _ = self.presence.inbox.push_always(command);
    }
}

/// The members and the watchers of one topic.
#[derive(Default)]
pub(super) struct Topic {
    pub presence: TopicPresence,
    pub watchers: Roster<Watcher>,
    /// The watchers that will receive a snapshot with the next flush.
    pub newcomers: Roster<Watcher>,
    /// Slow watchers, which are skipped until their queues drain. They then receive a new snapshot.
    pub behind: Roster<SlowWatcher>,
    /// Local callbacks that relay changes in their own format.
    pub observers: Vec<Observed>,
}

/// A watcher whose outgoing queue is full.
pub(super) struct SlowWatcher {
    pub watcher: Watcher,
    /// When the client last read anything, in monotonic milliseconds.
    since_ms: u64,
    /// The total number of bytes that had been written to the connection at that time.
    taken_bytes: u64,
}

pub(super) struct Watcher {
    pub outlet: Arc<Outlet>,
    /// The identity used for visibility checks.
    pub viewer: Viewer,
    pub view: Arc<View>,
    pub hidden: Option<Arc<Hidden>>,
}

impl OfOutlet for Watcher {
    fn outlet_id(&self) -> OutletId {
        self.outlet.id()
    }
}

impl OfOutlet for SlowWatcher {
    fn outlet_id(&self) -> OutletId {
        self.watcher.outlet.id()
    }
}

impl Watcher {
    /// Returns whether `key` is visible to this watcher, which is the case unless the key is
    /// hidden.
    pub fn knows(&self, key: &str) -> bool {
        !self
            .hidden
            .as_ref()
            .is_some_and(|hidden| hidden.contains(key))
    }

    /// Returns whether a meta (presence entry) passes the watcher's view filter and the meta's
    /// visibility rule. This does not check hidden keys.
    pub fn is_shown(&self, meta: &Meta) -> bool {
        self.view.shows(&meta.facts) && self.is_admitted(meta.facts.reserved.as_ref())
    }

    fn is_admitted(&self, restriction: Option<&RestrictedVisibility>) -> bool {
        restriction.is_none_or(|restriction| restriction.admits(&self.viewer))
    }

    fn sees(&self, key: &str, meta: &Meta) -> bool {
        self.is_shown(meta) && self.knows(key)
    }

    fn sees_all(&self) -> bool {
        *self.view == View::Full && self.hidden.is_none()
    }

    /// Suspends the watcher, and schedules a new snapshot for when its connection drains.
    pub fn fall_behind(self, topic: &SmolStr, service: &Arc<Presence>) -> SlowWatcher {
        let presence = service.clone();
        let topic = topic.clone();
        let subscriber_id = self.outlet.id();
        let taken_bytes = self.outlet.sink().taken_bytes();
        self.outlet.sink().when_drained(Box::new(move || {
            let _ = presence.inbox.push_always(Command::Drained {
                topic,
                outlet: subscriber_id,
            });
        }));

        SlowWatcher {
            watcher: self,
            since_ms: service.environment.monotonic_ms(),
            taken_bytes,
        }
    }
}

impl SlowWatcher {
    /// Closes the connection if it has made no progress for [`STALL_MS`]. Returns whether it is
    /// closed.
    pub fn has_stalled(&mut self, now_ms: u64) -> bool {
        let sink = self.watcher.outlet.sink();
        let taken_bytes = sink.taken_bytes();
        if taken_bytes > self.taken_bytes {
            self.since_ms = now_ms;
            self.taken_bytes = taken_bytes;
        } else if now_ms.saturating_sub(self.since_ms) >= STALL_MS {
            sink.close(
                CloseCode::Overloaded,
                "the client is reading presence updates too slowly",
            );
        }

        sink.is_closed()
    }
}

impl Topic {
    /// Returns the agents that are watching this topic.
    pub fn viewers(&self) -> impl Iterator<Item = AgentId> {
        let slow = self.behind.iter().map(|slow| &slow.watcher);
        self.watchers
            .iter()
            .chain(self.newcomers.iter())
            .chain(slow)
            .filter_map(|watcher| watcher.viewer.agent)
    }

    pub fn flush(&mut self, name: &SmolStr, service: &Arc<Presence>) {
        let diff = self.presence.flush();
        if let Some(diff) = &diff {
            service.metrics.presence_diffs.inc();
            self.tell_diff(name, diff, service);
        }

        self.tell_observers(diff.as_ref());
        let new_watchers = self.newcomers.take();

        // The metas with restricted visibility are needed only for snapshots.
        let mut restricted: Vec<Arc<Meta>> = Vec::new();
        if !new_watchers.is_empty() {
            for (_, meta) in self.presence.metas() {
                if meta.facts.reserved.is_some() {
                    restricted.push(meta.clone());
                }
            }
        }

        let mut public_snapshot = None;
        for watcher in new_watchers {
            // The snapshot must follow the join reply, which has not been sent yet.
            if watcher.outlet.is_pending() {
                self.newcomers.insert(watcher);
                continue;
            }

            // Most watchers can see either every entry or only the public entries, so they can
            // share a snapshot.
            let snapshot = match *watcher.view {
                View::Nobody => Json::empty_object(),
                _ if watcher.sees_all() && restricted.iter().all(|meta| watcher.is_shown(meta)) => {
                    self.presence.snapshot()
                }
                _ if watcher.sees_all()
                    && !restricted.iter().any(|meta| watcher.is_shown(meta)) =>
                {
                    public_snapshot
                        .get_or_insert_with(|| {
                            self.presence
                                .snapshot_of(|_, meta| meta.facts.reserved.is_none())
                        })
                        .clone()
                }
                _ => self
                    .presence
                    .snapshot_of(|key, meta| watcher.sees(key, meta)),
            };

            let parts = around_shared_payload(&watcher.outlet, event::PRESENCE_STATE, &snapshot);
            match watcher.outlet.write(Class::Snapshot, &parts) {
                Outcome::Taken => {
                    service.metrics.delivered.inc();
                    self.watchers.insert(watcher);
                }
                Outcome::Full => self.behind.insert(watcher.fall_behind(name, service)),
                Outcome::Gone => {}
            }
        }
    }

    fn tell_diff(&mut self, name: &SmolStr, diff: &Diff, service: &Arc<Presence>) {
        if self.watchers.is_empty() {
            return;
        }
        let Some(full_payload) = diff.payload(|_, _| true) else {
            return;
        };

        let mut full_burst = Burst::new(name, vec![(event::PRESENCE_DIFF, full_payload)]);
        let restrictions: Vec<&RestrictedVisibility> = diff.reserved().collect();
        let mut public_burst = public_part(&restrictions, || {
            diff.payload(|_, meta| meta.facts.reserved.is_none())
        })
        .map(|payload| Burst::new(name, vec![(event::PRESENCE_DIFF, payload)]));

        self.tell(name, service, |watcher| match *watcher.view {
            View::Nobody => None,
            _ if watcher.sees_all()
                && restrictions
                    .iter()
                    .all(|restriction| watcher.is_admitted(Some(restriction))) =>
            {
                Some(full_burst.broadcast(&watcher.outlet))
            }
            _ if watcher.sees_all()
                && !restrictions
                    .iter()
                    .any(|restriction| watcher.is_admitted(Some(restriction))) =>
            {
                public_burst
                    .as_mut()
                    .map(|public_burst| public_burst.broadcast(&watcher.outlet))
            }
            _ => {
                let payload = diff.payload(|key, meta| watcher.sees(key, meta))?;
                Some(
                    Burst::new(name, vec![(event::PRESENCE_DIFF, payload)])
                        .broadcast(&watcher.outlet),
                )
            }
        });
    }

    /// Sends an event to the watchers that can see `key`.
    pub fn tell_about(
        &mut self,
        name: &SmolStr,
        key: &str,
        event: &str,
        payload: Json,
        service: &Arc<Presence>,
    ) {
        let mut burst = Burst::new(name, vec![(event, payload)]);
        let restriction = self
            .presence
            .of(key)
            .last()
            .and_then(|meta| meta.facts.reserved.clone());
        let can_see =
            |watcher: &Watcher| watcher.knows(key) && watcher.is_admitted(restriction.as_ref());

        for watcher in self.newcomers.iter().filter(|watcher| can_see(watcher)) {
            // If the connection's queue is full, the event is dropped. The watcher's upcoming
            // snapshot makes up for it.
            watcher
                .outlet
                .write(Class::Broadcast, &[burst.broadcast(&watcher.outlet)]);
        }

        self.tell(name, service, |watcher| {
            if can_see(watcher) {
                Some(burst.broadcast(&watcher.outlet))
            } else {
                None
            }
        });
    }

    /// Writes the frame that `frame` returns to each watcher. A watcher whose queue is full becomes
    /// a slow watcher.
    pub fn tell(
        &mut self,
        name: &SmolStr,
        service: &Arc<Presence>,
        mut frame: impl FnMut(&Watcher) -> Option<Bytes>,
    ) {
        let mut full_subscriber_ids = Vec::new();
        let write = |watcher: &mut Watcher| {
            let outcome = match frame(watcher) {
                Some(bytes) => watcher.outlet.write(Class::Broadcast, &[bytes]),
                None if watcher.outlet.is_closed() => Outcome::Gone,
                None => return true,
            };
            match outcome {
                Outcome::Taken => service.metrics.delivered.inc(),
                Outcome::Full => {
                    full_subscriber_ids.push(watcher.outlet.id());
                    return true;
                }
                Outcome::Gone => return false,
            };

            true
        };

        batch::scope(|| self.watchers.retain_mut(write));
        for subscriber_id in full_subscriber_ids {
            if let Some(watcher) = self.watchers.remove(subscriber_id) {
                self.behind.insert(watcher.fall_behind(name, service));
            }
        }
    }

    pub fn is_unwatched(&self) -> bool {
        self.watchers.is_empty()
            && self.newcomers.is_empty()
            && self.behind.is_empty()
            && self.observers.is_empty()
    }
}

/// Returns the payload for watchers that may not see any restricted entry. If there are many
/// owners, this applies to most watchers. If nothing is restricted, all watchers get the full
/// payload, so nothing is encoded.
fn public_part(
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
    use muster_protocol::agents::audience::Audience;

    use super::*;

    #[test]
    fn a_diff_is_written_once_where_nothing_is_reserved() {
        let mut written = 0;
        let mut write = || {
            written += 1;
            Some(Json::empty_object())
        };
        assert!(public_part(&[], &mut write).is_none());

        let reserved = RestrictedVisibility {
            agent: AgentId::from_bytes([1; 16]),
            owner: None,
            audience: Audience::Owner,
        };
        assert!(public_part(&[&reserved], &mut write).is_some());
        assert_eq!(written, 1);
    }
}
