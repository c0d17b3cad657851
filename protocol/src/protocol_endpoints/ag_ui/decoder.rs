//! Lets `muster connect` forward a task to an AG-UI server. It builds the request for one run, and
//! converts the run's events into parts.

use std::collections::{HashMap, HashSet};

use super::messages::{INSTRUCTION_ROLES, MessageList};
use super::request::{approves, parse_message, result_extra};
use super::{AG_UI, REQUEST_FIELDS, langgraph, state};
use crate::base::error_code::Refusal;
use crate::base::idempotency::derive_id;
use crate::protocol_endpoints::history::{
    ChatMessage, are_arguments_complete, data_part, valid_arguments_or_empty,
};
use crate::protocol_endpoints::object::{Object, invalid_field_error, object};
use crate::protocol_endpoints::questions::{calls_without_result, questions_in};
use crate::protocol_endpoints::relay::messages::{
    NO_ANSWER, NO_MESSAGE, merge_messages, with_alternating_roles,
};
use crate::protocol_endpoints::relay::{
    RelayFailure, RelayOutcome, RelayRequest, RelayedTask, ResponseDecoder, tool_question,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, TaskQuestion};

/// The fields that are dropped from every event. They differ from event to event, so keeping them
/// would prevent consecutive deltas from being merged. `rawEvent` can also be large, because some
/// servers put an entire model response into it.
const DROPPED_EVENT_FIELDS: &[&str] = &["timestamp", "rawEvent"];
/// The event fields whose values are stored in a part's standard fields. They are not stored a
/// second time in the part's `extra`.
const FIELDS_STORED_IN_PART: &[&str] = &[
    "type",
    "delta",
    "role",
    "toolCallId",
    "toolCallName",
    "subagentRunId",
];

#[must_use]
pub fn build_request(relayed: &RelayedTask) -> RelayRequest {
    let mut history = relayed.messages();
    for call in history
        .iter_mut()
        .flat_map(|message| &mut message.parts)
        .filter(|part| part.kind == PartKind::ToolCall)
    {
        call.text = Some(valid_arguments_or_empty(call.text()).into());
    }

    let messages = messages_for_model(&history);
    let turns = relayed.earlier_turns.iter().chain([&relayed.turn]);

    // If the end user is not allowed to set the state, ignore any state that their client sent.
    let state_events = if relayed.forbids_option("state") {
        state::from_last_snapshot(
            turns
                .flat_map(|turn| state::events_for_turn(None, &turn.parts))
                .collect(),
        )
    } else {
        state::events_for_turns(turns)
    };

    let options = langgraph::with_answer(
        relayed.allowed_options(AG_UI, REQUEST_FIELDS),
        &relayed.turn.parts,
    );
    let run_id = uuid::Builder::from_random_bytes(derive_id(&[
        relayed.turn.id.as_bytes(),
        &relayed.attempt.to_be_bytes(),
    ]));

    let body = object! {
        "threadId": relayed.thread_id,
        "runId": run_id.into_uuid().to_string(),
        "messages": messages,
        "state": state::apply(&state_events),
        "resume": Some(resume_entries(&relayed.turn.parts)).filter(|entries| !entries.is_empty()),
    };

    let defaults = object! { "tools": [(); 0], "context": [(); 0], "forwardedProps": Object::default(), "protocolVersion": "1.0" };
    let open_calls = calls_without_result(&relayed.turn.parts);
    let decoder = RunDecoder {
        client_tools: options
            .objects("tools")
            .iter()
            .filter_map(|tool| tool.string("name"))
            .collect(),
        seen_message_ids: messages
            .iter()
            .filter_map(|message| message.string("id"))
            .collect(),
        earlier_call_ids: open_calls.clone(),
        open_call_ids: open_calls,
        is_from_end_user: relayed.is_from_end_user,
        ..RunDecoder::default()
    };
    (
        body.with_defaults(options).with_defaults(defaults),
        Box::new(decoder),
    )
}

