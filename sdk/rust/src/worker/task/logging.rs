//! Stores the lines that a handler logs with its task.

use std::cell::Cell;
use std::sync::Once;

use log::{Level, Log, Metadata, Record};

use crate::worker::attempt::handle::CURRENT_SCOPE;

thread_local! {
    /// Tells [`TaskLogger`] whether the logger inside it has called [`log_to_task`].
    static HAS_STORED_LINE: Cell<bool> = const { Cell::new(false) };
}

/// Stores a log line with the current task and step. Does nothing outside a handler. Call this
/// function where your logger or `tracing` layer writes its output, after it has removed secrets.
pub fn log_to_task(level: Level, line: &str) {
    let level = match level {
        Level::Error => "error",
        Level::Warn => "warning",
        Level::Info => "info",
        Level::Debug | Level::Trace => "debug",
    };
    HAS_STORED_LINE.set(true);

    // Outside a handler, there is no task to store the line with.
    let _ =
        CURRENT_SCOPE.try_with(|(attempt, key)| attempt.state.lock().replay.log(key, level, line));
}

/// Wraps your logger, so that the log lines of a handler are also stored with its task.
///
/// The `log` crate does not let a wrapper see what the inner logger writes. Unless your logger calls
/// [`log_to_task`] for a line, the line is therefore stored as the handler logged it.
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
        HAS_STORED_LINE.set(false);
        self.0.log(record);

        // `CURRENT_SCOPE` is set only while a handler or one of its steps is running.
        let is_in_handler = CURRENT_SCOPE.try_with(|_| ()).is_ok();
        if is_in_handler && !HAS_STORED_LINE.get() && self.enabled(record.metadata()) {
            log_to_task(record.level(), &record.args().to_string());
            warn_of_unredacted_lines(&self.0);
        }
    }

    fn flush(&self) {
        self.0.flush();
    }
}

/// Tells the worker's own log, once, that the task's log bypasses its redaction.
fn warn_of_unredacted_lines(logger: &impl Log) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        let message = format_args!(
            "`TaskLogger` stores lines with their task before your logger redacts them. Call \
             `log_to_task` where your logger writes its output."
        );
        let mut record = Record::builder();
        record.level(Level::Warn).target("muster").args(message);
        logger.log(&record.build());
    });
}
