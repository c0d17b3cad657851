//! Sends each watcher of a topic a snapshot and then every diff. A watcher whose connection is full
//! is skipped until it drains, and then gets a new snapshot.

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

/// How long a watcher with a full connection may read nothing before it is closed with 1013.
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
        let _closed = self.presence.inbox.push_always(command);
    }
}

/// A topic: who is present, and who watches.
#[derive(Default)]
pub(super) struct Topic {
    pub presence: TopicPresence,
    pub watchers: Roster<Watcher>,
    /// To be sent a snapshot with the next flush.
    pub newcomers: Roster<Watcher>,
    /// Slow watchers, which are skipped until their connections drain. They then become newcomers
    /// again.
    pub behind: Roster<SlowWatcher>,
    /// Local callbacks that relay changes in their own format.
    pub observers: Vec<Observed>,
}

/// A watcher whose connection is full.
pub(super) struct SlowWatcher {
    pub watcher: Watcher,
    /// Monotonic time of the last progress, and the sink's byte count at that time.
    since_ms: u64,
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
    /// Whether `key` is not hidden from this watcher.
    pub fn knows(&self, key: &str) -> bool {
        !self
            .hidden
            .as_ref()
            .is_some_and(|hidden| hidden.contains(key))
    }

    /// Whether a meta passes the view and visibility checks. Does not check hidden keys.
    pub fn is_shown(&self, meta: &Meta) -> bool {
        self.view.shows(&meta.facts) && self.is_admitted(meta.facts.reserved.as_ref())
    }

    fn is_admitted(&self, reserved: Option<&RestrictedVisibility>) -> bool {
        reserved.is_none_or(|reserved| reserved.admits(&self.viewer))
    }

    fn sees(&self, key: &str, meta: &Meta) -> bool {
        self.is_shown(meta) && self.knows(key)
    }

    fn sees_all(&self) -> bool {
        *self.view == View::Full && self.hidden.is_none()
    }

