//! Channel name patterns: `*` matches any run without `/`, `**` any run, and a backslash escapes
//! the next character.
//!
//! Matching never backtracks: a bit set tracks all pattern positions at once, so time grows with
//! the lengths of name and pattern, not with their product.

use super::names::{CHANNEL_CHARS_MAX, is_printable};

pub const PATTERN_CHARS_MAX: usize = CHANNEL_CHARS_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern(Box<[Part]>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Char(char),
    /// Any run without `/`.
    Run,
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a pattern must have 1 to 256 printable characters")]
pub struct InvalidPattern;

/// The active match states: bit `n` is set if the input so far can match the first `n` parts.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Places([u64; WORDS]);

/// Enough for one bit per pattern part, plus the end state.
const WORDS: usize = PATTERN_CHARS_MAX / 64 + 1;

impl Places {
    fn insert(&mut self, place: usize) {
        self.0[place / 64] |= 1 << (place % 64);
    }

    fn has(&self, place: usize) -> bool {
        self.0[place / 64] & 1 << (place % 64) != 0
    }

    fn both(mut self, other: &Self) -> Self {
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(word, other)| *word &= other);
        self
    }

    fn either(mut self, other: &Self) -> Self {
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(word, other)| *word |= other);
        self
    }

    /// Advances every state by one part.
    fn next(mut self) -> Self {
        let mut carried = 0;
        for word in &mut self.0 {
            (carried, *word) = (*word >> 63, *word << 1 | carried);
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
                ('\\', _) => Part::Char(characters.next().unwrap_or('\\')),
                ('*', Some(Part::Run | Part::Any)) => {
                    parts.pop();
                    Part::Any
                }
                ('*', _) => Part::Run,
                (other, _) => Part::Char(other),
            };
            parts.push(part);
        }

        Ok(Self(parts.into()))
    }

    /// The only name that a pattern without wildcards matches.
    #[must_use]
    pub fn literal(&self) -> Option<String> {
        let character = |part: &Part| match part {
            Part::Char(character) => Some(*character),
            Part::Run | Part::Any => None,
        };
        self.0.iter().map(character).collect()
    }

    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        self.takes(name.chars().map(Part::Char))
    }

    /// Whether this matches every name that `other` does. Conservative: it compares part by part.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.takes(other.0.iter().copied())
    }

    fn takes(&self, mut read: impl Iterator<Item = Part>) -> bool {
        // Fast path: most mismatches are in the literal prefix.
        let mut parts = self.0.iter().enumerate();
        let wide = loop {
            match parts.next() {
                Some((_, Part::Char(character))) if read.next() == Some(Part::Char(*character)) => {
                }
                Some((_, Part::Char(_))) => return false,
                Some((at, _)) => break at,
                None => return read.next().is_none(),
            }
        };

        let mut runs = Places::default();
        let mut any = Places::default();
        let mut characters = Vec::new();
        for (at, part) in self.0.iter().enumerate().skip(wide) {
            match part {
                Part::Run => runs.insert(at),
                Part::Any => any.insert(at),
                Part::Char(character) => characters.push((*character, at)),
            }
        }

        characters.sort_unstable();
        let all = runs.either(&any);
        let mut places_of: Vec<(char, Places)> = Vec::new();
        for (character, at) in characters {
            if places_of.last().is_none_or(|(last, _)| *last != character) {
                places_of.push((character, Places::default()));
            }
            if let Some((_, places)) = places_of.last_mut() {
                places.insert(at);
            }
        }

        // A wildcard also matches the empty string. Wildcards are never adjacent, so one step
        // suffices.
        let past_empty_runs = |places: Places| places.either(&places.both(&all).next());
        let mut places = Places::default();
        places.insert(wide);
        places = past_empty_runs(places);

        for part in read {
            let stays = if matches!(part, Part::Any | Part::Char('/')) {
                &any
            } else {
                &all
            };
            let mut next = places.both(stays);
            if let Part::Char(character) = part
                && let Ok(found) =
                    places_of.binary_search_by_key(&character, |(character, _)| *character)
            {
                next = next.either(&places.both(&places_of[found].1).next());
            }

            places = past_empty_runs(next);
            if places == Places::default() {
                return false;
            }
        }

        places.has(self.0.len())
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
    fn tried(parts: &[Part], name: &[char]) -> bool {
        match (parts.first(), name.first()) {
            (None, rest) => rest.is_none(),
            (Some(Part::Char(wanted)), Some(next)) => {
                wanted == next && tried(&parts[1..], &name[1..])
            }
            (Some(Part::Char(_)), None) => false,
            (Some(run), next) => {
                let may_stay = next.is_some_and(|next| *run == Part::Any || *next != '/');
                tried(&parts[1..], name) || may_stay && tried(parts, &name[1..])
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: proptest::test_runner::RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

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
