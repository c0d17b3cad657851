//! The receiving side of presence replication. A replica is this node's copy of one peer's presence
//! entries (who is online in which topic). It applies the peer's changes in order, and requests
//! missed changes or a snapshot when it falls behind.

use std::collections::VecDeque;

use super::state::{Change, State, entry_bytes};
use super::{Bounds, Message, NodeKey, Outcome, Rest, Run, Tell, wire};

/// A peer's entries, as they were at one of its versions.
#[derive(Debug)]
pub(super) struct Replica {
    node: NodeKey,
    /// A number that stands for the peer in this process. It is part of the ids of the peer's
    /// entries, which makes them unique.
    origin: u16,
    state: State,
    gathering: Option<Gathering>,
    /// Whether a request is outstanding.
    asked: bool,
    /// Whether any changes or snapshot pieces have arrived in the current second.
    progressed: bool,
    /// Whether the entries differ from the writer's at this version. Only a snapshot repairs that.
    diverged: bool,
    /// Whether some entries were rejected, so hashes cannot be compared.
    incomplete: bool,
    /// Events that are buffered until the replica reaches their version, oldest first.
    tells: VecDeque<Tell>,
    tells_bytes: usize,
}

/// A snapshot that is being assembled from pieces.
#[derive(Debug)]
struct Gathering {
    version: u64,
    hash: u64,
    /// The number of entries received so far, including rejected entries.
    at: u64,
    state: State,
    incomplete: bool,
}

/// The content of a received batch of changes or piece of a snapshot.
struct Part {
    count: u64,
    rest: Rest,
    run: Run,
}

impl Replica {
    pub fn new(node: NodeKey, origin: u16) -> Self {
        Self {
            state: State::new(node.incarnation),
            node,
            origin,
            gathering: None,
            asked: false,
            progressed: false,
            diverged: false,
            incomplete: false,
            tells: VecDeque::new(),
            tells_bytes: 0,
        }
    }

    pub fn node(&self) -> &NodeKey {
        &self.node
    }

