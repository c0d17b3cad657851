//! Recognises a name that is another spelling of a known name, or a typo of it.
//!
//! A misnamed parameter or field is rejected with a suggestion, and is never corrected. For example,
//! `prize` may be a typo of `price`, but may also be another system's field.

/// How many typos a name may contain, as pairs of (minimum name length, maximum edit distance).
const TYPO_TOLERANCE: [(usize, usize); 2] = [(9, 2), (5, 1)];

/// Longer names are not compared.
const NAME_BYTES_MAX: usize = 64;

/// The body fields that affect a cost, a permission or what is stored, each with its normalised
/// synonyms. A synonym is never accepted, but its error suggests the field.
const CRITICAL_FIELDS: &[(&str, &str)] = &[
    ("base_price", "price"),
    (
        "dedup_key",
        "deduplicationkey deduplicationid dedupid idempotencykey",
    ),
    (
        "expires_at",
        "expires expiry expiration expiresin ttl validuntil",
    ),
    (
        "input",
        "payload prompt params parameters arguments args data",
    ),
    ("key", "idempotencykey"),
    ("max_price", "budget maxcost pricemax pricelte maxbudget"),
    ("member_agent_ids", "memberids agentids agents"),
    ("output", "response answer content text data value"),
    ("price", "cost amount"),
    ("provider_agent_id", "provider providerid agentid"),
    ("reason", "err exception cause"),
    (
        "reference",
        "ref externalid externalreference transactionid invoice invoiceid",
    ),
    ("scopes", "permissions permission"),
    ("visible_to", "visibility"),
];

/// Normalises to lowercase letters and digits, so `maxPrice`, `max-price` and `max_price[]` are
/// equal.
fn normalize(name: &str) -> String {
    name.chars()
        .filter(|letter| letter.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect()
}

/// Returns the singular of a normalised name.
fn singular(normalized: &str) -> String {
    match (normalized.strip_suffix("ies"), normalized.strip_suffix('s')) {
        (Some(stem), _) => format!("{stem}y"),
        (None, Some(stem)) if !stem.ends_with(['s', 'u']) => stem.to_owned(),
        _ => normalized.to_owned(),
    }
}

/// Whether two names differ only in case, punctuation or plural.
#[must_use]
pub fn is_spelling_variant(written: &str, name: &str) -> bool {
    written.len() <= NAME_BYTES_MAX && singular(&normalize(written)) == singular(&normalize(name))
}

/// Whether two words differ by at most a typo.
#[must_use]
pub fn is_within_one_edit(written: &str, word: &str) -> bool {
    edit_distance(written, word) <= 1
}

/// How many characters must be added, removed, replaced or swapped to turn one word into the other.
#[must_use]
pub fn edit_distance(written: &str, word: &str) -> usize {
    strsim::osa_distance(written, word)
}

/// Returns the known name of which `written` is another spelling or a typo, if there is one.
#[must_use]
pub fn suggest_name<'a>(
    written: &str,
    mut known_names: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    if written.len() > NAME_BYTES_MAX {
        return None;
    }

    let written = normalize(written);
    let is_typo = |name: &&str| {
        let name = normalize(name);
        let length = name.chars().count().max(written.chars().count());
        TYPO_TOLERANCE
            .iter()
            .find(|(min_length, _)| length >= *min_length)
            .is_some_and(|(_, max_distance)| edit_distance(&name, &written) <= *max_distance)
    };

    known_names
        .clone()
        .find(|name| is_spelling_variant(&written, name))
        .or_else(|| known_names.find(is_typo))
}

/// Works like [`suggest_name`] for the fields of a request body, and also knows the synonyms in
/// `CRITICAL_FIELDS`.
#[must_use]
pub fn suggest_body_field<'a>(
    written: &str,
    mut known_names: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    if written.len() > NAME_BYTES_MAX {
        return None;
    }

    let normalized = normalize(written);
    let has_this_synonym = |name: &&str| {
        CRITICAL_FIELDS.iter().any(|(field, synonyms)| {
            field == name && synonyms.split(' ').any(|synonym| synonym == normalized)
        })
    };
    suggest_name(written, known_names.clone()).or_else(|| known_names.find(has_this_synonym))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 6] = [
        "capability",
        "max_price",
        "limit",
        "status",
        "sort_by",
        "price",
    ];

    #[test]
    fn other_spellings_and_typos_get_a_suggestion() {
        for (written, name) in [
            ("capabilities", "capability"),
            ("Capability", "capability"),
            ("capabilities[]", "capability"),
            ("maxPrice", "max_price"),
            ("max-price", "max_price"),
            ("prize", "price"),
            ("limt", "limit"),
            ("capabilty", "capability"),
            ("satus", "status"),
        ] {
            assert_eq!(
                suggest_name(written, KNOWN.into_iter()),
                Some(name),
                "{written}"
            );
        }
    }

    #[test]
    fn another_word_gets_no_suggestion() {
        let long = "price".repeat(20);
        for written in [
            "",
            "x",
            "_",
            "utm_source",
            "per_page",
            "cost",
            long.as_str(),
        ] {
            assert_eq!(suggest_name(written, KNOWN.into_iter()), None, "{written}");
        }
    }

    #[test]
    fn in_a_body_only_critical_fields_are_known_by_their_synonyms() {
        let found = |written| suggest_body_field(written, KNOWN.into_iter());
        assert_eq!(
            [found("cost"), found("budget")],
            [Some("price"), Some("max_price")]
        );
        assert_eq!(
            [found("prize"), found("sortBy")],
            [Some("price"), Some("sort_by")]
        );
        assert_eq!([found("state"), found("size"), found("order")], [None; 3]);
    }
}
