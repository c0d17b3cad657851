//! A limit counter tracks the usage of one limit of a rule. It also calculates when the limit has
//! capacity again. For example, a rule may allow five running tasks per customer. Each customer
//! then has one counter.
//!
//! A *claim* is a task that a worker is running. When a rule's budget is spent, one task may ask
//! the owner to raise it by its original amount. This module calls that request a *question*.
//!
//! The `#[serde(rename)]` attributes give the stored names.

use serde::{Deserialize, Serialize};

use super::acquire_queue::{AcquireQueue, AcquireTicket, TicketOwners};
use super::window::{UsagePeriod, UsageWindow};
use crate::base::ids::{TaskId, UserId};
use crate::base::json::is_default;
use crate::base::time::Timestamp;
use crate::tasks::record::amounts::MICROS_PER_UNIT;
use crate::tasks::record::budget::RuleIncreaseRequest;

pub type LimitCounterId = [u8; 16];

/// The delay until the next check of a counter that is new, or that includes running tasks while no
/// job is waiting for it. The counter's row is kept until that check. A row that holds usage can be
/// kept for longer (see [`LimitCounterState::expires_at`]).
pub const IDLE_RETENTION_MS: i64 = 3_600_000;

/// The maximum amount of a meter in one period. Amounts are in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageCap {
    pub max: i64,
    pub period: UsagePeriod,
    /// The total usage at which tasks may no longer begin a step. For a budget, this equals `max`.
    ///
    /// For a rate limit, the value is just above `max`. Otherwise, a worker that reserved the
    /// entire `max` for a step could not begin that step.
    #[serde(rename = "spent_at")]
    pub exhaustion_total: i64,
    /// Whether a task fails instead of waiting.
    #[serde(rename = "fails")]
    pub fails_tasks: bool,
    /// Whether the first task that has to wait asks the owner to grant another `max`.
    #[serde(rename = "asks")]
    pub asks_owner: bool,
}

/// The limit that a counter enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LimitBound {
    /// The maximum number of tasks that run at once.
    Running(u32),
    /// The maximum number of tasks that start in a period.
    Starts(UsageCap),
    /// The maximum usage of a meter that workers report.
    Use(UsageCap),
}

impl LimitBound {
    /// Returns whether this is a budget that fails its tasks instead of delaying them.
    #[must_use]
    pub const fn fails_tasks(self) -> bool {
        matches!(self, Self::Use(cap) if cap.fails_tasks)
    }
}

/// The part of a counter that is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitCounterState {
    /// The limit that applied when a job was last checked against this counter.
    ///
    /// This is `None` for one special counter that each owner has. That counter enforces no limit,
    /// and its id is the owner's id. When a rule changes, the store makes all of the owner's
    /// waiting jobs wait for the special counter. Because the counter has no limit, those jobs are
    /// soon examined again, this time under the new rules.
    pub bound: Option<LimitBound>,
    /// The amounts that have been used.
    pub window: UsageWindow,
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "line")]
    pub acquire_queue: AcquireQueue,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ticket_owners: TicketOwners,
    /// The extra amounts that the owner has approved.
    #[serde(default, skip_serializing_if = "is_default")]
    pub granted: UsageWindow,
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "asked")]
    pub question: Option<RuleIncreaseRequest>,
}

/// The stored row of a counter. The row exists while the counter has claims, waiting jobs or recent
/// usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitCounterRow {
    pub owner: UserId,
    pub state: LimitCounterState,
    /// When the counter must be checked, even if none of its jobs changes.
    pub due_at: Option<Timestamp>,
    /// The number of claimed tasks, or `None` if the store has to count their rows.
    pub claims: Option<u32>,
}

impl LimitCounterState {
    /// Returns how many more jobs may be claimed, given the current number of claims.
    #[must_use]
    pub fn capacity(&self, claims: u32, now: Timestamp) -> u32 {
        match self.bound {
            Some(LimitBound::Running(max)) => max.saturating_sub(claims),
            Some(LimitBound::Starts(cap)) => {
                let remaining_starts =
                    (cap.max - self.window.total(cap.period, now)) / MICROS_PER_UNIT;
                remaining_starts.clamp(0, u32::MAX.into()) as u32
            }
            // The budget is spent. If the rule asks the owner for more budget, and nobody has asked
            // yet, allow one task to run so that it can ask.
            Some(LimitBound::Use(cap)) if self.is_spent(now) => {
                (cap.asks_owner && self.open_question(now).is_none()).into()
            }
            Some(LimitBound::Use(_)) | None => u32::MAX,
        }
    }

