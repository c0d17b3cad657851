//! Streams a task to an AG-UI client as one run.
//!
//! A run consists of a start event, a snapshot of the messages if the client needs one, the task's
//! events and an end event.
//!
//! A *retraction* removes discarded output from the client.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::messages::MessageList;
use super::replay::replay_newest;
use super::request::RunInput;
use super::retraction::PendingRetraction;
use super::spans::SpanTracker;
use super::writer::{EventWriter, call_ids};
use super::{AG_UI, langgraph, state};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::protocol_endpoints::follower::{
    Encoder, INTERRUPTED, ResponseFlow, error_type_and_message,
};
use crate::protocol_endpoints::history::{ChatMessage, Turn, seq_of};
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::{open_questions, own_call_id, questions_in};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, Respondent, TaskQuestion};
use crate::tasks::record::{TaskOutcome, TaskStatus};

/// When a client answers a question, it also sends its copy of the task's output. This function
/// returns whether that copy is accurate. If the copy lacks some output, or has a tool result that
/// the task does not have, the client needs a snapshot of the messages.
#[must_use]
pub fn is_up_to_date(run: &RunInput, task_id: TaskId, parts: &[StreamPart]) -> bool {
    let open = open_questions(parts);
    let since_wait = parts.iter().skip_while(|part| {
        open.first()
            .is_none_or(|first| !questions_in(part).contains(first))
    });
    let has_output_after_wait = since_wait
        .into_iter()
        .any(|part| !matches!(part.kind, PartKind::Wait | PartKind::Step));

    let mut messages = MessageList::default();
    let mut writer = EventWriter::new(&task_id.to_string(), run.earlier_call_ids().collect());
    messages.apply_all(&writer.write_all(parts));

    let list = messages.to_messages();
    let last = list
        .iter()
        .rfind(|message| message.text("role") == "assistant");
    let has_last_message = last.is_none_or(|last| {
        run.answer_messages()
            .any(|message| message.get("id") == last.get("id"))
    });

    // CopilotKit stores a person's approval decision as the result of the tool call. The decision
    // would hide the tool's real result, so such a client needs a snapshot.
    let calls_to_approve = open
        .iter()
        .filter(|question| question.kind == QuestionKind::Approval)
        .filter_map(own_call_id);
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
    /// Whether the client may already have some of the output. If so, it gets the earlier output as
    /// a snapshot, because events would add the same text a second time.
    needs_snapshot: bool,
    respondent: Respondent,
    task_id: String,
    options: Option<Json>,
    /// The messages that precede the task's output.
    history: Vec<ChatMessage>,
    /// The cursor for the older turns, if `history` is only the end of the conversation.
    history_cursor: Option<TaskId>,
    /// The events that rebuild the shared state of the earlier turns.
    earlier_state: Vec<Object>,
    /// The message ids of the tool results that the client sent in its request.
    client_result_ids: HashSet<String>,
    /// The ids of reasoning messages that a restart has discarded. The client may still be showing
    /// them.
    stale_reasoning_ids: BTreeSet<String>,
    /// The ids of the messages in the client's copy of the current answer. The client sent this
    /// copy in its request.
    client_message_ids: HashSet<String>,
    /// A client that joins late is sent the newest message again as events. This flag says whether
    /// those events include the message's tool calls. The client must opt in, because some clients
    /// run a call every time that they receive it. With this flag, a snapshot also lists the earlier
    /// `CUSTOM` events.
    pub replays_calls: bool,
    /// The interrupts that the request answered too late. The client is told when the run starts.
    pub ignored_interrupt_ids: Vec<String>,
    /// Set while a crashed worker's output still has to be removed from the client. The removal
    /// begins when a new worker takes over, and can finish only when that worker starts its first
    /// message.
    retraction: Option<Box<PendingRetraction>>,
    writer: EventWriter,
    spans: SpanTracker,
}

/// Why a snapshot is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotReason {
    JoinsRunningTask,
    JoinsWaitingTask,
    JoinsEndedTask,
    Retraction { has_activity: bool },
}

/// The output that a task wrote before a snapshot or before the client connected.
struct PastOutput {
    events: Vec<Object>,
    /// The start events of the texts, calls and other spans that are still open.
    open_starts: Vec<Object>,
}

