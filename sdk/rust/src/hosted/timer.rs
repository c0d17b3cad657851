//! Timers and the queue. Muster keeps both, and wakes the instance for them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::agent::Agent;
use super::context::Context;
use super::frame::Outgoing;
use crate::error::Result;

/// When a timer runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum When {
    /// Once, at a time.
    At(SystemTime),
    /// Once, after a delay.
    After(Duration),
    /// At an interval of up to 30 days.
    Every(Duration),
    /// By a cron expression, in UTC.
    Cron(String),
    /// As soon as the items queued before it have run.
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
        Self { when, id: None, idempotent: None, attempts: None, backoff: None }
    }
}

impl Schedule {
    /// Names the timer. It replaces one with the same id.
    pub fn id(self, id: &str) -> Self {
        Self { id: Some(id.to_owned()), ..self }
    }

    /// Whether an equal timer that exists is given back in place of a new one. That is the default for those that repeat, so
    /// `on_start` can set them.
    pub fn idempotent(self, idempotent: bool) -> Self {
        Self { idempotent: Some(idempotent), ..self }
    }

    /// How often a run is tried. Three times by default.
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts: Some(attempts), ..self }
    }

    /// The first and the longest pause between tries. 100 ms and 3 s by default.
    pub fn backoff(self, first: Duration, longest: Duration) -> Self {
        Self { backoff: Some((first, longest)), ..self }
    }

    fn question(self) -> Outgoing {
        let question = Outgoing::ask("schedule")
            .maybe("id", self.id)
            .maybe("idempotent", self.idempotent)
            .maybe("attempts", self.attempts)
            .maybe("pause_ms", self.backoff.map(|(first, _)| first.as_millis()))
            .maybe("pause_max_ms", self.backoff.map(|(_, longest)| longest.as_millis()));
        match self.when {
            When::At(time) => {
                question.with("at", time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())
            }
            When::After(delay) => question.with("after_s", delay.as_secs_f64()),
            When::Every(interval) => question.with("every_s", interval.as_secs_f64()),
            When::Cron(expression) => question.with("cron", expression),
            When::Queued => question.with("queue", true),
        }
    }
}

/// A timer, or an item of the queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Timer {
    /// Names it in its instance.
    pub id: String,
    /// Tells `on_timer` what to do.
    pub call: String,
    /// What it was made with.
    pub payload: Value,
    /// When it is due, in milliseconds since 1970.
    pub at: i64,
    /// The seconds of [`When::After`].
    pub after_s: Option<f64>,
    /// The seconds of [`When::Every`].
    pub every_s: Option<f64>,
    /// The expression of [`When::Cron`].
    pub cron: Option<String>,
    /// Whether it is an item of the queue.
    pub queue: bool,
    /// How often a run is tried.
    pub attempts: u32,
    /// In `on_timer`, which try this is, from 1. Elsewhere 0.
    pub attempt: u32,
}

#[derive(Deserialize)]
struct Page {
    list: Vec<Timer>,
    #[serde(default)]
    more: bool,
}

impl<A: Agent> Context<A> {
    /// Has [`Agent::on_timer`] called later, at least once, whatever is restarted meanwhile.
    ///
    /// # Errors
    /// The time is invalid, the payload is over 64 KiB, the instance has 10,000 timers, or it has stopped.
    pub async fn schedule(
        &self,
        when: impl Into<Schedule>,
        call: &str,
        payload: impl Serialize,
    ) -> Result<Timer> {
        let question = when.into().question().with("call", call).with("payload", payload);
        self.outlet().ask(question).await?.read()
    }

    /// Adds an item to the queue. Items reach [`Agent::on_timer`] in order, one at a time.
    ///
    /// # Errors
    /// As for [`Context::schedule`].
    pub async fn queue(&self, call: &str, payload: impl Serialize) -> Result<Timer> {
        self.schedule(When::Queued, call, payload).await
    }

    /// All timers and queued items, in the order in which they run.
    ///
    /// # Errors
    /// The store is away, or the instance has stopped.
    pub async fn timers(&self) -> Result<Vec<Timer>> {
        let mut timers = Vec::new();
        loop {
            let page: Page =
                self.outlet().ask(Outgoing::ask("schedules").with("skip", timers.len())).await?.read()?;
            timers.extend(page.list);
            if !page.more {
                return Ok(timers);
            }
        }
    }

    /// The timer or queued item with an id.
    ///
    /// # Errors
    /// As for [`Context::timers`].
    pub async fn timer(&self, id: &str) -> Result<Option<Timer>> {
        Ok(self.outlet().ask(Outgoing::ask("schedules").with("id", id)).await?.read::<Page>()?.list.pop())
    }

    /// Removes the timers and queued items that `which` picks, and gives how many those were.
    ///
    /// # Errors
    /// As for [`Context::timers`].
    pub async fn cancel_timers(&self, which: impl Fn(&Timer) -> bool) -> Result<usize> {
        let mut cancelled = 0;
        for timer in self.timers().await? {
            cancelled += usize::from(which(&timer) && self.cancel_timer(&timer.id).await?);
        }
        Ok(cancelled)
    }

    /// Removes a timer or queued item, and gives whether there was one.
    ///
    /// # Errors
    /// As for [`Context::timers`].
    pub async fn cancel_timer(&self, id: &str) -> Result<bool> {
        self.outlet().ask(Outgoing::ask("cancel").with("id", id)).await?.read()
    }
}
