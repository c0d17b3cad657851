//! One run: its start, a snapshot if the client needs one, the task's events, and its end.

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

/// Whether a client that answers has all output so far, and no result that the task lacks.
#[must_use]
pub fn is_up_to_date(run: &Run, task: TaskId, parts: &[Part]) -> bool {
    let open = open_questions(parts);
    let since_wait = parts.iter().skip_while(|part| {
        open.first()
            .is_none_or(|first| !asked_in(part).contains(first))
    });
    let has_more = since_wait
        .into_iter()
        .any(|part| !matches!(part.kind, PartKind::Wait | PartKind::Step));
    let mut messages = Messages::default();
    let mut writer = Writer::new(&task.to_string(), run.earlier_calls().collect());
    messages.apply_all(&writer.all(parts));

    let list = messages.list();
    let last = list
        .iter()
        .rfind(|message| message.text("role") == "assistant");
    let has_last = last.is_none_or(|last| {
        run.answer_messages()
            .any(|message| message.get("id") == last.get("id"))
    });

    // CopilotKit adds a person's decision as the result of the call that it is about, which would
    // hide the tool's.
    let approved = open
        .iter()
        .filter(|question| question.kind == QuestionKind::Approval)
        .filter_map(own_call);
    let approved: HashSet<String> = approved
        .map(|call| writer.open_call_id(call).unwrap_or_else(|| call.to_owned()))
        .collect();
    let has_decision = run
        .tool_results()
        .any(|result| approved.contains(&*result.text("toolCallId")));
    has_last && !has_more && !has_decision
}

pub struct RunEncoder {
    /// `threadId` and `runId`.
    ids: Object,
    /// Whether the client may already have some of the output. Such a client gets a snapshot:
    /// events would double its text.
    joins: bool,
    respondent: Respondent,
    task: String,
    options: Option<Json>,
    /// All that precedes the task's output.
    history: Vec<Message>,
    earlier_state: Vec<Object>,
    /// The ids of the results that the client has given.
    given: HashSet<String>,
    /// The ids of discarded reasoning that the client may still show.
    reasoning: BTreeSet<String>,
    /// The ids of the answer's messages that the client has sent.
    known: HashSet<String>,
    /// Whether the client has asked for all of the newest message as events. It may act on a call
    /// each time that it gets one.
    pub replays: bool,
    /// From a restart to the next attempt's first message.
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

impl RunEncoder {
    #[must_use]
    pub fn new(run: &Run, task: TaskId, joins: bool, respondent: Respondent) -> Self {
        let ids_of = |role: &'static str| {
            run.answer_messages()
                .filter(move |message| message.text("role") == role)
                .filter_map(|message| message.string("id"))
        };
        Self {
            ids: object! { "threadId": run.thread, "runId": run.id },
            joins,
            respondent,
            task: task.to_string(),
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
            writer: Writer::new(&task.to_string(), run.earlier_calls().collect()),
            spans: Spans::default(),
        }
    }

