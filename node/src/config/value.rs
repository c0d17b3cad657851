//! Parses setting values leniently, guided by the setting's type. For example, `yes` means true,
//! `10s` is converted to milliseconds, and a number is accepted for a string setting. Whitespace
//! and quotes around a value are stripped, because env files can leave them there.

use muster_protocol::base::duration;
use toml::{Table, Value};

use super::Config;

/// Strips surrounding whitespace, and the invisible characters that editors and env files can
/// leave.
pub fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}' | '\0'))
}

/// Pairs of opening and closing quotes, including the typographic quotes that editors substitute.
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// Trims the text, and strips a pair of quotes that surrounds all of it. This is needed because
/// `docker --env-file` and Kubernetes treat such quotes as part of the value.
pub fn unquoted(text: &str) -> &str {
    let text = trimmed(text);
    let inside = |(open, close): (char, char)| {
        let inside = text.strip_prefix(open)?.strip_suffix(close)?;
        // Text such as `"a" "b"` starts and ends with a quote, but is not one quoted value.
        (!inside.contains([open, close])).then_some(inside)
    };
    QUOTES.into_iter().find_map(inside).map_or(text, trimmed)
}

/// Converts text to a value for the setting at `path`. `sample` is an example value that shows the
/// setting's type. If the text has several interpretations, this returns the first one that the
/// setting accepts.
pub fn from_text(path: &[String], sample: &Value, text: &str) -> Value {
    let parsed = parse_toml(text);
    let bare = unquoted(text);
    let candidates = match sample {
        // For a string setting, text that looks like a number, table or list is still a string.
        Value::String(_) => match parsed {
            Some(Value::String(text)) => string_candidates(trimmed(&text)),
            _ => string_candidates(bare),
        },
        Value::Integer(_) => [parse_number(path, bare)].into_iter().flatten().collect(),
        Value::Boolean(_) => parse_bool(bare).into_iter().collect(),
        Value::Array(_) => match parsed.or_else(|| parse_toml(bare)) {
            Some(Value::Array(items)) => vec![Value::Array(items)],
            _ => vec![parse_list(bare)],
        },
        _ => [parsed, parse_toml(bare), parse_json(bare)]
            .into_iter()
            .flatten()
            .collect(),
    };

    let accepted = candidates
        .iter()
        .find(|candidate| has_valid_type(path, candidate))
        .cloned();
    // If no interpretation is accepted, an invalid value is returned anyway. Deserialization then
    // rejects it with an error that names the setting.
    accepted
        .or_else(|| candidates.into_iter().next())
        .unwrap_or_else(|| Value::String(bare.to_owned()))
}

/// Converts a value from the configuration file to the setting's type. For example, the file may
/// give the string `"10s"` for an integer setting. That string is parsed with `from_text`.
pub fn from_file(path: &[String], sample: &Value, value: Value) -> Value {
    let text = match (&value, sample) {
        (Value::String(text), Value::String(_)) => {
            let candidates = string_candidates(trimmed(text));
            let accepted = candidates
                .iter()
                .find(|candidate| has_valid_type(path, candidate))
                .cloned();
            return accepted.unwrap_or(value);
        }
        (Value::String(text), _) => text.clone(),
        (
            Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_),
            Value::String(_),
        ) => value.to_string(),
        _ => return value,
    };
    from_text(path, sample, &text)
}

/// Parses text as a single TOML value.
pub fn parse_toml(text: &str) -> Option<Value> {
    let mut table: Table = format!("value = {}", trimmed(text)).parse().ok()?;
    if table.len() == 1 {
        table.remove("value")
    } else {
        None
    }
}

fn parse_json(text: &str) -> Option<Value> {
    serde_json::from_str(text).ok()
}

/// Returns the candidate values for a string setting: the text itself and, for a single word, its
/// lowercase form. The lowercase form lets an enum setting accept any letter case.
fn string_candidates(text: &str) -> Vec<Value> {
    let is_word = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    let lowercase = is_word.then(|| Value::String(text.to_lowercase()));
    [Some(Value::String(text.to_owned())), lowercase]
        .into_iter()
        .flatten()
        .collect()
}

