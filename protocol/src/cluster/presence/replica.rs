//! The receiving side of presence replication. A replica is this node's copy of one peer's presence
//! entries. It applies the peer's changes in order, and requests missed changes or a snapshot when
//! it falls behind.
//!
//! Each peer regularly sends a *digest*, which contains its version and a hash of its entries. The
//! replica compares the digest with its own state to find out whether it is behind or wrong.

use std::collections::VecDeque;

use super::state::{EntryChange, PresenceState, entry_bytes};
use super::{
    Continuation, EncodedBatch, NodeKey, PresenceMessage, ReplicationEffects, ReplicationLimits,
    WatcherEvent, wire,
};

/// This node's copy of another node's presence entries. The copy may be a few versions behind.
#[derive(Debug)]
pub(super) struct PeerReplica {
    node: NodeKey,
    /// A number that identifies the peer within this process. The number is included in the ids of
    /// the peer's entries, so that they differ from the ids of other nodes' entries.
    origin: u16,
    state: PresenceState,
    partial_snapshot: Option<PartialSnapshot>,
    /// Whether a request is outstanding.
    has_pending_request: bool,
    /// Whether any changes or snapshot pieces have arrived in the current second.
    has_progressed: bool,
    /// Whether the replica has different entries than the peer had at the same version. Only a
    /// snapshot can repair that.
    has_diverged: bool,
    /// Whether some entries were rejected because of a limit. The replica's hash then cannot match
    /// the peer's hash.
    is_incomplete: bool,
    /// Events that are buffered until the replica reaches their version, oldest first.
    buffered_events: VecDeque<WatcherEvent>,
    buffered_events_bytes: usize,
}

/// A snapshot that is being assembled from pieces.
#[derive(Debug)]
struct PartialSnapshot {
    version: u64,
    hash: u64,
    /// The number of entries received so far, including rejected entries.
    received_count: u64,
    state: PresenceState,
    is_incomplete: bool,
}

/// The content of a received batch of changes or piece of a snapshot.
struct ReceivedBatch {
    count: u64,
    rest: Continuation,
    run: EncodedBatch,
}

impl PeerReplica {
    pub fn new(node: NodeKey, origin: u16) -> Self {
        Self {
            state: PresenceState::new(node.incarnation),
            node,
            origin,
            partial_snapshot: None,
            has_pending_request: false,
            has_progressed: false,
            has_diverged: false,
            is_incomplete: false,
            buffered_events: VecDeque::new(),
            buffered_events_bytes: 0,
        }
    }

    pub fn node(&self) -> &NodeKey {
        &self.node
    }

    pub fn origin(&self) -> u16 {
        self.origin
    }

    pub fn state(&self) -> &PresenceState {
        &self.state
    }

    /// Consumes the replica and returns a removal for each of its entries.
    pub fn into_removals(self) -> impl Iterator<Item = EntryChange> {
        let ids: Vec<_> = self.state.iter().map(|(id, _)| id.clone()).collect();
        ids.into_iter().map(|id| EntryChange { id, meta: None })
    }

    /// Call this every second. If nothing has arrived from the peer in the last second, the pending
    /// request is considered lost, so that it can be sent again.
    pub fn tick_second(&mut self) {
        if !self.has_progressed {
            self.has_pending_request = false;
        }
        self.has_progressed = false;
    }

    pub fn receive(
        &mut self,
        message: PresenceMessage,
        limits: &ReplicationLimits,
        out: &mut ReplicationEffects,
    ) {
        match message {
            PresenceMessage::Changes {
                from,
                count,
                rest,
                run,
            } => {
                self.receive_changes(from, ReceivedBatch { count, rest, run }, limits, out);
            }
            PresenceMessage::Digest { version, hash, .. } => {
                self.receive_digest(version, hash, limits, out)
            }
            PresenceMessage::SnapshotPiece {
                version,
                hash,
                at,
                count,
                rest,
                run,
            } => {
                self.receive_snapshot_piece(
                    version,
                    hash,
                    at,
                    ReceivedBatch { count, rest, run },
                    limits,
                    out,
                );
            }
            PresenceMessage::WatcherEvent(event) => {
                self.receive_event(event, limits, out);
                return;
            }
            PresenceMessage::RequestChanges { .. }
            | PresenceMessage::RequestSnapshot { .. }
            | PresenceMessage::Channels(_) => return,
        }

        self.release_buffered_events(out);
    }

