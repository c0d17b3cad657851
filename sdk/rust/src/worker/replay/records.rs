//! A task's step records, each of which stores the progress of one operation. This module holds
//! both the records of earlier attempts and the changes that are still to be sent. It does no I/O.
//!
//! An operation is a step, a sleep, a question, a call to a child task, or a similar action whose
//! outcome a replay needs.
//!
//! Records also track how much of the task's output is *final*, which means that a later attempt
//! cannot discard it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::outbox::Part;
use crate::error::{Error, Result};
use crate::old_records::OldFormat;
use crate::typed_values::defaults::FilledDefault;

/// The key of the handler's own scope.
pub const ROOT: &str = "";
/// The ids of children created by `Task::start` are stored in records with this key prefix. These
/// records belong to no operation, so the prefix cannot clash with an operation's key.
pub const STARTED_KEY_PREFIX: &str = "/started:";
/// The suffix of the id of a step that starts a child.
pub const START_ID_SUFFIX: &str = ":$start";
/// The library writes this language name into every record that it creates. Writing it into just
/// one record would not be enough, because retrying the task might delete that record.
pub const LANGUAGE: &str = "Rust";
/// The format of the records that this library creates.
pub const FORMAT: u32 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordKind {
    #[default]
    Step,
    Question,
    Approval,
    Call,
    Sleep,
    Message,
    Event,
    Race,
    Branch,
    Handler,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordStatus {
    Pending,
    #[default]
    Running,
    Waiting,
    Completed,
    Caught,
    Failed,
    Withdrawn,
}

impl RecordStatus {
    /// Returns whether a replay uses the record's outcome instead of running its operation.
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Completed | Self::Caught)
    }

    pub fn is_open(self) -> bool {
        matches!(self, Self::Running | Self::Waiting)
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The `state` field of a record, which only the library reads.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordState {
    /// The programming language of the library that created the record. This field and `format` are
    /// only read. `Records::add_origin` adds them when the record is sent.
    #[serde(skip_serializing)]
    pub language: Option<String>,
    #[serde(skip_serializing)]
    pub format: Option<u32>,
    /// Whether `result` is JSON text.
    #[serde(skip_serializing_if = "is_default")]
    pub as_text: bool,
    /// Whether operations with this name can begin in a varying order. See `RecordMatcher`.
    #[serde(skip_serializing_if = "is_default")]
    pub unordered: bool,
    /// The time at which a sleep or a backoff ends, or a wait for an event times out. It is in
    /// milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "is_default")]
    pub until: u64,
    /// In a race, the time on the branch's clock at which the operation or its backoff ends.
    #[serde(skip_serializing_if = "is_default")]
    pub at: Option<u64>,
    /// The number of failures that count against the step's `retries` option.
    #[serde(skip_serializing_if = "is_default")]
    pub failures: u32,
    /// Whether the step has no retries left.
    #[serde(skip_serializing_if = "is_default")]
    pub exhausted: bool,
    /// The step's error as JSON text, from which a replay recreates the error.
    #[serde(skip_serializing_if = "is_default")]
    pub thrown: String,
    /// For a failed step or race, what the enclosing scope did first after it had caught the error.
    #[serde(skip_serializing_if = "is_default")]
    pub next: Option<String>,
    /// Set if the operation was rejected, such as a call for which the server created no child.
    #[serde(skip_serializing_if = "is_default")]
    pub rejected: Option<RejectedRequest>,
    /// Set if a new try of this call may have created a child.
    #[serde(skip_serializing_if = "is_default")]
    pub requested: bool,
    /// For a failed step, how many of the parts at the start of `output` are already permanently in
    /// the stream.
    #[serde(rename = "final", skip_serializing_if = "is_default")]
    pub final_parts: usize,
    /// Whether the failed operation has left final text in the stream.
    #[serde(skip_serializing_if = "is_default")]
    pub has_invalid_text: bool,
    /// How long a vote or a negotiation has waited at a limit before it could open.
    #[serde(skip_serializing_if = "is_default")]
    pub waited_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub output_omitted: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub idempotency_key: Option<String>,
    /// Whether the step may run between a failure and its next try.
    #[serde(skip_serializing_if = "is_default")]
    pub reverses_nothing: bool,
    /// Whether the step ran just before its try failed, so that a replay need not reach it.
    #[serde(rename = "optional", skip_serializing_if = "is_default")]
    pub is_optional: bool,
    /// How many earlier records had been dropped by retries when this one was created.
    #[serde(skip_serializing_if = "is_default")]
    pub gaps: usize,
    /// For a question or a step around one, the digest of the output before it.
    #[serde(skip_serializing_if = "is_default")]
    pub written: Option<String>,
    /// In the first record, the defaults of a typed input. This field is only read.
    #[serde(skip_serializing)]
    pub defaults: Vec<FilledDefault>,
    /// In the handler's record, whether the next attempt must restart the whole stream.
    #[serde(skip_serializing_if = "is_default")]
    pub is_stream_outdated: bool,
    /// The earlier ids of a question that was withdrawn and asked again. The server does not allow
    /// reusing them.
    #[serde(skip_serializing_if = "is_default")]
    pub former_ids: Vec<String>,
    /// The id of a steering message.
    #[serde(skip_serializing_if = "is_default")]
    pub message: Option<String>,
    /// For a streamed call, the length and the digest of the child's text that has been permanently
    /// copied to this task's stream.
    #[serde(skip_serializing_if = "is_default")]
    pub relayed_text: Option<(usize, String)>,
    /// For a child of a `map`, a hash of the map's capability and agreement. Two maps that differ
    /// only in these options have the same record keys, so a replay uses this hash to tell them
    /// apart.
    #[serde(skip_serializing_if = "is_default")]
    pub variant: Option<String>,
    /// For a child of a `map`, the number of the batch in which the handler received its result.
    #[serde(skip_serializing_if = "is_default")]
    pub pull: u32,
    /// For a streamed call, the sequence number of the last child chunk that has been permanently
    /// copied to this task's stream.
    #[serde(skip_serializing_if = "is_default")]
    pub relayed: u64,
    /// For a streamed call, the sequence number at which the child last restarted its stream, as
    /// far as this task knows.
    #[serde(skip_serializing_if = "is_default")]
    pub restart: u64,
    /// The text of a finished child. Only records from a checkpoint have it.
    #[serde(skip_serializing_if = "is_default")]
    pub text: Option<String>,
}

/// Describes a rejected request. Only calls and maps fill in any fields.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RejectedRequest {
    /// The idempotency key that the call must use if it asks again.
    #[serde(skip_serializing_if = "is_default")]
    pub key: Option<String>,
    /// The number of the record whose earlier child the requested child would have continued.
    #[serde(skip_serializing_if = "is_default")]
    pub record: Option<u32>,
    /// For a map, the indexes of the inputs that got no child.
    #[serde(skip_serializing_if = "is_default")]
    pub indexes: Vec<usize>,
}

