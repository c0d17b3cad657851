//! An instance's store operations. Only one is in flight at a time, which keeps them in order, and
//! every write is fenced by its epoch.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::timer::TimerRequest;
use crate::base::json::Json;

/// An instance's database, or a change of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pages {
    /// How many pages the database has.
    pub size: u32,
    /// Pages by their numbers, from 0.
    pub put: BTreeMap<u32, Vec<u8>>,
}

impl Pages {
    /// Adds a later change.
    pub fn merge(&mut self, later: Self) {
        self.size = later.size;
        self.put.extend(later.put);
        self.put.retain(|number, _| *number < later.size);
    }
}

/// The changes that one transaction writes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Change {
    /// The state, if it has changed.
    pub state: Option<Json>,
    /// The database, if it has changed.
    pub pages: Option<Pages>,
}

/// The stored data that an instance starts with.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claimed {
    /// The start's epoch, which is higher than that of any earlier start.
    pub epoch: u64,
    /// None if none was ever stored.
    pub state: Option<Json>,
    /// The whole database.
    pub pages: Pages,
    pub has_timers: bool,
}

/// A store command from the agent's code.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Schedules a method call.
    Schedule(Box<TimerRequest>),
    /// Reads one timer by id, or lists timers from an offset.
    Schedules(Option<SmolStr>, u32),
    /// Cancels a timer by id.
    Cancel(SmolStr),
    /// Deletes the instance and all its data.
    Delete,
}

/// A store operation. The `u64` is the epoch.
#[derive(Clone, Debug, PartialEq)]
pub enum Job {
    /// Claims the next epoch.
    Claim,
    /// Reads epoch and state.
    Read,
    /// Retried until it succeeds or is fenced off.
    Save(u64, Change),
    Command(u64, Command),
    /// Drops the instance's row if it holds nothing.
    Tidy(u64),
}

/// Why a request from the agent's code failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// A message for the developer.
    pub why: String,
    /// Whether a retry may succeed.
    pub retry: bool,
}

impl From<String> for Problem {
    fn from(why: String) -> Self {
        Self { why, retry: false }
    }
}

/// The response to a request from the agent's code.
pub type Answer = Result<Option<Json>, Problem>;

/// The result of a [`Job`].
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The result of [`Job::Claim`].
    Claimed(Box<Claimed>),
    /// The result of [`Job::Read`]: epoch and state, if there is a row.
    Read(Option<(u64, Option<Json>)>),
    /// The result of [`Job::Save`] and [`Job::Tidy`].
    Written,
    /// The result of [`Job::Command`].
    Answered(Answer),
    /// Somebody else has claimed the instance since.
    Fenced,
    /// The class has reached its instance limit.
    Full,
    /// The instance is new, and the stored data that it would count against has reached its quota.
    OverQuota,
    /// A claim or read failed temporarily.
    Away,
}