    /// Requests the next snapshot pieces or the missing changes.
    pub fn request_missing(&mut self, out: &mut ReplicationEffects) {
        self.has_pending_request = true;
        let request = match &self.partial_snapshot {
            Some(partial) => PresenceMessage::RequestSnapshot {
                version: partial.version,
                at: partial.received_count,
            },
            None if self.has_diverged => PresenceMessage::RequestSnapshot {
                version: self.state.version(),
                at: 0,
            },
            None => PresenceMessage::RequestChanges {
                after: self.state.version(),
            },
        };

        match request {
            PresenceMessage::RequestChanges { .. } => out.counts.change_requests += 1,
            _ => out.counts.snapshot_requests += 1,
        }
        out.messages.push((self.node.clone(), request));
    }

    fn request_unless_pending(&mut self, out: &mut ReplicationEffects) {
        if !self.has_pending_request {
            self.request_missing(out);
        }
    }

    fn receive_changes(
        &mut self,
        from: u64,
        batch: ReceivedBatch,
        limits: &ReplicationLimits,
        out: &mut ReplicationEffects,
    ) {
        let version = self.state.version();
        if from.checked_add(batch.count).is_none() {
            out.counts.malformed += 1;
            return;
        }
        if self.has_diverged {
            return;
        }
        if from > version {
            self.request_unless_pending(out);
            return;
        }

        let already_applied = version - from;
        if already_applied < batch.count {
            let Ok(changes) = wire::decode_batch(&batch.run, batch.count, self.origin, limits)
            else {
                out.counts.malformed += 1;
                return;
            };

            let already_applied = usize::try_from(already_applied).unwrap_or(usize::MAX);
            for change in changes.into_iter().skip(already_applied) {
                self.apply(change, limits, out);
            }

            self.has_progressed = true;
            if self
                .partial_snapshot
                .as_ref()
                .is_some_and(|partial| partial.version <= self.state.version())
            {
                self.partial_snapshot = None;
            }
        }

        match batch.rest {
            Continuation::MoreOnRequest if self.has_pending_request => self.request_missing(out),
            Continuation::Last if self.partial_snapshot.is_none() => {
                self.has_pending_request = false
            }
            _ => {}
        }
    }

    fn apply(
        &mut self,
        change: EntryChange,
        limits: &ReplicationLimits,
        out: &mut ReplicationEffects,
    ) {
        let existing = self.state.get(&change.id);
        if change.meta.is_none() && existing.is_none() {
            // This change removes an entry that the replica never stored, because the entry
            // exceeded a limit.
            self.state.skip_version();
            return;
        }

        let fits = change.meta.as_ref().is_none_or(|meta| {
            let freed_bytes = existing.map_or(0, |existing| entry_bytes(&change.id, existing));
            self.state.len() < limits.entries_max + usize::from(existing.is_some())
                && self.state.bytes() - freed_bytes + entry_bytes(&change.id, meta)
                    <= limits.entries_bytes_max
        });
        if fits {
            out.changes.push(change.clone());
            self.state.apply(change);
            return;
        }

        self.is_incomplete = true;
        out.counts.entries_refused += 1;
        if existing.is_some() {
            let removal = EntryChange {
                id: change.id,
                meta: None,
            };
            out.changes.push(removal.clone());
            self.state.apply(removal);
        } else {
            self.state.skip_version();
        }
    }

    fn receive_digest(
        &mut self,
        version: u64,
        hash: u64,
        limits: &ReplicationLimits,
        out: &mut ReplicationEffects,
    ) {
        // The replica has capacity if it is below 90% of both limits.
        let has_capacity = self.state.len() < limits.entries_max - limits.entries_max / 10
            && self.state.bytes() < limits.entries_bytes_max - limits.entries_bytes_max / 10;
        if self.is_incomplete && has_capacity {
            // There is capacity again for the entries that were rejected, so fetch a snapshot.
            self.has_diverged = true;
            self.request_unless_pending(out);
        } else if version > self.state.version() {
            self.request_unless_pending(out);
        } else if version == self.state.version() && !self.is_incomplete {
            if hash == self.state.hash() {
                self.has_pending_request = false;
                self.has_diverged = false;
                self.partial_snapshot = None;
            } else {
                if !std::mem::replace(&mut self.has_diverged, true) {
                    out.counts.diverged += 1;
                }
                self.request_unless_pending(out);
            }
        }
    }