/// Tells a replay how much output the stream already has, so that the replay does not send it
/// again.
///
/// `scopes` is keyed by the handler or step that wrote the output. Each value is the key of the
/// operation at which the final output ends. If several records have an entry for the same scope,
/// the newest record wins, which is the one with the highest `at`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks {
    at: u32,
    pub scopes: BTreeMap<String, Option<String>>,
    /// The digest of what each of those scopes wrote before its mark.
    #[serde(default, skip_serializing_if = "is_default")]
    written: BTreeMap<String, String>,
}

/// A step record. `docs/protocol/replay-contract.md` describes the fields.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub number: u32,
    pub revision: u32,
    pub key: String,
    pub kind: RecordKind,
    pub name: String,
    pub status: RecordStatus,
    #[serde(skip_serializing_if = "is_default")]
    pub parent: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub digest: Option<String>,
    pub tries: u32,
    pub attempt: u64,
    pub started_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub ended_ms: Option<u64>,
    pub began: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub order: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub question: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub child: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub event: Option<u64>,
    /// True if a replay skipped this operation, although an earlier attempt ran it.
    #[serde(skip_serializing_if = "is_default")]
    pub left_behind: bool,
    /// True if the operation completed after another operation had failed. It may be cleanup code
    /// that undid earlier work, such as a refund.
    #[serde(skip_serializing_if = "is_default")]
    pub cleanup: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Value,
    /// Set once the record's output is final in the stream.
    #[serde(skip_serializing_if = "is_default")]
    pub marks: Option<Marks>,
    #[serde(skip_serializing_if = "is_default")]
    pub state: RecordState,
    #[serde(skip_serializing_if = "is_default")]
    pub output: Vec<Part>,
    #[serde(skip_serializing_if = "is_default")]
    pub result: Value,
}

