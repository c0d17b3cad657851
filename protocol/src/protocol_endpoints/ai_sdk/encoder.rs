//! Streams a task's output to an AI SDK client, as the events of one assistant message.
//!
//! The client divides a message into steps. Once a new step has started, the client can no longer
//! update the tool calls of earlier steps, or discard their output. The encoder therefore delays a
//! new step until it has content for that step and all earlier calls have their results.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::AI_SDK;
use super::calls::{
    StreamedCall, approval_prompt, approval_request, question_call, question_call_id, result_event,
};
use super::client_copy::ClientCopy;
use super::content::{OpenText, finish_reason, raw_events, single_event_part};
use super::request::ContinuedMessage;
use crate::protocol_endpoints::follower::{
    Encoder, INTERRUPTED, ResponseFlow, error_type_and_message, take_unsent_text,
};
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::{
    ClientToolCalls, answer_as_tool_result, own_call_id, questions_in,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, Respondent, TaskQuestion};
use crate::tasks::record::{TaskOutcome, TaskStatus};

/// The prefixes of event types that are never forwarded from a `raw` part, because the client
/// throws an error if such an event is out of order.
const STRUCTURAL_EVENT_PREFIXES: &[&str] = &[
    "start",
    "finish",
    "reset-step",
    "abort",
    "error",
    "text-",
    "tool-",
    "reasoning-start",
    "reasoning-delta",
    "reasoning-end",
];

/// The kind of part that will start the next step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StepTrigger {
    Nothing,
    /// Text, reasoning or a tool call.
    ModelOutput,
    AnyPart,
}

pub struct MessageEncoder {
    message_id: String,
    respondent: Respondent,
    /// True if the events are only used to build the chat history, and are not sent to a client. A
    /// live client must not get an event if the event would make the page run a tool, or if version
    /// 6 of the client would reject it. The history has no such restrictions.
    is_history: bool,
    /// The client's copy of the message, if this response continues one.
    continued: Option<ContinuedMessage>,
    /// The approvals that the request answered too late. The client is told when the response starts.
    pub ignored_approval_ids: Vec<String>,
    /// The same for the questions that ask for other input.
    pub ignored_input_ids: Vec<String>,
    client_copy: ClientCopy,
    open_texts: BTreeMap<u64, OpenText>,
    /// The sequence number of an open text that has no id. Such a text ends when the next part
    /// starts.
    unnamed_text_seq: Option<u64>,
    last_seq: u64,
    calls: HashMap<String, StreamedCall>,
    /// The ids of the calls that have neither a result nor an answer.
    open_call_ids: BTreeSet<String>,
    /// The ids of the calls in the client's last step.
    step_call_ids: Vec<String>,
    /// Each question by its id, with the id of the call that represents it.
    questions: HashMap<String, (TaskQuestion, String)>,
    /// The ids of the approval requests that need no answer from the user, because the server
    /// behind `muster connect` decides them itself.
    server_approval_ids: HashSet<String>,
    is_replaying: bool,
    step_trigger: StepTrigger,
    /// The sequence number of the first part in the client's last step, or `None` if that step is
    /// empty.
    step_start_seq: Option<u64>,
    has_step: bool,
    /// Whether this response has sent a `start-step` without its `finish-step`.
    is_in_step: bool,
    has_added_part: bool,
    /// Whether this response continues a message but has nothing to add to it.
    has_nothing_to_add: bool,
    finish_fields: Object,
}

impl MessageEncoder {
    #[must_use]
    pub fn new(
        message_id: String,
        respondent: Respondent,
        continued: Option<ContinuedMessage>,
    ) -> Self {
        Self {
            message_id,
            respondent,
            continued,
            ignored_approval_ids: Vec::new(),
            ignored_input_ids: Vec::new(),
            is_history: false,
            client_copy: ClientCopy::default(),
            open_texts: BTreeMap::new(),
            unnamed_text_seq: None,
            last_seq: 0,
            calls: HashMap::new(),
            open_call_ids: BTreeSet::new(),
            step_call_ids: Vec::new(),
            questions: HashMap::new(),
            server_approval_ids: HashSet::new(),
            is_replaying: false,
            step_trigger: StepTrigger::ModelOutput,
            step_start_seq: None,
            has_step: false,
            is_in_step: false,
            has_added_part: false,
            has_nothing_to_add: false,
            finish_fields: Object::default(),
        }
    }

