//! A task's step records: those that came with the claim, and those that are still to be sent. It
//! does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::outbox::Part;
use crate::error::{Error, Result};

/// The key of the handler's own scope.
pub const ROOT: &str = "";
/// Begins the key of the call that names a started child. No operation reaches it.
pub const STARTED: &str = "/started:";
/// Every record that this library creates names this language, because a retry may keep any subset
/// of the records.
pub const LANGUAGE: &str = "Rust";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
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
pub enum Status {
    Pending,
    #[default]
    Running,
    Waiting,
    Completed,
    Caught,
    Failed,
    Withdrawn,
}

impl Status {
    /// A replay takes the outcome of such a record, instead of running its operation.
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

/// What only the library reads of a record.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecordState {
    /// The language of a stored record. Only `Records::take_pending` writes it.
    #[serde(skip_serializing)]
    pub language: Option<String>,
    /// Whether `result` is JSON text.
    #[serde(skip_serializing_if = "is_default")]
    pub as_text: bool,
    /// What `Namesakes` knew when the record was written.
    #[serde(skip_serializing_if = "is_default")]
    pub unordered: bool,
    /// The end of a sleep, a backoff or the wait for an event.
    #[serde(skip_serializing_if = "is_default")]
    pub until: u64,
    /// In a race: the time on its branch's clock at which the operation ended, or at which its
    /// backoff ends.
    #[serde(skip_serializing_if = "is_default")]
    pub at: Option<u64>,
    /// The tries that count against a step's own retries, and whether those are used up.
    #[serde(skip_serializing_if = "is_default")]
    pub failures: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub exhausted: bool,
    /// The copy of a step's error, as JSON text.
    #[serde(skip_serializing_if = "is_default")]
    pub thrown: String,
    /// How many items of a failed step's `output` a `step` part had made final.
    #[serde(rename = "final", skip_serializing_if = "is_default")]
    pub final_parts: usize,
    #[serde(skip_serializing_if = "is_default")]
    pub output_omitted: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub idempotency_key: Option<String>,
    /// The ids under which a question was asked and withdrawn. The server knows them as answered.
    #[serde(skip_serializing_if = "is_default")]
    pub former_ids: Vec<String>,
    /// The id of a steering message.
    #[serde(skip_serializing_if = "is_default")]
    pub message: Option<String>,
    /// For a streamed call: the length and the digest of the child's text that is final here.
    #[serde(skip_serializing_if = "is_default")]
    pub relayed_text: Option<(usize, String)>,
    /// For a child of a `map`: the digest of a capability and an agreement that its key lacks.
    #[serde(skip_serializing_if = "is_default")]
    pub variant: Option<String>,
    /// The pull of a `map` that has yielded the child.
    #[serde(skip_serializing_if = "is_default")]
    pub pull: u32,
    /// For a streamed call: the child's seq up to which its output is final here, and that of its
    /// latest known restart.
    #[serde(skip_serializing_if = "is_default")]
    pub relayed: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub restart: u64,
    /// From a checkpoint: the child's end is in the stream, and this is its text.
    #[serde(skip_serializing_if = "is_default")]
    pub text: Option<String>,
}

/// Of all marks for a scope, the one with the highest `at` counts.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks {
    at: u32,
    pub scopes: BTreeMap<String, Option<String>>,
}

/// The server's manual describes the fields.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub number: u32,
    pub revision: u32,
    pub key: String,
    pub kind: Kind,
    pub name: String,
    pub status: Status,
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
    #[serde(skip_serializing_if = "is_default")]
    pub left_behind: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub cleanup: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Value,
    /// Set once the stream has the record's output for good.
    #[serde(skip_serializing_if = "is_default")]
    pub marks: Option<Marks>,
    #[serde(skip_serializing_if = "is_default")]
    pub state: RecordState,
    #[serde(skip_serializing_if = "is_default")]
    pub output: Vec<Part>,
    #[serde(skip_serializing_if = "is_default")]
    pub result: Value,
}

/// The server takes JSON of 64 levels, and a record lies within a request.
const DEPTH_MAX: usize = 40;
/// A request puts up to five levels around any other value.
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

/// For JSON that is sent later or with other work, where a refusal would not reach the handler.
pub fn checked_depth(what: &str, value: Value) -> Result<Value> {
    if is_deeper_than(&value, LEVELS_MAX) {
        return Err(Error::fatal(format!(
            "{what} must not nest deeper than {LEVELS_MAX} levels"
        )));
    }
    Ok(value)
}

impl Record {
    pub fn complete(&mut self, result: Value) {
        self.status = Status::Completed;
        self.state.as_text = is_deeper_than(&result, DEPTH_MAX);
        self.result = if self.state.as_text {
            result.to_string().into()
        } else {
            result
        };
    }