    fn receive_snapshot_piece(
        &mut self,
        version: u64,
        hash: u64,
        offset: u64,
        batch: ReceivedBatch,
        limits: &ReplicationLimits,
        out: &mut ReplicationEffects,
    ) {
        if version < self.state.version() || (version == self.state.version() && !self.has_diverged)
        {
            return;
        }

        let is_newer = self
            .partial_snapshot
            .as_ref()
            .is_none_or(|partial| partial.version < version);
        if is_newer && offset == 0 {
            let state = PresenceState::new(self.node.incarnation);
            self.partial_snapshot = Some(PartialSnapshot {
                version,
                hash,
                received_count: 0,
                state,
                is_incomplete: false,
            });
        }

        let is_next_piece = |partial: &&mut PartialSnapshot| {
            partial.version == version && partial.received_count == offset
        };
        let Some(partial) = self.partial_snapshot.as_mut().filter(is_next_piece) else {
            return;
        };
        let Ok(entries) = wire::decode_batch(&batch.run, batch.count, self.origin, limits) else {
            out.counts.malformed += 1;
            return;
        };

        for EntryChange { id, meta } in entries {
            let Some(mut meta) = meta else { continue };
            // Share the allocation of an unchanged entry.
            if let Some(existing) = self
                .state
                .get(&id)
                .filter(|existing| existing.phx_ref == meta.phx_ref)
            {
                meta = existing.clone();
            }

            if partial.state.len() < limits.entries_max
                && partial.state.bytes() + entry_bytes(&id, &meta) <= limits.entries_bytes_max
            {
                partial.state.put(id, meta);
            } else {
                partial.is_incomplete = true;
                out.counts.entries_refused += 1;
            }
        }

        partial.received_count += batch.count;
        self.has_progressed = true;
        match batch.rest {
            Continuation::Last => self.apply_snapshot(out),
            Continuation::MoreFollows => {}
            Continuation::MoreOnRequest => self.request_missing(out),
        }
    }

    /// Applies a complete snapshot.
    fn apply_snapshot(&mut self, out: &mut ReplicationEffects) {
        let Some(PartialSnapshot {
            version,
            hash,
            mut state,
            is_incomplete: incomplete,
            ..
        }) = self.partial_snapshot.take()
        else {
            return;
        };

        if !incomplete && state.hash() != hash {
            out.counts.malformed += 1;
            self.has_pending_request = false;
            return;
        }

        state.set_version(version);
        // A replica with wrong entries may already have the snapshot's version. `merge` would then
        // ignore the snapshot for not being newer, so such a replica uses `replace`.
        out.changes.extend(if self.has_diverged {
            self.state.replace(state)
        } else {
            self.state.merge(state)
        });

        self.has_diverged = false;
        self.is_incomplete = incomplete;

        // Changes pushed during the transfer could not be applied, so request them.
        self.request_missing(out);
    }

    fn receive_event(
        &mut self,
        event: WatcherEvent,
        limits: &ReplicationLimits,
        out: &mut ReplicationEffects,
    ) {
        let names = [&event.topic, &event.key, &event.event];
        if names
            .iter()
            .any(|name| name.is_empty() || name.len() > limits.name_bytes_max)
        {
            out.counts.malformed += 1;
        } else if event.after_version <= self.state.version() {
            out.events.push(event);
        } else if self.buffered_events_bytes + event.bytes() > limits.buffered_events_bytes_max {
            out.counts.events_dropped += 1;
        } else {
            self.buffered_events_bytes += event.bytes();
            self.buffered_events.push_back(event);
        }
    }

    fn release_buffered_events(&mut self, out: &mut ReplicationEffects) {
        while let Some(event) = self
            .buffered_events
            .pop_front_if(|event| event.after_version <= self.state.version())
        {
            self.buffered_events_bytes -= event.bytes();
            out.events.push(event);
        }
    }
}