    pub(super) fn history_events(
        message_id: &str,
        respondent: Respondent,
        parts: &[StreamPart],
        is_ended: bool,
    ) -> Vec<Object> {
        let mut encoder = Self {
            is_history: true,
            ..Self::new(message_id.into(), respondent, None)
        };
        let mut events = Vec::new();
        for part in parts {
            encoder.write_part(part, &mut events);
        }

        encoder.end_texts(&mut events);
        if is_ended {
            encoder.fail_open_calls(&mut events);
        }
        events
    }

    /// Sends the parts that the task wrote before this point. The page must not run a tool again,
    /// so it is asked to run only the calls that have no result yet.
    fn replay(&mut self, parts: &[StreamPart], begins_steps: bool, events: &mut Vec<Object>) {
        self.is_replaying = true;
        for part in parts {
            if !begins_steps {
                self.step_trigger = StepTrigger::Nothing;
            }
            self.write_part(part, events);
        }

        self.is_replaying = false;
        for part in parts
            .iter()
            .filter(|part| part.kind == PartKind::ToolCall && part.is_true("done"))
        {
            let id = part
                .string("id")
                .filter(|id| self.open_call_ids.contains(id));
            if let Some(call) = id
                .and_then(|id| self.calls.get_mut(&id))
                .filter(|call| call.seq == seq_of(part) && call.has_valid_input())
            {
                call.make_available(events);
            }
        }
    }

    /// Starts a new step if one is due. Call this before each event that adds a part to the
    /// message.
    fn before_new_part(&mut self, seq: u64, is_model_output: bool, events: &mut Vec<Object>) {
        if self.step_trigger == StepTrigger::AnyPart
            || self.step_trigger == StepTrigger::ModelOutput && is_model_output
        {
            self.step_trigger = StepTrigger::Nothing;
            // A step can start only if no call is waiting for a result. The client's last step is
            // reused if it is still empty.
            if self.open_call_ids.is_empty() && (self.step_start_seq.is_some() || !self.has_step) {
                self.start_step(seq, events);
            }
        }
        self.step_start_seq.get_or_insert(seq);
    }

    fn start_step(&mut self, seq: u64, events: &mut Vec<Object>) {
        self.has_step = true;
        self.step_start_seq = None;

        // Mark the input of the previous step's calls as complete. Otherwise, more input could
        // follow for one of these calls, and the client would treat it as a second call in the new
        // step.
        for id in std::mem::take(&mut self.step_call_ids) {
            if let Some(call) = self.calls.get_mut(&id) {
                call.complete(events);
            }
        }

        if self.client_copy.match_text("step-start", seq, 0).is_none() {
            self.finish_step(events);
            self.is_in_step = true;
            events.push(object! { "type": "start-step" });
        }
    }

    fn finish_step(&mut self, events: &mut Vec<Object>) {
        if std::mem::take(&mut self.is_in_step) {
            events.push(object! { "type": "finish-step" });
        }
    }

    fn write_text(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        if !self.open_texts.contains_key(&seq) {
            self.open_text(part, events);
        }

        let Some(open) = self.open_texts.get_mut(&seq) else {
            return;
        };

        open.extra = part.get("extra").cloned();
        let delta = take_unsent_text(part.text(), &mut open.sent_bytes);
        if !delta.is_empty() {
            open.start(events);
            let kind = if part.kind == PartKind::Text {
                "text-delta"
            } else {
                "reasoning-delta"
            };
            events.push(object! { "type": kind, "id": open.id, "delta": delta });
        }

        if part.is_true("done") {
            self.end_text(Some(seq), events);
        }
    }

    fn open_text(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        let kind = part.kind.as_str();
        self.before_new_part(seq, true, events);
        self.unnamed_text_seq = part.get("id").is_none().then_some(seq);
        let id = part.string("id").unwrap_or_else(|| format!("part-{seq}"));
        let client_bytes = self.client_copy.match_text(kind, seq, part.text().len());
        let mut open = OpenText {
            kind,
            id,
            sent_bytes: client_bytes.unwrap_or(0),
            is_started: false,
            extra: part.get("extra").cloned(),
        };

        if client_bytes.is_none_or(|client_bytes| client_bytes < part.text().len()) {
            self.has_added_part = true;
            open.start(events);
        }
        self.open_texts.insert(seq, open);
    }

    fn end_text(&mut self, seq: Option<u64>, events: &mut Vec<Object>) {
        events.extend(seq.and_then(|seq| self.open_texts.remove(&seq)?.end()));
    }

    fn end_texts(&mut self, events: &mut Vec<Object>) {
        events.extend(
            std::mem::take(&mut self.open_texts)
                .into_values()
                .filter_map(OpenText::end),
        );
    }

