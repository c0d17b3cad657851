//! Finds the failures of child tasks that a handler caught and then acted on. A retry must replay
//! those failures instead of running the children again, or the later steps would no longer match.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use crate::step_records::record::{StepKind, StepRecord, StepStatus};

/// If this call was made by the libraries' `map` helper, which starts one child per item, returns
/// the key of that map. Every library writes such a call's key as `<map's key>/call:<index>#1`.
fn map_key_of(record: &StepRecord) -> Option<&str> {
    let (map_key, index) = record.key.rsplit_once("/call:")?;
    let is_item = index.strip_suffix("#1")?.parse::<u32>().is_ok() && map_key.contains("/map:");
    is_item.then_some(map_key)
}

/// Returns the record numbers of the calls whose error was caught, and after which another
/// operation began in the same enclosing step.
///
/// Later calls of the same `map` do not count, because the map starts them whatever the earlier
/// calls return.
pub(super) fn handled_calls(records: &[StepRecord]) -> HashSet<u32> {
    let mut newest_first: Vec<_> = records
        .iter()
        .filter(|record| record.kind != StepKind::Handler)
        .collect();
    newest_first.sort_by_key(|record| Reverse(record.began));

    // Two operations per enclosing step are enough: the newest, and the newest that is not in the
    // same map as the first.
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
