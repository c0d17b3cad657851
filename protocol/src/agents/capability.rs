//! Compares the names of capabilities, ignoring case, so that a search for `code` finds `Code`.
//! Names are displayed as they were written. For lookups, the store also saves each normalized name
//! in the column `folded`.

/// Returns the name trimmed and in lower case, which is how names are compared.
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
        // Avoid allocating for ASCII names, because a filtered presence subscription calls this for
        // every agent.
        return one.eq_ignore_ascii_case(other);
    }
    normalized(one) == normalized(other)
}

/// Returns whether `capabilities` contains `required`, ignoring case.
#[must_use]
pub fn has(capabilities: &[String], required: &str) -> bool {
    capabilities
        .iter()
        .any(|capability| is_same(capability, required))
}

/// Returns whether `capabilities` contains every name in `required`, ignoring case. `required` is a
/// comma-separated list from a URL. A name may itself contain a comma, so the entire text is also
/// tried as one name.
#[must_use]
pub fn has_all(capabilities: &[String], required: &str) -> bool {
    let parts = || {
        required
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
    };
    has(capabilities, required)
        || required.contains(',') && parts().all(|part| has(capabilities, part))
}

/// Returns the names of which `required` consists, as [`has_all`] reads it for an agent with these
/// capabilities.
pub fn required_names<'a>(
    capabilities: &[String],
    required: &'a str,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let is_list = required.contains(',') && !has(capabilities, required);
    required
        .split(move |character: char| is_list && character == ',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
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
