//! Matches a Responses API request with the waiting task that it continues.
//!
//! A response ends with a round of questions for the client, such as tool calls or approvals. This
//! module finds the answers in the next request, and determines the id of the task's next response.
//!
//! A question reaches the client as a tool call, as an approval request, or as a *prompt* (plain
//! text that the next user message answers).

use std::collections::{BTreeMap, HashMap};

use super::head::first_request;
use super::ids::{CALL_ID, PROMPT_ID, ResponseId};
use super::input::{QuestionKey, answered_question};
use super::request::{ResponsesRequest, previous_response_not_found};
use super::rounds::{QuestionFormat, QuestionRound, RoundQuestion, respondent_of, rounds_in};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::protocol_endpoints::history::{ChatMessage, answer_before_new_message, seq_of};
use crate::protocol_endpoints::object::invalid_field_error;
use crate::protocol_endpoints::openai::client_calls::{
    digest_of, normalized_content, text_without_whitespace,
};
use crate::protocol_endpoints::openai::request::is_target_of;
use crate::protocol_endpoints::openai::text_reply::TextReply;
use crate::protocol_endpoints::questions::text_answer;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{TaskAnswer, fingerprint};
use crate::tasks::record::{Task, TaskStatus};

/// The effect of a request on the task that it follows.
#[derive(Debug, PartialEq, Eq)]
pub struct ResponseContinuation {
    /// The answers that the task has not received yet.
    pub answers: Vec<TaskAnswer>,
    /// The id of the task's next response, or `None` if the request starts a new turn.
    pub next_response: Option<ResponseId>,
    /// Whether the request replies to a prompt, but starts a new turn because it has another
    /// `model` or because the task has ended without completing.
    pub is_missed_reply: bool,
}

/// The questions that a task has asked, and the answers that it has received.
struct QuestionLog<'a> {
    task: &'a Task,
    rounds: Vec<QuestionRound<'a>>,
    /// The `answer` parts, by question id.
    stored_answers: HashMap<String, &'a StreamPart>,
}

/// The answers in a request, by the index of their question.
type AnswersByIndex = BTreeMap<usize, TaskAnswer>;

impl<'a> QuestionLog<'a> {
    fn new(task: &'a Task, parts: &'a [StreamPart]) -> Self {
        let answers = parts.iter().filter(|part| part.kind == PartKind::Answer);
        let stored = answers
            .filter_map(|answer| Some((answer.string("question")?, answer)))
            .collect();
        Self {
            task,
            rounds: rounds_in(parts, respondent_of(task)),
            stored_answers: stored,
        }
    }

    fn find_question(&self, key: QuestionKey) -> Option<&RoundQuestion<'a>> {
        if key.task_id != self.task.id {
            return None;
        }

