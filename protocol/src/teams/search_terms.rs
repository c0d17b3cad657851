//! Splits a team's knowledge entries into search terms. An entry is indexed under each word of its
//! topic and content, and under its complete topic.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use crate::base::json::Json;

/// Maximum terms indexed per entry. Later words are not searchable.
const TERMS_PER_ENTRY_MAX: usize = 500;
/// Maximum terms per query.
const TERMS_PER_QUERY_MAX: usize = 16;
/// Terms are truncated to this length.
const CHARS_MAX: usize = 60;

/// The stored body of a knowledge entry.
#[derive(Deserialize)]
struct StoredKnowledge {
    topic: String,
    content: Json,
}

/// Returns the search terms under which an entry is indexed.
#[must_use]
pub fn entry_terms(body: &Json) -> Vec<String> {
    let Ok(StoredKnowledge { topic, content }) = body.parse::<StoredKnowledge>() else {
        return Vec::new();
    };

    let mut terms = vec![topic_term(&topic)];
    let mut words = BTreeSet::new();
    add_words(&topic, &mut words);
    match content.parse::<Value>() {
        Ok(content) => add_json_words(&content, &mut words),
        // Parsing failed on an out-of-range number, so index the raw text.
        Err(_) => add_words(content.as_str(), &mut words),
    }

    terms.extend(words);
    terms
}

/// Returns the search terms of a query, which may give a topic, words or both. An entry must match
/// all of the terms.
#[must_use]
pub fn query_terms(topic: Option<&str>, words: Option<&str>) -> Vec<String> {
    let mut found = BTreeSet::new();
    add_words(words.unwrap_or_default(), &mut found);
    topic
        .map(topic_term)
        .into_iter()
        .chain(found)
        .take(TERMS_PER_QUERY_MAX)
        .collect()
}

/// Returns the search term for a complete topic, with case and whitespace normalised. The `=`
/// prefix distinguishes the term from single words.
fn topic_term(topic: &str) -> String {
    let words: Vec<String> = topic.split_whitespace().map(str::to_lowercase).collect();
    let plain = words.join(" ").replace(char::is_control, "");
    std::iter::once('=')
        .chain(plain.chars().take(CHARS_MAX))
        .collect()
}

fn add_json_words(value: &Value, words: &mut BTreeSet<String>) {
    match value {
        Value::String(text) => add_words(text, words),
        Value::Array(items) => {
            for item in items {
                add_json_words(item, words);
            }
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                add_words(name, words);
                add_json_words(value, words);
            }
        }
        Value::Number(number) => add_words(&number.to_string(), words),
        Value::Null | Value::Bool(_) => {}
    }
}

fn add_words(text: &str, words: &mut BTreeSet<String>) {
    for run in text
        .split(|letter: char| !letter.is_alphanumeric())
        .filter(|run| !run.is_empty())
    {
        // In scripts without spaces between words, each character is a term.
        let (single_characters, remaining_word): (Vec<char>, Vec<char>) =
            run.chars().partition(|letter| is_unspaced_script(*letter));
        let single_characters = single_characters.into_iter().map(String::from);
        let remaining_word: String = remaining_word
            .into_iter()
            .flat_map(char::to_lowercase)
            .take(CHARS_MAX)
            .collect();

        for word in single_characters.chain(Some(remaining_word).filter(|word| !word.is_empty())) {
            if words.len() >= TERMS_PER_ENTRY_MAX {
                return;
            }
            words.insert(word);
        }
    }
}

/// Returns whether the character belongs to Chinese, Japanese, Thai, Lao, Khmer or Burmese, which
/// have no spaces between words.
fn is_unspaced_script(letter: char) -> bool {
    matches!(letter,
        '\u{0E00}'..='\u{0EFF}' | '\u{1000}'..='\u{109F}' | '\u{1780}'..='\u{17FF}'
        | '\u{3040}'..='\u{30FF}' | '\u{3400}'..='\u{9FFF}' | '\u{20000}'..='\u{3FFFF}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(topic: &str, content: &str) -> Vec<String> {
        let topic = Json::from_value(topic);
        let body = format!("{{\"topic\":{},\"content\":{content}}}", topic.as_str());
        entry_terms(&serde_json::from_str(&body).unwrap())
    }

    fn finds(entry: &[String], topic: Option<&str>, words: Option<&str>) -> bool {
        query_terms(topic, words)
            .iter()
            .all(|term| entry.contains(term))
    }

    #[test]
    fn an_entry_is_found_by_its_topic_and_by_its_words() {
        let known = entry(
            "Deploy  notes",
            r#"{"how":["Run MIGRATE-first, über Nacht"],"port":4000,"ja":"世界地図"}"#,
        );

        for (topic, words) in [
            (Some("deploy notes"), None),
            (Some(" DEPLOY NOTES"), Some("migrate")),
            (None, Some("first migrate")),
            (None, Some("Über, nacht!")),
            (None, Some("4000")),
            (None, Some("地図")),
            (None, Some("notes how")),
        ] {
            assert!(finds(&known, topic, words), "{topic:?} {words:?}");
        }

        for (topic, words) in [
            (Some("deploy"), None),
            (None, Some("migrate never")),
            (Some("x"), Some("run")),
        ] {
            assert!(!finds(&known, topic, words), "{topic:?} {words:?}");
        }
    }

    #[test]
    fn terms_are_bounded_and_plain() {
        let text: Vec<String> = (0..9_000).map(|n| format!("w{n}")).collect();
        let known = entry("t\u{0}u", &format!("{:?}", text.join(" ")));
        assert_eq!(
            (known.len(), known[0].as_str()),
            (TERMS_PER_ENTRY_MAX + 1, "=tu")
        );
        assert_eq!(
            entry("t", &format!("{:?}", "x".repeat(5_000)))[2].len(),
            CHARS_MAX
        );
        assert!(entry("t", r#"[1e400,"word"]"#).contains(&"word".to_owned()));
        assert_eq!(
            query_terms(None, Some(&text.join(" "))).len(),
            TERMS_PER_QUERY_MAX
        );
        assert_eq!(entry_terms(&Json::null()), Vec::<String>::new());
    }
}
