//! Sends a task's output to a Chat Completions client, either as a stream of chunks or as one
//! completion.
//!
//! The tool calls that the worker runs itself are omitted, because the client would try to run
//! them. A task can span several completions: each one ends when the task asks the client a
//! question.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::Serialize;

use super::client_calls::{call_id, find_client_calls};
use super::deltas::MergedDeltas;
use super::messages::write_call;
use super::request::CompletionRequest;
use super::{
    OPENAI, REFUSAL_FIELD, error_body, is_model_refusal, is_provider_rejection,
    provider_rejection_body,
};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::protocol_endpoints::citations::{URL_CITATION, citations_in, shift_citation};
use crate::protocol_endpoints::follower::{
    Encoder, INTERRUPTED, ResponseFlow, StreamFollower, TaskOutput, error_type_and_message,
    take_unsent_text,
};
use crate::protocol_endpoints::history::{seq_of, text_or_data};
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::{describe_wait, questions_for};
use crate::protocol_endpoints::relay::{EarlyEnd, has_answer};
use crate::protocol_endpoints::result::{OPENAI_RESULT_FIELD, is_result_part, result_beside_text};
use crate::protocol_endpoints::tokens::{TokenCounts, chat_usage};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::record::questions::{Respondent, TaskQuestion};
use crate::tasks::record::{Task, TaskOutcome};

pub struct CompletionEncoder {
    task_id: TaskId,
    /// The fields that every chunk has.
    common_fields: Object,
    respondent: Respondent,
    wants_usage: bool,
    /// This completion contains only the parts after this sequence number. The task's earlier
    /// completions have already delivered the others.
    after_seq: u64,
    /// How many bytes of each part have been sent, by the part's sequence number.
    sent_bytes: HashMap<u64, usize>,
    has_content: bool,
    /// The `finish_reason` and `usage` to report. For a task that was relayed to a model server,
    /// these values come from that server.
    summary: Object,
}

/// The `choices` entry of a chunk that carries a token. These chunks are by far the most common, so
/// the entry has its own struct, which serializes faster than an `Object`.
#[derive(Serialize)]
struct TokenChoice<'a> {
    index: u8,
    delta: BTreeMap<&'a str, &'a str>,
    finish_reason: (),
}

impl CompletionEncoder {
    #[must_use]
    pub fn new(
        request: &CompletionRequest,
        task_id: TaskId,
        after_seq: u64,
        respondent: Respondent,
        now: Timestamp,
    ) -> Self {
        let id = if after_seq == 0 {
            format!("chatcmpl-{task_id}")
        } else {
            format!("chatcmpl-{task_id}-{after_seq}")
        };
        let common_fields = object! { "id": id, "object": "chat.completion.chunk", "created": now.unix_ms() / 1_000, "model": request.model };
        let wants_usage = request.wants_usage || !request.is_streamed;
        Self {
            task_id,
            common_fields,
            respondent,
            wants_usage,
            after_seq,
            sent_bytes: HashMap::new(),
            has_content: false,
            summary: Object::default(),
        }
    }

    fn chunk(&self, choice: Object) -> Object {
        let defaults =
            object! { "index": 0, "delta": Object::default() }.with_nullable("finish_reason", None);
        self.common_fields
            .clone()
            .with("choices", &[choice.with_defaults(defaults)])
    }

    fn write_token(&mut self, field: &str, text: &str, events: &mut Vec<Object>) {
        if !text.is_empty() {
            self.has_content |= field == "content";
            events.push(self.common_fields.clone().with(
                "choices",
                &[TokenChoice {
                    index: 0,
                    delta: [(field, text)].into(),
                    finish_reason: (),
                }],
            ));
        }
    }

    fn write_text(&mut self, part: &StreamPart, delta: &str, events: &mut Vec<Object>) {
        // More text means that the answer has continued, so the earlier finish reason no longer
        // applies.
        if !delta.is_empty() && self.summary.has("finish_reason") {
            self.summary = self.summary.only(&["usage"]);
        }

        self.write_token(
            if is_model_refusal(part) {
                REFUSAL_FIELD
            } else {
                "content"
            },
            delta,
            events,
        );
    }

