//! Orders the operations in a race's branches by their stored times, so that a replay picks the
//! same winner. This module does no I/O.
//!
//! A worker that resumes a task late may find that several waits are already over. In this example,
//! the worker resumes at second 100:
//!
//! ```text
//! paid:      receive("paid"), stored at second 3;  step("ship")
//! too_late:  sleep, which ends at second 15;       step("cancel")
//! ```
//!
//! Both waits are over, but `paid` should win because its event came first. So each branch has a
//! virtual *clock*. `receive` continues first, and sets the clock of `paid` to second 3. This clock
//! advances while "ship" runs. Meanwhile, the sleep is *held* (kept waiting). The sleep ends only
//! if the clock of `paid` reaches second 15.
//!
//! The time of an event, an answer or a child's result is the time at which the server stored it.
//! `docs/protocol/replay-contract.md` gives the guarantees.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};

use super::records::{Record, RecordKind, RecordStatus, Records};

/// After a wait ends, its branch's virtual clock stands still for this long. The branch can then
/// reach its next operation without losing time, so the speed of the code in between does not
/// decide a close race.
const PAUSE_MS: u64 = 100;
/// When a branch wins a tie, its virtual clock stands still for this long, which gives it a head
/// start. A tie occurs if two branches begin to wait at the same time for results that have already
/// arrived.
const HEAD_START_MS: u64 = 2_000;
/// A branch that begins its next wait within this time is treated as if it had begun the wait
/// immediately. Small differences in the speed of the branches' code then do not decide the race.
const START_MS: u64 = 1_000;

/// A point in time within a race. Of two operations, the one with the smaller position continues
/// first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RacePosition {
    pub time: u64,
    /// The time at which the server stored the result of the branch's last wait. If two positions
    /// have the same `time`, this field decides their order, and then the event's `number`.
    stored: u64,
    number: u64,
}

/// The virtual time that a branch has reached. It is behind the real time if the worker resumed
/// late.
#[derive(Clone, Copy, Default)]
pub struct BranchClock {
    position: RacePosition,
    /// The real time at which the clock starts to run.
    runs_from: u64,
    /// True if the clock jumps to the real time when `runs_from` is reached. This is used when the
    /// records do not show how far the branch got in earlier attempts. Its virtual time is then
    /// unknown.
    pub jumps: bool,
    has_waited: bool,
    /// True if the branch has finished a wait, and has not begun a step or a race since.
    follows_wait: bool,
    /// The virtual time at which the clock last started, after a wait ended or a record was
    /// restored.
    origin: u64,
    /// The real time since which the branch's code has been running.
    since: u64,
    /// If the branch's last wait was a timer, the real time at which that timer was set.
    /// Otherwise 0.
    timer_set_at: u64,
    /// A branch can await the future of a wait that began outside the race. This is the time at
    /// which that wait ended, and the branch's clock continues from it. It is used only while
    /// `jumps` is true.
    outside_end: Option<u64>,
}

/// The pause between two tries of a step. It takes real time, during which the step's clock runs.
#[derive(Clone, Copy)]
pub struct StepBackoff {
    /// The end of the backoff on the step's clock.
    pub at: u64,
    /// The end of the backoff in real time.
    pub until: u64,
    /// The real time at which the step began.
    pub since: u64,
}

impl BranchClock {
    fn starting(position: RacePosition, runs_from: u64) -> Self {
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
            RacePosition {
                time,
                stored: time,
                number: 0,
            },
            runs_from,
        )
    }

    fn read(&self, now: u64) -> RacePosition {
        let Some(elapsed) = now.checked_sub(self.runs_from) else {
            return self.position;
        };

        RacePosition {
            time: if self.jumps {
                now
            } else {
                self.position.time + elapsed
            },
            ..self.position
        }
    }
}

/// An open operation inside a race, or the race itself.
#[derive(Default)]
pub struct RaceOperation {
    pub kind: RecordKind,
    pub clock: BranchClock,
    /// The position at which the operation ends or its function starts, once that is known.
    pub end: Option<RacePosition>,
    /// True if the operation is ready to continue, but is waiting because another branch may come
    /// first.
    pub is_held: bool,
    /// The real time at which the server was last asked about this operation's wait.
    pub checked_at: u64,
    pub backoff: Option<StepBackoff>,
    is_timer: bool,
    is_restored: bool,
    /// True if the operation's function has returned, and its record is being stored. The clock
    /// keeps running in the meantime.
    is_committing: bool,
    parent: Option<String>,
    inner: BTreeSet<String>,
    is_wait: bool,
    /// The virtual time at which the operation began. A wait never counts as ending before this
    /// time, even if its event was stored earlier.
    began: u64,
}

