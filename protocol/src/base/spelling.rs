//! Recognises misnamed parameters and fields: other spellings, typos, and the names that other APIs
//! use.
//!
//! Misnamed parameters are handled as follows:
//!
//! * In a query, an unambiguous alias is accepted. For example, `?per_page=` can mean only `limit`.
//! * A typo is rejected, and is never corrected automatically. For example, `prize` may be a typo
//!   of `price`, but may also be another system's field.
//! * In a request body, only the documented names are accepted, because a request that is repeated
//!   with an idempotency key is compared byte for byte.

/// How many typos a name may contain, as pairs of (minimum name length, maximum edit distance).
const TYPO_TOLERANCE: [(usize, usize); 2] = [(9, 2), (5, 1)];

/// Longer names are not compared.
const NAME_BYTES_MAX: usize = 64;

/// Muster's field names, each with the equivalent names in other APIs.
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

/// The fields that affect a cost, a permission or what is stored.
///
/// Clients sometimes send a field under the name that another API uses, such as `price` for
/// `base_price`. The server normally ignores such a field, because it may be meant for another
/// system. But if the client seems to mean a field in this list, ignoring it could do harm, so the
/// server rejects the request.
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

/// The pagination parameters that other APIs use. Some count from 1, so that the first page is
/// `page=1`. Others count from 0, as in `offset=0`. The parameters are grouped by that starting
/// value. A higher value requests a later page.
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
    /// How the client's name resembles the canonical name.
    pub match_kind: NameMatch,
}

/// How a name matched the known one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameMatch {
    /// The same word in another spelling.
    Spelling,
    /// An alias from other APIs, where it may mean something else.
    Alias,
    /// A letter or two are wrong.
    Typo,
}

/// Returns whether a pagination parameter requests a page after the first. Returns `None` for other
/// parameters.
#[must_use]
pub fn requests_later_page(written: &str, value: &str) -> Option<bool> {
    let name = normalize(written);
    let (first_page, _) = PAGINATION_PARAMS
        .iter()
        .find(|(_, names)| names.contains(&name.as_str()))?;
    let number = value.trim_start_matches('0');
    Some(
        !number.is_empty()
            && number != *first_page
            && number.bytes().all(|byte| byte.is_ascii_digit()),
    )
}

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

/// Returns the known field that the client probably meant by the name `written` in a request body.
///
/// Unlike `suggest_name`, this function makes no suggestion for most names that come from other
/// APIs, because such a field may be meant for another system. It does make a suggestion if the
/// name is an alias of one of the `CRITICAL_FIELDS`.
#[must_use]
pub fn suggest_body_field<'a>(
    written: &str,
    known_names: impl Iterator<Item = &'a str> + Clone,
) -> Option<Suggestion<'a>> {
    let found = suggest_name(written, known_names)?;
    (found.match_kind != NameMatch::Alias || CRITICAL_FIELDS.contains(&found.name)).then_some(found)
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

/// Returns the known name that the client probably meant by `written`, if there is one.
#[must_use]
pub fn suggest_name<'a>(
    written: &str,
    known_names: impl Iterator<Item = &'a str> + Clone,
) -> Option<Suggestion<'a>> {
    if written.len() > NAME_BYTES_MAX {
        return None;
    }

    let written = normalize(written);
    let is_other_spelling = |name: &&str| singular(&normalize(name)) == singular(&written);
    let is_alias = |name: &&str| {
        let entry = FOREIGN_ALIASES
            .iter()
            .find(|(canonical, _)| canonical == name);
        entry.is_some_and(|(_, aliases)| aliases.contains(&written.as_str()))
    };
    let is_typo = |name: &&str| {
        let name = normalize(name);
        let length = name.chars().count().max(written.chars().count());
        let max_distance = TYPO_TOLERANCE
            .iter()
            .find(|(min_length, _)| length >= *min_length)
            .map_or(0, |(_, distance)| *distance);
        max_distance > 0 && strsim::osa_distance(&name, &written) <= max_distance
    };

    if let Some(name) = known_names.clone().find(is_other_spelling) {
        return Some(Suggestion {
            name,
            match_kind: NameMatch::Spelling,
        });
    }
    if let Some(name) = known_names.clone().find(is_alias) {
        return Some(Suggestion {
            name,
            match_kind: NameMatch::Alias,
        });
    }
    let name = known_names.clone().find(is_typo)?;
    Some(Suggestion {
        name,
        match_kind: NameMatch::Typo,
    })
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
        suggest_name(written, KNOWN.into_iter())
            .map(|meant| (meant.name, meant.match_kind != NameMatch::Typo))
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
            assert_eq!(requests_later_page(name, value), later, "{name}={value}");
        }
    }

    #[test]
    fn in_a_body_only_what_would_be_missed_is_known_by_words_of_others() {
        let found =
            |written| suggest_body_field(written, KNOWN.into_iter()).map(|meant| meant.name);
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
