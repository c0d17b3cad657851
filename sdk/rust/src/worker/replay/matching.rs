//! Matches operations to their step records when several operations in one scope have the same
//! name. This module does no I/O.
//!
//! If the operations begin in a fixed order, the nth operation gets the nth record. Otherwise, they
//! must be told apart in another way. The library's own steps are matched by the digest (a hash) of
//! their arguments. A user's steps are closures and have no arguments to compare, so the replay
//! fails unless they have ids.
//!
//! Steps that pay or send something are called *effects*. They must never be repeated, so they are
//! checked more strictly.

use std::collections::{HashMap, HashSet, VecDeque};

use super::records::{Record, RecordStatus};
use crate::error::{Error, Result};

/// The operations and the records that share one name in one scope.
#[derive(Default)]
pub struct RecordMatcher {
    /// The record key without its `#N` suffix.
    stem: String,
    /// Whether a replay may start these operations in a different order. This is the case if one of
    /// them began at an unpredictable moment while another was still running.
    pub is_unordered: bool,
    /// True if these are steps that have no ids and may start in a different order. A replay cannot
    /// tell such steps apart.
    pub is_ambiguous: bool,
    /// Whether a recorded operation began before the previous one had ended.
    has_overlapped: bool,
    /// The digest of each record, by its number. Records from a checkpoint have no digest.
    recorded: HashMap<u32, Option<String>>,
    by_digest: HashMap<String, VecDeque<u32>>,
    /// The numbers that have been assigned to operations.
    taken: HashSet<u32>,
    /// An operation may get a record by position even though the arguments differ. This set holds
    /// the digests of those records. If a later operation has one of these digests, the record may
    /// have gone to the wrong operation.
    overruled: HashSet<String>,
    completed: HashSet<u32>,
    /// Whether an effect (a charge or a message) matched a record at a different position.
    is_reordered: bool,
    /// The name of an effect that matched no record, and was therefore performed in this attempt.
    new_effect: Option<String>,
    count: u32,
    open: u32,
    highest: u32,
}

impl RecordMatcher {
    pub fn new<'a>(stem: String, recorded: impl Iterator<Item = &'a Record>) -> Self {
        let mut matcher = Self::default();
        let mut last_order = Some(0);
        for Record {
            key,
            digest,
            state,
            began,
            order,
            status,
            ..
        } in recorded
        {
            let Some(number) = key
                .get(stem.len() + 1..)
                .and_then(|number| number.parse().ok())
            else {
                continue;
            };

            matcher.is_unordered |= state.unordered;
            // Check whether this operation began before the previous one had ended. Operations get
            // increasing `order` numbers as they end, and `began` is the highest number that
            // existed when this operation began.
            matcher.has_overlapped |=
                std::mem::replace(&mut last_order, *order).is_none_or(|last| *began < last);
            matcher.highest = matcher.highest.max(number);
            matcher.recorded.insert(number, digest.clone());
            if *status == RecordStatus::Completed {
                matcher.completed.insert(number);
            }
            if let Some(digest) = digest {
                matcher
                    .by_digest
                    .entry(digest.clone())
                    .or_default()
                    .push_back(number);
            }
        }

        Self { stem, ..matcher }
    }

    /// Counts a new operation. `is_anchored` is true if the operation begins directly after another
    /// operation began or ended. Such an operation begins at the same point in every replay.
    pub fn begin(&mut self, is_anchored: bool) {
        self.is_unordered |= self.open > 0 && !is_anchored;
        self.open += 1;
        self.count += 1;
    }

    pub fn end(&mut self) {
        self.open = self.open.saturating_sub(1);
    }

    /// Returns the key for the newest operation, by its position among the operations with this
    /// name.
    pub fn key_by_position(&mut self) -> String {
        if self.taken.contains(&self.count) {
            self.highest = self.highest.max(self.count) + 1;
            return self.take(self.highest);
        }
        self.take(self.count)
    }

    /// If the newest operation is the nth with this name, returns the digest of the nth record.
    /// Returns `None` if another operation has already taken that record.
    fn digest_at_position(&self) -> Option<&str> {
        if self.taken.contains(&self.count) {
            return None;
        }
        self.recorded.get(&self.count)?.as_deref()
    }

    /// Returns the record key for a sleep. Sleeps are normally matched by position, because a
    /// duration that is computed from the clock differs in each replay. The digest of the duration
    /// is used only if the recorded sleeps overlapped.
    pub fn key_of_sleep(&mut self, digest: &str) -> String {
        let fits = self.digest_at_position() == Some(digest);
        let found = if self.has_overlapped && !fits {
            self.first_untaken(digest)
        } else {
            None
        };

        match found {
            Some(number) => self.take(number),
            None => self.key_by_position(),
        }
    }

    /// Returns the record key for a step, given the digest (a hash) of its arguments.
    ///
    /// A record with the same digest is preferred. If there is none, the arguments may simply
    /// contain something that changes, such as the current time. So if the steps begin in a fixed
    /// order, the nth step gets the nth record anyway.
    pub fn key_by_arguments(&mut self, digest: &str, name: &str) -> Result<String> {
        let own = self.digest_at_position().map(str::to_owned);
        if own.as_deref() == Some(digest) {
            return Ok(self.take(self.count));
        }

        if self.overruled.contains(digest) {
            return Err(Error::diverged(
                Some(name),
                format!(
                    "the steps named '{name}' started in a different order than in an earlier attempt. To let \
                 a replay tell these steps apart, wrap each of them in an outer step that has a unique id"
                ),
            ));
        }

        if let Some(number) = self.first_untaken(digest) {
            self.is_unordered = true;
            return Ok(self.take(number));
        }
        if self.is_unordered {
            self.highest = self.highest.max(self.count) + 1;
            return Ok(self.take(self.highest));
        }

        self.overruled.extend(own);
        Ok(self.key_by_position())
    }

    /// Returns the key for an effect, which is a charge or a message. Two effects with equal
    /// arguments are interchangeable, so each may take the other's record.
    pub fn key_of_effect(&mut self, digest: &str, name: &str) -> Result<String> {
        let is_taken = self.taken.contains(&self.count);
        let candidate =
            Some(self.count).filter(|number| !is_taken && self.recorded.contains_key(number));
        let fitting =
            candidate.filter(|candidate| self.recorded[candidate].as_deref() == Some(digest));
        if let Some(number) = fitting.or_else(|| self.first_untaken(digest)) {
            self.is_reordered |= fitting.is_none();
            return Ok(self.take(number));
        }

        // No record has these arguments. If the order can be trusted, an unfinished record keeps its
        // idempotency key. With a finished one, the caller checks whether the arguments may differ.
        if let Some(number) = candidate
            && !self.is_unordered
            && !self.is_reordered
        {
            self.overruled.extend(self.recorded[&number].clone());
            return Ok(self.take(number));
        }
        if self.overruled.contains(digest) {
            return Err(repeated(name, "would repeat"));
        }

        self.new_effect = Some(name.to_owned());
        if candidate.is_none() {
            return Ok(self.key_by_position());
        }

        self.highest = self.highest.max(self.count) + 1;
        Ok(self.take(self.highest))
    }

    /// Fails if a charge or a message may have been sent twice. We suspect a duplicate if this
    /// attempt sent a new one, and the record of an earlier one was never matched. The two may be
    /// the same charge or message, with arguments that changed between attempts.
    pub fn check_effects(&self) -> Result {
        match &self.new_effect {
            Some(name) if !self.completed.is_subset(&self.taken) => {
                Err(repeated(name, "may have repeated"))
            }
            _ => Ok(()),
        }
    }

    pub fn key_of_step(&mut self, name: &str) -> Result<String> {
        self.is_ambiguous = self.is_unordered;
        let recorded: usize = self.by_digest.values().map(VecDeque::len).sum();
        if self.is_unordered && recorded > 0 && (recorded > 1 || self.count > 1) {
            return Err(Error::diverged(
                Some(name),
                format!(
                    "the steps named '{name}' can start in any order, so a replay cannot distinguish them: \
                 give each step an id"
                ),
            ));
        }
        Ok(self.key_by_position())
    }

    fn first_untaken(&mut self, digest: &str) -> Option<u32> {
        let alike = self.by_digest.get_mut(digest)?;
        std::iter::from_fn(|| alike.pop_front()).find(|number| !self.taken.contains(number))
    }

    fn take(&mut self, number: u32) -> String {
        self.taken.insert(number);
        format!("{}#{number}", self.stem)
    }
}

