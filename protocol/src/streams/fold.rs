//! Combines ("folds") a stream's chunks into complete parts. For example, the chunks `Hel` and `lo`
//! become one text part, `Hello`. Conversation history and all protocol endpoints use the result.
//!
//! When a new attempt of the task restarts the stream, the output of the unfinished step is
//! discarded. Output up to `keep_seq`, the end of the last finished step, is *committed* and
//! survives a restart.
//!
//! A `parent` field marks a part that was relayed from a sub-agent.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::collections::{HashMap, HashSet};

use serde::Deserialize;

use super::chunk::{Chunk, ChunkHeader};
use super::part::{PartKind, Savepoint, StreamPart};
use super::replaced::take_replaced;
use super::summary::{ends_step, output_bytes, survives_restart};
use crate::base::json::Json;

/// Identifies the part that a later chunk extends. It consists of the part's type, its id and, for
/// a data part, its name.
type PartIdentity = (PartKind, String, Option<String>);

#[derive(Debug, Default)]
pub struct PartFolder {
    parts: Vec<StreamPart>,
    /// The index in `parts` of the newest part with each identity.
    index_by_identity: HashMap<PartIdentity, usize>,
    /// The number of leading parts that survive a restart.
    committed_count: usize,
    /// A step can add text to a part that an earlier step began. If the stream restarts before the
    /// current step finishes, that text must be removed again. So before the step first extends
    /// such a part, the part's state is saved here. The key is the part's index.
    savepoints: BTreeMap<usize, Savepoint>,
    /// Text parts before this index are never extended, so later text starts a new part. The index
    /// moves forward at each `step`, `wait` or `answer` part. It is `None` unless the folder was
    /// created with [`Self::splitting`].
    split_at: Option<usize>,
    /// Parts to append after all others once the task has ended.
    trailing_parts: Vec<StreamPart>,
    pub keep_seq: u64,
    pub last_seq: u64,
    /// The approximate size of all chunks that were added.
    pub bytes: usize,
}

/// The result of adding a chunk.
pub enum FoldedChunk {
    /// The part at this index is new, or was extended.
    At(usize),
    Transient(StreamPart),
}

fn identity(part: &StreamPart) -> Option<PartIdentity> {
    let id = part.string("id")?;
    let name = if part.kind == PartKind::Data {
        part.string("name")
    } else {
        None
    };
    Some((part.kind, id, name))
}

#[derive(Deserialize)]
struct ChunkBodyFields {
    content: String,
    part: Option<Json>,
}

fn part_of(chunk: &Chunk) -> Option<StreamPart> {
    let ChunkBodyFields { content, part } = chunk.body.parse().ok()?;
    let mut part = match part {
        Some(part) => StreamPart::parse(&part, "part", PartKind::ALL).ok()?,
        None => StreamPart::new(PartKind::Text),
    };
    if part.kind == PartKind::Text {
        part.text = Some(content);
    }
    part.seq = Some(chunk.seq);
    Some(part)
}

impl PartFolder {
    /// Creates a folder that starts a new text part after each `step`, `wait` or `answer` part,
    /// instead of extending the earlier text.
    ///
    /// When the stream restarts, a chat client must discard the text of the unfinished step. That
    /// text needs its own part, because such a client can remove a whole part, but cannot shorten
    /// one.
    #[must_use]
    pub fn splitting() -> Self {
        Self {
            split_at: Some(0),
            ..Self::default()
        }
    }

    /// Adds the next chunk.
    pub fn add(&mut self, chunk: &Chunk) {
        if let Some(keep_seq) = ChunkHeader::parse(&chunk.body).restart {
            self.restart(keep_seq);
        }
        self.append(chunk);
    }

