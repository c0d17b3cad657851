//! Parses query strings into an endpoint's parameters, and collects the names that it ignores.
//!
//! The parser is lenient about names. It always accepts a different spelling of a parameter, such
//! as camel case. It also accepts some synonyms. A synonym is called an "ambiguous alias", because
//! the client might have meant something else by it. The parser uses an ambiguous alias only if its
//! value is valid for the real parameter, and ignores it otherwise.

use axum::extract::Query;
use http::Uri;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal, with_field_name};
use muster_protocol::base::lenient_integers;
use muster_protocol::base::spelling::{NameMatch, requests_later_page, suggest_name};
use muster_protocol::base::unknown_fields::{did_you_mean, fields, truncate_name};
use muster_protocol::limits::Limits;
use muster_protocol::reports::analytics::AnalyticsPeriod;
use percent_encoding::{AsciiSet, CONTROLS, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;

use super::extract::read_cursor;

/// Characters that must be percent-encoded in a query.
const RESERVED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'&')
    .add(b'+')
    .add(b'<')
    .add(b'>');

/// Values that scripts send when they have no cursor yet.
const NO_CURSOR: [&str; 4] = ["", "null", "undefined", "None"];

/// The maximum number of ambiguous aliases in one query. The number is limited because the query is
/// parsed again for each alias that has an invalid value.
const AMBIGUOUS_ALIASES_MAX: usize = 16;

/// The error text for a duplicate parameter.
const DUPLICATE_MESSAGE: &str = "is specified more than once";

/// A parsed query string.
#[derive(Debug)]
pub struct ParsedQuery<T> {
    pub params: T,
    /// Ignored parameter names.
    pub ignored: Vec<String>,
    /// The parameters that the client sent under an alias, as pairs of the canonical name and the
    /// alias. If the handler later rejects such a parameter, the error message uses the name that
    /// the client sent.
    pub sent_as: Vec<(String, String)>,
}

struct QueryParameter<'a> {
    /// The canonical name.
    name: &'a str,
    /// The name that the client used.
    sent_name: &'a str,
    value: String,
    /// Whether the name is an ambiguous alias, in which case an invalid value is ignored.
    is_ambiguous: bool,
}

/// Parses a query string. The error, `invalid_payload`, names the parameter and its expected form,
/// or suggests the intended name. It never echoes the value.
pub fn parse_query<T: DeserializeOwned>(
    uri: &Uri,
    limits: &Limits,
) -> Result<ParsedQuery<T>, Refusal> {
    let mut params = None;
    let ParsedQuery {
        ignored, sent_as, ..
    } = parse_with(
        uri,
        limits,
        fields::<T>().unwrap_or_default(),
        &mut |query| {
            params = Some(
                Query::try_from_uri(query)
                    .map_err(|error| deserialization_error(&error.body_text()))?
                    .0,
            );
            Ok(())
        },
    )?;

    Ok(ParsedQuery {
        params: params.ok_or(ErrorCode::Internal)?,
        ignored,
        sent_as,
    })
}

/// A callback that deserializes a query string with canonical names, and stores the result. Only
/// this callback depends on the parameter type, so the rest of the parser is compiled only once.
type ParseFn<'a> = &'a mut dyn FnMut(&Uri) -> Result<(), Refusal>;