    fn write_call(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let id = part.string("id").unwrap_or_default();
        if self
            .calls
            .get(&id)
            .is_none_or(|call| call.seq != seq_of(part))
        {
            self.open_call(&id, part, events);
        }

        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };

        call.write_new_arguments(part, events);
        let is_ready = part.is_true("done") && !self.is_replaying && call.has_valid_input();
        if self.is_history || is_ready {
            call.make_available(events);
        }
    }

    fn open_call(&mut self, id: &str, part: &StreamPart, events: &mut Vec<Object>) {
        self.before_new_part(seq_of(part), true, events);
        let is_in_copy = self.client_copy.match_call(id, seq_of(part));
        let is_complete = is_in_copy && !self.client_copy.streaming_call_ids.contains(id);

        let mut discarded_events = Vec::new();
        let mut call = StreamedCall::start(
            part,
            if is_complete {
                &mut discarded_events
            } else {
                events
            },
        );
        call.is_complete = is_complete;

        self.has_added_part |= !is_in_copy;
        if !call.is_run_by_provider() {
            self.open_call_ids.insert(id.to_owned());
        }

        self.step_call_ids.push(id.to_owned());
        self.calls.insert(id.to_owned(), call);
    }

    fn write_result(&mut self, result: &StreamPart, events: &mut Vec<Object>) {
        let id = result.string("call").unwrap_or_default();
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };

        call.complete(events);
        call.has_result = true;
        self.open_call_ids.remove(&id);
        let event = result_event(result);
        if !self.client_copy.match_result(&event, seq_of(result)) {
            events.push(event);
        }
    }

    fn write_questions(&mut self, wait: &StreamPart, events: &mut Vec<Object>) {
        for question in questions_in(wait) {
            if !question.is_answerable_by(self.respondent) {
                continue;
            }

            let existing_call_id = own_call_id(&question)
                .filter(|call| self.calls.get(*call).is_some_and(|call| !call.has_result));
            let call = existing_call_id.map(str::to_owned).unwrap_or_else(|| {
                self.write_call(
                    &question_call(&self.message_id, &question, seq_of(wait)),
                    events,
                );
                question_call_id(&self.message_id, &question)
            });

            if self.is_history && question.kind == QuestionKind::Approval {
                events.push(approval_request(&question, &call).with("reason", &question.prompt));
            }

            self.open_call_ids.insert(call.clone());
            self.questions.insert(question.id.clone(), (question, call));
        }

        if seq_of(wait) <= self.client_copy.wait_seq {
            return;
        }

        // A running tool can ask the user a question. The client sends the answer only once every
        // call has a result, but the tool cannot finish without the answer. To avoid this deadlock,
        // mark the running calls as `providerExecuted`, so that the client does not wait for them.
        let question_call_ids: HashSet<&String> =
            self.questions.values().map(|(_, call)| call).collect();
        if self
            .open_call_ids
            .iter()
            .any(|id| question_call_ids.contains(id))
        {
            for id in self
                .open_call_ids
                .iter()
                .filter(|id| !question_call_ids.contains(id))
            {
                if let Some(call) = self.calls.get_mut(id) {
                    call.mark_provider_executed(events);
                }
            }
        }
    }

    fn write_answer(&mut self, answer: &StreamPart, events: &mut Vec<Object>) {
        let Some((question, call)) = answer
            .string("question")
            .and_then(|id| self.questions.get(&id))
            .cloned()
        else {
            return;
        };

        // The answer's `extra` is dropped, because an end user may have written it.
        let result = answer_as_tool_result(answer, &call).with("extra", &Object::default());
        if question.kind != QuestionKind::Approval {
            return self.write_result(&result, events);
        }

        if self.is_history {
            let response = object! { "approvalId": question.id, "approved": answer.is_true("value"), "reason": answer.get("reason") };
            events.push(response.with("type", "tool-approval-response"));
        }

        self.open_call_ids.remove(&call);
        // This approval is not about a real tool call, so the encoder presented it as a made-up
        // call. No tool will produce a result for that call. The user's decision is therefore sent
        // as the result.
        if question.call.as_ref() != Some(&call) {
            self.write_result(&result.with("denied", &!answer.is_true("value")), events);
        }
    }

    fn write_raw_event(&mut self, event: Object, seq: u64, events: &mut Vec<Object>) {
        let approval = || event.text("approvalId").into_owned();
        let is_valid = match &*event.kind() {
            "finish" => return self.finish_fields = event.without(&[]),
            "message-metadata" => true,
            // A relayed server has decided this approval by itself.
            "tool-approval-request" => {
                self.calls.contains_key(&*event.text("toolCallId"))
                    && self.server_approval_ids.insert(approval())
            }
            "tool-approval-response" => self.server_approval_ids.remove(&approval()),
            kind if kind.is_empty()
                || STRUCTURAL_EVENT_PREFIXES
                    .iter()
                    .any(|start| kind.starts_with(start)) =>
            {
                false
            }
            _ => return self.write_single_event(event.without(&[]), seq, true, events),
        };
        if is_valid && seq > self.client_copy.wait_seq {
            events.push(event);
        }
    }

    /// Sends a part that consists of a single event.
    fn write_single_event(
        &mut self,
        event: Object,
        seq: u64,
        is_new: bool,
        events: &mut Vec<Object>,
    ) {
        if is_new {
            self.before_new_part(seq, false, events);
        }
        if !self.client_copy.match_part(&event, seq) {
            self.has_added_part |= !event.has("id");
            events.push(event);
        }
    }

    /// Undoes a crashed worker's changes to earlier parts. The worker's discarded output may have
    /// overwritten a tool result or a data part, so the previous version is sent to the client
    /// again. Parts from `step_start_seq` on are skipped. They are in the client's last step, which
    /// is reset as a whole.
    fn restore_overwritten(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        step_start_seq: u64,
        events: &mut Vec<Object>,
    ) {
        let mut replaced_call_ids: HashSet<String> = discarded
            .iter()
            .filter_map(|part| part.string("call"))
            .collect();
        replaced_call_ids.retain(|id| {
            self.calls.get_mut(id).is_some_and(|call| {
                call.seq < step_start_seq && std::mem::take(&mut call.has_result)
            })
        });

        let changed_seqs: HashSet<u64> = discarded
            .iter()
            .map(seq_of)
            .filter(|seq| *seq < step_start_seq)
            .collect();
        let mut client_calls = ClientToolCalls::default();
        for part in kept.iter().filter(|part| part.is_own()) {
            let client_result = client_calls.track_part(part);
            let part = client_result.as_ref().unwrap_or(part);
            match part.kind {
                PartKind::ToolResult
                    if part
                        .string("call")
                        .is_some_and(|call| replaced_call_ids.contains(&call)) =>
                {
                    self.write_result(part, events)
                }
                PartKind::Data | PartKind::Task if changed_seqs.contains(&seq_of(part)) => {
                    events.push(single_event_part(part))
                }
                _ => {}
            }
        }
    }

    /// Gives an error result to each call that stands for an unanswered question. The worker's real
    /// tool calls need no handling here, because they got an error result when the task ended.
    fn fail_open_calls(&mut self, events: &mut Vec<Object>) {
        for call in std::mem::take(&mut self.open_call_ids) {
            let mut result = StreamPart::new(PartKind::ToolResult)
                .with("call", &call)
                .with("error", "the task ended without an answer");
            result.seq = Some(u64::MAX);
            self.write_result(&result, events);
        }
    }

    fn close(&mut self, last: Object, events: &mut Vec<Object>) {
        self.end_texts(events);
        self.finish_step(events);
        events.push(last);
    }
}

