//! Sends a task's output to a Responses API client, either as a stream of events or as a complete
//! response.
//!
//! A task can span several responses. Each one ends with a round of questions for the client, or
//! with the end of the task. A stream is always encoded from the task's first chunk, so that its
//! events have the same numbers every time it is read.
//!
//! Consecutive text with the same `phase` (such as `commentary` or `final_answer`) goes into one
//! message, because OpenAI's Agents SDK treats only the last message as the answer.
//!
//! The tool calls that the worker runs itself are omitted, because the client would try to run
//! them.
//!
//! To *retract* text is to tell the client to discard text that it has already received.

use std::collections::HashMap;

use super::head::ResponseHead;
use super::ids::{APPROVAL_ID, CALL_ID, CALL_ITEM_ID, MESSAGE_ID, PROMPT_ID, REASONING_ID};
use super::items::{ItemContent, OutputItems, StreamingOutputItem};
use super::rounds::{QuestionFormat, QuestionRound, RoundQuestion, rounds_in};
use super::{SERVER_LABEL, phase_of};
use crate::base::time::Timestamp;
use crate::files::references::FileReference;
use crate::protocol_endpoints::citations::{citations_in, shift_citation};
use crate::protocol_endpoints::follower::{
    Encoder, INTERRUPTED, ResponseFlow, TaskOutput, error_type_and_message, take_unsent_text,
};
use crate::protocol_endpoints::history::{seq_of, text_or_data, valid_arguments_or_empty};
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::openai::{error_body, is_model_refusal};
use crate::protocol_endpoints::relay::{EarlyEnd, has_answer};
use crate::protocol_endpoints::result::{OPENAI_RESULT_FIELD, is_result_part, result_beside_text};
use crate::protocol_endpoints::tokens::TokenCounts;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::record::questions::TaskQuestion;
use crate::tasks::record::{Task, TaskOutcome};

const RESTARTED_MESSAGE: &str = "the worker was lost while it was answering. Discard the partial answer, and send the request again";

pub struct ResponseEncoder {
    head: ResponseHead,
    supports_retraction: bool,
    /// The sequence number at which the task's previous response ended. This response contains only
    /// the parts after that number. It is `None` until the encoder has read that far.
    after_seq: Option<u64>,
    items: OutputItems,
    message: Option<StreamingOutputItem>,
    /// The messages that were closed because text with a different `phase` followed.
    closed_messages: Vec<StreamingOutputItem>,
    refusal: Option<StreamingOutputItem>,
    /// The open reasoning item, with the sequence number of its part.
    reasoning: Option<(u64, StreamingOutputItem)>,
    /// For each closed reasoning item, the sequence number of its part and its index in the output.
    closed_reasoning: Vec<(u64, usize)>,
    /// The number of bytes written of each part, by sequence number.
    sent_bytes: HashMap<u64, usize>,
    usage: Option<Object>,
    ended_at: Option<Timestamp>,
    /// The final response object, once the response has ended.
    final_response: Option<Object>,
}

/// Builds an error event that has the error's fields twice. OpenAI puts them in the event itself,
/// and the Open Responses specification puts them in `error`.
fn error_event(code: &str, message: &str) -> Object {
    let body = error_body("server_error", code, message, None);
    body.object("error")
        .with_defaults(body)
        .with("type", "error")
}

/// Represents a file as a citation at its position in the text, because the API has no output item
/// for files.
fn file_citation(file: &StreamPart, char_index: usize) -> Object {
    let url = file.string("url").unwrap_or_default();
    let name = file.string("name").unwrap_or_default();
    match FileReference::parse(&url).map(|reference| reference.file) {
        Some(id) => {
            object! { "type": "file_citation", "file_id": id, "filename": name, "index": char_index }
        }
        None => {
            object! { "type": "url_citation", "url": url, "title": name, "start_index": char_index, "end_index": char_index }
        }
    }
}

fn is_in_message(part: &StreamPart) -> bool {
    matches!(part.kind, PartKind::Text | PartKind::File) || !citations_in(part).is_empty()
}

impl ResponseEncoder {
    /// Creates the encoder for a stream. The client receives the events with numbers above
    /// `starting_after`.
    #[must_use]
    pub fn new(head: ResponseHead, starting_after: Option<u64>, supports_retraction: bool) -> Self {
        Self {
            after_seq: (head.id.number == 0).then_some(0),
            head,
            supports_retraction,
            items: OutputItems::starting_at(
                starting_after.map_or(0, |number| number.saturating_add(1)),
            ),
            message: None,
            closed_messages: Vec::new(),
            refusal: None,
            reasoning: None,
            closed_reasoning: Vec::new(),
            sent_bytes: HashMap::new(),
            usage: None,
            ended_at: None,
            final_response: None,
        }
    }