fn parse_bool(text: &str) -> Option<Value> {
    let is_true = match text.to_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" | "enabled" => true,
        "false" | "f" | "no" | "n" | "off" | "0" | "disabled" => false,
        _ => return None,
    };
    Some(Value::Boolean(is_true))
}

fn parse_list(text: &str) -> Value {
    let inside = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    let items = inside
        .split([',', ';', '\n'])
        .map(unquoted)
        .filter(|item| !item.is_empty());
    Value::Array(items.map(|item| Value::String(item.to_owned())).collect())
}

/// The names of each size unit, and its number of bytes.
const SIZE_UNITS: [(&[&str], u64); 7] = [
    (&["b", "byte", "bytes"], 1),
    (&["kb"], 1_000),
    (&["k", "ki", "kib"], 1 << 10),
    (&["mb"], 1_000_000),
    (&["m", "mi", "mib"], 1 << 20),
    (&["gb"], 1_000_000_000),
    (&["g", "gi", "gib"], 1 << 30),
];

/// Parses an integer. A duration unit is allowed if the setting's name ends in `_ms`, and a size
/// unit if the name contains `_bytes`.
fn parse_number(path: &[String], text: &str) -> Option<Value> {
    if let Some(Value::Integer(number)) = parse_toml(text) {
        return Some(Value::Integer(number));
    }

    let name = path.last()?;
    if name.ends_with("_ms") {
        return duration::parse_ms(&text.replace('_', ""))
            .ok()
            .filter(|ms| *ms >= 0)
            .map(Value::Integer);
    }

    if !name.contains("_bytes") {
        return None;
    }

    let (digits, unit) = text.split_at(text.find(|c: char| c.is_alphabetic())?);
    let unit = unit.to_lowercase();
    let (_, factor) = SIZE_UNITS
        .iter()
        .find(|(names, _)| names.contains(&unit.as_str()))?;
    let (integer_part, fraction) = digits.trim().split_once('.').unwrap_or((digits.trim(), ""));

    // Computed in integers, so that `1.5kB` is exactly 1500.
    let digits: u64 = format!("{integer_part}{fraction}")
        .replace('_', "")
        .parse()
        .ok()?;
    let scale = 10_u64.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let product = digits.checked_mul(*factor)?;
    let value = i64::try_from(product / scale).ok()?;
    product
        .is_multiple_of(scale)
        .then_some(Value::Integer(value))
}

/// Returns whether `value` has a valid type for the setting at `path`. Ranges are not checked.
fn has_valid_type(path: &[String], value: &Value) -> bool {
    let nested = path.iter().rev().fold(value.clone(), |inner, name| {
        Value::Table(Table::from_iter([(name.clone(), inner)]))
    });
    nested.try_into::<Config>().is_ok()
}

#[cfg(test)]
mod tests {
    use muster_platform::error::ConfigError;

    use super::super::combine;
    use super::*;

    fn with(name: &str, text: &str) -> Result<Config, ConfigError> {
        combine(None, &[], &[(name.to_owned(), text.to_owned())])
    }

    #[test]
    fn blanks_and_quotes_around_a_value_are_no_part_of_it() {
        for text in [
            "/data",
            "/data\r",
            " /data\n",
            "\"/data\"",
            "'/data'\r\n",
            "“/data”",
            "\u{feff}/data\u{a0}",
        ] {
            assert_eq!(
                with("store.data_dir", text)
                    .unwrap()
                    .store
                    .data_dir
                    .to_str(),
                Some("/data"),
                "{text:?}"
            );
        }

        for (text, kept) in [
            ("/a b", "/a b"),
            ("\"a\"/\"b\"", "\"a\"/\"b\""),
            ("it's", "it's"),
            ("\"a\\tb\"", "a\tb"),
        ] {
            assert_eq!(
                with("store.data_dir", text)
                    .unwrap()
                    .store
                    .data_dir
                    .to_str(),
                Some(kept),
                "{text:?}"
            );
        }
    }