    /// Discards the output of the unfinished step, or all output if `keep_seq` is 0. Returns the parts
    /// that were removed or rolled back.
    pub fn restart(&mut self, keep_seq: u64) -> Vec<StreamPart> {
        if keep_seq == 0 {
            self.committed_count = 0;
            self.savepoints.clear();
        }

        // Keep the parts that the server wrote (questions and answers), because a question stays
        // open even if the attempt that asked it has ended.
        let mut discarded: Vec<StreamPart> = self
            .parts
            .extract_if(self.committed_count.., |part| {
                !part.kind.is_written_by_server()
            })
            .collect();

        for (index, savepoint) in std::mem::take(&mut self.savepoints) {
            discarded.push(self.parts[index].clone());
            self.parts[index].roll_back(savepoint);
        }

        self.index_by_identity = self
            .parts
            .iter()
            .enumerate()
            .filter_map(|(index, part)| Some((identity(part)?, index)))
            .collect();
        self.split_at = self.split_at.and(Some(self.parts.len()));
        discarded
    }

    /// Like [`Self::add`], but does not handle restarts. If the chunk restarts the stream, the
    /// caller must first call [`Self::restart`].
    pub fn append(&mut self, chunk: &Chunk) -> Option<FoldedChunk> {
        self.last_seq = chunk.seq;
        self.bytes += output_bytes(chunk);
        let part = part_of(chunk)?;
        let kind = part.kind;
        // A transient part is only for live readers, so it is left out of the combined output.
        if kind == PartKind::Data && part.is_true("transient") {
            return Some(FoldedChunk::Transient(part));
        }

        let index = self.insert(part);
        if kind.ends_text() {
            self.split_at = self.split_at.and(Some(self.parts.len()));
        }

        if survives_restart(chunk, kind, self.keep_seq) {
            self.keep_seq = chunk.seq;
            self.committed_count = self.parts.len();
            self.savepoints.clear();
        }
        Some(FoldedChunk::At(index))
    }

    fn insert(&mut self, part: StreamPart) -> usize {
        let identity = identity(&part);
        let is_text = matches!(part.kind, PartKind::Text | PartKind::Reasoning);
        let continues_text = |last: &StreamPart| {
            is_text && last.kind == part.kind && last.get("parent") == part.get("parent")
        };
        // Find the part that this chunk continues. A chunk with an id continues the newest part
        // with the same type and id. A chunk without an id continues the last part, but only if
        // both are the same kind of text.
        let earlier = match &identity {
            Some(identity) => self.index_by_identity.get(identity).copied(),
            None => self
                .parts
                .len()
                .checked_sub(1)
                .filter(|last| continues_text(&self.parts[*last])),
        };

        let first_extendable = match self.split_at {
            Some(split_at) if is_text || part.kind == PartKind::Step => split_at,
            _ => 0,
        };
        let Some(index) = earlier
            .filter(|index| *index >= first_extendable && !self.parts[*index].is_true("done"))
        else {
            self.index_by_identity
                .extend(identity.map(|identity| (identity, self.parts.len())));
            self.parts.push(part);
            return self.parts.len() - 1;
        };

        if index < self.committed_count {
            self.savepoints
                .entry(index)
                .or_insert_with(|| self.parts[index].savepoint());
        }

        self.parts[index].extend(part);
        index
    }

    /// Returns the parts of all finished steps. A new attempt continues from these parts.
    #[must_use]
    pub fn into_committed_parts(mut self) -> Vec<StreamPart> {
        self.restart(self.keep_seq);
        self.parts.truncate(self.committed_count);
        self.parts
    }

    /// Removes and returns the parts that later parts have replaced. No chunk may be added
    /// afterwards.
    pub fn take_replaced(&mut self) -> Vec<StreamPart> {
        take_replaced(&mut self.parts)
    }

    /// The parts up to `last_seq`.
    #[must_use]
    pub fn parts(&self) -> &[StreamPart] {
        &self.parts
    }

    pub fn parts_mut(&mut self) -> &mut [StreamPart] {
        &mut self.parts
    }

    #[must_use]
    pub fn into_parts(self) -> Vec<StreamPart> {
        self.parts
    }

    /// Sets extra parts that are not in the stream. [`Self::into_final_parts`] appends them to its
    /// result.
    pub fn set_trailing_parts(&mut self, parts: Vec<StreamPart>) {
        self.trailing_parts = parts;
    }

