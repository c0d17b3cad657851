//! Decides which of a failed task's external events its retry must not receive.
//!
//! A retry inherits step records from the failed task. It normally receives every event that those
//! steps have not consumed.
//!
//! Callbacks are the exception. Suppose that a step starts a payment, and the payment service
//! reports the result to the task's callback URL. If the retry runs that step again, the service
//! will send a new callback. The old callback is then stale, and must be withheld.
//!
//! Two fields of a step record show which operation came first. Operations are numbered in the
//! order in which they end. `order` is the operation's own number, or `None` while it is running.
//! `began` is the highest such number at the time when the operation began.

use std::collections::{HashMap, HashSet};

use super::event::DEAL_PREFIX;
use crate::step_records::record::{StepKind, StepRecord, StepStatus};

/// The facts about a stored event that the decision needs.
#[derive(Clone, Debug)]
pub struct EventSummary {
    pub number: u32,
    pub name: String,
    pub is_callback: bool,
    /// An event whose body was deleted is never delivered. It remains stored only to detect
    /// duplicates.
    pub has_body: bool,
}

/// If this step fetched a callback URL, returns the name of the events that the URL delivers.
#[must_use]
pub fn callback_name(record: &StepRecord) -> Option<&str> {
    if record.kind != StepKind::Step {
        return None;
    }
    record.name.strip_prefix("url of ")
}

/// Compares the step records of an earlier task with the records that its retry inherits.
struct RetryComparison<'a> {
    earlier_records: &'a [StepRecord],
    /// The numbers of the steps that will not cause a new callback in the retry. Most of these
    /// steps are inherited by the retry, and so do not run again. The others are unfinished steps
    /// that will run again with the same idempotency key, so the external service will ignore their
    /// second request.
    inherited_numbers: HashSet<u32>,
    /// The `receive` calls that the retry will run again. Each key is the number of the event that
    /// the call consumed in the earlier task, and the value is the call's step record.
    repeated_receivers: HashMap<u32, &'a StepRecord>,
}

impl RetryComparison<'_> {
    /// Iterates over the steps and child calls that could have passed the callback URL to an
    /// external service. A step that ended before the handler first fetched the URL could not have
    /// known the URL, and is left out.
    fn steps_with_access_to_url(&self, name: &str) -> impl Iterator<Item = &StepRecord> {
        let url_steps = self
            .earlier_records
            .iter()
            .filter(|record| callback_name(record) == Some(name));
        let first_fetch_order = url_steps
            .filter_map(|record| record.order)
            .min()
            .unwrap_or(0);
        self.earlier_records.iter().filter(move |record| {
            matches!(record.kind, StepKind::Step | StepKind::Call)
                && callback_name(record).is_none()
                && record.order.is_none_or(|order| order > first_fetch_order)
        })
    }

    /// Returns whether the callback may have been caused by a step that the retry runs again. That
    /// step will cause a new callback, so the retry must not receive the old one.
    fn is_stale(&self, callback: &EventSummary) -> bool {
        // The event of a negotiation or a vote is stored like a callback, but the server never
        // sends that event again. A retry that opens a new deal waits for another name, so the old
        // event cannot mislead that retry.
        if callback.name.starts_with(DEAL_PREFIX) {
            return false;
        }

        let is_repeated = |record: &StepRecord| !self.inherited_numbers.contains(&record.number);
        let mut candidates = self.steps_with_access_to_url(&callback.name);
        match self.repeated_receivers.get(&callback.number) {
            // The retry starts from scratch, so it repeats whichever step caused the callback.
            Some(_) if self.inherited_numbers.is_empty() => true,
            // A step can only have caused the callback if the step began before the callback was
            // received. If the retry runs such a step again, the callback is stale.
            Some(receiver) => {
                candidates.any(|record| is_repeated(record) && receiver.order > Some(record.began))
            }
            // The handler never received this callback, so we cannot tell which of the completed
            // steps in `candidates` caused it. Treat the callback as stale only if the retry
            // repeats all of those steps.
            None => {
                let mut completed = candidates
                    .filter(|record| record.status == StepStatus::Completed)
                    .peekable();
                completed.peek().is_some() && completed.all(is_repeated)
            }
        }
    }
}

/// Returns the numbers of the events that a retry must not receive. `earlier` contains the step
/// records of the earlier task, and `inherited` contains the records that the retry starts with.
#[must_use]
pub fn events_to_withhold(
    events: &[EventSummary],
    earlier: &[StepRecord],
    inherited: &[StepRecord],
) -> Vec<u32> {
    let consumed_events: HashSet<u32> =
        inherited.iter().filter_map(|record| record.event).collect();
    let receivers = earlier
        .iter()
        .filter_map(|record| Some((record.event?, record)));
    let comparison = RetryComparison {
        earlier_records: earlier,
        inherited_numbers: inherited.iter().map(|record| record.number).collect(),
        repeated_receivers: receivers
            .filter(|(number, _)| !consumed_events.contains(number))
            .collect(),
    };

    let is_needed_again =
        |event: &EventSummary| comparison.repeated_receivers.contains_key(&event.number);

    // An event whose body was deleted cannot be delivered again. Skipping only that event would be
    // wrong, because a handler receives the events of one name in order. The next event would go to
    // the `receive` call that was meant for the deleted one. So withhold every event with that name
    // that the earlier task consumed.
    let deleted_events = events
        .iter()
        .filter(|event| !event.has_body && is_needed_again(event));
    let incomplete_names: HashSet<&str> = deleted_events.map(|event| event.name.as_str()).collect();
    let is_withheld = |event: &&EventSummary| {
        is_needed_again(event) && incomplete_names.contains(event.name.as_str())
            || event.is_callback && comparison.is_stale(event)
    };

    let deliverable = events
        .iter()
        .filter(|event| event.has_body && !consumed_events.contains(&event.number));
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
        is_event_withheld("done", operations, kept)
    }

    fn is_event_withheld(event_name: &str, operations: &[&str], kept: usize) -> bool {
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
        let callback = EventSummary {
            number: 1,
            name: event_name.into(),
            is_callback: true,
            has_body: true,
        };
        !events_to_withhold(&[callback], &records, &records[..kept]).is_empty()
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
    fn the_event_of_a_deal_comes_again_although_other_work_is_repeated() {
        let name = format!("{DEAL_PREFIX}1");
        let without_receiver = ["vote", "render"];
        let with_receiver = ["vote", "render", "receive"];
        assert!(is_withheld(&with_receiver, 1));
        assert!(!is_event_withheld(&name, &with_receiver, 1));
        assert!(is_withheld(&without_receiver, 0));
        assert!(!is_event_withheld(&name, &without_receiver, 0));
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
