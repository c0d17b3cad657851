//! Puts the operations of a race's branches into the order of their stored times. It does no I/O.
//!
//! A worker that comes late may find several waits over. Take this race, whose worker returns at
//! second 100:
//!
//! ```text
//! paid:      receive("paid"), stored at second 3;  step("ship")
//! too_late:  sleep, which ends at second 15;       step("cancel")
//! ```
//!
//! Each operation in a race is a *contender*, and those in the other branches are its *rivals*. A
//! contender is held back while a rival may still end earlier. So `receive` goes on first, and sets
//! the *clock* of its branch to second 3. That clock runs while "ship" does, and the sleep ends
//! only if it reaches second 15. `docs/replay-contract.md` has the rules.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};

use super::records::{Kind, Record, Records, Status};

/// A clock stands still for this long after a wait, so that the code up to the next operation does
/// not decide a close race.
const PAUSE_MS: u64 = 100;
/// The pause for a branch whose wait tied with a rival's, because both were over before they began.
const HEAD_START_MS: u64 = 2_000;
/// How long a branch may take to reach its first wait, and still count as having waited from the
/// start.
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
    /// Whether no step or race has begun since the last wait.
    follows_wait: bool,
    /// The time to which a wait or a record last set it, and the real time since which the branch's
    /// code has run.
    origin: u64,
    since: u64,
    /// When the timer was set that was the branch's last wait, or 0.
    timer_set_at: u64,
    /// While it `jumps`: the end of a wait outside the race, which the branch may have been
    /// awaiting.
    outside_end: Option<u64>,
}

/// The pause between two tries of a step. It takes real time, during which the step's clock runs.
#[derive(Clone, Copy)]
pub struct Backoff {
    /// Its end on the step's clock, and in real time.
    pub at: u64,
    pub until: u64,
    /// The real time at which the step began.
    pub since: u64,
}

impl Clock {
    fn starting(position: Position, runs_from: u64) -> Self {
        Self {
            position,
            runs_from,
            origin: position.time,
            since: runs_from,
            ..Self::default()
        }
    }

    fn at(time: u64, runs_from: u64) -> Self {
        Self::starting(
            Position {
                time,
                stored: time,
                number: 0,
            },
            runs_from,
        )
    }

    fn read(&self, now: u64) -> Position {
        let Some(elapsed) = now.checked_sub(self.runs_from) else {
            return self.position;
        };

        Position {
            time: if self.jumps {
                now
            } else {
                self.position.time + elapsed
            },
            ..self.position
        }
    }
}

#[derive(Default)]
pub struct Contender {
    pub kind: Kind,
    pub clock: Clock,
    /// Where it ends or its function starts, once that is known, and whether it still waits for its
    /// rivals.
    pub end: Option<Position>,
    pub is_held: bool,
    /// The real time at which the server was last asked about its wait.
    pub checked_at: u64,
    pub backoff: Option<Backoff>,
    is_timer: bool,
    is_restored: bool,
    /// Whether its function has ended, and its clock runs on while its record is stored.
    is_committing: bool,
    parent: Option<String>,
    inner: BTreeSet<String>,
    is_wait: bool,
    /// A wait cannot end before this time, even if its event was stored earlier.
    began: u64,
}

impl Contender {
    /// For the end of its wait.
    pub fn position_of(&self, stored: u64, number: u64) -> Position {
        Position {
            time: stored.max(self.began),
            stored,
            number,
        }
    }

    /// For the start of a step or the end of a branch.
    pub fn position(&self, now: u64) -> Position {
        let Clock {
            jumps,
            outside_end,
            runs_from,
            ..
        } = self.clock;
        let jumped = Clock::at(outside_end.filter(|_| now < runs_from).unwrap_or(now), now);
        self.end
            .unwrap_or_else(|| if jumps { jumped } else { self.clock }.read(now))
    }

    /// Begins to wait for its rivals. A timer gives the real time at which it was set.
    pub fn hold(&mut self, end: Position, timer_set_at: Option<u64>) {
        self.end = Some(end);
        self.is_held = true;
        self.is_timer = timer_set_at.is_some();
        self.backoff = None;
        // A timer that counts from the clock only prolongs the wait before it.
        if self.is_wait && !(self.is_timer && self.clock.follows_wait) {
            self.clock.timer_set_at = timer_set_at.unwrap_or(0);
        }
    }