    /// Suspends the watcher, and schedules a new snapshot for when its connection drains.
    pub fn fall_behind(self, topic: &SmolStr, node: &Arc<Presence>) -> SlowWatcher {
        let presence = node.clone();
        let topic = topic.clone();
        let outlet = self.outlet.id();
        let taken_bytes = self.outlet.sink().taken_bytes();
        self.outlet.sink().when_drained(Box::new(move || {
            let _closed = presence
                .inbox
                .push_always(Command::Drained { topic, outlet });
        }));

        SlowWatcher {
            watcher: self,
            since_ms: node.environment.monotonic_ms(),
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
    /// The agents that watch.
    pub fn viewers(&self) -> impl Iterator<Item = AgentId> {
        let behind = self.behind.iter().map(|behind| &behind.watcher);
        self.watchers
            .iter()
            .chain(self.newcomers.iter())
            .chain(behind)
            .filter_map(|watcher| watcher.viewer.agent)
    }

    pub fn flush(&mut self, name: &SmolStr, node: &Arc<Presence>) {
        let diff = self.presence.flush();
        if let Some(diff) = &diff {
            node.metrics.presence_diffs.inc();
            self.tell_diff(name, diff, node);
        }

        self.tell_observers(diff.as_ref());
        let newcomers = self.newcomers.take();

        // Collect the restricted metas, but only if a snapshot is needed.
        let metas = if newcomers.is_empty() {
            None
        } else {
            Some(self.presence.metas())
        };
        let reserved: Vec<Arc<Meta>> = metas
            .into_iter()
            .flatten()
            .filter(|(_, meta)| meta.facts.reserved.is_some())
            .map(|(_, meta)| meta.clone())
            .collect();

        let mut public = None;
        for watcher in newcomers {
            // The watcher's join is about to be answered, and the snapshot must follow that reply.
            if watcher.outlet.is_pending() {
                self.newcomers.insert(watcher);
                continue;
            }

            let snapshot = match *watcher.view {
                View::Nobody => Json::empty_object(),
                _ if watcher.sees_all() && reserved.iter().all(|meta| watcher.is_shown(meta)) => {
                    self.presence.snapshot()
                }
                _ if watcher.sees_all() && !reserved.iter().any(|meta| watcher.is_shown(meta)) => {
                    public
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
                    node.metrics.delivered.inc();
                    self.watchers.insert(watcher);
                }
                Outcome::Full => self.behind.insert(watcher.fall_behind(name, node)),
                Outcome::Gone => {}
            }
        }
    }

    fn tell_diff(&mut self, name: &SmolStr, diff: &Diff, node: &Arc<Presence>) {
        if self.watchers.is_empty() {
            return;
        }
        let Some(everything) = diff.payload(|_, _| true) else {
            return;
        };

        let mut burst = Burst::new(name, vec![(event::PRESENCE_DIFF, everything)]);
        let reserved: Vec<&RestrictedVisibility> = diff.reserved().collect();
        let mut public = public_part(&reserved, || {
            diff.payload(|_, meta| meta.facts.reserved.is_none())
        })
        .map(|payload| Burst::new(name, vec![(event::PRESENCE_DIFF, payload)]));

        self.tell(name, node, |watcher| match *watcher.view {
            View::Nobody => None,
            _ if watcher.sees_all()
                && reserved.iter().all(|one| watcher.is_admitted(Some(one))) =>
            {
                Some(burst.broadcast(&watcher.outlet))
            }
            _ if watcher.sees_all()
                && !reserved.iter().any(|one| watcher.is_admitted(Some(one))) =>
            {
                public
                    .as_mut()
                    .map(|public| public.broadcast(&watcher.outlet))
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
        node: &Arc<Presence>,
    ) {
        let mut burst = Burst::new(name, vec![(event, payload)]);
        let reserved = self
            .presence
            .of(key)
            .last()
            .and_then(|meta| meta.facts.reserved.clone());
        let knows =
            |watcher: &Watcher| watcher.knows(key) && watcher.is_admitted(reserved.as_ref());

        for watcher in self.newcomers.iter().filter(|watcher| knows(watcher)) {
            // If the connection is full, the coming snapshot covers it.
            watcher
                .outlet
                .write(Class::Broadcast, &[burst.broadcast(&watcher.outlet)]);
        }

        self.tell(name, node, |watcher| {
            if knows(watcher) {
                Some(burst.broadcast(&watcher.outlet))
            } else {
                None
            }
        });
    }

    /// Writes each watcher's frame, and moves those with a full connection to `behind`.
    pub fn tell(
        &mut self,
        name: &SmolStr,
        node: &Arc<Presence>,
        mut frame: impl FnMut(&Watcher) -> Option<Bytes>,
    ) {
        let mut full = Vec::new();
        let write = |watcher: &mut Watcher| {
            let outcome = match frame(watcher) {
                Some(bytes) => watcher.outlet.write(Class::Broadcast, &[bytes]),
                None if watcher.outlet.is_closed() => Outcome::Gone,
                None => return true,
            };
            match outcome {
                Outcome::Taken => node.metrics.delivered.inc(),
                Outcome::Full => {
                    full.push(watcher.outlet.id());
                    return true;
                }
                Outcome::Gone => return false,
            };

            true
        };

        batch::scope(|| self.watchers.retain_mut(write));
        for outlet in full {
            if let Some(watcher) = self.watchers.remove(outlet) {
                self.behind.insert(watcher.fall_behind(name, node));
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

/// The payload for watchers that may see no restricted entry: the majority, when there are many
/// owners. Not encoded if nothing is restricted, since everyone then gets the full payload.
fn public_part(
    reserved: &[&RestrictedVisibility],
    write: impl FnOnce() -> Option<Json>,
) -> Option<Json> {
    if reserved.is_empty() { None } else { write() }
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