impl Encoder for MessageEncoder {
    const ENDS_WITH_DONE: bool = true;

    fn begin(&mut self, parts: &[StreamPart], is_output_complete: bool, events: &mut Vec<Object>) {
        let continued = self.continued.take();
        self.client_copy = continued
            .as_ref()
            .map(|client_message| ClientCopy::new(client_message, parts))
            .unwrap_or_default();
        events.push(object! { "type": "start", "messageId": self.message_id });
        if !self.ignored_approval_ids.is_empty() || !self.ignored_input_ids.is_empty() {
            let question_ids = Some(&self.ignored_input_ids).filter(|ids| !ids.is_empty());
            let data =
                object! { "approvalIds": self.ignored_approval_ids, "questionIds": question_ids };
            events.push(object! { "type": "data-answer-ignored", "data": data, "transient": true });
        }
        if self.client_copy.is_stale {
            events.push(object! { "type": "reset-step" });
        }

        self.replay(parts, true, events);

        self.has_nothing_to_add = continued.is_some()
            && is_output_complete
            && !self.has_added_part
            && !self.client_copy.is_waiting;
        if self.has_nothing_to_add {
            // If a message ends with tool results, the client may automatically post it again.
            // Adding an empty step to the message prevents that. The `start-step` event must come
            // before the `start` event, because the client saves the message when `start` arrives.
            events.insert(0, object! { "type": "start-step" });
        }

        self.client_copy.stop_matching_parts();
    }

    fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        let is_new =
            seq > self.last_seq && !(part.kind == PartKind::Data && part.is_true("transient"));
        if is_new {
            self.last_seq = seq;
            self.end_text(self.unnamed_text_seq, events);
        }
        if part.kind.ends_text() {
            self.end_texts(events);
        }

        if part.ends_step() {
            let is_start =
                part.kind == PartKind::Step && AI_SDK.extra_fields(part).kind() != "finish-step";
            self.step_trigger = if is_start {
                StepTrigger::AnyPart
            } else {
                StepTrigger::ModelOutput
            };
        }

        match part.kind {
            _ if !part.is_own() => {}
            PartKind::Step => {}
            PartKind::Text | PartKind::Reasoning => self.write_text(part, events),
            PartKind::ToolCall => self.write_call(part, events),
            PartKind::ToolResult => self.write_result(part, events),
            PartKind::Wait => self.write_questions(part, events),
            PartKind::Answer => self.write_answer(part, events),
            PartKind::Raw => {
                for event in raw_events(part) {
                    self.write_raw_event(event, seq, events);
                }
            }
            PartKind::File if !is_new => {}
            // The `filename` field is dropped. No client reads it from a file event, and early
            // versions of the client throw an error on it.
            PartKind::File if !self.is_history => self.write_single_event(
                single_event_part(part).without(&["filename"]),
                seq,
                true,
                events,
            ),
            PartKind::File | PartKind::Data | PartKind::Task | PartKind::Message => {
                self.write_single_event(single_event_part(part), seq, is_new, events)
            }
        }
    }

    fn restart(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        self.client_copy = ClientCopy::default();
        let step_start_seq = self.step_start_seq.unwrap_or(u64::MAX);
        let is_visible = |part: &&StreamPart| {
            part.is_own() && (part.kind != PartKind::Raw || !raw_events(part).is_empty())
        };
        if discarded
            .iter()
            .filter(is_visible)
            .any(|part| seq_of(part) >= step_start_seq)
        {
            events.push(object! { "type": "reset-step" });
            self.open_texts.clear();
            self.server_approval_ids.clear();
            self.calls.retain(|_, call| call.seq < step_start_seq);
            self.open_call_ids.clear();
            self.step_start_seq = None;
            self.last_seq = 0;

            // Resetting the step removes all of its parts from the client, including parts that the
            // restart did not discard. Those parts are sent again.
            self.replay(
                &kept[kept.partition_point(|part| seq_of(part) < step_start_seq)..],
                false,
                events,
            );

            self.last_seq = kept.last().map_or(0, seq_of);
            if !self.has_step {
                self.step_trigger = StepTrigger::ModelOutput;
            }
        }

        self.restore_overwritten(kept, discarded, step_start_seq, events);
        ResponseFlow::Continue
    }

    fn wait(
        &mut self,
        _: &[StreamPart],
        open: &[TaskQuestion],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        for (question, call) in open
            .iter()
            .filter_map(|question| self.questions.get(&question.id))
        {
            if let Some(streamed_call) = self.calls.get_mut(call) {
                streamed_call.make_available(events);
            }

            if question.kind == QuestionKind::Approval {
                events.extend(
                    approval_prompt(question)
                        .into_iter()
                        .chain([approval_request(question, call)]),
                );
            }
        }

        if open
            .iter()
            .any(|question| !question.is_answerable_by(self.respondent))
        {
            events.push(
                object! { "type": "data-waiting", "data": object! { "for": "owner" }, "transient": true },
            );
        }

        self.close(
            object! { "type": "finish", "finishReason": "tool-calls" },
            events,
        );
        ResponseFlow::End
    }

    fn end(&mut self, parts: &[StreamPart], ending: &TaskOutcome, events: &mut Vec<Object>) {
        self.fail_open_calls(events);
        let reason = finish_reason(parts);
        let last = match ending.status {
            TaskStatus::Failed => {
                object! { "type": "error", "errorText": error_type_and_message(ending).1 }
            }
            TaskStatus::Cancelled if !self.has_nothing_to_add => object! { "type": "abort" },
            _ => std::mem::take(&mut self.finish_fields)
                .with_defaults(object! { "type": "finish", "finishReason": reason }),
        };
        self.close(last, events);
    }

    fn interruption_event(&self) -> Object {
        object! { "type": "error", "errorText": INTERRUPTED }
    }
}

#[cfg(test)]
mod tests;