    /// A timer that directly follows a wait counts from the end of that wait, however late the
    /// worker is.
    pub fn timer_start(&self, now: u64) -> u64 {
        let reached = self.clock.read(now).time;
        if self.clock.follows_wait && now > reached + PAUSE_MS {
            reached
        } else {
            now
        }
    }

    /// Whether its code, which has run since that real time, may use up its lag before a rival goes
    /// on.
    fn lag_counts(&self, held: &Self, since: u64) -> bool {
        // A lag that is older than a timer has taken nothing from the time which that timer allows.
        self.clock.origin + START_MS >= held.clock.timer_set_at
            && (held.is_timer || held.end.is_some_and(|end| end.time < since))
    }

    /// The real time until which its backoff holds a rival back, if it does.
    fn backoff_holds_until(&self, held: &Self) -> Option<u64> {
        let (Backoff { at, until, since }, end) = self.backoff.zip(held.end)?;
        (at < end.time && self.lag_counts(held, since)).then(|| until.saturating_add(end.time - at))
    }

    /// How long it holds back a rival. The maximum means until it changes.
    ///
    /// `has_news` is given while it waits, and tells whether that wait may be over. `is_replaying`
    /// says that it may yet reach operations which ended long ago.
    pub fn delay_ms(
        &self,
        held: &Self,
        now: u64,
        has_news: Option<bool>,
        is_replaying: bool,
    ) -> u64 {
        let until_it_changes = |holds: bool| if holds { u64::MAX } else { 0 };
        let Some(end) = held.end else { return 0 };
        if let Some(own) = self
            .end
            .filter(|_| !(self.is_committing && self.kind == Kind::Step))
        {
            return until_it_changes(own < end);
        }

        if let Some(until) = self.backoff_holds_until(held).filter(|until| *until > now) {
            return until - now;
        }
        if self.is_wait || has_news.is_some() {
            return until_it_changes(has_news != Some(false) && self.began <= end.time);
        }

        let Clock {
            position,
            runs_from,
            jumps,
            since,
            ..
        } = self.clock;
        if self.clock.read(now) >= end || !(is_replaying || self.lag_counts(held, since)) {
            return 0;
        }

        let left_ms = if jumps {
            0
        } else {
            end.time.saturating_sub(position.time)
        };
        runs_from
            .saturating_add(left_ms)
            .saturating_add(1)
            .saturating_sub(now)
    }

