//! What is used of one limit, and when it has room again.

use serde::{Deserialize, Serialize};

use super::line::{Line, Ticket, TicketOwners};
use super::window::{Period, Window};
use crate::base::ids::{TaskId, UserId};
use crate::base::json::is_default;
use crate::base::time::Timestamp;
use crate::tasks::record::amounts::ONE;
use crate::tasks::record::budget::Asked;

pub type AllowanceId = [u8; 16];

/// An allowance keeps its row for this long after it was created, and for as long again whenever it
/// still has claims.
pub const KEPT_IDLE_MS: i64 = 3_600_000;

/// How much of a meter a period may have, in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cap {
    pub max: i64,
    pub period: Period,
    /// The total from which no step begins. For a rate it is above `max`, so that one which is only
    /// acquired stops none.
    pub spent_at: i64,
    /// Whether a task fails instead of waiting.
    pub fails: bool,
    /// Whether the first task that has to wait asks the owner for `max` again.
    pub asks: bool,
}

/// The limit of an allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    Running(u32),
    Starts(Cap),
    /// A meter that workers report.
    Use(Cap),
}

impl Bound {
    /// Whether this is a budget that fails its tasks instead of holding them.
    #[must_use]
    pub const fn fails(self) -> bool {
        matches!(self, Self::Use(cap) if cap.fails)
    }
}

/// The document of an allowance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowanceState {
    /// The limit when a job last met it. The allowance with its owner's id has none: it takes the
    /// owner's wait lanes when a rule changes, so that batches look at each of them again.
    pub bound: Option<Bound>,
    pub window: Window,
    #[serde(default, skip_serializing_if = "is_default")]
    pub line: Line,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ticket_owners: TicketOwners,
    /// What the owner's answers have added to the limit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub granted: Window,
    #[serde(default, skip_serializing_if = "is_default")]
    pub asked: Option<Asked>,
}

/// The row that an allowance has while it is in use, wait lanes name it, or its window keeps
/// something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowanceRow {
    pub owner: UserId,
    pub state: AllowanceState,
    /// When a batch has to look at it, even if no job is concerned.
    pub due_at: Option<Timestamp>,
    /// How many claims it counts; `None` if the store has to count their rows.
    pub claims: Option<u32>,
}

impl AllowanceState {
    /// How many more jobs it admits beside so many claims.
    #[must_use]
    pub fn room(&self, claims: u32, now: Timestamp) -> u32 {
        match self.bound {
            Some(Bound::Running(max)) => max.saturating_sub(claims),
            Some(Bound::Starts(cap)) => ((cap.max - self.window.total(cap.period, now)) / ONE)
                .clamp(0, u32::MAX.into()) as u32,
            // Until a task has asked, one may go on to the step at which it does.
            Some(Bound::Use(cap)) if self.is_spent(now) => {
                (cap.asks && self.asked(now).is_none()).into()
            }
            Some(Bound::Use(_)) | None => u32::MAX,
        }
    }

    const fn cap(&self) -> Option<Cap> {
        if let Some(Bound::Starts(cap) | Bound::Use(cap)) = self.bound {
            Some(cap)
        } else {
            None
        }
    }

    /// The total from which no step begins, with what was granted.
    #[must_use]
    pub fn limit(&self, cap: Cap, now: Timestamp) -> i64 {
        cap.spent_at.saturating_add(if cap.asks {
            self.granted.total(cap.period, now)
        } else {
            0
        })
    }

    #[must_use]
    pub fn is_spent(&self, now: Timestamp) -> bool {
        self.cap()
            .is_some_and(|cap| self.window.total(cap.period, now) >= self.limit(cap, now))
    }

    #[must_use]
    pub fn asked(&self, now: Timestamp) -> Option<Asked> {
        let cap = self.cap().filter(|cap| cap.asks)?;
        self.asked
            .filter(|asked| asked.until > now && asked.limit == self.limit(cap, now))
    }

    /// The question of a spent budget that asks. It is this task's, unless another has asked it.
    pub fn ask(&mut self, task: TaskId, now: Timestamp) -> Option<Asked> {
        let limit = self.limit(self.cap().filter(|cap| cap.asks)?, now);
        let first = Asked {
            task,
            at: now,
            limit,
            until: self.opens_at(now)?,
        };
        self.asked = self.asked(now).or(Some(first));
        self.asked
    }

    #[must_use]
    pub fn awaits(&self, question: &str, now: Timestamp) -> bool {
        self.asked(now)
            .is_some_and(|asked| asked.question().id == question)
    }

    /// Takes the end of its question. Without a yes, the next task asks again.
    pub fn close_question(&mut self, question: &str, is_yes: bool, now: Timestamp) {
        let Some(cap) = self.cap().filter(|_| self.awaits(question, now)) else {
            return;
        };
        self.asked = None;
        if is_yes {
            self.granted.add(cap.max, now, cap.period, now);
        }
    }

    /// When time alone gives it room.
    pub(super) fn opens_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.cap()
            .and_then(|cap| self.window.opens_at(self.limit(cap, now), cap.period, now))
    }

    /// The earliest time at which a request for an amount can have its turn; `None` if that is now.
    #[must_use]
    pub fn opens_for(
        &self,
        ticket: Ticket,
        amount: i64,
        cap: Cap,
        now: Timestamp,
    ) -> Option<Timestamp> {
        if cap.spent_at == 0 || cap.max == 0 && amount > 0 {
            return Some(now.plus_ms(cap.period.length_ms()));
        }
        if amount == 0 {
            return self.opens_at(now);
        }

        let needed = self
            .line
            .ahead_of(&self.ticket_owners, ticket, now)
            .saturating_add(amount);
        let whole_periods = (needed - 1) / cap.max;
        let rest = needed - whole_periods * cap.max;
        let rest_fits_at = self.window.opens_at(cap.max - rest + 1, cap.period, now);
        let after_ms = whole_periods.min(1_000) * cap.period.length_ms();
        rest_fits_at
            .or((whole_periods > 0).then_some(now))
            .map(|at| at.plus_ms(after_ms))
    }

    /// When its row is no longer needed.
    #[must_use]
    pub fn ends_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.cap()?;
        self.window
            .kept_until(now)
            .max(self.granted.kept_until(now))
            .max(self.line.ends_at(now))
    }
}
