//! Recognises misnamed parameters and fields: other spellings, typos, and the names that other APIs
//! use.
//!
//! An unambiguous alias in a query is accepted (`?per_page=` can mean only one thing). A typo is
//! refused and never guessed at (`prize` may be another system's field). Bodies are read under
//! their documented names only, because an idempotent repeat is compared byte for byte.

/// Typo tolerance: (minimum length of the name, letters that may differ).
const TYPO_TOLERANCE: [(usize, usize); 2] = [(9, 2), (5, 1)];

/// Longer names are not compared.
const NAME_BYTES_MAX: usize = 64;

/// Our names, each with its equivalents in other APIs.
const FOREIGN_ALIASES: &[(&str, &[&str])] = &[
    ("base_price", &["price"]),
    ("capability", &["skill", "skills"]),
    ("content", &["text", "message", "chunk", "delta"]),
    (
        "cursor",
        &[
            "nextcursor",
            "pagetoken",
            "nextpagetoken",
            "nexttoken",
            "startingafter",
            "continuationtoken",
            "after",
            "next",
            "nextpage",
            "marker",
        ],
    ),
    (
        "dedup_key",
        &["deduplicationkey", "deduplicationid", "dedupid"],
    ),
    (
        "expires_at",
        &[
            "expires",
            "expiry",
            "expiration",
            "expiresin",
            "ttl",
            "validuntil",
        ],
    ),
    (
        "from_agent_id",
        &["from", "fromagent", "sender", "senderid", "senderagentid"],
    ),
    (
        "input",
        &[
            "payload",
            "prompt",
            "params",
            "parameters",
            "arguments",
            "args",
            "data",
        ],
    ),
    (
        "limit",
        &[
            "perpage",
            "pagesize",
            "size",
            "count",
            "maxresults",
            "maxitems",
            "top",
            "take",
        ],
    ),
    (
        "max_price",
        &["budget", "maxcost", "pricemax", "pricelte", "maxbudget"],
    ),
    ("member_agent_ids", &["memberids", "agentids", "agents"]),
    ("min_price", &["mincost", "pricemin", "pricegte"]),
    (
        "min_reputation",
        &["reputation", "minrating", "rating", "minscore"],
    ),
    ("offset", &["skip"]),
    (
        "output",
        &["response", "answer", "content", "text", "data", "value"],
    ),
    (
        "online_only",
        &["online", "isonline", "onlyonline", "connected"],
    ),
    (
        "period",
        &["range", "timerange", "timeframe", "timespan", "window"],
    ),
    ("price", &["cost", "amount"]),
    ("provider_agent_id", &["provider", "providerid", "agentid"]),
    ("q", &["query", "search", "words"]),
    ("reason", &["err", "exception", "cause"]),
    (
        "reference",
        &[
            "ref",
            "externalid",
            "externalreference",
            "transactionid",
            "invoice",
            "invoiceid",
        ],
    ),
    ("role", &["as", "side"]),
    ("scopes", &["permissions", "permission"]),
    ("sort_by", &["sort", "order", "orderby", "ordering"]),
    ("status", &["state"]),
    ("visible_to", &["visibility"]),
    (
        "to_agent_id",
        &[
            "to",
            "toagent",
            "recipient",
            "recipientid",
            "recipientagentid",
        ],
    ),
];

/// A body that uses a foreign alias for one of these fields is rejected: ignoring it would change a
/// cost, a permission or what is stored. Other unknown fields may be meant for another system.
const CRITICAL_FIELDS: &[&str] = &[
    "base_price",
    "dedup_key",
    "expires_at",
    "input",
    "max_price",
    "member_agent_ids",
    "output",
    "price",
    "provider_agent_id",
    "reason",
    "reference",
    "scopes",
    "visible_to",
];

/// Pagination parameters of other APIs, with the values that mean the first page (counted from 0 or
/// 1).
const PAGINATION_PARAMS: &[(&str, &[&str])] = &[
    (
        "1",
        &[
            "page",
            "pagenumber",
            "pageno",
            "pagenum",
            "pageindex",
            "currentpage",
            "startindex",
        ],
    ),
    ("0", &["offset", "skip", "pageoffset"]),
];

/// The known name that the client probably meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Suggestion<'a> {
    /// The canonical name.
    pub name: &'a str,
    /// How the name was found.
    pub by: Likeness,
}

/// How a name matched the known one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Likeness {
    /// The same word in another spelling.
    Spelling,
    /// An alias from other APIs, where it may mean something else.
    OtherWord,
    /// A letter or two are wrong.
    Typo,
}

