//! Folds a stream's chunks into whole parts. History and all doors use it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use super::chunk::{Chunk, Header};
use super::part::{Part, PartKind, Savepoint};
use super::replaced::take_replaced;
use super::summary::{ends_step, is_kept, output_bytes};
use crate::base::json::Json;

/// The fields that a later chunk must repeat to extend a part: type, id and, for data, name.
type Identity = (PartKind, String, Option<String>);

#[derive(Debug, Default)]
pub struct Fold {
    parts: Vec<Part>,
    /// The place in `parts` of the newest part of each identity.
    places: HashMap<Identity, usize>,
    /// How many of the parts a restart keeps.
    kept: usize,
    /// How to undo what the unfinished step has added to kept parts, by their places.
    extended: BTreeMap<usize, Savepoint>,
    /// If texts are split: the place after the last step, wait or answer.
    split_at: Option<usize>,
    /// The parts that follow all others once the task has ended.
    last: Vec<Part>,
    pub keep_seq: u64,
    pub last_seq: u64,
    /// About the bytes of all chunks that were added.
    pub bytes: usize,
}

/// What a chunk has become.
pub enum Added {
    /// The part at this place is new, or has grown.
    At(usize),
    Transient(Part),
}

fn identity(part: &Part) -> Option<Identity> {
    Some((
        part.kind,
        part.string("id")?,
        part.string("name").filter(|_| part.kind == PartKind::Data),
    ))
}

#[derive(Deserialize)]
struct Body {
    content: String,
    part: Option<Json>,
}

fn part_of(chunk: &Chunk) -> Option<Part> {
    let Body { content, part } = chunk.body.parse().ok()?;
    let mut part = match part {
        Some(part) => Part::read(&part, "part", PartKind::ALL).ok()?,
        None => Part::new(PartKind::Text),
    };
    if part.kind == PartKind::Text {
        part.text = Some(content);
    }
    part.seq = Some(chunk.seq);
    Some(part)
}

impl Fold {
    /// Begins a new part for text that goes on after a step, wait or answer. Chat clients take back
    /// only whole parts.
    #[must_use]
    pub fn splitting() -> Self {
        Self {
            split_at: Some(0),
            ..Self::default()
        }
    }

    /// Adds the next chunk.
    pub fn add(&mut self, chunk: &Chunk) {
        if Header::of(&chunk.body).restart.is_some() {
            self.restart();
        }
        self.append(chunk);
    }

    /// Discards the unfinished step. Returns the parts that are gone or have changed.
    pub fn restart(&mut self) -> Vec<Part> {
        // Questions stay open, whatever becomes of the attempt.
        let mut discarded: Vec<Part> = self
            .parts
            .extract_if(self.kept.., |part| !part.kind.is_of_server())
            .collect();

        for (place, savepoint) in std::mem::take(&mut self.extended) {
            discarded.push(self.parts[place].clone());
            self.parts[place].roll_back(savepoint);
        }

        self.places = self
            .parts
            .iter()
            .enumerate()
            .filter_map(|(place, part)| Some((identity(part)?, place)))
            .collect();
        self.split_at = self.split_at.and(Some(self.parts.len()));
        discarded
    }

    /// Like [`Self::add`], for a caller that has dealt with the chunk's restart.
    pub fn append(&mut self, chunk: &Chunk) -> Option<Added> {
        self.last_seq = chunk.seq;
        self.bytes += output_bytes(chunk);
        let part = part_of(chunk)?;
        let kind = part.kind;
        if kind == PartKind::Data && part.is("transient") {
            return Some(Added::Transient(part));
        }

        let place = self.insert(part);
        if kind.ends_text() {
            self.split_at = self.split_at.and(Some(self.parts.len()));
        }

        if is_kept(chunk, kind, self.keep_seq) {
            self.keep_seq = chunk.seq;
            self.kept = self.parts.len();
            self.extended.clear();
        }
        Some(Added::At(place))
    }

    fn insert(&mut self, part: Part) -> usize {
        let identity = identity(&part);
        let is_text = matches!(part.kind, PartKind::Text | PartKind::Reasoning);
        let is_same_sort = |last: &Part| {
            is_text && last.kind == part.kind && last.get("parent") == part.get("parent")
        };
        let earlier = match &identity {
            Some(identity) => self.places.get(identity).copied(),
            None => self
                .parts
                .len()
                .checked_sub(1)
                .filter(|last| is_same_sort(&self.parts[*last])),
        };

        let first_open = self
            .split_at
            .filter(|_| is_text || part.kind == PartKind::Step)
            .unwrap_or(0);
        let Some(place) =
            earlier.filter(|place| *place >= first_open && !self.parts[*place].is("done"))
        else {
            self.places
                .extend(identity.map(|identity| (identity, self.parts.len())));
            self.parts.push(part);
            return self.parts.len() - 1;
        };

        if place < self.kept {
            self.extended
                .entry(place)
                .or_insert_with(|| self.parts[place].savepoint());
        }

        self.parts[place].extend(part);
        place
    }

