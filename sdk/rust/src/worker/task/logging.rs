//! Stores the lines that a handler logs with its task.

use log::Level;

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
