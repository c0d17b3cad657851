//! Streams a task to an AG-UI client as one run.
//!
//! A run consists of a start event, a snapshot of the messages if the client needs one, the task's
//! events and an end event.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::messages::Messages;
use super::replay::replay_newest;
use super::request::Run;
use super::retraction::Retraction;
use super::spans::Spans;
use super::writer::{Writer, call_ids};
use super::{AG_UI, langgraph, state};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::doors::follower::{Encoder, Flow, INTERRUPTED, failure};
use crate::doors::history::{Message, Turn, seq_of};
use crate::doors::object::{Object, object};
use crate::doors::questions::{asked_in, open_questions, own_call};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Question, QuestionKind, Respondent};
use crate::tasks::record::{Ending, TaskStatus};

/// Returns whether a client that is answering a question can continue without a snapshot. The
/// client must have all output so far, and no tool result that the task lacks.
#[must_use]
pub fn is_up_to_date(run: &Run, task_id: TaskId, parts: &[Part]) -> bool {
    let open = open_questions(parts);
    let since_wait = parts.iter().skip_while(|part| {
        open.first()
            .is_none_or(|first| !asked_in(part).contains(first))
    });
    let has_output_after_wait = since_wait
        .into_iter()
        .any(|part| !matches!(part.kind, PartKind::Wait | PartKind::Step));

    let mut messages = Messages::default();
    let mut writer = Writer::new(&task_id.to_string(), run.earlier_calls().collect());
    messages.apply_all(&writer.all(parts));

    let list = messages.list();
    let last = list
        .iter()
        .rfind(|message| message.text("role") == "assistant");
    let has_last_message = last.is_none_or(|last| {
        run.answer_messages()
            .any(|message| message.get("id") == last.get("id"))
    });

    // CopilotKit stores a person's approval decision as the result of the tool call. That would
    // hide the tool's real result.
    let calls_to_approve = open
        .iter()
        .filter(|question| question.kind == QuestionKind::Approval)
        .filter_map(own_call);
    let calls_to_approve: HashSet<String> = calls_to_approve
        .map(|call| writer.open_call_id(call).unwrap_or_else(|| call.to_owned()))
        .collect();
    let has_decision = run
        .tool_results()
        .any(|result| calls_to_approve.contains(&*result.text("toolCallId")));
    has_last_message && !has_output_after_wait && !has_decision
}

pub struct RunEncoder {
    /// The `threadId` and `runId` fields.
    ids: Object,
    /// Whether the client may already have some of the output. Such a client gets a snapshot,
    /// because events would duplicate its text.
    joins: bool,
    respondent: Respondent,
    task: String,
    options: Option<Json>,
    /// The messages that precede the task's output.
    history: Vec<Message>,
    /// The events that rebuild the shared state of the earlier turns.
    earlier_state: Vec<Object>,
    /// The message ids of the tool results that the client itself has sent.
    given: HashSet<String>,
    /// The ids of discarded reasoning that the client may still show.
    reasoning: BTreeSet<String>,
    /// The ids of the messages of the current answer that the client included in its request.
    known: HashSet<String>,
    /// Whether the client has requested that the newest message be replayed with its tool calls.
    /// This is optional, because a client may run a call each time that it receives it.
    pub replays: bool,
    /// Set from a restart until the next attempt's first message.
    retraction: Option<Box<Retraction>>,
    writer: Writer,
    spans: Spans,
}

/// Why a snapshot is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    JoinsRunningTask,
    JoinsWaitingTask,
    JoinsEndedTask,
    TakesBack { has_activity: bool },
}

/// The output that a task wrote before a snapshot or before the client connected.
struct PastOutput {
    events: Vec<Object>,
    /// The start events of the texts, calls and other spans that are still open.
    open_starts: Vec<Object>,
}

