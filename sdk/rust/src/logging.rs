//! Logs the client's warnings.

use std::io::Write;

/// A small program usually has no logger. The warning then goes to standard error, so that it is
/// not lost.
pub(crate) fn log_warning(line: &str) {
    if log::max_level() == log::LevelFilter::Off {
        let _ = writeln!(std::io::stderr(), "{line}");
    } else {
        log::warn!("{line}");
    }
}
