//! The mutable state of an attempt, which its handler, its supervisor and the connection share
//! under one lock. This module also decides when each waiting operation is woken.
//!
//! An operation is a call such as a step, a sleep or a question. It may wait for an answer, for a
//! child task, for an event, or for the server to store its result.

use std::collections::{HashMap, HashSet, VecDeque};
use std::task::Waker;

use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::children::{ChildTask, ChildTracker};
use super::event_queues::EventInboxes;
use super::outcomes::{Outcomes, WaitOutcome};
use super::warnings::ReportedWarnings;
use crate::amount::Amount;
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::json::{or_default, take_field, view};
use crate::time::{now_ms, parse_timestamp_ms};
use crate::worker::replay::engine::Replay;
use crate::worker::replay::records::Record;
use crate::worker::replay::scope::Wait;
use crate::worker::replay::testimony::Testimony;

/// The initial value of [`AttemptState::anchored_polls`]. Three polls are enough for the handler to
/// get from one operation to the next, even if it has to acquire a semaphore in between.
const ANCHORED_POLLS: u8 = 3;

/// The fields that the server adds to a record whose question or child has ended.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordOutcomeFields {
    #[serde(deserialize_with = "or_default")]
    question: Option<String>,
    #[serde(deserialize_with = "or_default")]
    answered_at: String,
}

/// The functions and threads of one step that have not returned.
pub struct StepCode {
    pub name: String,
    /// The keys of the scopes from the handler down to the step.
    pub path: Vec<String>,
    pub count: usize,
}

/// How far the worker is with keeping a parked task in its memory. See `runtime::slots`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keeping {
    /// The handler has its claim and its slot.
    No,
    /// The request that parks the task is in flight.
    Releasing,
    Kept,
    /// The next claim has arrived, and the handler needs a slot.
    Claimed,
    /// The handler has a slot, and the worker fetches what has happened meanwhile.
    Admitted,
}

/// The facts from which `attempt::interruptions` decides whether a step may be dropped.
#[derive(Default)]
pub struct Interruptions {
    /// The keys of the protected steps whose functions have begun and have not ended.
    pub protected: HashSet<String>,
    /// For each blocking thread that is being awaited, the key of the scope that started it.
    pub awaited_threads: Vec<String>,
    /// The code that has not returned, by its step's key. Nobody may await it any more.
    pub running_code: HashMap<String, StepCode>,
    /// The keys of the steps whose code has asked for its idempotency key.
    pub keyed_steps: HashSet<String>,
    /// When a step was last cut short.
    pub last_cut: Option<Instant>,
}

pub struct AttemptState {
    pub replay: Replay,
    /// The newest data of this attempt that the worker knows the server has stored. After a
    /// database failover, the server checks that this data still exists.
    pub seen: Testimony,
    pub outcomes: Outcomes,
    pub children: ChildTracker,
    pub events: EventInboxes,
    pub question_ids: HashSet<String>,
    /// Questions with the same name get ids with increasing numeric suffixes. This map has the last
    /// suffix used for each name.
    pub last_suffixes: HashMap<String, u32>,
    pub message_ids: HashSet<String>,
    /// The states that the handler saved for later turns, by name.
    pub turn_states: HashMap<String, Value>,
    /// Whether the handler has chosen not to load the stored files of its latest history.
    pub wants_file_references: bool,
    /// An error that fails the task even if the handler catches it.
    pub fault: Option<Error>,
    pub warnings: ReportedWarnings,
    pub keeping: Keeping,
    /// The results of steps that have an undo, by record key, until the server has stored them.
    pub unstored_results: HashMap<String, Value>,
    pub interruptions: Interruptions,
    /// Whether a budget is used up, according to the response to the last usage report.
    pub is_spent: bool,
    /// The task's total charge, once this attempt has charged something.
    pub charged: Option<Amount>,
    /// Operations are numbered (`order`) in the sequence in which they end. A task that retries a
    /// failed task inherits that task's records, and this is the highest number among them. It is 0
    /// if this task is not a retry.
    pub last_inherited_order: u32,
    /// Whether an earlier attempt or task has run the handler.
    pub is_replay: bool,
    /// Set if the handler was stopped so that the task is parked for this long.
    pub sleep_ms: Option<u64>,
    /// A counter that increases whenever an operation begins, waits, resumes or ends.
    pub progress: u64,
    /// A countdown that is reset whenever an operation begins or ends, and drops by one with each
    /// poll of the handler.
    ///
    /// If a new operation begins while the count is above 0, it directly follows the previous
    /// operation, with no unrecorded wait in between. Such an operation is called *anchored*.
    /// Anchored operations begin in the same order in every replay.
    pub anchored_polls: u8,
    pub wakers: HashMap<String, Waker>,
    /// The operations that are waiting for the server to store their records, oldest first. Records
    /// are saved in numbered batches, called commits. Each entry has the commit's number and the
    /// operation's key.
    pub committing: VecDeque<(u64, String)>,
    /// The keys of the operations that must wait before they save their results. Saving a result
    /// also makes all output so far permanent. That must not happen while a parallel branch has
    /// sent output that may still have to be discarded.
    pub blocked: HashSet<String>,
    /// The keys of the operations that have failed, but whose errors are delayed until the running
    /// steps of parallel branches have finished.
    pub failing: HashSet<String>,
}

