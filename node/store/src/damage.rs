//! Reports damaged database rows to the operator, through a log message and a metric.
//!
//! A damaged row should affect only its own task, and must not fail a transaction that other tasks
//! share. Code that finds one therefore reports it here, and continues with a substitute. For
//! example, unreadable stream chunks become placeholders, and an unreadable queue entry is
//! cancelled.

use std::fmt;
use std::sync::LazyLock;

use muster_platform::cache::Cache;
use muster_protocol::base::ids::TaskId;
use prometheus_client::metrics::counter::Counter;

/// The number of distinct damage reports in this process.
pub static DAMAGED_ROWS: LazyLock<Counter> = LazyLock::new(Counter::default);

const REPORTED_MAX: usize = 4_096;
static REPORTED: LazyLock<Cache<Damage, ()>> = LazyLock::new(|| Cache::new(REPORTED_MAX));

/// One or more damaged rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Damage {
    /// The task that the rows belong to, if it is known.
    pub task: Option<TaskId>,
    /// The table with the damaged rows. This is `streams` if the task's stream is missing chunks
    /// for an unknown reason.
    pub table: &'static str,
}

impl Damage {
    pub(crate) const fn for_task(table: &'static str, task: TaskId) -> Self {
        Self {
            task: Some(task),
            table,
        }
    }

    pub(crate) const fn somewhere_in(table: &'static str) -> Self {
        Self { task: None, table }
    }

    /// Logs and counts the damage, unless it has been reported before.
    pub(crate) fn report(self) {
        if REPORTED.insert(self, ()).is_none() {
            DAMAGED_ROWS.inc();
            tracing::error!(rows = %self, "the store has damaged rows; `muster doctor` lists them");
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.task {
            Some(task) => write!(f, "{} of task {task}", self.table),
            None => f.write_str(self.table),
        }
    }
}

/// Returns whether these bytes are valid JSON.
pub(crate) fn is_json(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes)
        .is_ok_and(|text| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok())
}
