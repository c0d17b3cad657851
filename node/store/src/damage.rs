//! Rows that cannot be read as they were written, and how the operator learns of them.
//!
//! Damage costs the row's own task, and fails no transaction that others share. So whoever finds it
//! reports it here, and goes on with a substitute: a lost chunk for each that the row held, or a
//! job that is cancelled.

use std::fmt;
use std::sync::LazyLock;

use muster_actors::runtime::cache::Cache;
use muster_protocol::base::ids::TaskId;
use prometheus_client::metrics::counter::Counter;

/// Counts what this process has reported.
pub static DAMAGED_ROWS: LazyLock<Counter> = LazyLock::new(Counter::default);

const REPORTED_MAX: usize = 4_096;
static REPORTED: LazyLock<Cache<Damage, ()>> = LazyLock::new(|| Cache::new(REPORTED_MAX));

/// One or more damaged rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Damage {
    /// `None` if the rows do not show whose they are.
    pub task: Option<TaskId>,
    /// `streams` if all that is known is that the task's stream lacks chunks.
    pub table: &'static str,
}

impl Damage {
    pub(crate) const fn of(table: &'static str, task: TaskId) -> Self {
        Self {
            task: Some(task),
            table,
        }
    }

    pub(crate) const fn somewhere_in(table: &'static str) -> Self {
        Self { task: None, table }
    }

    /// Logs and counts the damage once, however often it is read.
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

/// Whether these bytes can be passed on as JSON.
pub(crate) fn is_json(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes)
        .is_ok_and(|text| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok())
}
