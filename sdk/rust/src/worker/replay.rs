//! Decides which output is sent, held or dropped, and what the checkpoint holds. It does no I/O.

use std::collections::{BTreeMap, HashMap, HashSet};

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
    /// The keys from the handler's down to its own.
    path: Vec<String>,
    pub is_replaying: bool,
    has_dropped: bool,
    open_operations: usize,
    occurrences: HashMap<String, u32>,
    pub held: Vec<Part>,
    pub wait: Option<Wait>,
}

#[derive(Default, Serialize, Deserialize)]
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
    failures: Vec<(String, Error)>,
    /// How many of the failures were followed by another operation.
    passed_failures: usize,
}

impl Replay {
    pub fn new(checkpoint: &Value) -> Self {
        let checkpoint = Checkpoint::deserialize(checkpoint).unwrap_or_default();
        let is_replaying = checkpoint.marks.contains_key(ROOT);
        Self {
            root: Scope { path: vec![ROOT.into()], is_replaying, ..Scope::default() },
            restored: checkpoint.entries.keys().cloned().collect(),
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
        self.operations.insert(key.clone(), Scope { path, is_replaying, ..Scope::default() });
        self.passed_failures = self.failures.len();
        key
    }

    pub fn leave(&mut self, key: &str) {
        let Some(parent) = self.operations.remove(key).and_then(|scope| scope.path.into_iter().nth_back(1))
        else {
            return;
        };
        let open = &mut self.scope_mut(&parent).open_operations;
        *open = open.saturating_sub(1);
        if self.writer == key {
            self.writer = parent;
        }
    }

    pub fn write(&mut self, key: &str, part: Part) -> Result {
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

    /// Returns the step's number, or `None` while it would also keep the unfinished output of another branch.
    pub fn try_commit(&mut self, key: &str, entry: &Value) -> Option<u64> {
        let path = Some(&self.scope(key).path).filter(|path| path.contains(&self.writer))?.clone();
        self.checkpoint.entries.insert(key.to_owned(), entry.clone());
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
        self.checkpoint.entries.insert(key.to_owned(), json!({ "error": error }));
        self.failures.push((key.to_owned(), error.clone()));
    }

    /// Lets the next try repeat the failed steps that the handler has not dealt with. Returns whether there were any.
    pub fn forget_failures(&mut self, cause: &Error) -> bool {
        let before = self.checkpoint.entries.len();
        let of_cause = self.failures.iter().rfind(|(_, error)| error == cause);
        for (key, _) in self.failures[self.passed_failures..].iter().chain(of_cause) {
            self.checkpoint.entries.remove(key);
        }
        self.checkpoint.entries.len() < before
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
