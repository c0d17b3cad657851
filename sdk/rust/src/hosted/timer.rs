//! The types that describe a hosted agent's timers and queued items. Muster stores both, and wakes
//! the agent when one is due.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::frame::OutgoingFrame;

/// When a timer runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum When {
    /// Runs once at the given time.
    At(SystemTime),
    /// Runs once after the given delay.
    After(Duration),
    /// Repeats at an interval of up to 30 days.
    Every(Duration),
    /// Repeats according to a cron expression, in UTC.
    Cron(String),
    /// Runs as soon as all previously queued items have run.
    Queued,
}

/// A [`When`] with options.
#[derive(Clone, Debug)]
#[must_use]
pub struct Schedule {
    when: When,
    id: Option<String>,
    idempotent: Option<bool>,
    attempts: Option<u32>,
    backoff: Option<(Duration, Duration)>,
}

impl From<When> for Schedule {
    fn from(when: When) -> Self {
        Self {
            when,
            id: None,
            idempotent: None,
            attempts: None,
            backoff: None,
        }
    }
}

impl Schedule {
    /// Sets the id of the timer. An existing timer with the same id is replaced.
    ///
    /// A repeating timer that `on_start` sets also replaces the ones without an id that earlier
    /// starts have set with the same call and payload.
    pub fn id(self, id: &str) -> Self {
        Self {
            id: Some(id.to_owned()),
            ..self
        }
    }

    /// If true, an identical existing timer is reused. The default is true for repeating timers, so
    /// you can safely create them in `on_start`.
    pub fn idempotent(self, idempotent: bool) -> Self {
        Self {
            idempotent: Some(idempotent),
            ..self
        }
    }

    /// Sets the maximum number of tries for each run. The default is 3.
    pub fn attempts(self, attempts: u32) -> Self {
        Self {
            attempts: Some(attempts),
            ..self
        }
    }

    /// Sets the initial and the maximum delay before a failed call is retried. The defaults are 100
    /// ms and 3 s.
    pub fn backoff(self, first: Duration, longest: Duration) -> Self {
        Self {
            backoff: Some((first, longest)),
            ..self
        }
    }

    const fn repeats(&self) -> bool {
        matches!(self.when, When::Every(_) | When::Cron(_))
    }

    /// Returns whether the code has said how to treat duplicates of this timer.
    pub(super) fn is_explicit(&self) -> bool {
        if self.repeats() {
            self.idempotent == Some(false)
        } else {
            self.id.is_some() || self.idempotent.is_some()
        }
    }

    /// Returns the timer's [`Timer::kept`].
    pub(super) fn kept(&self, is_starting: bool) -> Option<bool> {
        self.repeats()
            .then(|| !is_starting || self.id.is_some() || self.is_explicit())
    }

    /// Returns a warning if the cron expression has a step that Muster ignores, as Cloudflare does.
    pub(super) fn cron_warning(&self) -> Option<String> {
        let When::Cron(expression) = &self.when else {
            return None;
        };

        for item in expression.split([' ', ',']) {
            if let Some((first, step)) = item.split_once('/')
                && !first.contains(['*', '-'])
            {
                return Some(format!(
                    "in the cron expression {expression:?}, {item} means only {first}. To repeat, write \
                     */{step} or a range with a step"
                ));
            }
        }
        None
    }

    pub(super) fn into_request(self) -> OutgoingFrame {
        let request = OutgoingFrame::ask("schedule")
            .maybe("id", self.id)
            .maybe("idempotent", self.idempotent)
            .maybe("attempts", self.attempts)
            .maybe("pause_ms", self.backoff.map(|(first, _)| first.as_millis()))
            .maybe(
                "pause_max_ms",
                self.backoff.map(|(_, longest)| longest.as_millis()),
            );

        match self.when {
            When::At(time) => request.with(
                "at",
                time.duration_since(UNIX_EPOCH)
                    .unwrap_or_default()
                    .as_millis(),
            ),
            When::After(delay) => request.with("after_s", delay.as_secs_f64()),
            When::Every(interval) => request.with("every_s", interval.as_secs_f64()),
            When::Cron(expression) => request.with("cron", expression),
            When::Queued => request.with("queue", true),
        }
    }
}

/// A timer, or an item of the queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Timer {
    /// The id of the timer, which is unique within its instance.
    pub id: String,
    /// The name of the action that `on_timer` should perform.
    pub call: String,
    /// The payload that was passed when the timer was created.
    pub payload: Value,
    /// The Unix time at which the timer is due, in milliseconds.
    pub at: i64,
    /// The delay of a [`When::After`] timer, in seconds.
    pub after_s: Option<f64>,
    /// The interval of a [`When::Every`] timer, in seconds.
    pub every_s: Option<f64>,
    /// The expression of [`When::Cron`].
    pub cron: Option<String>,
    /// True for a queued item.
    pub queue: bool,
    /// The maximum number of tries for each run.
    pub attempts: u32,
    /// The number of the current try, starting at 1. Outside `on_timer`, the value is 0.
    pub attempt: u32,
    /// Whether the timer stays if `on_start` sets a repeating timer with the same call and payload.
    /// It is `None` for a one-time timer, and for a timer whose origin is unknown.
    #[serde(skip_serializing)]
    pub(super) kept: Option<bool>,
}

/// A timer that `on_start` has created or reused.
pub struct TimerOfStart {
    pub timer: Timer,
    /// Whether the code has said how to treat duplicates.
    pub is_explicit: bool,
}
