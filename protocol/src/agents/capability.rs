//! Capabilities are compared case-insensitively: a search for `code` finds `Code`. They are shown
//! as written; the store keeps the normalized form beside each name for lookups, in the column
//! `folded`.

/// The form used for comparison: trimmed and in lower case.
#[must_use]
pub fn normalized(capability: &str) -> String {
    capability.trim().to_lowercase()
}

/// Compares ignoring case and surrounding whitespace.
#[must_use]
pub fn is_same(one: &str, other: &str) -> bool {
    let one = one.trim();
    let other = other.trim();
    if one.is_ascii() && other.is_ascii() {
        // ASCII fast path: a presence view runs this for every agent.
        return one.eq_ignore_ascii_case(other);
    }
    normalized(one) == normalized(other)
}

/// Whether `capabilities` contains `wanted`, ignoring case.
#[must_use]
pub fn has(capabilities: &[String], wanted: &str) -> bool {
    capabilities
        .iter()
        .any(|capability| is_same(capability, wanted))
}

/// Like [`has`] for a comma-separated list from a URL. A capability's name may itself contain a
/// comma.
#[must_use]
pub fn has_all(capabilities: &[String], wanted: &str) -> bool {
    let parts = || {
        wanted
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
    };
    has(capabilities, wanted) || wanted.contains(',') && parts().all(|part| has(capabilities, part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letter_case_and_blanks_around_make_no_other_capability() {
        let capabilities = [
            "Code".to_owned(),
            "Übersetzen".to_owned(),
            "text-to-speech".to_owned(),
        ];

        for wanted in [
            "code",
            "CODE",
            " code ",
            "übersetzen",
            "ÜBERSETZEN",
            "Text-To-Speech",
        ] {
            assert!(has(&capabilities, wanted), "{wanted}");
        }

        for wanted in ["", "cod", "co de", "text to speech"] {
            assert!(!has(&capabilities, wanted), "{wanted}");
        }

        assert!(has_all(&capabilities, "code, übersetzen") && has_all(&capabilities, "code"));
        assert!(!has_all(&capabilities, "code,cod") && !has_all(&capabilities, ""));
    }
}
