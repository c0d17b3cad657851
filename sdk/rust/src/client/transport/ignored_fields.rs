//! Logs the fields of a request that the server has ignored, such as a misspelt option.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde_json::Value;

use crate::logging::log_warning;

/// The application can choose some of the names, so the set must not grow without limit.
const LOGGED_MAX: usize = 1_000;

static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Logs each name in a response's `meta.ignored` once per process.
pub fn log_ignored_fields(path: &str, envelope: &Value) {
    if !takes_options(path) {
        return;
    }

    let names = envelope["meta"]["ignored"].as_array().into_iter().flatten();
    for name in names.filter_map(Value::as_str) {
        if is_new(name) {
            log_warning(&format!(
                "The server ignored `{name}` in a request, so that option had no effect. Correct \
                 the option."
            ));
        }
    }
}

/// Returns whether a route takes the application's own options. Requests to other routes may have
/// spare fields.
fn takes_options(path: &str) -> bool {
    let route = path.split('?').next().unwrap_or_default();
    let mut segments = route.rsplit('/');
    matches!(
        segments.next(),
        Some("tasks" | "turns" | "children" | "retry" | "bulk")
    ) || matches!(segments.next(), Some("schedules" | "rules"))
}

fn is_new(name: &str) -> bool {
    let mut logged = LOGGED.lock();
    logged.len() < LOGGED_MAX && logged.insert(name.to_owned())
}
