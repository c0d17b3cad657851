//! Lets `muster connect` forward a task to an AG-UI server. It builds the request for one run, and
//! converts the run's events into parts.

use std::collections::{HashMap, HashSet};

use super::messages::{INSTRUCTIONS, Messages};
use super::request::{approves, read_message, result_extra};
use super::{AG_UI, REQUEST_FIELDS, langgraph, state};
use crate::base::error_code::Refusal;
use crate::base::idempotency::id_of;
use crate::doors::history::{Message, are_whole, data_part, whole_arguments};
use crate::doors::object::{Object, invalid, object};
use crate::doors::questions::{asked_in, open_calls};
use crate::doors::relay::messages::{NO_ANSWER, NO_MESSAGE, alternating, joined};
use crate::doors::relay::{Claimed, Decoder, Exchange, Failure, Outcome, tool_question};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Question, QuestionKind};

/// The fields that are dropped from every event. They would prevent deltas from being merged, and
/// some servers put an entire model response into each `rawEvent`.
const OF_TRANSPORT: &[&str] = &["timestamp", "rawEvent"];
/// The event fields that have an equivalent in a part, and are therefore not copied to its `extra`.
const OF_PARTS: &[&str] = &[
    "type",
    "delta",
    "role",
    "toolCallId",
    "toolCallName",
    "subagentRunId",
];

#[must_use]
pub fn exchange(relayed: &Claimed) -> Exchange {
    let mut history = relayed.messages();
    for call in history
        .iter_mut()
        .flat_map(|message| &mut message.parts)
        .filter(|part| part.kind == PartKind::ToolCall)
    {
        call.text = Some(whole_arguments(call.text()).into());
    }

    let messages = for_model(&history);
    let turns = relayed.earlier.iter().chain([&relayed.turn]);

    // If the end user may not set the state, the state that the page sent is ignored.
    let state_events = if relayed.forbids("state") {
        state::from_last_snapshot(
            turns
                .flat_map(|turn| state::events(None, &turn.parts))
                .collect(),
        )
    } else {
        state::events_of(turns)
    };

    let options =
        langgraph::with_answer(relayed.options(AG_UI, REQUEST_FIELDS), &relayed.turn.parts);
    let run_id = uuid::Builder::from_random_bytes(id_of(&[
        relayed.turn.id.as_bytes(),
        &relayed.attempt.to_be_bytes(),
    ]));

    let body = object! {
        "threadId": relayed.thread,
        "runId": run_id.into_uuid().to_string(),
        "messages": messages,
        "state": state::apply(&state_events),
        "resume": Some(resume(&relayed.turn.parts)).filter(|entries| !entries.is_empty()),
    };

    let defaults = object! { "tools": [(); 0], "context": [(); 0], "forwardedProps": Object::default(), "protocolVersion": "1.0" };
    let open_calls = open_calls(&relayed.turn.parts);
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
        earlier_calls: open_calls.clone(),
        open_calls,
        is_of_end_user: relayed.is_of_end_user,
        ..RunDecoder::default()
    };
    (body.or(options).or(defaults), Box::new(decoder))
}

/// Converts the history into messages that a model accepts.
///
/// Consecutive assistant messages are merged only if Muster generated their ids, because a server
/// may recognise its own messages by id.
fn for_model(history: &[Message]) -> Vec<Object> {
    let mut messages = Messages::of(history).list();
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

    let history_ids: HashSet<&str> = history.iter().map(Message::id).collect();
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
    alternating(
        groups.map(joined),
        |role, text, id| object! { "id": id, "role": role, "content": text },
    )
}