        let mut questions = self.rounds.iter().flat_map(|round| &round.questions);
        questions.find(|asked| asked.index == key.index && asked.format == key.form)
    }

    fn is_open(&self, asked: &RoundQuestion<'_>) -> bool {
        !self.stored_answers.contains_key(&asked.question.id)
    }

    /// Converts a tool result or an approval response into an answer, with the index of its
    /// question.
    fn parse_answer(&self, message: &ChatMessage) -> Option<(usize, TaskAnswer)> {
        let asked = self.find_question(answered_question(message)?)?;
        let part = message.parts.first()?;
        // A repeated answer is compared with the stored answer, which has been converted.
        let value = part
            .get("output")
            .or(part.get("value"))
            .map(|value| asked.question.converted_answer(value));
        let question = asked.question.id.clone();
        Some((
            asked.index,
            TaskAnswer {
                question,
                value,
                reason: part.string("reason"),
                ..TaskAnswer::default()
            },
        ))
    }

    /// Returns the index of the last round that one of these answers belongs to.
    fn last_answered_round(&self, request_answers: &AnswersByIndex) -> Option<usize> {
        self.rounds.iter().rposition(|round| {
            round
                .questions
                .iter()
                .any(|asked| request_answers.contains_key(&asked.index))
        })
    }

    /// Removes the answers that the task has already received. It is an error if the request
    /// changes one of those answers. If the change were silently ignored, the client would get
    /// output that is based on its earlier answer.
    fn only_new_answers(
        &self,
        request_answers: AnswersByIndex,
    ) -> Result<Vec<TaskAnswer>, Refusal> {
        let mut new_answers = Vec::new();
        for answer in request_answers.into_values() {
            match self.stored_answers.get(&answer.question) {
                None => new_answers.push(answer),
                Some(stored_answer)
                    if stored_answer.get("value").map(fingerprint)
                        == answer.value.as_ref().map(fingerprint) => {}
                Some(_) => {
                    let message = "you already sent a different answer for one of the tool calls or approval \
                        requests. An answer cannot be changed";
                    return Err(Refusal::field(ErrorCode::AlreadyAnswered, "input", message));
                }
            }
        }

        Ok(new_answers)
    }

    /// Continues the task after the round at `round_index`. The request must answer all of that
    /// round's open questions, or the next response would never end.
    fn continue_after(
        &self,
        round_index: usize,
        request_answers: AnswersByIndex,
    ) -> Result<ResponseContinuation, Refusal> {
        let mut asked = self
            .rounds
            .iter()
            .skip(round_index)
            .take(1)
            .flat_map(|round| &round.questions);
        if asked.any(|asked| self.is_open(asked) && !request_answers.contains_key(&asked.index)) {
            let message = "must answer every `function_call` and `mcp_approval_request` of the previous response";
            return Err(invalid_field_error("input", message));
        }

        let answers = self.only_new_answers(request_answers)?;
        if matches!(self.task.status, TaskStatus::Failed | TaskStatus::Cancelled) {
            let message = "the task is no longer waiting for these tool results or approvals. Send a new message";
            return Err(Refusal::with_message(ErrorCode::TaskNotActive, message));
        }

        Ok(ResponseContinuation {
            answers,
            next_response: Some(ResponseId {
                task_id: self.task.id,
                number: round_index + 1,
            }),
            is_missed_reply: false,
        })
    }

    /// Extracts the answers from a history that the client has repeated. `messages` are the items
    /// after those that started the task. Returns `None` if any of these items does not belong to
    /// the task.
    fn answers_in_history(&self, messages: &[ChatMessage]) -> Option<AnswersByIndex> {
        let mut request_answers = AnswersByIndex::new();
        let mut open_prompt: Option<&RoundQuestion<'_>> = None;
        for message in messages {
            match message.role.as_str() {
                "tool" => request_answers.extend([self.parse_answer(message)?]),
                "user" => {
                    request_answers.extend([answer_from_text(open_prompt.take()?, &message.parts)?])
                }
                "assistant" => {
                    let prompt = PROMPT_ID.parse(message.id());
                    open_prompt = prompt.and_then(|(task_id, index)| {
                        self.find_question(QuestionKey {
                            task_id,
                            index,
                            form: QuestionFormat::Prompt,
                        })
                    });

                    for call in message
                        .parts
                        .iter()
                        .filter(|part| part.kind == PartKind::ToolCall)
                    {
                        let (task_id, index) = CALL_ID.parse(&call.string("id")?)?;
                        let key = QuestionKey {
                            task_id,
                            index,
                            form: QuestionFormat::Call,
                        };
                        let stored_call = self.find_question(key)?.call?;
                        if normalized_content(stored_call) != normalized_content(call) {
                            return None;
                        }
                    }
                }
                _ => return None,
            }
        }

        Some(request_answers)
    }
}

