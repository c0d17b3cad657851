//! The answers in a request, and the response of the same task that they lead to.

use std::collections::{BTreeMap, HashMap};

use super::head::first_request;
use super::ids::{CALL, PROMPT, ResponseId};
use super::input::answered_by;
use super::request::{Request, no_such_previous};
use super::rounds::{Asked, Form, Round, respondent_of, rounds_in};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::doors::history::{Message, seq_of};
use crate::doors::object::invalid;
use crate::doors::openai::request::is_target_of;
use crate::doors::openai::rounds::{content_of, digest_of, letters};
use crate::doors::questions::text_answer;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Answer, fingerprint};
use crate::tasks::record::{Task, TaskStatus};

/// What a request does to the task that it follows.
#[derive(Debug, PartialEq, Eq)]
pub struct Continuation {
    /// Only those that the task lacks.
    pub answers: Vec<Answer>,
    /// The task's next response. `None` if the request has a message for a new turn.
    pub response: Option<ResponseId>,
}

/// A task's rounds, and the answers that it has had.
struct Exchanged<'a> {
    task: &'a Task,
    rounds: Vec<Round<'a>>,
    /// The `answer` parts, by their questions.
    stored: HashMap<String, &'a Part>,
}

/// A request's answers, by the indexes of their questions.
type Given = BTreeMap<usize, Answer>;

impl<'a> Exchanged<'a> {
    fn of(task: &'a Task, parts: &'a [Part]) -> Self {
        let answers = parts.iter().filter(|part| part.kind == PartKind::Answer);
        let stored = answers
            .filter_map(|answer| Some((answer.string("question")?, answer)))
            .collect();
        Self {
            task,
            rounds: rounds_in(parts, respondent_of(task)),
            stored,
        }
    }

    fn asked(&self, (task, index, form): (TaskId, usize, Form)) -> Option<&Asked<'a>> {
        let mut all = self.rounds.iter().flat_map(|round| &round.asked);
        all.find(|asked| task == self.task.id && asked.index == index && asked.form == form)
    }

    fn is_open(&self, asked: &Asked<'_>) -> bool {
        !self.stored.contains_key(&asked.question.id)
    }

    /// Reads a result or an approval.
    fn answer_in(&self, message: &Message) -> Option<(usize, Answer)> {
        let asked = self.asked(answered_by(message)?)?;
        let part = message.parts.first()?;
        let value = part.get("output").or(part.get("value")).cloned();
        let question = asked.question.id.clone();
        Some((
            asked.index,
            Answer {
                question,
                value,
                reason: part.string("reason"),
                ..Answer::default()
            },
        ))
    }

    /// The place of the last round that has one of these answers.
    fn last_answered(&self, given: &Given) -> Option<usize> {
        self.rounds.iter().rposition(|round| {
            round
                .asked
                .iter()
                .any(|asked| given.contains_key(&asked.index))
        })
    }

    /// Leaves out the answers that the task has had. To ignore another answer would give the output
    /// for the wrong one.
    fn new_among(&self, given: Given) -> Result<Vec<Answer>, Refusal> {
        let mut new = Vec::new();
        for answer in given.into_values() {
            match self.stored.get(&answer.question) {
                None => new.push(answer),
                Some(had)
                    if had.get("value").map(fingerprint)
                        == answer.value.as_ref().map(fingerprint) => {}
                Some(_) => {
                    let message = "you already sent a different answer for one of the tool calls or approval \
                        requests. An answer cannot be changed";
                    return Err(Refusal::field(ErrorCode::AlreadyAnswered, "input", message));
                }
            }
        }

        Ok(new)
    }

    /// Goes on after the round at `place`. With a question of that round left open, the next
    /// response would never end.
    fn continued(&self, place: usize, given: Given) -> Result<Continuation, Refusal> {
        let mut asked = self
            .rounds
            .iter()
            .skip(place)
            .take(1)
            .flat_map(|round| &round.asked);
        if asked.any(|asked| self.is_open(asked) && !given.contains_key(&asked.index)) {
            let message = "must answer every `function_call` and `mcp_approval_request` of the previous response";
            return Err(invalid("input", message));
        }

        let answers = self.new_among(given)?;
        if matches!(self.task.status, TaskStatus::Failed | TaskStatus::Cancelled) {
            let message = "the task is no longer waiting for these tool results or approvals. Send a new message";
            return Err(Refusal::saying(ErrorCode::TaskNotActive, message));
        }

        Ok(Continuation {
            answers,
            response: Some(ResponseId {
                task: self.task.id,
                number: place + 1,
            }),
        })
    }

    /// The answers in the items that follow a task's first request. `None` if one of those items is
    /// not the task's.
    fn answers_among(&self, messages: &[Message]) -> Option<Given> {
        let mut given = Given::new();
        let mut prompted: Option<&Asked<'_>> = None;
        for message in messages {
            match message.role.as_str() {
                "tool" => given.extend([self.answer_in(message)?]),
                "user" => given.extend([typed_answer(prompted.take()?, &message.parts)?]),
                "assistant" => {
                    let prompt = PROMPT.read(message.id());
                    prompted =
                        prompt.and_then(|(task, index)| self.asked((task, index, Form::Prompt)));
                    for call in message
                        .parts
                        .iter()
                        .filter(|part| part.kind == PartKind::ToolCall)
                    {
                        let (task, index) = CALL.read(&call.string("id")?)?;
                        let own = self.asked((task, index, Form::Call))?.call;
                        own.filter(|own| content_of(own) == content_of(call))?;
                    }
                }
                _ => return None,
            }
        }

        Some(given)
    }
}

