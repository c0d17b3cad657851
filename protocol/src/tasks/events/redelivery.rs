//! Decides which stored events a retry must not receive, although none of its records has taken
//! them.

use std::collections::{HashMap, HashSet};

use crate::step_records::record::{StepKind, StepRecord, StepStatus};

/// What the decision needs to know of a stored event.
#[derive(Clone, Debug)]
pub struct EventOutline {
    pub number: u32,
    pub name: String,
    pub is_callback: bool,
    /// An event without a body is never delivered. It only recognises repeats of its key.
    pub has_body: bool,
}

/// The name of the events whose callback URL a record has fetched.
#[must_use]
pub fn callback_name(record: &StepRecord) -> Option<&str> {
    record
        .name
        .strip_prefix("url of ")
        .filter(|_| record.kind == StepKind::Step)
}

/// Compares the records of an earlier task with those that its retry starts with.
struct Comparison<'a> {
    earlier: &'a [StepRecord],
    /// A reopened record counts as kept. It keeps its idempotency key, so running it again causes
    /// no new callback.
    kept: HashSet<u32>,
    /// By an event's number, the record that took it and that the retry runs again.
    repeated_takers: HashMap<u32, &'a StepRecord>,
}

impl Comparison<'_> {
    /// The steps and calls that could have passed the URL on to a service, because they had not
    /// ended when it was fetched.
    fn work_with_url(&self, name: &str) -> impl Iterator<Item = &StepRecord> {
        let urls = self
            .earlier
            .iter()
            .filter(|record| callback_name(record) == Some(name));
        let since = urls.filter_map(|record| record.order).min().unwrap_or(0);
        self.earlier.iter().filter(move |record| {
            matches!(record.kind, StepKind::Step | StepKind::Call)
                && callback_name(record).is_none()
                && record.order.is_none_or(|order| order > since)
        })
    }

    /// Whether a callback may report on work that the retry repeats, which will cause a callback of
    /// its own.
    fn is_stale(&self, callback: &EventOutline) -> bool {
        let is_repeated = |record: &StepRecord| !self.kept.contains(&record.number);
        let mut work = self.work_with_url(&callback.name);
        match self.repeated_takers.get(&callback.number) {
            Some(_) if self.kept.is_empty() => true,
            Some(taker) => {
                work.any(|record| is_repeated(record) && taker.order > Some(record.began))
            }
            // Nothing shows which step an untaken callback reports on, so it is stale only if all
            // finished ones are repeated.
            None => {
                let mut finished = work
                    .filter(|record| record.status == StepStatus::Completed)
                    .peekable();
                finished.peek().is_some() && finished.all(is_repeated)
            }
        }
    }
}

/// The numbers of the events to withhold from a retry that starts with the records `kept` of the
/// task's records `earlier`.
#[must_use]
pub fn withheld(events: &[EventOutline], earlier: &[StepRecord], kept: &[StepRecord]) -> Vec<u32> {
    let taken: HashSet<u32> = kept.iter().filter_map(|record| record.event).collect();
    let takers = earlier
        .iter()
        .filter_map(|record| Some((record.event?, record)));
    let comparison = Comparison {
        earlier,
        kept: kept.iter().map(|record| record.number).collect(),
        repeated_takers: takers
            .filter(|(number, _)| !taken.contains(number))
            .collect(),
    };

    let is_needed_again =
        |event: &EventOutline| comparison.repeated_takers.contains_key(&event.number);

    // If one event of a name is gone, the others would reach the wrong `receive`.
    let lost = events
        .iter()
        .filter(|event| !event.has_body && is_needed_again(event));
    let incomplete: HashSet<&str> = lost.map(|event| event.name.as_str()).collect();
    let is_withheld = |event: &&EventOutline| {
        is_needed_again(event) && incomplete.contains(event.name.as_str())
            || event.is_callback && comparison.is_stale(event)
    };

    let deliverable = events
        .iter()
        .filter(|event| event.has_body && !taken.contains(&event.number));
    deliverable
        .filter(is_withheld)
        .map(|event| event.number)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a retry that keeps so many of these sequential operations withholds the one
    /// callback.
    fn is_withheld(operations: &[&str], kept: usize) -> bool {
        let record = |(number, name): (u32, &&str)| StepRecord {
            number,
            began: number - 1,
            order: Some(number),
            name: (*name).into(),
            kind: if *name == "receive" {
                StepKind::Event
            } else {
                StepKind::Step
            },
            event: (*name == "receive").then_some(1),
            ..StepRecord::default()
        };

        let records: Vec<StepRecord> = (1..).zip(operations).map(record).collect();
        let callback = EventOutline {
            number: 1,
            name: "done".into(),
            is_callback: true,
            has_body: true,
        };
        !withheld(&[callback], &records, &records[..kept]).is_empty()
    }

    #[test]
    fn a_taken_callback_comes_again_unless_the_work_before_it_is_repeated() {
        let operations = ["check", "url of done", "render", "receive", "mail"];
        assert_eq!(
            [0, 1, 2, 3, 4].map(|kept| is_withheld(&operations, kept)),
            [true, true, true, false, false]
        );
        assert!(!is_withheld(
            &["first", "check", "url of done", "receive"],
            1
        ));
    }

    #[test]
    fn an_untaken_callback_is_withheld_if_all_work_that_had_its_url_is_repeated() {
        let operations = ["check", "url of done", "render", "log"];
        assert_eq!(
            [0, 2, 3, 4].map(|kept| is_withheld(&operations, kept)),
            [true, true, false, false]
        );
    }
}