/// Builds the `resume` entries from the answers at the end of the output. If a run has written more
/// output since those answers, there are no entries.
fn resume(parts: &[Part]) -> Vec<Object> {
    let questions: Vec<Question> = parts
        .iter()
        .flat_map(asked_in)
        .filter(|question| {
            question.kind != QuestionKind::Tool && langgraph::event(question).is_none()
        })
        .collect();

    let answers_start = parts
        .iter()
        .rposition(|part| part.kind != PartKind::Answer)
        .map_or(0, |index| index + 1);
    let resume_entry = |answer: &Part| {
        let question = questions
            .iter()
            .find(|question| answer.string("question").as_ref() == Some(&question.id))?;
        let id = AG_UI
            .fields_in(question.extra.as_ref())
            .string("id")
            .unwrap_or_else(|| question.id.clone());

        let original_entry = AG_UI.extra(answer).only(&["status", "payload", "metadata"]);
        let is_approval = question.kind == QuestionKind::Approval;
        let resume_entry = match answer.get("value") {
            _ if original_entry.has("status")
                && (!is_approval || approves(&original_entry) == answer.is("value")) =>
            {
                original_entry
            }
            None => object! { "status": "cancelled" },
            Some(value)
                if is_approval && Object::of(question.schema.as_ref()).kind() != "boolean" =>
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
struct Open {
    id: String,
    /// The template for the parts that carry this item's deltas.
    part: Part,
    /// Whether the deltas arrive as `…_CHUNK` events, which have no matching end event.
    is_chunked: bool,
    has_text: bool,
}

#[derive(Default)]
struct RunDecoder {
    open: Vec<Open>,
    /// The ids of the tool calls that have no result yet.
    open_calls: Vec<String>,
    /// The ids of the calls that were already open before this run. Some servers repeat their
    /// events.
    earlier_calls: Vec<String>,
    /// The tool name of each call in this run, by call id.
    tools: HashMap<String, String>,
    /// The arguments received so far for each call in this run, by call id.
    arguments: HashMap<String, String>,
    /// The names of the tools that the client runs.
    client_tools: HashSet<String>,
    is_of_end_user: bool,
    seen_message_ids: HashSet<String>,
    langgraph_question: Option<Question>,
    has_results: bool,
    has_text: bool,
}

impl RunDecoder {
    /// Starts a new step if a message begins after all tool calls have received their results.
    fn before_message(&mut self, parts: &mut Vec<Part>) {
        if self.open_calls.is_empty()
            && self.open.is_empty()
            && std::mem::take(&mut self.has_results)
        {
            parts.push(Part::new(PartKind::Step));
        }
    }

    /// Starts a text, reasoning or tool call, and returns its index in `open_items`.
    fn start(
        &mut self,
        kind: PartKind,
        id: String,
        event: &Object,
        parts: &mut Vec<Part>,
    ) -> Result<usize, Refusal> {
        self.before_message(parts);
        let part = Part::new(kind)
            .with("id", &id)
            .with_some("parent", event.string("subagentRunId"));
        let mut extra = event.without(OF_PARTS);
        let mut first = part.clone();
        if kind == PartKind::ToolCall {
            let name: String = event.required("toolCallName")?;
            first = first.with("name", &name);
            // Without a `parentMessageId`, an AG-UI client creates a message with the call's id.
            extra = extra.or(object! { "parentMessageId": id });
            self.tools.insert(id.clone(), name);
            self.open_calls.push(id.clone());
        }

        self.seen_message_ids.insert(id.clone());
        parts.push(AG_UI.with_extra(first, extra));
        self.open.push(Open {
            id,
            part,
            is_chunked: event.kind().ends_with("_CHUNK"),
            has_text: false,
        });
        Ok(self.open.len() - 1)
    }

    fn streamed(
        &mut self,
        kind: PartKind,
        stage: &str,
        event: &Object,
        parts: &mut Vec<Part>,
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
                .is_some_and(|id| self.earlier_calls.contains(id))
        {
            return Ok(());
        }

        let is_event_target = |open: &Open| {
            open.part.kind == kind && id.as_ref().map_or(open.is_chunked, |id| *id == open.id)
        };
        let index = match (self.open.iter().rposition(is_event_target), stage) {
            (Some(index), _) => index,
            (None, "START" | "CHUNK") => {
                self.end_chunked(event, kind == PartKind::ToolCall, parts);
                self.start(kind, event.required(id_field)?, event, parts)?
            }
            (None, _) => {
                return Err(invalid(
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
            parts
                .push(AG_UI.with_extra(self.open.remove(index).part.with("done", &true), metadata));
        } else if let Some(delta) = delta.filter(|delta| !delta.is_empty()) {
            let open = &mut self.open[index];
            if kind == PartKind::ToolCall {
                self.arguments
                    .entry(open.id.clone())
                    .or_default()
                    .push_str(&delta);
            }

            // A snapshot ends the current part, so the first delta after it repeats the message id.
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

    /// Ends the items that this event's agent has written with `…_CHUNK` events. `keeps_calls`
    /// leaves tool calls open, because the chunks of parallel calls can be interleaved.
    fn end_chunked(&mut self, event: &Object, keeps_calls: bool, parts: &mut Vec<Part>) {
        let has_ended = |open: &mut Open| {
            open.is_chunked
                && open.part.get("parent") == event.get("subagentRunId")
                && !(keeps_calls && open.part.kind == PartKind::ToolCall)
        };
        parts.extend(
            self.open
                .extract_if(.., has_ended)
                .map(|open| open.part.with("done", &true)),
        );
    }

    fn result(&mut self, message: &Object, parts: &mut Vec<Part>) -> Result<(), Refusal> {
        let call_id: String = message.required("toolCallId")?;
        self.end_chunked(message, false, parts);
        self.open_calls.retain(|open| *open != call_id);
        self.earlier_calls.retain(|earlier| *earlier != call_id);
        self.has_results = true;
        self.has_text = false;

        let result = Part::new(PartKind::ToolResult)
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
    fn snapshot(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<(), Refusal> {
        for open in self
            .open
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

        // A text that was already streamed may have a different id in the snapshot.
        let has_streamed = self.has_text;
        for message in &messages[answer_start..] {
            let is_new = self.seen_message_ids.insert(message.text("id").into());
            let has_streamed_call = message
                .objects("toolCalls")
                .iter()
                .any(|call| self.tools.contains_key(&*call.text("id")));
            match &*message.text("role") {
                "tool"
                    if self
                        .open_calls
                        .iter()
                        .any(|call| *call == message.text("toolCallId")) =>
                {
                    self.result(message, parts)?
                }
                "assistant" if is_new && !has_streamed && !has_streamed_call => {
                    let message_parts = read_message(message)?.parts;
                    self.before_message(parts);
                    self.open_calls.extend(open_calls(&message_parts));
                    parts.extend(message_parts);
                }
                _ => {}
            }
        }

        // A server repeats the backend's instructions in its snapshot. They are removed for an end
        // user, who can read every part.
        let is_visible = |message: &&Object| {
            !self.is_of_end_user || !INSTRUCTIONS.contains(&&*message.text("role"))
        };
        let visible_messages: Vec<Object> = messages.iter().filter(is_visible).cloned().collect();
        parts.push(AG_UI.raw(&event.clone().with("messages", &visible_messages)));
        Ok(())
    }

    fn finish(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Outcome, Refusal> {
        let mut open_arguments = self
            .open_calls
            .iter()
            .filter_map(|call| self.arguments.get(call));
        let outcome = event.object("outcome");
        if outcome.kind() != "cancelled" && !open_arguments.all(|arguments| are_whole(arguments)) {
            parts.extend(usage_of_failed(event));
            return Ok(Outcome::Failed(Failure::cut_call()));
        }

        parts.extend(
            self.open
                .drain(..)
                .map(|open| open.part.with("done", &true)),
        );
        let other_fields = event
            .without(&["type", "threadId", "runId", "outcome"])
            .unless_empty();
        parts.extend(
            other_fields.map(|other_fields| AG_UI.raw(&other_fields.with("type", "RUN_FINISHED"))),
        );
        if outcome.kind() == "cancelled" {
            return Ok(Outcome::Failed(Failure::lasting(
                "server_error",
                "the AG-UI server cancelled its run before the answer was complete",
            )));
        }

        let interrupts = outcome.list("interrupts")?;
        if let Some(question) = self.langgraph_question.take()
            && interrupts.is_empty()
        {
            return Ok(Outcome::Asking(vec![question]));
        }

        let pending_call_ids: Vec<String> = outcome
            .json("pendingToolCallIds")
            .parse()
            .unwrap_or_default();
        let is_for_client =
            |call: &&String| match (pending_call_ids.is_empty(), interrupts.is_empty()) {
                (false, _) => pending_call_ids.contains(call),
                (true, true) => !self.earlier_calls.contains(call),
                // Other open calls belong to the server, which runs them after the interrupts are
                // answered.
                (true, false) => {
                    self.tools
                        .get(*call)
                        .is_some_and(|tool| self.client_tools.contains(tool))
                        && interrupts
                            .iter()
                            .all(|interrupt| interrupt.text("toolCallId") != **call)
                }
            };

        let mut questions: Vec<Question> =
            interrupts.iter().map(question).collect::<Result<_, _>>()?;
        questions.extend(
            self.open_calls
                .iter()
                .filter(is_for_client)
                .map(|call| tool_question(call)),
        );

        Ok(if questions.is_empty() {
            Outcome::Completed(event.get("result").cloned())
        } else {
            Outcome::Asking(questions)
        })
    }
}

/// Returns the usage of a failed run as a part, because providers also bill for runs that fail.
fn usage_of_failed(event: &Object) -> Option<Part> {
    event
        .has("usage")
        .then(|| AG_UI.raw(&event.only(&["usage"]).with("type", "RUN_ERROR")))
}

fn question(interrupt: &Object) -> Result<Question, Refusal> {
    Ok(Question {
        kind: if interrupt.text("reason") == "tool_call" {
            QuestionKind::Approval
        } else {
            QuestionKind::Input
        },
        call: interrupt.optional("toolCallId")?,
        schema: interrupt.get("responseSchema").cloned(),
        extra: AG_UI.wrap(interrupt.without(&["message", "responseSchema"])),
        ..Question::input(interrupt.required("id")?, interrupt.optional("message")?)
    })
}

fn sub_agent(stage: &str, event: &Object) -> Result<Part, Refusal> {
    let status = match stage {
        "STARTED" => "in_progress",
        "ERROR" => "failed",
        _ if event.object("outcome").kind() == "suspended" => "pending",
        _ => "completed",
    };
    let part = Part::new(PartKind::Task)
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

impl Decoder for RunDecoder {
    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
        let kind: String = event.required("type")?;
        let event = &event.filter(|name| {
            !OF_TRANSPORT.contains(&name) && (event.has(name) || name == "snapshot")
        });

        match kind.rsplit_once('_').unwrap_or((&kind, "")) {
            ("RUN", "STARTED") => {}
            ("RUN", "FINISHED") => return self.finish(event, parts).map(Some),
            ("RUN", "ERROR") => {
                parts.extend(usage_of_failed(event));
                let code = event
                    .string("code")
                    .unwrap_or_else(|| "server_error".into());
                return Ok(Some(Outcome::Failed(Failure::lasting(
                    &code,
                    event.text("message"),
                ))));
            }
            ("TOOL_CALL", "RESULT") => {
                self.result(&event.clone().with("id", &event.get("messageId")), parts)?
            }
            ("TOOL_CALL", stage) => self.streamed(PartKind::ToolCall, stage, event, parts)?,
            ("TEXT_MESSAGE", stage) => self.streamed(PartKind::Text, stage, event, parts)?,
            ("REASONING_MESSAGE", stage) => {
                self.streamed(PartKind::Reasoning, stage, event, parts)?
            }
            // Servers before version 1.0 send reasoning as `THINKING` events, which have no ids.
            ("THINKING", _) => self.before_message(parts),
            ("THINKING_TEXT_MESSAGE", _) => parts.extend(
                event
                    .string("delta")
                    .map(|delta| Part::new(PartKind::Reasoning).with_text(delta)),
            ),
            ("SUBAGENT", stage) => {
                self.end_chunked(event, false, parts);
                parts.push(sub_agent(stage, event)?);
            }
            ("MESSAGES", "SNAPSHOT") => self.snapshot(event, parts)?,
            ("CUSTOM", "") => {
                self.langgraph_question = self
                    .langgraph_question
                    .take()
                    .or_else(|| langgraph::question(event));
                let data = data_part(&event.required::<String>("name")?, &event.json("value"));
                let extra = event.without(&["type", "name", "value", "subagentRunId"]);
                parts.push(AG_UI.with_extra(
                    data.with_some("parent", event.string("subagentRunId")),
                    extra,
                ));
            }
            ("REASONING", "START") => {
                self.before_message(parts);
                parts.push(AG_UI.raw(event));
            }
            _ => parts.push(AG_UI.raw(event)),
        }

        Ok(None)
    }

    fn end(&mut self, _: bool, _: &mut Vec<Part>) -> Option<Outcome> {
        None
    }
}

#[cfg(test)]
mod tests;