impl RaceOperation {
    /// Returns whether this is a restored branch without operations, which may be awaiting a wait
    /// outside the race.
    pub fn is_silent_branch(&self) -> bool {
        self.kind == RecordKind::Branch && self.clock.jumps && self.inner.is_empty()
    }

    /// Returns the position at which this operation's wait ends, given the stored time and number
    /// of its event.
    pub fn wait_end_position(&self, stored: u64, number: u64) -> RacePosition {
        RacePosition {
            time: stored.max(self.began),
            stored,
            number,
        }
    }

    /// Returns the time at which the operation's clock last started.
    pub fn start_time(&self) -> u64 {
        self.clock.position.time
    }

    /// Returns the position for the start of a step or the end of a branch.
    pub fn position(&self, now: u64) -> RacePosition {
        if let Some(end) = self.end {
            return end;
        }
        if !self.clock.jumps {
            return self.clock.read(now);
        }

        let time = match self.clock.outside_end {
            Some(outside_end) if now < self.clock.runs_from => outside_end,
            _ => now,
        };
        BranchClock::at(time, now).read(now)
    }

    /// Marks the operation as ready to continue at the position `end`, once no other branch can
    /// come first. For a sleep or a timeout, `timer_set_at` is the real time at which it was set.
    pub fn hold(&mut self, end: RacePosition, timer_set_at: Option<u64>) {
        self.end = Some(end);
        self.is_held = true;
        self.is_timer = timer_set_at.is_some();
        self.backoff = None;
        // A sleep right after another wait, as in `receive` followed by `sleep`, counts as a
        // continuation of that wait. Do not record it as a new timer.
        if self.is_wait && !(self.is_timer && self.clock.follows_wait) {
            self.clock.timer_set_at = timer_set_at.unwrap_or(0);
        }
    }

    /// Returns the start time for a new sleep or timeout, which is normally `now`. But if the
    /// branch has just finished a wait, the new timer counts from the end of that wait, even if the
    /// worker resumed the task much later.
    pub fn timer_start(&self, now: u64) -> u64 {
        let reached = self.clock.read(now).time;
        if self.clock.follows_wait && now > reached + PAUSE_MS {
            reached
        } else {
            now
        }
    }

    /// This branch's virtual clock may be behind the real time. Returns whether `held`, an
    /// operation that is ready in another branch, must wait for this clock to catch up. `since` is
    /// the real time at which this branch's code began to run.
    fn lag_counts(&self, held: &Self, since: u64) -> bool {
        // If `held` is a timer that was set well after this clock started, it does not wait. For
        // example, a sleep that began at second 5 does not wait for a branch that is still handling
        // an event from second 3.
        //
        // If `held` is not a timer, it waits only if its result arrived before this branch's code
        // began to run.
        self.clock.origin + START_MS >= held.clock.timer_set_at
            && (held.is_timer || held.end.is_some_and(|end| end.time < since))
    }

    /// Returns the real time until which `held`, an operation in another branch, must wait for this
    /// step's next try. Returns `None` if this step is not between two tries, or if `held` need not
    /// wait.
    fn backoff_holds_until(&self, held: &Self) -> Option<u64> {
        let (StepBackoff { at, until, since }, end) = self.backoff.zip(held.end)?;
        (at < end.time && self.lag_counts(held, since)).then(|| until.saturating_add(end.time - at))
    }

