//! Stores the lines that a handler logs with its task.

use std::cell::Cell;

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

/// Wraps your logger, and notes in a task's log where its handler has logged a line.
///
/// The line's text is stored only if your logger calls [`log_to_task`]. Your logger may remove
/// secrets from the text, and the `log` crate does not let a wrapper see the result.
#[deprecated(
    note = "this cannot see what the wrapped logger redacts, so it does not store a line's text. \
            Call `log_to_task` where your logger writes its output"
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
            log_to_task(record.level(), &note_in_place_of(record));
        }
    }

    fn flush(&self) {
        self.0.flush();
    }
}

/// Describes a line by its place in the source code, which cannot contain a secret.
fn note_in_place_of(record: &Record<'_>) -> String {
    let place = match (record.file(), record.line()) {
        (Some(file), Some(line)) => format!(" from {file}:{line}"),
        _ => String::new(),
    };
    format!(
        "[This line{place} is not stored, because `TaskLogger` cannot see what your logger redacts. \
         Call `log_to_task` where your logger writes its output.]"
    )
}