fn parse_with(
    uri: &Uri,
    limits: &Limits,
    known_names: &[&str],
    parse: ParseFn<'_>,
) -> Result<ParsedQuery<()>, Refusal> {
    let Query(sent) = Query::<Vec<(String, String)>>::try_from_uri(uri)
        .map_err(|error| deserialization_error(&error.body_text()))?;

    // No stored text contains NUL, and PostgreSQL rejects it.
    if let Some((name, _)) = sent
        .iter()
        .find(|(name, value)| name.contains('\0') || value.contains('\0'))
    {
        let (name, message) = if name.contains('\0') {
            (
                "the query string",
                "the query string must not contain U+0000".to_owned(),
            )
        } else {
            (
                name.as_str(),
                with_field_name(name, "must not contain U+0000"),
            )
        };

        let refusal = Refusal::invalid(message);
        return Err(Refusal {
            field: Some(name.to_owned().into()),
            ..refusal
        });
    }

    let is_sent = |name: &str| sent.iter().any(|(sent, _)| sent == name);
    let unsent_names: Vec<&str> = known_names
        .iter()
        .copied()
        .filter(|name| !is_sent(name))
        .collect();

    let is_list = known_names.contains(&"limit");
    let mut pairs = Vec::new();
    let mut ignored = Vec::new();
    let mut ambiguous_count = 0;
    for (name, value) in &sent {
        let value = value.trim();
        let suggestion = suggest_name(name, unsent_names.iter().copied());
        let (canonical_name, is_ambiguous) = match suggestion {
            _ if known_names.contains(&name.as_str()) => (name.as_str(), false),
            Some(meant) if meant.match_kind == NameMatch::Spelling => (meant.name, false),
            Some(meant) if meant.match_kind == NameMatch::Alias => (meant.name, true),
            _ => {
                let wants_later_page = if is_list {
                    requests_later_page(name, value)
                } else {
                    None
                };
                match (wants_later_page, suggestion) {
                    (Some(true), _) if !is_sent("cursor") => {
                        return Err(page_numbers_unsupported(name, known_names));
                    }
                    // The client sent a page number, but this API pages with cursors. Ignoring the
                    // number is safe here. Either the number asks for the first page, which is the
                    // default, or the request also has a cursor.
                    (Some(_), _) => {}
                    (None, Some(meant)) => {
                        return Err(did_you_mean(&truncate_name(name), meant.name));
                    }
                    (None, None) => ignored.push(truncate_name(name)),
                }

                continue;
            }
        };

        if canonical_name == "cursor"
            && NO_CURSOR.contains(&value)
            && (is_ambiguous || value.is_empty())
        {
            // This value means that the client has no cursor yet. Skip it, so that the first page
            // is returned.
        } else if is_ambiguous
            && (ambiguous_count == AMBIGUOUS_ALIASES_MAX
                || !is_valid_value(canonical_name, value, known_names, limits))
        {
            ignored.push(truncate_name(name));
        } else {
            ambiguous_count += usize::from(is_ambiguous);
            pairs.push(QueryParameter {
                name: canonical_name,
                sent_name: name,
                value: value.to_owned(),
                is_ambiguous,
            });
        }
    }

    deserialize_leniently(&mut pairs, &mut ignored, parse)?;
    let renamed = pairs.iter().filter(|pair| pair.name != pair.sent_name);
    let sent_as = renamed
        .map(|pair| (pair.name.to_owned(), truncate_name(pair.sent_name)))
        .collect();
    Ok(ParsedQuery {
        params: (),
        ignored,
        sent_as,
    })
}

/// Validates a value beyond what its type checks.
fn is_valid_value(name: &str, value: &str, known: &[&str], limits: &Limits) -> bool {
    match name {
        "limit" => {
            let max = if known.contains(&"sort_by") {
                limits.discover_results_max
            } else {
                limits.page_items_max
            };
            value
                .parse()
                .is_ok_and(|number: usize| (1..=max).contains(&number))
        }
        // A client that was written for another API may send a timestamp or page number here.
        "cursor" => read_cursor(value).is_some(),
        "min_price" | "max_price" => Amount::parse(value).is_ok(),
        "min_reputation" => value.parse().is_ok_and(f64::is_finite),
        "period" => AnalyticsPeriod::parse(Some(value)).is_ok(),
        _ => true,
    }
}

/// Rejects a page number. Ignoring it would return the first page forever.
fn page_numbers_unsupported(name: &str, known: &[&str]) -> Refusal {
    let (instead, hint) = if known.contains(&"offset") {
        (
            "offset",
            "page numbers are not supported. Use `offset` or `cursor` instead. Each response has the next \
             cursor in `meta.pagination`",
        )
    } else if known.contains(&"cursor") {
        (
            "cursor",
            "page numbers are not supported. To get the next page, pass the `cursor` from meta.pagination",
        )
    } else {
        (
            "limit",
            "this list is not paginated. Pass a higher `limit`, or narrow the query",
        )
    };

    let name = truncate_name(name);
    let refusal = Refusal::invalid(with_field_name(&name, hint));
    Refusal {
        field: Some(name.into()),
        ..refusal
    }
    .with_detail("did_you_mean", instead)
}

