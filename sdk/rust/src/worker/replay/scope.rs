//! The in-memory state of a *scope*, which is the running handler or one of its unfinished
//! operations, such as a step.
//!
//! A scope tracks what it waits for, and which of its output has been sent. Sent output becomes
//! *final* when a marker (a `step` part) follows it in the stream. Only final output survives a
//! crash.

use std::collections::HashMap;

use super::matching::RecordMatcher;
use super::outbox::Part;
use super::recorded_path::RecordedPath;
use super::records::{ROOT, RecordKind};
use super::text_digest::TextDigest;

/// What an operation waits for.
#[derive(Clone)]
pub enum Wait {
    Question(String),
    /// The operation waits for child tasks to be created or to end. The string is the key of the
    /// inbox that receives those results.
    Children(String),
    /// The operation sleeps until this Unix time, in milliseconds.
    Sleep(u64),
    /// The operation waits for an event with this name. `until` is the end of its timeout.
    Event {
        name: String,
        until: Option<u64>,
    },
    /// The operation pauses, for example between two tries of a step. If `needs_new_claim` is true,
    /// the task must be parked meanwhile, because only a new claim makes readers discard output.
    Backoff {
        until: u64,
        needs_new_claim: bool,
    },
    /// The operation can go on only in a replay, which must wait until it would repeat no step.
    Replay,
    /// The worker is shutting down, so the operation has paused and another worker will run it.
    Handover,
}

impl Wait {
    pub fn until(&self) -> Option<u64> {
        match self {
            Self::Sleep(until) | Self::Backoff { until, .. } => Some(*until),
            Self::Event { until, .. } => *until,
            Self::Question(_) | Self::Children(_) | Self::Replay | Self::Handover => None,
        }
    }

    pub fn needs_new_claim(&self) -> bool {
        matches!(
            self,
            Self::Backoff {
                needs_new_claim: true,
                ..
            }
        )
    }
}

/// How a replay matches operations with the same name to their records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MatchBy {
    /// By their position alone.
    #[default]
    Position,
    /// The nth operation gets the nth record. If the operations may start in a different order, the
    /// replay fails.
    Step,
    /// By position, or by duration if the sleeps overlap.
    Sleep,
    /// By the digest of the arguments. The library's own steps use this.
    Arguments,
    /// Like `Arguments`, for steps that pay or send something and must never be repeated.
    Effect,
}

/// The values that identify an operation in a replay.
#[derive(Default)]
pub struct OperationIdentity {
    /// The last segment of the operation's key, without the `#N` suffix.
    pub name: String,
    /// What `name` was in an earlier version of the handler.
    pub former_name: Option<String>,
    pub kind: RecordKind,
    /// The name that people see in the record and in errors.
    pub label: String,
    pub digest: Option<String>,
    pub match_by: MatchBy,
    /// The target of a child or a cleanup that a replay finds by its input.
    pub child_target: Option<String>,
    pub reverses_nothing: bool,
}

impl OperationIdentity {
    pub fn new(kind: RecordKind, name: String, label: &str, digest: Option<String>) -> Self {
        Self {
            name,
            kind,
            label: label.to_owned(),
            digest,
            ..Self::default()
        }
    }

    pub fn is_question(&self) -> bool {
        matches!(self.kind, RecordKind::Question | RecordKind::Approval)
    }

    /// Returns whether the operation is a map's wait for more results. Such a wait has no record,
    /// unless the server rejects a child.
    pub fn is_pull(&self) -> bool {
        self.name.starts_with("map:")
    }
}

/// An operation that has failed in this attempt, and whose error the enclosing scope has received.
pub struct CaughtFailure {
    pub key: String,
    /// Whether the operation wrote text that only a restart of the whole stream can discard.
    pub has_permanent_text: bool,
}

/// The usage reports that were made in one try of a scope.
#[derive(Default)]
pub struct UsageReports {
    pub has_acquired: bool,
    /// The scope's `last_order` at the time of the latest report. It identifies the last operation
    /// that ended before that report.
    pub last_order: Option<u32>,
    /// How many times each distinct report has been made since the last operation in this scope
    /// ended.
    pub counts: HashMap<String, u32>,
}

#[derive(Default)]
pub struct Scope {
    pub identity: OperationIdentity,
    /// The scopes' keys, from the handler down to this scope.
    pub path: Vec<String>,
    /// The number of open operations directly inside this scope.
    pub open: usize,
    /// The matcher for each operation name that has been used directly inside this scope.
    pub matchers: HashMap<String, RecordMatcher>,

    /// True while the replay repeats code whose output is already in the stream. The scope's output
    /// is dropped during that time.
    pub is_replaying: bool,
    /// Whether the replay has dropped any of this scope's output.
    pub has_dropped: bool,
    /// Covers what the scope itself has written in this try, whether that was sent or dropped.
    pub written: Option<Box<TextDigest>>,
    /// Whether the stream has final text of this operation that its record leaves out, because the
    /// operation or one inside it has failed.
    pub has_permanent_text: bool,
    /// The output that a `step` part has made final.
    pub final_parts: Vec<Part>,
    /// The output that was sent since the last `step` part.
    pub unfinished: Vec<Part>,
    /// The output that is buffered until the scope ends.
    pub buffered: Vec<Part>,

    pub wait: Option<Wait>,
    /// The operation's position among the operations that have ended, once it has ended.
    pub order: Option<u32>,
    /// The `order` of the operation that last ended directly inside this scope.
    pub last_order: u32,
    /// Whether an earlier attempt recorded this operation.
    pub is_restored: bool,
    /// Whether the operation's record is up to date for this try.
    pub is_recorded: bool,
    /// The time at which this wait ended, according to the server. It is set only if the wait began
    /// in an earlier attempt and is not part of a race.
    pub stored_end: Option<u64>,

    pub reports: UsageReports,
    /// True while a step's function runs, unless it may run again merely because the task is parked.
    pub is_unrepeatable: bool,
    /// The time at which the current try of the step times out.
    pub timeout_at: Option<u64>,

    /// The records that this try of the scope should reach. It is set on first use.
    pub recorded_path: Option<Box<RecordedPath>>,
    /// Whether this try has begun an operation that has no record, although the scope has records.
    pub has_new_operation: bool,
    /// Identifies this operation in the `state.next` field of a failed operation before it.
    pub label_with_count: String,
    /// True while the operation may not act yet. It must get no record meanwhile, because a retry
    /// would then no longer check it as a new operation.
    pub is_held: bool,
    /// Whether the operation has failed in this attempt.
    pub is_new_failure: bool,
    /// The operations directly inside this scope that have failed since the scope last went on.
    pub caught_failures: Vec<CaughtFailure>,

    pub tries: u32,
    pub started_ms: u64,
    /// The `order` of the last operation that had ended when this operation began.
    pub began: u32,
    /// The number of failed tries. This field and the fields below keep their values from one try
    /// to the next, and are stored in the record's `state`.
    pub failures: u32,
    pub waited_ms: u64,
    pub former_ids: Vec<String>,
    pub written_before_question: Option<String>,
    pub idempotency_key: Option<String>,
}

impl Scope {
    pub fn written_digest(&mut self) -> String {
        let Some(written) = &mut self.written else {
            return String::new();
        };
        written.compact();
        written.current().1
    }

    pub fn is_root(&self) -> bool {
        self.path.len() == 1
    }

    pub fn parent(&self) -> &str {
        self.path.iter().nth_back(1).map_or(ROOT, String::as_str)
    }
}
