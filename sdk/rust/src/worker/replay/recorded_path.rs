//! Detects that a replay has left the path which earlier attempts recorded. This module does no
//! I/O.
//!
//! A *scope* is the handler or a step. Its *path* consists of the records of the operations directly
//! inside it. A replay that begins a new operation while such a record is still unreached may be
//! about to repeat work.
//!
//! A replay returns a *copy* of a failed step's error. If an earlier attempt caught that error, the
//! scope *owes* whatever that attempt did next, and must do the same before anything new. In Rust,
//! the copy has everything that the original had, so a scope never owes more than that.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use super::records::{
    ROOT, Record, RecordKind, RecordStatus, Records, START_ID_SUFFIX, STARTED_KEY_PREFIX, key_stem,
};
use crate::error::Error;

/// The values of `state.next` for a scope that went on without beginning an operation.
pub const NEXT_WRITE: &str = "write";
pub const NEXT_RETURN: &str = "return";
const DIGEST_CHARS: usize = 24;

/// The copy of a recorded error, after which the scope owes something.
pub struct ErrorCopy {
    pub key: String,
    error: Error,
    /// The record's `state.next`.
    owed: String,
    /// The error with which the task fails if the scope does something else.
    pub divergence: Error,
}

/// The recorded children or cleanups of one target that are identified by their input.
#[derive(Default)]
struct ChildrenOfTarget {
    unmatched: HashSet<u32>,
    /// The record numbers in ascending order, down to the highest one that has been reached.
    not_passed: VecDeque<u32>,
}

/// The records that existed when one try of a scope began, and how far the try has followed them.
/// Records are identified by their numbers.
#[derive(Default)]
pub struct RecordedPath {
    has_records: bool,
    /// The offset in a record's key at which the operation's own name starts.
    name_start: usize,
    /// Whether any operation ran at the same time as another one.
    has_overlapped: bool,
    /// The records that a replay of unchanged code is certain to reach.
    expected: HashSet<u32>,
    /// The names of the expected steps and calls that the try has yet to reach, and that have or may
    /// have had an effect.
    unreached_effects: BTreeMap<u32, String>,
    /// The unreached records with an effect that are not expected, because they may belong to an
    /// earlier try.
    other_effects: HashSet<u32>,
    /// A retry drops an approval in order to ask again, and cannot reach the later steps and calls
    /// before the answer. Each has the number of approvals that come first.
    conditional_effects: BTreeMap<u32, (usize, String)>,
    answer_count: usize,
    /// A no may skip the remaining approvals, so all their records are expected, and only an
    /// approval may be new.
    has_denial: bool,
    /// The key of this map is the part of a child's record key before the digest of its input.
    children: HashMap<String, ChildrenOfTarget>,
    /// How many operations with each label have begun.
    begun: HashMap<String, u32>,
    copies: Vec<ErrorCopy>,
}

impl RecordedPath {
    pub fn new(records: &Records, scope: &str) -> Self {
        let mut path = Self {
            name_start: scope.len() + 1,
            ..Self::default()
        };
        let is_on_path = |record: &&Record| {
            record.kind != RecordKind::Message
                && !record.left_behind
                && !record.key.starts_with(STARTED_KEY_PREFIX)
                && !belongs_to_one_try(&record.key, scope)
        };

        // An operation that runs again may end differently. Whatever began between its failure and
        // its new outcome belongs to an earlier try. These are the `began` of the first such
        // operation, and the `order` of the last new outcome.
        let mut rerun_began = 0;
        let mut horizon = 0;
        // A pending operation has not run in this task, so the task's own records cannot belong to
        // its earlier try.
        let mut own_horizon = 0;
        let mut rerun_names = HashSet::new();
        let mut previous: Option<&Record> = None;
        for record in records.inside(scope).filter(is_on_path) {
            let follows_error = record.cleanup || record.state.is_optional;
            let is_parallel = record.began == rerun_began
                || precedes_every_failure(record, &rerun_names, records);
            let began_min = if record.attempt > 0 {
                own_horizon
            } else {
                horizon
            };
            let is_certain = record.began >= began_min || is_parallel;
            let runs_again = matches!(record.status, RecordStatus::Failed | RecordStatus::Pending);
            // Changed code may replace a failed step, unless that would repeat the work inside it.
            let has_work = runs_again && records.has_completed_work(&record.key);
            let stands = record.status.is_finished() || record.status.is_open() || has_work;
            let gaps = (stands && !follows_error).then(|| records.gaps_before(record));
            path.add(record, gaps.filter(|_| is_certain), records);
            if !is_certain && gaps == Some(0) && records.has_effect(record) {
                path.other_effects.insert(record.number);
            }

            if let Some(earlier) = previous.replace(record) {
                path.has_overlapped |= earlier.order.is_none_or(|order| record.began < order);
            }

            let order = record.order.unwrap_or(u32::MAX);
            if runs_again || record.tries > 1 {
                if record.began >= horizon {
                    rerun_began = record.began;
                }
                let new_outcome = if runs_again { u32::MAX } else { order };
                horizon = horizon.max(new_outcome);
                if record.status != RecordStatus::Pending {
                    own_horizon = own_horizon.max(new_outcome);
                }
                rerun_names.insert(record.name.as_str());
            }
        }

        path
    }

