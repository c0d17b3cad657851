//! Follows a task's output stream for one client of a protocol endpoint.
//!
//! A `StreamFollower` combines ("folds") the stream's chunks into parts. It passes each change to
//! an [`Encoder`], which writes the events of the client's protocol.
//!
//! A *transient* part is sent to live readers, but is not added to the task's stored parts.

use super::history::{Turn, data_part, with_unique_seqs};
use super::object::Object;
use super::questions::{answered_ids, open_questions, questions_in};
use super::result::{RESULT_PART_NAME, result_beside_text};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::streams::chunk::{Chunk, ChunkHeader};
use crate::streams::fold::{FoldedChunk, PartFolder};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::record::questions::TaskQuestion;
use crate::tasks::record::{Task, TaskOutcome, error_reason};
use crate::wire::event_stream::{write_data, write_event};

/// The error text that a client receives if its response is cut off before the task has ended.
pub const INTERRUPTED: &str = "stream_interrupted";
/// The type of the error that ends a response whose task is held.
const TASK_HELD: &str = "task_held";

/// The approximate memory overhead of one part in the follower and its encoder.
const PART_OVERHEAD_BYTES: usize = 1024;

/// Whether the HTTP response stays open for more events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseFlow {
    Continue,
    End,
}

/// Writes a task's output as the events of one protocol.
///
/// An encoder receives accumulated parts, not single chunks. Each part is identified by its
/// sequence number (`seq`). Every method appends its output to `events`.
pub trait Encoder {
    /// Whether a stream ends with `data: [DONE]`.
    const ENDS_WITH_DONE: bool = false;
    /// Whether [`Self::set_history`] must be called before each [`Self::restart`].
    const NEEDS_HISTORY: bool = false;
    /// Whether each server-sent event repeats its `type` in the `event:` line.
    const NAMES_EVENTS: bool = false;
    /// Whether reading the stream from its first chunk must always produce the same events.
    ///
    /// If so, chunks are never merged into one event. [`Self::wait`] is also called after every
    /// `wait` part, even if the part's questions have since been answered.
    const IS_REPEATABLE: bool = false;

    /// Gives the encoder the conversation's history. `_earlier` has the turns before this task, and
    /// `_current` is this task's turn without its output.
    /// The cursor is set if older turns are left out.
    fn set_history(&mut self, _earlier: Vec<Turn>, _current: Turn, _cursor: Option<TaskId>) {}

    /// Returns whether [`Self::set_usage`] must be called before [`Self::end`] for this output.
    fn needs_usage(&self, _parts: &[StreamPart]) -> bool {
        false
    }

    /// Provides the ended task, and the total usage of the task and its descendants.
    fn set_usage(&mut self, _ended: &Task, _usage: &MeterAmounts) {}

    /// Starts the response with the parts that exist so far. `is_output_complete` means that the
    /// next call will be [`Self::wait`] or [`Self::end`].
    fn begin(&mut self, parts: &[StreamPart], is_output_complete: bool, events: &mut Vec<Object>);

    /// Writes a part that is new or has grown.
    fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>);

    /// Handles a restart of the stream. A restart happens when the task is run again, and it
    /// discards the parts that the previous run left unfinished.
    fn restart(
        &mut self,
        kept: &[StreamPart],
        discarded: &[StreamPart],
        events: &mut Vec<Object>,
    ) -> ResponseFlow;

    /// Tells the client to remove parts that the worker has since replaced, such as a draft of the
    /// answer. This method is called just before `end`. If `NEEDS_HISTORY` is true, `set_history`
    /// must be called first.
    fn retract_replaced(
        &mut self,
        kept: &[StreamPart],
        replaced: &[StreamPart],
        events: &mut Vec<Object>,
    ) {
        self.restart(kept, replaced, events);
    }

    /// Reports that the task is waiting for answers to the `open` questions.
    fn wait(
        &mut self,
        parts: &[StreamPart],
        open: &[TaskQuestion],
        events: &mut Vec<Object>,
    ) -> ResponseFlow;

    /// Reports that the task has ended.
    fn end(&mut self, parts: &[StreamPart], ending: &TaskOutcome, events: &mut Vec<Object>);

    /// Returns the final event for a response that is cut off before the task has ended.
    fn interruption_event(&self) -> Object;
}

/// A task's output so far.
#[derive(Debug)]
pub enum TaskOutput {
    Open(PartFolder),
    Ended(Vec<StreamPart>, TaskOutcome),
}

impl Default for TaskOutput {
    fn default() -> Self {
        Self::Open(PartFolder::splitting())
    }
}

impl TaskOutput {
    #[must_use]
    pub fn ended(fold: PartFolder, ending: TaskOutcome) -> Self {
        let parts = fold.into_final_parts(ending.output_and_error().0);
        Self::from_final_parts(parts, ending)
    }

    /// Takes the parts that the history keeps of an ended task, and adds the task's result.
    #[must_use]
    pub fn from_final_parts(mut parts: Vec<StreamPart>, ending: TaskOutcome) -> Self {
        if let Some(result) = result_beside_text(&parts, &ending) {
            parts.push(data_part(RESULT_PART_NAME, result));
        }
        Self::Ended(with_unique_seqs(parts), ending)
    }