    pub fn origin(&self) -> u16 {
        self.origin
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Consumes the replica and returns a removal for each of its entries.
    pub fn into_removals(self) -> impl Iterator<Item = Change> {
        let ids: Vec<_> = self.state.iter().map(|(id, _)| id.clone()).collect();
        ids.into_iter().map(|id| Change { id, meta: None })
    }

    /// Allows a request to be repeated if it has made no progress for a second. Call this every
    /// second.
    pub fn second_passed(&mut self) {
        if !self.progressed {
            self.asked = false;
        }
        self.progressed = false;
    }

    pub fn receive(&mut self, message: Message, limits: &Bounds, out: &mut Outcome) {
        match message {
            Message::Changes {
                from,
                count,
                rest,
                run,
            } => {
                self.changes(from, Part { count, rest, run }, limits, out);
            }
            Message::Digest { version, hash, .. } => self.digest(version, hash, limits, out),
            Message::Piece {
                version,
                hash,
                at,
                count,
                rest,
                run,
            } => {
                self.piece(version, hash, at, Part { count, rest, run }, limits, out);
            }
            Message::Tell(event) => {
                self.tell(event, limits, out);
                return;
            }
            Message::Wanted { .. } | Message::WholeWanted { .. } | Message::Channels(_) => return,
        }

        self.release_tells(out);
    }

    /// Requests the next snapshot pieces or the missing changes.
    pub fn ask(&mut self, out: &mut Outcome) {
        self.asked = true;
        let request = match &self.gathering {
            Some(partial) => Message::WholeWanted {
                version: partial.version,
                at: partial.at,
            },
            None if self.diverged => Message::WholeWanted {
                version: self.state.version(),
                at: 0,
            },
            None => Message::Wanted {
                after: self.state.version(),
            },
        };

        match request {
            Message::Wanted { .. } => out.counts.asked_for_changes += 1,
            _ => out.counts.asked_for_all += 1,
        }
        out.messages.push((self.node.clone(), request));
    }

    fn ask_unless_asked(&mut self, out: &mut Outcome) {
        if !self.asked {
            self.ask(out);
        }
    }

    fn changes(&mut self, from: u64, batch: Part, limits: &Bounds, out: &mut Outcome) {
        let version = self.state.version();
        if from.checked_add(batch.count).is_none() {
            out.counts.malformed += 1;
            return;
        }
        if self.diverged {
            return;
        }
        if from > version {
            self.ask_unless_asked(out);
            return;
        }

        let already_applied = version - from;
        if already_applied < batch.count {
            let Ok(changes) = wire::read(&batch.run, batch.count, self.origin, limits) else {
                out.counts.malformed += 1;
                return;
            };

            let already_applied = usize::try_from(already_applied).unwrap_or(usize::MAX);
            for change in changes.into_iter().skip(already_applied) {
                self.apply(change, limits, out);
            }

            self.progressed = true;
            if self
                .gathering
                .as_ref()
                .is_some_and(|partial| partial.version <= self.state.version())
            {
                self.gathering = None;
            }
        }

        match batch.rest {
            Rest::Ask if self.asked => self.ask(out),
            Rest::Nothing if self.gathering.is_none() => self.asked = false,
            _ => {}
        }
    }

    fn apply(&mut self, change: Change, limits: &Bounds, out: &mut Outcome) {
        let existing = self.state.get(&change.id);
        if change.meta.is_none() && existing.is_none() {
            // The entry was rejected earlier.
            self.state.skip();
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

        self.incomplete = true;
        out.counts.entries_refused += 1;
        if existing.is_some() {
            let removal = Change {
                id: change.id,
                meta: None,
            };
            out.changes.push(removal.clone());
            self.state.apply(removal);
        } else {
            self.state.skip();
        }
    }

    fn digest(&mut self, version: u64, hash: u64, limits: &Bounds, out: &mut Outcome) {
        let has_capacity = self.state.len() < limits.entries_max - limits.entries_max / 10
            && self.state.bytes() < limits.entries_bytes_max - limits.entries_bytes_max / 10;
        if self.incomplete && has_capacity {
            // There is capacity again for the entries that were rejected, so fetch a snapshot.
            self.diverged = true;
            self.ask_unless_asked(out);
        } else if version > self.state.version() {
            self.ask_unless_asked(out);
        } else if version == self.state.version() && !self.incomplete {
            if hash == self.state.hash() {
                self.asked = false;
                self.diverged = false;
                self.gathering = None;
            } else {
                if !std::mem::replace(&mut self.diverged, true) {
                    out.counts.diverged += 1;
                }
                self.ask_unless_asked(out);
            }
        }
    }

    fn piece(
        &mut self,
        version: u64,
        hash: u64,
        offset: u64,
        batch: Part,
        limits: &Bounds,
        out: &mut Outcome,
    ) {
        if version < self.state.version() || (version == self.state.version() && !self.diverged) {
            return;
        }

        let is_newer = self
            .gathering
            .as_ref()
            .is_none_or(|partial| partial.version < version);
        if is_newer && offset == 0 {
            let state = State::new(self.node.incarnation);
            self.gathering = Some(Gathering {
                version,
                hash,
                at: 0,
                state,
                incomplete: false,
            });
        }

        let is_next_piece =
            |partial: &&mut Gathering| partial.version == version && partial.at == offset;
        let Some(partial) = self.gathering.as_mut().filter(is_next_piece) else {
            return;
        };
        let Ok(entries) = wire::read(&batch.run, batch.count, self.origin, limits) else {
            out.counts.malformed += 1;
            return;
        };

        for Change { id, meta } in entries {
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
                partial.incomplete = true;
                out.counts.entries_refused += 1;
            }
        }

        partial.at += batch.count;
        self.progressed = true;
        match batch.rest {
            Rest::Nothing => self.take_effect(out),
            Rest::Coming => {}
            Rest::Ask => self.ask(out),
        }
    }

    /// Applies a complete snapshot.
    fn take_effect(&mut self, out: &mut Outcome) {
        let Some(Gathering {
            version,
            hash,
            mut state,
            incomplete,
            ..
        }) = self.gathering.take()
        else {
            return;
        };

        if !incomplete && state.hash() != hash {
            out.counts.malformed += 1;
            self.asked = false;
            return;
        }

        state.set_version(version);
        // A diverged replica may have the same version as the snapshot, so a merge would ignore the
        // snapshot.
        out.changes.extend(if self.diverged {
            self.state.replace(state)
        } else {
            self.state.merge(state)
        });

        self.diverged = false;
        self.incomplete = incomplete;

        // Changes pushed during the transfer could not be applied, so request them.
        self.ask(out);
    }

    fn tell(&mut self, event: Tell, limits: &Bounds, out: &mut Outcome) {
        let names = [&event.topic, &event.key, &event.event];
        if names
            .iter()
            .any(|name| name.is_empty() || name.len() > limits.name_bytes_max)
        {
            out.counts.malformed += 1;
        } else if event.after <= self.state.version() {
            out.tells.push(event);
        } else if self.tells_bytes + event.bytes() > limits.tells_bytes_max {
            out.counts.tells_refused += 1;
        } else {
            self.tells_bytes += event.bytes();
            self.tells.push_back(event);
        }
    }

    fn release_tells(&mut self, out: &mut Outcome) {
        while let Some(event) = self
            .tells
            .pop_front_if(|event| event.after <= self.state.version())
        {
            self.tells_bytes -= event.bytes();
            out.tells.push(event);
        }
    }
}