    /// Returns how many milliseconds `held`, an operation of another branch, must wait for this
    /// operation. `u64::MAX` means that it must wait until this operation's state changes.
    ///
    /// `may_be_over` is `None` if this operation is not waiting. Otherwise, it tells whether the
    /// wait may have ended. `is_replaying` means that this branch may still replay operations that
    /// ended long ago.
    pub fn delay_ms(
        &self,
        held: &Self,
        now: u64,
        may_be_over: Option<bool>,
        is_replaying: bool,
    ) -> u64 {
        let until_it_changes = |holds: bool| if holds { u64::MAX } else { 0 };
        let Some(end) = held.end else { return 0 };
        let is_committing_step = self.is_committing && self.kind == RecordKind::Step;
        if let Some(own_end) = self.end
            && !is_committing_step
        {
            return until_it_changes(own_end < end);
        }

        if let Some(until) = self.backoff_holds_until(held).filter(|until| *until > now) {
            return until - now;
        }
        if self.is_wait || may_be_over.is_some() {
            return until_it_changes(may_be_over != Some(false) && self.began <= end.time);
        }

        let BranchClock {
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

    /// Sets this operation's end time from its record, because an earlier attempt already finished
    /// it. If another branch has exactly the same time, this operation goes first.
    pub fn restore(&mut self, record: &Record) {
        let position = RacePosition {
            time: record.state.at.or(record.ended_ms).unwrap_or(self.began),
            ..RacePosition::default()
        };
        self.end = Some(position);
        self.clock = BranchClock::starting(position, 0);
        self.is_restored = true;
        // An `attempt` of 0 means that this task is a retry, and inherited the record from the
        // failed task. A sleep after a wait normally counts from the end of the wait, which here
        // would be long ago. Clear `is_wait`, so that such a sleep counts from now.
        self.is_wait &= record.attempt > 0;
    }
}

/// Returns whether operations of this kind run the user's code. All other kinds are waits.
const fn has_function(kind: RecordKind) -> bool {
    matches!(
        kind,
        RecordKind::Step | RecordKind::Branch | RecordKind::Race
    )
}

/// Returns the earliest start time of the operations inside the record `key`. Only finished and
/// waiting operations count, because a replay starts all others again.
fn first_start(records: &Records, key: &str, now: u64) -> u64 {
    records.inside(key).fold(now, |first, record| {
        if record.status.is_finished() || record.status == RecordStatus::Waiting {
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
pub struct RaceOperations(HashMap<String, RaceOperation>);

impl RaceOperations {
    pub fn get(&self, key: &str) -> Option<&RaceOperation> {
        self.0.get(key)
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut RaceOperation> {
        self.0.get_mut(key)
    }

    /// Adds an operation that is beginning, unless it is outside every race.
    pub fn join(&mut self, parent: &str, kind: RecordKind, key: &str, records: &Records, now: u64) {
        let outer = self.0.get_mut(parent);
        if outer.is_none() && kind != RecordKind::Race {
            return;
        }

        let record = records.get(key);
        let is_empty = records.inside(key).next().is_none();
        let mut clock = match outer.as_ref().map(|outer| outer.clock) {
            None => BranchClock::at(first_start(records, key, now), now),
            // An earlier attempt began the race, but recorded nothing in this branch.
            Some(BranchClock { position, .. })
                if kind == RecordKind::Branch && is_empty && records.get(parent).is_some() =>
            {
                BranchClock {
                    jumps: true,
                    ..BranchClock::starting(position, now + START_MS)
                }
            }
            // The step was interrupted, for example by a crash. Set the clock to the real time, so
            // that the downtime counts as time spent in the step. A shutdown must not decide the
            // race, so it leaves the step's starting time in the record.
            Some(_)
                if kind == RecordKind::Step
                    && is_empty
                    && record.is_some_and(|record| record.status != RecordStatus::Waiting) =>
            {
                let running = record.filter(|record| record.status == RecordStatus::Running);
                let start = running.and_then(|record| record.state.at);
                BranchClock::at(start.unwrap_or(now), now)
            }
            Some(clock) => clock,
        };

        // When `follows_wait` is set, a new timer counts from the end of the previous wait. That
        // must not apply to code inside a step, a new branch or a new race, where timers count from
        // the real time. Clear the flag in those cases.
        clock.follows_wait &= !has_function(kind)
            && outer
                .as_ref()
                .is_none_or(|outer| outer.kind != RecordKind::Step);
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

        let mut operation = RaceOperation {
            kind,
            clock,
            parent,
            is_wait: !has_function(kind),
            began,
            ..RaceOperation::default()
        };

        let is_over = |record: &&Record| {
            record.status.is_finished()
                || (kind, record.status) == (RecordKind::Call, RecordStatus::Failed)
        };
        if let Some(record) = record.filter(is_over)
            && operation.parent.is_some()
        {
            operation.restore(record);
        }

        self.0.insert(key.to_owned(), operation);
    }

    /// Returns an operation's rivals: the innermost open operations of the other branches, in every
    /// race that encloses it.
    pub fn rivals<'a>(&'a self, mut key: &'a str) -> Vec<(&'a str, &'a RaceOperation)> {
        let mut open: Vec<&String> = Vec::new();
        let mut rivals = Vec::new();
        while let Some((parent, outer)) = self
            .get(key)
            .and_then(|own| self.0.get_key_value(own.parent.as_ref()?))
        {
            if outer.kind == RecordKind::Race {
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

    /// Returns whether an operation is held until a failed step in another branch is tried again.
    /// In the meantime, the task may be *parked*, which means that it leaves the worker and is
    /// replayed later.
    pub fn awaits_backoff(&self, key: &str) -> bool {
        // Allow parking only if the held operation is a sleep, an event wait or a call. If a
        // finished branch is held, the replay would run that branch's code a second time. If an
        // expired question is held, the server would fail the parked task.
        let may_park = |held: &&RaceOperation| {
            held.is_held
                && matches!(
                    held.kind,
                    RecordKind::Sleep | RecordKind::Event | RecordKind::Call
                )
        };
        self.get(key).filter(may_park).is_some_and(|held| {
            self.rivals(key)
                .iter()
                .any(|(_, rival)| rival.backoff_holds_until(held).is_some())
        })
    }

    /// Records the end time, `stored`, of a wait that began outside the race.
    ///
    /// A branch may be awaiting that wait's future, but the library cannot see which branch. So the
    /// time is noted for any branch that has not begun an operation yet.
    pub fn record_outside_end(&mut self, stored: u64, now: u64) {
        for operation in self.0.values_mut() {
            if operation.is_silent_branch() {
                let clock = &mut operation.clock;
                clock.outside_end = Some(stored.max(clock.position.time));
                clock.runs_from = now + START_MS;
            }
        }
    }

    /// Returns whether the branch may be awaiting a wait that began outside the race and has ended.
    pub fn may_await_outside(&self, key: &str) -> bool {
        self.get(key)
            .is_some_and(|branch| branch.clock.outside_end.is_some())
    }

    /// Records the end of an operation, and returns the time on its clock, which is stored in its
    /// record.
    pub fn finish(&mut self, key: &str, now: u64) -> Option<u64> {
        let operation = self
            .get_mut(key)
            .filter(|operation| operation.parent.is_some())?;
        let BranchClock {
            follows_wait,
            jumps,
            ..
        } = operation.clock;
        operation.is_committing = has_function(operation.kind)
            && (operation.kind == RecordKind::Step || !(follows_wait || jumps));
        Some(operation.end.insert(operation.position(now)).time)
    }

    /// Restarts an operation's clock from the position at which it ended.
    pub fn resume(&mut self, key: &str, now: u64, has_waited: bool) {
        let Some(end) = self.get(key).and_then(|operation| operation.end) else {
            return;
        };

        let ties = |(_, rival): &(&str, &RaceOperation)| {
            rival.end.is_some_and(|other| other.time == end.time)
        };
        let is_tied = has_waited && end.stored < end.time && self.rivals(key).iter().any(ties);
        let Some(operation) = self.get_mut(key) else {
            return;
        };

        let clock = operation.clock;
        operation.end = None;
        let restarted = |pause_ms: u64| BranchClock {
            timer_set_at: clock.timer_set_at,
            ..BranchClock::starting(end, now + pause_ms)
        };

        let pause_ms = if operation.kind == RecordKind::Step {
            0
        } else {
            PAUSE_MS
        };
        operation.clock = if !has_waited && (clock.jumps || operation.is_restored) {
            BranchClock {
                follows_wait: clock.follows_wait,
                ..restarted(pause_ms)
            }
        } else if operation.is_committing {
            BranchClock {
                position: clock.read(now),
                runs_from: now.max(clock.runs_from),
                ..clock
            }
        } else if !has_waited {
            BranchClock {
                position: end,
                runs_from: (now + pause_ms).max(clock.runs_from),
                ..clock
            }
        } else if !operation.is_wait {
            // A step's backoff has ended. The clock restarts without a pause, because a pause after
            // each backoff would slow the clock of a step that retries often.
            restarted(0)
        } else if clock.has_waited && end.stored <= clock.position.time {
            // The result had arrived before the branch began to wait for it, so skip the usual
            // pause of the clock. With a pause for each event, the clock would never advance while
            // the branch handles many queued events.
            BranchClock {
                follows_wait: true,
                ..clock
            }
        } else {
            BranchClock {
                has_waited: true,
                follows_wait: true,
                ..restarted(if is_tied { HEAD_START_MS } else { PAUSE_MS })
            }
        };
    }

    /// Removes an operation that has ended. If the operation ended normally, the enclosing
    /// operation's clock is set to this operation's clock.
    pub fn leave(&mut self, key: &str, now: u64) {
        let Some(&RaceOperation {
            end,
            is_held,
            is_wait,
            ..
        }) = self.get(key)
        else {
            return;
        };

        self.resume(key, now, is_wait);
        let Some(RaceOperation {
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

        clock.follows_wait &= kind != RecordKind::Step;
        if outer.kind == RecordKind::Race {
            outer.end = end;
            outer.clock = clock;
        } else if clock.position.time >= outer.clock.position.time {
            outer.clock = clock;
        }
    }
}
