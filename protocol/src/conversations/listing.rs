//! Searches an owner's conversations by title, and tells whether a list of them has changed.

use sha2::{Digest, Sha256};

use super::conversation::Conversation;
use super::request::TITLE_CHARS_MAX;
use crate::base::text::hex;

/// Finds the titles that have all its words, in any case and order.
#[derive(Clone, Debug)]
pub struct TitleSearch {
    words: Vec<String>,
}

impl TitleSearch {
    /// `None` for a text without words, which finds all.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        let words: Vec<_> = text
            .split_whitespace()
            .take(TITLE_CHARS_MAX)
            .map(without_case)
            .collect();
        (!words.is_empty()).then_some(Self { words })
    }

    #[must_use]
    pub fn finds(&self, title: &str) -> bool {
        let title = without_case(title);
        self.words.iter().all(|word| title.contains(word.as_str()))
    }
}

/// Upper case, since the lower case of a Greek sigma depends on its place in the word, and `ß` has
/// no other.
fn without_case(text: &str) -> String {
    text.to_uppercase()
}

/// Changes when a listed conversation gets a turn or is patched, and when one is added or deleted.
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
        let finds = |text, title| TitleSearch::new(text).unwrap().finds(title);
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
