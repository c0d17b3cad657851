//! Validates and normalises the names of hosted agent classes and their instances.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

const CLASS_BYTES_MAX: usize = 128;
/// Maximum length of an instance name.
const NAME_BYTES_MAX: usize = 1_024;

/// The error for an invalid class name.
pub const INVALID_CLASS_NAME: &str =
    "a class name must have 1 to 128 letters, digits, hyphens or underscores";
/// The error for an invalid instance name.
pub const INVALID_INSTANCE_NAME: &str =
    "an agent name must have 1 to 1024 bytes without control characters";

/// Identifies one instance of a hosted agent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct InstanceKey {
    /// The class name in its normalised form.
    pub class: SmolStr,
    pub name: SmolStr,
}

impl std::fmt::Display for InstanceKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.class, self.name)
    }
}

/// Normalises a class name to its URL form, so that `ChatAgent` becomes `chat-agent`. Some versions
/// of Cloudflare's clients send the name unchanged.
#[must_use]
pub fn normalize_class(name: &str) -> Option<SmolStr> {
    let is_name = !name.is_empty()
        && name.len() <= CLASS_BYTES_MAX
        && name
            .chars()
            .all(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_' | '$'));
    let class = to_kebab_case(name);
    (is_name && !class.is_empty()).then(|| class.into())
}

fn to_kebab_case(name: &str) -> String {
    if name == name.to_uppercase() && name != name.to_lowercase() {
        return name.to_lowercase().replace('_', "-");
    }

    let mut out = String::with_capacity(name.len() + 4);
    for letter in name.chars() {
        match letter {
            'A'..='Z' => out.extend(['-', letter.to_ascii_lowercase()]),
            '_' => out.push('-'),
            letter => out.push(letter),
        }
    }

    let out = if name.starts_with(|first: char| first.is_ascii_uppercase()) {
        &out[1..]
    } else {
        &out
    };
    out.strip_suffix('-').unwrap_or(out).to_owned()
}

/// Validates an instance name.
#[must_use]
pub fn validate_instance(name: &str) -> Option<SmolStr> {
    (!name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control))
        .then(|| name.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_called_as_clients_write_them() {
        for (written, expected) in [
            ("ChatAgent", "chat-agent"),
            ("chat-agent", "chat-agent"),
            ("LOUD_AGENT", "loud-agent"),
            ("AIAssistant", "a-i-assistant"),
            ("my_agent", "my-agent"),
            ("Agent2", "agent2"),
            ("counter_", "counter"),
        ] {
            assert_eq!(
                normalize_class(written).as_deref(),
                Some(expected),
                "{written}"
            );
        }

        for written in ["", "a b", "a/b", "a.b", "-", "\u{0}", &"a".repeat(129)] {
            assert_eq!(normalize_class(written), None, "{written:?}");
        }
    }

    #[test]
    fn instances_may_be_called_anything_that_can_be_seen() {
        assert!(validate_instance("Räume für alle / 1").is_some());
        assert!(
            [String::new(), "a\nb".into(), "a".repeat(1_025)]
                .iter()
                .all(|name| validate_instance(name).is_none())
        );
    }
}
