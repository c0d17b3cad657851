//! Decides which external event goes to which `task.receive` call. This module does no I/O.
//!
//! The calls that wait for the same event name form a queue. The first call gets the oldest event,
//! the second call gets the next event, and so on. If a call timed out before its event arrived,
//! the event goes to the next call instead.
//!
//! A call takes an event by saving the event in its step record. If that record is later withdrawn,
//! for example because the call's branch lost a `task.race`, the event becomes available again.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::Deserialize;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::json::{or_default, view};
use crate::time::parse_timestamp_ms;
use crate::worker::replay::records::{Record, RecordStatus, Records};

/// An external event, as the server stores it.
#[derive(Clone)]
pub struct StoredEvent {
    /// The event's number within its task, starting at 1.
    pub number: u64,
    /// The time at which the server stored the event.
    pub stored_ms: Option<u64>,
    /// The complete event, which becomes the result in the step record.
    pub json: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EventHeader<'a> {
    #[serde(deserialize_with = "or_default")]
    number: u64,
    #[serde(deserialize_with = "or_default")]
    at: &'a str,
}

impl StoredEvent {
    pub fn new(json: Value) -> Self {
        let header: EventHeader<'_> = view(&json);
        Self {
            number: header.number,
            stored_ms: parse_timestamp_ms(header.at),
            json,
        }
    }

    pub fn parse_list(response: Value) -> Result<Vec<Self>> {
        let Value::Array(events) = response else {
            return Err(Error::coded(
                "invalid_response",
                "Muster's response is not a list of events",
            ));
        };

        let events: Vec<Self> = events.into_iter().map(Self::new).collect();
        if events.iter().any(|event| event.number == 0) {
            return Err(Error::coded(
                "invalid_response",
                "Muster's response has an event without a number",
            ));
        }
        Ok(events)
    }
}

/// The events and the waiting operations for one event name.
#[derive(Default)]
pub struct EventInbox {
    /// The keys of the waiting operations, in queue order.
    pub receivers: Vec<String>,
    /// The time at which each operation times out, by its key.
    pub timeouts: HashMap<String, u64>,
    /// The highest event number that was fetched.
    pub read_to: u64,
    /// A counter that increases whenever a new event may have arrived.
    pub notifications: u64,
    /// The value that `notifications` had when the server last said that there are no more events.
    /// While the two values are equal, there is no need to fetch again.
    pub current_at: Option<u64>,
    /// The events that were fetched but not taken, by number.
    events: BTreeMap<u64, StoredEvent>,
    /// The highest number of any event that has been delivered to an operation.
    taken_to: u64,
    /// The numbers of the events that were taken and then put back.
    given_back: HashSet<u64>,
}

impl EventInbox {
    /// Returns the event that is next in line for the waiting operation `key`. This does not check
    /// whether the event arrived before the operation's timeout.
    fn event_for(&self, key: &str) -> Option<&StoredEvent> {
        let mut events = self.events.values().peekable();
        for receiver in &self.receivers {
            if receiver == key || events.peek().is_none() {
                return events.next();
            }
            events.next_if(|event| self.is_in_time(event, receiver));
        }
        None
    }

    fn is_in_time(&self, event: &StoredEvent, key: &str) -> bool {
        self.timeouts
            .get(key)
            .is_none_or(|until| event.stored_ms <= Some(*until))
    }

    pub fn timely_event_for(&self, key: &str) -> Option<&StoredEvent> {
        self.event_for(key)
            .filter(|event| self.is_in_time(event, key))
    }

    pub fn leave(&mut self, key: &str) {
        self.receivers.retain(|receiver| receiver != key);
        self.timeouts.remove(key);
    }

    pub fn has_event_for(&self, key: &str) -> bool {
        self.event_for(key).is_some()
    }

    pub fn is_current(&self) -> bool {
        self.current_at == Some(self.notifications)
    }

    pub fn add_read(&mut self, event: StoredEvent) {
        let number = event.number;
        if number > self.read_to && !self.given_back.contains(&number) {
            self.events.insert(number, event);
        }
        self.read_to = self.read_to.max(number);
    }