impl RunEncoder {
    #[must_use]
    pub fn new(run: &Run, task_id: TaskId, needs_snapshot: bool, respondent: Respondent) -> Self {
        let ids_of = |role: &'static str| {
            run.answer_messages()
                .filter(move |message| message.text("role") == role)
                .filter_map(|message| message.string("id"))
        };
        Self {
            ids: object! { "threadId": run.thread, "runId": run.id },
            joins: needs_snapshot,
            respondent,
            task: task_id.to_string(),
            options: None,
            history: Vec::new(),
            earlier_state: Vec::new(),
            given: ids_of("tool").collect(),
            reasoning: ids_of("reasoning").collect(),
            known: run
                .answer_messages()
                .filter_map(|message| message.string("id"))
                .collect(),
            replays: false,
            retraction: None,
            writer: Writer::new(&task_id.to_string(), run.earlier_calls().collect()),
            spans: Spans::default(),
        }
    }

    /// Marks the output so far as sent, and converts it into events.
    fn take_over(&mut self, parts: &[Part]) -> PastOutput {
        self.writer = Writer::new(&self.task, std::mem::take(&mut self.writer.earlier_calls));
        let mut spans = Spans::default();
        let past: Vec<Object> = self
            .writer
            .all(parts)
            .into_iter()
            .filter_map(|event| spans.admit(event))
            .collect();
        let arguments = past.iter().filter(|event| event.kind() == "TOOL_CALL_ARGS");
        let arguments: HashMap<_, _> = arguments
            .map(|event| (event.string("toolCallId"), event))
            .collect();
        let mut starts = Vec::new();

        for start in spans.into_starts() {
            // The first arguments after a start event replace the client's copy, so they must be
            // complete.
            let complete_arguments = arguments.get(&start.string("toolCallId")).copied().cloned();
            starts.extend(
                self.spans
                    .admit(start)
                    .into_iter()
                    .chain(complete_arguments),
            );
        }

        PastOutput {
            events: past,
            open_starts: starts,
        }
    }

    /// Writes a snapshot of the messages and the shared state. Returns the messages that the client
    /// then has.
    fn snapshot(&mut self, parts: &[Part], reason: Occasion, events: &mut Vec<Object>) -> Messages {
        let PastOutput {
            events: past,
            open_starts: mut starts,
        } = self.take_over(parts);

        // The history is loaded again for the next snapshot, so a long-lived stream does not keep
        // it in memory.
        let mut messages = Messages::of(&std::mem::take(&mut self.history));
        messages.apply_all(&past);
        let mut list = messages.list();

        match reason {
            Occasion::JoinsRunningTask => {
                starts = replay_newest(&mut list, starts, &self.known, self.replays)
            }
            Occasion::JoinsWaitingTask if self.replays => {
                starts = replay_newest(&mut list, starts, &self.known, true)
            }
            // No content would follow these start events, and assistant-ui empties a message when
            // it starts again.
            Occasion::JoinsEndedTask if self.replays => {
                starts = Vec::new();
                self.spans = Spans::default();
            }
            _ => {}
        }

        // A snapshot without any reasoning would leave the client's discarded reasoning in place.
        if list
            .iter()
            .all(|message| message.text("role") != "reasoning")
        {
            list.extend(
                self.reasoning
                    .iter()
                    .map(|id| object! { "id": id, "role": "reasoning", "content": "" }),
            );
        }

        let drops_activity = reason == Occasion::TakesBack { has_activity: true };
        let activity_metadata = object! { "@ag-ui/client": Object::default().with_nullable("authoritativeActivityTypes", None) };
        events.push(object! { "type": "MESSAGES_SNAPSHOT", "messages": list, "metadata": drops_activity.then_some(activity_metadata) });

        let mut state_events = std::mem::take(&mut self.earlier_state);
        state_events.extend(state::events(self.options.take().as_ref(), parts));
        events.extend(
            state::from_last_snapshot(state_events)
                .into_iter()
                .chain(messages.patches())
                .chain(starts),
        );

        self.given.clear();
        messages
    }

    /// Removes discarded parts from the client by sending a snapshot. `is_restart` means that the
    /// discarded parts were the newest output, so the client may still treat them as the message in
    /// progress.
    fn take_back(
        &mut self,
        kept: &[Part],
        discarded: &[Part],
        is_restart: bool,
        events: &mut Vec<Object>,
    ) {
        let reasoning = discarded
            .iter()
            .filter(|part| part.kind == PartKind::Reasoning);
        self.reasoning
            .extend(reasoning.map(|part| self.writer.message_id(part)));

        let has_activity = discarded
            .iter()
            .filter_map(|part| AG_UI.event(part))
            .any(|event| event.kind() == "ACTIVITY_SNAPSHOT");
        events.extend(self.spans.close_for_restart());
        let messages = self.snapshot(kept, Occasion::TakesBack { has_activity }, events);

        let mut discarded_ids = self
            .retraction
            .take()
            .map(|earlier| earlier.discarded)
            .unwrap_or_default();
        let unfinished = discarded
            .iter()
            .filter(|part| is_restart && matches!(part.kind, PartKind::Text | PartKind::ToolCall));
        discarded_ids.extend(unfinished.map(|part| {
            AG_UI
                .extra(part)
                .string("parentMessageId")
                .unwrap_or_else(|| self.writer.message_id(part))
        }));

        let unused_id = format!("{}-{}-lost", self.task, discarded.last().map_or(0, seq_of));
        self.retraction = (!discarded_ids.is_empty()).then(|| {
            Box::new(Retraction {
                messages,
                discarded: discarded_ids,
                unused_id,
            })
        });
    }

    fn close_all(&mut self, is_suspended: bool, events: &mut Vec<Object>) {
        events.extend(self.spans.close_all(is_suspended));
        if let Some(retraction) = self.retraction.take() {
            retraction.write_alone(events);
        }
    }

    fn interrupt(&self, question: &Question, expires_at: Option<&Json>) -> Object {
        let interrupt = object! {
            "reason": if question.kind == QuestionKind::Approval { "tool_call" } else { "input_required" },
            "message": question.prompt,
            "toolCallId": own_call(question).and_then(|call| self.writer.open_call_id(call)),
            "responseSchema": question.schema.as_ref().filter(|schema| schema.as_bytes().starts_with(b"{")),
            "expiresAt": expires_at,
        };
        AG_UI
            .fields_in(question.extra.as_ref())
            .without(&[])
            .or(interrupt)
            .with("id", &question.id)
    }

    /// Builds the `RUN_FINISHED` event. If the task was relayed to an AG-UI server, the event
    /// includes the fields of that server's event, such as `usage`.
    fn finished(&self, parts: &[Part]) -> Object {
        let current_run_parts = parts
            .iter()
            .rev()
            .take_while(|part| part.kind != PartKind::Answer);
        let relayed = current_run_parts
            .filter_map(|part| AG_UI.event(part))
            .find(|event| event.kind() == "RUN_FINISHED");
        self.ids
            .clone()
            .with("type", "RUN_FINISHED")
            .or(relayed.unwrap_or_default().without(&["outcome", "result"]))
    }
}

