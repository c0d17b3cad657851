//! Follows a task's output stream for one client of a protocol endpoint.
//!
//! A `StreamFollower` combines ("folds") the stream's chunks into parts, such as a text or a tool
//! call. It passes each change to an [`Encoder`], which writes the events of the client's protocol.

use super::history::{Turn, numbered};
use super::object::Object;
use super::questions::{answered_ids, asked_in, open_questions};
use crate::streams::chunk::{Chunk, Header};
use crate::streams::fold::{Added, Fold};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::amounts::Amounts;
use crate::tasks::record::questions::Question;
use crate::tasks::record::{Ending, Task, error_reason};
use crate::wire::event_stream::{write_data, write_event};

/// The error text that a client receives if its response is cut off before the task has ended.
pub const INTERRUPTED: &str = "stream_interrupted";

/// The approximate memory overhead of one part in the follower and its encoder.
const PART_BYTES: usize = 1024;

/// Whether the HTTP response stays open for more events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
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
    /// `wait` part, even if its questions have since been answered.
    const IS_REPEATABLE: bool = false;

    /// Provides the earlier turns of the conversation, and the task's own turn without its output.
    fn set_history(&mut self, _earlier: Vec<Turn>, _current: Turn) {}

    /// Returns whether [`Self::set_usage`] must be called before [`Self::end`] for this output.
    fn needs_usage(&self, _parts: &[Part]) -> bool {
        false
    }

    /// Provides the ended task, and the total usage of the task and its descendants.
    fn set_usage(&mut self, _ended: &Task, _usage: &Amounts) {}

    /// Starts the response with the parts that exist so far. `is_output_complete` means that the
    /// next call will be [`Self::wait`] or [`Self::end`].
    fn begin(&mut self, parts: &[Part], is_output_complete: bool, events: &mut Vec<Object>);

    /// Writes a part that is new or has grown.
    fn part(&mut self, part: &Part, events: &mut Vec<Object>);

    /// Handles a restart of the stream, in which a new attempt discards the unfinished parts of the
    /// previous attempt.
    fn restart(&mut self, kept: &[Part], discarded: &[Part], events: &mut Vec<Object>) -> Flow;

    /// Retracts the parts that later parts have replaced. It is called just before [`Self::end`],
    /// and needs the history in the same cases as [`Self::restart`].
    fn take_back_replaced(&mut self, kept: &[Part], replaced: &[Part], events: &mut Vec<Object>) {
        self.restart(kept, replaced, events);
    }

    /// Reports that the task is waiting for answers to the `open` questions.
    fn wait(&mut self, parts: &[Part], open: &[Question], events: &mut Vec<Object>) -> Flow;

    /// Reports that the task has ended.
    fn end(&mut self, parts: &[Part], ending: &Ending, events: &mut Vec<Object>);

    /// Returns the final event for a response that is cut off before the task has ended.
    fn interrupted(&self) -> Object;
}

/// A task's output so far.
#[derive(Debug)]
pub enum Output {
    Open(Fold),
    Ended(Vec<Part>, Ending),
}

impl Default for Output {
    fn default() -> Self {
        Self::Open(Fold::splitting())
    }
}

impl Output {
    #[must_use]
    pub fn ended(fold: Fold, ending: Ending) -> Self {
        Self::Ended(numbered(fold.into_ended(ending.documents().0)), ending)
    }

    #[must_use]
    pub fn parts(&self) -> &[Part] {
        match self {
            Self::Open(fold) => fold.parts(),
            Self::Ended(parts, _) => parts,
        }
    }

    pub fn parts_mut(&mut self) -> &mut [Part] {
        match self {
            Self::Open(fold) => fold.parts_mut(),
            Self::Ended(parts, _) => parts,
        }
    }

    #[must_use]
    pub const fn ending(&self) -> Option<&Ending> {
        if let Self::Ended(_, ending) = self {
            Some(ending)
        } else {
            None
        }
    }

    /// Returns the questions that have no answer yet. An ended task has none.
    #[must_use]
    pub fn questions(&self) -> Vec<Question> {
        if let Self::Open(fold) = self {
            open_questions(fold.parts())
        } else {
            Vec::new()
        }
    }
}

/// Returns the `type` and the message of a failed task's error.
pub(super) fn failure(ending: &Ending) -> (String, String) {
    let kind = Object::of(Some(&ending.document))
        .string("type")
        .unwrap_or_else(|| "failed".into());
    let message = error_reason(&ending.document).unwrap_or_else(|| kind.clone());
    (kind, message)
}

/// Turns a task's chunks into protocol events for one client.
pub struct Follower<E> {
    pub encoder: E,
    pub output: Output,
    /// The ids of the questions that this client has just answered. The task is not reported as
    /// waiting until these answers have appeared in the stream.
    answered: Vec<String>,
    /// The index of a part whose latest change has not been passed to the encoder yet. The delay
    /// lets tokens that arrive together be sent as one event.
    grown: Option<usize>,
    /// Whether the set of open questions may have changed since it was last checked.
    may_wait: bool,
    /// Whether the response has ended because the task is waiting for answers.
    pub is_waiting: bool,
    events: Vec<Object>,
    flow: Flow,
}

impl<E: Encoder> Follower<E> {
    pub fn new(mut encoder: E, output: Output, answered_question_ids: Vec<String>) -> Self {
        let mut events = Vec::new();
        let is_waiting = || answered_question_ids.is_empty() && !output.questions().is_empty();
        let is_output_complete = output.ending().is_some() || is_waiting();
        encoder.begin(output.parts(), is_output_complete, &mut events);

        let mut flow = Flow::Continue;
        if let Output::Ended(parts, ending) = &output {
            encoder.end(parts, ending, &mut events);
            flow = Flow::End;
        }

        Self {
            encoder,
            output,
            answered: answered_question_ids,
            grown: None,
            may_wait: true,
            is_waiting: false,
            events,
            flow,
        }
    }