    /// Returns the citations that came from other protocols. They are all sent in one chunk,
    /// because clients keep only the last list of annotations that they receive.
    fn annotations(&self, parts: &[StreamPart]) -> Vec<Object> {
        let mut annotations = Vec::new();
        let mut text_start = 0;
        let mut text_end = 0;
        for part in parts
            .iter()
            .filter(|part| seq_of(part) > self.after_seq && part.is_own())
        {
            if part.is_answer_text() && !is_model_refusal(part) {
                text_start = text_end;
                text_end += part.text().chars().count();
            } else if OPENAI.raw_event(part).is_none() {
                for citation in citations_in(part)
                    .into_iter()
                    .filter(|citation| citation.kind() == URL_CITATION)
                {
                    let fields = shift_citation(citation, text_start).without(&["type"]);
                    annotations.push(object! { "type": URL_CITATION, "url_citation": fields });
                }
            }
        }

        annotations
    }

    fn finish(&self, reason: &str, parts: &[StreamPart], events: &mut Vec<Object>) {
        let annotations = self.annotations(parts);
        if !annotations.is_empty() {
            events.push(self.chunk(object! { "delta": object! { "annotations": annotations } }));
        }

        events.push(self.chunk(object! { "finish_reason": reason }));
        if self.wants_usage && self.summary.has("usage") {
            events.push(
                self.common_fields
                    .clone()
                    .with("choices", &[(); 0])
                    .with_defaults(self.summary.only(&["usage"])),
            );
        }
    }

    /// Returns the completion for a client that does not stream, or the error body if the task
    /// failed.
    pub fn into_completion(self, output: TaskOutput) -> Result<Object, Object> {
        let mut completion = self.common_fields.clone().with("object", "chat.completion");
        let mut message = MergedDeltas::default();
        let mut logprobs = MergedDeltas::default();
        let mut choice = object! { "index": 0 };
        for chunk in StreamFollower::new(self, output, Vec::new()).take_events() {
            if chunk.has("error") {
                return Err(chunk);
            }
            completion.update(chunk.only(&["usage", OPENAI_RESULT_FIELD]));
            for chunk_choice in chunk.objects("choices") {
                message.add(&chunk_choice.object("delta"));
                logprobs.add(&chunk_choice.object("logprobs"));
                choice.update(chunk_choice.only(&["finish_reason"]));
            }
        }

        let message = message.into_object();
        let calls: Vec<Object> = message
            .objects("tool_calls")
            .iter()
            .map(|call| call.without(&["index"]))
            .collect();
        let without_text = Object::default().with_nullable(
            "content",
            calls.is_empty().then(|| Json::from_value("")).as_ref(),
        );
        let message = message
            .with("tool_calls", &Some(calls).filter(|calls| !calls.is_empty()))
            .with_defaults(without_text);

        Ok(completion.with(
            "choices",
            &[choice
                .with("message", &message)
                .with("logprobs", &logprobs.into_object().unless_empty())],
        ))
    }
}

impl Encoder for CompletionEncoder {
    const ENDS_WITH_DONE: bool = true;

    /// Returns whether the token usage must be taken from the task's meters. That is the case if
    /// the client wants the usage, and no part reports it. A part reports the usage only if the
    /// task was relayed to a model server.
    fn needs_usage(&self, parts: &[StreamPart]) -> bool {
        self.wants_usage
            && !parts.iter().any(|part| {
                OPENAI
                    .raw_event(part)
                    .is_some_and(|event| event.has("usage"))
            })
    }

    fn set_usage(&mut self, _: &Task, usage: &MeterAmounts) {
        self.summary.set(
            "usage",
            &TokenCounts::from_meters(usage).map(|tokens| chat_usage(&tokens.responses_usage())),
        );
    }

    fn begin(&mut self, parts: &[StreamPart], _: bool, events: &mut Vec<Object>) {
        events.push(self.chunk(object! { "delta": object! { "role": "assistant" } }));
        for part in parts {
            self.write_part(part, events);
        }
    }

    fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let mut delta = || {
            take_unsent_text(
                part.text(),
                self.sent_bytes.entry(seq_of(part)).or_default(),
            )
        };
        match part.kind {
            _ if seq_of(part) <= self.after_seq || !part.is_own() => {}
            PartKind::Text => {
                let delta = delta();
                self.write_text(part, delta, events);
            }
            PartKind::Reasoning => {
                let delta = delta();
                let is_renamed = OPENAI.extra_fields(part).text("field") == "reasoning";
                let field = if is_renamed {
                    "reasoning"
                } else {
                    "reasoning_content"
                };
                self.write_token(field, delta, events);
            }
            PartKind::Data if !self.has_content && is_result_part(part) => {
                self.write_token("content", &text_or_data(part).unwrap_or_default(), events);
            }
            PartKind::Raw => {
                let event = OPENAI.raw_event(part).unwrap_or_default();
                self.summary.update(event.only(&["finish_reason", "usage"]));
                let delta = event
                    .object("delta")
                    .without(&["role", "content", "tool_calls"])
                    .unless_empty();
                events.extend(
                    event
                        .only(&["logprobs"])
                        .with("delta", &delta)
                        .unless_empty()
                        .map(|choice| self.chunk(choice)),
                );
            }
            _ => {}
        }
    }

    fn restart(
        &mut self,
        _: &[StreamPart],
        discarded: &[StreamPart],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        let discards_sent_text = discarded
            .iter()
            .any(|part| part.is_answer_text() && self.sent_bytes.contains_key(&seq_of(part)));
        if !discards_sent_text {
            return ResponseFlow::Continue;
        }

        let message = "the worker has taken back part of its answer, and this protocol \
            cannot retract streamed text. Discard the partial answer and send the request again";
        events.push(error_body(
            "server_error",
            "stream_restarted",
            message,
            None,
        ));
        ResponseFlow::End
    }

    fn retract_replaced(&mut self, _: &[StreamPart], _: &[StreamPart], _: &mut Vec<Object>) {}

    fn wait(
        &mut self,
        parts: &[StreamPart],
        open: &[TaskQuestion],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        let open_ids: HashSet<&str> = open.iter().map(|question| &*question.id).collect();
        let mut calls = Vec::new();
        for client_call in find_client_calls(parts)
            .iter()
            .filter(|client_call| open_ids.contains(&*client_call.question_id))
        {
            calls.push(
                write_call(client_call.call, &call_id(self.task_id, client_call.index))
                    .with("index", &calls.len()),
            );
        }

        events.extend(
            calls
                .iter()
                .map(|call| self.chunk(object! { "delta": object! { "tool_calls": [call] } })),
        );

        if calls.is_empty() {
            // The protocol has no way to ask a question, so the question is appended as text.
            let separator = if self.has_content { "\n\n" } else { "" };
            let shown = questions_for(open, self.respondent);
            let text = format!("{}{}", separator, describe_wait(&shown, parts));
            self.write_token("content", &text, events);
            self.finish("stop", parts, events);
        } else {
            self.finish("tool_calls", parts, events);
        }

        ResponseFlow::End
    }

    fn end(&mut self, parts: &[StreamPart], ending: &TaskOutcome, events: &mut Vec<Object>) {
        if has_answer(parts, ending) {
            // The remaining chunks carry the result, because clients keep the last chunk's fields.
            self.common_fields
                .set(OPENAI_RESULT_FIELD, &result_beside_text(parts, ending));
            let default_reason =
                EarlyEnd::find_in_parts(parts).map_or("stop", EarlyEnd::finish_reason);
            return self.finish(
                self.summary
                    .string("finish_reason")
                    .as_deref()
                    .unwrap_or(default_reason),
                parts,
                events,
            );
        }

        let (code, message) = error_type_and_message(ending);
        events.push(if is_provider_rejection(ending) {
            provider_rejection_body(ending)
        } else {
            error_body("server_error", &code, &message, None)
        });
    }

    fn interruption_event(&self) -> Object {
        error_body("server_error", INTERRUPTED, INTERRUPTED, None)
    }
}

#[cfg(test)]
mod tests;
