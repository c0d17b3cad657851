//! Puts the operations of a race's branches into the order of their stored times. It does no I/O.
//!
//! A worker that comes late may find several waits over. Take this race, whose worker returns at second 100:
//!
//! ```text
//! paid:      receive("paid"), stored at second 3;  step("ship")
//! too_late:  sleep, which ends at second 15;       step("cancel")
//! ```
//!
//! Each operation in a race is a *contender*, and those in the other branches are its *rivals*. A contender is held back while a
//! rival may still end earlier. So `receive` goes on first, and sets the *clock* of its branch to second 3. That clock runs while
//! "ship" does, and the sleep ends only if it reaches second 15. `docs/replay-contract.md` has the rules.

use std::collections::{BTreeSet, HashMap};

use super::records::{Kind, Record, Records, Status};

/// A clock stands still for this long after a wait, so that the code up to the next operation does not decide a close race.
const PAUSE_MS: u64 = 100;
/// The pause for a branch whose wait tied with a rival's, because both were over before they began.
const HEAD_START_MS: u64 = 2_000;
/// How long a branch may take to reach its first wait, and still count as having waited from the start.
const START_MS: u64 = 1_000;

/// Where something happens in the order of a race.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub time: u64,
    /// These break ties: the stored time of the branch's last wait, and the number of its event.
    stored: u64,
    number: u64,
}

/// The time that a branch has reached. It is behind the real time if the worker came late.
#[derive(Clone, Copy, Default)]
pub struct Clock {
    position: Position,
    /// The real time at which it starts to run.
    runs_from: u64,
    /// Whether it jumps to the real time then, because no record shows what the branch did before.
    pub jumps: bool,
    has_waited: bool,
    /// Whether no step has run since the last wait.
    follows_wait: bool,
}

impl Clock {
    fn at(time: u64, runs_from: u64) -> Self {
        Self { position: Position { time, stored: time, number: 0 }, runs_from, ..Self::default() }
    }

    fn read(&self, now: u64) -> Position {
        let Some(elapsed) = now.checked_sub(self.runs_from) else { return self.position };
        Position { time: if self.jumps { now } else { self.position.time + elapsed }, ..self.position }
    }
}

#[derive(Default)]
pub struct Contender {
    pub kind: Kind,
    pub clock: Clock,
    /// Where it ends or its function starts, once that is known, and whether it still waits for its rivals.
    pub end: Option<Position>,
    pub is_held: bool,
    /// The real time at which the server was last asked about its wait.
    pub checked_at: u64,
    parent: Option<String>,
    inner: BTreeSet<String>,
    is_wait: bool,
    /// A wait cannot end before this time, even if its event was stored earlier.
    began: u64,
}

impl Contender {
    /// For the end of its wait.
    pub fn position_of(&self, stored: u64, number: u64) -> Position {
        Position { time: stored.max(self.began), stored, number }
    }

    /// For the start of a step or the end of a branch.
    pub fn position(&self, now: u64) -> Position {
        self.end.unwrap_or_else(|| if self.clock.jumps { Clock::at(now, now) } else { self.clock }.read(now))
    }

    /// A timer that directly follows a wait counts from the end of that wait, however late the worker is.
    pub fn timer_start(&self, now: u64) -> u64 {
        let reached = self.clock.read(now).time;
        if self.clock.follows_wait && now > reached + PAUSE_MS { reached } else { now }
    }

    /// How long it holds back a rival that ends there. The maximum means until it changes.
    ///
    /// `has_news` is given while it waits, and tells whether that wait may be over. With `ignores_lag`, running code does
    /// not delay what has happened since that code began.
    pub fn delay_ms(&self, end: Position, now: u64, has_news: Option<bool>, ignores_lag: bool) -> u64 {
        let until_it_changes = |holds: bool| if holds { u64::MAX } else { 0 };
        if let Some(own) = self.end {
            return until_it_changes(own < end);
        }
        if self.is_wait || has_news.is_some() {
            return until_it_changes(has_news != Some(false) && self.began <= end.time);
        }
        let Clock { position, runs_from, jumps, .. } = self.clock;
        if self.clock.read(now) >= end || (ignores_lag && end.time >= runs_from) {
            return 0;
        }
        let left_ms = if jumps { 0 } else { end.time.saturating_sub(position.time) };
        runs_from.saturating_add(left_ms).saturating_add(1).saturating_sub(now)
    }

    /// Takes the end of an operation that an earlier attempt has finished. It precedes all that ties with it.
    pub fn restore(&mut self, record: &Record) {
        let position = Position {
            time: record.state.at.or(record.ended_ms).unwrap_or(self.began),
            ..Position::default()
        };
        (self.end, self.clock) = (Some(position), Clock { position, ..Clock::default() });
        // A retry may repeat the timer after an inherited wait, and that timer starts anew.
        self.is_wait &= record.attempt > 0;
    }
}

const fn has_function(kind: Kind) -> bool {
    matches!(kind, Kind::Step | Kind::Branch | Kind::Race)
}

/// When the first of the operations inside a record began that a replay does not start anew.
fn first_start(records: &Records, key: &str, now: u64) -> u64 {
    records.inside(key).fold(now, |first, record| {
        if record.status.is_finished() || record.status == Status::Waiting {
            first.min(record.started_ms)
        } else if has_function(record.kind) {
            first_start(records, &record.key, first)
        } else {
            first
        }
    })
}

