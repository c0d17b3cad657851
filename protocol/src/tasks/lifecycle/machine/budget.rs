//! The transitions of a budget that asks. Its tasks sleep, and their root wakes them when it has an answer.

use std::slice;

use super::Step;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::tasks::lifecycle::event::{Effect, Reason};
use crate::tasks::lifecycle::state::Phase;
use crate::tasks::metering::budget::declined;
use crate::tasks::questions::{Answer, AnsweredBy, Question};
use crate::tasks::queues::terms::DAY_MS;
use crate::tasks::task::Ending;

const QUESTION_MS: i64 = 7 * DAY_MS;
/// A root does not wake more tasks than this.
const STOPPED_MAX: usize = 2_000;

impl Step<'_> {
    pub(super) fn note_stopped(&mut self, task: TaskId, grants: u32, question: &Question) {
        let budget = &mut self.work.waits.budget;
        if grants < budget.grants {
            return self.effects.push(Effect::Resumed(vec![task]));
        }
        if budget.stopped.len() < STOPPED_MAX && !budget.stopped.contains(&task) {
            budget.stopped.push(task);
        }
        if budget.question.is_none() {
            let expires_at = self.now.plus_ms(QUESTION_MS);
            budget.question = Some((question.id.clone(), expires_at));
            self.ask(slice::from_ref(question), expires_at);
        }
    }

    /// Does nothing for the answer to another question.
    pub(super) fn take_budget_answer(&mut self, answer: &Answer) {
        let budget = &mut self.work.waits.budget;
        if budget.question.take_if(|(id, _)| *id == answer.question).is_none() {
            return;
        }
        if answer.value.as_ref().is_some_and(|value| value.parse().is_ok_and(|is_yes: bool| is_yes)) {
            budget.grants += 1;
            return self.resume_stopped();
        }
        self.revoke(Reason::Cancelled);
        self.end(Ending::failed(declined()), None);
    }

    pub(super) fn apply_budget_timeout(&mut self) {
        if let Some((question, _)) = self.work.waits.budget.question.clone().filter(|(_, at)| *at <= self.now)
        {
            let no = Answer { question, value: Some(Json::of(&false)), ..Answer::default() };
            self.take_answer(&no, AnsweredBy::Default);
        }
    }

    pub(super) fn resume_stopped(&mut self) {
        let budget = &mut self.work.waits.budget;
        budget.question = None;
        if !budget.stopped.is_empty() {
            self.effects.push(Effect::Resumed(std::mem::take(&mut budget.stopped)));
        }
    }

    pub(super) fn resume(&mut self) {
        self.work.waits.is_resumed = self.work.phase == Phase::Claimed;
        self.wake();
    }
}
