//! Streams a task to an A2A client: first the task itself, and then updates of its artifacts and
//! its status.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::A2A;
use super::artifacts::{REPLACES, STATUS, artifacts, head_of};
use super::content::{own_fields, write_part};
use super::error::{Error, response};
use super::view::{State, TaskView};
use crate::base::ids::TaskId;
use crate::base::json::{Json, is_default};
use crate::doors::follower::{Encoder, Flow, unsent};
use crate::doors::history::seq_of;
use crate::doors::object::{Object, object};
use crate::doors::questions::open_questions;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::Ending;
use crate::tasks::record::questions::Question;

/// The JavaScript client accepts only events below 4 MiB, and JSON escapes can make a text six
/// times as long.
const TEXT_BYTES_MAX: usize = 512 * 1024;
const TASK_BYTES_MAX: usize = 3 * 1024 * 1024;

pub struct TaskEncoder {
    /// The id of the JSON-RPC request, which every event repeats.
    request: Json,
    view: TaskView,
    /// Whether the response continues when the task waits for input. Only a subscription continues.
    at_wait: Flow,
    /// Whether the last status sent to the client was `working`.
    is_working: bool,
    /// The questions in the last status sent to the client.
    asked: Vec<Question>,
    /// The state of each text part, by its sequence number.
    texts: HashMap<u64, Text>,
    /// The ids of the artifacts that have been sent to the client.
    artifacts: HashSet<String>,
    last_seq: u64,
}

struct Text {
    sent: usize,
    /// The part's `extra` at the last update. The two fields below were parsed from it, and are
    /// valid until it changes.
    extra: Option<Json>,
    head: Object,
    fields: Object,
}

/// An update is sent for every token, so it has a type that serializes in one pass.
#[derive(Serialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Update<'a> {
    ArtifactUpdate {
        task_id: TaskId,
        context_id: &'a str,
        artifact: Artifact<'a>,
        append: bool,
        #[serde(skip_serializing_if = "is_default")]
        last_chunk: bool,
    },
}

#[derive(Serialize)]
struct Artifact<'a> {
    #[serde(flatten)]
    head: &'a Object,
    parts: [Object; 1],
}

/// Where an update belongs in its artifact.
#[derive(Clone, Copy)]
struct Position {
    append: bool,
    is_last: bool,
}

fn ends_artifact(part: &Part, extra: &Object) -> bool {
    let is_self_contained =
        part.kind != PartKind::Text && extra.is_empty() && part.get("id").is_none();
    is_self_contained || extra.is("lastChunk")
}

impl TaskEncoder {
    #[must_use]
    pub fn new(request_id: Json, view: TaskView, flow_on_wait: Flow) -> Self {
        Self {
            request: request_id,
            is_working: view.running == State::Working,
            view,
            at_wait: flow_on_wait,
            asked: Vec::new(),
            texts: HashMap::new(),
            artifacts: HashSet::new(),
            last_seq: 0,
        }
    }

    fn status(&self, status: &Object) -> Object {
        response(
            &self.request,
            &object! { "statusUpdate": self.view.ids().with("status", status) },
        )
    }

    fn update(
        &self,
        artifact_head: &Object,
        part: Object,
        Position { append, is_last }: Position,
    ) -> Object {
        let artifact = Artifact {
            head: artifact_head,
            parts: [part],
        };
        response(
            &self.request,
            &Update::ArtifactUpdate {
                task_id: self.view.id,
                context_id: &self.view.context,
                artifact,
                append,
                last_chunk: is_last,
            },
        )
    }

    fn text_updates(
        &self,
        artifact_head: &Object,
        fields: &Object,
        mut text: &str,
        mut position: Position,
        events: &mut Vec<Object>,
    ) {
        while text.len() > TEXT_BYTES_MAX {
            let (piece, rest) = text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX));
            events.push(self.update(
                artifact_head,
                fields.clone().with("text", piece),
                Position {
                    is_last: false,
                    ..position
                },
            ));
            text = rest;
            position.append = true;
        }

        events.push(self.update(artifact_head, fields.clone().with("text", text), position));
    }

    /// Replaces the client's entire copy of an artifact.
    fn replace(&self, artifact_head: &Object, parts: Vec<Object>, events: &mut Vec<Object>) {
        for (index, part) in parts.into_iter().enumerate() {
            let position = Position {
                append: index > 0,
                is_last: false,
            };
            match part.string("text") {
                Some(text) => self.text_updates(artifact_head, &part, &text, position, events),
                None => events.push(self.update(artifact_head, part, position)),
            }
        }
    }

    /// Ends the open artifacts. The final update repeats the complete artifact, because Google's
    /// Agent Development Kit (ADK) keeps only that update.
    fn end_artifacts(&self, parts: &[Part], events: &mut Vec<Object>) {
        for artifact in artifacts(parts) {
            if artifact
                .parts
                .last()
                .is_some_and(|last| ends_artifact(last, &A2A.extra(last)))
            {
                continue;
            }

            let complete_artifact = artifact
                .head
                .clone()
                .with("parts", &artifact.written_parts());
            if complete_artifact.bytes() > TASK_BYTES_MAX {
                let position = Position {
                    append: true,
                    is_last: true,
                };
                events.push(self.update(&artifact.head, object! { "text": "" }, position));
                continue;
            }

            let update =
                object! { "artifact": complete_artifact, "append": false, "lastChunk": true }
                    .or(self.view.ids());
            events.push(response(
                &self.request,
                &object! { "artifactUpdate": update },
            ));
        }
    }

    /// Handles the common case of a part that only adds tokens to an open text. Returns false for
    /// any other part.
    fn token(&mut self, part: &Part, events: &mut Vec<Object>) -> bool {
        let seq = seq_of(part);
        let Some(text) = self
            .texts
            .get_mut(&seq)
            .filter(|text| text.extra.as_ref() == part.get("extra"))
        else {
            return false;
        };

        let delta = unsent(part.text(), &mut text.sent);
        if !delta.is_empty()
            && let Some(text) = self.texts.get(&seq)
        {
            self.text_updates(
                &text.head,
                &text.fields,
                delta,
                Position {
                    append: true,
                    is_last: false,
                },
                events,
            );
        }

        true
    }

    fn artifact_part(
        &mut self,
        part: &Part,
        artifact_head: Object,
        is_new: bool,
        events: &mut Vec<Object>,
    ) {
        let extra = A2A.extra(part);
        let is_first = self
            .artifacts
            .insert(artifact_head.text("artifactId").into());
        let replaces = if is_new {
            extra.is(REPLACES)
        } else {
            part.kind != PartKind::Text
        };

        let position = Position {
            append: !is_first && !replaces,
            is_last: ends_artifact(part, &extra),
        };
        if part.kind != PartKind::Text {
            return events
                .extend(write_part(part).map(|part| self.update(&artifact_head, part, position)));
        }

        let mut sent_bytes = self.texts.get(&seq_of(part)).map_or(0, |text| text.sent);
        let fields = own_fields(part);
        self.text_updates(
            &artifact_head,
            &fields,
            unsent(part.text(), &mut sent_bytes),
            position,
            events,
        );

        self.texts.insert(
            seq_of(part),
            Text {
                sent: sent_bytes,
                extra: part.get("extra").cloned(),
                head: artifact_head,
                fields,
            },
        );
    }
}