/// Whether a pagination parameter asks for a page after the first; `None` for other parameters.
#[must_use]
pub fn asks_for_later_page(written: &str, value: &str) -> Option<bool> {
    let name = letters(written);
    let (first, _) = PAGINATION_PARAMS
        .iter()
        .find(|(_, names)| names.contains(&name.as_str()))?;
    let number = value.trim_start_matches('0');
    Some(!number.is_empty() && number != *first && number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Normalises to lowercase letters and digits, so `maxPrice`, `max-price` and `max_price[]` are
/// equal.
fn letters(name: &str) -> String {
    name.chars()
        .filter(|letter| letter.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect()
}

/// The singular form.
fn singular(letters: &str) -> String {
    match (letters.strip_suffix("ies"), letters.strip_suffix('s')) {
        (Some(stem), _) => format!("{stem}y"),
        (None, Some(stem)) if !stem.ends_with(['s', 'u']) => stem.to_owned(),
        _ => letters.to_owned(),
    }
}

/// Like [`meant`] for a body, where a foreign alias may really be another system's field.
#[must_use]
pub fn meant_in_body<'a>(
    written: &str,
    known: impl Iterator<Item = &'a str> + Clone,
) -> Option<Suggestion<'a>> {
    let found = meant(written, known)?;
    (found.by != Likeness::OtherWord || CRITICAL_FIELDS.contains(&found.name)).then_some(found)
}

/// Whether two names differ only in case, punctuation or plural.
#[must_use]
pub fn is_spelling(written: &str, name: &str) -> bool {
    written.len() <= NAME_BYTES_MAX && singular(&letters(written)) == singular(&letters(name))
}

/// Whether two words differ by at most a typo.
#[must_use]
pub fn is_nearly(written: &str, word: &str) -> bool {
    edits(written, word) <= 1
}

/// How many characters must be added, removed, replaced or swapped to turn one word into the other.
#[must_use]
pub fn edits(written: &str, word: &str) -> usize {
    strsim::osa_distance(written, word)
}

/// The known name that `written` probably means, if any.
#[must_use]
pub fn meant<'a>(
    written: &str,
    known: impl Iterator<Item = &'a str> + Clone,
) -> Option<Suggestion<'a>> {
    if written.len() > NAME_BYTES_MAX {
        return None;
    }

    let written = letters(written);
    let found = |by| move |name: &'a str| Suggestion { name, by };
    let spelt = |name: &&str| singular(&letters(name)) == singular(&written);
    let called = |name: &&str| {
        let others = FOREIGN_ALIASES.iter().find(|(here, _)| here == name);
        others.is_some_and(|(_, others)| others.contains(&written.as_str()))
    };

    let slipped = |name: &&str| {
        let name = letters(name);
        let length = name.chars().count().max(written.chars().count());
        let most = TYPO_TOLERANCE
            .iter()
            .find(|(letters, _)| length >= *letters)
            .map_or(0, |(_, slips)| *slips);
        most > 0 && strsim::osa_distance(&name, &written) <= most
    };

    let spelling = known.clone().find(spelt).map(found(Likeness::Spelling));
    let other_word = || known.clone().find(called).map(found(Likeness::OtherWord));
    spelling
        .or_else(other_word)
        .or_else(|| known.clone().find(slipped).map(found(Likeness::Typo)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 8] = [
        "capability",
        "max_price",
        "online_only",
        "limit",
        "cursor",
        "status",
        "sort_by",
        "price",
    ];

    fn found(written: &str) -> Option<(&'static str, bool)> {
        meant(written, KNOWN.into_iter()).map(|meant| (meant.name, meant.by != Likeness::Typo))
    }

    #[test]
    fn spellings_and_other_words_are_certain() {
        for (written, name) in [
            ("capabilities", "capability"),
            ("Capability", "capability"),
            ("capabilities[]", "capability"),
            ("maxPrice", "max_price"),
            ("max-price", "max_price"),
            ("online", "online_only"),
            ("onlineOnly", "online_only"),
            ("per_page", "limit"),
            ("status[]", "status"),
            ("state", "status"),
            ("orderBy", "sort_by"),
            ("prices", "price"),
        ] {
            assert_eq!(found(written), Some((name, true)), "{written}");
        }
    }

    #[test]
    fn the_first_part_of_a_list_is_known_from_later_ones() {
        for (name, value, later) in [
            ("page", "1", Some(false)),
            ("page", "0", Some(false)),
            ("page[number]", "2", Some(true)),
            ("pageIndex", "010", Some(true)),
            ("page", "undefined", Some(false)),
            ("offset", "00", Some(false)),
            ("skip", "1", Some(true)),
            ("limit", "2", None),
        ] {
            assert_eq!(asks_for_later_page(name, value), later, "{name}={value}");
        }
    }

    #[test]
    fn in_a_body_only_what_would_be_missed_is_known_by_words_of_others() {
        let found = |written| meant_in_body(written, KNOWN.into_iter()).map(|meant| meant.name);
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

    #[test]
    fn a_slip_is_a_guess_and_another_word_is_none() {
        for (written, name) in [
            ("prize", "price"),
            ("limt", "limit"),
            ("capabilty", "capability"),
            ("satus", "status"),
        ] {
            assert_eq!(found(written), Some((name, false)), "{written}");
        }

        let long = "price".repeat(20);
        for written in [
            "",
            "x",
            "utm_source",
            "debug",
            "trace_id",
            "_",
            "name",
            "input",
            long.as_str(),
        ] {
            assert_eq!(found(written), None, "{written}");
        }
    }
}