impl AttemptState {
    pub fn new(attempt: u64, clock_offset_ms: i64) -> Self {
        let mut replay = Replay::new(Vec::new(), &Value::Null, attempt, now_ms);
        replay.clock_offset_ms = clock_offset_ms;
        Self {
            replay,
            is_replay: attempt > 1,
            seen: Testimony::default(),
            outcomes: Outcomes::default(),
            children: ChildTracker::default(),
            events: EventInboxes::default(),
            question_ids: HashSet::new(),
            last_suffixes: HashMap::new(),
            message_ids: HashSet::new(),
            turn_states: HashMap::new(),
            wants_file_references: false,
            fault: None,
            warnings: ReportedWarnings::default(),
            keeping: Keeping::No,
            unstored_results: HashMap::new(),
            interruptions: Interruptions::default(),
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
        let clock_offset_ms = self.replay.clock_offset_ms;
        let task_ids = std::mem::take(&mut self.replay.task_ids);
        self.replay = Replay::new(records, checkpoint, attempt, now_ms);
        self.replay.clock_offset_ms = clock_offset_ms;
        self.replay.task_ids = task_ids;
        let all = self.replay.records.all();
        self.events.restore(all);
        self.question_ids.extend(
            all.iter()
                .flat_map(|record| record.state.former_ids.iter().chain(&record.question))
                .cloned(),
        );

        self.message_ids
            .extend(all.iter().filter_map(|record| record.state.message.clone()));
        // An `attempt` of 0 marks a record that was copied from the original task.
        let inherited = all
            .iter()
            .filter(|record| record.attempt == 0)
            .filter_map(|record| record.order);
        self.last_inherited_order = inherited.max().unwrap_or(0);
        self.anchor();
    }

    /// Declares that the next operations begin in the same order in every replay, so that a replay
    /// can match them to their saved records by position. This applies only to operations that
    /// begin right after this call. See `anchored_polls`.
    pub fn anchor(&mut self) {
        self.anchored_polls = ANCHORED_POLLS;
        self.progress += 1;
    }

    /// Returns whether operations must neither begin nor stop waiting, because the task is kept.
    pub fn is_frozen(&self) -> bool {
        self.keeping != Keeping::No
    }

    /// Makes every wait check whether it is over, because a parked task gets no notifications.
    pub fn recheck_waits(&mut self) {
        self.outcomes.message_notifications += 1;
        self.events.record_notification(None);
        self.children.ask_again();
        for (_, waker) in self.wakers.drain() {
            waker.wake();
        }
    }

    pub fn wake(&mut self, key: &str) {
        if let Some(waker) = self.wakers.remove(key) {
            waker.wake();
        }
    }

    /// Wakes the operations that may proceed after another operation has ended or committed.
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

    /// Records that an external event with this name may have arrived, or an event with any name if
    /// `name` is `None`.
    pub fn notify_event_receivers(&mut self, name: Option<&str>) {
        for key in self.events.record_notification(name) {
            self.wake(&key);
        }
    }

    /// Cancels the unfinished operations in the losing branches of a race, and puts back the events
    /// that those branches received.
    pub fn withdraw_losers(&mut self, race: &str) {
        for key in self.events.withdraw_inside(race, &mut self.replay.records) {
            self.wake(&key);
        }
        self.replay.withdraw_inside(race);
    }

    /// Wakes the operations that wait for events with this name.
    pub fn wake_receivers(&mut self, name: &str) {
        for key in self.events.inbox(name).receivers.clone() {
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

    /// Returns whether this task is waiting for a child that can start only if this task is
    /// suspended (parked).
    pub fn blocks_child(&self) -> bool {
        let blocked = &self.children.blocked;
        !blocked.is_empty()
            && self
                .awaited_children()
                .into_iter()
                .any(|child| blocked.contains(child))
    }

    /// Records that the server has accepted the request in flight, and wakes the operations whose
    /// records are now stored.
    pub fn acknowledge(&mut self) {
        self.replay.outbox.acknowledge();
        while let Some((_, key)) = self
            .committing
            .pop_front_if(|(number, _)| *number <= self.replay.outbox.stored_commits)
        {
            self.wake(&key);
        }
    }

    /// Delivers an answer. If the answer was too large for its notification, `answer` is null, and
    /// this function schedules a fetch instead.
    pub fn answered(&mut self, question_id: &str, answer: Value, answered_at: &str) {
        self.seen.question_id = Some(question_id.to_owned());
        if answer.is_null() {
            self.outcomes.refresh_soon();
        } else {
            self.announce(
                format!("question:{question_id}"),
                WaitOutcome::Answer(answer),
                answered_at,
            );
        }
    }

    pub fn withdraw_missed_questions(&mut self) {
        let is_answered = |id: &str| self.outcomes.is_known(&format!("question:{id}"));
        self.replay.withdraw_missed_questions(is_answered);
    }

    pub fn child_ended(&mut self, child: &ChildTask) {
        let outcome = WaitOutcome::ChildEnded(child.clone());
        if self.announce(format!("child:{}", child.id), outcome, &child.completed_at) {
            self.children.record_end();
        }
    }

    /// Parses stored records, and delivers the outcomes that the server attached to them.
    pub fn read_page(&mut self, stored: Vec<Value>) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for mut record in stored {
            let outcome = take_field(&mut record, "outcome");
            if !outcome.is_null() {
                let fields: RecordOutcomeFields = view(&record);
                match fields.question {
                    Some(question_id) => self.answered(&question_id, outcome, &fields.answered_at),
                    None => self.child_ended(&parse_response("a child task", outcome)?),
                }
            }
            records.push(Record::deserialize(record)?);
        }

        Ok(records)
    }

    /// Delivers an outcome, and returns whether it was new.
    fn announce(&mut self, name: String, outcome: WaitOutcome, stored_at: &str) -> bool {
        if self.outcomes.is_known(&name) {
            return false;
        }

        if let Some(stored_ms) = parse_timestamp_ms(stored_at) {
            self.outcomes.times.insert(name.clone(), stored_ms);
        }
        if let Some(listener) = self.outcomes.announce(name, outcome) {
            self.progress += 1;
            self.wake(&listener);
        }
        true
    }
}