    #[test]
    fn a_text_takes_what_looks_like_something_else() {
        for text in ["1", "01", "1.50", "true", "2026-01-01", "\"1\""] {
            let config = with("cluster.node", text).unwrap();
            assert_eq!(
                config.cluster.node.as_deref(),
                Some(text.trim_matches('"')),
                "{text}"
            );
        }
    }

    #[test]
    fn yes_and_no_have_many_names() {
        for text in [
            "true", "True", "TRUE", "yes", "on", "1", "\"true\"", "Yes\r",
        ] {
            assert!(
                with("http.allow_plaintext", text)
                    .unwrap()
                    .http
                    .allow_plaintext,
                "{text:?}"
            );
        }

        for text in ["false", "No", "off", "0"] {
            assert!(
                !with("http.io_uring", text).unwrap().http.io_uring,
                "{text}"
            );
        }

        assert!(with("http.allow_plaintext", "perhaps").is_err());
    }

    #[test]
    fn times_and_sizes_have_units() {
        for (text, ms) in [
            ("5000", 5_000),
            ("5s", 5_000),
            ("1.5 s", 1_500),
            ("2min", 120_000),
            ("1m30s", 90_000),
            ("1_000", 1_000),
            ("'250 ms'", 250),
        ] {
            assert_eq!(
                with("drain.timeout_ms", text).unwrap().drain.timeout_ms,
                ms,
                "{text}"
            );
        }

        for (text, bytes) in [("2MiB", 2 << 20), ("64k", 64 << 10), ("1 MB", 1_000_000)] {
            assert_eq!(
                with("limits.http_body_bytes_max", text)
                    .unwrap()
                    .limits
                    .http_body_bytes_max,
                bytes,
                "{text}"
            );
        }

        for (name, text) in [
            ("drain.timeout_ms", "5 MiB"),
            ("drain.timeout_ms", "0.0001s"),
            ("limits.connections_max", "5s"),
            ("drain.timeout_ms", "ten"),
            ("drain.timeout_ms", "99999999999999d"),
        ] {
            assert!(with(name, text).is_err(), "{name} = {text}");
        }
    }

    #[test]
    fn lists_and_words_are_taken_as_they_are_typed() {
        let origins = ["https://a.example", "https://b.example"];
        for text in [
            "[\"https://a.example\", \"https://b.example\"]",
            "https://a.example,https://b.example",
            "https://a.example, 'https://b.example'\r",
            "'[\"https://a.example\", \"https://b.example\"]'",
            "[https://a.example, https://b.example]",
        ] {
            assert_eq!(
                with("http.origins", text).unwrap().http.origins,
                origins,
                "{text}"
            );
        }

        assert_eq!(
            with("http.origins", "https://a.example")
                .unwrap()
                .http
                .origins,
            origins[..1]
        );

        assert_eq!(
            with("log.format", "TEXT").unwrap().log.format,
            super::super::LogFormat::Text
        );

        for text in [
            "{tokens=5,period_ms=1000,burst=9}",
            "{\"tokens\": 5, \"period_ms\": 1000, \"burst\": 9}",
        ] {
            assert_eq!(
                with("limits.joins_per_agent", text)
                    .unwrap()
                    .limits
                    .joins_per_agent
                    .burst,
                9,
                "{text}"
            );
        }
    }

    #[test]
    fn a_file_may_say_it_otherwise_too() {
        let file = "[log]\nlevel = \"Warn \"\nformat = \"Text\"\n[cluster]\nnode = 1\n[http]\nallow_plaintext = \"yes\"\norigins = \"https://a.example\"\n[drain]\ntimeout_ms = \"10s\"\n";
        let config = combine(Some(("muster.toml", file)), &[], &[]).unwrap();
        assert_eq!(config.cluster.node.as_deref(), Some("1"));
        assert_eq!(
            (config.http.allow_plaintext, config.drain.timeout_ms),
            (true, 10_000)
        );
        assert_eq!(config.http.origins, ["https://a.example"]);
        assert_eq!(config.log.format, super::super::LogFormat::Text);
    }
}
