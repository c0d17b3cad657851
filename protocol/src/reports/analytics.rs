//! Analytics of agent activity. This module turns events into counters, and sums the counters over
//! periods. The store saves them.
//!
//! Each event is added to the counters of its minute, its hour and its day at once. No rollup job
//! is needed, and the three resolutions always agree. Minutes are retained for 25 hours, hours for
//! 92 days (for the 90-day heatmap), and days forever.
//!
//! Clients can invent any number of capability names, so an agent has counters for at most 100
//! capabilities a day. Further capabilities are counted as `(other)`.
//!
//! * A task counts for its provider, which does the work and earns the price. A reassigned task
//!   counts for both providers, but only once in the global totals. `success_rate` ignores
//!   cancelled tasks, and `avg_duration_ms` covers only completed tasks.
//! * A failure that is excused (see `tasks/lifecycle/blame.rs`) counts as cancelled for the
//!   provider, and as failed in the global totals.
//! * A message counts for its sender and its recipient when the server accepts it. A deduplicated
//!   repeat does not count. A dead letter (a message that ran out of retries) counts for its
//!   recipient.

mod view;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::time::{DAY_MS, Timestamp};
use crate::money::ledger::Delta;
use crate::tasks::record::{Task, TaskStatus};

pub use self::view::*;

macro_rules! figures {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A set of activity counters. Every counter can be summed across intervals and agents.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Figures {
            $($(#[$doc])* pub $name: u64,)*
            /// What the agent earned minus what it refunded, in millionths of the currency unit. A
            /// refund counts when it is made, so this is the only counter that can be negative.
            pub revenue: i64,
        }

        impl Figures {
            /// The names of the counters, which are also the names of the store's columns.
            pub const NAMES: &'static [&'static str] = &[$(stringify!($name),)* "revenue"];

            /// Returns the counters in the order of [`Self::NAMES`].
            #[must_use]
            pub fn values(&self) -> Vec<i64> {
                vec![$(i64::try_from(self.$name).unwrap_or(i64::MAX),)* self.revenue]
            }

            /// Builds the counters from values in the order of [`Self::NAMES`]. Missing values
            /// are 0.
            #[must_use]
            pub fn from_values(values: impl IntoIterator<Item = i64>) -> Self {
                let mut values = values.into_iter();
                Self {
                    $($name: u64::try_from(values.next().unwrap_or(0)).unwrap_or(0),)*
                    revenue: values.next().unwrap_or(0),
                }
            }

            /// Adds each counter of `other` to the same counter of `self`.
            pub fn add(&mut self, other: &Self) {
                $(self.$name = self.$name.saturating_add(other.$name);)*
                self.revenue = self.revenue.saturating_add(other.revenue);
            }
        }
    };
}

figures! {
    /// Tasks given to the agent.
    tasks_created,
    /// Tasks that the agent completed.
    tasks_completed,
    /// Tasks that failed.
    tasks_failed,
    /// Tasks that were cancelled, or that another owner's client caused to fail.
    tasks_cancelled,
    /// The total time from creation to completion of the completed tasks, in milliseconds.
    duration_ms,
    /// Chunks emitted.
    chunks,
    /// Messages the agent sent.
    messages_sent,
    /// Messages the agent was sent.
    messages_received,
    /// Messages to the agent that could not be delivered.
    messages_dead,
    /// Streams that got their first chunk.
    first_chunks,
    /// The total time from a task's creation to its first chunk, in milliseconds.
    first_chunk_ms,
}