    /// Creates an encoder that writes no events. It serves callers that only wait for the response
    /// to end, or that only need the final object from `into_response`.
    #[must_use]
    pub fn silent(head: ResponseHead) -> Self {
        Self::new(head, Some(u64::MAX), true)
    }

    /// Returns the response object in its current state.
    #[must_use]
    pub fn into_response(mut self, output: &TaskOutput) -> Object {
        let parts = output.parts();
        let events = &mut Vec::new();
        let rounds = rounds_in(parts, self.head.respondent);
        let round = self.locate_round(&rounds);
        for part in parts {
            if round.is_none_or(|round| seq_of(part) < round.wait_seq) {
                self.write_part(part, events);
            }
        }

        match (round, output.ending()) {
            (Some(round), _) => self.finish_with_questions(round, events),
            (None, Some(ending)) => self.end(parts, ending, events),
            (None, None) => self.close_all("in_progress", events),
        }

        let is_queued = self.head.is_queued && parts.is_empty();
        self.final_response
            .take()
            .unwrap_or_else(|| self.response(if is_queued { "queued" } else { "in_progress" }))
    }

    fn response(&self, status: &str) -> Object {
        self.head
            .fields
            .clone()
            .with("status", status)
            .with("output", &self.items.output())
    }

    /// Records where this response starts, and returns the round of questions that ends it, if any.
    fn locate_round<'a, 'p>(
        &mut self,
        rounds: &'a [QuestionRound<'p>],
    ) -> Option<&'a QuestionRound<'p>> {
        let previous_round = self
            .head
            .id
            .number
            .checked_sub(1)
            .and_then(|index| rounds.get(index));
        self.after_seq = previous_round
            .map(|round| round.wait_seq)
            .or(self.after_seq);
        rounds.get(self.head.id.number)
    }

    fn close_reasoning(&mut self, status: &str, events: &mut Vec<Object>) {
        if let Some((seq, item)) = self.reasoning.take() {
            self.items.close(&item, status, events);
            self.closed_reasoning.push((seq, item.index));
        }
    }

    fn close_all(&mut self, status: &str, events: &mut Vec<Object>) {
        self.close_reasoning(status, events);
        for item in [self.message.take(), self.refusal.take()]
            .into_iter()
            .flatten()
        {
            self.items.close(&item, status, events);
        }
    }

    fn write_reasoning(&mut self, seq: u64, delta: &str, events: &mut Vec<Object>) {
        if self
            .reasoning
            .as_ref()
            .is_some_and(|(open, _)| *open != seq)
        {
            self.close_reasoning("completed", events);
        }

        let (_, item) = self.reasoning.get_or_insert_with(|| {
            (
                seq,
                self.items.open(
                    ItemContent::Reasoning,
                    REASONING_ID.format(self.head.id.task_id, seq),
                    None,
                    events,
                ),
            )
        });
        self.items.extend(item, delta, events);
    }

    /// Prepares for text with this `phase`, such as `commentary`. A message can have only one
    /// phase, so the current message is closed if it has text with another phase.
    fn enter_phase(&mut self, phase: Option<String>, events: &mut Vec<Object>) {
        if let Some(item) = self
            .message
            .take_if(|item| item.phase != phase && !item.text.is_empty())
        {
            self.items.close(&item, "completed", events);
            self.closed_messages.push(item);
        } else if let Some(item) = &mut self.message {
            item.phase = phase;
        }
    }

    /// Adds text, a file or citations to the current message.
    fn write_to_message(&mut self, part: &StreamPart, delta: &str, events: &mut Vec<Object>) {
        self.close_reasoning("completed", events);
        let begins_text = part.kind == PartKind::Text && delta.len() == part.text().len();
        if begins_text && !is_model_refusal(part) {
            self.enter_phase(phase_of(part), events);
        }

        let (open, content) = if is_model_refusal(part) {
            (&mut self.refusal, ItemContent::Refusal)
        } else {
            (&mut self.message, ItemContent::Text)
        };
        let item = open.get_or_insert_with(|| {
            self.items.open(
                content,
                MESSAGE_ID.format(self.head.id.task_id, seq_of(part)),
                phase_of(part),
                events,
            )
        });

        if begins_text {
            item.part_start = item.text.len();
        }

        if part.kind == PartKind::File {
            let annotation = file_citation(part, item.text.chars().count());
            self.items.annotate(item, annotation, events);
        } else if part.kind == PartKind::Raw {
            let preceding_chars = item.text[..item.part_start].chars().count();
            for annotation in citations_in(part) {
                self.items
                    .annotate(item, shift_citation(annotation, preceding_chars), events);
            }
        } else {
            self.items.extend(item, delta, events);
        }
    }

    /// Builds the output item that the client has to answer. A plain prompt has no such item.
    fn question_item(&self, asked: &RoundQuestion<'_>) -> Option<Object> {
        let task = self.head.id.task_id;
        let name = asked.call.and_then(|call| call.string("name"));
        let arguments = valid_arguments_or_empty(asked.call.map_or("", StreamPart::text));
        match asked.format {
            QuestionFormat::Call => Some(object! {
                "type": "function_call",
                "id": CALL_ITEM_ID.format(task, asked.index),
                "call_id": CALL_ID.format(task, asked.index),
                "name": name.as_deref().unwrap_or("tool"),
                "arguments": arguments,
                "status": "completed",
            }),
            QuestionFormat::Approval => Some(object! {
                "type": "mcp_approval_request",
                "id": APPROVAL_ID.format(task, asked.index),
                "server_label": SERVER_LABEL,
                "name": name.as_deref().unwrap_or(&asked.question.id),
                "arguments": arguments,
            }),
            QuestionFormat::Prompt => None,
        }
    }

    /// Ends the response with its questions. The prompt of an approval is also written as a
    /// message, because the approval item has no field for a prompt.
    fn finish_with_questions(&mut self, round: &QuestionRound<'_>, events: &mut Vec<Object>) {
        let mut has_text = self.message.is_some();
        self.close_all("completed", events);
        for asked in &round.questions {
            if asked.format != QuestionFormat::Call {
                let prompt = asked.prompt();
                let gap = if std::mem::replace(&mut has_text, true) {
                    "\n\n"
                } else {
                    ""
                };

                let mut item = self.items.open(
                    ItemContent::Text,
                    PROMPT_ID.format(self.head.id.task_id, asked.index),
                    None,
                    events,
                );
                self.items
                    .extend(&mut item, &format!("{gap}{prompt}"), events);
                self.items.close(&item, "completed", events);
            }

            if let Some(item) = self.question_item(asked) {
                self.items.add_complete(item, events);
            }
        }

        self.finish("response.completed", self.response("completed"), events);
    }

    fn finish(&mut self, kind: &str, response: Object, events: &mut Vec<Object>) {
        self.items
            .emit(events, || object! { "type": kind, "response": response });
        self.final_response = Some(response);
    }
}

