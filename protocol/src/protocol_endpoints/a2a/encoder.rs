//! Streams a task to an A2A client: first the task itself, and then updates of its artifacts and
//! its status.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::A2A;
use super::artifacts::{REPLACES_KEY, STATUS_KEY, artifact_fields, group_into_artifacts};
use super::content::{stored_part_fields, write_part};
use super::error::{RpcError, result_response};
use super::view::{A2aTaskState, A2aTaskView};
use crate::base::ids::TaskId;
use crate::base::json::{Json, is_default};
use crate::protocol_endpoints::follower::{Encoder, ResponseFlow, take_unsent_text};
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::open_questions;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::TaskOutcome;
use crate::tasks::record::questions::TaskQuestion;

/// The maximum size of the text in one event. Events must stay below 4 MiB, because the JavaScript
/// client rejects larger ones. This limit is much lower because JSON escapes can make a text six
/// times as long.
const TEXT_BYTES_MAX: usize = 512 * 1024;
const TASK_BYTES_MAX: usize = 3 * 1024 * 1024;

pub struct TaskEncoder {
    /// The id of the JSON-RPC request, which every event repeats.
    request_id: Json,
    view: A2aTaskView,
    /// Says whether the response stays open when the task waits for input. It stays open only if
    /// the client subscribed to the task.
    flow_on_wait: ResponseFlow,
    /// Whether the last status sent to the client was `working`.
    is_working: bool,
    /// The questions in the last status sent to the client.
    sent_questions: Vec<TaskQuestion>,
    /// The state of each text part, by its sequence number.
    texts: HashMap<u64, StreamedText>,
    /// The ids of the artifacts that have been sent to the client.
    sent_artifact_ids: HashSet<String>,
    last_seq: u64,
}

struct StreamedText {
    sent_bytes: usize,
    /// The value of the part's `extra` field when the last update was sent. The two fields below
    /// are parsed from this value. They are parsed again only if `extra` changes.
    extra: Option<Json>,
    artifact_fields: Object,
    part_fields: Object,
}

/// An event that updates the client's copy of the task. One is sent for every token, so it must
/// serialize quickly. A dedicated type is faster than the generic `Object`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum StreamUpdate<'a> {
    ArtifactUpdate {
        task_id: TaskId,
        context_id: &'a str,
        artifact: ArtifactDelta<'a>,
        append: bool,
        #[serde(skip_serializing_if = "is_default")]
        last_chunk: bool,
    },
}

#[derive(Serialize)]
struct ArtifactDelta<'a> {
    #[serde(flatten)]
    head: &'a Object,
    parts: [Object; 1],
}

/// Whether an update is appended to an artifact's earlier content, and whether it is the artifact's
/// last update.
#[derive(Clone, Copy)]
struct UpdatePosition {
    append: bool,
    is_last: bool,
}

fn ends_artifact(part: &StreamPart, extra: &Object) -> bool {
    let is_self_contained =
        part.kind != PartKind::Text && extra.is_empty() && part.get("id").is_none();
    is_self_contained || extra.is_true("lastChunk")
}

impl TaskEncoder {
    #[must_use]
    pub fn new(request_id: Json, view: A2aTaskView, flow_on_wait: ResponseFlow) -> Self {
        Self {
            request_id,
            is_working: view.running_state == A2aTaskState::Working,
            view,
            flow_on_wait,
            sent_questions: Vec::new(),
            texts: HashMap::new(),
            sent_artifact_ids: HashSet::new(),
            last_seq: 0,
        }
    }

    fn status_event(&self, status: &Object) -> Object {
        result_response(
            &self.request_id,
            &object! { "statusUpdate": self.view.ids().with("status", status) },
        )
    }

    fn artifact_event(
        &self,
        artifact_head: &Object,
        part: Object,
        UpdatePosition { append, is_last }: UpdatePosition,
    ) -> Object {
        let artifact = ArtifactDelta {
            head: artifact_head,
            parts: [part],
        };
        result_response(
            &self.request_id,
            &StreamUpdate::ArtifactUpdate {
                task_id: self.view.id,
                context_id: &self.view.context_id,
                artifact,
                append,
                last_chunk: is_last,
            },
        )
    }

