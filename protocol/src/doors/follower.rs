//! Folds a task's chunks for one client, and tells a protocol's encoder what has changed.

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

/// The text of the error that ends a stream before its task ends.
pub const INTERRUPTED: &str = "stream_interrupted";

/// About the memory that a part takes in a fold and an encoder, besides its content.
const PART_BYTES: usize = 1024;

/// Whether a response goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Continue,
    End,
}

/// Writes a task's output as one protocol's events. Parts are folded, and identified by their seqs.
pub trait Encoder {
    /// Whether a stream ends with `data: [DONE]`.
    const ENDS_WITH_DONE: bool = false;
    /// Whether [`Self::set_history`] has to precede each restart.
    const NEEDS_HISTORY: bool = false;
    /// Whether a server-sent event has its `type` as its name too.
    const NAMES_EVENTS: bool = false;
    /// Whether every reading from the first chunk gives the same events. Chunks then never share an
    /// event, and [`Self::wait`] follows each `wait` part, even one whose answers have come since.
    const IS_REPEATABLE: bool = false;

    /// The turns before the task, and the task without its parts.
    fn set_history(&mut self, _earlier: Vec<Turn>, _own: Turn) {}
    /// Whether [`Self::set_usage`] has to precede the end of this output.
    fn needs_usage(&self, _parts: &[Part]) -> bool {
        false
    }
    /// The task as it has ended, and what it has used together with its descendants.
    fn set_usage(&mut self, _ended: &Task, _usage: &Amounts) {}
    /// The output so far. `is_all`: nothing follows but [`Self::wait`] or [`Self::end`].
    fn begin(&mut self, parts: &[Part], is_all: bool, events: &mut Vec<Object>);
    /// A part is new, or has grown.
    fn part(&mut self, part: &Part, events: &mut Vec<Object>);
    fn restart(&mut self, kept: &[Part], discarded: &[Part], events: &mut Vec<Object>) -> Flow;
    /// Precedes [`Self::end`] if later parts have replaced earlier ones. It needs the history as a
    /// restart does.
    fn take_back_replaced(&mut self, kept: &[Part], replaced: &[Part], events: &mut Vec<Object>) {
        self.restart(kept, replaced, events);
    }
    /// The task waits for answers.
    fn wait(&mut self, parts: &[Part], open: &[Question], events: &mut Vec<Object>) -> Flow;
    fn end(&mut self, parts: &[Part], ending: &Ending, events: &mut Vec<Object>);
    /// The last event of a stream that is cut short.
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

    #[must_use]
    pub fn questions(&self) -> Vec<Question> {
        if let Self::Open(fold) = self {
            open_questions(fold.parts())
        } else {
            Vec::new()
        }
    }
}

/// The `type` and the message of a task's error.
pub(super) fn failure(ending: &Ending) -> (String, String) {
    let kind = Object::of(Some(&ending.document))
        .string("type")
        .unwrap_or_else(|| "failed".into());
    let message = error_reason(&ending.document).unwrap_or_else(|| kind.clone());
    (kind, message)
}

pub struct Follower<E> {
    pub encoder: E,
    pub output: Output,
    /// Questions that this client has just answered. The task does not count as waiting before
    /// their answers arrive.
    answered: Vec<String>,
    /// The place of a part that the encoder has not seen grow yet, so that tokens which arrive
    /// together share an event.
    grown: Option<usize>,
    may_wait: bool,
    /// Whether the response has ended at a wait.
    pub is_waiting: bool,
    events: Vec<Object>,
    flow: Flow,
}

impl<E: Encoder> Follower<E> {
    pub fn new(mut encoder: E, output: Output, answered: Vec<String>) -> Self {
        let mut events = Vec::new();
        let is_all =
            output.ending().is_some() || answered.is_empty() && !output.questions().is_empty();
        encoder.begin(output.parts(), is_all, &mut events);
        let mut flow = Flow::Continue;
        if let Output::Ended(parts, ending) = &output {
            encoder.end(parts, ending, &mut events);
            flow = Flow::End;
        }

        Self {
            encoder,
            output,
            answered,
            grown: None,
            may_wait: true,
            is_waiting: false,
            events,
            flow,
        }
    }

    /// The seq after which the follower needs chunks; `None` once the response is complete.
    #[must_use]
    pub fn after(&self) -> Option<u64> {
        match &self.output {
            Output::Open(fold) if self.flow == Flow::Continue => Some(fold.last_seq),
            _ => None,
        }
    }

    /// About the memory that the follower holds while the task is open.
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

    /// `show` may change the chunk's part before the encoder sees it.
    pub fn chunk_shown(&mut self, chunk: &Chunk, show: &dyn Fn(&mut Part)) {
        if Header::of(&chunk.body).restart.is_some() {
            self.restart();
        }

        let (Output::Open(fold), Flow::Continue) = (&mut self.output, self.flow) else {
            return;
        };

        match fold.append(chunk) {
            Some(Added::At(place)) => {
                show(&mut fold.parts_mut()[place]);
                let kind = fold.parts()[place].kind;
                self.may_wait |= kind.is_of_server() && !E::IS_REPEATABLE;
                if self.grown != Some(place) {
                    self.show_grown();
                }

                self.grown = Some(place);
                // A page may act on each update of data or of a sub-agent, so these updates never
                // share an event.
                if E::IS_REPEATABLE || matches!(kind, PartKind::Data | PartKind::Task) {
                    self.show_grown();
                }
                if E::IS_REPEATABLE && kind == PartKind::Wait {
                    self.wait(&asked_in(&self.output.parts()[place]));
                }
            }
            Some(Added::Transient(mut part)) => {
                show(&mut part);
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
        if let Some(place) = self.grown.take() {
            self.encoder
                .part(&self.output.parts()[place], &mut self.events);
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

        let shown = fold.parts().len();
        self.output = Output::ended(std::mem::take(fold), ending.clone());
        let parts = self.output.parts();
        parts[shown..]
            .iter()
            .for_each(|part| self.encoder.part(part, &mut self.events));
        self.encoder.end(parts, ending, &mut self.events);
        self.flow = Flow::End;
    }

    /// The events for all that was added since the last call.
    pub fn take(&mut self) -> Vec<Object> {
        self.show_grown();
        if std::mem::take(&mut self.may_wait) && self.flow == Flow::Continue {
            let arrived = answered_ids(self.output.parts());
            self.answered.retain(|question| !arrived.contains(question));
            let open = self.output.questions();
            if self.answered.is_empty() && !open.is_empty() {
                self.wait(&open);
            }
        }
        std::mem::take(&mut self.events)
    }
}

/// Events as server-sent events.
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

/// Writes nothing: for a client that waits for the whole output.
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

/// The text of a part that a client does not have yet. Advances `sent`.
pub(super) fn unsent<'a>(text: &'a str, sent: &mut usize) -> &'a str {
    &text[text.floor_char_boundary(std::mem::replace(sent, text.len()))..]
}

#[cfg(test)]
mod tests;
