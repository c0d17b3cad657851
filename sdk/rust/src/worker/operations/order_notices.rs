//! Tells the developer when a replay relies on the order of steps that have the same name.
//!
//! A loop over a `HashSet` has another order in each process, so its steps get each other's
//! records. A loop over a `Vec` looks the same to the library and is correct. The notice therefore
//! goes only to the worker's log, once for each name.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use super::operation::Operation;
use crate::worker::replay::matching::RecordMatcher;

/// A handler may build names from its input, so only this many are reported.
const LOGGED_NAMES_MAX: usize = 100;

static LOGGED_NAMES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Call this when a user's step without an id has begun.
pub fn log_if_order_matters(operation: &Operation, name: &str) {
    let Operation { attempt, key, .. } = operation;
    let relies_on_order = {
        let replay = &attempt.state.lock().replay;
        let scope = replay.scope(key);
        let matchers = &replay.scope(scope.parent()).matchers;
        let matcher = matchers.get(&scope.identity.name);
        matcher.is_some_and(RecordMatcher::relies_on_order)
    };

    if relies_on_order && note_name(name) {
        (attempt.log)(&format!(
            "task {}: A replay has matched the steps named '{name}' to their records by position, because they \
             have no ids. If their order can change between runs, as in a loop over a HashSet, they get each \
             other's results. Give each step an id. This is logged only once.",
            attempt.id()
        ));
    }
}

/// Returns whether the name is still to be logged.
fn note_name(name: &str) -> bool {
    let mut names = LOGGED_NAMES.lock();
    names.len() < LOGGED_NAMES_MAX && names.insert(name.to_owned())
}
