//! The methods of `Context` with which a hosted agent creates, lists and cancels timers and queued
//! items.
//!
//! Muster stores the timers, so each method sends a request to Muster and waits for the response.

use serde::{Deserialize, Serialize};

use super::agent::{Agent, Context};
use super::frame::OutgoingFrame;
use super::timer::{Schedule, Timer, TimerOfStart, When};
use crate::error::Result;

#[derive(Deserialize)]
struct Page {
    list: Vec<Timer>,
    #[serde(default)]
    more: bool,
}

impl<A: Agent> Context<A> {
    /// Schedules a call to [`Agent::on_timer`]. The call runs at least once, even if the host or
    /// the server restarts.
    ///
    /// # Errors
    ///
    /// Fails if the time is invalid or the payload is larger than 64 KiB. Also fails if the
    /// instance already has 10,000 timers or has stopped.
    pub async fn schedule(
        &self,
        when: impl Into<Schedule>,
        call: &str,
        payload: impl Serialize,
    ) -> Result<Timer> {
        let schedule: Schedule = when.into();
        if let Some(warning) = schedule.cron_warning() {
            self.log(warning);
        }

        let is_explicit = schedule.is_explicit();
        let is_starting = self.shared.timers_of_start.lock().is_some();
        let kept = schedule.kept(is_starting);
        let request = schedule
            .into_request()
            .maybe("kept", kept)
            .with("call", call)
            .with("payload", payload);
        let timer: Timer = self.sender().ask(request).await?.read()?;

        if !timer.queue
            && let Some(of_start) = self.shared.timers_of_start.lock().as_mut()
        {
            of_start.push(TimerOfStart {
                timer: timer.clone(),
                is_explicit,
            });
        }
        Ok(timer)
    }

    /// Adds an item to the queue. Items are passed to [`Agent::on_timer`] in order, one at a time.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Context::schedule`].
    pub async fn queue(&self, call: &str, payload: impl Serialize) -> Result<Timer> {
        self.schedule(When::Queued, call, payload).await
    }

    /// Returns all timers and queued items, in the order in which they will run.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable or the instance has stopped.
    pub async fn timers(&self) -> Result<Vec<Timer>> {
        let mut timers = Vec::new();
        loop {
            let page: Page = self
                .sender()
                .ask(OutgoingFrame::ask("schedules").with("skip", timers.len()))
                .await?
                .read()?;
            timers.extend(page.list);
            if !page.more {
                return Ok(timers);
            }
        }
    }

    /// Returns the timer or queued item with this id.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Context::timers`].
    pub async fn timer(&self, id: &str) -> Result<Option<Timer>> {
        Ok(self
            .sender()
            .ask(OutgoingFrame::ask("schedules").with("id", id))
            .await?
            .read::<Page>()?
            .list
            .pop())
    }

    /// Removes the timers and queued items for which `which` returns true. Returns the number
    /// removed.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Context::timers`].
    pub async fn cancel_timers(&self, which: impl Fn(&Timer) -> bool) -> Result<usize> {
        let mut cancelled = 0;
        for timer in self.timers().await? {
            cancelled += usize::from(which(&timer) && self.cancel_timer(&timer.id).await?);
        }
        Ok(cancelled)
    }

    /// Removes a timer or queued item, and returns whether it existed.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Context::timers`].
    pub async fn cancel_timer(&self, id: &str) -> Result<bool> {
        self.sender()
            .ask(OutgoingFrame::ask("cancel").with("id", id))
            .await?
            .read()
    }
}
