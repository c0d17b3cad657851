//! Tracks how far behind the deletion of expired data is.
//!
//! A retention job deletes expired data. Each run of the job deletes what had expired when the run
//! began, so the *backlog* is measured as the time since the current run began. If the previous run
//! failed or was slow, the backlog is measured from the start of the previous run instead. This
//! time is only an approximation, but counting the expired rows would require reading all of them.

use muster_platform::environment::Environment;
use parking_lot::Mutex;

/// When a run of a retention job ends, the backlog is reset to zero only if the run took at most
/// this long. During a longer run, more data has expired, so deletion is still behind.
const LONG_RUN_MS: u64 = 60_000;

/// A kind of data that expires.
#[derive(Clone, Copy, Debug)]
pub enum ExpiringData {
    Streams,
    Tasks,
    Conversations,
    Messages,
    Files,
}

/// The name of each kind of data, in the order of the enum's variants.
const KIND_NAMES: [&str; 5] = ["streams", "tasks", "conversations", "messages", "files"];

pub struct ExpiryBacklog {
    environment: Environment,
    behind_since_ms: Mutex<[Option<u64>; KIND_NAMES.len()]>,
}

/// One run of a retention job. A run that is dropped without a call to `end` counts as failed.
pub(crate) struct RetentionRun<'a> {
    backlog: &'a ExpiryBacklog,
    kind: ExpiringData,
    began_ms: u64,
}

impl ExpiryBacklog {
    pub(crate) fn new(environment: &Environment) -> Self {
        Self {
            environment: environment.clone(),
            behind_since_ms: Mutex::default(),
        }
    }

    pub(crate) fn begin(&self, kind: ExpiringData) -> RetentionRun<'_> {
        let began_ms = self.environment.monotonic_ms();
        self.behind_since_ms.lock()[kind as usize].get_or_insert(began_ms);
        RetentionRun {
            backlog: self,
            kind,
            began_ms,
        }
    }

    #[must_use]
    pub fn is_behind(&self, kind: ExpiringData) -> bool {
        self.behind_since_ms.lock()[kind as usize].is_some()
    }

    /// Returns the name of each kind of data, and how many milliseconds its deletion is behind.
    pub fn behind_ms(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let now_ms = self.environment.monotonic_ms();
        let behind_ms = self
            .behind_since_ms
            .lock()
            .map(|since| since.map_or(0, |since_ms| now_ms.saturating_sub(since_ms)));
        KIND_NAMES.into_iter().zip(behind_ms)
    }
}

impl RetentionRun<'_> {
    pub fn end(self) {
        let is_long = self.backlog.environment.monotonic_ms() > self.began_ms + LONG_RUN_MS;
        self.backlog.behind_since_ms.lock()[self.kind as usize] = is_long.then_some(self.began_ms);
    }
}
