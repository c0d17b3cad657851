//! What an attempt's handler, sender and consumer share under one lock, and which operation is
//! woken when.

use std::collections::{HashMap, HashSet, VecDeque};
use std::task::Waker;

use serde::Deserialize;
use serde_json::Value;

use super::children::Children;
use super::inboxes::EventInboxes;
use super::outcomes::{Outcomes, child_outcome};
use super::records::Record;
use super::replay::Replay;
use super::scope::Wait;
use super::waits::{ms_of, now_ms};
use crate::amount::Amount;
use crate::client::text;
use crate::error::{Error, Result};

/// Enough for a result to pass a semaphore on its way to the next operation.
const ANCHORED_POLLS: u8 = 3;

pub struct State {
    pub replay: Replay,
    pub outcomes: Outcomes,
    pub children: Children,
    pub events: EventInboxes,
    pub question_ids: HashSet<String>,
    /// By a question's name, the number that its newest id ends with.
    pub last_suffixes: HashMap<String, u32>,
    pub message_ids: HashSet<String>,
    /// What the turn keeps for later ones, by name.
    pub kept: HashMap<String, Value>,
    /// Why the task has to fail, whatever its handler makes of it.
    pub fault: Option<Error>,
    /// What the server has last answered to a report of usage.
    pub is_spent: bool,
    /// The task's total, once this attempt has charged something.
    pub charged: Option<Amount>,
    /// The order of the last operation that a retry has taken over.
    pub last_inherited_order: u32,
    /// Whether an earlier attempt or task has run the handler.
    pub is_replay: bool,
    /// Set if the handler was ended in order to sleep for so long.
    pub sleep_ms: Option<u64>,
    /// Grows whenever an operation begins, waits, goes on or ends.
    pub progress: u64,
    /// What begins within so many polls of the handler follows from an operation, and so does in a
    /// replay too.
    pub anchored_polls: u8,
    pub wakers: HashMap<String, Waker>,
    /// The operations that wait for their commit to be stored, in that order, and those that may
    /// not commit yet.
    pub committing: VecDeque<(u64, String)>,
    pub blocked: HashSet<String>,
    /// Those whose error waits for the steps of other branches.
    pub failing: HashSet<String>,
}

impl State {
    pub fn new(attempt: u64, behind_ms: u64) -> Self {
        let mut replay = Replay::new(Vec::new(), &Value::Null, attempt, now_ms);
        replay.behind_ms = behind_ms;
        Self {
            replay,
            is_replay: attempt > 1,
            outcomes: Outcomes::default(),
            children: Children::default(),
            events: EventInboxes::default(),
            question_ids: HashSet::new(),
            last_suffixes: HashMap::new(),
            message_ids: HashSet::new(),
            kept: HashMap::new(),
            fault: None,
            is_spent: false,
            charged: None,
            last_inherited_order: 0,
            sleep_ms: None,
            progress: 0,
            anchored_polls: ANCHORED_POLLS,
            wakers: HashMap::new(),
            committing: VecDeque::new(),
            blocked: HashSet::new(),
            failing: HashSet::new(),
        }
    }

    pub fn restore(&mut self, records: Vec<Record>, checkpoint: &Value, attempt: u64) {
        self.is_replay |= !records.is_empty();
        let behind_ms = self.replay.behind_ms;
        self.replay = Replay::new(records, checkpoint, attempt, now_ms);
        self.replay.behind_ms = behind_ms;
        let all = self.replay.records.all();
        self.events.restore(all);
        self.question_ids.extend(
            all.iter()
                .flat_map(|record| record.state.former_ids.iter().chain(&record.question))
                .cloned(),
        );

        self.message_ids
            .extend(all.iter().filter_map(|record| record.state.message.clone()));
        let inherited = all
            .iter()
            .filter(|record| record.attempt == 0)
            .filter_map(|record| record.order);
        self.last_inherited_order = inherited.max().unwrap_or(0);
        self.anchor();
    }

