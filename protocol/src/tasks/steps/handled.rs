//! Finds the failed children that a handler has acted on. A retry must replay those failures
//! instead of running the child again.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use crate::step_records::record::{StepKind, StepRecord, StepStatus};

/// The key of the `map` that a call belongs to. Every library writes the call's key as
/// `<map's key>/call:<index>#1`.
fn map_of(record: &StepRecord) -> Option<&str> {
    let (outer, index) = record.key.rsplit_once("/call:")?;
    let is_item = index.strip_suffix("#1")?.parse::<u32>().is_ok() && outer.contains("/map:");
    is_item.then_some(outer)
}

/// The numbers of the caught calls after whose end another operation began in the same scope.
///
/// The later children of the same `map` do not count, because the map starts them whatever the
/// earlier ones return.
pub(super) fn handled_calls(records: &[StepRecord]) -> HashSet<u32> {
    let mut newest_first: Vec<_> = records
        .iter()
        .filter(|record| record.kind != StepKind::Handler)
        .collect();
    newest_first.sort_by_key(|record| Reverse(record.began));

    // Two operations of each scope are enough: its newest, and the newest that is not in the same
    // map as that one.
    let mut newest: HashMap<Option<u32>, Vec<&StepRecord>> = HashMap::new();
    for record in newest_first {
        let found = newest.entry(record.parent).or_default();
        if found.len() < 2 && found.iter().all(|other| !are_peers(other, record)) {
            found.push(record);
        }
    }

    let is_handled = |call: &&StepRecord| {
        let mut others = newest
            .get(&call.parent)
            .into_iter()
            .flatten()
            .filter(|other| !are_peers(other, call));
        call.order
            .is_some_and(|ended| others.any(|other| other.began >= ended))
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

fn are_peers(one: &StepRecord, other: &StepRecord) -> bool {
    one.number == other.number || map_of(one).is_some_and(|map| map_of(other) == Some(map))
}
