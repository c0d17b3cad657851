//! The client's copy of the message that it continues, so that the encoder sends no part twice. The
//! seq of the wait is not enough for that: a worker may go on writing while its task waits.

use std::collections::{HashMap, HashSet, VecDeque};

use super::is_tool;
use super::request::Continuation;
use crate::base::json::Json;
use crate::doors::history::seq_of;
use crate::doors::object::Object;
use crate::doors::questions::asked_in;
use crate::streams::part::Part;
use crate::tasks::record::questions::fingerprint;

#[derive(Default)]
pub(super) struct ClientCopy {
    /// The seq of the last wait that the client has answered. The client has received every part up
    /// to that wait, even if its request leaves some out.
    pub wait_seq: u64,
    /// The copy's parts that the encoder has not matched yet, in order under each key: a text's
    /// length, or else 0.
    lengths: HashMap<String, VecDeque<usize>>,
    /// The copy's tool parts, by the ids of their calls.
    calls: HashMap<String, Object>,
    /// The calls in the copy's last step whose input may still grow.
    pub streaming: HashSet<String>,
    /// Whether a restart has discarded the text of the copy's last step, so that the client has to
    /// reset that step.
    pub is_stale: bool,
    /// Whether a call in the copy's last step waits for the person. The client then does not post
    /// again by itself.
    pub is_waiting: bool,
}

/// The key by which a part is matched. Data with an id is replaced in place, so its content is in
/// its key.
fn key_of(part: &Object) -> String {
    let is_replaced = part.kind().starts_with("data-") && part.has("id");
    if is_replaced {
        fingerprint(&Json::of(&part.only(&["type", "id", "data"]))).to_string()
    } else {
        part.kind().into()
    }
}

impl ClientCopy {
    pub fn of(sent: &Continuation, parts: &[Part]) -> Self {
        let is_answered = |part: &&Part| {
            asked_in(part)
                .iter()
                .any(|question| sent.answer(question).is_some())
        };
        let last_step = sent
            .parts
            .iter()
            .rposition(|part| part.kind() == "step-start")
            .map_or(0, |place| place + 1);

        let texts: Vec<&str> = parts
            .iter()
            .filter(|part| part.is_answer_text())
            .map(Part::text)
            .collect();
        let last_text = sent.parts[last_step..]
            .iter()
            .rfind(|part| part.kind() == "text")
            .map(|part| part.text("text"));
        let is_stale = last_text.is_some_and(|text| !texts.concat().contains(&*text));
        let wait_seq = parts
            .iter()
            .rfind(is_answered)
            .filter(|_| !is_stale)
            .map_or(0, seq_of);

        let waits = |part: &Object| {
            matches!(
                &*part.text("state"),
                "approval-requested" | "input-available"
            )
        };

        let mut copy = Self {
            wait_seq,
            is_stale,
            is_waiting: sent.parts[last_step..].iter().any(waits),
            ..Self::default()
        };

        let streaming = sent.parts[last_step..]
            .iter()
            .filter(|part| part.text("state") == "input-streaming");
        copy.streaming = streaming
            .filter_map(|part| part.string("toolCallId"))
            .collect();

        for part in &sent.parts[..if is_stale {
            last_step
        } else {
            sent.parts.len()
        }] {
            let key = if is_tool(part) {
                call_key(&part.text("toolCallId"))
            } else {
                key_of(part)
            };
            copy.lengths
                .entry(key)
                .or_default()
                .push_back(part.text("text").len());
            copy.calls
                .extend(part.string("toolCallId").map(|id| (id, part.clone())));
        }

        copy
    }

    /// Matches the task's next part of this type. Returns how many of its bytes the client has;
    /// `None` if the client lacks the part.
    pub fn take_text(&mut self, kind: &str, seq: u64, length: usize) -> Option<usize> {
        let mut had = None;
        // The client stores a text that went on after a wait as several parts.
        while had.is_none_or(|had| had < length)
            && let Some(more) = self.lengths.get_mut(kind).and_then(VecDeque::pop_front)
        {
            *had.get_or_insert(0) += more;
        }

        if seq <= self.wait_seq {
            Some(length)
        } else {
            had
        }
    }

    /// Matches the part that this event would add. Returns whether the client has that part.
    pub fn take(&mut self, event: &Object, seq: u64) -> bool {
        if self.lengths.is_empty() {
            return false;
        }
        self.take_text(&key_of(event), seq, 0).is_some()
    }

    /// Ends the matching after the replay, since later parts are new to the client. The calls stay:
    /// the results that the client has just posted are still to come back as answers.
    pub fn forget_parts(&mut self) {
        self.lengths.clear();
    }

    /// Matches a call. Returns whether the client has that call.
    pub fn take_call(&mut self, id: &str, seq: u64) -> bool {
        self.take_text(&call_key(id), seq, 0).is_some()
    }

    /// Matches a result. Returns whether the client already shows the same one.
    pub fn take_result(&mut self, event: &Object, seq: u64) -> bool {
        let outcome = |part: &Object| fingerprint(&Json::of(&part.only(&["output", "errorText"])));
        seq <= self.wait_seq
            || self
                .calls
                .remove(&*event.text("toolCallId"))
                .is_some_and(|call| {
                    event.kind().strip_prefix("tool-") == Some(&call.text("state"))
                        && outcome(&call) == outcome(event)
                })
    }
}

fn call_key(id: &str) -> String {
    format!("call {id}")
}
