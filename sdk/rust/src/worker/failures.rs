//! Remembers the operations that have failed, and decides which of them the next try runs again. It
//! does no I/O.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::records::{Kind, ROOT, Record, Records, Status, stem_of};
use crate::error::Error;

struct Failure {
    key: String,
    parent: String,
    error: Error,
    /// How many operations had begun when the handler got the error.
    ended_at: Option<usize>,
}

#[derive(Default)]
pub struct Failures {
    failures: Vec<Failure>,
    /// The failed operations that have not ended, with their places in `failures`.
    unended: HashMap<String, usize>,
    /// The operations' keys in the order of their beginning, and each one's place there.
    begun: Vec<String>,
    places: HashMap<String, usize>,
    /// How many operations had begun at a scope's last write.
    last_writes: HashMap<String, usize>,
}

fn is_inside(key: &str, outer: &str) -> bool {
    key.strip_prefix(outer)
        .is_some_and(|rest| rest.starts_with('/'))
}

/// The namesakes of a failed operation are its peers in a loop, and undo nothing.
fn peer_of(record: &Record) -> String {
    if record.kind == Kind::Call {
        format!("call {}", record.name)
    } else {
        stem_of(&record.key).to_owned()
    }
}

impl Failures {
    pub fn note_beginning(&mut self, key: &str) {
        self.places.insert(key.to_owned(), self.begun.len());
        self.begun.push(key.to_owned());
    }

    pub fn note_write(&mut self, key: &str) {
        self.last_writes.insert(key.to_owned(), self.begun.len());
    }

    pub fn note_end(&mut self, key: &str) {
        if let Some(place) = self.unended.remove(key) {
            self.failures[place].ended_at = Some(self.begun.len());
        }
    }

    pub fn add(&mut self, key: &str, parent: &str, error: &Error) {
        self.unended.insert(key.to_owned(), self.failures.len());
        self.failures.push(Failure {
            key: key.to_owned(),
            parent: parent.to_owned(),
            error: error.clone(),
            ended_at: None,
        });
    }

    /// Lets the next try of `outer` repeat the failed steps that it has not dealt with, and take
    /// another way after them. Returns their keys, those that `cause` came from first.
    pub fn prepare_retry(
        &mut self,
        records: &mut Records,
        cause: &Error,
        outer: &str,
        is_replaying: bool,
    ) -> Vec<String> {
        let blamed = self.take_blamed(cause, outer);
        let mut moved = BTreeSet::from([outer.to_owned()]);
        for Failure { key, parent, .. } in &blamed {
            let record = records.change(key);
            record.status = Status::Failed;

            // A child's end stays in the stream, since the next try finds the same child.
            if record.kind != Kind::Call {
                self.move_mark_back(
                    records,
                    parent,
                    self.places.get(key).copied().unwrap_or(usize::MAX),
                );
                moved.insert(parent.clone());
            }
        }

        if outer == ROOT {
            self.flag_cleanup(records, &blamed);
        }

        // The operations after the last write may be those that clean up after the error.
        if let Some(place) = self.last_writes.remove(outer) {
            self.move_mark_back(records, outer, place);
        } else if !is_replaying {
            records.marks.remove(outer);
        }

        // Marks that have moved back are in no operation's record, so the handler's own has them.
        if !records.all().is_empty() {
            let own = records.change(ROOT);
            own.kind = Kind::Handler;
            moved.extend(
                own.marks
                    .take()
                    .into_iter()
                    .flat_map(|marks| marks.scopes.into_keys()),
            );

            // A completed step never runs again, and its marks would make this record grow with
            // every retry.
            moved.retain(|key| {
                records
                    .get(key)
                    .is_none_or(|record| record.status != Status::Completed)
            });
            records.set_marks(ROOT, &Vec::from_iter(moved));
        }

        blamed.into_iter().map(|failure| failure.key).collect()
    }

    /// Forgets all failures inside `outer`.
    fn take_blamed(&mut self, cause: &Error, outer: &str) -> Vec<Failure> {
        let inside: Vec<_> = self
            .failures
            .extract_if(.., |failure| is_inside(&failure.key, outer))
            .collect();
        let unended = self
            .failures
            .iter()
            .enumerate()
            .filter(|(_, failure)| failure.ended_at.is_none());
        self.unended = unended
            .map(|(place, failure)| (failure.key.clone(), place))
            .collect();

        // Equal errors may be those of earlier steps that were dealt with. Only the last counts,
        // with the steps inside it.
        let last = inside
            .iter()
            .rfind(|failure| failure.error == *cause)
            .map(|failure| failure.key.clone());
        let is_cause = |Failure { key, error, .. }: &Failure| {
            error == cause
                && last
                    .as_ref()
                    .is_some_and(|last| key == last || is_inside(key, last))
        };

        let (mut blamed, others): (Vec<_>, Vec<_>) = inside.into_iter().partition(is_cause);
        blamed.extend(
            others
                .into_iter()
                .filter(|failure| failure.ended_at.is_none_or(|at| at == self.begun.len())),
        );
        blamed
    }

    fn flag_cleanup(&self, records: &mut Records, blamed: &[Failure]) {
        let peers: HashSet<_> = blamed
            .iter()
            .filter_map(|failure| records.get(&failure.key))
            .map(peer_of)
            .collect();

        // By the scope that got the error. What begins elsewhere meanwhile is another branch's
        // work.
        let mut firsts = HashMap::new();
        for (record, at) in blamed
            .iter()
            .filter_map(|failure| records.get(&failure.key).zip(failure.ended_at))
        {
            firsts
                .entry(record.parent)
                .and_modify(|first: &mut usize| *first = at.min(*first))
                .or_insert(at);
        }

        for (place, key) in self.begun.iter().enumerate() {
            let Some(record) = records.get(key) else {
                continue;
            };

            let acts = record.status == Status::Completed
                && matches!(record.kind, Kind::Step | Kind::Call);
            let is_later = firsts
                .get(&record.parent)
                .is_some_and(|first| place >= *first);
            if acts && is_later && !record.cleanup && !peers.contains(&peer_of(record)) {
                records.change(key).cleanup = true;
            }
        }
    }

    fn move_mark_back(&self, records: &mut Records, scope: &str, place: usize) {
        if let Some(mark) = records.marks.get_mut(scope)
            && self.places.get(mark).is_some_and(|at| *at >= place)
            && let Some(earlier) = self.begun[place..]
                .iter()
                .find(|begun| is_inside(begun, scope))
        {
            mark.clone_from(earlier);
        }
    }
}
