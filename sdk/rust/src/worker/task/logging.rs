//! Stores the lines that a handler logs with its task.

use log::{Level, Log, Metadata, Record};

use crate::worker::attempt::handle::CURRENT_SCOPE;

/// Stores a log line with the current task and step. Does nothing outside a handler. Call this
/// function where your logger or `tracing` layer writes its output, after it has removed secrets.
pub fn log_to_task(level: Level, line: &str) {
    let level = match level {
        Level::Error => "error",
        Level::Warn => "warning",
        Level::Info => "info",
        Level::Debug | Level::Trace => "debug",
    };
    // Outside a handler, there is no task to store the line with.
    let _ =
        CURRENT_SCOPE.try_with(|(attempt, key)| attempt.state.lock().replay.log(key, level, line));
}

/// Wraps your logger, so that the log lines of a handler are also stored with its task.
///
/// The `log` crate does not let a wrapper see what the inner logger writes.
#[deprecated(
    note = "this stores the secrets that the wrapped logger redacts. Call `log_to_task` where your \
            logger writes its output"
)]
pub struct TaskLogger<L>(pub L);

#[expect(deprecated, reason = "released programs use this type")]
impl<L: Log> Log for TaskLogger<L> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        // `CURRENT_SCOPE` is set only while a handler or one of its steps is running.
        if self.enabled(record.metadata()) && CURRENT_SCOPE.try_with(|_| ()).is_ok() {
            log_to_task(record.level(), &record.args().to_string());
        }
        self.0.log(record);
    }

    fn flush(&self) {
        self.0.flush();
    }
}