impl Encoder for ResponseEncoder {
    const ENDS_WITH_DONE: bool = true;
    const NAMES_EVENTS: bool = true;
    const IS_REPEATABLE: bool = true;

    fn needs_usage(&self, _: &[StreamPart]) -> bool {
        true
    }

    fn set_usage(&mut self, ended: &Task, usage: &MeterAmounts) {
        self.ended_at = ended.ended_at;
        self.usage = TokenCounts::from_meters(usage).map(TokenCounts::responses_usage);
    }

    fn begin(&mut self, _: &[StreamPart], _: bool, events: &mut Vec<Object>) {
        let response = self.response("in_progress");
        for kind in ["response.created", "response.in_progress"] {
            self.items
                .emit(events, || object! { "type": kind, "response": response });
        }
    }

    fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        match part.kind {
            _ if self.after_seq.is_none_or(|after| seq <= after) || !part.is_own() => {}
            PartKind::Text | PartKind::Reasoning if !part.text().is_empty() => {
                match take_unsent_text(part.text(), self.sent_bytes.entry(seq).or_default()) {
                    "" => {}
                    delta if part.kind == PartKind::Reasoning => {
                        self.write_reasoning(seq, delta, events)
                    }
                    delta => self.write_to_message(part, delta, events),
                }
            }
            PartKind::File | PartKind::Raw
                if is_in_message(part) && !self.sent_bytes.contains_key(&seq) =>
            {
                self.sent_bytes.insert(seq, 0);
                self.write_to_message(part, "", events);
            }
            _ => {}
        }
    }

    /// Removes a crashed worker's text from the client. The API cannot remove only some of a
    /// message's text. The whole message is therefore retracted, and the text that is still valid
    /// is sent again in a new message.
    fn restart(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        let is_discarded = |seq: u64| discarded.iter().any(|part| seq_of(part) == seq);
        let is_written =
            |part: &StreamPart| is_in_message(part) && self.sent_bytes.contains_key(&seq_of(part));
        let loses_text = discarded.iter().any(is_written);
        if loses_text && !self.supports_retraction && self.items.will_send_next_event() {
            // This event is not part of the response, so it repeats the previous event's number.
            let number = self.items.next_number.saturating_sub(1);
            events.push(
                error_event("stream_restarted", RESTARTED_MESSAGE).with("sequence_number", &number),
            );
            return ResponseFlow::End;
        }

        if let Some((_, item)) = self.reasoning.take_if(|(seq, _)| is_discarded(*seq)) {
            self.items.retract(&item, events);
        }

        for (_, index) in self
            .closed_reasoning
            .extract_if(.., |(seq, _)| is_discarded(*seq))
        {
            self.items.remove(index);
        }

        if loses_text {
            for item in std::mem::take(&mut self.closed_messages) {
                self.items.retract(&item, events);
                self.items.remove(item.index);
            }

            for item in [self.message.take(), self.refusal.take()]
                .into_iter()
                .flatten()
            {
                self.items.retract(&item, events);
            }

            for part in kept.iter().filter(|part| is_in_message(part)) {
                self.sent_bytes.remove(&seq_of(part));
                self.write_part(part, events);
            }
        }

        ResponseFlow::Continue
    }

    /// Removes a draft that the worker has replaced with a final text. Some clients cannot remove
    /// text that they have received, so they end up with both texts. That is better than sending
    /// them an error, which would fail every request to a worker that writes drafts.
    fn retract_replaced(
        &mut self,
        kept: &[StreamPart],
        replaced: &[StreamPart],
        events: &mut Vec<Object>,
    ) {
        if self.supports_retraction {
            self.restart(kept, replaced, events);
        }
    }

    fn wait(
        &mut self,
        parts: &[StreamPart],
        _: &[TaskQuestion],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        let rounds = rounds_in(parts, self.head.respondent);
        let Some(round) = self.locate_round(&rounds) else {
            return ResponseFlow::Continue;
        };
        self.finish_with_questions(round, events);
        ResponseFlow::End
    }

    /// Usage is reported only here, in a task's last response, because Muster knows only the total
    /// for the whole task. Clients add up the usage of all responses, so they would count too much
    /// if earlier responses reported the total too.
    fn end(&mut self, parts: &[StreamPart], ending: &TaskOutcome, events: &mut Vec<Object>) {
        let is_completed = has_answer(parts, ending);
        if is_completed
            && !parts.iter().any(StreamPart::is_answer_text)
            && let Some(output) = parts.iter().rfind(|part| is_result_part(part))
        {
            self.write_to_message(output, &text_or_data(output).unwrap_or_default(), events);
        }

        let early_end = EarlyEnd::find_in_parts(parts);
        let is_full_answer = is_completed && early_end.is_none();
        self.close_all(
            if is_full_answer {
                "completed"
            } else {
                "incomplete"
            },
            events,
        );
        let (kind, response) = if is_full_answer {
            let completed_at = self.ended_at.map(|at| at.unix_ms() / 1_000);
            (
                "response.completed",
                self.response("completed")
                    .with("completed_at", &completed_at),
            )
        } else if is_completed {
            let reason = if early_end == Some(EarlyEnd::ContentFilter) {
                "content_filter"
            } else {
                "max_output_tokens"
            };
            let details = object! { "reason": reason };
            (
                "response.incomplete",
                self.response("incomplete")
                    .with("incomplete_details", &details),
            )
        } else {
            let (code, message) = error_type_and_message(ending);
            let error = object! { "code": code, "message": message };
            (
                "response.failed",
                self.response(ending.status.as_str()).with("error", &error),
            )
        };

        let response = response
            .with("usage", &self.usage)
            .with(OPENAI_RESULT_FIELD, &result_beside_text(parts, ending));
        self.finish(kind, response, events);
    }

    fn interruption_event(&self) -> Object {
        error_event(INTERRUPTED, INTERRUPTED)
    }
}

/// Returns the error body for a response that has failed, or `None` if the response has no error.
/// The body is sent to clients that do not stream.
#[must_use]
pub fn error_body_for(response: &Object) -> Option<Object> {
    let cause = response.object("error").unless_empty()?;
    Some(error_body(
        "server_error",
        &cause.text("code"),
        &cause.text("message"),
        None,
    ))
}

#[cfg(test)]
mod tests;