/// Deserializes the pairs. If a value is invalid, it is tried again in a normalized form (see
/// [`normalized_value`]). If it is still invalid and its name is an ambiguous alias, the pair is
/// ignored.
fn deserialize_leniently(
    pairs: &mut Vec<QueryParameter<'_>>,
    ignored: &mut Vec<String>,
    parse: ParseFn<'_>,
) -> Result<(), Refusal> {
    let mut retries_left = pairs.len();
    loop {
        let refusal = match parse(&uri_of(pairs)?) {
            Ok(()) => return Ok(()),
            Err(refusal) => refusal,
        };
        let is_failing = |pair: &QueryParameter<'_>| refusal.field.as_deref() == Some(pair.name);
        let is_duplicate = refusal
            .message
            .as_deref()
            .is_some_and(|message| message.ends_with(DUPLICATE_MESSAGE));

        let is_droppable = |pair: &QueryParameter<'_>| is_failing(pair) && pair.is_ambiguous;
        let found = if is_duplicate {
            pairs.iter().rposition(is_droppable)
        } else {
            pairs.iter().position(is_failing)
        };
        let Some(index) = found else {
            return Err(refusal);
        };
        let pair = &mut pairs[index];
        match normalized_value(&pair.value) {
            Some(normalized) if retries_left > 0 && !is_duplicate => {
                pair.value = normalized;
                retries_left -= 1;
            }
            _ if pair.is_ambiguous => {
                ignored.push(truncate_name(pair.sent_name));
                pairs.remove(index);
            }
            _ => return Err(refusal.for_field(truncate_name(pair.sent_name))),
        }
    }
}

/// Rewrites a value in a form that is more likely to parse: in lower case, as `true` or `false`, or
/// as plain digits. Returns `None` if that changes nothing.
fn normalized_value(value: &str) -> Option<String> {
    let lower = value.to_lowercase();
    let normalized = match lower.as_str() {
        "1" | "yes" | "on" => "true".to_owned(),
        "0" | "no" | "off" => "false".to_owned(),
        _ => lenient_integers::to_plain_digits(&lower).unwrap_or(lower),
    };
    (normalized != value).then_some(normalized)
}

fn uri_of(pairs: &[QueryParameter<'_>]) -> Result<Uri, Refusal> {
    let pairs: Vec<String> = pairs
        .iter()
        .map(|pair| format!("{}={}", encoded(pair.name), encoded(&pair.value)))
        .collect();
    let uri = format!("/?{}", pairs.join("&")).parse::<Uri>();
    uri.map_err(|_| {
        Refusal::invalid("the query string is too long. Send fewer or shorter parameters")
    })
}

fn encoded(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED)
}