    /// Returns the sequence number after which more chunks are needed, or `None` if the response is
    /// complete.
    #[must_use]
    pub fn after(&self) -> Option<u64> {
        match &self.output {
            Output::Open(fold) if self.flow == Flow::Continue => Some(fold.last_seq),
            _ => None,
        }
    }

    /// Estimates the memory that the follower uses while the task is open.
    #[must_use]
    pub fn bytes(&self) -> usize {
        if let Output::Open(fold) = &self.output {
            fold.bytes + fold.parts().len() * PART_BYTES
        } else {
            0
        }
    }

    pub fn chunk(&mut self, chunk: &Chunk) {
        self.chunk_shown(chunk, &|_| {});
    }

    /// Adds a chunk. `prepare_part` may change the chunk's part before the encoder sees it, for
    /// example to sign a file's URL.
    pub fn chunk_shown(&mut self, chunk: &Chunk, prepare_part: &dyn Fn(&mut Part)) {
        if Header::of(&chunk.body).restart.is_some() {
            self.restart();
        }

        let (Output::Open(fold), Flow::Continue) = (&mut self.output, self.flow) else {
            return;
        };

        match fold.append(chunk) {
            Some(Added::At(index)) => {
                prepare_part(&mut fold.parts_mut()[index]);
                let kind = fold.parts()[index].kind;
                self.may_wait |= kind.is_of_server() && !E::IS_REPEATABLE;
                if self.grown != Some(index) {
                    self.show_grown();
                }

                self.grown = Some(index);
                // A web page may react to each update of a data part or a sub-agent, so these
                // updates are never merged.
                if E::IS_REPEATABLE || matches!(kind, PartKind::Data | PartKind::Task) {
                    self.show_grown();
                }
                if E::IS_REPEATABLE && kind == PartKind::Wait {
                    self.wait(&asked_in(&self.output.parts()[index]));
                }
            }
            Some(Added::Transient(mut part)) => {
                prepare_part(&mut part);
                self.show_grown();
                self.encoder.part(&part, &mut self.events);
            }
            None => {}
        }
    }

    fn restart(&mut self) {
        self.show_grown();
        if let (Output::Open(fold), Flow::Continue) = (&mut self.output, self.flow) {
            let discarded = fold.restart();
            self.flow = self
                .encoder
                .restart(fold.parts(), &discarded, &mut self.events);
        }
    }

    fn wait(&mut self, questions: &[Question]) {
        self.flow = self
            .encoder
            .wait(self.output.parts(), questions, &mut self.events);
        self.is_waiting = self.flow == Flow::End;
    }

    fn show_grown(&mut self) {
        if let Some(index) = self.grown.take() {
            self.encoder
                .part(&self.output.parts()[index], &mut self.events);
        }
    }

    pub fn end(&mut self, ending: &Ending) {
        self.show_grown();
        let (Output::Open(fold), Flow::Continue) = (&mut self.output, self.flow) else {
            return;
        };

        let replaced = fold.take_replaced();
        if !replaced.is_empty() {
            self.encoder
                .take_back_replaced(fold.parts(), &replaced, &mut self.events);
        }

        let encoded_count = fold.parts().len();
        self.output = Output::ended(std::mem::take(fold), ending.clone());

        // Ending the output can append parts, such as the task's result.
        let parts = self.output.parts();
        for part in &parts[encoded_count..] {
            self.encoder.part(part, &mut self.events);
        }

        self.encoder.end(parts, ending, &mut self.events);
        self.flow = Flow::End;
    }

    /// Returns the events that have been produced since the last call.
    pub fn take(&mut self) -> Vec<Object> {
        self.show_grown();

        if std::mem::take(&mut self.may_wait) && self.flow == Flow::Continue {
            let stored_answer_ids = answered_ids(self.output.parts());
            self.answered
                .retain(|question| !stored_answer_ids.contains(question));
            let unanswered = self.output.questions();
            if self.answered.is_empty() && !unanswered.is_empty() {
                self.wait(&unanswered);
            }
        }

        std::mem::take(&mut self.events)
    }
}

/// Serializes events as the bytes of a server-sent event stream.
#[must_use]
pub fn encode<E: Encoder>(events: &[Object], is_last: bool) -> Vec<u8> {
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
pub struct Silent;

impl Encoder for Silent {
    fn begin(&mut self, _: &[Part], _: bool, _: &mut Vec<Object>) {}

    fn part(&mut self, _: &Part, _: &mut Vec<Object>) {}

    fn restart(&mut self, _: &[Part], _: &[Part], _: &mut Vec<Object>) -> Flow {
        Flow::Continue
    }

    fn wait(&mut self, _: &[Part], _: &[Question], _: &mut Vec<Object>) -> Flow {
        Flow::End
    }

    fn end(&mut self, _: &[Part], _: &Ending, _: &mut Vec<Object>) {}

    fn interrupted(&self) -> Object {
        Object::default()
    }
}

/// Returns the text after the first `sent_bytes` bytes, and marks all of the text as sent.
pub(super) fn unsent<'a>(text: &'a str, sent_bytes: &mut usize) -> &'a str {
    let start = std::mem::replace(sent_bytes, text.len());
    &text[text.floor_char_boundary(start)..]
}

#[cfg(test)]
mod tests;
