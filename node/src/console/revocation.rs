//! Describes the keys and webhooks that the revocation of a credential has left or removed.

use serde_json::Value;

const LISTED_IDS_MAX: usize = 50;

/// The lists of a revocation's response, each with its description and its advice.
const LISTS: [(&str, &str, &str); 3] = [
    (
        "surviving_keys",
        "These keys were created with the token, and still work",
        "If the token has leaked, revoke them too, with `muster token revoke --derived`.",
    ),
    (
        "webhooks_to_review",
        "These webhooks still work, because Muster does not know which credential created them",
        "If the credential has leaked, review them.",
    ),
    (
        "removed_webhooks",
        "These webhooks were removed, because a revoked credential had created them",
        "If you still need them, create them again.",
    ),
];

/// Returns a paragraph for each list that the `response` to a revocation has.
pub fn describe_consequences(response: &Value) -> Vec<String> {
    let mut paragraphs = Vec::new();
    for (field, description, advice) in LISTS {
        let Some(ids) = response[field].as_array() else {
            continue;
        };

        let listed_ids: Vec<&str> = ids
            .iter()
            .filter_map(Value::as_str)
            .take(LISTED_IDS_MAX)
            .collect();
        let rest = match ids.len() - listed_ids.len() {
            0 => String::new(),
            count => format!(", and {count} more"),
        };
        paragraphs.push(format!(
            "{description}: {}{rest}. {advice}",
            listed_ids.join(", ")
        ));
    }
    paragraphs
}