/// A result that is nested deeper than this is stored as text. The reason is that the server
/// accepts only 64 levels, and the request around the record uses some of them.
const DEPTH_MAX: usize = 40;
/// The maximum nesting depth of values other than results. A request adds up to five more levels.
const LEVELS_MAX: usize = 59;

fn is_deeper_than(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => {
            levels == 0 || items.iter().any(|item| is_deeper_than(item, levels - 1))
        }
        Value::Object(fields) => {
            levels == 0 || fields.values().any(|item| is_deeper_than(item, levels - 1))
        }
        _ => false,
    }
}

/// Rejects JSON that is nested too deeply. Use it for values that are sent later or in a batch,
/// where the server's error would not reach the handler.
pub fn checked_depth(what: &str, value: Value) -> Result<Value> {
    if is_deeper_than(&value, LEVELS_MAX) {
        return Err(Error::fatal(format!(
            "{what} must not nest deeper than {LEVELS_MAX} levels"
        )));
    }
    Ok(value)
}

impl Record {
    /// Returns whether the operation runs again after a failure. A failed child does not, because
    /// the call would only find the same child.
    pub fn is_repeatable(&self) -> bool {
        self.kind != RecordKind::Call || self.state.rejected.is_some()
    }

    /// Returns the name by which a message refers to the operation.
    pub fn display_name(&self) -> &str {
        if self.name.is_empty() {
            &self.key
        } else {
            &self.name
        }
    }

    pub fn has_output_in_stream(&self) -> bool {
        let state = &self.state;
        self.marks.is_some()
            || state.has_invalid_text
            || state.final_parts > 0
            || state.relayed > 0
            || state.restart > 0
    }

    /// Removes whatever says that the record's output is in the stream.
    pub fn forget_stream(&mut self) {
        self.marks = None;
        self.state.has_invalid_text = false;
        self.state.final_parts = 0;
        self.state.relayed = 0;
        self.state.relayed_text = None;
        self.state.restart = 0;
    }

    pub fn complete(&mut self, result: Value) {
        self.status = RecordStatus::Completed;
        self.state.as_text = is_deeper_than(&result, DEPTH_MAX);
        self.result = if self.state.as_text {
            result.to_string().into()
        } else {
            result
        };
    }

    pub fn value(&self) -> serde_json::Result<Value> {
        match self.result.as_str() {
            Some(json) if self.state.as_text => json.parse(),
            _ => Ok(self.result.clone()),
        }
    }
}

/// Returns a key without its `#N` suffix. Operations with the same name in one scope share this
/// stem.
pub fn key_stem(key: &str) -> &str {
    key.rsplit_once('#').map_or(key, |(stem, _)| stem)
}

#[derive(Default)]
pub struct Records {
    /// How much output the stream already has from the handler and from each step, by their keys.
    /// Each value is the key of the operation at which the final output ends.
    pub marks: HashMap<String, String>,
    /// For an operation's key, the digest of what its parent wrote before it. The mark of an old
    /// record has no entry.
    pub written_before: HashMap<String, String>,
    /// The defaults that were filled into a typed input. They are sent with the first record.
    pub input_defaults: Vec<FilledDefault>,
    /// The number of operations that have ended, which is also the `order` of the latest.
    pub last_order: u32,
    /// The oldest format among the records, unless they all have today's format.
    pub oldest_format: Option<OldFormat>,
    /// The numbers without a record. A retry leaves a gap where it has dropped a record.
    gaps: Vec<u32>,
    /// `state.gaps` of each stored record, which it keeps when it is written again. The indexes are
    /// those of `all`.
    stored_gaps: Vec<usize>,
    /// The formats of the records that do not have today's format, by key.
    old_formats: HashMap<String, OldFormat>,
    all: Vec<Record>,
    /// This map and the following collections contain indexes into `all`.
    by_key: HashMap<String, usize>,
    by_parent: HashMap<String, Vec<usize>>,
    by_stem: HashMap<String, Vec<usize>>,
    pending: BTreeSet<usize>,
    revision: u32,
    last_number: u32,
}

