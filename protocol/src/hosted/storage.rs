//! The store operations of a hosted agent's instance. Only one operation is in progress at a time,
//! which keeps them in order.
//!
//! Each start of an instance *claims* it, which increments its *epoch*. Every write includes an
//! epoch, and the store rejects the write if the instance has been claimed again since.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::timer::TimerRequest;
use crate::base::json::Json;

/// The pages of an instance's SQLite database, or the pages that have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pages {
    /// How many pages the database has.
    pub size: u32,
    /// The contents of pages, by page number. The first page has the number 0.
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
    /// The new epoch, which is higher than that of any earlier claim.
    pub epoch: u64,
    /// `None` if no state was ever stored.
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
    /// Reads the epoch and the state.
    Read,
    /// Writes a change. This is retried until it succeeds or the epoch is rejected.
    Save(u64, Change),
    Command(u64, Command),
    /// Deletes the instance's row if the instance has stored nothing.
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
    fn from(message: String) -> Self {
        Self {
            why: message,
            retry: false,
        }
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
    /// The write was rejected, because the instance has been claimed again.
    Fenced,
    /// The class has reached its instance limit.
    Full,
    /// The instance is new, and its owner has reached the storage quota.
    OverQuota,
    /// A claim or read failed temporarily.
    Away,
}
