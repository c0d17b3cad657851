//! What the waiting operations hear of: answers, and the creations and ends of children. It does no
//! I/O.

use std::collections::{HashMap, VecDeque};

use serde_json::{Value, json};

use crate::client::text;
use crate::error::Result;

/// What has come for one question, call or map.
#[derive(Default)]
pub struct Inbox {
    /// The children as they were created, with the places of their inputs.
    pub created: Vec<(usize, Result<Value>)>,
    /// The answer, or the children that have ended.
    pub ended: VecDeque<Value>,
}

pub struct MessageListener {
    /// The key of the scope that it is in.
    pub scope: String,
    /// While it waits: what `message_news` was before it last read the messages.
    pub seen_news: Option<u64>,
    /// When it last began to read them.
    pub reads_since: u64,
}

#[derive(Default)]
pub struct Outcomes {
    /// Grows whenever a steering message may have come.
    pub message_news: u64,
    /// By the key of the message that each waits for.
    pub message_listeners: HashMap<String, MessageListener>,
    /// When the server stored the outcomes, by their names. An older server does not say.
    pub times: HashMap<String, u64>,
    /// Whether the server is to be asked for what no event has brought.
    pub needs_refresh: bool,
    /// By their listeners' keys.
    pub inboxes: HashMap<String, Inbox>,
    /// These two by `question:<id>` or `child:<id>`.
    known: HashMap<String, Value>,
    listeners: HashMap<String, String>,
}

impl Outcomes {
    pub fn is_known(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// The outcome comes to the listener's inbox once it is known, which may be at once.
    pub fn listen(&mut self, name: String, listener: &str) {
        match self.known.get(&name) {
            Some(outcome) => self
                .inboxes
                .entry(listener.to_owned())
                .or_default()
                .ended
                .push_back(outcome.clone()),
            None => drop(self.listeners.insert(name, listener.to_owned())),
        }
    }

    /// The ids of the children that these listeners wait for.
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

    /// Returns the listener, which is to be woken.
    pub fn announce(&mut self, name: String, outcome: Value) -> Option<String> {
        let listener = self.listeners.remove(&name);
        if let Some(inbox) = listener
            .as_ref()
            .and_then(|listener| self.inboxes.get_mut(listener))
        {
            inbox.ended.push_back(outcome.clone());
        }
        self.known.insert(name, outcome);
        listener
    }
}

/// The name of a child's end, and what a parent needs of it.
pub fn child_outcome(child: &Value) -> (String, Value) {
    let fields = [
        "id",
        "capability",
        "status",
        "output",
        "output_omitted",
        "error",
    ];

    (
        format!("child:{}", text(&child["id"])),
        json!(HashMap::from(fields.map(|name| (name, &child[name])))),
    )
}
