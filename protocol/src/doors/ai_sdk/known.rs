//! What a client already has of the message that it continues. A worker may write on while it waits, so the place of the
//! wait alone does not tell.

use std::collections::{HashMap, HashSet, VecDeque};

use super::is_tool;
use super::request::Continuation;
use crate::base::json::Json;
use crate::doors::history::seq_of;
use crate::doors::object::Object;
use crate::doors::questions::asked_in;
use crate::streams::part::Part;
use crate::tasks::questions::fingerprint;

#[derive(Default)]
pub(super) struct Known {
    /// The last wait that it has answered. It has all before that, even if it has not sent it.
    pub wait_seq: u64,
    /// The lengths of its texts by their type, and a 0 for each of its other parts.
    lengths: HashMap<String, VecDeque<usize>>,
    calls: HashMap<String, Object>,
    /// The calls in its last step whose input may still grow.
    pub streaming: HashSet<String>,
    /// Whether a restart has discarded what it shows in its last step.
    pub is_stale: bool,
    /// Whether a call in its last step waits for the person, so that it does not post again by itself.
    pub is_waiting: bool,
}

/// Data with an id is replaced in place, so it is known only if it is the same.
fn key_of(part: &Object) -> String {
    let is_replaced = part.kind().starts_with("data-") && part.has("id");
    if is_replaced {
        fingerprint(&Json::of(&part.only(&["type", "id", "data"]))).to_string()
    } else {
        part.kind().into()
    }
}

impl Known {
    pub fn of(sent: &Continuation, parts: &[Part]) -> Self {
        let is_answered =
            |part: &&Part| asked_in(part).iter().any(|question| sent.answer(question).is_some());
        let last_step =
            sent.parts.iter().rposition(|part| part.kind() == "step-start").map_or(0, |place| place + 1);
        let texts: Vec<&str> = parts.iter().filter(|part| part.is_answer_text()).map(Part::text).collect();
        let last_text =
            sent.parts[last_step..].iter().rfind(|part| part.kind() == "text").map(|part| part.text("text"));
        let is_stale = last_text.is_some_and(|text| !texts.concat().contains(&*text));
        let wait_seq = parts.iter().rfind(is_answered).filter(|_| !is_stale).map_or(0, seq_of);
        let waits = |part: &Object| matches!(&*part.text("state"), "approval-requested" | "input-available");
        let mut known = Self {
            wait_seq,
            is_stale,
            is_waiting: sent.parts[last_step..].iter().any(waits),
            ..Self::default()
        };
        let streaming = sent.parts[last_step..].iter().filter(|part| part.text("state") == "input-streaming");
        known.streaming = streaming.filter_map(|part| part.string("toolCallId")).collect();
        for part in &sent.parts[..if is_stale { last_step } else { sent.parts.len() }] {
            let key = if is_tool(part) { call_key(&part.text("toolCallId")) } else { key_of(part) };
            known.lengths.entry(key).or_default().push_back(part.text("text").len());
            known.calls.extend(part.string("toolCallId").map(|id| (id, part.clone())));
        }
        known
    }

    /// How many bytes it has of the next part of this type; `None` if it lacks the part.
    pub fn take_text(&mut self, kind: &str, seq: u64, length: usize) -> Option<usize> {
        let mut had = None;
        // A text that went on after a wait has reached it as several.
        while had.is_none_or(|had| had < length)
            && let Some(more) = self.lengths.get_mut(kind).and_then(VecDeque::pop_front)
        {
            *had.get_or_insert(0) += more;
        }
        if seq <= self.wait_seq { Some(length) } else { had }
    }

    /// Whether it has the part that this event would add.
    pub fn take(&mut self, event: &Object, seq: u64) -> bool {
        if self.lengths.is_empty() {
            return false;
        }
        self.take_text(&key_of(event), seq, 0).is_some()
    }

    /// It has none of the parts that are still to come, but it has the results that it has just given.
    pub fn forget_parts(&mut self) {
        self.lengths.clear();
    }

    pub fn take_call(&mut self, id: &str, seq: u64) -> bool {
        self.take_text(&call_key(id), seq, 0).is_some()
    }

    /// Whether it shows this result already.
    pub fn take_result(&mut self, event: &Object, seq: u64) -> bool {
        let outcome = |part: &Object| fingerprint(&Json::of(&part.only(&["output", "errorText"])));
        seq <= self.wait_seq
            || self.calls.remove(&*event.text("toolCallId")).is_some_and(|call| {
                event.kind().strip_prefix("tool-") == Some(&call.text("state"))
                    && outcome(&call) == outcome(event)
            })
    }
}

fn call_key(id: &str) -> String {
    format!("call {id}")
}