/// Returns all the text that the client has received up to the end of `rounds`, including the text
/// of the questions. Whitespace is removed.
fn text_with_prompts(parts: &[StreamPart], rounds: &[QuestionRound<'_>]) -> String {
    let mut text = String::new();
    let mut after_seq = 0;
    for round in rounds {
        text += &text_without_whitespace(
            parts
                .iter()
                .filter(|part| (after_seq + 1..=round.wait_seq).contains(&seq_of(part))),
        );
        for asked in round
            .questions
            .iter()
            .filter(|asked| asked.format != QuestionFormat::Call)
        {
            text.extend(asked.prompt().split_whitespace());
        }
        after_seq = round.wait_seq;
    }

    text
}

/// Converts a user's message into an answer. Returns `None` if the message has files, which an
/// answer cannot hold.
fn answer_from_text(
    asked: &RoundQuestion<'_>,
    user_parts: &[StreamPart],
) -> Option<(usize, TaskAnswer)> {
    let is_text =
        !user_parts.is_empty() && user_parts.iter().all(|part| part.kind == PartKind::Text);
    if !is_text {
        return None;
    }

    let text: String = user_parts.iter().map(StreamPart::text).collect();
    Some((asked.index, text_answer(&asked.question, &text)))
}

impl ResponsesRequest {
    /// Returns the id of the task whose questions the last items answer.
    #[must_use]
    pub fn answered_task_id(&self) -> Option<TaskId> {
        match self.messages.as_slice() {
            [.., prompt, last] if last.role == "user" => Some(PROMPT_ID.parse(prompt.id())?.0),
            [.., last] => Some(answered_question(last)?.task_id),
            [] => None,
        }
    }

    /// If the request ends with a new user message, returns the id of the task whose tool call or
    /// approval request precedes that message.
    #[must_use]
    pub fn interrupted_task_id(&self) -> Option<TaskId> {
        answer_before_new_message(&self.messages).find_map(|message| {
            message.task.or_else(|| {
                let call_id = message.parts.first()?.string("id")?;
                Some(CALL_ID.parse(&call_id)?.0)
            })
        })
    }

    /// Returns the exchange before the new message, if that message may reply to a question that
    /// was shown as text.
    #[must_use]
    pub fn text_reply(&self) -> Option<TextReply> {
        TextReply::find(&self.messages)
    }

    /// Continues a task from a request that repeats the whole history. `task` must have been loaded
    /// with its input.
    ///
    /// Returns `None` if the request does not match the task, either in its `model` or in its
    /// earlier items.
    pub fn continue_with_history(
        &self,
        task: &Task,
        parts: &[StreamPart],
    ) -> Option<Result<ResponseContinuation, Refusal>> {
        let original_request = first_request(task);
        let (original_items, later_items) = self
            .messages
            .split_at_checked(original_request.optional("items").ok()??)?;

        let question_log = QuestionLog::new(task, parts);
        let request_answers = question_log.answers_in_history(later_items)?;
        let round_index = question_log.last_answered_round(&request_answers)?;
        let (round, earlier) = question_log.rounds.get(..=round_index)?.split_last()?;

        let mut asked_earlier = earlier.iter().flat_map(|round| &round.questions);
        let answers_earlier_rounds =
            asked_earlier.all(|asked| request_answers.contains_key(&asked.index));

        // Clients differ in how they repeat the assistant's text, so three forms are accepted. The
        // first is no text at all. The second is the task's own text. The third is the task's text
        // together with the text of its questions.
        let assistant_messages = later_items
            .iter()
            .filter(|message| message.role == "assistant" && message.id.is_none());
        let text = text_without_whitespace(assistant_messages.flat_map(|message| &message.parts));
        let text_matches = text.is_empty()
            || text
                == text_without_whitespace(
                    parts.iter().filter(|part| seq_of(part) <= round.wait_seq),
                )
            || text == text_with_prompts(parts, &question_log.rounds[..=round_index]);

        // The argument `true` makes the digest cover every message in full. With `false`, it would
        // leave out the content that is not stored for an end user.
        let has_same_start = is_target_of(&self.model, task)
            && original_request.text("digest") == digest_of(original_items, true);
        (has_same_start && answers_earlier_rounds && text_matches)
            .then(|| question_log.continue_after(round_index, request_answers))
    }

    /// Continues a task from a request that contains only new items. `task` is the task of the
    /// previous response, or the current turn of the conversation.
    pub fn continue_from(
        &self,
        task: &Task,
        parts: &[StreamPart],
    ) -> Result<ResponseContinuation, Refusal> {
        let question_log = QuestionLog::new(task, parts);
        let request_answers = self.new_answers(&question_log)?;
        let is_waiting = |round: &QuestionRound<'_>| {
            round
                .questions
                .iter()
                .any(|asked| question_log.is_open(asked))
        };
        let round_index = match self.previous_response_id {
            Some(previous) if previous.number > question_log.rounds.len() => {
                return Err(previous_response_not_found());
            }
            Some(previous) => Some(previous.number),
            None => question_log
                .last_answered_round(&request_answers)
                .or_else(|| question_log.rounds.iter().position(is_waiting)),
        };

        let asked = round_index
            .and_then(|round_index| question_log.rounds.get(round_index))
            .map_or(&[][..], |round| &round.questions[..]);
        if request_answers
            .keys()
            .any(|index| asked.iter().all(|asked| asked.index != *index))
        {
            return Err(invalid_field_error(
                "input",
                "has a tool result or approval that the previous response did not request. Remove that item",
            ));
        }

        let user_parts = self.user_parts();
        let is_same_target = is_target_of(&self.model, task);

        // While the task is running, a text message can answer one of its questions. Once the task
        // has completed, a message counts as an answer only if the question was already answered,
        // because the client is then probably sending the same answer again.
        let accepts_text = |asked: &&RoundQuestion<'_>| {
            asked.format == QuestionFormat::Prompt
                && is_same_target
                && (!task.status.is_final()
                    || task.status == TaskStatus::Completed && !question_log.is_open(asked))
        };
        let text_reply = asked
            .first()
            .filter(accepts_text)
            .and_then(|asked| answer_from_text(asked, &user_parts));
        match (round_index, text_reply) {
            (Some(round_index), Some(text_reply)) => {
                question_log.continue_after(round_index, AnswersByIndex::from([text_reply]))
            }
            _ if !user_parts.is_empty() => Ok(ResponseContinuation {
                answers: question_log.only_new_answers(request_answers)?,
                next_response: None,
                is_missed_reply: self.is_missed_reply(task, asked),
            }),
            (Some(round_index), None) if !request_answers.is_empty() && is_same_target => {
                question_log.continue_after(round_index, request_answers)
            }
            _ if request_answers.is_empty() => Err(invalid_field_error(
                "input",
                "must contain a user message, tool results or approval responses",
            )),
            _ => Err(invalid_field_error(
                "model",
                "must not change when you send tool results or approvals. Set `model` to the value that \
                 you used to start the task",
            )),
        }
    }

    /// Returns whether a user message that follows these questions comes too late for the task, or
    /// is addressed to another target.
    fn is_missed_reply(&self, task: &Task, asked: &[RoundQuestion<'_>]) -> bool {
        let follows_prompt = asked
            .first()
            .is_some_and(|asked| asked.format == QuestionFormat::Prompt);
        follows_prompt
            && match task.status {
                TaskStatus::Pending | TaskStatus::InProgress => !is_target_of(&self.model, task),
                // In a named conversation, the message after a failure or a stop is an ordinary new turn.
                TaskStatus::Failed | TaskStatus::Cancelled => self.previous_response_id.is_some(),
                TaskStatus::Completed => false,
            }
    }

    fn new_answers(&self, question_log: &QuestionLog<'_>) -> Result<AnswersByIndex, Refusal> {
        let mut request_answers = AnswersByIndex::new();
        for (index, message) in self.messages.iter().enumerate() {
            let invalid_item =
                |message: &str| invalid_field_error(&format!("input[{index}]"), message);
            match message.role.as_str() {
                "assistant" => {
                    return Err(invalid_item(
                        "must not be an assistant message. Muster already stores the assistant's earlier \
                            messages, so send only the new input",
                    ));
                }
                "tool" => {
                    let answer = question_log.parse_answer(message);
                    request_answers.extend([answer.ok_or_else(|| {
                        invalid_item("must answer a tool call or approval request from the previous response")
                    })?]);
                }
                _ => {}
            }
        }

        Ok(request_answers)
    }
}
