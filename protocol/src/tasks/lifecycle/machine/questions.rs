//! Opens, answers and withdraws the questions that a task asks its client.
//!
//! A root task also has a copy of each open question of its descendants, so that the client only
//! needs to watch the root. On a copy, `TaskQuestion::task_id` identifies the descendant that
//! asked.
//!
//! Each question and answer is also written to the task's output stream, as a part. A task that
//! waits for answers is usually parked.

use super::stream_parts::{self, NO_ATTEMPT};
use super::{budget_grants, deadline, ending, parking};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::step_records::writes::StepWrites;
use crate::streams::chunk::ServerPart;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::lifecycle::event::{JobEffect, WaitRequest};
use crate::tasks::lifecycle::state::{ClaimLiveness, JobState};
use crate::tasks::record::questions::{
    AnswerPermissions, AnsweredBy, AnswersRequest, Respondent, TaskAnswer, TaskQuestion,
};
use crate::tasks::record::queue_record::SenderSettings;
use crate::tasks::record::waits::OpenQuestion;
use crate::tasks::record::{Side, TaskMessage};

/// Opens the new questions of a worker's request.
pub(super) fn ask_for_worker(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    request: &WaitRequest,
    worker: Side,
) {
    let expires_at = now.plus_ms(request.expires_ms);
    let new_questions = state.waits.new_questions(&request.questions);
    let (for_provider, for_client): (Vec<_>, Vec<_>) = new_questions
        .into_iter()
        .partition(TaskQuestion::is_for_provider);
    ask(state, effects, &for_client, expires_at);
    if for_provider.is_empty() {
        return;
    }

    for question in for_provider {
        state.waits.open_questions.push(OpenQuestion {
            question,
            expires_at: Some(expires_at),
            expired_at: None,
        });
    }
    state.waits.times_asked += 1;
    state.waits.asked_provider = Some(worker);
    effects.push(JobEffect::AskedProvider);

    // The client cannot answer, so a deadline that the client has set keeps running. A default
    // deadline makes room for the question, as it does for a sleep.
    deadline::extend_with_ancestors(state, effects, now, request.expires_ms);
}

/// Opens the questions that were not asked before. `questions` must not mix the task's own
/// questions with copies of a descendant's questions.
pub(super) fn ask(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    questions: &[TaskQuestion],
    expires_at: Timestamp,
) {
    let questions = state.waits.new_questions(questions);
    let Some(first_question) = questions.first() else {
        return;
    };
    let are_own_questions = first_question.task_id.is_none();

    let part = StreamPart::new(PartKind::Wait)
        .with("questions", &questions)
        .with("expires_at", &expires_at);
    let attempt = if are_own_questions {
        state.attempt
    } else {
        NO_ATTEMPT
    };
    stream_parts::write(state, effects, &part, attempt, None);

    let waits = &mut state.waits;
    waits
        .open_questions
        .extend(questions.iter().map(|question| OpenQuestion {
            question: question.clone(),
            expires_at: are_own_questions.then_some(expires_at),
            expired_at: None,
        }));
    waits.times_asked += u32::from(are_own_questions);
    // Remember whether any question can be answered only by the task's owner. `Respondent::Client`
    // includes the end user, and is not allowed to answer such a question.
    waits.has_asked_owner |= questions
        .iter()
        .any(|question| !question.is_answerable_by(Respondent::Client));

    effects.push(JobEffect::Asked(questions, expires_at));
}

/// Applies all answers of a client's request.
///
/// # Errors
/// Fails without applying any answer if one of the answers is invalid.
pub(super) fn apply_client_answers(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    request: &AnswersRequest,
    respondent: Respondent,
) -> Result<(), Refusal> {
    state
        .waits
        .check_answers(&request.answers, respondent, state.status())?;

    // A request can also replace the turn's options. Ignore those options if the request only
    // repeats earlier answers.
    let has_new_answer = request
        .answers
        .iter()
        .any(|answer| state.waits.question(&answer.question).is_some());
    if has_new_answer && let Some(options) = &request.options {
        effects.push(JobEffect::ReplaceOptions {
            options: options.clone(),
            by: respondent,
            is_forwarded: request.is_forwarded,
        });
    }

    for answer in &request.answers {
        apply_answer(state, effects, now, answer, AnsweredBy::Client);
    }
    ending::fail_if_budget_declined(state, effects, now);

    Ok(())
}

/// Uses a client's message as the answer to the open `input` question. If there is no such
/// question, the message becomes a steering message, which is an extra instruction for the worker.
///
/// # Errors
/// Fails if the message could answer several questions, or does not match the question's schema.
pub(super) fn apply_client_message(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    message: &TaskMessage,
    authority: &AnswerPermissions,
    sender: &SenderSettings,
) -> Result<(), Refusal> {
    let questions: Vec<&TaskQuestion> = state
        .waits
        .text_questions()
        .filter(|question| authority.may_answer(question))
        .collect();
    if questions.len() > 1 {
        let ids: Vec<&String> = questions.iter().map(|question| &question.id).collect();
        let reason = "the task is waiting for several answers, so text cannot say which question it \
                      answers. Answer each question by its id";
        return Err(Refusal::invalid(reason).with_detail("questions", &ids));
    }

    if let Some(&question) = questions.first() {
        let is_for_staff = question.to == Some(Respondent::Owner);
        let text = Json::from_value(&message.content);
        let value = question.coerce_value(&text).unwrap_or(text);
        if let Err(expected) = question.checked_answer(&value) {
            let reason = format!("the task is waiting for an answer, which must be {expected}");
            return Err(Refusal::invalid(reason).with_detail("question", &question.id));
        }

        let answer = TaskAnswer {
            question: question.id.clone(),
            value: Some(value),
            ..TaskAnswer::default()
        };
        apply_answer(state, effects, now, &answer, AnsweredBy::Client);
        state.waits.answering_messages.push(message.id);
        if is_for_staff {
            state.waits.staff_answers.push(message.id);
        }
    } else {
        add_steering_message(state, message, sender);
        parking::on_steering_message(state, effects);
    }

    effects.push(JobEffect::MessageReceived(Box::new(message.clone())));
    Ok(())
}