    #[must_use]
    pub fn parts(&self) -> &[StreamPart] {
        match self {
            Self::Open(fold) => fold.parts(),
            Self::Ended(parts, _) => parts,
        }
    }

    pub fn parts_mut(&mut self) -> &mut [StreamPart] {
        match self {
            Self::Open(fold) => fold.parts_mut(),
            Self::Ended(parts, _) => parts,
        }
    }

    #[must_use]
    pub const fn ending(&self) -> Option<&TaskOutcome> {
        if let Self::Ended(_, ending) = self {
            Some(ending)
        } else {
            None
        }
    }

    /// Returns the questions that have no answer yet. An ended task has none.
    #[must_use]
    pub fn open_questions(&self) -> Vec<TaskQuestion> {
        if let Self::Open(fold) = self {
            open_questions(fold.parts())
        } else {
            Vec::new()
        }
    }
}

/// Returns the `type` and the message of a failed task's error.
pub(super) fn error_type_and_message(ending: &TaskOutcome) -> (String, String) {
    let kind = Object::from_json(Some(&ending.document))
        .string("type")
        .unwrap_or_else(|| "failed".into());
    let message = error_reason(&ending.document).unwrap_or_else(|| kind.clone());
    (kind, message)
}

/// Turns a task's chunks into protocol events for one client.
pub struct StreamFollower<E> {
    pub encoder: E,
    pub output: TaskOutput,
    /// The ids of the questions that this client has just answered. The answers take a moment to
    /// appear in the stream. Until they do, the task is not reported as waiting, because the client
    /// would otherwise be asked the same questions again.
    answered_question_ids: Vec<String>,
    /// The index of a part whose latest change has not been passed to the encoder yet. The delay
    /// lets tokens that arrive together be sent as one event.
    pending_part_index: Option<usize>,
    /// Whether the set of open questions may have changed since it was last checked.
    should_check_questions: bool,
    /// Whether the response has ended because the task is waiting for answers.
    pub is_waiting: bool,
    events: Vec<Object>,
    flow: ResponseFlow,
}

impl<E: Encoder> StreamFollower<E> {
    pub fn new(mut encoder: E, output: TaskOutput, answered_question_ids: Vec<String>) -> Self {
        let mut events = Vec::new();
        let is_waiting = || answered_question_ids.is_empty() && !output.open_questions().is_empty();
        let is_output_complete = output.ending().is_some() || is_waiting();
        encoder.begin(output.parts(), is_output_complete, &mut events);

        let mut flow = ResponseFlow::Continue;
        if let TaskOutput::Ended(parts, ending) = &output {
            encoder.end(parts, ending, &mut events);
            flow = ResponseFlow::End;
        }

        Self {
            encoder,
            output,
            answered_question_ids,
            pending_part_index: None,
            should_check_questions: true,
            is_waiting: false,
            events,
            flow,
        }
    }

    /// Returns the sequence number of the last chunk that was read. The next read starts after it.
    /// Returns `None` if the response is complete.
    #[must_use]
    pub fn next_read_after_seq(&self) -> Option<u64> {
        match &self.output {
            TaskOutput::Open(fold) if self.flow == ResponseFlow::Continue => Some(fold.last_seq),
            _ => None,
        }
    }