    /// `gaps` is the number of dropped records before this one, or `None` if it is not expected.
    fn add(&mut self, record: &Record, gaps: Option<usize>, records: &Records) {
        self.has_records = true;
        if gaps == Some(0) {
            self.expected.insert(record.number);
        }

        match gaps.filter(|_| records.has_effect(record)) {
            Some(0) => {
                let name = record.name.clone();
                self.unreached_effects.insert(record.number, name);
            }
            Some(gaps) => {
                let effect = (gaps, record.name.clone());
                self.conditional_effects.insert(record.number, effect);
            }
            None => {}
        }

        if let Some(prefix) = child_prefix(&record.key, self.name_start)
            && has_child(record)
        {
            let children = self.children.entry(prefix.to_owned()).or_default();
            children.unmatched.insert(record.number);
            if records.oldest_format.is_some() {
                children.not_passed.push_back(record.number);
            }
        }
    }

    /// Returns true if the scope had no records, so that no operation can contradict them.
    pub fn is_empty(&self) -> bool {
        !self.has_records
    }

    /// Counts an operation, and returns the value of `state.next` that identifies the operation.
    pub fn begin(&mut self, label: &str) -> String {
        let count = self.begun.entry(label.to_owned()).or_default();
        *count += 1;
        let identity = format!("{label}#{count}");
        self.go_on(&identity);
        identity
    }

    /// Notes that the scope does what this value of `state.next` describes.
    pub fn go_on(&mut self, next: &str) {
        self.copies.retain(|copy| copy.owed != next);
    }

    pub fn note_approval(&mut self, is_granted: bool) {
        self.has_denial |= !is_granted && !self.conditional_effects.is_empty();
        self.answer_count += 1;
        let due = self.conditional_effects.extract_if(.., |_, (gaps, _)| {
            self.has_denial || *gaps <= self.answer_count
        });
        self.unreached_effects
            .extend(due.map(|(number, (_, name))| (number, name)));
    }

    pub fn reach(&mut self, record: &Record) {
        self.conditional_effects.remove(&record.number);
        self.unreached_effects.remove(&record.number);
        self.other_effects.remove(&record.number);
        let prefix = child_prefix(&record.key, self.name_start);
        let Some(children) = prefix.and_then(|prefix| self.children.get_mut(prefix)) else {
            return;
        };

        children.unmatched.remove(&record.number);
        // In the records of an old format, this child may have replaced an earlier one whose input had
        // changed.
        while let Some(number) = children
            .not_passed
            .pop_front_if(|number| *number <= record.number)
        {
            self.unreached_effects.remove(&number);
            self.other_effects.remove(&number);
        }
    }

    /// Notes that the scope receives the copy of a record's error.
    pub fn return_copy(&mut self, record: &Record, error: &Error) {
        if let Some(next) = &record.state.next
            && self.expected.contains(&record.number)
            && !self.has_begun(next)
        {
            self.copies.push(ErrorCopy {
                key: record.key.clone(),
                error: error.clone(),
                owed: next.clone(),
                divergence: divergence(record),
            });
        }
    }

    /// A parallel branch may begin an operation before the scope receives the copy.
    fn has_begun(&self, next: &str) -> bool {
        let Some((label, count)) = next.rsplit_once('#') else {
            return false;
        };
        let begun = self.begun.get(label).copied().unwrap_or(0);
        count.parse::<u32>().is_ok_and(|count| begun >= count)
    }

    /// Returns the copies after which the scope still owes something, oldest first.
    pub fn owing_copies(&self) -> &[ErrorCopy] {
        &self.copies
    }

    /// Returns the copy that made the scope fail with `error` where an earlier attempt went on.
    pub fn copy_that_caused(&self, error: &Error) -> Option<&ErrorCopy> {
        self.copies
            .iter()
            .rfind(|copy| error.stems_from(&copy.error))
    }

    /// Returns whether an unreached child has the same target as the new child with this key.
    pub fn has_unmatched_child_like(&self, key: &str) -> bool {
        child_prefix(key, self.name_start)
            .and_then(|prefix| self.children.get(prefix))
            .is_some_and(|children| !children.unmatched.is_empty())
    }

