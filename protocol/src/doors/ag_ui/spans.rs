//! What a run has opened. The client throws at a second start, at an end without its start, and at
//! the run's end while anything is open.

use std::collections::{HashMap, HashSet};

use crate::doors::object::{Object, object};

/// The type of a start, that of its end, and the field that names both.
const SPANS: &[(&str, &str, &str)] = &[
    ("TEXT_MESSAGE_START", "TEXT_MESSAGE_END", "messageId"),
    (
        "REASONING_MESSAGE_START",
        "REASONING_MESSAGE_END",
        "messageId",
    ),
    ("TOOL_CALL_START", "TOOL_CALL_END", "toolCallId"),
    ("REASONING_START", "REASONING_END", "messageId"),
    ("STEP_STARTED", "STEP_FINISHED", "stepName"),
    ("SUBAGENT_STARTED", SUB_AGENT_END, SUB_AGENT),
    ("SUBAGENT_STARTED", "SUBAGENT_ERROR", SUB_AGENT),
];
const SUB_AGENT: &str = "subagentRunId";
const SUB_AGENT_END: &str = "SUBAGENT_FINISHED";

struct Span {
    order: usize,
    /// How often the span was started without an end.
    depth: usize,
    start: Object,
    end: Object,
}

#[derive(Default)]
pub(super) struct Spans {
    open: HashMap<(&'static str, String, String), Span>,
    /// The sub-agents that have started. The client lets each start only once in a run.
    sub_agents: HashSet<String>,
    count: usize,
}

impl Spans {
    /// The event, unless it is out of place.
    pub fn admit(&mut self, event: Object) -> Option<Object> {
        let kind = event.kind();
        let Some(&(start, end, field)) = SPANS
            .iter()
            .find(|(start, end, _)| kind == *start || kind == *end)
        else {
            return Some(event);
        };

        let name = event.string(field)?;
        let key = (
            start,
            name,
            if field == "stepName" {
                event.text(SUB_AGENT).into()
            } else {
                String::new()
            },
        );

        if kind != start {
            let span = self.open.get_mut(&key)?;
            span.depth -= 1;
            return (span.depth == 0)
                .then(|| self.open.remove(&key))
                .and(Some(event));
        }

        let has_parent = self
            .sub_agents
            .contains(&*event.text("parentSubagentRunId"));
        if field == SUB_AGENT && !self.sub_agents.insert(key.1.clone()) {
            return None;
        }

        let event = event.filter(|name| has_parent || name != "parentSubagentRunId");
        self.count += 1;
        let end = event.only(&[field, SUB_AGENT]).with("type", end);
        let span = self.open.entry(key).or_insert(Span {
            order: self.count,
            depth: 0,
            start: event.clone(),
            end,
        });
        span.depth += 1;
        (span.depth == 1).then_some(event)
    }

    /// The start events of the open spans, oldest first.
    pub fn into_starts(self) -> impl Iterator<Item = Object> {
        let mut open: Vec<Span> = self.open.into_values().collect();
        open.sort_by_key(|span| span.order);
        open.into_iter()
            .flat_map(|span| std::iter::repeat_n(span.start, span.depth))
    }

    /// Ends all but the sub-agents, which the next attempt could not start again.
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

    fn close(&mut self, is_closed: impl Fn(&Object) -> bool) -> Vec<Object> {
        let mut closed: Vec<Span> = self
            .open
            .extract_if(|_, span| is_closed(&span.end))
            .map(|(_, span)| span)
            .collect();
        closed.sort_by_key(|span| std::cmp::Reverse(span.order));
        closed.into_iter().map(|span| span.end).collect()
    }
}
