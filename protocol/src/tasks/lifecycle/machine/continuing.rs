//! The transitions that only tasks with step records have: waking for each branch, withdrawing, and
//! long sleeps.

use std::collections::HashSet;

use super::Step;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::DAY_MS;
use crate::step_records::writes::StepWrites;
use crate::tasks::lifecycle::event::{Effect, Wait};
use crate::tasks::lifecycle::state::Claim;
use crate::tasks::record::policy::DEADLINE_MS_DEFAULT;
use crate::tasks::record::questions::{Answer, AnsweredBy};
use crate::tasks::record::waits::FirstWake;

/// A parked task wakes at once when one in so many of its children has ended.
const CHILDREN_PER_WAKE: usize = 8;
/// Until then an end waits for others: this long for each awaited child, as a replay costs more for
/// each.
const JOIN_MS_PER_CHILD: i64 = 10;
/// A shorter sleep is not worth reading and locking the task's ancestors.
const LONG_SLEEP_MS: i64 = 60_000;

impl Step<'_> {
    /// Refuses a sleep that would outlast a deadline which the client has set.
    pub(super) fn check_time(&self, wait: &Wait) -> Result<(), Refusal> {
        if self.missing_ms(wait).is_none() || !self.work.policy.given().deadline {
            return Ok(());
        }
        let message = "the wait would end after the task's deadline. Shorten the wait, or submit the task with a later deadline";
        Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "needs_ms",
            message,
        ))
    }

    /// Makes time for a sleep or a delayed child, in this task and in its ancestors, whose failure
    /// would cancel it.
    pub(super) fn make_time(&mut self, needs_ms: i64) {
        self.extend_deadline(needs_ms);
        self.effects.push(Effect::NeedsTime(needs_ms));
    }

    /// Moves a default deadline, so that the task has as long after `needs_ms` as it had at first.
    pub(super) fn extend_deadline(&mut self, needs_ms: i64) {
        if let Some(left_ms) = self
            .ms_to_deadline()
            .filter(|_| !self.work.policy.given().deadline)
        {
            self.work.waits.paused_ms += (needs_ms + DEADLINE_MS_DEFAULT - left_ms).max(0);
        }
    }

    /// A worker announces only the sleeps that come close to its own task's deadline, but an
    /// ancestor's may be much nearer.
    pub(super) fn tell_ancestors_of_sleep(&mut self, wait: &Wait) {
        self.effects.extend(
            wait.sleep_ms
                .filter(|ms| *ms >= LONG_SLEEP_MS)
                .map(Effect::Sleeps),
        );
    }

    pub(super) fn outlast_descendant(&mut self, sleep_ms: i64) {
        if self
            .ms_to_deadline()
            .is_some_and(|left_ms| left_ms < sleep_ms + DAY_MS)
        {
            self.extend_deadline(sleep_ms);
        }
    }

    fn missing_ms(&self, wait: &Wait) -> Option<i64> {
        Some(wait.needs_ms? - self.ms_to_deadline()?).filter(|ms| *ms > 0)
    }

    fn ms_to_deadline(&self) -> Option<i64> {
        let waits = &self.work.waits;
        Some(
            self.work
                .policy
                .deadline_at?
                .plus_ms(waits.paused_ms)
                .ms_since(waits.paused_at.unwrap_or(self.now)),
        )
    }

    pub(super) fn withdraw_questions(&mut self, writes: &StepWrites) {
        for question in writes
            .withdrawn()
            .filter_map(|record| record.question.clone())
        {
            if self
                .work
                .waits
                .question(&question)
                .is_some_and(|open| open.task_id.is_none())
            {
                let error = Some(Json::of("the task no longer needs an answer"));
                self.take_answer(
                    &Answer {
                        question,
                        error,
                        ..Answer::default()
                    },
                    AnsweredBy::Default,
                );
            }
        }
    }

    /// Parks the task until any one of its waits has ended. One may have ended while the request
    /// was on its way.
    pub(super) fn park_until_first(&mut self, claim: Claim, wait: &Wait, questions: &[String]) {
        self.park(claim);
        let awaited: HashSet<TaskId> = wait.children.iter().flatten().copied().collect();
        let waits = &mut self.work.waits;
        waits.children = self
            .work
            .children
            .iter()
            .copied()
            .filter(|child| awaited.contains(child))
            .collect();

        waits.sleeps_until = wait.sleep_ms.map(|ms| self.now.plus_ms(ms));
        waits.events = wait.events.keys().cloned().collect();
        waits.first = Some(FirstWake {
            children: awaited.len(),
            at: None,
            listens: wait.listens,
        });

        let has_ended = waits.children.len() < awaited.len()
            || questions.iter().any(|id| waits.question(id).is_none());
        let is_endless = awaited.is_empty()
            && wait.sleep_ms.is_none()
            && wait.events.is_empty()
            && !waits.is_asking()
            && !wait.listens;

        let has_news = waits.is_resumed || wait.listens && waits.is_steered;
        if has_ended || is_endless || has_news || wait.sleep_ms == Some(0) {
            self.wake();
        }
    }

    pub(super) fn note_steering(&mut self) {
        self.work.waits.is_steered = self.work.held().is_some();
        if self.work.waits.first.is_some_and(|first| first.listens) {
            self.wake();
        }
    }

    pub(super) fn child_ended(&mut self, child: TaskId, has_completed: bool) {
        self.work.children.retain(|open| *open != child);
        let waits = &mut self.work.waits;
        let Some(place) = waits.children.iter().position(|awaited| *awaited == child) else {
            return;
        };

        waits.children.remove(place);
        let left = waits.children.len();
        match &mut waits.first {
            None if left > 0 => {}
            Some(first)
                if has_completed
                    && (first.children - left) * CHILDREN_PER_WAKE < first.children =>
            {
                first
                    .at
                    .get_or_insert(self.now.plus_ms(first.children as i64 * JOIN_MS_PER_CHILD));
            }
            _ => self.wake(),
        }
    }
}
