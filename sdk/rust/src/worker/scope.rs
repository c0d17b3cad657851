//! The handler, or one of its operations, while it runs.

use std::collections::HashMap;

use super::meters::Reports;
use super::namesakes::Namesakes;
use super::outbox::Part;
use super::records::{Kind, ROOT};

/// What an operation waits for.
#[derive(Clone)]
pub enum Wait {
    Question(String),
    /// For children to be created or to end. It names the one who listens for them.
    Children(String),
    /// Until this Unix time, in milliseconds.
    Sleep(u64),
    /// For an event of this name, until a time if it has a timeout.
    Event {
        name: String,
        until: Option<u64>,
    },
    /// `needs_new_attempt`: the stream has output of a failed try, or the function cannot be called
    /// again.
    Backoff {
        until: u64,
        needs_new_attempt: bool,
    },
    /// The worker is draining, so the next worker will run this operation.
    Handover,
}

impl Wait {
    pub fn until(&self) -> Option<u64> {
        match self {
            Self::Sleep(until) | Self::Backoff { until, .. } => Some(*until),
            Self::Event { until, .. } => *until,
            Self::Question(_) | Self::Children(_) | Self::Handover => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Recognition {
    /// Operations of one name are only numbered.
    #[default]
    Place,
    Step,
    Sleep,
    /// For the library's own steps, whose digests cover all their arguments.
    Arguments,
    /// For those of them that pay or send.
    Effect,
}

/// What a replay recognises an operation by.
#[derive(Default)]
pub struct Identity {
    /// The last part of its key, without the number.
    pub name: String,
    /// What `name` was in an earlier version of the handler.
    pub former_name: Option<String>,
    pub kind: Kind,
    /// The display name of the agent.
    pub label: String,
    pub digest: Option<String>,
    pub recognition: Recognition,
}

impl Identity {
    pub fn new(kind: Kind, name: String, label: &str, digest: Option<String>) -> Self {
        Self {
            name,
            kind,
            label: label.to_owned(),
            digest,
            ..Self::default()
        }
    }
}

#[derive(Default)]
pub struct Scope {
    pub identity: Identity,
    /// The scopes' keys, from the handler down to this scope.
    pub path: Vec<String>,
    /// The operations directly inside it: how many are open, and all that have begun by their name.
    pub open: usize,
    pub namesakes: HashMap<String, Namesakes>,

    pub is_replaying: bool,
    pub has_dropped: bool,
    /// Its output: what a `step` part has made final, what was sent since, and what waits for the
    /// scope's end.
    pub final_parts: Vec<Part>,
    pub unfinished: Vec<Part>,
    pub held: Vec<Part>,

    pub wait: Option<Wait>,
    /// Its place among the operations that have ended, once it has one.
    pub order: Option<u32>,
    /// The order of the operation that last ended directly inside it.
    pub last_order: u32,
    /// Whether an earlier attempt had recorded it, and whether this one has.
    pub is_restored: bool,
    pub is_recorded: bool,
    /// For a wait outside races that a replay has resumed: the stored time of its end.
    pub stored_end: Option<u64>,

    pub reports: Reports,

    pub tries: u32,
    pub started_ms: u64,
    pub began: u32,
    /// The part of its record's state that outlasts a try.
    pub failures: u32,
    pub former_ids: Vec<String>,
    pub idempotency_key: Option<String>,
}

impl Scope {
    pub fn is_root(&self) -> bool {
        self.path.len() == 1
    }

    pub fn parent(&self) -> &str {
        self.path.iter().nth_back(1).map_or(ROOT, String::as_str)
    }
}
