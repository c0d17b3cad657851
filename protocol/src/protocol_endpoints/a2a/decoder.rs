//! Lets `muster connect` forward a task to an A2A server. It sends the user's message or answer,
//! and converts the events of the server's task into parts.
//!
//! The A2A server stores the history itself, so each message must be sent only once. When the
//! server accepts a message, the decoder records the id of the server's task in a `raw` part. It
//! then writes a `step` part, which protects all earlier parts from being discarded after a crash.
//! If the worker does crash, the next worker finds the id, and follows the server's task instead of
//! sending the message again.

use std::collections::{HashMap, HashSet};

use super::A2A;
use super::artifacts::{ARTIFACT_FIELDS, REPLACES_KEY, STATUS_KEY, group_into_artifacts};
use super::card::ServerInterface;
use super::content::{parse_part, to_camel_case, write_answer, write_message, write_part};
use super::error::UNSUPPORTED;
use super::view::{A2aTaskState, REJECTED_ERROR_TYPE};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::protocol_endpoints::follower::INTERRUPTED;
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::{Object, invalid_field_error, object};
use crate::protocol_endpoints::questions::open_questions;
use crate::protocol_endpoints::relay::{
    RelayFailure, RelayOutcome, RelayRequest, RelayedTask, ResponseDecoder,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{TaskQuestion, fingerprint};

/// Returns the id of the server's task, if this is the `raw` part that records it.
#[must_use]
pub fn parse_remote_task_id(part: &StreamPart) -> Option<String> {
    A2A.raw_event(part)?.string("taskId")
}

/// Returns the id of the server's task that still waits for an answer, if the previous turn ended
/// at that task's question. No relay was running the turn then, so the server has not been told.
#[must_use]
pub fn abandoned_remote_task_id(relayed: &RelayedTask) -> Option<String> {
    let previous = relayed.earlier_turns.last()?;
    let has_sent_message = relayed
        .turn
        .parts
        .iter()
        .any(|part| parse_remote_task_id(part).is_some());
    if has_sent_message || open_questions(&previous.parts).is_empty() {
        return None;
    }

    previous.parts.iter().rev().find_map(parse_remote_task_id)
}

fn rpc_request(method: &str, params: Object, interface: &ServerInterface) -> Object {
    object! { "jsonrpc": "2.0", "id": 1, "method": method, "params": params.with("tenant", &interface.tenant) }
}

#[must_use]
pub fn cancel_request(task: &str, interface: &ServerInterface) -> Object {
    rpc_request("CancelTask", object! { "id": task }, interface)
}

/// Builds the next request to the server. `may_subscribe` is false if an earlier request has shown
/// that the server's task must be polled.
#[must_use]
pub fn build_request(
    relayed: &RelayedTask,
    interface: &ServerInterface,
    may_subscribe: bool,
) -> RelayRequest {
    let parts = &relayed.turn.parts;
    let remote_task_id = parts.iter().rev().find_map(parse_remote_task_id);
    // Find out what still has to be sent to the A2A server. Each time the server accepts a message,
    // the decoder writes a part with the server's task id. If an answer is newer than the last task
    // id, that answer has not been sent yet. If there is neither a task id nor an answer, even the
    // user's first message has not been sent.
    let last_exchange = parts
        .iter()
        .rfind(|part| part.kind == PartKind::Answer || parse_remote_task_id(part).is_some());

    let mut decoder = TaskDecoder::resume_after(parts);
    let message = match last_exchange {
        None => relayed
            .turn
            .message
            .as_ref()
            .map(write_message)
            .unwrap_or_default()
            .without(&["referenceTaskIds"]),
        Some(answer) if answer.kind == PartKind::Answer => write_answer(answer),
        // The server already has the latest message, so the relay only follows the server's task.
        Some(_) => {
            decoder.has_recorded_task = true;
            decoder.is_streamed = interface.supports_streaming && may_subscribe;
            let method = if decoder.is_streamed {
                "SubscribeToTask"
            } else {
                "GetTask"
            };
            return (
                rpc_request(method, object! { "id": remote_task_id }, interface),
                Box::new(decoder),
            );
        }
    };

    // The server may have chosen its own context id in an earlier response.
    let all_parts = relayed
        .earlier_turns
        .iter()
        .chain([&relayed.turn])
        .flat_map(|turn| &turn.parts);
    let context_id = all_parts.rev().find_map(|part| {
        A2A.raw_event(part)?
            .string("contextId")
            .filter(|id| !id.is_empty())
    });

    let ids = object! {
        "messageId": format!("{}-{}", relayed.turn.id, last_exchange.map_or(0, seq_of)),
        "contextId": context_id.as_ref().unwrap_or(&relayed.thread_id),
        "taskId": remote_task_id,
    };
    let options = relayed.allowed_options(A2A, &[]);

    // Only the output modes are forwarded. If a push notification setting were forwarded too, a
    // user could make the server call any address.
    let configuration = options
        .object("configuration")
        .only(&["acceptedOutputModes"])
        .unless_empty();
    let params = object! { "message": ids.with_defaults(message), "configuration": configuration, "metadata": options.get("metadata") };

    decoder.has_sent_message = true;
    decoder.is_streamed = interface.supports_streaming;
    let method = if interface.supports_streaming {
        "SendStreamingMessage"
    } else {
        "SendMessage"
    };
    (rpc_request(method, params, interface), Box::new(decoder))
}

/// The content of one artifact that has already been written to the task's stream.
#[derive(Default)]
struct WrittenArtifact {
    text: String,
    /// The fingerprints of the artifact's file and data parts.
    fingerprints: Vec<u64>,
    /// The text part that is still being written. More text for this artifact is appended to it.
    open_text: Option<OpenTextPart>,
}

struct OpenTextPart {
    id: String,
    /// The A2A fields of the part. Text with different fields starts a new part.
    fields: Object,
}

#[derive(Default)]
struct TaskDecoder {
    has_sent_message: bool,
    is_streamed: bool,
    has_recorded_task: bool,
    artifacts: HashMap<String, WrittenArtifact>,
    /// The ids of the status messages that are already in the task's stream.
    status_message_ids: HashSet<String>,
    /// The counter for the ids of text parts, such as `text-7`. It starts at the stream's last
    /// sequence number, so that no id from an earlier attempt is used again.
    last_text_number: usize,
    /// An `input required` status that may be out of date. After the relay sends an answer, the
    /// server's first event may still show the old question. Such a status is saved here, and is
    /// used only if no other event follows.
    stale_status: Option<Object>,
}

fn fingerprint_of(part: &StreamPart) -> u64 {
    fingerprint(&Json::from_value(&write_part(part)))
}

impl WrittenArtifact {
    fn add(&mut self, part: &StreamPart) {
        self.text.push_str(part.text());
        if part.kind != PartKind::Text {
            self.fingerprints.push(fingerprint_of(part));
        }
    }

    /// Given an artifact's full content, returns the parts that are not in the task's stream yet.
    /// Returns `None` if the content does not begin with what is already in the stream.
    fn unwritten_parts(&self, artifact_parts: &[StreamPart]) -> Option<Vec<StreamPart>> {
        let mut unmatched_text = self.text.as_str();
        let mut unmatched_fingerprints = self.fingerprints.iter();
        let mut new_parts = Vec::new();
        for part in artifact_parts {
            if part.kind != PartKind::Text {
                match unmatched_fingerprints.next() {
                    Some(written) if *written != fingerprint_of(part) => return None,
                    Some(_) => {}
                    None => new_parts.push(part.clone()),
                }
            } else if let Some(after) = unmatched_text.strip_prefix(part.text()) {
                unmatched_text = after;
            } else {
                let new_text = part
                    .text()
                    .strip_prefix(std::mem::take(&mut unmatched_text))?;
                new_parts.push(part.clone().with_text(new_text));
            }
        }

        (unmatched_text.is_empty() && unmatched_fingerprints.next().is_none()).then_some(new_parts)
    }
}

impl TaskDecoder {
    /// Creates a decoder that continues after the parts that earlier attempts have written.
    fn resume_after(parts: &[StreamPart]) -> Self {
        let status_message_ids = parts
            .iter()
            .filter_map(|part| A2A.extra_fields(part).string("messageId"))
            .collect();
        let last_seq = parts.last().map_or(0, seq_of);
        let mut decoder = Self {
            status_message_ids,
            last_text_number: usize::try_from(last_seq).unwrap_or_default(),
            ..Self::default()
        };

        for artifact in group_into_artifacts(parts) {
            let written = decoder
                .artifacts
                .entry(artifact.fields.text("artifactId").into())
                .or_default();
            for part in &artifact.parts {
                written.add(part);
            }
        }

        decoder
    }

    fn record_remote_task(&mut self, id: &str, event: &Object, parts: &mut Vec<StreamPart>) {
        if !std::mem::replace(&mut self.has_recorded_task, true) {
            parts.extend([
                A2A.raw_part(&event.only(&["contextId", "metadata"]).with("taskId", id)),
                StreamPart::new(PartKind::Step),
            ]);
        }
    }

    fn decode_artifact(
        &mut self,
        artifact: &Object,
        update: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        let artifact = to_camel_case(artifact);
        let written = self
            .artifacts
            .entry(artifact.required("artifactId")?)
            .or_default();
        let a2a_parts = artifact.list("parts")?;
        let mut new_parts: Vec<StreamPart> = a2a_parts
            .iter()
            .map(|part| parse_part(part, artifact.only(ARTIFACT_FIELDS)))
            .collect::<Result<_, _>>()?;

        let mut replaces = false;
        if !update.is_true("append") {
            match written.unwritten_parts(&new_parts) {
                Some(rest) => new_parts = rest,
                None => {
                    *written = WrittenArtifact::default();
                    replaces = true;
                }
            }
        }

        let part_count = new_parts.len();
        for (index, mut part) in new_parts.into_iter().enumerate() {
            written.add(&part);
            let fields = A2A.extra_fields(&part).object("part");

            // Normally only the first part of an update can continue the previous text. The
            // exception is when this worker took over a running task and sent no message itself.
            // The server may then list each piece of one text as a separate part, so any part can
            // continue the text.
            let may_extend_text = index == 0 || !self.has_sent_message;
            let open = written
                .open_text
                .take()
                .filter(|open| may_extend_text && open.fields == fields);

            if part.kind == PartKind::Text {
                let open = open.unwrap_or_else(|| {
                    self.last_text_number += 1;
                    OpenTextPart {
                        id: format!("text-{}", self.last_text_number),
                        fields,
                    }
                });
                part = part.with("id", &open.id);
                written.open_text = Some(open);
            }

            let is_last = update.is_true("lastChunk") && index + 1 == part_count;
            let extra = A2A
                .extra_fields(&part)
                .with(REPLACES_KEY, &(replaces && index == 0).then_some(true))
                .with("lastChunk", &is_last.then_some(true));
            parts.push(A2A.with_extra(part, extra));
        }

        Ok(())
    }

    fn decode_status(
        &mut self,
        status: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal> {
        let state = A2aTaskState::from_json(&status.json("state")).ok_or_else(|| {
            invalid_field_error("state", "must be a task state defined by A2A 1.0")
        })?;
        let message = to_camel_case(&status.object("message"));
        let extra = message
            .only(&["messageId", "metadata", "extensions"])
            .with(STATUS_KEY, state.as_str());
        let message_parts: Vec<StreamPart> = message
            .list("parts")?
            .iter()
            .map(|part| parse_part(part, extra.clone()))
            .collect::<Result<_, _>>()?;

        let text = Some(
            message_parts
                .iter()
                .map(StreamPart::text)
                .collect::<String>(),
        )
        .filter(|text| !text.is_empty());
        let failed = |kind| {
            RelayOutcome::Failed(RelayFailure::permanent(
                kind,
                text.clone().unwrap_or_else(|| {
                    format!(
                        "the A2A server's task did not complete. Its state is {}",
                        state.as_str()
                    )
                }),
            ))
        };

        Ok(match state {
            A2aTaskState::Rejected => Some(failed(REJECTED_ERROR_TYPE)),
            A2aTaskState::Failed | A2aTaskState::Canceled => Some(failed("server_error")),
            A2aTaskState::InputRequired | A2aTaskState::AuthRequired => {
                let extra = A2A.wrap(
                    object! { "state": state.as_str(), "message": message.without(&["taskId", "contextId"]) },
                );
                Some(RelayOutcome::NeedsAnswers(vec![TaskQuestion {
                    extra,
                    ..TaskQuestion::input("input".into(), text)
                }]))
            }
            A2aTaskState::Submitted | A2aTaskState::Working | A2aTaskState::Completed => {
                let is_repeated = !self.is_streamed
                    && state != A2aTaskState::Completed
                    && self
                        .status_message_ids
                        .contains(&*message.text("messageId"));
                let repeats_artifact = state == A2aTaskState::Completed
                    && message_parts.iter().all(|part| part.kind == PartKind::Text)
                    && self
                        .artifacts
                        .values()
                        .any(|written| Some(&written.text) == text.as_ref());

                // Some servers echo the user's message here.
                let is_new = !is_repeated && message.text("role") != "ROLE_USER";
                if is_new && repeats_artifact {
                    // The status message has the same text as an artifact. Clients of other
                    // protocols would show that text twice. The message is therefore written as a
                    // `raw` part, which only A2A clients receive.
                    parts.push(A2A.raw_part(&object! { "message": message }));
                } else if is_new {
                    parts.extend(message_parts.into_iter().map(as_separate_part));
                }

                (state == A2aTaskState::Completed).then_some(RelayOutcome::Completed(None))
            }
        })
    }

    fn decode_task(
        &mut self,
        task: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal> {
        self.record_remote_task(&task.required::<String>("id")?, task, parts);
        for artifact in task.list("artifacts")? {
            self.decode_artifact(&artifact, &Object::default(), parts)?;
        }

        let status: Object = task.required("status")?;
        match self.decode_status(&status, parts)? {
            Some(RelayOutcome::NeedsAnswers(_)) if self.is_streamed && self.has_sent_message => {
                self.stale_status = Some(status)
            }
            None if !self.is_streamed => {
                // A new attempt discards everything after the last `step` part. Write a `step` part
                // now, so that the output so far is kept for the next poll.
                if parts.last().is_some_and(|last| last.kind != PartKind::Step) {
                    parts.push(StreamPart::new(PartKind::Step));
                }
                return Ok(Some(RelayOutcome::NeedsPolling));
            }
            outcome => return Ok(outcome),
        }

        Ok(None)
    }

    fn decode_error(&self, error: &Object) -> RelayOutcome {
        // The server rejected the request to subscribe to its task, so the relay polls instead.
        if self.is_streamed
            && !self.has_sent_message
            && error.json("code").parse().ok() == Some(UNSUPPORTED.0)
        {
            return RelayOutcome::NeedsPolling;
        }

        let retry = error.text("message") == INTERRUPTED;
        RelayOutcome::Failed(RelayFailure {
            retry,
            ..RelayFailure::from_server_error(&Json::from_value(error))
        })
    }
}

impl ResponseDecoder for TaskDecoder {
    fn is_streamed(&self) -> bool {
        self.is_streamed
    }

    fn decode_event(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal> {
        if let Some(error) = event.optional("error")? {
            return Ok(Some(self.decode_error(&error)));
        }

        let result = to_camel_case(&event.required("result")?);
        let payload = |name| {
            result
                .optional::<Object>(name)
                .map(|payload| payload.as_ref().map(to_camel_case))
        };

        self.stale_status = None;
        if let Some(update) = payload("artifactUpdate")? {
            self.record_remote_task(
                &update.required::<String>("taskId")?,
                &update.only(&["contextId"]),
                parts,
            );
            self.decode_artifact(&update.required("artifact")?, &update, parts)
                .map(|()| None)
        } else if let Some(update) = payload("statusUpdate")? {
            self.record_remote_task(
                &update.required::<String>("taskId")?,
                &update.only(&["contextId"]),
                parts,
            );
            self.decode_status(&update.required("status")?, parts)
        } else if let Some(message) = payload("message")? {
            parts.extend(
                message
                    .only(&["contextId"])
                    .unless_empty()
                    .map(|context| A2A.raw_part(&context)),
            );

            let artifact = message
                .only(&["parts", "metadata"])
                .with("artifactId", "answer")
                .with("name", "answer");
            self.decode_artifact(&artifact, &object! { "append": true }, parts)
                .map(|()| Some(RelayOutcome::Completed(None)))
        } else {
            self.decode_task(payload("task")?.as_ref().unwrap_or(&result), parts)
        }
    }

    fn end(&mut self, _: bool, parts: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        let status = self.stale_status.take()?;
        self.decode_status(&status, parts).ok()?
    }
}

/// Gives a text part its own id and marks it as done, so that it is not merged with the text around
/// it.
fn as_separate_part(part: StreamPart) -> StreamPart {
    if part.kind == PartKind::Text {
        part.with("id", STATUS_KEY).with("done", &true)
    } else {
        part
    }
}

#[cfg(test)]
mod tests;