/// Converts the history into messages that a model accepts.
///
/// Consecutive assistant messages are merged, but only if Muster generated their ids. A message
/// with an id from the server stays separate, because the server may look for that id.
fn messages_for_model(history: &[ChatMessage]) -> Vec<Object> {
    let mut messages = MessageList::from_history(history).to_messages();
    messages.retain(|message| message.text("role") != "activity");
    let mut is_before_user = false;
    for message in messages.iter_mut().rev() {
        let role = message.text("role").into_owned();
        let has_items = !message.objects("content").is_empty() || message.has("toolCalls");
        let is_blank = !has_items && message.text("content").trim().is_empty();
        match role.as_str() {
            "user" if is_blank => message.set("content", NO_MESSAGE),
            "assistant" if is_blank && is_before_user => message.set("content", NO_ANSWER),
            _ => {}
        }
        is_before_user = role == "user" || is_before_user && role == "reasoning";
    }

    let history_ids: HashSet<&str> = history.iter().map(ChatMessage::id).collect();
    let has_generated_id = |message: &Object| {
        let id = message.text("id");
        let is_generated = history_ids.contains(&*id)
            || id
                .rsplit_once('-')
                .is_some_and(|(prefix, _)| history_ids.contains(prefix));
        is_generated && message.text("role") == "assistant" && !message.has("subagentRunId")
    };

    let groups = messages.chunk_by(|message, next| {
        !message.has("toolCalls") && has_generated_id(message) && has_generated_id(next)
    });
    with_alternating_roles(
        groups.map(merge_messages),
        |role, text, id| object! { "id": id, "role": role, "content": text },
    )
}

/// Builds the request's `resume` entries from the `answer` parts at the end of the task's output.
/// Answers that are followed by other output have already been sent, so they get no entry.
fn resume_entries(parts: &[StreamPart]) -> Vec<Object> {
    let questions: Vec<TaskQuestion> = parts
        .iter()
        .flat_map(questions_in)
        .filter(|question| {
            question.kind != QuestionKind::Tool && langgraph::interrupt_event(question).is_none()
        })
        .collect();

    let answers_start = parts
        .iter()
        .rposition(|part| part.kind != PartKind::Answer)
        .map_or(0, |index| index + 1);
    let resume_entry = |answer: &StreamPart| {
        let question = questions
            .iter()
            .find(|question| answer.string("question").as_ref() == Some(&question.id))?;
        let id = AG_UI
            .fields_in(question.extra.as_ref())
            .string("id")
            .unwrap_or_else(|| question.id.clone());

        let original_entry = AG_UI
            .extra_fields(answer)
            .only(&["status", "payload", "metadata"]);
        let is_approval = question.kind == QuestionKind::Approval;
        let resume_entry = match answer.get("value") {
            // If the answer came from an AG-UI client, that client sent its own `resume` entry,
            // which is forwarded unchanged. For an approval, the entry is forwarded only if its
            // decision (approved or denied) matches the answer that Muster stored.
            _ if original_entry.has("status")
                && (!is_approval || approves(&original_entry) == answer.is_true("value")) =>
            {
                original_entry
            }
            None => object! { "status": "cancelled" },
            Some(value)
                if is_approval
                    && Object::from_json(question.schema.as_ref()).kind() != "boolean" =>
            {
                object! { "status": "resolved", "payload": object! { "approved": value, "reason": answer.get("reason") } }
            }
            Some(value) => object! { "status": "resolved", "payload": value },
        };
        Some(resume_entry.with("interruptId", &id))
    };
    parts[answers_start..]
        .iter()
        .filter_map(resume_entry)
        .collect()
}

/// A text, reasoning or tool call that has started but not ended.
struct OpenItem {
    id: String,
    /// A part without text, which is copied for each delta of this item.
    part: StreamPart,
    /// Whether the deltas arrive as `…_CHUNK` events, which have no matching end event.
    is_chunked: bool,
    has_text: bool,
}

#[derive(Default)]
struct RunDecoder {
    open_items: Vec<OpenItem>,
    /// The ids of the tool calls that have no result yet.
    open_call_ids: Vec<String>,
    /// The ids of the calls that were already open before this run. Some servers repeat the events
    /// of these calls, and the decoder ignores the repeats.
    earlier_call_ids: Vec<String>,
    /// The tool name of each call in this run, by call id.
    tool_names: HashMap<String, String>,
    /// The arguments received so far for each call in this run, by call id.
    arguments: HashMap<String, String>,
    /// The names of the tools that the client runs.
    client_tools: HashSet<String>,
    is_from_end_user: bool,
    seen_message_ids: HashSet<String>,
    langgraph_question: Option<TaskQuestion>,
    has_results: bool,
    has_text: bool,
}

impl RunDecoder {
    /// Called when a message begins. If all earlier tool calls have their results, the model is
    /// starting a new step, so this writes a `step` part. That part marks the output so far as
    /// finished, so that the output is kept if the task has to run again.
    fn start_step_if_needed(&mut self, parts: &mut Vec<StreamPart>) {
        if self.open_call_ids.is_empty()
            && self.open_items.is_empty()
            && std::mem::take(&mut self.has_results)
        {
            parts.push(StreamPart::new(PartKind::Step));
        }
    }

