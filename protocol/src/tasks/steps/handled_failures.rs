//! Finds the failures of child tasks that a handler caught and then acted on. For example, a
//! handler may call a fallback after a child fails. A retry must replay that failure instead of
//! running the child again. Otherwise, the child could succeed this time, and the handler would
//! never reach its recorded fallback steps.
//!
//! A `Call` step record stands for a child task. A record's `order` is its position in the sequence
//! in which operations ended. Its `began` is the highest `order` that existed when the operation
//! began. So `b.began >= a.order` means that `b` began after `a` had ended.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use crate::step_records::record::{StepKind, StepRecord, StepStatus};

/// Returns the key of the `map` that made this call, or `None` if no `map` made it. The libraries'
/// `map` helper starts one child per item, and gives each call the key
/// `<map's key>/call:<index>#1`.
fn map_key_of(record: &StepRecord) -> Option<&str> {
    let (map_key, index) = record.key.rsplit_once("/call:")?;
    let is_item = index.strip_suffix("#1")?.parse::<u32>().is_ok() && map_key.contains("/map:");
    is_item.then_some(map_key)
}

/// Returns the record numbers of the calls whose failure was handled. A failure counts as handled
/// if the handler caught the error, and then began another operation in the same enclosing step.
///
/// Later calls of the same `map` do not count, because the map starts them whatever the earlier
/// calls return.
pub(super) fn handled_calls(records: &[StepRecord]) -> HashSet<u32> {
    let mut newest_first: Vec<_> = records
        .iter()
        .filter(|record| record.kind != StepKind::Handler)
        .collect();
    newest_first.sort_by_key(|record| Reverse(record.began));

    // The check below compares each failed call with the newest other operation in the same
    // enclosing step. Operations from the call's own `map` do not count. So keep two candidates for
    // each enclosing step: the newest operation, and a fallback. The fallback is needed when the
    // newest operation is the failed call itself, or is in the same `map`. It is the newest of the
    // remaining operations outside that `map`.
    let mut newest_by_parent: HashMap<Option<u32>, Vec<&StepRecord>> = HashMap::new();
    for record in newest_first {
        let found = newest_by_parent.entry(record.parent).or_default();
        if found.len() < 2
            && found
                .iter()
                .all(|other| !is_same_call_or_map(other, record))
        {
            found.push(record);
        }
    }

    let is_handled = |call: &&StepRecord| {
        let mut others = newest_by_parent
            .get(&call.parent)
            .into_iter()
            .flatten()
            .filter(|other| !is_same_call_or_map(other, call));
        call.order
            .is_some_and(|end_order| others.any(|other| other.began >= end_order))
    };

    let is_caught =
        |record: &&StepRecord| record.kind == StepKind::Call && record.status == StepStatus::Caught;
    records
        .iter()
        .filter(is_caught)
        .filter(is_handled)
        .map(|call| call.number)
        .collect()
}

fn is_same_call_or_map(one: &StepRecord, other: &StepRecord) -> bool {
    one.number == other.number || map_key_of(one).is_some_and(|map| map_key_of(other) == Some(map))
}
