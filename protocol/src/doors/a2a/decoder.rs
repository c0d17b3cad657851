//! Lets `muster connect` forward a task to an A2A server. It sends the user's message or answer,
//! and converts the events of the server's task into parts.
//!
//! The A2A server stores the history itself. Once the server has accepted a message, the id of its
//! task is written as a `raw` part, followed by a `step` part so that a restart does not discard
//! the id. A later attempt then follows that remote task instead of sending the message again.

use std::collections::{HashMap, HashSet};

use super::A2A;
use super::artifacts::{OF_ARTIFACT, REPLACES, STATUS, artifacts};
use super::card::Interface;
use super::content::{in_camel_case, read_part, write_answer, write_message, write_part};
use super::error::UNSUPPORTED;
use super::view::{REJECTED, State};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::doors::follower::INTERRUPTED;
use crate::doors::history::seq_of;
use crate::doors::object::{Object, invalid, object};
use crate::doors::relay::{Claimed, Decoder, Exchange, Failure, Outcome};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Question, fingerprint};

/// Returns the id of the server's task, if this is the `raw` part that records it.
#[must_use]
pub fn remote_task(part: &Part) -> Option<String> {
    A2A.event(part)?.string("taskId")
}

fn call(method: &str, params: Object, interface: &Interface) -> Object {
    object! { "jsonrpc": "2.0", "id": 1, "method": method, "params": params.with("tenant", &interface.tenant) }
}

#[must_use]
pub fn cancellation(task: &str, interface: &Interface) -> Object {
    call("CancelTask", object! { "id": task }, interface)
}

/// Builds the next request to the server. `may_subscribe` is false after [`Outcome::NotStreamed`].
#[must_use]
pub fn exchange(relayed: &Claimed, interface: &Interface, may_subscribe: bool) -> Exchange {
    let parts = &relayed.turn.parts;
    let remote_task_id = parts.iter().rev().find_map(remote_task);
    let last_exchange = parts
        .iter()
        .rfind(|part| part.kind == PartKind::Answer || remote_task(part).is_some());

    let mut decoder = TaskDecoder::after(parts);
    let message = match last_exchange {
        None => relayed
            .turn
            .message
            .as_ref()
            .map(write_message)
            .unwrap_or_default()
            .without(&["referenceTaskIds"]),
        Some(answer) if answer.kind == PartKind::Answer => write_answer(answer),
        // The server already has the latest message, so only its task needs to be followed.
        Some(_) => {
            decoder.has_noted_task = true;
            decoder.is_streamed = interface.streams && may_subscribe;
            let method = if decoder.is_streamed {
                "SubscribeToTask"
            } else {
                "GetTask"
            };
            return (
                call(method, object! { "id": remote_task_id }, interface),
                Box::new(decoder),
            );
        }
    };

    // The server may have chosen its own context id in an earlier response.
    let all_parts = relayed
        .earlier
        .iter()
        .chain([&relayed.turn])
        .flat_map(|turn| &turn.parts);
    let context_id = all_parts.rev().find_map(|part| {
        A2A.event(part)?
            .string("contextId")
            .filter(|id| !id.is_empty())
    });

    let ids = object! {
        "messageId": format!("{}-{}", relayed.turn.id, last_exchange.map_or(0, seq_of)),
        "contextId": context_id.as_ref().unwrap_or(&relayed.thread),
        "taskId": remote_task_id,
    };
    let options = relayed.options(A2A, &[]);

    // Only the output modes are passed on. A push notification setting would make the server call
    // an address that the user has chosen.
    let configuration = options
        .object("configuration")
        .only(&["acceptedOutputModes"])
        .unless_empty();
    let params = object! { "message": ids.or(message), "configuration": configuration, "metadata": options.get("metadata") };

    decoder.has_sent = true;
    decoder.is_streamed = interface.streams;
    let method = if interface.streams {
        "SendStreamingMessage"
    } else {
        "SendMessage"
    };
    (call(method, params, interface), Box::new(decoder))
}

/// The content of one artifact that has already been written to the task's stream.
#[derive(Default)]
struct Written {
    text: String,
    /// The fingerprints of the artifact's file and data parts.
    others: Vec<u64>,
    /// The text part that further text would extend.
    open: Option<OpenTextPart>,
}

struct OpenTextPart {
    id: String,
    /// The A2A fields of the part. Text with different fields starts a new part.
    fields: Object,
}