    /// The parts up to `keep_seq`, from which a new attempt continues.
    #[must_use]
    pub fn into_kept(mut self) -> Vec<Part> {
        self.restart();
        self.parts.truncate(self.kept);
        self.parts
    }

    /// Removes the parts that others have replaced, and returns them. No chunk may be added
    /// afterwards.
    pub fn take_replaced(&mut self) -> Vec<Part> {
        take_replaced(&mut self.parts)
    }

    /// The parts up to `last_seq`.
    #[must_use]
    pub fn parts(&self) -> &[Part] {
        &self.parts
    }

    pub fn parts_mut(&mut self) -> &mut [Part] {
        &mut self.parts
    }

    #[must_use]
    pub fn into_parts(self) -> Vec<Part> {
        self.parts
    }

    /// Sets parts that are in no chunk, for [`Self::into_ended`].
    pub fn end_with(&mut self, parts: Vec<Part>) {
        self.last = parts;
    }

    /// The parts of a task that has ended, with its output if it completed.
    #[must_use]
    pub fn into_ended(self, output: Option<&Json>) -> Vec<Part> {
        let Self {
            mut parts,
            last,
            last_seq,
            ..
        } = self;
        take_replaced(&mut parts);

        let mut added = missing_results(&parts);
        if !parts.iter().any(Part::is_answer_text) {
            added.extend(output.and_then(|output| Part::of_document("output", output)));
        }

        added.extend(last);
        added.iter_mut().for_each(|part| part.seq = Some(last_seq));
        parts.extend(added);
        parts
    }
}

/// An error for each call without a result. Model providers refuse a history with an open call.
fn missing_results(parts: &[Part]) -> Vec<Part> {
    #[derive(Deserialize)]
    struct Question {
        id: String,
        kind: String,
        call: Option<String>,
        /// Set if a descendant asks, about a call in its own stream.
        task_id: Option<String>,
    }

    let mut called: HashSet<String> = HashSet::new();
    let mut closed: HashSet<String> = HashSet::new();
    let mut calls_of_questions: HashMap<String, String> = HashMap::new();
    for part in parts {
        match part.kind {
            PartKind::ToolCall => {
                // A model may reuse an id, and the earlier call's result is not this call's.
                if let Some(reused) = called.replace(part.string("id").unwrap_or_default()) {
                    closed.remove(&reused);
                }
            }
            PartKind::Wait => {
                let questions = part
                    .get("questions")
                    .and_then(|questions| questions.parse::<Vec<Question>>().ok());
                let run_by_client = questions
                    .into_iter()
                    .flatten()
                    .filter(|question| question.kind == "tool" && question.task_id.is_none());
                calls_of_questions.extend(
                    run_by_client.filter_map(|question| Some((question.id, question.call?))),
                );
            }
            PartKind::Answer => closed.extend(
                part.string("question")
                    .and_then(|id| calls_of_questions.remove(&id)),
            ),
            PartKind::ToolResult => closed.extend(part.string("call")),
            _ => {}
        }
    }

    let close = |call: &Part| {
        let id = call.string("id").filter(|id| closed.insert(id.clone()))?;
        let result = Part::new(PartKind::ToolResult)
            .with("call", &id)
            .with("error", "the task ended before this call did");
        Some(
            call.get("parent")
                .into_iter()
                .fold(result, |result, parent| result.with("parent", parent)),
        )
    };

    parts
        .iter()
        .filter(|part| part.kind == PartKind::ToolCall)
        .filter_map(close)
        .collect()
}

/// The text that survives restarts, for a reader that knows no parts and so discards everything.
#[derive(Debug, Default)]
pub struct KeptText {
    text: String,
    kept_bytes: usize,
}

impl KeptText {
    /// Adds the next chunk.
    pub fn add(&mut self, chunk: &Chunk) {
        let header = Header::of(&chunk.body);
        if header.restart.is_some() {
            self.text.truncate(self.kept_bytes);
        }

        match header.kind {
            PartKind::Text => self
                .text
                .extend(chunk.body.parse().map(|Body { content, .. }| content)),
            kind if ends_step(chunk, kind) => self.kept_bytes = self.text.len(),
            _ => {}
        }
    }

    /// The body of a restart's first chunk, with the kept text in front of its content. It keeps
    /// its seq, so a reader that resumes or deduplicates gets that text exactly once.
    #[must_use]
    pub fn prepend_to(&self, body: &Json) -> Json {
        #[derive(Deserialize)]
        struct Content<'a> {
            #[serde(borrow)]
            content: &'a serde_json::value::RawValue,
        }
        let text = body.as_str();
        let Ok(Content { content }) = serde_json::from_str(text) else {
            return body.clone();
        };

        // Spliced, since the header has to stay in front.
        let opening_quote = content.get().as_ptr().addr() - text.as_ptr().addr();
        let kept = Json::of(&self.text[..self.kept_bytes]);
        let unclosed = kept.as_str().strip_suffix('"').unwrap_or_default();
        Json::from_trusted_bytes(
            [&text[..opening_quote], unclosed, &text[opening_quote + 1..]]
                .concat()
                .into(),
        )
    }
}