/// All text of the responses that end with these rounds, without white space.
fn letters_with_prompts(parts: &[Part], rounds: &[Round<'_>]) -> String {
    let mut text = String::new();
    let mut after_seq = 0;
    for round in rounds {
        text += &letters(
            parts
                .iter()
                .filter(|part| (after_seq + 1..=round.seq).contains(&seq_of(part))),
        );
        for asked in round.asked.iter().filter(|asked| asked.form != Form::Call) {
            text.extend(asked.prompt().split_whitespace());
        }
        after_seq = round.seq;
    }

    text
}

/// `None` for a message with files, which an answer could not hold.
fn typed_answer(asked: &Asked<'_>, said: &[Part]) -> Option<(usize, Answer)> {
    let is_text = !said.is_empty() && said.iter().all(|part| part.kind == PartKind::Text);
    is_text.then(|| {
        (
            asked.index,
            text_answer(
                &asked.question,
                &said.iter().map(Part::text).collect::<String>(),
            ),
        )
    })
}

impl Request {
    /// The task whose questions the last items answer.
    #[must_use]
    pub fn answered_task(&self) -> Option<TaskId> {
        match self.messages.as_slice() {
            [.., prompt, last] if last.role == "user" => Some(PROMPT.read(prompt.id())?.0),
            [.., last] => Some(answered_by(last)?.0),
            [] => None,
        }
    }

    /// For a request that sends all items again. `None` if it has another model than the task, or
    /// other items than the task has had and written. The task needs its input.
    pub fn with_history(
        &self,
        task: &Task,
        parts: &[Part],
    ) -> Option<Result<Continuation, Refusal>> {
        let first = first_request(task);
        let (had, later) = self
            .messages
            .split_at_checked(first.optional("items").ok()??)?;
        let exchanged = Exchanged::of(task, parts);
        let given = exchanged.answers_among(later)?;
        let place = exchanged.last_answered(&given)?;
        let (round, earlier) = exchanged.rounds.get(..=place)?.split_last()?;
        let mut asked_earlier = earlier.iter().flat_map(|round| &round.asked);
        let has_results = asked_earlier.all(|asked| given.contains_key(&asked.index));

        // Many clients return only the calls, and some return a prompt without its id.
        let written = later
            .iter()
            .filter(|message| message.role == "assistant" && message.id.is_none());
        let text = letters(written.flat_map(|message| &message.parts));
        let has_text = text.is_empty()
            || text == letters(parts.iter().filter(|part| seq_of(part) <= round.seq))
            || text == letters_with_prompts(parts, &exchanged.rounds[..=place]);
        let is_same =
            is_target_of(&self.model, task) && first.text("digest") == digest_of(had, true);
        (is_same && has_results && has_text).then(|| exchanged.continued(place, given))
    }

    /// For a request that has only what is new since `task`, the previous response's or the
    /// conversation's current turn.
    pub fn after(&self, task: &Task, parts: &[Part]) -> Result<Continuation, Refusal> {
        let exchanged = Exchanged::of(task, parts);
        let given = self.new_answers(&exchanged)?;
        let is_waiting =
            |round: &Round<'_>| round.asked.iter().any(|asked| exchanged.is_open(asked));
        let place = match self.previous {
            Some(previous) if previous.number > exchanged.rounds.len() => {
                return Err(no_such_previous());
            }
            Some(previous) => Some(previous.number),
            None => exchanged
                .last_answered(&given)
                .or_else(|| exchanged.rounds.iter().position(is_waiting)),
        };

        let asked = place
            .and_then(|place| exchanged.rounds.get(place))
            .map_or(&[][..], |round| &round.asked[..]);
        if given
            .keys()
            .any(|index| asked.iter().all(|asked| asked.index != *index))
        {
            return Err(invalid(
                "input",
                "has a tool result or approval that the previous response did not request. Remove that item",
            ));
        }

        let said = self.said();
        let is_same_target = is_target_of(&self.model, task);

        // After the task's end, a message can only repeat its answer.
        let takes_text = |asked: &&Asked<'_>| {
            asked.form == Form::Prompt
                && is_same_target
                && (!task.status.is_final()
                    || task.status == TaskStatus::Completed && !exchanged.is_open(asked))
        };
        let typed = asked
            .first()
            .filter(takes_text)
            .and_then(|asked| typed_answer(asked, &said));
        match (place, typed) {
            (Some(place), Some(typed)) => exchanged.continued(place, Given::from([typed])),
            _ if !said.is_empty() => Ok(Continuation {
                answers: exchanged.new_among(given)?,
                response: None,
            }),
            (Some(place), None) if !given.is_empty() && is_same_target => {
                exchanged.continued(place, given)
            }
            _ if given.is_empty() => Err(invalid(
                "input",
                "must contain a user message, tool results or approval responses",
            )),
            _ => Err(invalid(
                "model",
                "must not change when you send tool results or approvals. Set `model` to the value that \
                 you used to start the task",
            )),
        }
    }

    fn new_answers(&self, exchanged: &Exchanged<'_>) -> Result<Given, Refusal> {
        let mut given = Given::new();
        for (place, message) in self.messages.iter().enumerate() {
            let refused = |message: &str| invalid(&format!("input[{place}]"), message);
            match message.role.as_str() {
                "assistant" => {
                    return Err(refused(
                        "must not be an assistant message. Muster already stores the assistant's earlier \
                            messages, so send only the new input",
                    ));
                }
                "tool" => {
                    let answer = exchanged.answer_in(message);
                    given.extend([answer.ok_or_else(|| {
                        refused("must answer a tool call or approval request from the previous response")
                    })?]);
                }
                _ => {}
            }
        }

        Ok(given)
    }
}