    pub fn anchor(&mut self) {
        self.anchored_polls = ANCHORED_POLLS;
        self.progress += 1;
    }

    pub fn wake(&mut self, key: &str) {
        if let Some(waker) = self.wakers.remove(key) {
            waker.wake();
        }
    }

    /// After an operation has ended or committed: wakes those that it has held up.
    pub fn wake_next(&mut self) {
        let replay = &self.replay;
        let free = self.blocked.extract_if(|key| replay.may_commit(key));
        for key in free
            .chain(replay.next_to_leave().map(str::to_owned))
            .collect::<Vec<_>>()
        {
            self.wake(&key);
        }
    }

    /// An event from outside may have come: of this name, or of any.
    pub fn note_events(&mut self, name: Option<&str>) {
        for key in self.events.note_news(name) {
            self.wake(&key);
        }
    }

    /// Withdraws all that a race's losers have left open.
    pub fn withdraw_losers(&mut self, race: &str) {
        for key in self.events.withdraw_inside(race, &mut self.replay.records) {
            self.wake(&key);
        }
        self.replay.withdraw_inside(race);
    }

    /// After the line or the events of a name have changed.
    pub fn wake_receivers(&mut self, name: &str) {
        for key in self.events.of(name).receivers.clone() {
            self.wake(&key);
        }
    }

    /// The ids of the children that open operations wait for.
    pub fn awaited_children(&self) -> Vec<&str> {
        let listener_of = |wait| {
            if let Wait::Children(listener) = wait {
                Some(listener)
            } else {
                None
            }
        };
        let listeners: HashSet<String> = self
            .replay
            .waits()
            .into_iter()
            .filter_map(listener_of)
            .collect();
        self.outcomes
            .awaited_children(|listener| listeners.contains(listener))
    }

    /// Whether this attempt may be keeping a child from running that it waits for.
    pub fn blocks_child(&self) -> bool {
        let blocked = &self.children.blocked;
        !blocked.is_empty()
            && self
                .awaited_children()
                .into_iter()
                .any(|child| blocked.contains(child))
    }

    pub fn acknowledge(&mut self) {
        self.replay.outbox.acknowledge();
        while let Some((_, key)) = self
            .committing
            .pop_front_if(|(number, _)| *number <= self.replay.outbox.stored_commits)
        {
            self.wake(&key);
        }
    }

    /// An event leaves a large answer out.
    pub fn answered(&mut self, question: &str, answer: Value, at: &Value) {
        if answer.is_null() {
            self.outcomes.refresh_soon();
        } else {
            self.announce(format!("question:{question}"), answer, at);
        }
    }

    pub fn child_ended(&mut self, child: &Value) {
        let (name, outcome) = child_outcome(child);
        if self.announce(name, outcome, &child["completed_at"]) {
            self.children.note_end();
        }
    }

    /// The records of a page. Takes their outcomes.
    pub fn read_page(&mut self, page: &mut Value) -> Result<Vec<Record>> {
        let mut read = |record: &mut Value| {
            match (record["outcome"].take(), record.get("question")) {
                (Value::Null, _) => {}
                (answer, Some(question)) => self.answered(
                    text(question),
                    answer,
                    record.get("answered_at").unwrap_or(&Value::Null),
                ),
                (child, None) => self.child_ended(&child),
            }
            Ok(Record::deserialize(record.take())?)
        };

        page["records"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .map(&mut read)
            .collect()
    }

    /// Returns whether it is news.
    fn announce(&mut self, name: String, outcome: Value, at: &Value) -> bool {
        if self.outcomes.is_known(&name) {
            return false;
        }

        self.outcomes
            .times
            .extend(ms_of(at).map(|ms| (name.clone(), ms)));
        if let Some(listener) = self.outcomes.announce(name, outcome) {
            self.progress += 1;
            self.wake(&listener);
        }
        true
    }
}