    /// Makes a delivered event available again. This also withdraws the record of the operation
    /// (`key`) that had received the event.
    pub fn give_back(&mut self, key: &str, event: StoredEvent, records: &mut Records) {
        // After the server has stored the withdrawal, a fetch returns this event again. Remember
        // its number, so that the event is not added to the queue twice.
        self.given_back.insert(event.number);
        self.events.insert(event.number, event);

        if records
            .get(key)
            .is_some_and(|record| record.event.is_some())
        {
            let record = records.change(key);
            record.status = RecordStatus::Withdrawn;
            record.event = None;
            record.order = None;
            record.result = Value::Null;
        }
    }

    /// Removes an operation from the queue, and returns its event if it has one.
    pub fn take(&mut self, key: &str) -> Option<StoredEvent> {
        let event = self
            .timely_event_for(key)
            .map(|event| event.number)
            .and_then(|number| self.events.remove(&number));
        self.leave(key);
        event
    }
}

#[derive(Default)]
pub struct EventInboxes(HashMap<String, EventInbox>);

impl EventInboxes {
    pub fn inbox(&mut self, name: &str) -> &mut EventInbox {
        self.0.entry(name.to_owned()).or_default()
    }

    /// Returns whether an operation has an event, or the server may have one for it.
    pub fn may_have_event(&self, name: &str, key: &str) -> bool {
        self.0
            .get(name)
            .is_none_or(|inbox| !inbox.is_current() || inbox.has_event_for(key))
    }

    pub fn restore(&mut self, records: &[Record]) {
        for record in records {
            if let Some(number) = record.event {
                let inbox = self.inbox(&record.name);
                inbox.taken_to = inbox.taken_to.max(number);
            }
        }
    }

    /// Returns the highest number of any event with this name that the attempt has read or
    /// consumed, or 0 if unconsumed events remain. The worker sends this number when it asks the
    /// server to suspend (park) the task. If the server has a later event, it wakes the task at
    /// once.
    pub fn known_number(&self, name: &str) -> u64 {
        let inbox = self.0.get(name).filter(|inbox| inbox.events.is_empty());
        inbox.map_or(0, |inbox| inbox.read_to.max(inbox.taken_to))
    }

    /// Puts back the events that the losing branches of the race `key` received, so that other
    /// operations can receive them. Returns the keys of the waiting operations to wake.
    ///
    /// The events are looked up in the saved records, because in a replay the losing branches may
    /// not have started running.
    pub fn withdraw_inside(&mut self, key: &str, records: &mut Records) -> Vec<String> {
        let losers = records
            .inside(key)
            .filter(|branch| !branch.status.is_finished());
        let mut unvisited: Vec<&Record> = losers.collect();
        let mut receipts = Vec::new();
        while let Some(record) = unvisited.pop() {
            unvisited.extend(records.inside(&record.key));
            if record.event.is_some() {
                receipts.push(record.clone());
            }
        }

        let mut woken = Vec::new();
        for record in receipts {
            let inbox = self.inbox(&record.name);
            inbox.give_back(&record.key, StoredEvent::new(record.result), records);
            woken.extend(inbox.receivers.iter().cloned());
        }
        woken
    }

    /// Records that an event with this name may have arrived, or an event with any name if `name`
    /// is `None`. Returns the keys of the operations to wake.
    pub fn record_notification(&mut self, name: Option<&str>) -> Vec<String> {
        let mut receivers = Vec::new();
        for (inbox_name, inbox) in &mut self.0 {
            if name.is_none_or(|name| name == inbox_name.as_str()) {
                inbox.notifications += 1;
                receivers.extend(inbox.receivers.iter().cloned());
            }
        }
        receivers
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_losing_branch_gives_its_event_back_although_it_has_gone_on() {
        let stored = json!([
            { "number": 1, "key": "/race#1", "status": "running" },
            { "number": 2, "key": "/race#1/branch:a#1", "parent": 1, "status": "running" },
            { "number": 3, "key": "/race#1/branch:a#1/event:paid#1", "parent": 2, "name": "paid",
              "status": "completed", "order": 1, "event": 7, "result": { "number": 7 } },
            { "number": 4, "key": "/race#1/branch:a#1/sleep#1", "parent": 2, "status": "waiting", "began": 1 },
        ]);
        let mut records = Records::new(serde_json::from_value(stored).unwrap(), HashMap::new());
        let mut events = EventInboxes::default();
        events.inbox("paid").receivers.push("/next".into());

        assert_eq!(events.withdraw_inside("/race#1", &mut records), ["/next"]);
        assert_eq!(events.inbox("paid").take("/next").unwrap().number, 7);
    }
}
