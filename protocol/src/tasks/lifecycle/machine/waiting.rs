//! The transitions of waiting: asking, answering, parking and waking, and the signals of related
//! tasks.

use serde_json::json;

use super::Step;
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::streams::chunk::ServerPart;
use crate::streams::part::{Part, PartKind};
use crate::tasks::lifecycle::event::{Act, Effect, Reason, Signal, Wait};
use crate::tasks::lifecycle::state::{Claim, Hold, Phase};
use crate::tasks::record::budget::RuleQuestion;
use crate::tasks::record::policy::DEADLINE_MS_DEFAULT;
use crate::tasks::record::questions::{
    Answer, AnsweredBy, AnswersRequest, Authority, Question, Respondent,
};
use crate::tasks::record::terms::{Lane, SenderTerms};
use crate::tasks::record::waits::OpenQuestion;
use crate::tasks::record::{Ending, Note, TaskStatus};

/// The error type of a task whose question expires without a default.
pub const INPUT_EXPIRED: &str = "input_expired";

impl Step<'_> {
    pub(super) fn apply_wait_timeouts(&mut self) {
        if let Some((_, error)) = self.work.cancellation.take() {
            self.revoke(Reason::Cancelled);
            return self.end(
                Ending {
                    status: TaskStatus::Cancelled,
                    document: error,
                },
                None,
            );
        }

        self.apply_budget_timeout();
        self.defer_expiry();
        let now = self.now;
        let expired = self
            .work
            .waits
            .open
            .iter()
            .filter(|open| open.expires_at.is_some_and(|at| at <= now));
        let expired: Vec<Question> = expired.map(|open| open.question.clone()).collect();
        if let Some(question) = expired.iter().find(|question| question.default.is_none()) {
            let details = json!({ "question": question.id });
            let error = json!({ "type": INPUT_EXPIRED, "message": "a question was not answered in time", "details": details });
            self.revoke(Reason::Deadline);
            self.end(Ending::failed(Json::of(&error)), None);
            return self.effects.push(Effect::DeadLetter);
        }

        for Question { id, default, .. } in expired {
            self.take_answer(
                &Answer {
                    question: id,
                    value: default,
                    ..Answer::default()
                },
                AnsweredBy::Default,
            );
        }

        if self.work.waits.wakes_at().is_some_and(|until| until <= now) {
            self.wake();
        }
    }

    /// Another wait may have ended before a question expired, and so have won a race against it.
    /// Only a replay can tell, so the question does not fail a task that is still waiting for the
    /// worker which would have withdrawn it.
    fn defer_expiry(&mut self) {
        let now = self.now;
        let wakes_at = self.work.waits.wakes_at();
        let is_woken = matches!(self.work.phase, Phase::Queued | Phase::Limited(_));
        let may_race = self.has_records();
        for open in
            self.work.waits.open.iter_mut().filter(|open| {
                may_race && open.expired_at.is_none() && open.question.default.is_none()
            })
        {
            if open.expires_at.is_some_and(|at| {
                at <= now && (is_woken || wakes_at.is_some_and(|woken| woken < at))
            }) {
                open.expired_at = open.expires_at.replace(now.plus_ms(DEADLINE_MS_DEFAULT));
                self.effects
                    .push(Effect::QuestionExpired(open.question.id.clone()));
            }
        }
    }

    /// Stops the deadline while the task waits for a person or for older turns, and lets it run
    /// again afterwards.
    pub(super) fn update_pause(&mut self) {
        let is_held = matches!(self.work.phase, Phase::Held(_));
        let waits = &mut self.work.waits;
        waits.is_withheld = is_held || matches!(self.work.phase, Phase::Parked | Phase::Limited(_));
        if !matches!(self.work.phase, Phase::Queued | Phase::Limited(_)) {
            waits.rule = None;
        }

        if is_held || !waits.open.is_empty() || !waits.asking.is_empty() {
            waits.paused_at.get_or_insert(self.now);
        } else if let Some(since) = waits.paused_at.take() {
            waits.paused_ms += self.now.ms_since(since).max(0);
            // The worker had a reason to be silent.
            if let Some(claim) = self
                .work
                .claim
                .as_mut()
                .filter(|claim| matches!(claim.hold, Hold::Socket(_)))
            {
                claim.heard_at = self.now;
            }
        }
    }

    pub(super) fn wait(&mut self, claim: Claim, wait: &Wait) {
        self.effects
            .extend(wait.checkpoint.clone().map(Effect::Checkpoint));
        self.effects.extend(wait.charged.map(Effect::Charge));
        self.effects
            .extend(wait.cleanup.clone().map(Effect::Cleanup));
        if let Some(writes) = &wait.steps {
            self.effects
                .push(Effect::Steps(claim.agent, writes.clone()));
            self.withdraw_questions(writes);
        }

        if let Some(needs_ms) = wait.needs_ms {
            self.make_time(needs_ms);
        }

        self.tell_ancestors_of_sleep(wait);
        let has_reason = !wait.questions.is_empty()
            || wait.children.is_some()
            || wait.sleep_ms.is_some()
            || !wait.events.is_empty();
        let parks = has_reason && matches!(wait.act, Act::Release { .. });
        if parks && wait.until_first.is_none() {
            self.write_step();
        }
        if !wait.questions.is_empty() {
            self.work.waits.asked_in = self.work.attempt;
            self.ask(&wait.questions, self.now.plus_ms(wait.expires_ms));
        }

        if let Some(questions) = &wait.until_first {
            return self.park_until_first(claim, wait, questions);
        }
        if !parks {
            return self.act(claim, &wait.act);
        }

        let was_answered = !wait.questions.is_empty() && !self.work.waits.is_asking();
        self.park(claim);
        let is_awaited = |child: &TaskId| {
            wait.children
                .as_ref()
                .is_some_and(|awaited| awaited.contains(child))
        };
        self.work.waits.children = self
            .work
            .children
            .iter()
            .copied()
            .filter(is_awaited)
            .collect();

        self.work.waits.sleeps_until = wait.sleep_ms.map(|ms| self.now.plus_ms(ms));
        self.work.waits.events = wait.events.keys().cloned().collect();
        if was_answered
            || wait.sleep_ms == Some(0)
            || wait.children.is_some() && self.work.waits.children.is_empty()
        {
            self.wake();
        }
    }

    /// A plain release by a worker that has asked. It is not barred, and its output is kept if it
    /// still waits.
    pub(super) fn release_after_asking(&mut self, claim: Claim) {
        if self.work.waits.is_asking() {
            self.write_step();
        }
        self.park(claim);
        if !self.work.waits.is_asking() {
            self.wake();
        }
    }

    pub(super) fn has_asked(&self) -> bool {
        self.work.waits.asked_in == self.work.attempt
    }

    pub(super) const fn has_records(&self) -> bool {
        self.work.completed_steps.is_some()
    }

    /// Parks a task whose worker was lost while it waited for answers. With records another branch
    /// may have been at work, which only a replay can tell.
    pub(super) fn park_without_worker(&mut self, claim: Claim) {
        self.set_parked(claim);
        if self.has_records() {
            self.wake();
        }
    }

    /// Whether the newest claim's worker waits for answers, so that losing it costs no try.
    pub(super) fn claim_waits(&self) -> bool {
        self.has_asked() && self.work.waits.is_asking()
    }

    /// Parks the task for its worker. An expired question that the worker has not withdrawn is
    /// still needed, and falls due.
    pub(super) fn park(&mut self, claim: Claim) {
        for open in self
            .work
            .waits
            .open
            .iter_mut()
            .filter(|open| open.expired_at.is_some())
        {
            open.expires_at = Some(self.now);
        }
        self.set_parked(claim);
    }

    fn set_parked(&mut self, claim: Claim) {
        self.work.phase = Phase::Parked;
        self.work.claim = None;
        self.work.input_needed = false;
        self.effects.push(Effect::Parked(claim.agent));
    }

    pub(super) fn wake(&mut self) {
        if self.work.phase == Phase::Parked {
            self.work.phase = Phase::Queued;
            self.work.waits.children.clear();
            self.work.waits.events.clear();
            self.work.waits.sleeps_until = None;
            self.work.waits.first = None;
            self.effects.push(Effect::Woken);
        }
    }

    fn limit(&mut self, lane: Lane, rule: &str) {
        self.work.phase = Phase::Limited(lane);
        if self.work.waits.holding_rule() != Some(rule) {
            self.work.waits.rule = Some(rule.to_owned());
            self.effects.push(Effect::Limited(rule.to_owned()));
        }
    }

    pub(super) fn admit(&mut self) {
        if matches!(self.work.phase, Phase::Limited(_)) {
            self.work.phase = Phase::Queued;
            self.effects.push(Effect::Admitted);
        }
    }

    pub(super) fn end_waits(&mut self) {
        let budget = &self.work.waits.budget;
        let asks_for_budget = budget.question.is_some()
            || matches!(budget.rule_question, Some(RuleQuestion::Open(..)));
        self.resume_stopped();
        let waits = &mut self.work.waits;
        if waits.is_asking() || asks_for_budget {
            self.effects.push(Effect::QuestionsWithdrawn);
        }

        waits.budget.declined_at = None;
        waits.open.clear();
        waits.asking.clear();
        waits.children.clear();
        waits.events.clear();
        waits.sleeps_until = None;
        waits.first = None;
    }

    fn write_step(&mut self) {
        self.write(&Part::new(PartKind::Step), self.work.attempt, None);
    }

    fn write(&mut self, part: &Part, attempt: u32, answered_at: Option<Timestamp>) {
        self.work.waits.parts += 1;
        self.effects.push(Effect::Part(ServerPart {
            number: self.work.waits.parts,
            attempt,
            part: Json::of(part),
            answered_at,
        }));
    }

    pub(super) fn ask(&mut self, questions: &[Question], expires_at: Timestamp) {
        let questions = self.work.waits.unasked(questions);
        let Some(is_own) = questions.first().map(|question| question.task_id.is_none()) else {
            return;
        };

        let part = Part::new(PartKind::Wait)
            .with("questions", &questions)
            .with("expires_at", &expires_at);
        self.write(&part, if is_own { self.work.attempt } else { 0 }, None);
        let open = |question: &Question| OpenQuestion {
            question: question.clone(),
            expires_at: is_own.then_some(expires_at),
            expired_at: None,
        };
        self.work.waits.open.extend(questions.iter().map(open));
        self.work.waits.count += u32::from(is_own);
        self.work.waits.has_asked_owner |= questions
            .iter()
            .any(|asked| !asked.admits(Respondent::Client));
        self.effects.push(Effect::Asked(questions, expires_at));
    }

    pub(super) fn answer(
        &mut self,
        request: &AnswersRequest,
        by: Respondent,
    ) -> Result<(), Refusal> {
        self.work
            .waits
            .check_answers(&request.answers, by, self.work.status())?;
        if request
            .answers
            .iter()
            .any(|answer| self.work.waits.question(&answer.question).is_some())
        {
            let replace = |options| Effect::Options {
                options,
                by,
                is_forwarded: request.is_forwarded,
            };
            self.effects.extend(request.options.clone().map(replace));
        }

        request
            .answers
            .iter()
            .for_each(|answer| self.take_answer(answer, AnsweredBy::Client));
        self.fail_if_declined();
        Ok(())
    }

    /// Does nothing unless the question is open.
    pub(super) fn take_answer(&mut self, answer: &Answer, by: AnsweredBy) {
        let waits = &mut self.work.waits;
        let Some(place) = waits
            .questions()
            .position(|question| question.id == answer.question)
        else {
            return;
        };

        let OpenQuestion {
            question,
            expires_at,
            ..
        } = waits.open.remove(place);
        let Question {
            task_id: descendant,
            ends_step,
            ..
        } = question;

        // After an outage the server notices an expiry late, which must not change the winner of a
        // race.
        let at = expires_at.map_or(self.now, |expiry| expiry.min(self.now));
        waits
            .answered
            .insert(answer.question.clone(), answer.fingerprint());
        let part = descendant
            .iter()
            .fold(answer.part(by), |part, task| part.with("task_id", task));
        self.write(
            &ends_step
                .iter()
                .fold(part, |part, ends| part.with("ends_step", ends)),
            0,
            Some(at),
        );

        self.effects.push(Effect::Answered {
            answer: Box::new(answer.clone()),
            by,
            descendant,
            at,
        });

        self.take_budget_answer(answer);
        if descendant.is_none() && (self.work.waits.first.is_some() || !self.work.waits.is_asking())
        {
            self.work.input_needed = false;
            self.wake();
        }
    }

    pub(super) fn withdraw(&mut self, question: String, reason: &str) {
        let error = Some(Json::of(reason));
        self.take_answer(
            &Answer {
                question,
                error,
                ..Answer::default()
            },
            AnsweredBy::Default,
        );
    }

    /// A client's message answers the first open `input` question, or else steers the worker.
    pub(super) fn take_message(&mut self, note: &Note, by: &Authority, terms: &SenderTerms) {
        let question = self
            .work
            .waits
            .text_questions()
            .find(|question| by.may_answer(question));
        match question {
            Some(question) => {
                let text = Json::of(&note.content);
                let value = Some(question.fitted(&text).unwrap_or(text));
                let answer = Answer {
                    question: question.id.clone(),
                    value,
                    ..Answer::default()
                };
                self.take_answer(&answer, AnsweredBy::Client);
                self.work.waits.answering_messages.push(note.id);
            }
            None => {
                self.work.steering.push(note.id);
                self.work.steered_by = Some(Box::new(terms.clone()));
                self.note_steering();
            }
        }

        self.effects.push(Effect::Noted(Box::new(note.clone())));
    }

    pub(super) fn take_signal(&mut self, signal: &Signal) {
        let waits = &mut self.work.waits;
        match signal {
            Signal::Cancel(error) | Signal::Interrupt(error) => {
                self.work
                    .cancellation
                    .get_or_insert((self.now, error.clone()));
            }
            Signal::Orphan(error) => {
                waits.is_orphaned |= self.work.cancellation.is_none();
                self.take_signal(&Signal::Cancel(error.clone()));
            }
            Signal::CancelIfAsking(error) => {
                if !waits.open.is_empty()
                    && waits
                        .questions()
                        .all(|asked| asked.admits(Respondent::Client))
                {
                    self.take_signal(&Signal::Cancel(error.clone()));
                }
            }
            Signal::Begin => match self.work.phase {
                _ if self.work.cancellation.is_some() => {}
                Phase::Held(until) if until > self.now => self.work.phase = Phase::Delayed(until),
                Phase::Held(_) => {
                    self.work.phase = Phase::Queued;
                    self.effects.push(Effect::Due);
                }
                _ => {}
            },
            Signal::Limit { lane, rule } => self.limit(*lane, rule),
            Signal::Admit => self.admit(),
            Signal::Stopped {
                task,
                grants,
                question,
            } => self.note_stopped(*task, *grants, question.as_deref()),
            // `Job` passes it on as `ChangeBudget` if it matters.
            Signal::Refunded(_) => {}
            Signal::ChangeBudget(totals) => self.change_budget(totals),
            Signal::AskForRule(asked) => self.ask_for_rule(&asked.question(), asked.until),
            Signal::ExpireRuleQuestion => {
                if let Some(RuleQuestion::Open(_, until)) = &mut waits.budget.rule_question {
                    *until = self.now;
                }
            }
            Signal::NeedsTime(ms) => self.extend_deadline(*ms),
            Signal::DescendantSleeps(ms) => self.outlast_descendant(*ms),
            Signal::Steered => self.note_steering(),
            Signal::Resume => self.resume(),
            Signal::Event(name) => {
                if waits.events.contains(name) {
                    self.wake();
                }
            }
            Signal::ChildEnded(child, has_completed) => self.child_ended(*child, *has_completed),
            Signal::DescendantAsks(task, true) => _ = waits.asking.insert(*task),
            Signal::DescendantAsks(task, false) => _ = waits.asking.remove(task),
            Signal::Ask(questions, expires_at) => self.ask(questions, *expires_at),
            // The root has closed its copy, but the task's worker must still learn of the expiry.
            Signal::Answer(answer, _) if waits.has_expired(&answer.question) => {}
            Signal::Answer(answer, by) => self.take_answer(answer, *by),
            Signal::Withdraw(task) => {
                let asked = waits
                    .questions()
                    .filter(|question| question.task_id == Some(*task));
                for question in asked
                    .map(|question| question.id.clone())
                    .collect::<Vec<_>>()
                {
                    self.withdraw(question, "the task that asked the question has ended");
                }
            }
        }
    }
}
