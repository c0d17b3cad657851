//! Parses query strings into an endpoint's parameters, and collects the unknown names.
//!
//! Names must be exact. Values may have other common spellings, such as `True` or `1` for `true`.

use std::collections::BTreeSet;

use axum::extract::Query;
use http::Uri;
use muster_protocol::base::error_code::{ErrorCode, Refusal, with_field_name};
use muster_protocol::base::lenient_integers;
use muster_protocol::base::spelling::suggest_name;
use muster_protocol::base::unknown_fields::{did_you_mean, fields, truncate_name};
use percent_encoding::{AsciiSet, CONTROLS, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;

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

/// The error text for a duplicate parameter.
const DUPLICATE_MESSAGE: &str = "is specified more than once";

/// A parsed query string.
#[derive(Debug)]
pub struct ParsedQuery<T> {
    pub params: T,
    /// The names that are not fields of `T`, each listed once.
    pub unknown_names: BTreeSet<String>,
}

/// Parses a query string. `is_filter` returns whether a name that `T` lacks is valid anyway, because
/// it filters a list.
///
/// The error, `invalid_payload`, names the parameter and its expected form, or suggests the intended
/// name. It never echoes the value.
pub fn parse_query<T: DeserializeOwned>(
    uri: &Uri,
    is_filter: &dyn Fn(&str) -> bool,
) -> Result<ParsedQuery<T>, Refusal> {
    let mut params = None;
    let known_names = fields::<T>().unwrap_or_default();
    let unknown_names = parse_with(uri, known_names, is_filter, &mut |query| {
        let Query(parsed) = Query::try_from_uri(query)
            .map_err(|error| deserialization_error(&error.body_text()))?;
        params = Some(parsed);
        Ok(())
    })?;

    Ok(ParsedQuery {
        params: params.ok_or(ErrorCode::Internal)?,
        unknown_names,
    })
}

/// A callback that deserializes a query string, and stores the result. Only
/// this callback depends on the parameter type, so the rest of the parser is compiled only once.
type ParseFn<'a> = &'a mut dyn FnMut(&Uri) -> Result<(), Refusal>;

/// Calls `parse` with the known parameters, and returns the names of the others.
fn parse_with(
    uri: &Uri,
    known_names: &[&str],
    is_filter: &dyn Fn(&str) -> bool,
    parse: ParseFn<'_>,
) -> Result<BTreeSet<String>, Refusal> {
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

    let mut pairs = Vec::new();
    let mut unknown_names = BTreeSet::new();
    for (name, value) in &sent {
        let value = value.trim();
        if name == "cursor" && value.is_empty() {
            // The client has no cursor yet, and gets the first page.
            continue;
        }

        if known_names.contains(&name.as_str()) {
            pairs.push((name.as_str(), value.to_owned()));
        } else if let Some(meant) = suggest_name(name, unsent_names.iter().copied())
            && !is_filter(name)
        {
            return Err(did_you_mean(&truncate_name(name), meant));
        } else {
            unknown_names.insert(truncate_name(name));
        }
    }

    deserialize_leniently(&mut pairs, parse)?;
    Ok(unknown_names)
}

/// Deserializes pairs of a name and a value. If a value is invalid, it is tried again in a normalized
/// form (see [`normalized_value`]).
fn deserialize_leniently(pairs: &mut [(&str, String)], parse: ParseFn<'_>) -> Result<(), Refusal> {
    let mut retries_left = pairs.len();
    loop {
        let Err(refusal) = parse(&uri_of(pairs)?) else {
            return Ok(());
        };
        let invalid_pair = pairs
            .iter_mut()
            .find(|(name, _)| refusal.field.as_deref() == Some(*name));
        // A duplicate is an error whatever its value is.
        let is_duplicate = refusal.message_or_default().ends_with(DUPLICATE_MESSAGE);

        if retries_left > 0
            && !is_duplicate
            && let Some((_, value)) = invalid_pair
            && let Some(normalized) = normalized_value(value)
        {
            *value = normalized;
            retries_left -= 1;
        } else {
            return Err(refusal);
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

fn uri_of(pairs: &[(&str, String)]) -> Result<Uri, Refusal> {
    let pairs: Vec<String> = pairs
        .iter()
        .map(|(name, value)| format!("{}={}", encoded(name), encoded(value)))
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
    use muster_protocol::tasks::record::TaskStatus;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    struct Params {
        status: Option<TaskStatus>,
        capability: Option<String>,
        online_only: Option<bool>,
        limit: Option<usize>,
        cursor: Option<String>,
    }

    fn read(query: &str) -> Result<ParsedQuery<Params>, Refusal> {
        parse_query(&format!("/?{query}").parse().unwrap(), &|name| {
            name == "capabilities"
        })
    }

    #[test]
    fn values_are_read_in_their_common_spellings() {
        let query = "status=Completed&capability=A%26b%2B%C3%BC&online_only=1&limit=%2010&cursor=";
        let expected = Params {
            status: Some(TaskStatus::Completed),
            capability: Some("A&b+ü".to_owned()),
            online_only: Some(true),
            limit: Some(10),
            cursor: None,
        };
        assert_eq!(read(query).unwrap().params, expected);
        assert_eq!(
            read("online_only=False").unwrap().params.online_only,
            Some(false)
        );
    }

    #[test]
    fn unknown_names_and_filters_are_listed_once_and_not_used() {
        let parsed = read("per_page=1&debug&debug&capabilities=a").unwrap();
        assert_eq!(parsed.params, Params::default());
        assert_eq!(
            Vec::from_iter(parsed.unknown_names),
            ["capabilities", "debug", "per_page"]
        );
    }

    #[test]
    fn an_error_names_the_parameter_but_not_its_value() {
        for (query, field, message) in [
            (
                "limt=5",
                "limt",
                "`limt`: unknown name; did you mean `limit`?",
            ),
            (
                "onlineOnly=true",
                "onlineOnly",
                "`onlineOnly`: unknown name; did you mean `online_only`?",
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
        ] {
            let refusal = read(query).unwrap_err();
            let text = refusal.message_or_default();
            assert_eq!(refusal.field.as_deref(), Some(field), "{query}");
            assert!(
                text.starts_with(message) && !text.contains("secret"),
                "{query}: {text}"
            );
        }
    }
}
