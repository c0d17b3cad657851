//! Generates `docs/configuration.md`. The descriptions come from the settings' doc comments, and
//! the defaults come from the code. Each setting's valid range is found by validating extreme
//! values and reading the error messages.

use std::fmt::Write;

use toml::{Table, Value};

use crate::config::{Config, combine};

/// The source files that define the settings.
const SOURCES: &[&str] = &[
    include_str!("../config/mod.rs"),
    include_str!("../config/agents.rs"),
    include_str!("../config/files.rs"),
    include_str!("../config/oidc.rs"),
    include_str!("../../cluster/src/config.rs"),
    include_str!("../../../actors/src/context/settings.rs"),
    include_str!("../../../protocol/src/reports/alerts.rs"),
    include_str!("../../../protocol/src/limits/mod.rs"),
    include_str!("../../../protocol/src/money/negotiation.rs"),
    include_str!("../../../protocol/src/webhooks/mod.rs"),
];

/// The start of the page. The rows for the most important settings replace `{important}`.
const INTRODUCTION: &str = include_str!("settings_introduction.txt");

const IMPORTANT_SETTINGS: [&str; 20] = [
    "http.listen",
    "http.tls_certificate",
    "http.tls_key",
    "http.allow_plaintext",
    "http.trusted_proxies",
    "http.public_url",
    "http.origins",
    "http.metrics_listen",
    "accounts.open_registration",
    "store.data_dir",
    "store.url",
    "files.bucket",
    "tasks.retention_ms",
    "conversations.retention_ms",
    "stream.retention_ms",
    "queue.grace_ms",
    "drain.unready_ms",
    "cluster.listen",
    "cluster.peers",
    "log.level",
];

