//! Rejects the durations in settings that could mean two things.
//!
//! A *retention period* is a setting that says how long data is kept. A period that is shorter than
//! the operator meant deletes data, so retention periods have stricter rules than other durations.

use muster_platform::error::ConfigError;
use muster_protocol::base::duration;
use toml::Value;

use super::{Config, value};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;

const RETENTION_PERIODS: [&str; 8] = [
    "tasks.retention_ms",
    "conversations.retention_ms",
    "stream.retention_ms",
    "limits.message_retention_ms",
    "limits.message_ids_kept_ms",
    "limits.file_unattached_ms",
    "webhooks.keep_trying_ms",
    "webhooks.disable_after_ms",
];

/// The retention periods for which 0 means forever.
const UNLIMITED_IF_ZERO: [&str; 2] = ["tasks.retention_ms", "conversations.retention_ms"];

/// Returns whether a number is ambiguous without a unit. For a retention period, `30` or `86400` is
/// more likely to mean days or seconds than milliseconds, and `0` may be meant as forever.
fn needs_unit(setting: &str, ms: i64) -> bool {
    let is_ambiguous = match ms {
        0 => !UNLIMITED_IF_ZERO.contains(&setting),
        _ => (1..DAY_MS).contains(&ms) && ms % HOUR_MS != 0,
    };
    is_ambiguous && RETENTION_PERIODS.contains(&setting)
}

/// Checks the value of a duration setting as the operator wrote it.
pub(super) fn check_duration(setting: &str, text: &str) -> Result<(), ConfigError> {
    let invalid = |problem: String| Err(ConfigError(format!("{setting}: {problem}")));
    let text = value::unquoted(text);

    if let Some(Value::Integer(ms)) = value::parse_toml(text) {
        return match ms {
            _ if !needs_unit(setting, ms) => Ok(()),
            0 => invalid(
                "0 does not mean forever for this setting. Write a period such as 30d, or 0s for none".into(),
            ),
            _ => invalid(format!("{ms} is ambiguous without a unit. Write {ms}ms, {ms}s or {ms}d")),
        };
    }

    if let Err(problem) = duration::parse_ms(&text.replace('_', "")) {
        return invalid(problem.to_string());
    }

    if RETENTION_PERIODS.contains(&setting)
        && let Some(number) = text.strip_suffix('m').map(str::trim_end)
        && number.parse::<f64>().is_ok()
    {
        return invalid(format!(
            "the unit m is ambiguous: write {number}min for minutes. For months, use a number of days, such as 30d"
        ));
    }

    Ok(())
}

impl Config {
    /// Formats the configuration as a file that a node accepts.
    ///
    /// # Errors
    /// Fails if TOML cannot express a value.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        // The text is edited, because a `Table` would sort the settings by name.
        let plain = toml::to_string_pretty(self)?;
        let mut section = "";
        let mut text = String::new();
        for line in plain.lines() {
            if let Some(header) = line.strip_prefix('[') {
                section = header.trim_end_matches(']');
            }

            if let Some((name, value)) = line.split_once(" = ")
                && let Ok(ms) = value.parse()
                && needs_unit(&format!("{section}.{name}"), ms)
            {
                text.push_str(&format!("{name} = \"{ms}ms\""));
            } else {
                text.push_str(line);
            }
            text.push('\n');
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{combine, setting_names};
    use super::*;

    fn with(setting: &str, text: &str) -> Result<Config, ConfigError> {
        combine(None, &[], &[(setting.to_owned(), text.to_owned())])
    }

    #[test]
    fn an_ambiguous_retention_period_is_rejected_with_the_fix() {
        for setting in RETENTION_PERIODS {
            for (text, fix) in [
                ("30", "30d"),
                ("86_400", "86400s"),
                ("31536000", "31536000s"),
                ("6m", "6min"),
                ("6 M", "30d"),
                ("6mo", "30d"),
                ("1y", "30d"),
            ] {
                let error = with(setting, text).unwrap_err().0;
                assert!(error.starts_with(setting) && error.contains(fix), "{error}");
            }

            for text in ["30ms", "90min", "1h30m", "3600000", "86400001", "30D"] {
                assert!(check_duration(setting, text).is_ok(), "{setting}={text}");
            }
        }
    }

    #[test]
    fn zero_needs_a_unit_unless_it_means_forever() {
        assert!(with("tasks.retention_ms", "0").is_ok());
        assert!(with("stream.retention_ms", "0").is_err());
        assert!(with("stream.retention_ms", "0s").is_ok());
    }

    #[test]
    fn other_durations_reject_only_the_capital_m() {
        assert!(with("drain.timeout_ms", "5000").is_ok());
        assert!(with("drain.timeout_ms", "6m").is_ok());
        let error = with("drain.timeout_ms", "6M").unwrap_err().0;
        assert!(error.starts_with("drain.timeout_ms: the unit M"), "{error}");
    }

    #[test]
    fn a_file_is_checked_unless_a_flag_overrides_it() {
        let file = Some(("muster.toml", "[tasks]\nretention_ms = 30\n"));
        assert!(combine(file, &[], &[]).is_err());
        let flag = ("tasks.retention_ms".to_owned(), "30d".to_owned());
        assert!(combine(file, &[], &[flag]).is_ok());
    }

    #[test]
    fn a_printed_configuration_is_accepted() {
        let config = with("stream.retention_ms", "90min").unwrap();
        let printed = config.to_toml().unwrap();
        assert_eq!(combine(Some(("printed", &printed)), &[], &[]), Ok(config));
    }

    #[test]
    fn every_retention_period_is_listed() {
        for name in setting_names().unwrap() {
            let is_listed = RETENTION_PERIODS.contains(&name.as_str());
            assert!(is_listed || !name.ends_with("retention_ms"), "{name}");
        }
    }
}