impl RunEncoder {
    #[must_use]
    pub fn new(
        run: &RunInput,
        task_id: TaskId,
        needs_snapshot: bool,
        respondent: Respondent,
    ) -> Self {
        let ids_of = |role: &'static str| {
            run.answer_messages()
                .filter(move |message| message.text("role") == role)
                .filter_map(|message| message.string("id"))
        };
        Self {
            ids: object! { "threadId": run.thread_id, "runId": run.id },
            needs_snapshot,
            respondent,
            task_id: task_id.to_string(),
            options: None,
            history: Vec::new(),
            history_cursor: None,
            earlier_state: Vec::new(),
            client_result_ids: ids_of("tool").collect(),
            stale_reasoning_ids: ids_of("reasoning").collect(),
            client_message_ids: run
                .answer_messages()
                .filter_map(|message| message.string("id"))
                .collect(),
            replays_calls: false,
            ignored_interrupt_ids: Vec::new(),
            retraction: None,
            writer: EventWriter::new(&task_id.to_string(), run.earlier_call_ids().collect()),
            spans: SpanTracker::default(),
        }
    }

    /// Marks the output so far as sent, and converts it into events.
    fn mark_as_sent(&mut self, parts: &[StreamPart]) -> PastOutput {
        self.writer = EventWriter::new(
            &self.task_id,
            std::mem::take(&mut self.writer.earlier_call_ids),
        );
        let mut spans = SpanTracker::default();
        let past: Vec<Object> = self
            .writer
            .write_all(parts)
            .into_iter()
            .filter_map(|event| spans.track(event))
            .collect();
        let arguments = past.iter().filter(|event| event.kind() == "TOOL_CALL_ARGS");
        let arguments: HashMap<_, _> = arguments
            .map(|event| (event.string("toolCallId"), event))
            .collect();
        let mut starts = Vec::new();

        for start in spans.into_starts() {
            // The start event of an open tool call is sent again here. It makes the client
            // overwrite the call's arguments with the next piece that arrives. So the start event
            // is followed by one piece that contains all the arguments so far.
            let complete_arguments = arguments.get(&start.string("toolCallId")).copied().cloned();
            starts.extend(
                self.spans
                    .track(start)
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
    fn write_snapshot(
        &mut self,
        parts: &[StreamPart],
        reason: SnapshotReason,
        events: &mut Vec<Object>,
    ) -> MessageList {
        let PastOutput {
            events: past,
            open_starts: mut starts,
        } = self.mark_as_sent(parts);

        // The history is moved out, so that a long-lived stream does not keep it in memory. It is
        // loaded again before the next snapshot.
        let mut messages = MessageList::from_history(&std::mem::take(&mut self.history));
        messages.apply_all(&past);
        let mut list = messages.to_messages();

        match reason {
            SnapshotReason::JoinsRunningTask => {
                starts = replay_newest(
                    &mut list,
                    starts,
                    &self.client_message_ids,
                    self.replays_calls,
                )
            }
            SnapshotReason::JoinsWaitingTask if self.replays_calls => {
                starts = replay_newest(&mut list, starts, &self.client_message_ids, true)
            }
            // A repeated start event makes assistant-ui empty the message. The task has ended, so
            // no content would follow to fill the message again. The start events are therefore
            // dropped.
            SnapshotReason::JoinsEndedTask if self.replays_calls => {
                starts = Vec::new();
                self.spans = SpanTracker::default();
            }
            _ => {}
        }

        // If a snapshot has no reasoning message, the client keeps the reasoning that it already
        // shows. Empty messages are therefore added to overwrite the discarded reasoning.
        if list
            .iter()
            .all(|message| message.text("role") != "reasoning")
        {
            list.extend(
                self.stale_reasoning_ids
                    .iter()
                    .map(|id| object! { "id": id, "role": "reasoning", "content": "" }),
            );
        }

        let drops_activity = reason == SnapshotReason::Retraction { has_activity: true };
        let activity_metadata = Object::default().with_nullable("authoritativeActivityTypes", None);
        let custom_events = std::mem::take(&mut messages.custom_events);
        let lists_custom_events = self.replays_calls && !custom_events.is_empty();
        let muster_metadata = object! {
            "customEvents": lists_custom_events.then_some(custom_events),
            "cursor": self.history_cursor,
        };
        let metadata = object! {
            "@ag-ui/client": drops_activity.then_some(activity_metadata),
            "muster": muster_metadata.unless_empty(),
        };
        events.push(object! { "type": "MESSAGES_SNAPSHOT", "messages": list, "metadata": metadata.unless_empty() });

        let mut state_events = std::mem::take(&mut self.earlier_state);
        state_events.extend(state::events_for_turn(self.options.take().as_ref(), parts));
        events.extend(
            state::from_last_snapshot(state_events)
                .into_iter()
                .chain(messages.patches())
                .chain(starts),
        );

        self.client_result_ids.clear();
        messages
    }

    /// Removes discarded parts from the client by sending a snapshot.
    ///
    /// `is_restart` is true if the parts are the unfinished output of a crashed worker. In that
    /// case, the client may think that the message is still being written, and refuse to change it.
    /// A second snapshot is therefore sent later.
    fn retract(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        is_restart: bool,
        events: &mut Vec<Object>,
    ) {
        let reasoning = discarded
            .iter()
            .filter(|part| part.kind == PartKind::Reasoning);
        self.stale_reasoning_ids
            .extend(reasoning.map(|part| self.writer.message_id(part)));

        let has_activity = discarded
            .iter()
            .filter_map(|part| AG_UI.raw_event(part))
            .any(|event| event.kind() == "ACTIVITY_SNAPSHOT");
        events.extend(self.spans.close_for_restart());
        let messages =
            self.write_snapshot(kept, SnapshotReason::Retraction { has_activity }, events);

        let mut discarded_ids = self
            .retraction
            .take()
            .map(|earlier| earlier.discarded_ids)
            .unwrap_or_default();
        let unfinished = discarded
            .iter()
            .filter(|part| is_restart && matches!(part.kind, PartKind::Text | PartKind::ToolCall));
        discarded_ids.extend(unfinished.map(|part| {
            AG_UI
                .extra_fields(part)
                .string("parentMessageId")
                .unwrap_or_else(|| self.writer.message_id(part))
        }));

        let unused_id = format!(
            "{}-{}-lost",
            self.task_id,
            discarded.last().map_or(0, seq_of)
        );
        self.retraction = (!discarded_ids.is_empty()).then(|| {
            Box::new(PendingRetraction {
                messages,
                discarded_ids,
                unused_id,
            })
        });
    }

    fn close_all(&mut self, is_suspended: bool, events: &mut Vec<Object>) {
        events.extend(self.spans.close_all(is_suspended));
        if let Some(retraction) = self.retraction.take() {
            retraction.force_snapshot(events);
        }
    }

    fn interrupt(&self, question: &TaskQuestion, expires_at: Option<&Json>) -> Object {
        let interrupt = object! {
            "reason": if question.kind == QuestionKind::Approval { "tool_call" } else { "input_required" },
            "message": question.prompt,
            "toolCallId": own_call_id(question).and_then(|call| self.writer.open_call_id(call)),
            "responseSchema": question.schema.as_ref().filter(|schema| schema.as_bytes().starts_with(b"{")),
            "expiresAt": expires_at,
        };
        AG_UI
            .fields_in(question.extra.as_ref())
            .without(&[])
            .with_defaults(interrupt)
            .with("id", &question.id)
    }

    /// Builds the `RUN_FINISHED` event. If the task was relayed to an AG-UI server, the event
    /// includes the fields of that server's event, such as `usage`.
    fn finished_event(&self, parts: &[StreamPart]) -> Object {
        let current_run_parts = parts
            .iter()
            .rev()
            .take_while(|part| part.kind != PartKind::Answer);
        let relayed = current_run_parts
            .filter_map(|part| AG_UI.raw_event(part))
            .find(|event| event.kind() == "RUN_FINISHED");
        self.ids
            .clone()
            .with("type", "RUN_FINISHED")
            .with_defaults(relayed.unwrap_or_default().without(&["outcome", "result"]))
    }
}

/// Returns the events of a run on a thread that has no turns.
#[must_use]
pub fn empty_run(run: &RunInput) -> [Object; 2] {
    ["RUN_STARTED", "RUN_FINISHED"]
        .map(|kind| object! { "type": kind, "threadId": run.thread_id, "runId": run.id })
}

impl Encoder for RunEncoder {
    const NEEDS_HISTORY: bool = true;

    fn set_history(&mut self, earlier: Vec<Turn>, current: Turn, cursor: Option<TaskId>) {
        self.history_cursor = cursor;
        self.earlier_state = state::events_for_turns(earlier.iter());
        self.options.clone_from(&current.options);
        self.history = earlier
            .into_iter()
            .chain([current])
            .flat_map(Turn::into_messages)
            .collect();

        self.writer.earlier_call_ids = self
            .history
            .iter()
            .flat_map(|message| call_ids(&message.parts))
            .collect();
    }

    fn begin(&mut self, parts: &[StreamPart], is_output_complete: bool, events: &mut Vec<Object>) {
        events.push(self.ids.clone().with("type", "RUN_STARTED"));
        // An error would end the run, and the client would not see what has happened instead.
        if !self.ignored_interrupt_ids.is_empty() {
            let value = object! { "interruptIds": self.ignored_interrupt_ids };
            events.push(object! { "type": "CUSTOM", "name": "answer_ignored", "value": value });
        }

        if !self.needs_snapshot {
            events.extend(self.mark_as_sent(parts).open_starts);
        } else if is_output_complete && open_questions(parts).is_empty() {
            self.write_snapshot(parts, SnapshotReason::JoinsEndedTask, events);
        } else if is_output_complete {
            self.write_snapshot(parts, SnapshotReason::JoinsWaitingTask, events);
        } else {
            self.write_snapshot(parts, SnapshotReason::JoinsRunningTask, events);
        }
    }

    fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let mut written = Vec::new();
        self.writer.write_part(part, &mut written);
        if part.kind == PartKind::Answer {
            written.retain(|event| !self.client_result_ids.contains(&*event.text("messageId")));

            // A `tool` message may have an `error` field, but a `TOOL_CALL_RESULT` event may not.
            for event in &mut written {
                *event = event.without(&["error"]);
            }
        }

        for event in written
            .into_iter()
            .filter_map(|event| self.spans.track(event))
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

    fn restart(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        self.retract(kept, discarded, true, events);
        ResponseFlow::Continue
    }

    fn retract_replaced(
        &mut self,
        kept: &[StreamPart],
        replaced: &[StreamPart],
        events: &mut Vec<Object>,
    ) {
        self.retract(kept, replaced, false, events);
    }

    fn wait(
        &mut self,
        parts: &[StreamPart],
        open: &[TaskQuestion],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        let expiries = parts.iter().flat_map(|part| {
            questions_in(part)
                .into_iter()
                .map(|question| (question.id, part.get("expires_at")))
        });
        let expiries: HashMap<_, _> = expiries.collect();
        let mut interrupts = Vec::new();
        let mut pending_call_ids = Vec::new();

        for question in open
            .iter()
            .filter(|question| question.is_answerable_by(self.respondent))
        {
            if let Some(event) = langgraph::interrupt_event(question) {
                // A snapshot contains no custom events, so this event has to be sent again.
                if self.needs_snapshot {
                    events.push(event);
                }
                continue;
            }

            let client_call_id = match own_call_id(question) {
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
            .any(|question| !question.is_answerable_by(self.respondent))
        {
            events.push(object! { "type": "CUSTOM", "name": "waiting", "value": object! { "for": "owner" } });
        }

        let outcome = match interrupts.is_empty() {
            true => object! { "type": "success", "pendingToolCallIds": pending_call_ids },
            false => object! { "type": "interrupt", "interrupts": interrupts },
        };
        self.close_all(true, events);
        events.push(self.finished_event(parts).with("outcome", &outcome));
        ResponseFlow::End
    }

    fn end(&mut self, parts: &[StreamPart], ending: &TaskOutcome, events: &mut Vec<Object>) {
        self.close_all(false, events);
        events.push(match ending.status {
            TaskStatus::Completed => self.finished_event(parts).with("result", &ending.document),
            TaskStatus::Cancelled => self
                .finished_event(parts)
                .with("outcome", &object! { "type": "cancelled" }),
            _ => {
                let (code, message) = error_type_and_message(ending);
                object! { "type": "RUN_ERROR", "message": message, "code": code }
            }
        });
    }

    fn interruption_event(&self) -> Object {
        object! { "type": "RUN_ERROR", "message": INTERRUPTED, "code": INTERRUPTED }
    }
}

#[cfg(test)]
mod tests;