impl Records {
    /// Creates the collection from the records of earlier attempts. `stored` must be sorted by
    /// record number.
    pub fn new(stored: Vec<Record>, marks: HashMap<String, String>) -> Self {
        let mut records = Self {
            marks,
            ..Self::default()
        };
        let mut all_marks: Vec<&Marks> = stored
            .iter()
            .filter_map(|record| record.marks.as_ref())
            .collect();
        all_marks.sort_by_key(|marks| marks.at);
        for marks in all_marks {
            records.load_marks(marks);
        }

        let keys: HashMap<_, _> = stored
            .iter()
            .map(|record| (Some(record.number), record.key.clone()))
            .collect();

        for record in stored {
            let state = &record.state;
            if let Some(format) = OldFormat::of_record(state.language.as_deref(), state.format) {
                records.set_old_format(&record.key, format);
            }
            if record.number == 1 {
                records.input_defaults.clone_from(&state.defaults);
            }
            records.stored_gaps.push(state.gaps);
            records.revision = records.revision.max(record.revision);
            records.last_order = records.last_order.max(record.order.unwrap_or(0));
            let parent = keys.get(&record.parent).map_or(ROOT, String::as_str);
            records.add(record, parent);
        }

        let is_gap = |number: &u32| !keys.contains_key(&Some(*number));
        records.gaps = (1..records.last_number).filter(is_gap).collect();
        records
    }

    /// Returns when the record's work was last written. An operation that runs again counts as the
    /// work inside it.
    pub fn revision_of_effect(&self, record: &Record) -> u32 {
        if !matches!(record.status, RecordStatus::Failed | RecordStatus::Pending) {
            return record.revision;
        }
        let effects = self
            .inside(&record.key)
            .filter(|inner| self.has_effect(inner));
        effects
            .map(|inner| self.revision_of_effect(inner))
            .max()
            .unwrap_or(0)
    }

    /// Returns how many earlier records retries have dropped since this one was created.
    pub fn gaps_before(&self, record: &Record) -> usize {
        if record.attempt > 0 {
            return 0;
        }
        let gaps = self.gaps.partition_point(|gap| *gap < record.number);
        gaps.saturating_sub(record.state.gaps)
    }

    fn load_marks(&mut self, marks: &Marks) {
        for (scope, mark) in &marks.scopes {
            let Some(mark) = mark else {
                self.marks.remove(scope);
                continue;
            };

            self.marks.insert(scope.clone(), mark.clone());
            if let Some(digest) = marks.written.get(scope) {
                self.written_before.insert(mark.clone(), digest.clone());
            }
        }
    }

    pub fn all(&self) -> &[Record] {
        &self.all
    }

    pub fn old_format(&self, key: &str) -> Option<OldFormat> {
        self.old_formats.get(key).copied()
    }

    /// Returns whether a step or a call has completed inside the operation with this key.
    pub fn has_completed_work(&self, key: &str) -> bool {
        self.inside(key).any(|inner| {
            let is_work = matches!(inner.kind, RecordKind::Step | RecordKind::Call);
            (is_work && inner.status == RecordStatus::Completed)
                || self.has_completed_work(&inner.key)
        })
    }

    /// Returns whether the record is of a step, of a call, or of a race's winner that ran only its own
    /// code.
    pub fn is_work(&self, record: &Record) -> bool {
        match record.kind {
            RecordKind::Step | RecordKind::Call => true,
            RecordKind::Branch => {
                record.status == RecordStatus::Completed
                    && self.inside(&record.key).next().is_none()
            }
            _ => false,
        }
    }

    /// Returns whether the record, or one inside it, is of work that has or may have had an effect.
    pub fn has_effect(&self, record: &Record) -> bool {
        use RecordStatus::{Caught, Failed, Pending};

        let stands = !matches!(record.status, Caught | Failed | Pending);
        (stands && self.is_work(record))
            || self.inside(&record.key).any(|inner| self.has_effect(inner))
    }

    pub fn set_old_format(&mut self, key: &str, format: OldFormat) {
        self.old_formats.insert(key.to_owned(), format);
        self.oldest_format = Some(
            self.oldest_format
                .map_or(format, |oldest| oldest.min(format)),
        );
    }

    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn get(&self, key: &str) -> Option<&Record> {
        self.by_key.get(key).map(|index| &self.all[*index])
    }