/// Builds an error from the deserializer's message, leaving out the value that it quotes.
fn deserialization_error(message: &str) -> Refusal {
    let expectation = if let Some((_, expectation)) = message.rsplit_once(", expected ") {
        format!("expected {expectation}")
    } else if message.contains("missing field") {
        "is missing".to_owned()
    } else if message.contains("duplicate field") {
        DUPLICATE_MESSAGE.to_owned()
    } else if message.contains("`true` or `false`") {
        "expected true or false".to_owned()
    } else if message.contains("invalid digit")
        || message.contains("too large")
        || message.contains("cannot parse integer")
    {
        "expected a non-negative integer".to_owned()
    } else if message.contains("invalid float") {
        "expected a number".to_owned()
    } else if let Some((_, expectation)) = message.rsplit_once(": expected ") {
        format!("expected {expectation}")
    } else {
        "the value is not valid".to_owned()
    };

    let is_name = |text: &&str| {
        text.bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
    };
    let name_in_backticks = || {
        message
            .split_once("field `")
            .and_then(|(_, rest)| rest.split('`').next())
    };
    match message
        .split(": ")
        .nth(1)
        .filter(is_name)
        .or_else(name_in_backticks)
    {
        Some(name) => Refusal {
            field: Some(name.to_owned().into()),
            ..Refusal::invalid(with_field_name(name, &expectation))
        },
        None => Refusal::invalid(format!("the query string is invalid: {expectation}")),
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::limits::Limits;
    use muster_protocol::tasks::record::TaskStatus;
    use serde::Deserialize;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    struct Params {
        status: Option<TaskStatus>,
        capability: Option<String>,
        online_only: Option<bool>,
        max_price: Option<String>,
        limit: Option<usize>,
        cursor: Option<String>,
    }

    fn read(query: &str) -> Result<(Params, Vec<String>), (String, String)> {
        let read = super::parse_query(&format!("/?{query}").parse().unwrap(), &Limits::default());
        read.map(|read| (read.params, read.ignored))
            .map_err(|refusal| {
                (
                    refusal.field.unwrap_or_default().into_owned(),
                    refusal.message.unwrap_or_default(),
                )
            })
    }

    #[test]
    fn what_is_meant_is_read() {
        let text = |text: &str| Some(text.to_owned());
        for (query, params) in [
            (
                "status=completed",
                Params {
                    status: Some(TaskStatus::Completed),
                    ..Params::default()
                },
            ),
            (
                "status[]=Completed",
                Params {
                    status: Some(TaskStatus::Completed),
                    ..Params::default()
                },
            ),
            (
                "state=completed",
                Params {
                    status: Some(TaskStatus::Completed),
                    ..Params::default()
                },
            ),
            (
                "capabilities=a%26b%2B%C3%BC",
                Params {
                    capability: text("a&b+ü"),
                    ..Params::default()
                },
            ),
            (
                "online=1",
                Params {
                    online_only: Some(true),
                    ..Params::default()
                },
            ),
            (
                "online_only=False",
                Params {
                    online_only: Some(false),
                    ..Params::default()
                },
            ),
            (
                "maxPrice=5&per_page=%2010",
                Params {
                    max_price: text("5"),
                    limit: Some(10),
                    ..Params::default()
                },
            ),
            ("cursor=&page=1&offset=0", Params::default()),
            (
                "page=2&cursor=abc",
                Params {
                    cursor: text("abc"),
                    ..Params::default()
                },
            ),
        ] {
            assert_eq!(read(query), Ok((params, Vec::new())), "{query}");
        }
    }

    #[test]
    fn what_is_not_known_is_named() {
        assert_eq!(
            read("utm_source=x&limit=1&debug").unwrap().1,
            ["utm_source", "debug"]
        );

        for (query, field, message) in [
            (
                "limt=5",
                "limt",
                "`limt`: unknown name; did you mean `limit`?",
            ),
            (
                "page=2",
                "page",
                "`page`: page numbers are not supported. To get the next page, pass the `cursor` from meta.pagination",
            ),
            (
                "page[number]=2",
                "page[number]",
                "`page[number]`: page numbers are not supported",
            ),
            (
                "onlineOnly=secret",
                "onlineOnly",
                "`onlineOnly`: expected true or false",
            ),
            (
                "Limit=secret",
                "Limit",
                "`Limit`: expected a non-negative integer",
            ),
            (
                "limit=secret",
                "limit",
                "`limit`: expected a non-negative integer",
            ),
            (
                "online_only=secret",
                "online_only",
                "`online_only`: expected true or false",
            ),
            (
                "limit=1&limit=2",
                "limit",
                "`limit` is specified more than once",
            ),
            ("status=", "status", "`status`: expected"),
            ("status=x&status[]=y", "status", "`status`: expected"),
        ] {
            let refused = read(query).unwrap_err();
            assert_eq!(refused.0, field, "{query}: {refused:?}");
            assert!(
                refused.1.starts_with(message) && !refused.1.contains("secret"),
                "{query}: {refused:?}"
            );
        }
    }
    #[test]
    fn a_word_of_others_is_left_where_its_value_does_not_fit() {
        for (query, ignored) in [
            ("count=true", vec!["count"]),
            ("size=0", vec!["size"]),
            ("size=100000", vec!["size"]),
            ("state=Bavaria", vec!["state"]),
            ("budget=low", vec!["budget"]),
            ("online=maybe", vec!["online"]),
            ("size=5&count=6", vec!["count"]),
            ("count=all&size=5", vec!["count"]),
        ] {
            let (params, unread) = read(query).unwrap();
            assert_eq!(unread, ignored, "{query}");
            let limit = query.contains("size=5").then_some(5);
            assert_eq!(
                params,
                Params {
                    limit,
                    ..Params::default()
                },
                "{query}"
            );
        }
    }

    #[test]
    fn what_has_no_pages_says_what_to_do_instead() {
        #[derive(Debug, Deserialize)]
        #[allow(dead_code, reason = "only read")]
        struct AtOnce {
            limit: Option<usize>,
        }
        #[derive(Debug, Deserialize)]
        #[allow(dead_code, reason = "only read")]
        struct Counted {
            limit: Option<usize>,
            cursor: Option<String>,
            offset: Option<u32>,
        }

        let page = "/?page=2".parse().unwrap();
        let limits = Limits::default();
        let meant = |refusal: muster_protocol::base::error_code::Refusal| {
            refusal.details[0].1.as_str().to_owned()
        };
        assert_eq!(
            meant(super::parse_query::<AtOnce>(&page, &limits).unwrap_err()),
            "\"limit\""
        );

        assert_eq!(
            meant(super::parse_query::<Counted>(&page, &limits).unwrap_err()),
            "\"offset\""
        );
        let skipped =
            super::parse_query::<Counted>(&"/?skip=20".parse().unwrap(), &limits).unwrap();
        assert_eq!(skipped.params.offset, Some(20));
    }
}
