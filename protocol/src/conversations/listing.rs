//! Searches an owner's conversations by title, and detects whether a list of conversations has
//! changed.
//!
//! A conversation's `patched_version` changes when the conversation is edited, for example when it
//! gets a new title.

use sha2::{Digest, Sha256};

use super::conversation::Conversation;
use super::request::TITLE_CHARS_MAX;
use crate::base::text::hex;

/// A search for the titles that contain all of the given words, in any order and ignoring case.
#[derive(Clone, Debug)]
pub struct TitleSearch {
    words: Vec<String>,
}

impl TitleSearch {
    /// Returns `None` for a text without words, which would match every title.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        let words: Vec<_> = text
            .split_whitespace()
            .take(TITLE_CHARS_MAX)
            .map(fold_case)
            .collect();
        (!words.is_empty()).then_some(Self { words })
    }

    #[must_use]
    pub fn matches(&self, title: &str) -> bool {
        let title = fold_case(title);
        self.words.iter().all(|word| title.contains(word.as_str()))
    }
}

/// Prepares a text for a case-insensitive comparison. It converts to upper case rather than lower
/// case, for two reasons. The Greek sigma has two lower-case forms, depending on its position in
/// the word. Also, `ß` and `ss` become equal only in upper case.
fn fold_case(text: &str) -> String {
    text.to_uppercase()
}

/// Returns a hash of the list. The hash changes when a conversation is added or deleted. It also
/// changes when a listed conversation is edited or gets a new turn.
#[must_use]
pub fn revision(listed: &[Conversation], total: u64) -> String {
    let mut hash = Sha256::new().chain_update(total.to_le_bytes());
    for conversation in listed {
        hash.update(conversation.last_turn.as_bytes());
        hash.update(conversation.patched_version.to_le_bytes());
    }
    hex(&hash.finalize()[..12])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_finds_all_its_words_in_any_case_and_order() {
        let finds = |text, title| TitleSearch::new(text).unwrap().matches(title);
        assert!(
            finds("lisbon TRIP", "A trip to Lisbon") && finds("ÜBER strasse", "über die Straße")
        );
        assert!(finds("100%", "100% sure") && finds("東京", "東京の天気"));
        assert!(
            !finds("trip rome", "A trip to Lisbon")
                && !finds("%", "anything")
                && !finds("a_c", "abc")
        );
        assert!(TitleSearch::new(" \t").is_none());
    }
}
