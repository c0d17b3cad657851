//! Delivers answers and child tasks' results to the operations that wait for them. This module does
//! no I/O.
//!
//! An answer or a result is called an *outcome*, and the operation that waits for it is its
//! *listener*. Each listener has an inbox. An outcome that arrives before anything listens for it
//! is kept, and is delivered when a listener subscribes.

use std::collections::{HashMap, VecDeque};

use serde_json::Value;

use super::children::ChildTask;
use crate::error::Result;

/// The result that ends the wait of a question or a call.
#[derive(Clone)]
pub enum WaitOutcome {
    /// The `answer` part of a question.
    Answer(Value),
    ChildEnded(ChildTask),
}

/// The result of creating one child task.
pub struct CreatedChild {
    /// The index of the child's input in a map.
    pub index: usize,
    pub child: Result<ChildTask>,
}

/// The items that have arrived for one question, call or map.
#[derive(Default)]
pub struct Inbox {
    pub answers: VecDeque<Value>,
    pub created: Vec<CreatedChild>,
    pub ended: VecDeque<ChildTask>,
}

impl Inbox {
    pub fn has_items(&self) -> bool {
        !(self.answers.is_empty() && self.created.is_empty() && self.ended.is_empty())
    }

    fn push(&mut self, outcome: WaitOutcome) {
        match outcome {
            WaitOutcome::Answer(answer) => self.answers.push_back(answer),
            WaitOutcome::ChildEnded(child) => self.ended.push_back(child),
        }
    }
}

/// A handler's pending read of a steering message, which is user input for a running task.
pub struct MessageListener {
    /// The key of the scope in which the handler reads.
    pub scope: String,
    /// A copy of the counter `message_notifications`, taken just before this listener last fetched
    /// messages. If the counter has changed since, a new message may have arrived. The copy is set
    /// only while the listener waits.
    pub seen_notifications: Option<u64>,
    /// The time at which the listener last began to fetch the messages.
    pub reads_since: u64,
}

/// The outcomes that have arrived, and their listeners. An outcome's name is `question:<id>` or
/// `child:<id>`.
#[derive(Default)]
pub struct Outcomes {
    /// A counter that increases whenever a steering message may have arrived.
    pub message_notifications: u64,
    /// The pending reads of steering messages. Each is stored under the key that the message's
    /// record will have.
    pub message_listeners: HashMap<String, MessageListener>,
    /// The time at which the server stored each outcome, by name.
    pub times: HashMap<String, u64>,
    /// Whether to fetch outcomes from the server, because notifications may have been missed.
    pub needs_refresh: bool,
    /// The inboxes, by the key of their listener.
    pub inboxes: HashMap<String, Inbox>,
    /// The outcomes that have arrived, by name.
    known: HashMap<String, WaitOutcome>,
    /// The key of the listener that waits for each outcome, by name.
    listeners: HashMap<String, String>,
}

impl Outcomes {
    pub fn is_known(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// Subscribes a listener to an outcome. If the outcome has already arrived, it is delivered at
    /// once.
    pub fn listen(&mut self, name: String, listener: &str) {
        match self.known.get(&name) {
            Some(outcome) => self
                .inboxes
                .entry(listener.to_owned())
                .or_default()
                .push(outcome.clone()),
            None => drop(self.listeners.insert(name, listener.to_owned())),
        }
    }

    /// Returns the ids of the child tasks that are being waited for. `is_waiting` takes the key of
    /// a call or map, and returns whether that operation is currently waiting.
    pub fn awaited_children(&self, is_waiting: impl Fn(&str) -> bool) -> Vec<&str> {
        let awaited = self
            .listeners
            .iter()
            .filter(|(_, listener)| is_waiting(listener));
        awaited
            .filter_map(|(name, _)| name.strip_prefix("child:"))
            .collect()
    }

    pub fn has_listeners(&self) -> bool {
        !self.listeners.is_empty()
    }

    pub fn refresh_soon(&mut self) {
        self.needs_refresh |= self.has_listeners();
    }

    /// Stores an outcome and delivers it. Returns the key of the listener to wake, if any.
    pub fn announce(&mut self, name: String, outcome: WaitOutcome) -> Option<String> {
        let listener = self.listeners.remove(&name);
        if let Some(inbox) = listener
            .as_ref()
            .and_then(|listener| self.inboxes.get_mut(listener))
        {
            inbox.push(outcome.clone());
        }
        self.known.insert(name, outcome);
        listener
    }
}