    /// The records directly inside a scope.
    pub fn inside(&self, key: &str) -> impl Iterator<Item = &Record> + use<'_> {
        self.by_parent
            .get(key)
            .into_iter()
            .flatten()
            .map(|index| &self.all[*index])
    }

    pub fn with_stem(&self, stem: &str) -> impl Iterator<Item = &Record> + use<'_> {
        self.by_stem
            .get(stem)
            .into_iter()
            .flatten()
            .map(|index| &self.all[*index])
    }

    /// Stores the current output marks of these scopes in a record.
    pub fn set_marks(&mut self, key: &str, scopes: &[String]) {
        let mut marks = Marks {
            at: self.revision + 1,
            ..Marks::default()
        };
        for scope in scopes {
            let mark = self.marks.get(scope);
            marks.scopes.insert(scope.clone(), mark.cloned());
            if let Some(digest) = mark.and_then(|mark| self.written_before.get(mark)) {
                marks.written.insert(scope.clone(), digest.clone());
            }
        }
        self.change(key).marks = Some(marks);
    }

    /// Returns the record with this key for changing, and queues it to be sent with the next
    /// commit. The record must already exist, unless the key is `ROOT`. The record for `ROOT` is
    /// created on first use.
    pub fn change(&mut self, key: &str) -> &mut Record {
        self.put(key, ROOT)
    }

    /// Like [`Self::change`], but creates the record inside `parent` if it does not exist.
    pub fn put(&mut self, key: &str, parent: &str) -> &mut Record {
        let index = self.by_key.get(key).copied().unwrap_or_else(|| {
            let number = if key == ROOT { 0 } else { self.last_number + 1 };
            let parent_number = if parent == ROOT {
                None
            } else {
                self.get(parent).map(|record| record.number)
            };
            let record = Record {
                number,
                key: key.to_owned(),
                parent: parent_number,
                ..Record::default()
            };
            self.add(record, parent)
        });

        self.revision += 1;
        self.pending.insert(index);
        self.all[index].revision = self.revision;
        &mut self.all[index]
    }

    pub fn take_pending(&mut self) -> Vec<Value> {
        let pending = std::mem::take(&mut self.pending);
        let with_origin = |index: usize| {
            let mut record = json!(self.all[index]);
            self.add_origin(&self.all[index].key, &mut record);
            let stored_gaps = self.stored_gaps.get(index).copied();
            let gaps = stored_gaps.unwrap_or(self.gaps.len());
            if gaps > 0 {
                record["state"]["gaps"] = gaps.into();
            }
            if self.all[index].number == 1 && !self.input_defaults.is_empty() {
                record["state"]["defaults"] = json!(self.input_defaults);
            }
            record
        };
        pending.into_iter().map(with_origin).collect()
    }

    /// Adds the language and the format to the `state` of an encoded record. A record keeps the
    /// format in which it was created.
    pub fn add_origin(&self, key: &str, record: &mut Value) {
        let old_format = self.old_format(key);
        if old_format != Some(OldFormat::Zero) {
            record["state"]["language"] = LANGUAGE.into();
        }
        if old_format.is_none() {
            record["state"]["format"] = FORMAT.into();
        }
    }

    fn add(&mut self, record: Record, parent: &str) -> usize {
        let index = self.all.len();
        if record.key != ROOT {
            self.by_parent
                .entry(parent.to_owned())
                .or_default()
                .push(index);
            self.by_stem
                .entry(key_stem(&record.key).to_owned())
                .or_default()
                .push(index);
        }

        self.by_key.insert(record.key.clone(), index);
        self.last_number = self.last_number.max(record.number);
        self.all.push(record);
        index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_keeps_the_format_in_which_it_was_created() {
        let current = json!({ "language": "Rust", "format": 2 });
        let stored = json!([
            { "number": 1, "key": "/step:a#1", "state": { "language": "Rust" } },
            { "number": 2, "key": "/step:b#1" },
            { "number": 3, "key": "/step:c#1", "state": current },
        ]);
        let mut records = Records::new(serde_json::from_value(stored).unwrap(), HashMap::new());
        assert_eq!(records.oldest_format, Some(OldFormat::Zero));

        for key in ["/step:a#1", "/step:b#1", "/step:c#1", "/step:new#1"] {
            records.change(key).state = RecordState::default();
        }
        let sent = records.take_pending();
        let states: Vec<&Value> = sent.iter().map(|record| &record["state"]).collect();
        assert_eq!(
            json!(states),
            json!([{ "language": "Rust" }, null, current, current])
        );
    }
}