const DURATION_UNITS: &[(i64, &str)] = &[
    (86_400_000, "d"),
    (3_600_000, "h"),
    (60_000, "min"),
    (1_000, "s"),
];
const SIZE_UNITS: &[(i64, &str)] = &[(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];

/// An upper bound above this value is left out of the documentation, because it only reflects the
/// size of an integer type.
const BOUND_MAX: u64 = 1 << 53;

/// A struct field parsed from source.
struct SourceField {
    name: String,
    type_name: String,
    description: String,
    /// The heading of the group that starts with this field.
    group: Option<String>,
}

/// Finds the named struct in the source files, and returns its public fields and their doc
/// comments.
fn parse_struct_fields(struct_name: &str) -> Vec<SourceField> {
    let header = format!("pub struct {struct_name} {{\n");
    let Some((_, body)) = SOURCES
        .iter()
        .find_map(|source| source.split_once(header.as_str()))
    else {
        return Vec::new();
    };

    let body = body.split("\n}").next().unwrap_or_default();
    let mut fields = Vec::new();
    let mut description = String::new();
    let mut renamed = None;
    let mut group = None;
    for line in body.lines().map(str::trim) {
        if let Some(comment) = line.strip_prefix("///") {
            description.push_str(comment);
        } else if let Some(heading) = line.strip_prefix("// Group: ") {
            group = Some(heading.to_owned());
        } else if let Some(name) = line.strip_prefix("#[serde(rename = \"") {
            renamed = name.split('"').next().map(str::to_owned);
        } else if let Some((name, type_name)) = line
            .strip_prefix("pub ")
            .and_then(|field| field.split_once(':'))
        {
            let type_name = type_name
                .trim()
                .trim_end_matches(',')
                .rsplit("::")
                .next()
                .unwrap_or_default()
                .to_owned();

            let name = renamed.take().unwrap_or_else(|| name.to_owned());
            fields.push(SourceField {
                name,
                type_name,
                description: std::mem::take(&mut description).trim().to_owned(),
                group: group.take(),
            });
        }
    }

    fields
}

/// Returns each section with its settings, in source order.
fn sections_with_settings() -> Vec<(SourceField, Vec<SourceField>)> {
    let with_settings = |section: SourceField| {
        let settings = parse_struct_fields(&section.type_name);
        (section, settings)
    };
    parse_struct_fields("Config")
        .into_iter()
        .map(with_settings)
        .collect()
}

/// Validates `value` for the setting `name`. If the value is out of range, returns the bound from
/// the error message, such as `at least 1`.
fn violated_bound(name: &str, value: u64) -> Option<String> {
    // Some durations accept 0 only with a unit.
    let unit = if value == 0 && name.ends_with("_ms") {
        "s"
    } else {
        ""
    };
    let error = combine(None, &[], &[(name.to_owned(), format!("{value}{unit}"))]).err()?;
    let problem = error.0.strip_prefix(name)?.strip_prefix(": must be ")?;
    let bound = problem.split(", ").next()?;
    let is_bound = ["at least ", "at most ", "from "]
        .iter()
        .any(|start| bound.starts_with(start));
    is_bound.then(|| bound.to_owned())
}

/// Describes the valid range of an integer setting. The range is found by validating extreme
/// values.
fn describe_bounds(name: &str, default: Option<&Value>) -> String {
    if !matches!(default, Some(Value::Integer(_))) {
        return String::new();
    }

    let lower_bound = violated_bound(name, 0);
    // To find the upper bound, validate a very large value and read the bound from the error. If
    // the value does not fit the setting's integer type, parsing fails first, and that error names
    // no bound. The type is unknown here, so try one large value for each possible type.
    let largest = [BOUND_MAX, u64::from(u32::MAX), u64::from(u16::MAX)];
    let upper_bound = largest
        .into_iter()
        .find_map(|value| violated_bound(name, value));
    let upper_bound = upper_bound.filter(|bound| lower_bound.as_ref() != Some(bound));
    [lower_bound, upper_bound]
        .into_iter()
        .flatten()
        .map(|bound| format!("; {bound}"))
        .collect()
}

/// Formats a duration or a size in a form that the setting accepts. Uses the largest unit that
/// gives a whole number.
fn with_unit(name: &str, number: i64) -> String {
    let units = if name.ends_with("_ms") {
        DURATION_UNITS
    } else if name.contains("_bytes") {
        SIZE_UNITS
    } else {
        return number.to_string();
    };
    match units
        .iter()
        .find(|(size, _)| number > 0 && number % *size == 0)
    {
        Some((size, unit)) => format!("{}{unit}", number / *size),
        None => number.to_string(),
    }
}

fn format_default(name: &str, default: Option<&Value>) -> String {
    match default {
        None => "not set".to_owned(),
        Some(Value::Integer(number)) => format!("`{}`", with_unit(name, *number)),
        // A table is shown on one line, in the format that `--set` accepts.
        Some(Value::Table(fields)) if !fields.is_empty() => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(name, value)| format!("{name} = {value}"))
                .collect();
            format!("`{{ {} }}`", fields.join(", "))
        }
        Some(value) => format!("`{value}`"),
    }
}