    pub fn value(&self) -> serde_json::Result<Value> {
        self.result
            .as_str()
            .filter(|_| self.state.as_text)
            .map_or_else(|| Ok(self.result.clone()), str::parse)
    }
}

/// A key without its number, which operations of one name share.
pub fn stem_of(key: &str) -> &str {
    key.rsplit_once('#').map_or(key, |(stem, _)| stem)
}

#[derive(Default)]
pub struct Records {
    /// By a scope's key, the operation before which the stream has all of that scope's output.
    pub marks: HashMap<String, String>,
    pub last_order: u32,
    /// The keys of an older library's records. They never get a language, so that every replay
    /// recognises them.
    pub older_keys: HashSet<String>,
    all: Vec<Record>,
    /// These hold places in `all`.
    by_key: HashMap<String, usize>,
    by_parent: HashMap<String, Vec<usize>>,
    by_stem: HashMap<String, Vec<usize>>,
    pending: BTreeSet<usize>,
    revision: u32,
    last_number: u32,
}

impl Records {
    /// `stored` is in the order of the numbers.
    pub fn new(stored: Vec<Record>, marks: HashMap<String, String>) -> Self {
        let mut records = Self {
            marks,
            ..Self::default()
        };
        let mut written: Vec<&Marks> = stored
            .iter()
            .filter_map(|record| record.marks.as_ref())
            .collect();
        written.sort_by_key(|marks| marks.at);

        for (scope, mark) in written.into_iter().flat_map(|marks| &marks.scopes) {
            match mark {
                Some(mark) => records.marks.insert(scope.clone(), mark.clone()),
                None => records.marks.remove(scope),
            };
        }

        let keys: HashMap<_, _> = stored
            .iter()
            .map(|record| (Some(record.number), record.key.clone()))
            .collect();

        for record in stored {
            if record.state.language.is_none() {
                records.older_keys.insert(record.key.clone());
            }
            records.revision = records.revision.max(record.revision);
            records.last_order = records.last_order.max(record.order.unwrap_or(0));
            let parent = keys.get(&record.parent).map_or(ROOT, String::as_str);
            records.add(record, parent);
        }

        records
    }

    pub fn all(&self) -> &[Record] {
        &self.all
    }

    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn get(&self, key: &str) -> Option<&Record> {
        self.by_key.get(key).map(|place| &self.all[*place])
    }

    /// The records directly inside a scope.
    pub fn inside(&self, key: &str) -> impl Iterator<Item = &Record> + use<'_> {
        self.by_parent
            .get(key)
            .into_iter()
            .flatten()
            .map(|place| &self.all[*place])
    }

    pub fn with_stem(&self, stem: &str) -> impl Iterator<Item = &Record> + use<'_> {
        self.by_stem
            .get(stem)
            .into_iter()
            .flatten()
            .map(|place| &self.all[*place])
    }

    /// Gives a record the present marks of these scopes.
    pub fn set_marks(&mut self, key: &str, scopes: &[String]) {
        let scopes = scopes
            .iter()
            .map(|scope| (scope.clone(), self.marks.get(scope).cloned()))
            .collect();
        self.change(key).marks = Some(Marks {
            at: self.revision + 1,
            scopes,
        });
    }

    /// A record that exists, or the handler's own. It is sent with the next commit.
    pub fn change(&mut self, key: &str) -> &mut Record {
        self.put(key, ROOT)
    }

    /// The same for one that may be new, inside one that exists.
    pub fn put(&mut self, key: &str, parent: &str) -> &mut Record {
        let place = self.by_key.get(key).copied().unwrap_or_else(|| {
            let number = if key == ROOT { 0 } else { self.last_number + 1 };
            let around = self
                .get(parent)
                .filter(|_| parent != ROOT)
                .map(|record| record.number);
            self.add(
                Record {
                    number,
                    key: key.to_owned(),
                    parent: around,
                    ..Record::default()
                },
                parent,
            )
        });

        self.revision += 1;
        self.pending.insert(place);
        self.all[place].revision = self.revision;
        &mut self.all[place]
    }

    pub fn take_pending(&mut self) -> Vec<Value> {
        let with_language = |place: usize| {
            let mut record = json!(self.all[place]);
            if !self.older_keys.contains(&self.all[place].key) {
                record["state"]["language"] = LANGUAGE.into();
            }
            record
        };
        std::mem::take(&mut self.pending)
            .into_iter()
            .map(with_language)
            .collect()
    }

    fn add(&mut self, record: Record, parent: &str) -> usize {
        let place = self.all.len();
        if record.key != ROOT {
            self.by_parent
                .entry(parent.to_owned())
                .or_default()
                .push(place);
            self.by_stem
                .entry(stem_of(&record.key).to_owned())
                .or_default()
                .push(place);
        }

        self.by_key.insert(record.key.clone(), place);
        self.last_number = self.last_number.max(record.number);
        self.all.push(record);
        place
    }
}