impl Encoder for TaskEncoder {
    fn begin(&mut self, parts: &[Part], is_output_complete: bool, events: &mut Vec<Object>) {
        // The events are discarded. This only records the parts as sent, because the task object
        // below contains them.
        for (part, artifact_head) in parts.iter().filter_map(|part| Some((part, head_of(part)?))) {
            self.artifact_part(part, artifact_head, true, &mut Vec::new());
        }

        self.last_seq = parts.last().map_or(0, seq_of);
        if is_output_complete && self.at_wait == Flow::Continue {
            self.asked = open_questions(parts);
            self.is_working = false;
        }

        let task = self
            .view
            .with_status(parts, self.view.waiting(parts, &self.asked));
        self.view.message = None;
        self.view.steering.clear();

        if task.bytes() <= TASK_BYTES_MAX {
            return events.push(response(&self.request, &object! { "task": task }));
        }

        // The task is too large for one event, so its artifacts follow as separate updates.
        events.push(response(
            &self.request,
            &object! { "task": task.without(&["artifacts", "history"]) },
        ));
        for artifact in artifacts(parts) {
            self.replace(&artifact.head, artifact.written_parts(), events);
        }
    }

    fn part(&mut self, part: &Part, events: &mut Vec<Object>) {
        if part.kind == PartKind::Answer {
            self.asked
                .retain(|question| part.string("question").as_ref() != Some(&question.id));
        }

        let working = || object! { "state": State::Working.as_str() };
        if self.asked.is_empty() && !std::mem::replace(&mut self.is_working, true) {
            events.push(self.status(&working()));
        }

        if self.token(part, events) {
            return;
        }

        let is_new = seq_of(part) > self.last_seq;
        self.last_seq = self.last_seq.max(seq_of(part));
        let extra = A2A.extra(part);
        if let Some(artifact_head) = head_of(part) {
            self.artifact_part(part, artifact_head, is_new, events);
        } else if extra.has(STATUS) && extra.text(STATUS) != State::Completed.as_str() {
            let message = self
                .view
                .said(seq_of(part), write_part(part).as_slice(), &extra);
            events.push(self.status(&working().with("message", &message)));
        }
    }

    fn restart(&mut self, kept: &[Part], discarded: &[Part], events: &mut Vec<Object>) -> Flow {
        let kept = artifacts(kept);
        let kept: HashMap<_, _> = kept
            .iter()
            .map(|artifact| (artifact.head.string("artifactId"), artifact))
            .collect();

        for changed in artifacts(discarded) {
            // A2A cannot remove an artifact or leave it without parts, so an emptied artifact gets
            // an empty text.
            let remaining_parts = kept.get(&changed.head.string("artifactId")).map_or_else(
                || vec![object! { "text": "" }],
                |remaining_parts| remaining_parts.written_parts(),
            );
            self.replace(&changed.head, remaining_parts, events);
        }

        Flow::Continue
    }

    fn take_back_replaced(&mut self, _: &[Part], _: &[Part], _: &mut Vec<Object>) {}

    fn wait(&mut self, parts: &[Part], open: &[Question], events: &mut Vec<Object>) -> Flow {
        if self.at_wait == Flow::End {
            self.end_artifacts(parts, events);
        }
        if self.asked != open {
            self.asked = open.to_vec();
            self.is_working = false;
            events.push(self.status(&self.view.waiting(parts, open)));
        }

        self.at_wait
    }

    fn end(&mut self, parts: &[Part], ending: &Ending, events: &mut Vec<Object>) {
        self.end_artifacts(parts, events);
        events.push(self.status(&self.view.ended(parts, ending)));
    }

    fn interrupted(&self) -> Object {
        Error::interrupted().response(&self.request)
    }
}

#[cfg(test)]
mod tests;