/// The open races and the open operations in them, by their keys.
#[derive(Default)]
pub struct Contenders(HashMap<String, Contender>);

impl Contenders {
    pub fn get(&self, key: &str) -> Option<&Contender> {
        self.0.get(key)
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Contender> {
        self.0.get_mut(key)
    }

    /// Adds an operation that begins, unless it is outside races.
    pub fn join(&mut self, parent: &str, kind: Kind, key: &str, records: &Records, now: u64) {
        let outer = self.0.get_mut(parent);
        if outer.is_none() && kind != Kind::Race {
            return;
        }
        let (record, is_empty) = (records.get(key), records.inside(key).next().is_none());
        let clock = match outer.as_ref().map(|outer| outer.clock) {
            None => Clock::at(first_start(records, key, now), now),
            Some(Clock { position, .. })
                if kind == Kind::Branch && is_empty && records.get(parent).is_some() =>
            {
                Clock { position, runs_from: now + START_MS, jumps: true, ..Clock::default() }
            }
            // The step was cut short, and the time since then counts against its branch.
            Some(_)
                if kind == Kind::Step
                    && is_empty
                    && record.is_some_and(|record| record.status != Status::Waiting) =>
            {
                Clock::at(now, now)
            }
            Some(clock) => clock,
        };
        let parent = outer.map(|outer| {
            outer.inner.insert(key.to_owned());
            parent.to_owned()
        });
        let reached = clock.read(now).time;
        let began = if reached > clock.position.time + START_MS { reached } else { clock.position.time };
        let mut contender =
            Contender { kind, clock, parent, is_wait: !has_function(kind), began, ..Contender::default() };
        let is_over = |record: &&Record| {
            record.status.is_finished() || (kind, record.status) == (Kind::Call, Status::Failed)
        };
        if let Some(record) = record.filter(is_over).filter(|_| contender.parent.is_some()) {
            contender.restore(record);
        }
        self.0.insert(key.to_owned(), contender);
    }

    /// The innermost open operations of the other branches, in every race around an operation.
    pub fn rivals<'a>(&'a self, mut key: &'a str) -> Vec<(&'a str, &'a Contender)> {
        let (mut open, mut rivals): (Vec<&String>, _) = (Vec::new(), Vec::new());
        while let Some((parent, outer)) =
            self.get(key).and_then(|own| self.0.get_key_value(own.parent.as_ref()?))
        {
            if outer.kind == Kind::Race {
                open.extend(outer.inner.iter().filter(|branch| *branch != key));
            }
            key = parent;
        }
        while let Some((key, rival)) = open.pop().and_then(|key| self.0.get_key_value(key)) {
            if rival.end.is_some() || rival.inner.is_empty() {
                rivals.push((key.as_str(), rival));
            } else {
                open.extend(&rival.inner);
            }
        }
        rivals
    }

    /// Notes that an operation ends, and returns the time on its clock for its record.
    pub fn finish(&mut self, key: &str, now: u64) -> Option<u64> {
        let contender = self.get_mut(key).filter(|contender| contender.parent.is_some())?;
        Some(contender.end.insert(contender.position(now)).time)
    }

    /// Lets an operation's clock run on from its end.
    pub fn resume(&mut self, key: &str, now: u64, has_waited: bool) {
        let Some(end) = self.get(key).and_then(|contender| contender.end) else { return };
        let ties = |(_, rival): &(&str, &Contender)| rival.end.is_some_and(|other| other.time == end.time);
        let is_tied = has_waited && end.stored < end.time && self.rivals(key).iter().any(ties);
        let Some(contender) = self.get_mut(key) else { return };
        let clock = contender.clock;
        contender.end = None;
        contender.clock = if !has_waited {
            let runs_from = match contender.kind {
                Kind::Step if clock.jumps => now,
                Kind::Step => now.max(clock.runs_from),
                _ => now + PAUSE_MS,
            };
            Clock { position: end, runs_from, jumps: false, ..clock }
        } else if clock.has_waited && end.stored <= clock.position.time {
            // Without this, a branch that works through a backlog of events would stop its clock.
            Clock { follows_wait: true, ..clock }
        } else {
            let runs_from = now + if is_tied { HEAD_START_MS } else { PAUSE_MS };
            Clock { position: end, runs_from, jumps: false, has_waited: true, follows_wait: true }
        };
    }

    /// Removes an operation, and hands its clock to the one around it unless it was cut short.
    pub fn leave(&mut self, key: &str, now: u64) {
        let Some(&Contender { end, is_held, is_wait, .. }) = self.get(key) else { return };
        self.resume(key, now, is_wait);
        let Some(Contender { parent: Some(parent), mut clock, kind, .. }) = self.0.remove(key) else {
            return;
        };
        let Some(outer) = self.get_mut(&parent) else { return };
        outer.inner.remove(key);
        if end.is_none() || is_held {
            return;
        }
        clock.follows_wait &= kind != Kind::Step;
        if outer.kind == Kind::Race {
            (outer.end, outer.clock) = (end, clock);
        } else if clock.position.time >= outer.clock.position.time {
            outer.clock = clock;
        }
    }
}
