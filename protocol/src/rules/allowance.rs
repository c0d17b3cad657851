//! A limit counter tracks how much of one limit of a rule is in use, and calculates when the limit
//! has capacity again. For example, a rule that allows five running tasks per customer has one
//! counter for each customer.
//!
//! A *meter* is a named quantity that tasks use, such as `tokens`. A rule can have a task ask the
//! owner a *question* when the rule's budget is spent, namely whether to grant the same amount
//! again.

use serde::{Deserialize, Serialize};

use super::line::{Line, Ticket, TicketOwners};
use super::window::{Period, Window};
use crate::base::ids::{TaskId, UserId};
use crate::base::json::is_default;
use crate::base::time::Timestamp;
use crate::tasks::record::amounts::ONE;
use crate::tasks::record::budget::Asked;

pub type AllowanceId = [u8; 16];

/// How long an idle counter's row is retained. The time starts again whenever a check finds that
/// the counter still has claims.
pub const KEPT_IDLE_MS: i64 = 3_600_000;

/// The maximum amount of a meter in one period. Amounts are in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cap {
    pub max: i64,
    pub period: Period,
    /// The total at which no further step may begin. For a budget, this equals `max`. For a rate
    /// limit, it is just above `max`, so that acquiring exactly the full amount does not block
    /// steps.
    pub spent_at: i64,
    /// Whether a task fails instead of waiting.
    pub fails: bool,
    /// Whether the first task that has to wait asks the owner to grant another `max`.
    pub asks: bool,
}

/// The limit that a counter enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    /// The maximum number of tasks that run at once.
    Running(u32),
    /// The maximum number of tasks that start in a period.
    Starts(Cap),
    /// The maximum usage of a meter that workers report.
    Use(Cap),
}

impl Bound {
    /// Returns whether this is a budget that fails its tasks instead of delaying them.
    #[must_use]
    pub const fn fails(self) -> bool {
        matches!(self, Self::Use(cap) if cap.fails)
    }
}

/// The part of a counter that is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowanceState {
    /// The limit as of the last time that a job was checked against this counter. Each owner also
    /// has a special counter without a limit, whose id is the owner's id. When a rule changes, the
    /// owner's waiting jobs are attached to that counter, so that they are all checked again.
    pub bound: Option<Bound>,
    /// The amounts that have been used.
    pub window: Window,
    #[serde(default, skip_serializing_if = "is_default")]
    pub line: Line,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ticket_owners: TicketOwners,
    /// The extra amounts that the owner has approved.
    #[serde(default, skip_serializing_if = "is_default")]
    pub granted: Window,
    #[serde(default, skip_serializing_if = "is_default")]
    pub asked: Option<Asked>,
}

/// The stored row of a counter. The row exists while the counter has claims, waiting jobs or recent
/// usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowanceRow {
    pub owner: UserId,
    pub state: AllowanceState,
    /// When the counter must be checked, even if none of its jobs changes.
    pub due_at: Option<Timestamp>,
    /// The number of claimed tasks, or `None` if the store has to count their rows.
    pub claims: Option<u32>,
}

impl AllowanceState {
    /// Returns how many more jobs may be claimed, given the current number of claims.
    #[must_use]
    pub fn room(&self, claims: u32, now: Timestamp) -> u32 {
        match self.bound {
            Some(Bound::Running(max)) => max.saturating_sub(claims),
            Some(Bound::Starts(cap)) => {
                let remaining_starts = (cap.max - self.window.total(cap.period, now)) / ONE;
                remaining_starts.clamp(0, u32::MAX.into()) as u32
            }
            // If no task has asked the owner for more yet, one task may run so that it can ask.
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

    /// Returns the total at which no further step may begin, including the amounts that the owner
    /// has approved.
    #[must_use]
    pub fn limit(&self, cap: Cap, now: Timestamp) -> i64 {
        let granted = if cap.asks {
            self.granted.total(cap.period, now)
        } else {
            0
        };
        cap.spent_at.saturating_add(granted)
    }

    #[must_use]
    pub fn is_spent(&self, now: Timestamp) -> bool {
        self.cap()
            .is_some_and(|cap| self.window.total(cap.period, now) >= self.limit(cap, now))
    }

    /// Returns the open question to the owner, unless it has expired or the limit has changed
    /// since.
    #[must_use]
    pub fn asked(&self, now: Timestamp) -> Option<Asked> {
        let cap = self.cap().filter(|cap| cap.asks)?;
        self.asked
            .filter(|question| question.until > now && question.limit == self.limit(cap, now))
    }

    /// Opens a question for a spent budget in the name of this task, unless another task has
    /// already opened one. Returns the open question, or `None` if the rule does not ask.
    pub fn ask(&mut self, task_id: TaskId, now: Timestamp) -> Option<Asked> {
        let limit = self.limit(self.cap().filter(|cap| cap.asks)?, now);
        let new_question = Asked {
            task: task_id,
            at: now,
            limit,
            until: self.opens_at(now)?,
        };
        self.asked = self.asked(now).or(Some(new_question));
        self.asked
    }

    #[must_use]
    pub fn awaits(&self, question_id: &str, now: Timestamp) -> bool {
        self.asked(now)
            .is_some_and(|asked| asked.question().id == question_id)
    }

    /// Closes the open question, and raises the limit if the owner approved. Otherwise, the next
    /// task asks again.
    pub fn close_question(&mut self, question_id: &str, is_approved: bool, now: Timestamp) {
        let Some(cap) = self.cap() else {
            return;
        };
        if !self.awaits(question_id, now) {
            return;
        }

        self.asked = None;
        if is_approved {
            self.granted.add(cap.max, now, cap.period, now);
        }
    }

    /// Returns when enough usage will have expired for the counter to have capacity again.
    pub(super) fn opens_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.cap()
            .and_then(|cap| self.window.opens_at(self.limit(cap, now), cap.period, now))
    }

    /// Returns the earliest time at which a request can acquire `amount`, or `None` if it can do so
    /// now.
    #[must_use]
    pub fn opens_for(
        &self,
        ticket: Ticket,
        amount: i64,
        cap: Cap,
        now: Timestamp,
    ) -> Option<Timestamp> {
        // A limit of zero never has capacity, so the request is simply told to wait for one period.
        if cap.spent_at == 0 || cap.max == 0 && amount > 0 {
            return Some(now.plus_ms(cap.period.length_ms()));
        }
        if amount == 0 {
            return self.opens_at(now);
        }

        // The requests ahead of this one are served first, which may take several full periods.
        let needed = self
            .line
            .ahead_of(&self.ticket_owners, ticket, now)
            .saturating_add(amount);
        let full_periods = (needed - 1) / cap.max;
        let remainder = needed - full_periods * cap.max;
        let remainder_fits_at = self
            .window
            .opens_at(cap.max - remainder + 1, cap.period, now);

        let after_ms = full_periods.min(1_000) * cap.period.length_ms();
        remainder_fits_at
            .or((full_periods > 0).then_some(now))
            .map(|at| at.plus_ms(after_ms))
    }

    /// Returns when the counter's row can be deleted, or `None` if the row has nothing left to
    /// retain.
    #[must_use]
    pub fn ends_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.cap()?;
        self.window
            .kept_until(now)
            .max(self.granted.kept_until(now))
            .max(self.line.ends_at(now))
    }
}
