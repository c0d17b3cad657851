//! Folds a stream's chunks into whole parts. History and all doors use it.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use super::chunk::{Chunk, Header};
use super::part::{Part, PartKind};
use super::summary::{ends_step, is_kept};
use crate::base::json::Json;

/// What a later chunk must repeat to extend a part: its type, its id and, for data, its name.
type Identity = (PartKind, String, Option<String>);

#[derive(Debug, Default)]
pub struct Fold {
    /// What a restart keeps.
    parts: Vec<Part>,
    /// The place in `parts` of the newest part of each identity.
    places: HashMap<Identity, usize>,
    /// What a restart discards. It is folded in only later, since it may extend kept parts.
    unfinished: Vec<Part>,
    pub keep_seq: u64,
    pub last_seq: u64,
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
    Some(part).filter(|part| !(part.kind == PartKind::Data && part.is("transient")))
}

impl Fold {
    /// Adds the next chunk.
    pub fn add(&mut self, chunk: &Chunk) {
        let header = Header::of(&chunk.body);
        if header.restart.is_some() {
            // Questions stay open, whatever becomes of the attempt.
            self.unfinished.retain(|part| part.kind.is_of_server());
        }
        match (part_of(chunk), self.unfinished.last_mut()) {
            (Some(part), Some(last)) if part.is_plain_text() && last.is_plain_text() => last.extend(part),
            (part, _) => self.unfinished.extend(part),
        }
        self.last_seq = chunk.seq;
        if is_kept(chunk, header.kind, self.keep_seq) {
            self.keep_seq = chunk.seq;
            self.finish_step();
        }
    }

    fn finish_step(&mut self) {
        for part in std::mem::take(&mut self.unfinished) {
            self.insert(part);
        }
    }

    fn insert(&mut self, part: Part) {
        let name = part.string("name").filter(|_| part.kind == PartKind::Data);
        let identity = part.string("id").map(|id| (part.kind, id, name));
        let earlier = match &identity {
            Some(identity) => self.places.get(identity).and_then(|place| self.parts.get_mut(*place)),
            None if matches!(part.kind, PartKind::Text | PartKind::Reasoning) => self
                .parts
                .last_mut()
                .filter(|last| last.kind == part.kind && last.get("parent") == part.get("parent")),
            None => None,
        };
        if let Some(earlier) = earlier.filter(|earlier| !earlier.is("done")) {
            return earlier.extend(part);
        }
        self.places.extend(identity.map(|identity| (identity, self.parts.len())));
        self.parts.push(part);
    }

    /// The parts up to `keep_seq`, from which a new attempt continues.
    #[must_use]
    pub fn into_kept(self) -> Vec<Part> {
        self.parts
    }

    /// The parts up to `last_seq`.
    #[must_use]
    pub fn into_parts(mut self) -> Vec<Part> {
        self.finish_step();
        self.parts
    }

    /// The parts of a task that has ended, with its output if it completed.
    #[must_use]
    pub fn into_ended(self, output: Option<&Json>) -> Vec<Part> {
        let seq = Some(self.last_seq);
        let mut parts = self.into_parts();
        let mut added = missing_results(&parts);
        let is_text = |part: &Part| {
            part.kind == PartKind::Text
                && part.get("parent").is_none()
                && part.text.as_ref().is_some_and(|text| !text.is_empty())
        };
        if !parts.iter().any(is_text) {
            added.extend(output.and_then(|output| Part::of_document("output", output)));
        }
        added.iter_mut().for_each(|part| part.seq = seq);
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
    let of_kind = |kind| parts.iter().filter(move |part| part.kind == kind);
    let answered: HashSet<String> =
        of_kind(PartKind::Answer).filter_map(|part| part.string("question")).collect();
    let questions =
        of_kind(PartKind::Wait).filter_map(|part| part.get("questions")?.parse::<Vec<Question>>().ok());
    let run_by_client = questions.flatten().filter(|question| {
        question.kind == "tool" && question.task_id.is_none() && answered.contains(&question.id)
    });
    let mut closed: HashSet<String> = run_by_client.filter_map(|question| question.call).collect();
    closed.extend(of_kind(PartKind::ToolResult).filter_map(|part| part.string("call")));
    let close = |call: &Part| {
        let id = call.string("id").filter(|id| closed.insert(id.clone()))?;
        let result = Part::new(PartKind::ToolResult)
            .with("call", &id)
            .with("error", "the task ended before this call did");
        Some(call.get("parent").into_iter().fold(result, |result, parent| result.with("parent", parent)))
    };
    of_kind(PartKind::ToolCall).filter_map(close).collect()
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
            PartKind::Text => self.text.extend(chunk.body.parse().map(|Body { content, .. }| content)),
            kind if ends_step(chunk, kind) => self.kept_bytes = self.text.len(),
            _ => {}
        }
    }

    /// The body of a restart's first chunk, with the kept text in front of its content. It keeps its seq, so a reader
    /// that resumes or deduplicates gets that text exactly once.
    #[must_use]
    pub fn prepend_to(&self, body: &Json) -> Json {
        #[derive(Deserialize)]
        struct Content<'a> {
            #[serde(borrow)]
            content: &'a serde_json::value::RawValue,
        }
        let text = body.as_str();
        let Ok(Content { content }) = serde_json::from_str(text) else { return body.clone() };
        // Spliced, since the header has to stay in front.
        let opening_quote = content.get().as_ptr().addr() - text.as_ptr().addr();
        let kept = Json::of(&self.text[..self.kept_bytes]);
        let unclosed = kept.as_str().strip_suffix('"').unwrap_or_default();
        Json::from_trusted_bytes(
            [&text[..opening_quote], unclosed, &text[opening_quote + 1..]].concat().into(),
        )
    }
}
