//! Compares a request's earlier messages with the *context* of a stored first turn. The context is
//! the list of earlier messages that the conversation has imported.

use std::collections::HashSet;

use super::history::ChatMessage;
use crate::base::json::Json;

/// Returns each message of a context, both as it is stored and parsed.
fn messages_of(context: Option<&Json>) -> Vec<(Json, ChatMessage)> {
    let stored: Vec<Json> = context
        .and_then(|context| context.parse().ok())
        .unwrap_or_default();

    let mut messages = Vec::new();
    for json in stored {
        let message = json.parse().unwrap_or_default();
        messages.push((json, message));
    }
    messages
}

/// Returns whether one of these texts is in none of the stored system messages.
#[must_use]
pub fn has_new_system_text(sent_texts: &[String], stored: Option<&Json>) -> bool {
    let mut stored_texts = HashSet::new();
    for (_, message) in messages_of(stored) {
        if message.is_system() {
            stored_texts.insert(message.text());
        }
    }
    sent_texts.iter().any(|text| !stored_texts.contains(text))
}

/// Returns the context for a turn that replaces a first turn, if the request has only the end of
/// that turn's context. A page that relies on the stored history sends only its last messages.
/// The request's own system messages take the place of the stored ones.
#[must_use]
pub fn restored_context(sent: Option<&Json>, stored: Option<&Json>) -> Option<Json> {
    let is_system = |(_, message): &(Json, ChatMessage)| message.is_system();
    let (sent_system, sent_chat): (Vec<_>, Vec<_>) =
        messages_of(sent).into_iter().partition(is_system);
    let (_, stored_chat): (Vec<_>, Vec<_>) = messages_of(stored).into_iter().partition(is_system);
    if sent_chat.len() >= stored_chat.len() {
        return None;
    }

    for ((_, sent), (_, stored)) in sent_chat.iter().rev().zip(stored_chat.iter().rev()) {
        if !sent.is_copy_of(stored) {
            return None;
        }
    }

    if sent_system.is_empty() {
        return stored.cloned();
    }
    let messages = sent_system.into_iter().chain(stored_chat);
    let messages: Vec<Json> = messages.map(|(json, _)| json).collect();
    Some(Json::from_value(&messages))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn context(messages: &[(&str, &str)]) -> Json {
        let message = |(role, id): &(&str, &str)| json!({ "id": id, "role": role, "parts": [] });
        Json::from_value(&messages.iter().map(message).collect::<Vec<Value>>())
    }

    #[test]
    fn only_the_end_of_the_stored_context_is_completed() {
        let (rule, new_rule) = (("system", "s"), ("system", "t"));
        let (question, answer) = (("user", "q"), ("assistant", "a"));
        let stored = context(&[rule, question, answer]);
        let restored =
            |sent: &[(&str, &str)]| restored_context(Some(&context(sent)), Some(&stored));

        assert_eq!(restored(&[]), Some(stored.clone()));
        assert_eq!(restored(&[answer]), Some(stored.clone()));
        assert_eq!(
            restored(&[new_rule, answer]),
            Some(context(&[new_rule, question, answer]))
        );
        assert_eq!(restored(&[question]), None);
        assert_eq!(restored(&[question, answer]), None);
    }
}