fn add_steering_message(state: &mut JobState, message: &TaskMessage, sender: &SenderSettings) {
    let previous_sender = state.steered_by.replace(Box::new(sender.clone()));
    let previous_message = state.steering_messages.last().copied();
    state.steering_messages.push(message.id);

    if sender.is_end_user() {
        state.earlier_end_user_steering = None;
    } else if previous_sender
        .as_deref()
        .is_some_and(SenderSettings::is_end_user)
    {
        state.earlier_end_user_steering = previous_message.zip(previous_sender);
    }
}

/// Closes a question with an answer, and wakes the task if its wait is over. Does nothing if the
/// question is not open. Every answer passes through here, so this is where its value is converted.
pub(super) fn apply_answer(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    answer: &TaskAnswer,
    by: AnsweredBy,
) {
    let waits = &mut state.waits;
    let Some(index) = waits
        .questions()
        .position(|question| question.id == answer.question)
    else {
        return;
    };
    let OpenQuestion {
        question,
        expires_at,
        ..
    } = waits.open_questions.remove(index);
    let descendant = question.task_id;
    // The fingerprint is taken before the conversion, so that it matches a repeat of the request.
    let fingerprint = if question.is_for_provider() {
        answer.provider_fingerprint()
    } else {
        answer.fingerprint()
    };
    waits
        .answer_fingerprints
        .insert(answer.question.clone(), fingerprint);

    let mut answer = answer.clone();
    answer.value = answer.value.map(|value| question.converted_answer(&value));
    let answer = &answer;

    // After an outage, the server notices an expired question late. Record the time at which the
    // question actually expired, because the handler may depend on which of several waits ended
    // first.
    let answered_at = expires_at.map_or(now, |expires_at| expires_at.min(now));
    let mut part = answer.to_stream_part(by);
    if let Some(task_id) = &descendant {
        part = part.with("task_id", task_id);
    }
    // A reader may receive this part without the question, so the part says whom it is for.
    if question.to == Some(Respondent::Owner) {
        part = part.with("to", &Respondent::Owner);
    }
    if let Some(ends_step) = &question.ends_step {
        part = part.with("ends_step", ends_step);
    }
    if question.is_for_provider() {
        keep_provider_answer(state, effects, now, &part, answered_at);
    } else {
        stream_parts::write(state, effects, &part, NO_ATTEMPT, Some(answered_at));
    }
    effects.push(JobEffect::Answered {
        answer: Box::new(answer.clone()),
        by,
        descendant,
        at: answered_at,
    });

    budget_grants::apply_answer(&mut state.waits.budget, effects, now, answer);

    let wakes_on_any_answer = state.waits.wait_for_any.is_some();
    // Wake the task if it was waiting for any one answer, or if all of its questions are now
    // answered. Do not wake it for an answer to a descendant's question, because only the
    // descendant was waiting for that answer.
    if descendant.is_none() && (wakes_on_any_answer || !state.waits.has_own_open_questions()) {
        state.input_needed = false;
        parking::wake(state, effects);
    }
}

fn keep_provider_answer(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    part: &StreamPart,
    answered_at: Timestamp,
) {
    state.waits.provider_answer_count += 1;
    effects.push(JobEffect::ProviderAnswer(ServerPart {
        number: state.waits.provider_answer_count,
        attempt: NO_ATTEMPT,
        part: Json::from_value(part),
        answered_at: Some(answered_at),
    }));

    // The worker was allowed to be silent while it waited, so its inactivity timeout restarts.
    if let Some(claim) = &mut state.claim
        && matches!(claim.liveness, ClaimLiveness::Socket(_))
    {
        claim.last_seen_at = now;
    }
}

/// Closes a question that no longer needs an answer, by answering it with `reason` as the error.
pub(super) fn withdraw(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    question_id: String,
    reason: &str,
) {
    let answer = TaskAnswer {
        question: question_id,
        error: Some(Json::from_value(reason)),
        ..TaskAnswer::default()
    };
    apply_answer(state, effects, now, &answer, AnsweredBy::Default);
}

/// Withdraws the task's own questions whose step records the worker has marked as withdrawn.
pub(super) fn withdraw_for_worker(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    writes: &StepWrites,
) {
    for question_id in writes
        .withdrawn()
        .filter_map(|record| record.question.clone())
    {
        let is_own_open_question = state
            .waits
            .question(&question_id)
            .is_some_and(|question| question.task_id.is_none());
        if is_own_open_question {
            withdraw(
                state,
                effects,
                now,
                question_id,
                "the task no longer needs an answer",
            );
        }
    }
}

/// Withdraws this task's copies of the questions of a descendant that has ended.
pub(super) fn withdraw_for_descendant(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    descendant: TaskId,
) {
    let question_ids: Vec<String> = state
        .waits
        .questions()
        .filter(|question| question.task_id == Some(descendant))
        .map(|question| question.id.clone())
        .collect();

    for question_id in question_ids {
        withdraw(
            state,
            effects,
            now,
            question_id,
            "the task that asked the question has ended",
        );
    }
}