pub fn changed_effect(name: &str) -> Error {
    repeated(name, "would replace")
}

fn repeated(name: &str, what: &str) -> Error {
    Error::diverged(
        Some(name),
        format!(
            "'{name}' {what} an operation that an earlier attempt already performed. The arguments or the \
         order of the calls changed between attempts. Compute changing arguments, such as timestamps, in \
         a step. If calls run in parallel, wrap each parallel branch in a step that has an id"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character stands for one operation's arguments.
    fn completed(recorded: &str) -> RecordMatcher {
        let record = |(place, digest): (usize, char)| Record {
            key: format!("#{}", place + 1),
            digest: Some(digest.into()),
            status: RecordStatus::Completed,
            ..Record::default()
        };
        let records: Vec<_> = recorded.char_indices().map(record).collect();
        RecordMatcher::new(String::new(), records.iter())
    }

    /// The keys that a replay's operations get.
    fn keys(recorded: &str, replayed: &str) -> Result<String> {
        let mut matchers = completed(recorded);
        let key = |digest: char| {
            matchers.begin(true);
            matchers.key_by_arguments(&digest.to_string(), "negotiate")
        };
        replayed.chars().map(key).collect()
    }

    fn keys_of_effects(recorded: &str, replayed: &str, how: &str) -> Result<String> {
        let mut matchers = completed(recorded);
        let mut keys = String::new();
        matchers.is_unordered = how == "overlapping";
        for digest in replayed.chars() {
            matchers.begin(how == "sequential");
            keys += &matchers.key_of_effect(&digest.to_string(), "charge")?;
            matchers.end();
        }
        matchers.check_effects().map(|()| keys.replace('#', ""))
    }

    #[test]
    fn an_effect_is_never_repeated_silently() {
        let cases: Vec<[String; 4]> =
            serde_json::from_str(include_str!("../../../../tests/effects.json")).unwrap();
        for [how, recorded, replayed, expected] in cases {
            let keys = keys_of_effects(&recorded, &replayed, &how);
            let outcome = keys
                .as_deref()
                .unwrap_or_else(|error| error.code().unwrap());
            assert_eq!(outcome, expected, "{how}: {recorded}, then {replayed}");
        }
    }

    #[test]
    fn a_request_finds_its_record_with_another_amount_or_in_another_order() {
        assert_eq!(keys("aab", "aaba").unwrap(), "#1#2#3#4");
        assert_eq!(keys("ab", "xyz").unwrap(), "#1#2#3");
        assert_eq!(keys("abc", "cxab").unwrap(), "#3#4#1#2");
        assert_eq!(keys("a", "ba").unwrap_err().code(), Some("replay_diverged"));
    }
}