/// Returns whether the client may see the task's result. A handler's return value is private once
/// the handler has streamed text, but the result of a relayed AG-UI server is meant for the client.
fn shows_result(parts: &[Part], result: &Json) -> bool {
    let has_result = |event: Object| event.kind() == "RUN_FINISHED" && event.has("result");
    // If the handler streamed no text and returned a string, that string was added as the text.
    let text: String = parts
        .iter()
        .filter(|part| part.is_answer_text())
        .map(Part::text)
        .collect();
    text.is_empty()
        || result.parse::<String>().is_ok_and(|result| result == text)
        || parts
            .iter()
            .any(|part| AG_UI.event(part).is_some_and(has_result))
}

/// Returns the events of a run on a thread that has no turns.
#[must_use]
pub fn empty_run(run: &Run) -> [Object; 2] {
    ["RUN_STARTED", "RUN_FINISHED"]
        .map(|kind| object! { "type": kind, "threadId": run.thread, "runId": run.id })
}

impl Encoder for RunEncoder {
    const NEEDS_HISTORY: bool = true;

    fn set_history(&mut self, earlier: Vec<Turn>, current: Turn) {
        self.earlier_state = state::events_of(earlier.iter());
        self.options.clone_from(&current.options);
        self.history = earlier
            .into_iter()
            .chain([current])
            .flat_map(Turn::into_messages)
            .collect();

        self.writer.earlier_calls = self
            .history
            .iter()
            .flat_map(|message| call_ids(&message.parts))
            .collect();
    }