    /// Counts the output so far as sent. Returns the events of that output, and the starts of what
    /// is still open.
    fn take_over(&mut self, parts: &[Part]) -> (Vec<Object>, Vec<Object>) {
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
            // The first arguments after a start replace those that the client has.
            let whole = arguments.get(&start.string("toolCallId")).copied().cloned();
            starts.extend(self.spans.admit(start).into_iter().chain(whole));
        }
        (past, starts)
    }

    /// Returns the messages that the client then has.
    fn snapshot(
        &mut self,
        parts: &[Part],
        occasion: Occasion,
        events: &mut Vec<Object>,
    ) -> Messages {
        let (past, mut starts) = self.take_over(parts);
        // The history is read again for the next snapshot, so an open stream need not hold it.
        let mut messages = Messages::of(&std::mem::take(&mut self.history));
        messages.apply_all(&past);
        let mut list = messages.list();
        match occasion {
            Occasion::JoinsRunningTask => {
                starts = replay_newest(&mut list, starts, &self.known, self.replays)
            }
            Occasion::JoinsWaitingTask if self.replays => {
                starts = replay_newest(&mut list, starts, &self.known, true)
            }
            // Nothing follows these starts, and assistant-ui would empty the message of one.
            Occasion::JoinsEndedTask if self.replays => {
                (starts, self.spans) = (Vec::new(), Spans::default())
            }
            _ => {}
        }

        // A snapshot without any reasoning leaves the client's in place.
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

        let drops_activity = occasion == Occasion::TakesBack { has_activity: true };
        let owns_activity = object! { "@ag-ui/client": Object::default().with_nullable("authoritativeActivityTypes", None) };
        events.push(object! { "type": "MESSAGES_SNAPSHOT", "messages": list, "metadata": drops_activity.then_some(owns_activity) });
        let mut changes = std::mem::take(&mut self.earlier_state);
        changes.extend(state::events(self.options.take().as_ref(), parts));
        events.extend(
            state::from_last_snapshot(changes)
                .into_iter()
                .chain(messages.patches())
                .chain(starts),
        );
        self.given.clear();
        messages
    }

    /// `is_lost`: the discarded parts were the newest, so a client may take them for the message
    /// that is being written.
    fn take_back(
        &mut self,
        kept: &[Part],
        discarded: &[Part],
        is_lost: bool,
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

        let mut ids = self
            .retraction
            .take()
            .map(|earlier| earlier.discarded)
            .unwrap_or_default();
        let lost = discarded
            .iter()
            .filter(|part| is_lost && matches!(part.kind, PartKind::Text | PartKind::ToolCall));
        ids.extend(lost.map(|part| {
            AG_UI
                .extra(part)
                .string("parentMessageId")
                .unwrap_or_else(|| self.writer.message_id(part))
        }));
        let unused_id = format!("{}-{}-lost", self.task, discarded.last().map_or(0, seq_of));
        self.retraction = (!ids.is_empty()).then(|| {
            Box::new(Retraction {
                messages,
                discarded: ids,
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

    /// `RUN_FINISHED`, with the fields that a relayed server has put into its own, such as `usage`.
    fn finished(&self, parts: &[Part]) -> Object {
        let of_run = parts
            .iter()
            .rev()
            .take_while(|part| part.kind != PartKind::Answer);
        let relayed = of_run
            .filter_map(|part| AG_UI.event(part))
            .find(|event| event.kind() == "RUN_FINISHED");
        self.ids
            .clone()
            .with("type", "RUN_FINISHED")
            .or(relayed.unwrap_or_default().without(&["outcome", "result"]))
    }
}

/// A handler's return value is private once the handler has streamed text. A relayed AG-UI server's
/// result is meant for the client.
fn shows_result(parts: &[Part], result: &Json) -> bool {
    let has_result = |event: Object| event.kind() == "RUN_FINISHED" && event.has("result");
    // Without streamed text, the fold has added a result that is a string as the text.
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

/// A run on a thread without turns.
#[must_use]
pub fn empty_run(run: &Run) -> [Object; 2] {
    ["RUN_STARTED", "RUN_FINISHED"]
        .map(|kind| object! { "type": kind, "threadId": run.thread, "runId": run.id })
}

impl Encoder for RunEncoder {
    const NEEDS_HISTORY: bool = true;

    fn set_history(&mut self, earlier: Vec<Turn>, own: Turn) {
        self.earlier_state = state::events_of(earlier.iter());
        self.options.clone_from(&own.options);
        self.history = earlier
            .into_iter()
            .chain([own])
            .flat_map(Turn::into_messages)
            .collect();

        self.writer.earlier_calls = self
            .history
            .iter()
            .flat_map(|message| call_ids(&message.parts))
            .collect();
    }

    fn begin(&mut self, parts: &[Part], is_all: bool, events: &mut Vec<Object>) {
        events.push(self.ids.clone().with("type", "RUN_STARTED"));
        if !self.joins {
            events.extend(self.take_over(parts).1);
        } else if is_all && open_questions(parts).is_empty() {
            self.snapshot(parts, Occasion::JoinsEndedTask, events);
        } else if is_all {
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
            // A `tool` message may have an `error`, but the event of a result may not.
            written
                .iter_mut()
                .for_each(|event| *event = event.without(&["error"]));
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
        let mut pending = Vec::new();

        for question in open
            .iter()
            .filter(|question| question.admits(self.respondent))
        {
            if let Some(event) = langgraph::event(question) {
                // A snapshot has no custom events.
                events.extend(self.joins.then_some(event));
                continue;
            }

            match own_call(question)
                .filter(|_| question.kind == QuestionKind::Tool)
                .and_then(|call| self.writer.open_call_id(call))
            {
                Some(call) => pending.push(call),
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
            true => object! { "type": "success", "pendingToolCallIds": pending },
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
