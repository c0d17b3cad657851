//! Tracks which parts an AI SDK client already has, so that the encoder sends no part twice.
//!
//! When the client answers a question, it posts its copy of the assistant's message, and the
//! response continues that message. A worker can keep writing while its task waits for an answer,
//! so the client may also have parts from after the question. This module therefore compares the
//! client's copy with the task's output, part by part.

use std::collections::{HashMap, HashSet, VecDeque};

use super::is_tool_part;
use super::request::ContinuedMessage;
use crate::base::json::Json;
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::Object;
use crate::protocol_endpoints::questions::questions_in;
use crate::streams::part::StreamPart;
use crate::tasks::record::questions::fingerprint;

#[derive(Default)]
pub(super) struct ClientCopy {
    /// The sequence number of the last `wait` part that the client has answered. The client has
    /// received every part up to that point, even if its request omits some.
    pub wait_seq: u64,
    /// The client's parts that have not yet been matched with a part of the task's output, grouped
    /// by `match_key`. Each group has one number per part, in order. The number is the text's
    /// length for a text part, and 0 for any other part.
    unmatched_lengths: HashMap<String, VecDeque<usize>>,
    /// The client's tool parts, by call id.
    calls: HashMap<String, Object>,
    /// The ids of the calls in the client's last step whose input is still incomplete.
    pub streaming_call_ids: HashSet<String>,
    /// Whether the client's last step contains text that a restart has since discarded. If so, the
    /// client must be told to reset that step.
    pub is_stale: bool,
    /// Whether a call in the client's last step is waiting for the user. If so, the client does not
    /// post again automatically.
    pub is_waiting: bool,
}

/// Returns the key by which a part is matched. A data part with an id can be updated in place, so
/// its key includes its content.
fn match_key(part: &Object) -> String {
    let is_replaced = part.kind().starts_with("data-") && part.has("id");
    if is_replaced {
        fingerprint(&Json::from_value(&part.only(&["type", "id", "data"]))).to_string()
    } else {
        part.kind().into()
    }
}

impl ClientCopy {
    pub fn new(client_message: &ContinuedMessage, parts: &[StreamPart]) -> Self {
        let is_answered = |part: &&StreamPart| {
            questions_in(part)
                .iter()
                .any(|question| client_message.answer_for(question).is_some())
        };
        let last_step_start = client_message
            .parts
            .iter()
            .rposition(|part| part.kind() == "step-start")
            .map_or(0, |index| index + 1);

        let texts: Vec<&str> = parts
            .iter()
            .filter(|part| part.is_answer_text())
            .map(StreamPart::text)
            .collect();
        let last_text = client_message.parts[last_step_start..]
            .iter()
            .rfind(|part| part.kind() == "text")
            .map(|part| part.text("text"));
        let is_stale = last_text.is_some_and(|text| !texts.concat().contains(&*text));
        let wait_seq = if is_stale {
            0
        } else {
            parts.iter().rfind(is_answered).map_or(0, seq_of)
        };

        let is_waiting_for_user = |part: &Object| {
            matches!(
                &*part.text("state"),
                "approval-requested" | "input-available"
            )
        };

        let mut copy = Self {
            wait_seq,
            is_stale,
            is_waiting: client_message.parts[last_step_start..]
                .iter()
                .any(is_waiting_for_user),
            ..Self::default()
        };

        let streaming = client_message.parts[last_step_start..]
            .iter()
            .filter(|part| part.text("state") == "input-streaming");
        copy.streaming_call_ids = streaming
            .filter_map(|part| part.string("toolCallId"))
            .collect();

        let valid_parts = if is_stale {
            &client_message.parts[..last_step_start]
        } else {
            &client_message.parts[..]
        };
        for part in valid_parts {
            let key = if is_tool_part(part) {
                call_key(&part.text("toolCallId"))
            } else {
                match_key(part)
            };
            copy.unmatched_lengths
                .entry(key)
                .or_default()
                .push_back(part.text("text").len());
            copy.calls
                .extend(part.string("toolCallId").map(|id| (id, part.clone())));
        }

        copy
    }

    /// Returns how many bytes of a part the client already has, or `None` if the client lacks the
    /// part. Parts are matched in order, so each call uses up the client's next unmatched parts of
    /// the type `kind`.
    ///
    /// `length` is the length of the part's text in bytes, or 0 if the part is not a text.
    pub fn match_text(&mut self, kind: &str, seq: u64, length: usize) -> Option<usize> {
        let mut client_bytes = None;
        // The client splits a text into several parts if the task asked a question in the middle of
        // it. The lengths of those parts are added up.
        while client_bytes.is_none_or(|client_bytes| client_bytes < length)
            && let Some(part_bytes) = self
                .unmatched_lengths
                .get_mut(kind)
                .and_then(VecDeque::pop_front)
        {
            *client_bytes.get_or_insert(0) += part_bytes;
        }

        if seq <= self.wait_seq {
            Some(length)
        } else {
            client_bytes
        }
    }

    /// Returns whether the client already has the part that this event would add. If so, the
    /// client's part is marked as matched.
    pub fn match_part(&mut self, event: &Object, seq: u64) -> bool {
        if self.unmatched_lengths.is_empty() {
            return false;
        }
        self.match_text(&match_key(event), seq, 0).is_some()
    }

    /// Makes all later parts count as new to the client. Call this once the task's existing output
    /// has been processed. `calls` is not cleared: the tool results that the client has just posted
    /// will appear in the stream later, and must still be recognised.
    pub fn stop_matching_parts(&mut self) {
        self.unmatched_lengths.clear();
    }

    /// Matches a tool call. Returns whether the client already has that call.
    pub fn match_call(&mut self, id: &str, seq: u64) -> bool {
        self.match_text(&call_key(id), seq, 0).is_some()
    }

    /// Matches a tool result. Returns whether the client already has the same result.
    pub fn match_result(&mut self, event: &Object, seq: u64) -> bool {
        let outcome =
            |part: &Object| fingerprint(&Json::from_value(&part.only(&["output", "errorText"])));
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