    const fn cap(&self) -> Option<UsageCap> {
        if let Some(LimitBound::Starts(cap) | LimitBound::Use(cap)) = self.bound {
            Some(cap)
        } else {
            None
        }
    }

    /// Returns the total usage at which no further step may begin. Any extra amounts that the owner
    /// has approved raise this total.
    #[must_use]
    pub fn effective_limit(&self, cap: UsageCap, now: Timestamp) -> i64 {
        let granted = if cap.asks_owner {
            self.granted.total(cap.period, now)
        } else {
            0
        };
        cap.exhaustion_total.saturating_add(granted)
    }

    #[must_use]
    pub fn is_spent(&self, now: Timestamp) -> bool {
        self.cap()
            .is_some_and(|cap| self.window.total(cap.period, now) >= self.effective_limit(cap, now))
    }

    /// Returns the pending request that asks the owner to raise the budget. Returns `None` if that
    /// request has expired, or if the limit has changed since the request was made.
    #[must_use]
    pub fn open_question(&self, now: Timestamp) -> Option<RuleIncreaseRequest> {
        let cap = self.cap().filter(|cap| cap.asks_owner)?;
        self.question.filter(|question| {
            question.expires_at > now && question.limit == self.effective_limit(cap, now)
        })
    }

    /// Makes this task the one that asks the owner to raise a spent budget, unless another task has
    /// already asked. Returns the open question, or `None` if the rule is not configured to ask.
    pub fn ask_owner(&mut self, task_id: TaskId, now: Timestamp) -> Option<RuleIncreaseRequest> {
        let limit = self.effective_limit(self.cap().filter(|cap| cap.asks_owner)?, now);
        let new_question = RuleIncreaseRequest {
            task: task_id,
            asked_at: now,
            limit,
            expires_at: self.next_capacity_at(now)?,
        };
        self.question = self.open_question(now).or(Some(new_question));
        self.question
    }

    #[must_use]
    pub fn awaits_answer_to(&self, question_id: &str, now: Timestamp) -> bool {
        self.open_question(now)
            .is_some_and(|asked| asked.question().id == question_id)
    }

    /// Closes the pending request for a higher budget. If the owner approved the request, raises
    /// the limit. If not, the next task that finds the budget spent will ask again.
    pub fn close_question(&mut self, question_id: &str, is_approved: bool, now: Timestamp) {
        let Some(cap) = self.cap() else {
            return;
        };
        if !self.awaits_answer_to(question_id, now) {
            return;
        }

        self.question = None;
        if is_approved {
            self.granted.add(cap.max, now, cap.period, now);
        }
    }

    /// Returns when enough usage will have expired for the counter to have capacity again.
    pub(super) fn next_capacity_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.cap().and_then(|cap| {
            self.window
                .falls_below_at(self.effective_limit(cap, now), cap.period, now)
        })
    }

    /// Returns the earliest time at which a request can acquire `amount`, or `None` if it can do so
    /// now.
    #[must_use]
    pub fn can_acquire_at(
        &self,
        ticket: AcquireTicket,
        amount: i64,
        cap: UsageCap,
        now: Timestamp,
    ) -> Option<Timestamp> {
        // A limit of zero never has capacity. Tell the worker to wait for one period and then ask
        // again.
        if cap.exhaustion_total == 0 || cap.max == 0 && amount > 0 {
            return Some(now.plus_ms(cap.period.length_ms()));
        }
        if amount == 0 {
            return self.next_capacity_at(now);
        }

        // The requests ahead of this one are served first, which may take several full periods.
        let needed = self
            .acquire_queue
            .amount_ahead_of(&self.ticket_owners, ticket, now)
            .saturating_add(amount);
        let full_periods = (needed - 1) / cap.max;
        let remainder = needed - full_periods * cap.max;
        let remainder_fits_at =
            self.window
                .falls_below_at(cap.max - remainder + 1, cap.period, now);

        let after_ms = full_periods.min(1_000) * cap.period.length_ms();
        remainder_fits_at
            .or((full_periods > 0).then_some(now))
            .map(|at| at.plus_ms(after_ms))
    }

    /// Returns when the counter's row can be deleted, or `None` if the row has nothing left to
    /// retain.
    #[must_use]
    pub fn expires_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.cap()?;
        self.window
            .retained_until(now)
            .max(self.granted.retained_until(now))
            .max(self.acquire_queue.expires_at(now))
    }
}
