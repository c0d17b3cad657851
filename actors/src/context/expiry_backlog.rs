//! Tracks how far behind the deletion of expired data is.
//!
//! Each run of a retention job deletes what was due when it began. So a node is as far behind as
//! its current run is old, or the last one if that has failed or has taken long. Counting what is
//! due would read all of it.

use parking_lot::Mutex;

use crate::ports::environment::Environment;

/// A run that takes longer leaves that much to do for the next.
const LONG_RUN_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug)]
pub enum Expiry {
    Streams,
    Tasks,
    Conversations,
    Messages,
    Files,
}

const NAMES: [&str; 5] = ["streams", "tasks", "conversations", "messages", "files"];

pub struct ExpiryBacklog {
    environment: Environment,
    behind_since_ms: Mutex<[Option<u64>; NAMES.len()]>,
}

/// A run that is dropped before its end has failed.
pub(crate) struct Run<'a> {
    backlog: &'a ExpiryBacklog,
    kind: Expiry,
    began_ms: u64,
}

impl ExpiryBacklog {
    pub(crate) fn new(environment: &Environment) -> Self {
        Self {
            environment: environment.clone(),
            behind_since_ms: Mutex::default(),
        }
    }

    pub(crate) fn begin(&self, kind: Expiry) -> Run<'_> {
        let began_ms = self.environment.monotonic_ms();
        self.behind_since_ms.lock()[kind as usize].get_or_insert(began_ms);
        Run {
            backlog: self,
            kind,
            began_ms,
        }
    }

    #[must_use]
    pub fn is_behind(&self, kind: Expiry) -> bool {
        self.behind_since_ms.lock()[kind as usize].is_some()
    }

    /// The name of each kind, and how many milliseconds it is behind.
    pub fn behind_ms(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let now_ms = self.environment.monotonic_ms();
        NAMES.into_iter().zip(
            self.behind_since_ms
                .lock()
                .map(|since| since.map_or(0, |ms| now_ms.saturating_sub(ms))),
        )
    }
}

impl Run<'_> {
    pub fn end(self) {
        let is_long = self.backlog.environment.monotonic_ms() > self.began_ms + LONG_RUN_MS;
        self.backlog.behind_since_ms.lock()[self.kind as usize] = is_long.then_some(self.began_ms);
    }
}