    fn begin(&mut self, parts: &[Part], is_output_complete: bool, events: &mut Vec<Object>) {
        events.push(self.ids.clone().with("type", "RUN_STARTED"));
        if !self.joins {
            events.extend(self.take_over(parts).open_starts);
        } else if is_output_complete && open_questions(parts).is_empty() {
            self.snapshot(parts, Occasion::JoinsEndedTask, events);
        } else if is_output_complete {
            self.snapshot(parts, Occasion::JoinsWaitingTask, events);
        } else {
            self.snapshot(parts, Occasion::JoinsRunningTask, events);
        }
    }

    fn part(&mut self, part: &Part, events: &mut Vec<Object>) {
        let mut written = Vec::new();
        self.writer.part(part, &mut written);
        if part.kind == PartKind::Answer {
            written.retain(|event| !self.given.contains(&*event.text("messageId")));

            // A `tool` message may have an `error` field, but a `TOOL_CALL_RESULT` event may not.
            for event in &mut written {
                *event = event.without(&["error"]);
            }
        }

        for event in written
            .into_iter()
            .filter_map(|event| self.spans.admit(event))
        {
            let Some(retraction) = &mut self.retraction else {
                events.push(event);
                continue;
            };
            if retraction.write(event, events) {
                self.retraction = None;
            }
        }
    }

    fn restart(&mut self, kept: &[Part], discarded: &[Part], events: &mut Vec<Object>) -> Flow {
        self.take_back(kept, discarded, true, events);
        Flow::Continue
    }

    fn take_back_replaced(&mut self, kept: &[Part], replaced: &[Part], events: &mut Vec<Object>) {
        self.take_back(kept, replaced, false, events);
    }

    fn wait(&mut self, parts: &[Part], open: &[Question], events: &mut Vec<Object>) -> Flow {
        let expiries = parts.iter().flat_map(|part| {
            asked_in(part)
                .into_iter()
                .map(|question| (question.id, part.get("expires_at")))
        });
        let expiries: HashMap<_, _> = expiries.collect();
        let mut interrupts = Vec::new();
        let mut pending_call_ids = Vec::new();

        for question in open
            .iter()
            .filter(|question| question.admits(self.respondent))
        {
            if let Some(event) = langgraph::event(question) {
                // A snapshot contains no custom events, so this event has to be sent again.
                if self.joins {
                    events.push(event);
                }
                continue;
            }

            let client_call_id = match own_call(question) {
                Some(call) if question.kind == QuestionKind::Tool => self.writer.open_call_id(call),
                _ => None,
            };
            match client_call_id {
                Some(call) => pending_call_ids.push(call),
                None => interrupts
                    .push(self.interrupt(question, expiries.get(&question.id).copied().flatten())),
            }
        }

        if open
            .iter()
            .any(|question| !question.admits(self.respondent))
        {
            events.push(object! { "type": "CUSTOM", "name": "waiting", "value": object! { "for": "owner" } });
        }

        let outcome = match interrupts.is_empty() {
            true => object! { "type": "success", "pendingToolCallIds": pending_call_ids },
            false => object! { "type": "interrupt", "interrupts": interrupts },
        };
        self.close_all(true, events);
        events.push(self.finished(parts).with("outcome", &outcome));
        Flow::End
    }

    fn end(&mut self, parts: &[Part], ending: &Ending, events: &mut Vec<Object>) {
        self.close_all(false, events);
        events.push(match ending.status {
            TaskStatus::Completed => self.finished(parts).with(
                "result",
                &shows_result(parts, &ending.document).then_some(&ending.document),
            ),
            TaskStatus::Cancelled => self
                .finished(parts)
                .with("outcome", &object! { "type": "cancelled" }),
            _ => {
                let (code, message) = failure(ending);
                object! { "type": "RUN_ERROR", "message": message, "code": code }
            }
        });
    }

    fn interrupted(&self) -> Object {
        object! { "type": "RUN_ERROR", "message": INTERRUPTED, "code": INTERRUPTED }
    }
}

#[cfg(test)]
mod tests;
