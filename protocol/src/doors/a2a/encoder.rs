//! Writes a task as a stream: the task itself, then updates of its artifacts and its status.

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

/// The JavaScript client takes events below 4 MiB, and escapes can make a text six times as long.
const TEXT_BYTES_MAX: usize = 512 * 1024;
const TASK_BYTES_MAX: usize = 3 * 1024 * 1024;

pub struct TaskEncoder {
    request: Json,
    view: TaskView,
    /// A subscription outlasts waits.
    at_wait: Flow,
    /// Whether the client's last status is that the task works.
    is_working: bool,
    /// The questions in the client's last status.
    asked: Vec<Question>,
    texts: HashMap<u64, Text>,
    /// The ids of the artifacts that the client has.
    artifacts: HashSet<String>,
    last_seq: u64,
}

struct Text {
    sent: usize,
    /// The part's `extra` at the last update. `head` and `fields` were read from it, and hold until
    /// it changes.
    extra: Option<Json>,
    head: Object,
    fields: Object,
}

/// An update is sent for each token, so this type serialises it in one pass.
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

/// Whether an update adds to its artifact, and whether the artifact ends with that update.
#[derive(Clone, Copy)]
struct Position {
    append: bool,
    is_last: bool,
}

fn ends_artifact(part: &Part, extra: &Object) -> bool {
    let is_whole = part.kind != PartKind::Text && extra.is_empty() && part.get("id").is_none();
    is_whole || extra.is("lastChunk")
}

impl TaskEncoder {
    #[must_use]
    pub fn new(request: Json, view: TaskView, at_wait: Flow) -> Self {
        let (asked, texts, artifacts) = Default::default();
        Self {
            request,
            is_working: view.running == State::Working,
            view,
            at_wait,
            asked,
            texts,
            artifacts,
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
        head: &Object,
        part: Object,
        Position { append, is_last }: Position,
    ) -> Object {
        let artifact = Artifact {
            head,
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
        head: &Object,
        fields: &Object,
        mut text: &str,
        mut position: Position,
        events: &mut Vec<Object>,
    ) {
        while text.len() > TEXT_BYTES_MAX {
            let (piece, rest) = text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX));
            events.push(self.update(
                head,
                fields.clone().with("text", piece),
                Position {
                    is_last: false,
                    ..position
                },
            ));
            text = rest;
            position.append = true;
        }

        events.push(self.update(head, fields.clone().with("text", text), position));
    }

    /// Replaces all that the client has of an artifact.
    fn replace(&self, head: &Object, parts: Vec<Object>, events: &mut Vec<Object>) {
        for (place, part) in parts.into_iter().enumerate() {
            let position = Position {
                append: place > 0,
                is_last: false,
            };
            match part.string("text") {
                Some(text) => self.text_updates(head, &part, &text, position, events),
                None => events.push(self.update(head, part, position)),
            }
        }
    }

    /// Ends the open artifacts. The last update replaces its artifact with the whole, since
    /// Google's ADK keeps no other.
    fn end_artifacts(&self, parts: &[Part], events: &mut Vec<Object>) {
        for artifact in artifacts(parts) {
            if artifact
                .parts
                .last()
                .is_some_and(|last| ends_artifact(last, &A2A.extra(last)))
            {
                continue;
            }

            let whole = artifact
                .head
                .clone()
                .with("parts", &artifact.written_parts());
            if whole.bytes() > TASK_BYTES_MAX {
                let position = Position {
                    append: true,
                    is_last: true,
                };
                events.push(self.update(&artifact.head, object! { "text": "" }, position));
                continue;
            }

            let update = object! { "artifact": whole, "append": false, "lastChunk": true }
                .or(self.view.ids());
            events.push(response(
                &self.request,
                &object! { "artifactUpdate": update },
            ));
        }
    }

    /// Writes a part that only adds tokens to an open text. Returns false for any other part.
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
        if let Some(text) = self.texts.get(&seq).filter(|_| !delta.is_empty()) {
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

    fn artifact_part(&mut self, part: &Part, head: Object, is_new: bool, events: &mut Vec<Object>) {
        let extra = A2A.extra(part);
        let is_first = self.artifacts.insert(head.text("artifactId").into());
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
            return events.extend(write_part(part).map(|part| self.update(&head, part, position)));
        }

        let mut sent = self.texts.get(&seq_of(part)).map_or(0, |text| text.sent);
        let fields = own_fields(part);
        self.text_updates(
            &head,
            &fields,
            unsent(part.text(), &mut sent),
            position,
            events,
        );

        self.texts.insert(
            seq_of(part),
            Text {
                sent,
                extra: part.get("extra").cloned(),
                head,
                fields,
            },
        );
    }
}

impl Encoder for TaskEncoder {
    fn begin(&mut self, parts: &[Part], is_all: bool, events: &mut Vec<Object>) {
        for (part, head) in parts.iter().filter_map(|part| Some((part, head_of(part)?))) {
            self.artifact_part(part, head, true, &mut Vec::new());
        }

        self.last_seq = parts.last().map_or(0, seq_of);
        if is_all && self.at_wait == Flow::Continue {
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

        events.push(response(
            &self.request,
            &object! { "task": task.without(&["artifacts", "history"]) },
        ));
        artifacts(parts)
            .iter()
            .for_each(|artifact| self.replace(&artifact.head, artifact.written_parts(), events));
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
        if let Some(head) = head_of(part) {
            self.artifact_part(part, head, is_new, events);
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
            // An artifact can neither be removed nor be without parts.
            let rest = kept
                .get(&changed.head.string("artifactId"))
                .map_or_else(|| vec![object! { "text": "" }], |rest| rest.written_parts());
            self.replace(&changed.head, rest, events);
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