    /// Estimates the memory that the follower uses while the task is open.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        if let TaskOutput::Open(fold) = &self.output {
            fold.bytes + fold.parts().len() * PART_OVERHEAD_BYTES
        } else {
            0
        }
    }

    pub fn add_chunk(&mut self, chunk: &Chunk) {
        self.add_chunk_with(chunk, &|_| {});
    }

    /// Adds a chunk. `prepare_part` may change the chunk's part before the encoder sees it, for
    /// example to sign a file's URL.
    pub fn add_chunk_with(&mut self, chunk: &Chunk, prepare_part: &dyn Fn(&mut StreamPart)) {
        if let Some(keep_seq) = ChunkHeader::parse(&chunk.body).restart {
            self.restart(keep_seq);
        }

        let (TaskOutput::Open(fold), ResponseFlow::Continue) = (&mut self.output, self.flow) else {
            return;
        };

        match fold.append(chunk) {
            Some(FoldedChunk::At(index)) => {
                prepare_part(&mut fold.parts_mut()[index]);
                let kind = fold.parts()[index].kind;
                // Questions and answers are written by the server, so the open questions are
                // checked again after any part that the server writes.
                self.should_check_questions |= kind.is_written_by_server() && !E::IS_REPEATABLE;
                if self.pending_part_index != Some(index) {
                    self.flush_pending_part();
                }

                self.pending_part_index = Some(index);
                // A web page may react to each update of a data part or a sub-agent, so these
                // updates are never merged.
                if E::IS_REPEATABLE || matches!(kind, PartKind::Data | PartKind::Task) {
                    self.flush_pending_part();
                }
                if E::IS_REPEATABLE && kind == PartKind::Wait {
                    self.report_wait(&questions_in(&self.output.parts()[index]));
                }
            }
            Some(FoldedChunk::Transient(mut part)) => {
                prepare_part(&mut part);
                self.flush_pending_part();
                self.encoder.write_part(&part, &mut self.events);
            }
            None => {}
        }
    }

    fn restart(&mut self, keep_seq: u64) {
        self.flush_pending_part();
        if let (TaskOutput::Open(fold), ResponseFlow::Continue) = (&mut self.output, self.flow) {
            let discarded = fold.restart(keep_seq);
            self.flow = self
                .encoder
                .restart(fold.parts(), &discarded, &mut self.events);
        }
    }

    fn report_wait(&mut self, questions: &[TaskQuestion]) {
        self.flow = self
            .encoder
            .wait(self.output.parts(), questions, &mut self.events);
        self.is_waiting = self.flow == ResponseFlow::End;
    }

    fn flush_pending_part(&mut self) {
        if let Some(index) = self.pending_part_index.take() {
            self.encoder
                .write_part(&self.output.parts()[index], &mut self.events);
        }
    }

    pub fn end(&mut self, ending: &TaskOutcome) {
        self.flush_pending_part();
        let (TaskOutput::Open(fold), ResponseFlow::Continue) = (&mut self.output, self.flow) else {
            return;
        };

        let replaced = fold.take_replaced();
        if !replaced.is_empty() {
            self.encoder
                .retract_replaced(fold.parts(), &replaced, &mut self.events);
        }

        let encoded_count = fold.parts().len();
        self.output = TaskOutput::ended(std::mem::take(fold), ending.clone());

        // Ending the output can append parts, such as the task's result.
        let parts = self.output.parts();
        for part in &parts[encoded_count..] {
            self.encoder.write_part(part, &mut self.events);
        }

        self.encoder.end(parts, ending, &mut self.events);
        self.flow = ResponseFlow::End;
    }

    /// Ends the response with an error, because a hold can last for days. If the task has open
    /// questions, the client gets those instead.
    pub fn end_while_held(&mut self, task: TaskId) {
        self.report_open_questions();
        let (TaskOutput::Open(fold), ResponseFlow::Continue) = (&mut self.output, self.flow) else {
            return;
        };

        let message = format!("the task {task} is held, and may continue later");
        let error = serde_json::json!({ "type": TASK_HELD, "message": message });
        let ending = TaskOutcome::failed(Json::from_value(&error));
        self.encoder.end(fold.parts(), &ending, &mut self.events);
        self.output = TaskOutput::ended(std::mem::take(fold), ending);
        self.flow = ResponseFlow::End;
    }

    /// Returns the events that have been produced since the last call.
    pub fn take_events(&mut self) -> Vec<Object> {
        self.report_open_questions();
        std::mem::take(&mut self.events)
    }

    fn report_open_questions(&mut self) {
        self.flush_pending_part();

        if std::mem::take(&mut self.should_check_questions) && self.flow == ResponseFlow::Continue {
            let stored_answer_ids = answered_ids(self.output.parts());
            self.answered_question_ids
                .retain(|question| !stored_answer_ids.contains(question));
            let unanswered = self.output.open_questions();
            if self.answered_question_ids.is_empty() && !unanswered.is_empty() {
                self.report_wait(&unanswered);
            }
        }
    }
}

/// Serializes events as the bytes of a server-sent event stream.
#[must_use]
pub fn encode_as_sse<E: Encoder>(events: &[Object], is_last: bool) -> Vec<u8> {
    let mut out = Vec::new();
    for event in events {
        if E::NAMES_EVENTS {
            write_event(&mut out, None, &event.kind(), &event.encode());
        } else {
            write_data(&mut out, &event.encode());
        }
    }

    if is_last && E::ENDS_WITH_DONE {
        write_data(&mut out, b"[DONE]");
    }
    out
}

/// An encoder that writes no events. It serves clients that wait for the complete output.
pub struct SilentEncoder;

impl Encoder for SilentEncoder {
    fn begin(&mut self, _: &[StreamPart], _: bool, _: &mut Vec<Object>) {}

    fn write_part(&mut self, _: &StreamPart, _: &mut Vec<Object>) {}

    fn restart(&mut self, _: &[StreamPart], _: &[StreamPart], _: &mut Vec<Object>) -> ResponseFlow {
        ResponseFlow::Continue
    }

    fn wait(&mut self, _: &[StreamPart], _: &[TaskQuestion], _: &mut Vec<Object>) -> ResponseFlow {
        ResponseFlow::End
    }

    fn end(&mut self, _: &[StreamPart], _: &TaskOutcome, _: &mut Vec<Object>) {}

    fn interruption_event(&self) -> Object {
        Object::default()
    }
}

/// Returns the text after the first `sent_bytes` bytes, and marks all of the text as sent.
pub(super) fn take_unsent_text<'a>(text: &'a str, sent_bytes: &mut usize) -> &'a str {
    let start = std::mem::replace(sent_bytes, text.len());
    &text[text.floor_char_boundary(start)..]
}

#[cfg(test)]
mod tests;