    fn write_text_updates(
        &self,
        artifact_head: &Object,
        fields: &Object,
        mut text: &str,
        mut position: UpdatePosition,
        events: &mut Vec<Object>,
    ) {
        while text.len() > TEXT_BYTES_MAX {
            let (piece, rest) = text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX));
            events.push(self.artifact_event(
                artifact_head,
                fields.clone().with("text", piece),
                UpdatePosition {
                    is_last: false,
                    ..position
                },
            ));
            text = rest;
            position.append = true;
        }

        events.push(self.artifact_event(
            artifact_head,
            fields.clone().with("text", text),
            position,
        ));
    }

    /// Replaces the client's entire copy of an artifact.
    fn replace_artifact(
        &self,
        artifact_head: &Object,
        parts: Vec<Object>,
        events: &mut Vec<Object>,
    ) {
        for (index, part) in parts.into_iter().enumerate() {
            let position = UpdatePosition {
                append: index > 0,
                is_last: false,
            };
            match part.string("text") {
                Some(text) => {
                    self.write_text_updates(artifact_head, &part, &text, position, events)
                }
                None => events.push(self.artifact_event(artifact_head, part, position)),
            }
        }
    }

    /// Ends the open artifacts. The final update repeats the complete artifact, because Google's
    /// Agent Development Kit (ADK) keeps only that update.
    fn end_artifacts(&self, parts: &[StreamPart], events: &mut Vec<Object>) {
        for artifact in group_into_artifacts(parts) {
            if artifact
                .parts
                .last()
                .is_some_and(|last| ends_artifact(last, &A2A.extra_fields(last)))
            {
                continue;
            }

            let complete_artifact = artifact.fields.clone().with("parts", &artifact.a2a_parts());
            if complete_artifact.estimated_bytes() > TASK_BYTES_MAX {
                let position = UpdatePosition {
                    append: true,
                    is_last: true,
                };
                events.push(self.artifact_event(
                    &artifact.fields,
                    object! { "text": "" },
                    position,
                ));
                continue;
            }

            let update =
                object! { "artifact": complete_artifact, "append": false, "lastChunk": true }
                    .with_defaults(self.view.ids());
            events.push(result_response(
                &self.request_id,
                &object! { "artifactUpdate": update },
            ));
        }
    }

    /// A fast path for the common case, in which a text that is already streaming has grown. Sends
    /// the new text and returns true. For any other part, returns false.
    fn try_extend_text(&mut self, part: &StreamPart, events: &mut Vec<Object>) -> bool {
        let seq = seq_of(part);
        let Some(text) = self
            .texts
            .get_mut(&seq)
            .filter(|text| text.extra.as_ref() == part.get("extra"))
        else {
            return false;
        };

        let delta = take_unsent_text(part.text(), &mut text.sent_bytes);
        if !delta.is_empty()
            && let Some(text) = self.texts.get(&seq)
        {
            self.write_text_updates(
                &text.artifact_fields,
                &text.part_fields,
                delta,
                UpdatePosition {
                    append: true,
                    is_last: false,
                },
                events,
            );
        }

        true
    }

    fn write_artifact_part(
        &mut self,
        part: &StreamPart,
        artifact_head: Object,
        is_new: bool,
        events: &mut Vec<Object>,
    ) {
        let extra = A2A.extra_fields(part);
        let is_first = self
            .sent_artifact_ids
            .insert(artifact_head.text("artifactId").into());
        let replaces = if is_new {
            extra.is_true(REPLACES_KEY)
        } else {
            part.kind != PartKind::Text
        };

        let position = UpdatePosition {
            append: !is_first && !replaces,
            is_last: ends_artifact(part, &extra),
        };
        if part.kind != PartKind::Text {
            return events.extend(
                write_part(part).map(|part| self.artifact_event(&artifact_head, part, position)),
            );
        }

        let mut sent_bytes = self
            .texts
            .get(&seq_of(part))
            .map_or(0, |text| text.sent_bytes);
        let fields = stored_part_fields(part);
        self.write_text_updates(
            &artifact_head,
            &fields,
            take_unsent_text(part.text(), &mut sent_bytes),
            position,
            events,
        );

        self.texts.insert(
            seq_of(part),
            StreamedText {
                sent_bytes,
                extra: part.get("extra").cloned(),
                artifact_fields: artifact_head,
                part_fields: fields,
            },
        );
    }
}

