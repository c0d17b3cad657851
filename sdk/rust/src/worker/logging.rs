//! Keeps what handlers log with their tasks.

use log::{Level, Log, Metadata, Record};

use super::attempt::PLACE;

/// Stores a log line with the current task and step. Does nothing outside a handler. Call this
/// function directly or from a `tracing` layer.
pub fn log_to_task(level: Level, line: &str) {
    let level = match level {
        Level::Error => "error",
        Level::Warn => "warning",
        Level::Info => "info",
        Level::Debug | Level::Trace => "debug",
    };
    let _outside_a_handler =
        PLACE.try_with(|(attempt, key)| attempt.state.lock().replay.log(key, level, line));
}

/// Wraps your logger, so that the log lines of a handler are also stored with its task.
pub struct TaskLogger<L>(pub L);

impl<L: Log> Log for TaskLogger<L> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if self.enabled(record.metadata()) && PLACE.try_with(|_| ()).is_ok() {
            log_to_task(record.level(), &record.args().to_string());
        }
        self.0.log(record);
    }

    fn flush(&self) {
        self.0.flush();
    }
}