    /// Takes the end of an operation that an earlier attempt has finished. It precedes all that
    /// ties with it.
    pub fn restore(&mut self, record: &Record) {
        let position = Position {
            time: record.state.at.or(record.ended_ms).unwrap_or(self.began),
            ..Position::default()
        };
        self.end = Some(position);
        self.clock = Clock::starting(position, 0);
        self.is_restored = true;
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

        let record = records.get(key);
        let is_empty = records.inside(key).next().is_none();
        let mut clock = match outer.as_ref().map(|outer| outer.clock) {
            None => Clock::at(first_start(records, key, now), now),
            Some(Clock { position, .. })
                if kind == Kind::Branch && is_empty && records.get(parent).is_some() =>
            {
                Clock {
                    jumps: true,
                    ..Clock::starting(position, now + START_MS)
                }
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

        // What a step or an inner race does begins only now, and so do the timeouts for it.
        clock.follows_wait &=
            !has_function(kind) && outer.as_ref().is_none_or(|outer| outer.kind != Kind::Step);
        let parent = outer.map(|outer| {
            outer.inner.insert(key.to_owned());
            parent.to_owned()
        });

        let reached = clock.read(now).time;
        let began = if reached > clock.position.time + START_MS {
            reached
        } else {
            clock.position.time
        };

        let mut contender = Contender {
            kind,
            clock,
            parent,
            is_wait: !has_function(kind),
            began,
            ..Contender::default()
        };

        let is_over = |record: &&Record| {
            record.status.is_finished() || (kind, record.status) == (Kind::Call, Status::Failed)
        };
        if let Some(record) = record
            .filter(is_over)
            .filter(|_| contender.parent.is_some())
        {
            contender.restore(record);
        }

        self.0.insert(key.to_owned(), contender);
    }

    /// The innermost open operations of the other branches, in every race around an operation.
    pub fn rivals<'a>(&'a self, mut key: &'a str) -> Vec<(&'a str, &'a Contender)> {
        let (mut open, mut rivals): (Vec<&String>, _) = (Vec::new(), Vec::new());
        while let Some((parent, outer)) = self
            .get(key)
            .and_then(|own| self.0.get_key_value(own.parent.as_ref()?))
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

    /// Whether an operation is held back at least until a rival's backoff ends, so that its task
    /// may be parked.
    pub fn awaits_backoff(&self, key: &str) -> bool {
        // Parking would repeat a branch's own code, and would fail the task if a question has
        // expired.
        let may_park = |held: &&Contender| {
            held.is_held && matches!(held.kind, Kind::Sleep | Kind::Event | Kind::Call)
        };
        self.get(key).filter(may_park).is_some_and(|held| {
            self.rivals(key)
                .iter()
                .any(|(_, rival)| rival.backoff_holds_until(held).is_some())
        })
    }

    /// A branch without operations that goes on right after a wait outside the race is taken to
    /// have awaited it.
    pub fn note_outside_end(&mut self, stored: u64, now: u64) {
        for Contender {
            kind, clock, inner, ..
        } in self.0.values_mut()
        {
            if *kind == Kind::Branch && clock.jumps && inner.is_empty() {
                clock.outside_end = Some(stored.max(clock.position.time));
                clock.runs_from = now + START_MS;
            }
        }
    }

    /// Notes that an operation ends, and returns the time on its clock for its record.
    pub fn finish(&mut self, key: &str, now: u64) -> Option<u64> {
        let contender = self
            .get_mut(key)
            .filter(|contender| contender.parent.is_some())?;
        let Clock {
            follows_wait,
            jumps,
            ..
        } = contender.clock;
        contender.is_committing = has_function(contender.kind)
            && (contender.kind == Kind::Step || !(follows_wait || jumps));
        Some(contender.end.insert(contender.position(now)).time)
    }

    /// Lets an operation's clock run on from its end.
    pub fn resume(&mut self, key: &str, now: u64, has_waited: bool) {
        let Some(end) = self.get(key).and_then(|contender| contender.end) else {
            return;
        };

        let ties =
            |(_, rival): &(&str, &Contender)| rival.end.is_some_and(|other| other.time == end.time);
        let is_tied = has_waited && end.stored < end.time && self.rivals(key).iter().any(ties);
        let Some(contender) = self.get_mut(key) else {
            return;
        };

        let clock = contender.clock;
        contender.end = None;
        let restarted = |pause_ms: u64| Clock {
            timer_set_at: clock.timer_set_at,
            ..Clock::starting(end, now + pause_ms)
        };

        let pause_ms = if contender.kind == Kind::Step {
            0
        } else {
            PAUSE_MS
        };
        contender.clock = if !has_waited && (clock.jumps || contender.is_restored) {
            Clock {
                follows_wait: clock.follows_wait,
                ..restarted(pause_ms)
            }
        } else if contender.is_committing {
            Clock {
                position: clock.read(now),
                runs_from: now.max(clock.runs_from),
                ..clock
            }
        } else if !has_waited {
            Clock {
                position: end,
                runs_from: (now + pause_ms).max(clock.runs_from),
                ..clock
            }
        } else if !contender.is_wait {
            // A pause after each backoff would slow the clock of a step that polls.
            restarted(0)
        } else if clock.has_waited && end.stored <= clock.position.time {
            // Without this, a branch that works through a backlog of events would stop its clock.
            Clock {
                follows_wait: true,
                ..clock
            }
        } else {
            Clock {
                has_waited: true,
                follows_wait: true,
                ..restarted(if is_tied { HEAD_START_MS } else { PAUSE_MS })
            }
        };
    }

    /// Removes an operation, and hands its clock to the one around it unless it was cut short.
    pub fn leave(&mut self, key: &str, now: u64) {
        let Some(&Contender {
            end,
            is_held,
            is_wait,
            ..
        }) = self.get(key)
        else {
            return;
        };

        self.resume(key, now, is_wait);
        let Some(Contender {
            parent: Some(parent),
            mut clock,
            kind,
            ..
        }) = self.0.remove(key)
        else {
            return;
        };

        let Some(outer) = self.get_mut(&parent) else {
            return;
        };

        outer.inner.remove(key);
        if end.is_none() || is_held {
            return;
        }

        clock.follows_wait &= kind != Kind::Step;
        if outer.kind == Kind::Race {
            outer.end = end;
            outer.clock = clock;
        } else if clock.position.time >= outer.clock.position.time {
            outer.clock = clock;
        }
    }
}