impl Encoder for TaskEncoder {
    fn begin(&mut self, parts: &[StreamPart], is_output_complete: bool, events: &mut Vec<Object>) {
        // The task object below already contains these parts. This loop only marks the parts as
        // sent, and discards the events.
        for (part, artifact_head) in parts
            .iter()
            .filter_map(|part| Some((part, artifact_fields(part)?)))
        {
            self.write_artifact_part(part, artifact_head, true, &mut Vec::new());
        }

        self.last_seq = parts.last().map_or(0, seq_of);
        if is_output_complete && self.flow_on_wait == ResponseFlow::Continue {
            self.sent_questions = open_questions(parts);
            self.is_working = false;
        }

        let task = self
            .view
            .render_with_status(parts, self.view.open_status(parts, &self.sent_questions));
        self.view.message = None;
        self.view.steering_messages.clear();

        if task.estimated_bytes() <= TASK_BYTES_MAX {
            return events.push(result_response(&self.request_id, &object! { "task": task }));
        }

        // The task is too large for one event, so its artifacts follow as separate updates.
        events.push(result_response(
            &self.request_id,
            &object! { "task": task.without(&["artifacts", "history"]) },
        ));
        for artifact in group_into_artifacts(parts) {
            self.replace_artifact(&artifact.fields, artifact.a2a_parts(), events);
        }
    }

    fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        if part.kind == PartKind::Answer {
            self.sent_questions
                .retain(|question| part.string("question").as_ref() != Some(&question.id));
        }

        let working = || object! { "state": A2aTaskState::Working.as_str() };
        if self.sent_questions.is_empty() && !std::mem::replace(&mut self.is_working, true) {
            events.push(self.status_event(&working()));
        }

        if self.try_extend_text(part, events) {
            return;
        }

        let is_new = seq_of(part) > self.last_seq;
        self.last_seq = self.last_seq.max(seq_of(part));
        let extra = A2A.extra_fields(part);
        if let Some(artifact_head) = artifact_fields(part) {
            self.write_artifact_part(part, artifact_head, is_new, events);
        } else if extra.has(STATUS_KEY)
            && extra.text(STATUS_KEY) != A2aTaskState::Completed.as_str()
        {
            let message =
                self.view
                    .agent_message(seq_of(part), write_part(part).as_slice(), &extra);
            events.push(self.status_event(&working().with("message", &message)));
        }
    }

    fn restart(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        let kept = group_into_artifacts(kept);
        let kept: HashMap<_, _> = kept
            .iter()
            .map(|artifact| (artifact.fields.string("artifactId"), artifact))
            .collect();

        for changed in group_into_artifacts(discarded) {
            // A2A cannot remove an artifact or leave it without parts, so an emptied artifact gets
            // an empty text.
            let remaining_parts = kept.get(&changed.fields.string("artifactId")).map_or_else(
                || vec![object! { "text": "" }],
                |remaining_parts| remaining_parts.a2a_parts(),
            );
            self.replace_artifact(&changed.fields, remaining_parts, events);
        }

        ResponseFlow::Continue
    }

    fn retract_replaced(&mut self, _: &[StreamPart], _: &[StreamPart], _: &mut Vec<Object>) {}

    fn wait(
        &mut self,
        parts: &[StreamPart],
        open: &[TaskQuestion],
        events: &mut Vec<Object>,
    ) -> ResponseFlow {
        if self.flow_on_wait == ResponseFlow::End {
            self.end_artifacts(parts, events);
        }
        if self.sent_questions != open {
            self.sent_questions = open.to_vec();
            self.is_working = false;
            events.push(self.status_event(&self.view.open_status(parts, open)));
        }

        self.flow_on_wait
    }

    fn end(&mut self, parts: &[StreamPart], ending: &TaskOutcome, events: &mut Vec<Object>) {
        self.end_artifacts(parts, events);
        events.push(self.status_event(&self.view.final_status(parts, ending)));
    }

    fn interruption_event(&self) -> Object {
        RpcError::interrupted().to_response(&self.request_id)
    }
}

#[cfg(test)]
mod tests;