/// Returns the text of `docs/configuration.md`, which lists every setting and ends with the
/// defaults as a configuration file.
pub fn reference() -> String {
    let defaults = Table::try_from(Config::default()).unwrap_or_default();
    let mut out = String::new();
    let mut important_rows = vec![String::new(); IMPORTANT_SETTINGS.len()];
    for (section, settings) in sections_with_settings() {
        // Writing into a String cannot fail.
        let _ = write!(
            out,
            "\n## `[{}]`\n\n{}\n",
            section.name, section.description
        );
        let section_defaults = defaults.get(&section.name).and_then(Value::as_table);
        for (index, setting) in settings.into_iter().enumerate() {
            if let Some(group) = &setting.group {
                let _ = write!(out, "\n### {group}\n\n");
            } else if index == 0 {
                out.push('\n');
            }

            let name = format!("{}.{}", section.name, setting.name);
            let default = section_defaults.and_then(|table| table.get(&setting.name));
            let default_text = format_default(&name, default);
            let bounds = describe_bounds(&name, default);
            let _ = writeln!(
                out,
                "* **`{name}`** (default: {default_text}{bounds}): {}",
                setting.description
            );

            if let Some(row) = IMPORTANT_SETTINGS
                .iter()
                .position(|listed| *listed == name.as_str())
            {
                let summary = setting
                    .description
                    .split(". ")
                    .next()
                    .unwrap_or_default()
                    .trim_end_matches('.');
                important_rows[row] = format!(
                    "| [`{name}`](#{}) | {default_text} | {summary}. |",
                    section.name
                );
            }
        }
    }

    let file = toml::to_string_pretty(&Config::default()).unwrap_or_default();
    let _ = write!(out, "\n## The defaults as a file\n\n```toml\n{file}```\n");
    INTRODUCTION.replace("{important}", &important_rows.join("\n")) + out.as_str()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::setting_names;

    /// Settings that the code knows, and those that the document explains: a difference is a mistake in one of them.
    fn known_and_explained() -> (Vec<String>, BTreeMap<String, String>) {
        let known = setting_names().unwrap_or_default();
        let explained = sections_with_settings()
            .into_iter()
            .flat_map(|(section, settings)| {
                settings.into_iter().map(move |setting| {
                    (
                        format!("{}.{}", section.name, setting.name),
                        setting.description,
                    )
                })
            });
        (known, explained.collect())
    }

    /// Every setting has a description, and every description has a setting.
    #[test]
    fn every_setting_is_explained() {
        let (known, explained) = known_and_explained();
        assert!(known.len() > 120, "{}", known.len());
        for name in &known {
            let meaning = explained.get(name).map(String::as_str).unwrap_or_default();
            assert!(
                meaning.len() > 12 && meaning.ends_with('.'),
                "{name}: {meaning:?}"
            );
        }

        // Tables that are empty by default have no names of their own.
        let unknown: Vec<&String> = explained
            .keys()
            .filter(|name| !known.contains(name))
            .collect();
        assert!(unknown.is_empty(), "{unknown:?}");

        let text = reference();
        assert!(!text.contains(".rs"), "a user has no sources");
        assert!(
            !text.replace("| [`", "").contains("[`"),
            "links lead nowhere there"
        );
    }

    #[test]
    fn every_important_setting_has_a_row() {
        let text = reference();
        for name in IMPORTANT_SETTINGS {
            assert!(text.contains(&format!("| [`{name}`](#")), "{name}");
        }
    }

    #[test]
    fn defaults_are_accepted_with_the_units_that_the_page_shows() {
        for (section, settings) in Table::try_from(Config::default()).unwrap() {
            for (setting, default) in settings.as_table().unwrap() {
                let Some(number) = default.as_integer() else {
                    continue;
                };
                let name = format!("{section}.{setting}");
                let config =
                    combine(None, &[], &[(name.clone(), with_unit(&name, number))]).unwrap();
                assert_eq!(config, Config::default(), "{name}");
            }
        }
    }

    #[test]
    fn bounds_are_those_of_the_check() {
        let text = reference();
        for line in [
            "* **`limits.page_items_max`** (default: `100`; at least 1): ",
            "* **`ledger.platform_fee_bps`** (default: `0`; at most 10000): ",
            "* **`negotiation.rounds_max`** (default: `10`; from 2 to 100): ",
            "* **`limits.joins_per_agent`** (default: `{ burst = 30, period_ms = 60000, tokens = 30 }`): ",
            "* **`http.tls_key`** (default: not set): ",
            "* **`limits.file_bytes_max`** (default: `100MiB`): ",
            "* **`stream.ack`** (default: `\"durable\"`): ",
        ] {
            let starts = text.lines().filter(|found| found.starts_with(line));
            assert_eq!(starts.count(), 1, "{line}");
        }
    }
}
