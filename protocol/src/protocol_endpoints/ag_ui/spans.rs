//! Keeps the start and end events of an AG-UI run correctly paired.
//!
//! A *span* is anything with a start event and an end event, such as a text or a tool call. The
//! client throws an error if a span starts twice, if it ends without a start, or if it is still
//! open when the run ends.

use std::collections::{HashMap, HashSet};

use crate::protocol_endpoints::object::{Object, object};

/// For each kind of span: the type of its start event, the type of its end event, and the field
/// that has its id.
const SPAN_TYPES: &[(&str, &str, &str)] = &[
    ("TEXT_MESSAGE_START", "TEXT_MESSAGE_END", "messageId"),
    (
        "REASONING_MESSAGE_START",
        "REASONING_MESSAGE_END",
        "messageId",
    ),
    ("TOOL_CALL_START", "TOOL_CALL_END", "toolCallId"),
    ("REASONING_START", "REASONING_END", "messageId"),
    ("STEP_STARTED", "STEP_FINISHED", "stepName"),
    ("SUBAGENT_STARTED", SUB_AGENT_END, SUB_AGENT_ID_FIELD),
    ("SUBAGENT_STARTED", "SUBAGENT_ERROR", SUB_AGENT_ID_FIELD),
];
const SUB_AGENT_ID_FIELD: &str = "subagentRunId";
const SUB_AGENT_END: &str = "SUBAGENT_FINISHED";

#[derive(PartialEq, Eq, Hash)]
struct SpanKey {
    start_type: &'static str,
    id: String,
    /// The sub-agent that runs the step. It is part of the key because different sub-agents can use
    /// the same step name. It is empty for spans other than steps.
    sub_agent_id: String,
}

struct OpenSpan {
    order: usize,
    /// The number of start events that have no end event yet.
    depth: usize,
    start: Object,
    end: Object,
}

#[derive(Default)]
pub(super) struct SpanTracker {
    open: HashMap<SpanKey, OpenSpan>,
    /// The sub-agents that have started. The client allows each sub-agent to start only once in a
    /// run.
    sub_agents: HashSet<String>,
    started_count: usize,
}

impl SpanTracker {
    /// Records an event, and returns it unless the client would reject it.
    pub fn track(&mut self, event: Object) -> Option<Object> {
        let kind = event.kind();
        let Some(&(start, end, field)) = SPAN_TYPES
            .iter()
            .find(|(start, end, _)| kind == *start || kind == *end)
        else {
            return Some(event);
        };

        let id = event.string(field)?;
        let sub_agent_id = if field == "stepName" {
            event.text(SUB_AGENT_ID_FIELD).into()
        } else {
            String::new()
        };
        let key = SpanKey {
            start_type: start,
            id,
            sub_agent_id,
        };

        if kind != start {
            let span = self.open.get_mut(&key)?;
            span.depth -= 1;
            if span.depth > 0 {
                return None;
            }

            self.open.remove(&key);
            return Some(event);
        }

        let has_parent = self
            .sub_agents
            .contains(&*event.text("parentSubagentRunId"));
        if field == SUB_AGENT_ID_FIELD && !self.sub_agents.insert(key.id.clone()) {
            return None;
        }

        let event = event.filter(|name| has_parent || name != "parentSubagentRunId");
        self.started_count += 1;
        let end = event.only(&[field, SUB_AGENT_ID_FIELD]).with("type", end);
        let span = self.open.entry(key).or_insert(OpenSpan {
            order: self.started_count,
            depth: 0,
            start: event.clone(),
            end,
        });
        span.depth += 1;
        (span.depth == 1).then_some(event)
    }

    /// Returns the start events of the open spans, oldest first.
    pub fn into_starts(self) -> impl Iterator<Item = Object> {
        let mut open: Vec<OpenSpan> = self.open.into_values().collect();
        open.sort_by_key(|span| span.order);
        open.into_iter()
            .flat_map(|span| std::iter::repeat_n(span.start, span.depth))
    }

    /// Ends all spans except those of sub-agents. A sub-agent can start only once in a run, so its
    /// span stays open for the worker that takes over the task.
    pub fn close_for_restart(&mut self) -> Vec<Object> {
        self.close(|end| end.kind() != SUB_AGENT_END)
    }

    pub fn close_all(&mut self, is_suspended: bool) -> impl Iterator<Item = Object> {
        self.close(|_| true).into_iter().map(move |end| {
            let outcome = (is_suspended && end.kind() == SUB_AGENT_END)
                .then(|| object! { "type": "suspended" });
            end.with("outcome", &outcome)
        })
    }

    fn close(&mut self, should_close: impl Fn(&Object) -> bool) -> Vec<Object> {
        let mut closed: Vec<OpenSpan> = self
            .open
            .extract_if(|_, span| should_close(&span.end))
            .map(|(_, span)| span)
            .collect();
        closed.sort_by_key(|span| std::cmp::Reverse(span.order));
        closed.into_iter().map(|span| span.end).collect()
    }
}