#[derive(Default)]
struct TaskDecoder {
    has_sent: bool,
    is_streamed: bool,
    has_noted_task: bool,
    artifacts: HashMap<String, Written>,
    /// The ids of the status messages that are already in the task's stream.
    said: HashSet<String>,
    /// The number in the id of the newest text part. It starts at the stream's last sequence
    /// number, so that the ids differ from those of earlier attempts.
    count: usize,
    /// An input request in the first event after an answer was sent. The server may be reporting
    /// its state from before the answer, so this status is used only if no other event follows.
    stale_status: Option<Object>,
}

fn fingerprint_of(part: &Part) -> u64 {
    fingerprint(&Json::of(&write_part(part)))
}

impl Written {
    fn add(&mut self, part: &Part) {
        self.text.push_str(part.text());
        if part.kind != PartKind::Text {
            self.others.push(fingerprint_of(part));
        }
    }

    /// Returns the parts of a complete artifact that have not been written yet. Returns `None` if
    /// the artifact does not start with the content that has been written.
    fn rest_of(&self, artifact_parts: &[Part]) -> Option<Vec<Part>> {
        let mut unmatched_text = self.text.as_str();
        let mut unmatched_fingerprints = self.others.iter();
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
    fn after(parts: &[Part]) -> Self {
        let status_message_ids = parts
            .iter()
            .filter_map(|part| A2A.extra(part).string("messageId"))
            .collect();
        let last_seq = parts.last().map_or(0, seq_of);
        let mut decoder = Self {
            said: status_message_ids,
            count: usize::try_from(last_seq).unwrap_or_default(),
            ..Self::default()
        };

        for artifact in artifacts(parts) {
            let written = decoder
                .artifacts
                .entry(artifact.head.text("artifactId").into())
                .or_default();
            for part in &artifact.parts {
                written.add(part);
            }
        }

        decoder
    }

    fn note_task(&mut self, id: &str, event: &Object, parts: &mut Vec<Part>) {
        if !std::mem::replace(&mut self.has_noted_task, true) {
            parts.extend([
                A2A.raw(&event.only(&["contextId", "metadata"]).with("taskId", id)),
                Part::new(PartKind::Step),
            ]);
        }
    }

    fn artifact(
        &mut self,
        artifact: &Object,
        update: &Object,
        parts: &mut Vec<Part>,
    ) -> Result<(), Refusal> {
        let artifact = in_camel_case(artifact);
        let written = self
            .artifacts
            .entry(artifact.required("artifactId")?)
            .or_default();
        let a2a_parts = artifact.list("parts")?;
        let mut new_parts: Vec<Part> = a2a_parts
            .iter()
            .map(|part| read_part(part, artifact.only(OF_ARTIFACT)))
            .collect::<Result<_, _>>()?;

        let mut replaces = false;
        if !update.is("append") {
            match written.rest_of(&new_parts) {
                Some(rest) => new_parts = rest,
                None => {
                    *written = Written::default();
                    replaces = true;
                }
            }
        }

        let part_count = new_parts.len();
        for (index, mut part) in new_parts.into_iter().enumerate() {
            written.add(&part);
            let fields = A2A.extra(&part).object("part");

            // When the relay resumes a task, the server may list each earlier chunk as a separate
            // part.
            let may_extend_text = index == 0 || !self.has_sent;
            let open = written
                .open
                .take()
                .filter(|open| may_extend_text && open.fields == fields);

            if part.kind == PartKind::Text {
                let open = open.unwrap_or_else(|| {
                    self.count += 1;
                    OpenTextPart {
                        id: format!("text-{}", self.count),
                        fields,
                    }
                });
                part = part.with("id", &open.id);
                written.open = Some(open);
            }

            let is_last = update.is("lastChunk") && index + 1 == part_count;
            let extra = A2A
                .extra(&part)
                .with(REPLACES, &(replaces && index == 0).then_some(true))
                .with("lastChunk", &is_last.then_some(true));
            parts.push(A2A.with_extra(part, extra));
        }

        Ok(())
    }

    fn status(
        &mut self,
        status: &Object,
        parts: &mut Vec<Part>,
    ) -> Result<Option<Outcome>, Refusal> {
        let state = State::read(&status.json("state"))
            .ok_or_else(|| invalid("state", "must be a task state defined by A2A 1.0"))?;
        let message = in_camel_case(&status.object("message"));
        let extra = message
            .only(&["messageId", "metadata", "extensions"])
            .with(STATUS, state.as_str());
        let message_parts: Vec<Part> = message
            .list("parts")?
            .iter()
            .map(|part| read_part(part, extra.clone()))
            .collect::<Result<_, _>>()?;

        let text = Some(message_parts.iter().map(Part::text).collect::<String>())
            .filter(|text| !text.is_empty());
        let failed = |kind| {
            Outcome::Failed(Failure::lasting(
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
            State::Rejected => Some(failed(REJECTED)),
            State::Failed | State::Canceled => Some(failed("server_error")),
            State::InputRequired | State::AuthRequired => {
                let extra = A2A.wrap(
                    object! { "state": state.as_str(), "message": message.without(&["taskId", "contextId"]) },
                );
                Some(Outcome::Asking(vec![Question {
                    extra,
                    ..Question::input("input".into(), text)
                }]))
            }
            State::Submitted | State::Working | State::Completed => {
                let is_repeated = !self.is_streamed
                    && state != State::Completed
                    && self.said.contains(&*message.text("messageId"));
                let repeats_artifact = state == State::Completed
                    && message_parts.iter().all(|part| part.kind == PartKind::Text)
                    && self
                        .artifacts
                        .values()
                        .any(|written| Some(&written.text) == text.as_ref());

                // Some servers echo the user's message here.
                let is_new = !is_repeated && message.text("role") != "ROLE_USER";
                if is_new && repeats_artifact {
                    // Only A2A clients can distinguish a status message from the answer. A `raw`
                    // part hides the duplicate from all other clients.
                    parts.push(A2A.raw(&object! { "message": message }));
                } else if is_new {
                    parts.extend(message_parts.into_iter().map(separate));
                }

                (state == State::Completed).then_some(Outcome::Completed(None))
            }
        })
    }

    fn task(&mut self, task: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
        self.note_task(&task.required::<String>("id")?, task, parts);
        for artifact in task.list("artifacts")? {
            self.artifact(&artifact, &Object::default(), parts)?;
        }

        let status: Object = task.required("status")?;
        match self.status(&status, parts)? {
            Some(Outcome::Asking(_)) if self.is_streamed && self.has_sent => {
                self.stale_status = Some(status)
            }
            None if !self.is_streamed => {
                // A `step` part makes the output so far survive a restart, so the next poll can
                // continue from there.
                if parts.last().is_some_and(|last| last.kind != PartKind::Step) {
                    parts.push(Part::new(PartKind::Step));
                }
                return Ok(Some(Outcome::NotStreamed));
            }
            outcome => return Ok(outcome),
        }

        Ok(None)
    }

    fn error(&self, error: &Object) -> Outcome {
        if self.is_streamed
            && !self.has_sent
            && error.json("code").parse().ok() == Some(UNSUPPORTED.0)
        {
            return Outcome::NotStreamed;
        }

        let retry = error.text("message") == INTERRUPTED;
        Outcome::Failed(Failure {
            retry,
            ..Failure::reported(&Json::of(error))
        })
    }
}

impl Decoder for TaskDecoder {
    fn is_streamed(&self) -> bool {
        self.is_streamed
    }

    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
        if let Some(error) = event.optional("error")? {
            return Ok(Some(self.error(&error)));
        }

        let result = in_camel_case(&event.required("result")?);
        let payload = |name| {
            result
                .optional::<Object>(name)
                .map(|payload| payload.as_ref().map(in_camel_case))
        };

        self.stale_status = None;
        if let Some(update) = payload("artifactUpdate")? {
            self.note_task(
                &update.required::<String>("taskId")?,
                &update.only(&["contextId"]),
                parts,
            );
            self.artifact(&update.required("artifact")?, &update, parts)
                .map(|()| None)
        } else if let Some(update) = payload("statusUpdate")? {
            self.note_task(
                &update.required::<String>("taskId")?,
                &update.only(&["contextId"]),
                parts,
            );
            self.status(&update.required("status")?, parts)
        } else if let Some(message) = payload("message")? {
            parts.extend(
                message
                    .only(&["contextId"])
                    .unless_empty()
                    .map(|context| A2A.raw(&context)),
            );

            let artifact = message
                .only(&["parts", "metadata"])
                .with("artifactId", "answer")
                .with("name", "answer");
            self.artifact(&artifact, &object! { "append": true }, parts)
                .map(|()| Some(Outcome::Completed(None)))
        } else {
            self.task(payload("task")?.as_ref().unwrap_or(&result), parts)
        }
    }

    fn end(&mut self, _: bool, parts: &mut Vec<Part>) -> Option<Outcome> {
        let status = self.stale_status.take()?;
        self.status(&status, parts).ok()?
    }
}

/// Gives a text part its own id and marks it as done, so that it is not merged with the text around
/// it.
fn separate(part: Part) -> Part {
    if part.kind == PartKind::Text {
        part.with("id", STATUS).with("done", &true)
    } else {
        part
    }
}

#[cfg(test)]
mod tests;