    pub fn has_overlapped(&self) -> bool {
        self.has_overlapped
    }

    pub fn has_denial(&self) -> bool {
        self.has_denial
    }

    pub fn has_skipped(&self, record: &Record) -> bool {
        self.unreached_effects.contains_key(&record.number)
    }

    /// Returns the unreached work that was done while a failed or pending operation was left
    /// waiting. Either a parallel branch did that work, or other code did it instead of the
    /// operation.
    pub fn effects_in_place_of(
        &self,
        rerun: &Record,
        records: &Records,
        scope: &str,
    ) -> Vec<String> {
        let is_pending = rerun.status == RecordStatus::Pending;
        let runs_again =
            is_pending || (rerun.status == RecordStatus::Failed && rerun.is_repeatable());
        let is_work = matches!(
            rerun.kind,
            RecordKind::Step | RecordKind::Call | RecordKind::Race
        );
        let has_reached_all = self.unreached_effects.is_empty() && self.other_effects.is_empty();
        if !runs_again || !is_work || has_reached_all {
            return Vec::new();
        }

        // A retry inherits the revisions, but not the numbers of the attempts.
        let is_since = |record: &Record| {
            let is_later_attempt = is_pending || record.attempt > rerun.attempt;
            is_later_attempt && records.revision_of_effect(record) > rerun.revision
        };
        let is_other_item =
            |record: &Record| record.name == rerun.name && record.digest != rerun.digest;
        records
            .inside(scope)
            .filter(|record| {
                self.has_skipped(record) || self.other_effects.contains(&record.number)
            })
            .filter(|record| is_since(record) && !is_other_item(record))
            .map(|record| record.name.clone())
            .collect()
    }

    pub fn skipped_effects(&self) -> Vec<String> {
        self.unreached_effects.values().cloned().collect()
    }
}

/// Each try of a step may create a resource of its own, and defer or withdraw its cleanup.
pub fn belongs_to_one_try(key: &str, scope: &str) -> bool {
    let name = key.get(scope.len() + 1..).unwrap_or_default();
    let is_cleanup = name.starts_with("step:defer ") || name.starts_with("step:withdraw ");
    scope != ROOT && is_cleanup && name.contains('@')
}

/// Returns whether the record would have stopped the task with `step_after_failure`, had it followed
/// a failure.
fn precedes_every_failure(record: &Record, rerun_names: &HashSet<&str>, records: &Records) -> bool {
    records.old_format(&record.key).is_none()
        && matches!(record.kind, RecordKind::Step | RecordKind::Call)
        && record.status == RecordStatus::Completed
        && !record.state.reverses_nothing
        && !rerun_names.contains(record.name.as_str())
}

/// Returns whether the record of a call, or of a step that starts a child, may stand for a child.
fn has_child(record: &Record) -> bool {
    let has_failed = matches!(record.status, RecordStatus::Caught | RecordStatus::Failed);
    let has_no_child = record.status == RecordStatus::Withdrawn
        || record.state.rejected.is_some()
        || (record.kind == RecordKind::Step && has_failed);
    record.state.requested || !has_no_child
}

/// If a key identifies a child or a cleanup by its input, returns the part of the name before the
/// input's digest.
fn child_prefix(key: &str, name_start: usize) -> Option<&str> {
    let name = key.get(name_start..)?;
    let (with_digest, separator) = if name.starts_with("call:") {
        (key_stem(name), ':')
    } else if name.starts_with("map:") {
        (key_stem(name.rsplit_once("/call:")?.0), ':')
    } else if name.starts_with("step:start ") {
        (key_stem(name).strip_suffix(START_ID_SUFFIX)?, '@')
    } else if name.starts_with("step:defer ") {
        (key_stem(name), '@')
    } else {
        return None;
    };

    let (prefix, digest) = with_digest.rsplit_once(separator)?;
    let is_digest =
        digest.len() == DIGEST_CHARS && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    // Without a target before it, the digest is an id that the handler chose.
    (is_digest && prefix.contains(':')).then_some(prefix)
}

fn divergence(record: &Record) -> Error {
    let error_type = record.error["type"].as_str().unwrap_or("an error");
    Error::diverged(
        Some(&record.name),
        format!(
            "the step '{}' failed with {error_type} in an earlier attempt, and the handler took another path \
         after the copy of that error. A replay must handle the error in the same way: catch the error \
         inside the step, and return what the handler needs. To run the step again, retry the task with \
         `from` set to {}",
            record.name, record.number
        ),
    )
}
