//! Sends a turn's message or answer to a server, and reads its task's events as parts.
//!
//! The server keeps the history. Once the server has a message, the relay writes the id of the
//! server's task as a `raw` part, and a step. A later attempt then follows that task instead of
//! sending the message again.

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

/// The id of the server's task, from the `raw` part that records it.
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

/// `may_subscribe` is false after [`Outcome::NotStreamed`].
#[must_use]
pub fn exchange(claimed: &Claimed, interface: &Interface, may_subscribe: bool) -> Exchange {
    let parts = &claimed.turn.parts;
    let task = parts.iter().rev().find_map(remote_task);
    let last = parts
        .iter()
        .rfind(|part| part.kind == PartKind::Answer || remote_task(part).is_some());
    let mut decoder = TaskDecoder::after(parts);
    let message = match last {
        None => claimed
            .turn
            .message
            .as_ref()
            .map(write_message)
            .unwrap_or_default()
            .without(&["referenceTaskIds"]),
        Some(answer) if answer.kind == PartKind::Answer => write_answer(answer),
        Some(_) => {
            decoder.has_noted_task = true;
            decoder.is_streamed = interface.streams && may_subscribe;
            let method = if decoder.is_streamed {
                "SubscribeToTask"
            } else {
                "GetTask"
            };
            return (
                call(method, object! { "id": task }, interface),
                Box::new(decoder),
            );
        }
    };

    // A server may have chosen a context of its own.
    let all = claimed
        .earlier
        .iter()
        .chain([&claimed.turn])
        .flat_map(|turn| &turn.parts);
    let context = all.rev().find_map(|part| {
        A2A.event(part)?
            .string("contextId")
            .filter(|id| !id.is_empty())
    });

    let ids = object! {
        "messageId": format!("{}-{}", claimed.turn.id, last.map_or(0, seq_of)),
        "contextId": context.as_ref().unwrap_or(&claimed.thread),
        "taskId": task,
    };
    let options = claimed.options(A2A, &[]);

    // Only the output modes are passed on: a push configuration would have the server call an
    // address of the user's choice.
    let configuration = options
        .object("configuration")
        .only(&["acceptedOutputModes"])
        .unless_empty();
    let params = object! { "message": ids.or(message), "configuration": configuration, "metadata": options.get("metadata") };
    decoder.has_sent = true;
    decoder.is_streamed = interface.streams;
    (
        call(
            if interface.streams {
                "SendStreamingMessage"
            } else {
                "SendMessage"
            },
            params,
            interface,
        ),
        Box::new(decoder),
    )
}

/// What the stream has of an artifact.
#[derive(Default)]
struct Written {
    text: String,
    /// The fingerprints of the artifact's files and data.
    others: Vec<u64>,
    /// The id of the part that more text extends, and that part's A2A fields.
    open: Option<(String, Object)>,
}

#[derive(Default)]
struct TaskDecoder {
    has_sent: bool,
    is_streamed: bool,
    has_noted_task: bool,
    artifacts: HashMap<String, Written>,
    /// The ids of the status messages that the stream has.
    said: HashSet<String>,
    /// The number in the newest text's id. It starts at the last seq, so no earlier attempt has
    /// used a later number.
    count: usize,
    /// A waiting status in the first event after an answer. The server may be showing its task as
    /// it was before that answer, so the status counts only if no event follows.
    stale_status: Option<Object>,
}

fn fingerprint_of(part: &Part) -> u64 {
    fingerprint(&Json::of(&write_part(part)))
}

impl Written {
    fn add(&mut self, part: &Part) {
        self.text.push_str(part.text());
        self.others
            .extend((part.kind != PartKind::Text).then(|| fingerprint_of(part)));
    }

    /// What a whole artifact has beyond the written parts; `None` if the artifact does not begin
    /// with those parts.
    fn rest_of(&self, whole: &[Part]) -> Option<Vec<Part>> {
        let mut text = self.text.as_str();
        let mut others = self.others.iter();
        let mut rest = Vec::new();
        for part in whole {
            if part.kind != PartKind::Text {
                match others.next() {
                    Some(written) if *written != fingerprint_of(part) => return None,
                    Some(_) => {}
                    None => rest.push(part.clone()),
                }
            } else if let Some(after) = text.strip_prefix(part.text()) {
                text = after;
            } else {
                rest.push(
                    part.clone()
                        .with_text(part.text().strip_prefix(std::mem::take(&mut text))?),
                );
            }
        }

        (text.is_empty() && others.next().is_none()).then_some(rest)
    }
}

