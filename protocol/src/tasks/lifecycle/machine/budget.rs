//! The transitions of a budget that waits or asks. The tasks of a tree's budget sleep until their
//! root wakes them. Those of a rule's are held, and the batch that takes the yes raises the
//! allowance.

use std::slice;

use super::Step;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};
use crate::tasks::lifecycle::event::{Effect, Reason};
use crate::tasks::lifecycle::state::Phase;
use crate::tasks::record::Ending;
use crate::tasks::record::amounts::Amounts;
use crate::tasks::record::budget::{RuleQuestion, declined};
use crate::tasks::record::questions::{Answer, AnsweredBy, Question};

const QUESTION_MS: i64 = 7 * DAY_MS;
/// A root does not wake more tasks than this.
const STOPPED_MAX: usize = 2_000;

impl Step<'_> {
    pub(super) fn note_stopped(&mut self, task: TaskId, grants: u32, question: Option<&Question>) {
        let budget = &mut self.work.waits.budget;
        if grants < budget.grants {
            return self.effects.push(Effect::Resumed(vec![task]));
        }

        if budget.stopped.len() < STOPPED_MAX && !budget.stopped.contains(&task) {
            budget.stopped.push(task);
        }

        if let Some(question) = question.filter(|_| budget.question.is_none()) {
            let expires_at = self.now.plus_ms(QUESTION_MS);
            budget.question = Some((question.id.clone(), expires_at));
            self.ask(slice::from_ref(question), expires_at);
        }
    }

    pub(super) fn change_budget(&mut self, totals: &Amounts) {
        let budget = &mut self.work.waits.budget;
        budget.grants += 1;
        budget.changed = Some((totals.clone(), budget.grants));
        if let Some((question, _)) = budget.question.take() {
            self.withdraw(question, "the budget was changed");
        }
        self.resume_stopped();
    }

    pub(super) fn ask_for_rule(&mut self, question: &Question, until: Timestamp) {
        if !self.work.waits.has_asked(&question.id) {
            self.withdraw_rule_question();
            self.work.waits.budget.rule_question =
                Some(RuleQuestion::Open(question.id.clone(), until));
            self.ask(slice::from_ref(question), until);
        }
    }

    fn withdraw_rule_question(&mut self) {
        if let Some(RuleQuestion::Open(question, _)) = self.work.waits.budget.rule_question.take() {
            self.withdraw(question, "the rule's budget has changed");
        }
    }

    /// Does nothing for the answer to another question.
    pub(super) fn take_budget_answer(&mut self, answer: &Answer) {
        let budget = &mut self.work.waits.budget;
        let is_yes = answer
            .value
            .as_ref()
            .is_some_and(|value| value.parse().is_ok_and(|is_yes: bool| is_yes));
        if matches!(&budget.rule_question, Some(RuleQuestion::Open(id, _)) if *id == answer.question)
        {
            budget.rule_question = is_yes.then(|| RuleQuestion::Granted(answer.question.clone()));
        } else if budget
            .question
            .take_if(|(id, _)| *id == answer.question)
            .is_none()
        {
            return;
        } else if is_yes {
            budget.grants += 1;
            self.resume_stopped();
        }

        if !is_yes {
            self.work.waits.budget.declined_at = Some(self.now);
        }
    }

    pub(super) fn fail_if_declined(&mut self) {
        if self.work.waits.budget.declined_at.is_some() {
            self.revoke(Reason::Cancelled);
            self.end(Ending::failed(declined()), None);
        }
    }

    pub(super) fn apply_budget_timeout(&mut self) {
        if matches!(self.work.waits.budget.rule_question, Some(RuleQuestion::Open(_, at)) if at <= self.now)
        {
            self.withdraw_rule_question();
        }

        if let Some((question, _)) = self
            .work
            .waits
            .budget
            .question
            .clone()
            .filter(|(_, at)| *at <= self.now)
        {
            let no = Answer {
                question,
                value: Some(Json::of(&false)),
                ..Answer::default()
            };
            self.take_answer(&no, AnsweredBy::Default);
        }

        self.fail_if_declined();
    }

    pub(super) fn resume_stopped(&mut self) {
        let budget = &mut self.work.waits.budget;
        budget.question = None;
        if !budget.stopped.is_empty() {
            self.effects
                .push(Effect::Resumed(std::mem::take(&mut budget.stopped)));
        }
    }

    pub(super) fn resume(&mut self) {
        self.work.waits.is_resumed = self.work.phase == Phase::Claimed;
        self.wake();
    }
}
