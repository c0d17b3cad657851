//! Matches channel names against patterns. `*` matches any text without `/`, `**` matches any text,
//! and a backslash escapes the next character.
//!
//! Matching never backtracks. A bit set tracks all positions in the pattern at once, so the time
//! grows with the sum of the lengths of the name and the pattern, not with their product.

use super::names::{CHANNEL_CHARS_MAX, is_printable};

pub const PATTERN_CHARS_MAX: usize = CHANNEL_CHARS_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern(Box<[PatternPart]>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PatternPart {
    Char(char),
    /// `*`, which matches any text without `/`.
    Star,
    /// `**`, which matches any text.
    DoubleStar,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a pattern must have 1 to 256 printable characters")]
pub struct InvalidPattern;

/// The positions in a pattern that matching has reached, as a bit set. A pattern consists of
/// *parts*, each of which is a character or a wildcard. Bit `n` is set if the input so far matches
/// the first `n` parts.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct MatchStates([u64; WORDS]);

/// The number of 64-bit words in `MatchStates`. There is one bit for each part of the longest
/// pattern, and one for the pattern's end.
const WORDS: usize = PATTERN_CHARS_MAX / 64 + 1;

impl MatchStates {
    fn insert(&mut self, state: usize) {
        self.0[state / 64] |= 1 << (state % 64);
    }

    fn contains(&self, state: usize) -> bool {
        self.0[state / 64] & 1 << (state % 64) != 0
    }

    fn intersection(mut self, other: &Self) -> Self {
        for (word, other) in self.0.iter_mut().zip(other.0) {
            *word &= other;
        }
        self
    }

    fn union(mut self, other: &Self) -> Self {
        for (word, other) in self.0.iter_mut().zip(other.0) {
            *word |= other;
        }
        self
    }

    /// Moves every active position to the next part of the pattern, by shifting all bits by one.
    fn advance(mut self) -> Self {
        let mut carried = 0;
        for word in &mut self.0 {
            let top_bit = *word >> 63;
            *word = (*word << 1) | carried;
            carried = top_bit;
        }
        self
    }
}

impl Pattern {
    pub fn parse(text: &str) -> Result<Self, InvalidPattern> {
        let length = text.chars().count();
        if length == 0 || length > PATTERN_CHARS_MAX || !text.chars().all(is_printable) {
            return Err(InvalidPattern);
        }

        let mut parts = Vec::with_capacity(length);
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let part = match (character, parts.last()) {
                // A trailing backslash is literal.
                ('\\', _) => PatternPart::Char(characters.next().unwrap_or('\\')),
                ('*', Some(PatternPart::Star | PatternPart::DoubleStar)) => {
                    parts.pop();
                    PatternPart::DoubleStar
                }
                ('*', _) => PatternPart::Star,
                (other, _) => PatternPart::Char(other),
            };
            parts.push(part);
        }

        Ok(Self(parts.into()))
    }

    /// Returns the only name that the pattern matches, or `None` if it has a wildcard.
    #[must_use]
    pub fn literal(&self) -> Option<String> {
        let character = |part: &PatternPart| match part {
            PatternPart::Char(character) => Some(*character),
            PatternPart::Star | PatternPart::DoubleStar => None,
        };
        self.0.iter().map(character).collect()
    }

    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        self.accepts(name.chars().map(PatternPart::Char))
    }

    /// Returns whether this pattern matches every name that the pattern `other` matches. For
    /// example, `chat/**` covers `chat/*`.
    ///
    /// The check is conservative, because it only compares the patterns part by part. A result of
    /// `true` is always correct, but the result may be `false` for a pattern that does cover
    /// `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.accepts(other.0.iter().copied())
    }

    /// Returns whether the pattern matches `input`, which is either a name or another pattern.
    ///
    /// The literal prefix is compared directly. After the prefix, a bit set holds every position in
    /// the pattern that the input so far could have reached, and each input part updates the whole
    /// set.
    fn accepts(&self, mut input: impl Iterator<Item = PatternPart>) -> bool {
        // Most mismatches are in the literal prefix, so that is checked first.
        let mut parts = self.0.iter().enumerate();
        let first_wildcard = loop {
            match parts.next() {
                Some((_, PatternPart::Char(character)))
                    if input.next() == Some(PatternPart::Char(*character)) => {}
                Some((_, PatternPart::Char(_))) => return false,
                Some((index, _)) => break index,
                None => return input.next().is_none(),
            }
        };

        // Group the remaining positions by what they match.
        let mut stars = MatchStates::default();
        let mut double_stars = MatchStates::default();
        let mut characters = Vec::new();
        for (index, part) in self.0.iter().enumerate().skip(first_wildcard) {
            match part {
                PatternPart::Star => stars.insert(index),
                PatternPart::DoubleStar => double_stars.insert(index),
                PatternPart::Char(character) => characters.push((*character, index)),
            }
        }

        characters.sort_unstable();
        let wildcards = stars.union(&double_stars);
        let mut states_by_character: Vec<(char, MatchStates)> = Vec::new();
        for (character, index) in characters {
            if states_by_character
                .last()
                .is_none_or(|(last, _)| *last != character)
            {
                states_by_character.push((character, MatchStates::default()));
            }
            if let Some((_, states)) = states_by_character.last_mut() {
                states.insert(index);
            }
        }

        // A wildcard can match the empty string. So whenever matching has reached a wildcard, it
        // has also reached the position after that wildcard. Adding those positions once is enough,
        // because a pattern never has two wildcards in a row.
        let skip_empty_wildcards =
            |states: MatchStates| states.union(&states.intersection(&wildcards).advance());
        let mut states = MatchStates::default();
        states.insert(first_wildcard);
        states = skip_empty_wildcards(states);

        for part in input {
            // A wildcard can match more input, so its position stays active. However, `*` cannot
            // match a `/`. Nor can it match a `**`, which occurs in the input if the input is
            // itself a pattern.
            let absorbing = if matches!(part, PatternPart::DoubleStar | PatternPart::Char('/')) {
                &double_stars
            } else {
                &wildcards
            };
            let mut next = states.intersection(absorbing);
            if let PatternPart::Char(character) = part
                && let Ok(found) = states_by_character
                    .binary_search_by_key(&character, |(character, _)| *character)
            {
                next = next.union(&states.intersection(&states_by_character[found].1).advance());
            }

            states = skip_empty_wildcards(next);
            if states == MatchStates::default() {
                return false;
            }
        }

        states.contains(self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pattern(text: &str) -> Pattern {
        Pattern::parse(text).unwrap()
    }

    #[test]
    fn names_fit_patterns() {
        for (text, names, others) in [
            (
                "room",
                &["room"][..],
                &["", "Room", "room1", "roo", "room/1"][..],
            ),
            (
                "room/*",
                &["room/", "room/1", "room/a b"],
                &["room", "room/1/2", "rooms/1"],
            ),
            ("room/**", &["room/", "room/1/2"], &["room"]),
            ("**", &["a", "a/b", "/"], &[]),
            ("*", &["a", ""], &["a/b"]),
            (
                "devices/*/events",
                &["devices/7/events"],
                &["devices/7/8/events", "devices/events"],
            ),
            (
                "fleet/sensor-*/telemetry",
                &["fleet/sensor-1/telemetry"],
                &["fleet/other-1/telemetry"],
            ),
            ("a**b*c", &["abc", "a/xb-c", "ab/bc"], &["ab/c", "abcd"]),
            (r"a\*b", &["a*b"], &["axb"]),
            (r"a\\b", &[r"a\b"], &[r"a\\b"]),
            ("***", &["a/b"], &[]),
            ("é*", &["é", "éß"], &["e"]),
        ] {
            names
                .iter()
                .for_each(|name| assert!(pattern(text).matches(name), "{text} {name}"));
            others
                .iter()
                .for_each(|name| assert!(!pattern(text).matches(name), "{text} {name}"));
        }

        for invalid in ["", "a\nb", &"a".repeat(257)] {
            assert!(Pattern::parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn escaped_stars_make_a_literal_name() {
        for (text, name) in [
            (r"calc/2\*3", Some("calc/2*3")),
            (r"\*\*", Some("**")),
            (r"a\\\*", Some(r"a\*")),
            (r"a\\*", None),
            (r"calc/2\*3/*", None),
        ] {
            assert_eq!(pattern(text).literal().as_deref(), name, "{text}");
        }
    }

    #[test]
    fn a_pattern_covers_what_lies_in_it() {
        for (outer, inner, covered) in [
            ("**", "**", true),
            ("room/*", "room/*", true),
            ("room/**", "room/*/x", true),
            ("room/*", "room/a*", true),
            ("room/*", "room/**", false),
            ("room/*", "*", false),
            ("room/a*", "room/*", false),
            ("room/1", "room/*", false),
            ("*", "**", false),
        ] {
            assert_eq!(
                pattern(outer).covers(&pattern(inner)),
                covered,
                "{outer} {inner}"
            );
        }
    }

    #[test]
    fn no_name_takes_long() {
        // Tried one way after another, the first of these would not come to an end.
        let cruel = pattern(&"*a".repeat(128));
        let name = "a".repeat(256) + "b";
        assert!((0..1_000).all(|_| !cruel.matches(&name)));
    }

    /// A reference matcher that tries every possibility.
    fn tried(parts: &[PatternPart], name: &[char]) -> bool {
        match (parts.first(), name.first()) {
            (None, rest) => rest.is_none(),
            (Some(PatternPart::Char(wanted)), Some(next)) => {
                wanted == next && tried(&parts[1..], &name[1..])
            }
            (Some(PatternPart::Char(_)), None) => false,
            (Some(run), next) => {
                let may_stay =
                    next.is_some_and(|next| *run == PatternPart::DoubleStar || *next != '/');
                tried(&parts[1..], name) || may_stay && tried(parts, &name[1..])
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn it_finds_what_trying_everything_finds(text in "[ab/*]{1,9}", name in "[ab/]{0,9}", inner in "[ab/*]{1,6}") {
            let outer = pattern(&text);
            let characters: Vec<char> = name.chars().collect();
            prop_assert_eq!(outer.matches(&name), tried(&outer.0, &characters));
            let inner = pattern(&inner);
            prop_assert!(!outer.covers(&inner) || !inner.matches(&name) || outer.matches(&name));
        }
    }
}