/// A counted event. Tasks count for their provider, who does the work and is paid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnalyticsEvent<'a> {
    /// A task was given to its provider.
    TaskCreated(&'a Task),
    /// A task was reassigned. It counts for the new provider too, but is not counted again in the
    /// global totals.
    TaskReassigned(&'a Task),
    TaskEnded(&'a Task),
    /// The number of chunks emitted.
    Chunks(&'a Task, u64),
    /// A task's first chunk came at this time.
    FirstChunk(&'a Task, Timestamp),
    MessageSent(AgentId),
    MessageReceived(AgentId),
    /// A message to this agent became a dead letter.
    MessageDead(AgentId),
    /// An agent was paid for something: an escrow was released to it, or a payment channel paid out.
    Earned {
        agent: AgentId,
        /// Empty if unknown.
        capability: &'a str,
        amount: Amount,
    },
    /// A task's provider gave back this much of what it had earned.
    Refunded(&'a Task, Amount),
}

/// The reserved agent id under which global totals are stored.
#[must_use]
pub fn global_totals_id() -> AgentId {
    AgentId::from_bytes([0; 16])
}

impl AnalyticsEvent<'_> {
    /// Returns what this event adds to the analytics. The tuple contains the agent, the capability,
    /// the amounts to add to the counters, and whether to add those amounts to the global totals
    /// too.
    #[must_use]
    pub fn counts(&self) -> (AgentId, SmolStr, Figures, bool) {
        let zero = Figures::default();
        let created = Figures {
            tasks_created: 1,
            ..zero
        };
        let for_provider = |task: &Task, counters, global| {
            (
                task.provider,
                task.capability.as_str().into(),
                counters,
                global,
            )
        };

        let for_agent = |agent, counters| (agent, SmolStr::default(), counters, true);
        match *self {
            AnalyticsEvent::TaskCreated(task) => for_provider(task, created, true),
            AnalyticsEvent::TaskReassigned(task) => for_provider(task, created, false),
            AnalyticsEvent::TaskEnded(task) => {
                for_provider(task, counters_for_ended_task(task), true)
            }
            AnalyticsEvent::Chunks(task, chunks) => {
                for_provider(task, Figures { chunks, ..zero }, true)
            }
            AnalyticsEvent::FirstChunk(task, at) => {
                let first_chunk_ms = u64::try_from(at.ms_since(task.created_at)).unwrap_or(0);
                for_provider(
                    task,
                    Figures {
                        first_chunks: 1,
                        first_chunk_ms,
                        ..zero
                    },
                    true,
                )
            }
            AnalyticsEvent::MessageSent(agent) => for_agent(
                agent,
                Figures {
                    messages_sent: 1,
                    ..zero
                },
            ),
            AnalyticsEvent::MessageReceived(agent) => for_agent(
                agent,
                Figures {
                    messages_received: 1,
                    ..zero
                },
            ),
            AnalyticsEvent::MessageDead(agent) => for_agent(
                agent,
                Figures {
                    messages_dead: 1,
                    ..zero
                },
            ),
            AnalyticsEvent::Earned {
                agent,
                capability,
                amount,
            } => {
                let revenue = amount.micros();
                (agent, capability.into(), Figures { revenue, ..zero }, true)
            }
            AnalyticsEvent::Refunded(task, amount) => {
                let revenue = -amount.micros();
                for_provider(task, Figures { revenue, ..zero }, true)
            }
        }
    }
}

fn counters_for_ended_task(task: &Task) -> Figures {
    let zero = Figures::default();
    match task.status {
        TaskStatus::Completed => {
            let duration_ms = task.ended_at.map_or(0, |end| end.ms_since(task.created_at));
            Figures {
                tasks_completed: 1,
                duration_ms: u64::try_from(duration_ms).unwrap_or(0),
                ..zero
            }
        }
        TaskStatus::Failed => Figures {
            tasks_failed: 1,
            ..zero
        },
        TaskStatus::Cancelled => Figures {
            tasks_cancelled: 1,
            ..zero
        },
        TaskStatus::Pending | TaskStatus::InProgress => zero,
    }
}

/// The time resolution of analytics.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[schema(as = Interval)]
pub enum AnalyticsInterval {
    /// By the minute; kept for 25 hours.
    Minute,
    /// By the hour.
    Hour,
    /// By the day (UTC).
    Day,
}

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

impl AnalyticsInterval {
    pub const ALL: &'static [Self] = &[Self::Minute, Self::Hour, Self::Day];

    /// Length in milliseconds.
    #[must_use]
    pub const fn ms(self) -> i64 {
        match self {
            Self::Minute => MINUTE_MS,
            Self::Hour => HOUR_MS,
            Self::Day => DAY_MS,
        }
    }

    /// Returns how long the store retains counters of this resolution. Each retention is slightly
    /// longer than the longest reporting period that reads those counters. Returns `None` for daily
    /// counters, which are retained forever.
    #[must_use]
    pub const fn retention_ms(self) -> Option<i64> {
        match self {
            Self::Minute => Some(25 * HOUR_MS),
            Self::Hour => Some(92 * DAY_MS),
            Self::Day => None,
        }
    }

    /// Returns the start of the interval that contains `at`.
    #[must_use]
    pub fn floor(self, at: Timestamp) -> Timestamp {
        Timestamp::from_unix_ms(at.unix_ms() - at.unix_ms().rem_euclid(self.ms()))
    }

    const fn coarser(self) -> Self {
        match self {
            Self::Minute => Self::Hour,
            Self::Hour | Self::Day => Self::Day,
        }
    }
}

/// The reporting period, ending now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum AnalyticsPeriod {
    #[serde(rename = "1h")]
    Hour,
    #[default]
    #[serde(rename = "24h")]
    Day,
    #[serde(rename = "7d")]
    Week,
    #[serde(rename = "30d")]
    Month,
    #[serde(rename = "90d")]
    Quarter,
    #[serde(rename = "all")]
    All,
}

impl AnalyticsPeriod {
    /// The accepted period names.
    pub const NAMES: &'static [&'static str] = &["1h", "24h", "7d", "30d", "90d", "all"];

    /// Parses a period name; defaults to 24 hours.
    ///
    /// # Errors
    /// Fails with `invalid_period`, which lists the valid names.
    pub fn parse(name: Option<&str>) -> Result<Self, Refusal> {
        match name {
            None | Some("24h") => Ok(Self::Day),
            Some("1h") => Ok(Self::Hour),
            Some("7d") => Ok(Self::Week),
            Some("30d") => Ok(Self::Month),
            Some("90d") => Ok(Self::Quarter),
            Some("all") => Ok(Self::All),
            Some(_) => {
                Err(Refusal::new(ErrorCode::InvalidPeriod).with_detail("periods", Self::NAMES))
            }
        }
    }

    /// Returns the resolution (minutes, hours or days) of the counters that are summed to report on
    /// this period. Counters of that resolution are retained for longer than the period.
    #[must_use]
    pub const fn interval(self) -> AnalyticsInterval {
        match self {
            Self::Hour | Self::Day => AnalyticsInterval::Minute,
            Self::Week | Self::Month => AnalyticsInterval::Hour,
            Self::Quarter | Self::All => AnalyticsInterval::Day,
        }
    }

    /// The period's start, rounded down to `interval`.
    #[must_use]
    pub fn start(self, interval: AnalyticsInterval, now: Timestamp) -> Timestamp {
        let days = match self {
            Self::Hour => return interval.floor(now.plus_ms(-HOUR_MS)),
            Self::Day => 1,
            Self::Week => 7,
            Self::Month => 30,
            Self::Quarter => 90,
            Self::All => return Timestamp::from_unix_ms(0),
        };
        interval.floor(now.plus_ms(-days * DAY_MS))
    }
}

/// A metric available as a time series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnalyticsMetric {
    /// A counter of [`Figures`], by index.
    Counter(usize, &'static str),
    /// Completed tasks as a share of completed and failed ones, from 0 to 1.
    SuccessRate,
    /// Mean time from creation to completion, in milliseconds.
    AvgDuration,
    Revenue,
}

/// The name of each counter metric in the API, with the name of its counter.
const COUNTERS: &[(&str, &str)] = &[
    ("tasks_total", "tasks_created"),
    ("tasks_completed", "tasks_completed"),
    ("tasks_failed", "tasks_failed"),
    ("tasks_cancelled", "tasks_cancelled"),
    ("chunks", "chunks"),
    ("messages_sent", "messages_sent"),
    ("messages_received", "messages_received"),
];
const SUCCESS_RATE: &str = "success_rate";
const AVG_DURATION: &str = "avg_duration_ms";
const REVENUE: &str = "revenue";

impl AnalyticsMetric {
    /// The accepted metric names.
    #[must_use]
    pub fn names() -> Vec<&'static str> {
        COUNTERS
            .iter()
            .map(|(name, _)| *name)
            .chain([SUCCESS_RATE, AVG_DURATION, REVENUE])
            .collect()
    }

    /// Parses a metric name.
    ///
    /// # Errors
    /// Fails with `unknown_metric`, which lists the valid names.
    pub fn parse(name: &str) -> Result<Self, Refusal> {
        let counter = COUNTERS
            .iter()
            .find(|(api_name, _)| *api_name == name)
            .and_then(|(api_name, column)| {
                let index = Figures::NAMES
                    .iter()
                    .position(|counter_name| counter_name == column)?;
                Some(Self::Counter(index, api_name))
            });
        match (name, counter) {
            (_, Some(counter)) => Ok(counter),
            (SUCCESS_RATE, _) => Ok(Self::SuccessRate),
            (AVG_DURATION, _) => Ok(Self::AvgDuration),
            (REVENUE, _) => Ok(Self::Revenue),
            _ => Err(Refusal::new(ErrorCode::UnknownMetric).with_detail("metrics", &Self::names())),
        }
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Counter(_, name) => name,
            Self::SuccessRate => SUCCESS_RATE,
            Self::AvgDuration => AVG_DURATION,
            Self::Revenue => REVENUE,
        }
    }

    /// The metric's value; null for a rate or mean over no tasks.
    #[must_use]
    pub fn value(self, counters: &Figures) -> serde_json::Value {
        match self {
            Self::Counter(index, _) => counters.values().get(index).copied().unwrap_or(0).into(),
            Self::SuccessRate => success_rate(counters).into(),
            Self::AvgDuration => average_duration_ms(counters).into(),
            Self::Revenue => Delta(counters.revenue).to_string().into(),
        }
    }
}

/// Returns the completed tasks as a fraction of the completed and failed tasks. Cancelled tasks are
/// left out, because a cancellation is not the provider's fault.
#[must_use]
pub fn success_rate(counters: &Figures) -> Option<f64> {
    let ended = counters
        .tasks_completed
        .saturating_add(counters.tasks_failed);
    #[allow(clippy::cast_precision_loss, reason = "a rate")]
    (ended > 0).then(|| counters.tasks_completed as f64 / ended as f64)
}

pub(super) fn average_duration_ms(counters: &Figures) -> Option<u64> {
    counters.duration_ms.checked_div(counters.tasks_completed)
}

#[must_use]
pub fn sum<'a>(rows: impl IntoIterator<Item = &'a Figures>) -> Figures {
    rows.into_iter().fold(Figures::default(), |mut sum, row| {
        sum.add(row);
        sum
    })
}

#[cfg(test)]
mod tests;