    /// Returns the final parts of a task that has ended. If the task completed without streaming an
    /// answer, its `output` is added as a part.
    #[must_use]
    pub fn into_final_parts(self, output: Option<&Json>) -> Vec<StreamPart> {
        let Self {
            mut parts,
            trailing_parts,
            last_seq,
            ..
        } = self;
        take_replaced(&mut parts);

        // Add an error result for each unfinished tool call.
        let mut added = missing_results(&parts);
        if !parts.iter().any(StreamPart::is_answer_text) {
            added.extend(output.and_then(|output| StreamPart::from_document("output", output)));
        }

        added.extend(trailing_parts);
        for part in &mut added {
            part.seq = Some(last_seq);
        }
        parts.extend(added);
        parts
    }
}

/// Builds an error result for each tool call that has no result. Model providers reject a history
/// in which a call has no result.
fn missing_results(parts: &[StreamPart]) -> Vec<StreamPart> {
    #[derive(Deserialize)]
    struct Question {
        id: String,
        kind: String,
        call: Option<String>,
        /// Set if a descendant task asked the question. The call is then in that task's stream.
        task_id: Option<String>,
    }

    let mut seen_call_ids: HashSet<String> = HashSet::new();
    let mut finished_call_ids: HashSet<String> = HashSet::new();
    let mut calls_of_questions: HashMap<String, String> = HashMap::new();
    for part in parts {
        match part.kind {
            PartKind::ToolCall => {
                // A model may reuse a call id. The result of the earlier call does not count for
                // the new call.
                if let Some(reused) = seen_call_ids.replace(part.string("id").unwrap_or_default()) {
                    finished_call_ids.remove(&reused);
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
            PartKind::Answer => finished_call_ids.extend(
                part.string("question")
                    .and_then(|id| calls_of_questions.remove(&id)),
            ),
            PartKind::ToolResult => finished_call_ids.extend(part.string("call")),
            _ => {}
        }
    }

    let error_result = |call: &StreamPart| {
        let id = call
            .string("id")
            .filter(|id| finished_call_ids.insert(id.clone()))?;
        let result = StreamPart::new(PartKind::ToolResult)
            .with("call", &id)
            .with("error", "the task ended before this call did");
        match call.get("parent") {
            Some(parent) => Some(result.with("parent", parent)),
            None => Some(result),
        }
    };

    parts
        .iter()
        .filter(|part| part.kind == PartKind::ToolCall)
        .filter_map(error_result)
        .collect()
}

/// Collects the text of finished steps, so that it can be sent again after a new attempt restarts
/// the stream. A restart should discard only the text of the unfinished step. But a reader that
/// does not understand parts discards all text, and therefore needs the finished text again.
#[derive(Debug, Default)]
pub struct CommittedText {
    text: String,
    committed_bytes: usize,
}

impl CommittedText {
    /// Adds the next chunk.
    pub fn add(&mut self, chunk: &Chunk) {
        let header = ChunkHeader::parse(&chunk.body);
        if let Some(keep_seq) = header.restart {
            if keep_seq == 0 {
                self.committed_bytes = 0;
            }
            self.text.truncate(self.committed_bytes);
        }

        match header.kind {
            PartKind::Text => self.text.extend(
                chunk
                    .body
                    .parse()
                    .map(|ChunkBodyFields { content, .. }| content),
            ),
            kind if ends_step(chunk, kind) => self.committed_bytes = self.text.len(),
            _ => {}
        }
    }

    /// Takes the body of the chunk that restarts the stream, and inserts the text of the finished
    /// steps before the chunk's own content. The chunk keeps its sequence number. So a reader that
    /// resumes, or drops duplicate chunks, still gets the inserted text exactly once.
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

        // Insert the text directly into the JSON. Parsing and re-encoding the body could reorder
        // its fields, and the header fields must stay at the front.
        let opening_quote = content.get().as_ptr().addr() - text.as_ptr().addr();
        let committed_text = Json::from_value(&self.text[..self.committed_bytes]);
        let unclosed = committed_text
            .as_str()
            .strip_suffix('"')
            .unwrap_or_default();
        Json::from_trusted_bytes(
            [&text[..opening_quote], unclosed, &text[opening_quote + 1..]]
                .concat()
                .into(),
        )
    }
}
