//! The events that an attempt has read, and which operation takes which. It does no I/O.
//!
//! The waiting operations of one name stand in a line, and the nth of them gets the nth event that
//! no record has taken. An operation whose timeout ended before that event was stored leaves it to
//! the next.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

use super::records::{Record, Records, Status};
use super::waits::ms_of;

pub fn number_of(event: &Value) -> u64 {
    event["number"].as_u64().unwrap_or_default()
}

/// The events of one name.
#[derive(Default)]
pub struct EventInbox {
    /// The keys of the operations.
    pub receivers: Vec<String>,
    /// The ends of their timeouts.
    pub timeouts: HashMap<String, u64>,
    /// The highest number that was read.
    pub read_to: u64,
    /// Grows whenever an event may have come.
    pub news: u64,
    /// What `news` was when the server last had no further event.
    pub current_at: Option<u64>,
    /// Those that are read and not taken, by their numbers.
    events: BTreeMap<u64, Value>,
    /// The highest number that a record has taken.
    taken_to: u64,
    given_back: HashSet<u64>,
}

impl EventInbox {
    /// The next event at an operation's place in the line, even if it came too late for that
    /// operation.
    fn event_for(&self, key: &str) -> Option<&Value> {
        let mut events = self.events.values().peekable();
        for receiver in &self.receivers {
            if receiver == key || events.peek().is_none() {
                return events.next();
            }
            events.next_if(|event| self.is_in_time(event, receiver));
        }
        None
    }

    fn is_in_time(&self, event: &Value, key: &str) -> bool {
        self.timeouts
            .get(key)
            .is_none_or(|until| ms_of(&event["at"]) <= Some(*until))
    }

    pub fn timely_event_for(&self, key: &str) -> Option<&Value> {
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
        self.current_at == Some(self.news)
    }

    pub fn add_read(&mut self, event: Value) {
        let number = number_of(&event);
        if number > self.read_to && !self.given_back.contains(&number) {
            self.events.insert(number, event);
        }
        self.read_to = self.read_to.max(number);
    }

    /// Undoes that the operation with this key has taken the event.
    pub fn give_back(&mut self, key: &str, event: Value, records: &mut Records) {
        // The server leaves out only what is taken, so it may list this event again once that is
        // stored.
        self.given_back.insert(number_of(&event));
        self.events.insert(number_of(&event), event);
        if records
            .get(key)
            .is_some_and(|record| record.event.is_some())
        {
            let record = records.change(key);
            record.status = Status::Withdrawn;
            record.event = None;
            record.order = None;
            record.result = Value::Null;
        }
    }

    /// Takes an operation out of the line, with its event if it has one.
    pub fn take(&mut self, key: &str) -> Option<Value> {
        let event = self
            .timely_event_for(key)
            .map(number_of)
            .and_then(|number| self.events.remove(&number));
        self.leave(key);
        event
    }
}

#[derive(Default)]
pub struct EventInboxes(HashMap<String, EventInbox>);

impl EventInboxes {
    pub fn of(&mut self, name: &str) -> &mut EventInbox {
        self.0.entry(name.to_owned()).or_default()
    }

    /// Whether an operation has an event, or the server may have one for it.
    pub fn has_news(&self, name: &str, key: &str) -> bool {
        self.0
            .get(name)
            .is_none_or(|inbox| !inbox.is_current() || inbox.has_event_for(key))
    }

    pub fn restore(&mut self, records: &[Record]) {
        for record in records {
            if let Some(number) = record.event {
                let inbox = self.of(&record.name);
                inbox.taken_to = inbox.taken_to.max(number);
            }
        }
    }

    /// The server wakes a task at once that is parked for a name with a later event.
    pub fn known_number(&self, name: &str) -> u64 {
        let inbox = self.0.get(name).filter(|inbox| inbox.events.is_empty());
        inbox.map_or(0, |inbox| inbox.read_to.max(inbox.taken_to))
    }

    /// Gives back the events that a race's losers have taken, unless an operation has followed on
    /// them. It goes by the records, since a replay may have its winner before a loser runs.
    /// Returns the operations to wake.
    pub fn withdraw_inside(&mut self, key: &str, records: &mut Records) -> Vec<String> {
        let losers = records.inside(key).filter(|record| record.status.is_open());
        let losers: Vec<String> = losers.map(|record| record.key.clone()).collect();
        let mut woken = Vec::new();
        for loser in losers {
            let last_began = records.inside(&loser).map(|record| record.began).max();
            let is_unused = |record: &&Record| record.event.is_some() && record.order > last_began;
            let unused: Vec<Record> = records.inside(&loser).filter(is_unused).cloned().collect();
            for record in unused {
                let inbox = self.of(&record.name);
                inbox.give_back(&record.key, record.result, records);
                woken.extend(inbox.receivers.iter().cloned());
            }
            woken.extend(self.withdraw_inside(&loser, records));
        }

        woken
    }

    /// An event of this name may have come, or one of any. Returns the operations to wake.
    pub fn note_news(&mut self, name: Option<&str>) -> Vec<String> {
        let mut receivers = Vec::new();
        for (own, inbox) in &mut self.0 {
            if name.is_none_or(|name| name == own.as_str()) {
                inbox.news += 1;
                receivers.extend(inbox.receivers.iter().cloned());
            }
        }
        receivers
    }
}
