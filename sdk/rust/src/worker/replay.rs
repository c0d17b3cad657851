//! Decides which output is sent, held or dropped, and what the checkpoint holds. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::outbox::{Outbox, Part};
use crate::error::{Error, Result};

/// The key of the handler's own scope.
pub const ROOT: &str = "";

#[derive(Clone, PartialEq, Eq)]
pub enum Wait {
    Question(Value),
    Child(String),
    /// Until this Unix time, in milliseconds.
    Sleep(u64),
}

/// The handler, or one of its operations: a step, question, call or sleep. Steps may contain others.
#[derive(Default)]
pub struct Scope {
    /// The scopes' keys, from the handler down to this scope.
    path: Vec<String>,
    pub is_replaying: bool,
    has_dropped: bool,
    open_operations: usize,
    occurrences: HashMap<String, u32>,
    pub held: Vec<Part>,
    pub wait: Option<Wait>,
    pub is_failing: bool,
    /// The operation's place among the operations that ended in earlier attempts.
    order: Option<u64>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Checkpoint {
    /// By an operation's key.
    pub entries: BTreeMap<String, Value>,
    /// By a scope's key, the operation before which the stream has all of that scope's output.
    marks: BTreeMap<String, String>,
}

#[derive(Default)]
pub struct Replay {
    pub outbox: Outbox,
    pub checkpoint: Checkpoint,
    restored: HashSet<String>,
    root: Scope,
    operations: BTreeMap<String, Scope>,
    /// The scope whose output follows the stream's last step.
    writer: String,
    failures: Vec<Failure>,
    /// Whether a step has failed since the stream's last step, and which messages were taken since then.
    has_failed: bool,
    unfinished_messages: Vec<String>,
    /// The operations' keys in the order of their beginning, and how many had begun at the handler's last write.
    begun: Vec<String>,
    last_write: Option<usize>,
    open_orders: BTreeSet<u64>,
    last_order: u64,
}

struct Failure {
    key: String,
    parent: String,
    error: Error,
    /// Whether another operation has begun after the failed one ended.
    is_passed: bool,
}

impl Replay {
    pub fn new(checkpoint: &Value) -> Self {
        let checkpoint = Checkpoint::deserialize(checkpoint).unwrap_or_default();
        let is_replaying = checkpoint.marks.contains_key(ROOT);
        Self {
            root: Scope { path: vec![ROOT.into()], is_replaying, ..Scope::default() },
            restored: checkpoint.entries.keys().cloned().collect(),
            last_order: checkpoint
                .entries
                .values()
                .filter_map(|entry| entry["order"].as_u64())
                .max()
                .unwrap_or(0),
            checkpoint,
            ..Self::default()
        }
    }

    pub fn scope(&self, key: &str) -> &Scope {
        self.operations.get(key).unwrap_or(&self.root)
    }

    pub fn scope_mut(&mut self, key: &str) -> &mut Scope {
        self.operations.get_mut(key).unwrap_or(&mut self.root)
    }

    pub fn next_key(&mut self, parent: &str, name: &str) -> String {
        let occurrences = self.scope_mut(parent).occurrences.entry(name.to_owned()).or_default();
        *occurrences += 1;
        format!("{parent}/{name}#{occurrences}")
    }

    /// Begins an operation, and returns its key.
    pub fn enter(&mut self, parent: &str, name: &str) -> String {
        let key = self.next_key(parent, name);
        let is_mark = self.checkpoint.marks.get(parent) == Some(&key);
        let parent = self.scope_mut(parent);
        parent.is_replaying &= !is_mark;
        parent.open_operations += 1;
        let path = parent.path.iter().chain([&key]).cloned().collect();
        let is_replaying = self.checkpoint.marks.contains_key(&key);
        let order = self.checkpoint.entries.get(&key).and_then(|entry| entry["order"].as_u64());
        self.open_orders.extend(order);
        self.begun.push(key.clone());
        self.operations.insert(key.clone(), Scope { path, is_replaying, order, ..Scope::default() });
        for failure in &mut self.failures {
            failure.is_passed = !self.operations.contains_key(&failure.key);
        }
        key
    }

    /// Operations end in the same order in every attempt, so that those after them begin in the same order.
    ///
    /// An operation that fails also waits for the running steps of other branches: `try_join!` would drop them, and the next
    /// try would repeat them.
    pub fn may_leave(&self, key: &str) -> bool {
        let Scope { order, is_failing, .. } = self.scope(key);
        let is_at_work =
            |scope: &Scope| scope.wait.is_none() && scope.open_operations == 0 && !scope.is_failing;
        let waits_for_others = *is_failing && order.is_none() && self.operations.values().any(is_at_work);
        order.as_ref() == self.open_orders.first() && !waits_for_others
    }

    pub fn note_outcome(&mut self, key: &str) {
        if let Some(entry) = self.checkpoint.entries.get_mut(key).filter(|entry| entry["order"].is_null()) {
            self.last_order += 1;
            entry["order"] = self.last_order.into();
        }
    }

    pub fn leave(&mut self, key: &str) {
        let parent = self.stop_writing(key);
        let open = &mut self.scope_mut(&parent).open_operations;
        *open = open.saturating_sub(1);
        if let Some(order) = self.operations.remove(key).and_then(|scope| scope.order) {
            self.open_orders.remove(&order);
        }
    }

    /// Returns the parent's key.
    fn stop_writing(&mut self, key: &str) -> String {
        let parent = self.scope(key).path.iter().nth_back(1).cloned().unwrap_or_default();
        if self.writer == key {
            self.writer.clone_from(&parent);
        }
        parent
    }