    /// Starts a text, reasoning or tool call, and returns its index in `open_items`.
    fn start_item(
        &mut self,
        kind: PartKind,
        id: String,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<usize, Refusal> {
        self.start_step_if_needed(parts);
        let part = StreamPart::new(kind)
            .with("id", &id)
            .with_some("parent", event.string("subagentRunId"));
        let mut extra = event.without(FIELDS_STORED_IN_PART);
        let mut first = part.clone();
        if kind == PartKind::ToolCall {
            let name: String = event.required("toolCallName")?;
            first = first.with("name", &name);
            // Without a `parentMessageId`, an AG-UI client creates a message with the call's id.
            extra = extra.with_defaults(object! { "parentMessageId": id });
            self.tool_names.insert(id.clone(), name);
            self.open_call_ids.push(id.clone());
        }

        self.seen_message_ids.insert(id.clone());
        parts.push(AG_UI.with_extra(first, extra));
        self.open_items.push(OpenItem {
            id,
            part,
            is_chunked: event.kind().ends_with("_CHUNK"),
            has_text: false,
        });
        Ok(self.open_items.len() - 1)
    }

    fn decode_item_event(
        &mut self,
        kind: PartKind,
        stage: &str,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        let id_field = if kind == PartKind::ToolCall {
            "toolCallId"
        } else {
            "messageId"
        };
        let id: Option<String> = event.optional(id_field)?;
        if kind == PartKind::ToolCall
            && id
                .as_ref()
                .is_some_and(|id| self.earlier_call_ids.contains(id))
        {
            return Ok(());
        }

        let is_event_target = |open: &OpenItem| {
            open.part.kind == kind && id.as_ref().map_or(open.is_chunked, |id| *id == open.id)
        };
        let index = match (self.open_items.iter().rposition(is_event_target), stage) {
            (Some(index), _) => index,
            (None, "START" | "CHUNK") => {
                self.end_chunked_items(event, kind == PartKind::ToolCall, parts);
                self.start_item(kind, event.required(id_field)?, event, parts)?
            }
            (None, _) => {
                return Err(invalid_field_error(
                    id_field,
                    "must refer to a message or tool call that has already started",
                ));
            }
        };

        let delta: Option<String> = if matches!(stage, "CONTENT" | "ARGS") {
            Some(event.required("delta")?)
        } else {
            event.optional("delta")?
        };
        let metadata = event.only(&["metadata"]);
        if stage == "END" {
            parts.push(AG_UI.with_extra(
                self.open_items.remove(index).part.with("done", &true),
                metadata,
            ));
        } else if let Some(delta) = delta.filter(|delta| !delta.is_empty()) {
            let open = &mut self.open_items[index];
            if kind == PartKind::ToolCall {
                self.arguments
                    .entry(open.id.clone())
                    .or_default()
                    .push_str(&delta);
            }

            // A snapshot ends the current part. The first delta after a snapshot therefore starts a
            // new part, which needs the message id again.
            let starts_part =
                kind != PartKind::ToolCall && !std::mem::replace(&mut open.has_text, true);
            let id = starts_part.then_some(&open.id);
            self.has_text |= kind == PartKind::Text;
            parts.push(AG_UI.with_extra(
                open.part.clone().with_text(delta),
                metadata.with("messageId", &id),
            ));
        }

        Ok(())
    }

    /// Ends the items that were streamed as `…_CHUNK` events, which have no end event of their own.
    /// Only the items of the agent that sent `event` are ended. If `keeps_calls` is true, tool
    /// calls stay open, because more chunks of parallel calls may follow.
    fn end_chunked_items(
        &mut self,
        event: &Object,
        keeps_calls: bool,
        parts: &mut Vec<StreamPart>,
    ) {
        let has_ended = |open: &mut OpenItem| {
            open.is_chunked
                && open.part.get("parent") == event.get("subagentRunId")
                && !(keeps_calls && open.part.kind == PartKind::ToolCall)
        };
        parts.extend(
            self.open_items
                .extract_if(.., has_ended)
                .map(|open| open.part.with("done", &true)),
        );
    }

    fn decode_tool_result(
        &mut self,
        message: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        let call_id: String = message.required("toolCallId")?;
        self.end_chunked_items(message, false, parts);
        self.open_call_ids.retain(|open| *open != call_id);
        self.earlier_call_ids.retain(|earlier| *earlier != call_id);
        self.has_results = true;
        self.has_text = false;

        let result = StreamPart::new(PartKind::ToolResult)
            .with("call", &call_id)
            .with("output", &message.json("content"));
        parts.push(AG_UI.with_extra(
            result.with_some("parent", message.string("subagentRunId")),
            result_extra(message),
        ));
        Ok(())
    }

    /// Decodes a `MESSAGES_SNAPSHOT`. Some servers send tool results, or their whole answer, only
    /// in a snapshot. That content is extracted into parts, so that clients of other protocols see
    /// it.
    fn decode_snapshot(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        for open in self
            .open_items
            .iter_mut()
            .filter(|open| open.part.kind != PartKind::ToolCall)
        {
            if std::mem::take(&mut open.has_text) {
                parts.push(open.part.clone().with("done", &true));
            }
        }

        let messages = event.list("messages")?;
        let answer_start = messages
            .iter()
            .rposition(|message| message.text("role") == "user")
            .map_or(0, |index| index + 1);

        // A text that was already streamed may have a different id in the snapshot. To avoid a
        // duplicate, no assistant message is taken from the snapshot once text has been streamed.
        let has_streamed = self.has_text;
        for message in &messages[answer_start..] {
            let is_new = self.seen_message_ids.insert(message.text("id").into());
            let has_streamed_call = message
                .objects("toolCalls")
                .iter()
                .any(|call| self.tool_names.contains_key(&*call.text("id")));
            match &*message.text("role") {
                "tool"
                    if self
                        .open_call_ids
                        .iter()
                        .any(|call| *call == message.text("toolCallId")) =>
                {
                    self.decode_tool_result(message, parts)?
                }
                "assistant" if is_new && !has_streamed && !has_streamed_call => {
                    let message_parts = parse_message(message)?.parts;
                    self.start_step_if_needed(parts);
                    self.open_call_ids
                        .extend(calls_without_result(&message_parts));
                    parts.extend(message_parts);
                }
                _ => {}
            }
        }

        // A server's snapshot repeats the system and developer messages that the backend sent. If
        // an end user submitted the task, remove those messages, because the end user can read
        // every part.
        let is_visible = |message: &&Object| {
            !self.is_from_end_user || !INSTRUCTION_ROLES.contains(&&*message.text("role"))
        };
        let visible_messages: Vec<Object> = messages.iter().filter(is_visible).cloned().collect();
        parts.push(AG_UI.raw_part(&event.clone().with("messages", &visible_messages)));
        Ok(())
    }

    fn decode_run_finished(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<RelayOutcome, Refusal> {
        let mut open_arguments = self
            .open_call_ids
            .iter()
            .filter_map(|call| self.arguments.get(call));
        let outcome = event.object("outcome");
        if outcome.kind() != "cancelled"
            && !open_arguments.all(|arguments| are_arguments_complete(arguments))
        {
            parts.extend(failed_run_usage(event));
            return Ok(RelayOutcome::Failed(RelayFailure::incomplete_tool_call()));
        }

        parts.extend(
            self.open_items
                .drain(..)
                .map(|open| open.part.with("done", &true)),
        );
        let other_fields = event
            .without(&["type", "threadId", "runId", "outcome"])
            .unless_empty();
        parts.extend(
            other_fields
                .map(|other_fields| AG_UI.raw_part(&other_fields.with("type", "RUN_FINISHED"))),
        );
        if outcome.kind() == "cancelled" {
            return Ok(RelayOutcome::Failed(RelayFailure::permanent(
                "server_error",
                "the AG-UI server cancelled its run before the answer was complete",
            )));
        }

        let interrupts = outcome.list("interrupts")?;
        if let Some(question) = self.langgraph_question.take()
            && interrupts.is_empty()
        {
            return Ok(RelayOutcome::NeedsAnswers(vec![question]));
        }

        let pending_call_ids: Vec<String> = outcome
            .json("pendingToolCallIds")
            .parse()
            .unwrap_or_default();
        let is_for_client =
            |call: &&String| match (pending_call_ids.is_empty(), interrupts.is_empty()) {
                (false, _) => pending_call_ids.contains(call),
                (true, true) => !self.earlier_call_ids.contains(call),
                // The run ended with questions for the user, which AG-UI calls interrupts. An open
                // tool call goes to the client only if the client declared that tool and no
                // question is about the call. The server runs the other calls itself, once the
                // questions are answered.
                (true, false) => {
                    self.tool_names
                        .get(*call)
                        .is_some_and(|tool| self.client_tools.contains(tool))
                        && interrupts
                            .iter()
                            .all(|interrupt| interrupt.text("toolCallId") != **call)
                }
            };

        let mut questions: Vec<TaskQuestion> = interrupts
            .iter()
            .map(question_from_interrupt)
            .collect::<Result<_, _>>()?;
        questions.extend(
            self.open_call_ids
                .iter()
                .filter(is_for_client)
                .map(|call| tool_question(call)),
        );

        Ok(if questions.is_empty() {
            RelayOutcome::Completed(event.get("result").cloned())
        } else {
            RelayOutcome::NeedsAnswers(questions)
        })
    }
}

/// Returns the usage of a failed run as a part, because providers also bill for runs that fail.
fn failed_run_usage(event: &Object) -> Option<StreamPart> {
    event
        .has("usage")
        .then(|| AG_UI.raw_part(&event.only(&["usage"]).with("type", "RUN_ERROR")))
}

fn question_from_interrupt(interrupt: &Object) -> Result<TaskQuestion, Refusal> {
    Ok(TaskQuestion {
        kind: if interrupt.text("reason") == "tool_call" {
            QuestionKind::Approval
        } else {
            QuestionKind::Input
        },
        call: interrupt.optional("toolCallId")?,
        schema: interrupt.get("responseSchema").cloned(),
        extra: AG_UI.wrap(interrupt.without(&["message", "responseSchema"])),
        ..TaskQuestion::input(interrupt.required("id")?, interrupt.optional("message")?)
    })
}

fn sub_agent_part(stage: &str, event: &Object) -> Result<StreamPart, Refusal> {
    let status = match stage {
        "STARTED" => "in_progress",
        "ERROR" => "failed",
        _ if event.object("outcome").kind() == "suspended" => "pending",
        _ => "completed",
    };
    let part = StreamPart::new(PartKind::Task)
        .with("id", &event.required::<String>("subagentRunId")?)
        .with("status", status)
        .with_some("name", event.string("name"))
        .with_some("parent", event.string("parentSubagentRunId"))
        .with_some("done", (stage != "STARTED").then_some(true));

    Ok(AG_UI.with_extra(
        part,
        event.without(&["type", "subagentRunId", "name", "parentSubagentRunId"]),
    ))
}

impl ResponseDecoder for RunDecoder {
    fn decode_event(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal> {
        let kind: String = event.required("type")?;
        let event = &event.filter(|name| {
            !DROPPED_EVENT_FIELDS.contains(&name) && (event.has(name) || name == "snapshot")
        });

        match kind.rsplit_once('_').unwrap_or((&kind, "")) {
            ("RUN", "STARTED") => {}
            ("RUN", "FINISHED") => return self.decode_run_finished(event, parts).map(Some),
            ("RUN", "ERROR") => {
                parts.extend(failed_run_usage(event));
                let code = event
                    .string("code")
                    .unwrap_or_else(|| "server_error".into());
                let failure = RelayFailure::permanent(&code, event.text("message"));
                return Ok(Some(RelayOutcome::Failed(failure.retried_if_overloaded())));
            }
            ("TOOL_CALL", "RESULT") => {
                self.decode_tool_result(&event.clone().with("id", &event.get("messageId")), parts)?
            }
            ("TOOL_CALL", stage) => {
                self.decode_item_event(PartKind::ToolCall, stage, event, parts)?
            }
            ("TEXT_MESSAGE", stage) => {
                self.decode_item_event(PartKind::Text, stage, event, parts)?
            }
            ("REASONING_MESSAGE", stage) => {
                self.decode_item_event(PartKind::Reasoning, stage, event, parts)?
            }
            // Servers before version 1.0 send reasoning as `THINKING` events, which have no ids.
            ("THINKING", _) => self.start_step_if_needed(parts),
            ("THINKING_TEXT_MESSAGE", _) => parts.extend(
                event
                    .string("delta")
                    .map(|delta| StreamPart::new(PartKind::Reasoning).with_text(delta)),
            ),
            ("SUBAGENT", stage) => {
                self.end_chunked_items(event, false, parts);
                parts.push(sub_agent_part(stage, event)?);
            }
            ("MESSAGES", "SNAPSHOT") => self.decode_snapshot(event, parts)?,
            ("CUSTOM", "") => {
                self.langgraph_question = self
                    .langgraph_question
                    .take()
                    .or_else(|| langgraph::question_from_event(event));
                let data = data_part(&event.required::<String>("name")?, &event.json("value"));
                let extra = event.without(&["type", "name", "value", "subagentRunId"]);
                parts.push(AG_UI.with_extra(
                    data.with_some("parent", event.string("subagentRunId")),
                    extra,
                ));
            }
            ("REASONING", "START") => {
                self.start_step_if_needed(parts);
                parts.push(AG_UI.raw_part(event));
            }
            _ => parts.push(AG_UI.raw_part(event)),
        }

        Ok(None)
    }

    fn end(&mut self, _: bool, _: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        None
    }
}

#[cfg(test)]
mod tests;