impl TaskDecoder {
    fn after(parts: &[Part]) -> Self {
        let said = parts
            .iter()
            .filter_map(|part| A2A.extra(part).string("messageId"))
            .collect();
        let last_seq = parts.last().map_or(0, seq_of);
        let mut decoder = Self {
            said,
            count: usize::try_from(last_seq).unwrap_or_default(),
            ..Self::default()
        };

        for artifact in artifacts(parts) {
            let written = decoder
                .artifacts
                .entry(artifact.head.text("artifactId").into())
                .or_default();
            artifact.parts.iter().for_each(|part| written.add(part));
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
        let sent = artifact.list("parts")?;
        let mut new: Vec<Part> = sent
            .iter()
            .map(|part| read_part(part, artifact.only(OF_ARTIFACT)))
            .collect::<Result<_, _>>()?;

        let mut replaces = false;
        if !update.is("append") {
            match written.rest_of(&new) {
                Some(rest) => new = rest,
                None => (*written, replaces) = (Written::default(), true),
            }
        }

        let count = new.len();
        for (place, mut part) in new.into_iter().enumerate() {
            written.add(&part);
            let fields = A2A.extra(&part).object("part");

            // A task that is followed again may list each chunk so far as a part of its own.
            let may_join = place == 0 || !self.has_sent;
            let open = written
                .open
                .take()
                .filter(|(_, open)| may_join && *open == fields);

            if part.kind == PartKind::Text {
                self.count += usize::from(open.is_none());
                part = part.with(
                    "id",
                    &written
                        .open
                        .insert(open.unwrap_or_else(|| (format!("text-{}", self.count), fields)))
                        .0,
                );
            }

            let is_last = update.is("lastChunk") && place + 1 == count;
            let extra = A2A
                .extra(&part)
                .with(REPLACES, &(replaces && place == 0).then_some(true))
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
        let said: Vec<Part> = message
            .list("parts")?
            .iter()
            .map(|part| read_part(part, extra.clone()))
            .collect::<Result<_, _>>()?;

        let text =
            Some(said.iter().map(Part::text).collect::<String>()).filter(|text| !text.is_empty());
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
                    && said.iter().all(|part| part.kind == PartKind::Text)
                    && self
                        .artifacts
                        .values()
                        .any(|written| Some(&written.text) == text.as_ref());

                // Some servers echo the user's message here.
                let is_news = !is_repeated && message.text("role") != "ROLE_USER";
                if is_news && repeats_artifact {
                    // Only this protocol's clients tell a status from the answer.
                    parts.push(A2A.raw(&object! { "message": message }));
                } else if is_news {
                    parts.extend(said.into_iter().map(separate));
                }

                (state == State::Completed).then_some(Outcome::Completed(None))
            }
        })
    }

    fn task(&mut self, task: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
        self.note_task(&task.required::<String>("id")?, task, parts);
        task.list("artifacts")?
            .iter()
            .try_for_each(|artifact| self.artifact(artifact, &Object::default(), parts))?;
        let status: Object = task.required("status")?;
        match self.status(&status, parts)? {
            Some(Outcome::Asking(_)) if self.is_streamed && self.has_sent => {
                self.stale_status = Some(status)
            }
            None if !self.is_streamed => {
                // The next request starts from what is kept.
                parts.extend(
                    parts
                        .last()
                        .is_some_and(|last| last.kind != PartKind::Step)
                        .then(|| Part::new(PartKind::Step)),
                );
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

/// Keeps a text from being folded into its neighbours.
fn separate(part: Part) -> Part {
    if part.kind == PartKind::Text {
        part.with("id", STATUS).with("done", &true)
    } else {
        part
    }
}

#[cfg(test)]
mod tests;
