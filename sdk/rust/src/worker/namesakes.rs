//! Decides which record belongs to which of the operations that share a name within a scope. It
//! does no I/O.
//!
//! While they begin in a fixed order, the nth gets the nth record. A step's function is a closure,
//! of which nothing can be compared. So once the order is known to vary, a replay of steps without
//! an id stops.

use std::collections::{HashMap, HashSet, VecDeque};

use super::records::{Record, Status};
use crate::error::{Error, Result};

#[derive(Default)]
pub struct Namesakes {
    stem: String,
    /// Whether one began, after other work, while another was open. That order need not come again.
    pub is_unordered: bool,
    /// Whether they are unordered steps without ids, at which a replay stops.
    pub is_ambiguous: bool,
    /// Whether one of the records began before the one before it had ended.
    has_overlapped: bool,
    /// The records' digests by their numbers, and the other way round. A checkpoint has no digests.
    recorded: HashMap<u32, Option<String>>,
    by_digest: HashMap<String, VecDeque<u32>>,
    taken: HashSet<u32>,
    /// The digests of records that operations with other arguments have taken.
    overruled: HashSet<String>,
    completed: HashSet<u32>,
    /// Whether one began after other work, or while another was open.
    may_be_parallel: bool,
    /// Whether an effect has found its arguments at another place.
    is_reordered: bool,
    /// The name of an effect that has found no record, and so was paid or sent in this attempt.
    new_effect: Option<String>,
    count: u32,
    open: u32,
    highest: u32,
}

impl Namesakes {
    pub fn new<'a>(stem: String, recorded: impl Iterator<Item = &'a Record>) -> Self {
        let mut namesakes = Self::default();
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

            namesakes.is_unordered |= state.unordered;
            namesakes.has_overlapped |=
                std::mem::replace(&mut last_order, *order).is_none_or(|last| *began < last);
            namesakes.highest = namesakes.highest.max(number);
            namesakes.recorded.insert(number, digest.clone());
            namesakes
                .completed
                .extend((*status == Status::Completed).then_some(number));
            if let Some(digest) = digest {
                namesakes
                    .by_digest
                    .entry(digest.clone())
                    .or_default()
                    .push_back(number);
            }
        }

        Self { stem, ..namesakes }
    }

    /// `is_anchored`: the operation begins right after another has begun or ended.
    pub fn begin(&mut self, is_anchored: bool) {
        self.is_unordered |= self.open > 0 && !is_anchored;
        self.may_be_parallel |= self.open > 0 || !is_anchored;
        self.open += 1;
        self.count += 1;
    }

    pub fn end(&mut self) {
        self.open = self.open.saturating_sub(1);
    }

    /// The key of the operation that has begun last.
    pub fn key_by_place(&mut self) -> String {
        if self.taken.contains(&self.count) {
            self.highest = self.highest.max(self.count) + 1;
            return self.take(self.highest);
        }
        self.take(self.count)
    }

    /// For sleeps, whose durations are often computed from the clock. So they tell apart only those
    /// that overlap.
    pub fn key_by_digest_or_place(&mut self, digest: &str) -> String {
        let own = self
            .recorded
            .get(&self.count)
            .filter(|_| !self.taken.contains(&self.count));
        let fits = own.is_some_and(|own| own.as_deref() == Some(digest));
        let found = if self.has_overlapped && !fits {
            self.first_untaken(digest)
        } else {
            None
        };

        match found {
            Some(number) => self.take(number),
            None => self.key_by_place(),
        }
    }

    /// While the order is fixed, an operation gets its place's record even with other arguments,
    /// which may come from a clock.
    pub fn key_by_arguments(&mut self, digest: &str, name: &str) -> Result<String> {
        let own = self
            .recorded
            .get(&self.count)
            .filter(|_| !self.taken.contains(&self.count))
            .cloned()
            .flatten();
        if own.as_deref() == Some(digest) {
            return Ok(self.take(self.count));
        }

        if self.overruled.contains(digest) {
            return Err(Error::diverged(format!(
                "the steps named '{name}' started in a different order than in an earlier attempt. To let \
                 a replay tell these steps apart, wrap each of them in an outer step that has a unique id"
            )));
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
        Ok(self.key_by_place())
    }

    /// For a charge or a message. Equal ones may take each other's records.
    pub fn key_of_effect(&mut self, digest: &str, name: &str) -> Result<String> {
        let is_taken = self.taken.contains(&self.count);
        let mut own =
            Some(self.count).filter(|place| !is_taken && self.recorded.contains_key(place));
        let fitting = own.filter(|own| self.recorded[own].as_deref() == Some(digest));
        if let Some(number) = fitting.or_else(|| self.first_untaken(digest)) {
            self.is_reordered |= fitting.is_none();
            return Ok(self.take(number));
        }

        // In sequential code, a match at another place was an accident, and has left another record
        // over.
        if is_taken && !self.may_be_parallel {
            own = self
                .recorded
                .keys()
                .copied()
                .filter(|number| !self.taken.contains(number))
                .min();
        }

        let order_varies = self.is_unordered || (self.may_be_parallel && self.is_reordered);
        if let Some(number) = own.filter(|_| !order_varies) {
            self.overruled.extend(self.recorded[&number].clone());
            return Ok(self.take(number));
        }
        if self.overruled.contains(digest) {
            return Err(repeated(name, "would repeat"));
        }

        self.new_effect = Some(name.to_owned());
        if own.is_none() {
            return Ok(self.key_by_place());
        }

        self.highest = self.highest.max(self.count) + 1;
        Ok(self.take(self.highest))
    }

    /// A new effect beside a completed one that nothing has claimed may be the same one with other
    /// arguments.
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
            return Err(Error::diverged(format!(
                "the steps named '{name}' can start in any order, so a replay cannot distinguish them: \
                 give each step an id"
            )));
        }
        Ok(self.key_by_place())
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

fn repeated(name: &str, what: &str) -> Error {
    Error::diverged(format!(
        "'{name}' {what} an operation that an earlier attempt already performed. The arguments or the \
         order of the calls changed between attempts. Compute changing arguments, such as timestamps, in \
         a step. If calls run in parallel, wrap each parallel branch in a step that has an id"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character stands for one operation's arguments.
    fn completed(recorded: &str) -> Namesakes {
        let record = |(place, digest): (usize, char)| Record {
            key: format!("#{}", place + 1),
            digest: Some(digest.into()),
            status: Status::Completed,
            ..Record::default()
        };
        let records: Vec<_> = recorded.char_indices().map(record).collect();
        Namesakes::new(String::new(), records.iter())
    }

    /// The keys that a replay's operations get.
    fn keys(recorded: &str, replayed: &str) -> Result<String> {
        let mut namesakes = completed(recorded);
        let key = |digest: char| {
            namesakes.begin(true);
            namesakes.key_by_arguments(&digest.to_string(), "negotiate")
        };
        replayed.chars().map(key).collect()
    }

    fn keys_of_effects(recorded: &str, replayed: &str, how: &str) -> Result<String> {
        let mut namesakes = completed(recorded);
        let mut keys = String::new();
        namesakes.is_unordered = how == "overlapping";
        for digest in replayed.chars() {
            namesakes.begin(how == "sequential");
            keys += &namesakes.key_of_effect(&digest.to_string(), "charge")?;
            namesakes.end();
        }
        namesakes.check_effects().map(|()| keys.replace('#', ""))
    }

    #[test]
    fn an_effect_is_never_repeated_silently() {
        let cases: Vec<[String; 4]> =
            serde_json::from_str(include_str!("../../../tests/effects.json")).unwrap();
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
