//! Streams a task's output to an AI SDK client, as the events of one assistant message.
//!
//! The client divides a message into steps, and can update tool calls or discard output only in the
//! last step. The encoder therefore starts a step only when the step has content, and only when all
//! earlier calls have their results.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::AI_SDK;
use super::calls::{
    Call, approval_prompt, approval_request, question_call, question_call_id, result_event,
};
use super::client_copy::ClientCopy;
use super::content::{OpenText, finish_reason, raw_events, whole_part};
use super::request::Continuation;
use crate::doors::follower::{Encoder, Flow, INTERRUPTED, failure, unsent};
use crate::doors::history::seq_of;
use crate::doors::object::{Object, object};
use crate::doors::questions::{ClientCalls, as_result, asked_in, own_call};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Question, QuestionKind, Respondent};
use crate::tasks::record::{Ending, TaskStatus};

/// The prefixes of event types that are never forwarded from a `raw` part, because the client
/// throws an error if such an event is out of order.
const STRUCTURAL: &[&str] = &[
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
enum NextStep {
    Nothing,
    /// Text, reasoning or a tool call.
    ModelOutput,
    AnyPart,
}

pub struct MessageEncoder {
    message_id: String,
    respondent: Respondent,
    /// Whether the events are for building the history in [`super::messages`]. The history runs no
    /// tools, and accepts events that version 6 of the client rejects.
    is_history: bool,
    /// The client's copy of the message, if this response continues one.
    continued: Option<Continuation>,
    copy: ClientCopy,
    texts: BTreeMap<u64, OpenText>,
    /// The sequence number of an open text that has no id. Such a text ends when the next part
    /// starts.
    unnamed_text: Option<u64>,
    last_seq: u64,
    calls: HashMap<String, Call>,
    /// The ids of the calls that have neither a result nor an answer.
    open_calls: BTreeSet<String>,
    /// The ids of the calls in the client's last step.
    step_calls: Vec<String>,
    /// Each question by its id, with the id of the call that represents it.
    questions: HashMap<String, (Question, String)>,
    /// The ids of the approvals that a relayed server has requested and will decide itself.
    raw_approvals: HashSet<String>,
    is_replaying: bool,
    next_step: NextStep,
    /// The sequence number of the first part in the client's last step, or `None` if that step is
    /// empty.
    step_seq: Option<u64>,
    has_step: bool,
    /// Whether this response has sent a `start-step` without its `finish-step`.
    is_in_step: bool,
    has_added_part: bool,
    /// Whether this response continues a message but has nothing to add to it.
    is_idle: bool,
    finish: Object,
}

impl MessageEncoder {
    #[must_use]
    pub fn new(
        message_id: String,
        respondent: Respondent,
        continued: Option<Continuation>,
    ) -> Self {
        Self {
            message_id,
            respondent,
            continued,
            is_history: false,
            copy: ClientCopy::default(),
            texts: BTreeMap::new(),
            unnamed_text: None,
            last_seq: 0,
            calls: HashMap::new(),
            open_calls: BTreeSet::new(),
            step_calls: Vec::new(),
            questions: HashMap::new(),
            raw_approvals: HashSet::new(),
            is_replaying: false,
            next_step: NextStep::ModelOutput,
            step_seq: None,
            has_step: false,
            is_in_step: false,
            has_added_part: false,
            is_idle: false,
            finish: Object::default(),
        }
    }

    pub(super) fn history(
        message_id: &str,
        respondent: Respondent,
        parts: &[Part],
        is_ended: bool,
    ) -> Vec<Object> {
        let mut encoder = Self {
            is_history: true,
            ..Self::new(message_id.into(), respondent, None)
        };
        let mut events = Vec::new();
        for part in parts {
            encoder.part(part, &mut events);
        }

        encoder.end_texts(&mut events);
        if is_ended {
            encoder.fail_open_calls(&mut events);
        }
        events
    }

    /// Sends parts that were written earlier. The page runs its tools only for the calls that are
    /// still open.
    fn replay(&mut self, parts: &[Part], begins_steps: bool, events: &mut Vec<Object>) {
        self.is_replaying = true;
        for part in parts {
            if !begins_steps {
                self.next_step = NextStep::Nothing;
            }
            self.part(part, events);
        }

        self.is_replaying = false;
        for part in parts
            .iter()
            .filter(|part| part.kind == PartKind::ToolCall && part.is("done"))
        {
            let id = part.string("id").filter(|id| self.open_calls.contains(id));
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
        if self.next_step == NextStep::AnyPart
            || self.next_step == NextStep::ModelOutput && is_model_output
        {
            self.next_step = NextStep::Nothing;
            if self.open_calls.is_empty() && (self.step_seq.is_some() || !self.has_step) {
                self.start_step(seq, events);
            }
        }
        self.step_seq.get_or_insert(seq);
    }

    fn start_step(&mut self, seq: u64, events: &mut Vec<Object>) {
        self.has_step = true;
        self.step_seq = None;

        // The calls of the previous step are completed, because the client would treat further
        // input as a second call in the new step.
        for id in std::mem::take(&mut self.step_calls) {
            if let Some(call) = self.calls.get_mut(&id) {
                call.complete(events);
            }
        }

        if self.copy.take_text("step-start", seq, 0).is_none() {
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

    fn text(&mut self, part: &Part, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        if !self.texts.contains_key(&seq) {
            self.open_text(part, events);
        }

        let Some(open) = self.texts.get_mut(&seq) else {
            return;
        };

        open.extra = part.get("extra").cloned();
        let delta = unsent(part.text(), &mut open.sent);
        if !delta.is_empty() {
            open.start(events);
            let kind = if part.kind == PartKind::Text {
                "text-delta"
            } else {
                "reasoning-delta"
            };
            events.push(object! { "type": kind, "id": open.id, "delta": delta });
        }

        if part.is("done") {
            self.end_text(Some(seq), events);
        }
    }

    fn open_text(&mut self, part: &Part, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        let kind = part.kind.as_str();
        self.before_new_part(seq, true, events);
        self.unnamed_text = part.get("id").is_none().then_some(seq);
        let id = part.string("id").unwrap_or_else(|| format!("part-{seq}"));
        let client_bytes = self.copy.take_text(kind, seq, part.text().len());
        let mut open = OpenText {
            kind,
            id,
            sent: client_bytes.unwrap_or(0),
            is_started: false,
            extra: part.get("extra").cloned(),
        };

        if client_bytes.is_none_or(|client_bytes| client_bytes < part.text().len()) {
            self.has_added_part = true;
            open.start(events);
        }
        self.texts.insert(seq, open);
    }

    fn end_text(&mut self, seq: Option<u64>, events: &mut Vec<Object>) {
        events.extend(seq.and_then(|seq| self.texts.remove(&seq)?.end()));
    }

    fn end_texts(&mut self, events: &mut Vec<Object>) {
        events.extend(
            std::mem::take(&mut self.texts)
                .into_values()
                .filter_map(OpenText::end),
        );
    }

    fn call(&mut self, part: &Part, events: &mut Vec<Object>) {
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

        call.grow(part, events);
        let is_ready = part.is("done") && !self.is_replaying && call.has_valid_input();
        if self.is_history || is_ready {
            call.make_available(events);
        }
    }

    fn open_call(&mut self, id: &str, part: &Part, events: &mut Vec<Object>) {
        self.before_new_part(seq_of(part), true, events);
        let is_in_copy = self.copy.take_call(id, seq_of(part));
        let is_complete = is_in_copy && !self.copy.streaming.contains(id);

        let mut discarded_events = Vec::new();
        let mut call = Call::start(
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
            self.open_calls.insert(id.to_owned());
        }

        self.step_calls.push(id.to_owned());
        self.calls.insert(id.to_owned(), call);
    }

    fn result(&mut self, result: &Part, events: &mut Vec<Object>) {
        let id = result.string("call").unwrap_or_default();
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };

        call.complete(events);
        call.has_result = true;
        self.open_calls.remove(&id);
        let event = result_event(result);
        if !self.copy.take_result(&event, seq_of(result)) {
            events.push(event);
        }
    }

    fn ask(&mut self, wait: &Part, events: &mut Vec<Object>) {
        for question in asked_in(wait) {
            if !question.admits(self.respondent) {
                continue;
            }

            let existing_call_id = own_call(&question)
                .filter(|call| self.calls.get(*call).is_some_and(|call| !call.has_result));
            let call = existing_call_id.map(str::to_owned).unwrap_or_else(|| {
                self.call(
                    &question_call(&self.message_id, &question, seq_of(wait)),
                    events,
                );
                question_call_id(&self.message_id, &question)
            });

            if self.is_history && question.kind == QuestionKind::Approval {
                events.push(approval_request(&question, &call).with("reason", &question.prompt));
            }

            self.open_calls.insert(call.clone());
            self.questions.insert(question.id.clone(), (question, call));
        }

        if seq_of(wait) <= self.copy.wait_seq {
            return;
        }

        // A tool can ask a question while it is running. The client must not wait for the results
        // of such calls before it posts the answer.
        let question_call_ids: HashSet<&String> =
            self.questions.values().map(|(_, call)| call).collect();
        if self
            .open_calls
            .iter()
            .any(|id| question_call_ids.contains(id))
        {
            for id in self
                .open_calls
                .iter()
                .filter(|id| !question_call_ids.contains(id))
            {
                if let Some(call) = self.calls.get_mut(id) {
                    call.leave_to_worker(events);
                }
            }
        }
    }

    fn answer(&mut self, answer: &Part, events: &mut Vec<Object>) {
        let Some((question, call)) = answer
            .string("question")
            .and_then(|id| self.questions.get(&id))
            .cloned()
        else {
            return;
        };

        // The answer's `extra` is dropped, because an end user may have written it.
        let result = as_result(answer, &call).with("extra", &Object::default());
        if question.kind != QuestionKind::Approval {
            return self.result(&result, events);
        }

        if self.is_history {
            let response = object! { "approvalId": question.id, "approved": answer.is("value"), "reason": answer.get("reason") };
            events.push(response.with("type", "tool-approval-response"));
        }

        self.open_calls.remove(&call);
        if question.call.as_ref() != Some(&call) {
            self.result(&result.with("denied", &!answer.is("value")), events);
        }
    }

    fn raw(&mut self, event: Object, seq: u64, events: &mut Vec<Object>) {
        let approval = || event.text("approvalId").into_owned();
        let is_valid = match &*event.kind() {
            "finish" => return self.finish = event.without(&[]),
            "message-metadata" => true,
            // A relayed server has decided this approval by itself.
            "tool-approval-request" => {
                self.calls.contains_key(&*event.text("toolCallId"))
                    && self.raw_approvals.insert(approval())
            }
            "tool-approval-response" => self.raw_approvals.remove(&approval()),
            kind if kind.is_empty() || STRUCTURAL.iter().any(|start| kind.starts_with(start)) => {
                false
            }
            _ => return self.whole(event.without(&[]), seq, true, events),
        };
        if is_valid && seq > self.copy.wait_seq {
            events.push(event);
        }
    }

    /// Sends a part that consists of a single event.
    fn whole(&mut self, event: Object, seq: u64, is_new: bool, events: &mut Vec<Object>) {
        if is_new {
            self.before_new_part(seq, false, events);
        }
        if !self.copy.take(&event, seq) {
            self.has_added_part |= !event.has("id");
            events.push(event);
        }
    }

    /// Resends the earlier versions of tool results and data parts that a discarded part had
    /// overwritten. `step_start_seq` is the start of the client's last step, and only parts before
    /// it are affected.
    fn restore(
        &mut self,
        kept: &[Part],
        discarded: &[Part],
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
        let mut client_calls = ClientCalls::default();
        for part in kept.iter().filter(|part| part.is_own()) {
            let client_result = client_calls.result_in(part);
            let part = client_result.as_ref().unwrap_or(part);
            match part.kind {
                PartKind::ToolResult
                    if part
                        .string("call")
                        .is_some_and(|call| replaced_call_ids.contains(&call)) =>
                {
                    self.result(part, events)
                }
                PartKind::Data | PartKind::Task if changed_seqs.contains(&seq_of(part)) => {
                    events.push(whole_part(part))
                }
                _ => {}
            }
        }
    }

    /// Fails the calls that represent unanswered questions. The worker's own open calls already got
    /// an error result when the task ended.
    fn fail_open_calls(&mut self, events: &mut Vec<Object>) {
        for call in std::mem::take(&mut self.open_calls) {
            let mut result = Part::new(PartKind::ToolResult)
                .with("call", &call)
                .with("error", "the task ended without an answer");
            result.seq = Some(u64::MAX);
            self.result(&result, events);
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

    fn begin(&mut self, parts: &[Part], is_output_complete: bool, events: &mut Vec<Object>) {
        let continued = self.continued.take();
        self.copy = continued
            .as_ref()
            .map(|client_message| ClientCopy::of(client_message, parts))
            .unwrap_or_default();
        events.push(object! { "type": "start", "messageId": self.message_id });
        if self.copy.is_stale {
            events.push(object! { "type": "reset-step" });
        }

        self.replay(parts, true, events);

        self.is_idle = continued.is_some()
            && is_output_complete
            && !self.has_added_part
            && !self.copy.is_waiting;
        if self.is_idle {
            // A client may post again automatically if its last step ends with tool results. An
            // empty step prevents that. The step is sent first, because the client stores it at the
            // `start` event.
            events.insert(0, object! { "type": "start-step" });
        }

        self.copy.forget_parts();
    }

    fn part(&mut self, part: &Part, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        let is_new = seq > self.last_seq && !(part.kind == PartKind::Data && part.is("transient"));
        if is_new {
            self.last_seq = seq;
            self.end_text(self.unnamed_text, events);
        }
        if part.kind.ends_text() {
            self.end_texts(events);
        }

        if part.ends_step() {
            let is_start =
                part.kind == PartKind::Step && AI_SDK.extra(part).kind() != "finish-step";
            self.next_step = if is_start {
                NextStep::AnyPart
            } else {
                NextStep::ModelOutput
            };
        }

        match part.kind {
            _ if !part.is_own() => {}
            PartKind::Step => {}
            PartKind::Text | PartKind::Reasoning => self.text(part, events),
            PartKind::ToolCall => self.call(part, events),
            PartKind::ToolResult => self.result(part, events),
            PartKind::Wait => self.ask(part, events),
            PartKind::Answer => self.answer(part, events),
            PartKind::Raw => {
                for event in raw_events(part) {
                    self.raw(event, seq, events);
                }
            }
            PartKind::File if !is_new => {}
            // No client reads `filename` from a file event, and early versions throw an error on
            // it.
            PartKind::File if !self.is_history => {
                self.whole(whole_part(part).without(&["filename"]), seq, true, events)
            }
            PartKind::File | PartKind::Data | PartKind::Task | PartKind::Message => {
                self.whole(whole_part(part), seq, is_new, events)
            }
        }
    }

    fn restart(&mut self, kept: &[Part], discarded: &[Part], events: &mut Vec<Object>) -> Flow {
        self.copy = ClientCopy::default();
        let step_start_seq = self.step_seq.unwrap_or(u64::MAX);
        let is_visible = |part: &&Part| {
            part.is_own() && (part.kind != PartKind::Raw || !raw_events(part).is_empty())
        };
        if discarded
            .iter()
            .filter(is_visible)
            .any(|part| seq_of(part) >= step_start_seq)
        {
            events.push(object! { "type": "reset-step" });
            self.texts.clear();
            self.raw_approvals.clear();
            self.calls.retain(|_, call| call.seq < step_start_seq);
            self.open_calls.clear();
            self.step_seq = None;
            self.last_seq = 0;

            // The client's step can contain parts that the restart did not discard, so those are
            // sent again.
            self.replay(
                &kept[kept.partition_point(|part| seq_of(part) < step_start_seq)..],
                false,
                events,
            );

            self.last_seq = kept.last().map_or(0, seq_of);
            if !self.has_step {
                self.next_step = NextStep::ModelOutput;
            }
        }

        self.restore(kept, discarded, step_start_seq, events);
        Flow::Continue
    }

    fn wait(&mut self, _: &[Part], open: &[Question], events: &mut Vec<Object>) -> Flow {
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
            .any(|question| !question.admits(self.respondent))
        {
            events.push(
                object! { "type": "data-waiting", "data": object! { "for": "owner" }, "transient": true },
            );
        }

        self.close(
            object! { "type": "finish", "finishReason": "tool-calls" },
            events,
        );
        Flow::End
    }

    fn end(&mut self, parts: &[Part], ending: &Ending, events: &mut Vec<Object>) {
        self.fail_open_calls(events);
        let reason = finish_reason(parts);
        let last = match ending.status {
            TaskStatus::Failed => object! { "type": "error", "errorText": failure(ending).1 },
            TaskStatus::Cancelled if !self.is_idle => object! { "type": "abort" },
            _ => std::mem::take(&mut self.finish)
                .or(object! { "type": "finish", "finishReason": reason }),
        };
        self.close(last, events);
    }

    fn interrupted(&self) -> Object {
        object! { "type": "error", "errorText": INTERRUPTED }
    }
}

#[cfg(test)]
mod tests;