    pub fn write(&mut self, key: &str, part: Part) -> Result {
        if key == ROOT {
            self.last_write = Some(self.begun.len());
        }
        let scope = self.scope(key);
        let mut path = scope.path.iter().map(|outer| self.scope(outer));
        if scope.is_replaying {
            self.scope_mut(key).has_dropped = true;
        } else if scope.open_operations > 0 {
            let message =
                "a write outside a step cannot be ordered while parallel branches run: move it into a step";
            return Err(Error::fatal(message));
        } else if self.writer == key || path.all(|outer| outer.open_operations <= 1 && outer.held.is_empty())
        {
            key.clone_into(&mut self.writer);
            self.outbox.add(part);
        } else {
            self.scope_mut(key).held.push(part);
        }
        Ok(())
    }

    /// Taking a message ends no step, since a listener takes messages in the middle of other output.
    pub fn take_message(&mut self, key: &str, id: &Value, text: &Value) {
        self.checkpoint.entries.insert(key.to_owned(), json!({ "message": id, "value": text }));
        self.unfinished_messages.push(key.to_owned());
        self.outbox.add(json!({ "type": "message", "id": id, "text": text }).into());
    }

    fn checkpoint_without_step(&self) -> Value {
        let mut checkpoint = self.checkpoint.clone();
        checkpoint.entries.retain(|key, _| !self.unfinished_messages.contains(key));
        json!(checkpoint)
    }

    /// Returns the step's number, or `None` while it would also keep the unfinished output of another branch.
    pub fn try_commit(&mut self, key: &str, entry: &Value) -> Option<u64> {
        let path = Some(&self.scope(key).path).filter(|path| path.contains(&self.writer))?.clone();
        self.checkpoint.entries.insert(key.to_owned(), entry.clone());
        if self.has_failed
            && entry.get("value").is_some()
            && self.scope(key).held.is_empty()
            && self.writer != key
        {
            // The try may be about to fail, and the next must be able to take the failed step's output back.
            return Some(self.outbox.add_checkpoint(self.checkpoint_without_step()));
        }
        self.has_failed = false;
        self.unfinished_messages.clear();
        for outer in &path {
            std::mem::take(&mut self.scope_mut(outer).held)
                .into_iter()
                .for_each(|part| self.outbox.add(part));
        }
        for (outer, inner) in path.iter().zip(&path[1..]) {
            if !self.scope(outer).is_replaying {
                self.checkpoint.marks.insert(outer.clone(), inner.clone());
            }
        }
        self.writer = ROOT.into();
        Some(self.outbox.add_step(json!(self.checkpoint)))
    }

    /// What the handler waits for; nothing while any of its operations is at work.
    pub fn waits(&self) -> Vec<Wait> {
        let innermost = self.operations.values().filter(|scope| scope.open_operations == 0);
        innermost.map(|scope| scope.wait.clone()).collect::<Option<_>>().unwrap_or_default()
    }

    /// If the handler deals with the error and goes on, a replay has to take the same way.
    pub fn note_failure(&mut self, key: &str, error: &Error) {
        self.checkpoint.entries.entry(key.to_owned()).or_insert_with(|| json!({ "error": error }));
        let parent = self.stop_writing(key);
        self.failures.push(Failure { key: key.to_owned(), parent, error: error.clone(), is_passed: false });
        self.has_failed = true;
    }

    /// Lets the next try repeat the failed steps that were not dealt with, and take another way after them. Returns the
    /// checkpoint for it, if there is one.
    pub fn prepare_retry(&mut self, cause: &Error) -> Option<Value> {
        if self.checkpoint.entries.is_empty() {
            return None;
        }
        let failures = std::mem::take(&mut self.failures);
        // Equal errors may be those of earlier steps that were dealt with. Only the last counts, with the steps inside it.
        let last = failures.iter().rfind(|failure| failure.error == *cause);
        for Failure { key, parent, error, is_passed } in &failures {
            if !is_passed || error == cause && last.is_some_and(|last| key.starts_with(&last.key)) {
                self.checkpoint.entries.remove(key);
                self.move_mark_back(parent, self.begun.iter().take_while(|begun| *begun != key).count());
            }
        }
        // The operations after the last write may be those that clean up after the error.
        if let Some(place) = self.last_write {
            self.move_mark_back(ROOT, place);
        } else if !self.root.is_replaying {
            self.checkpoint.marks.remove(ROOT);
        }
        Some(self.checkpoint_without_step())
    }

    fn move_mark_back(&mut self, scope: &str, place: usize) {
        if let Some(mark) =
            self.checkpoint.marks.get_mut(scope).filter(|mark| self.begun[place..].contains(mark))
        {
            mark.clone_from(&self.begun[place]);
        }
    }

    /// A scope that ends before its mark has dropped output which the stream does not have.
    pub fn check_output(&self, key: &str) -> Result {
        if self.scope(key).has_dropped { self.check_mark(key) } else { Ok(()) }
    }

    /// A handler that waits for something new before its mark would do so in every replay.
    pub fn check_waits(&self) -> Result {
        let new = self
            .operations
            .iter()
            .filter(|(key, scope)| scope.wait.is_some() && !self.restored.contains(*key));
        new.flat_map(|(_, scope)| &scope.path).try_for_each(|key| self.check_mark(key))
    }

    fn check_mark(&self, key: &str) -> Result {
        let Some(mark) = self.checkpoint.marks.get(key).filter(|_| self.scope(key).is_replaying) else {
            return Ok(());
        };
        let advice = "put what differs between runs into a step";
        Err(Error::fatal(format!("the replay did not reach {mark}, as an earlier attempt did: {advice}")))
    }
}

#[cfg(test)]
mod tests;
