//! Warns about settings that delete data much sooner than the operator probably intended, for
//! example because a number is missing its unit.

use super::Config;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const DAY_S: u64 = DAY_MS / 1_000;
const TEAM_BYTES_MIN: usize = 1 << 20;

/// The advice that accompanies each of these warnings.
pub const RETENTION_ADVICE: &str = "A number without a unit means milliseconds or bytes, and the unit m means minutes. If you meant a \
     larger value, write it like 30d or 256MiB.";

/// The warning about [`Config::forgets_keys_early`], and its advice.
pub const FORGOTTEN_KEYS_WARNING: [&str; 2] = [
    "tasks.retention_ms is under a day, so a task's idempotency key can be forgotten before its 24 hours are over. \
     A request that is repeated after that creates a second task.",
    "If clients may repeat a request that late, set tasks.retention_ms to at least 1d.",
];

/// A setting that specifies how long something is retained.
pub(super) struct RetentionPeriod {
    pub setting: &'static str,
    /// What happens when the period ends, as a phrase for the warning.
    consequence: &'static str,
    /// Reads the period from a configuration. `None` means forever.
    ms: fn(&Config) -> Option<u64>,
}

pub(super) const RETENTION_PERIODS: [RetentionPeriod; 7] = [
    RetentionPeriod {
        setting: "tasks.retention_ms",
        consequence: "ended tasks are deleted",
        ms: |config| Some(config.tasks.retention_ms).filter(|ms| *ms > 0),
    },
    RetentionPeriod {
        setting: "conversations.retention_ms",
        consequence: "idle conversations are deleted",
        ms: |config| Some(config.conversations.retention_ms).filter(|ms| *ms > 0),
    },
    RetentionPeriod {
        setting: "stream.retention_ms",
        consequence: "the chunks of ended tasks are deleted",
        ms: |config| Some(config.stream.retention_ms),
    },
    RetentionPeriod {
        setting: "limits.message_retention_ms",
        consequence: "messages expire",
        ms: |config| Some(config.limits.message_retention_ms),
    },
    RetentionPeriod {
        setting: "limits.message_ids_kept_ms",
        consequence: "Muster forgets an expired message's delivery status",
        ms: |config| Some(config.limits.message_ids_kept_ms),
    },
    RetentionPeriod {
        setting: "webhooks.keep_trying_ms",
        consequence: "Muster stops retrying a failed webhook delivery",
        ms: |config| Some(u64::try_from(config.webhooks.keep_trying_ms).unwrap_or(0)),
    },
    RetentionPeriod {
        setting: "webhooks.disable_after_ms",
        consequence: "failing webhooks are disabled",
        ms: |config| Some(u64::try_from(config.webhooks.disable_after_ms).unwrap_or(0)),
    },
];

/// Returns a warning if a retention period is suspiciously short. A period under an hour is
/// suspicious. So is a value that seems to be in seconds instead of milliseconds, such as 86400 for
/// one day.
#[must_use]
pub fn short_period_warning(setting: &str, ms: u64, consequence: &str) -> Option<String> {
    let looks_like_seconds = ms < DAY_MS && ms.is_multiple_of(DAY_S) && !ms.is_multiple_of(HOUR_MS);
    let when = match ms {
        0 => "immediately (for this setting, 0 does not mean unlimited)".to_owned(),
        1..MINUTE_MS => format!("after {ms} ms"),
        _ if ms < HOUR_MS || looks_like_seconds => format!("after {} min", ms / MINUTE_MS),
        _ => return None,
    };
    Some(format!("{setting} is {ms}, so {consequence} {when}."))
}

impl Config {
    /// Returns whether retention can delete a task whose idempotency key has not expired yet.
    #[must_use]
    pub fn forgets_keys_early(&self) -> bool {
        (1..DAY_MS).contains(&self.tasks.retention_ms)
    }

    /// Returns a warning for each retention setting that is suspiciously low.
    #[must_use]
    pub fn retention_warnings(&self) -> Vec<String> {
        let mut warnings: Vec<String> = RETENTION_PERIODS
            .iter()
            .filter_map(|period| {
                short_period_warning(period.setting, (period.ms)(self)?, period.consequence)
            })
            .collect();

        // This period is not in `RETENTION_PERIODS`, because released versions accept the unit M for it.
        warnings.extend(short_period_warning(
            "limits.file_unattached_ms",
            self.limits.file_unattached_ms,
            "uploads that no task uses are deleted",
        ));

        for (setting, value, minimum) in [
            ("limits.team_entries_max", self.limits.team_entries_max, 1),
            (
                "limits.team_entries_bytes_max",
                self.limits.team_entries_bytes_max,
                TEAM_BYTES_MIN,
            ),
        ] {
            if value < minimum {
                warnings.push(format!(
                    "{setting} is {value}, which is very low. Muster will keep almost no team history, such \
                     as messages and finished votes."
                ));
            }
        }

        warnings
    }
}

#[cfg(test)]
mod tests {
    use muster_platform::error::ConfigError;

    use super::super::{combine, setting_names};
    use super::*;

    fn warnings(setting: &str, text: &str) -> Result<Vec<String>, ConfigError> {
        Ok(combine(None, &[], &[(setting.to_owned(), text.to_owned())])?.retention_warnings())
    }

    #[test]
    fn every_period_warns_of_a_lost_unit_and_refuses_months() {
        assert!(Config::default().retention_warnings().is_empty());
        for RetentionPeriod { setting, .. } in RETENTION_PERIODS {
            for slip in ["30", "365", "6m", "86400", "2592000", "31536000"] {
                let warnings = warnings(setting, slip).unwrap();
                assert!(
                    matches!(&warnings[..], [only] if only.starts_with(setting)),
                    "{setting}={slip}"
                );
            }

            for meant in ["1h", "90min", "12h", "1d", "30D"] {
                assert!(
                    warnings(setting, meant).unwrap().is_empty(),
                    "{setting}={meant}"
                );
            }

            for unclear in ["6M", "6 M", "6mo", "1y"] {
                let error = warnings(setting, unclear).unwrap_err();
                assert!(
                    error.0.starts_with(setting) && error.0.contains("180d"),
                    "{error}"
                );
            }
        }

        assert!(warnings("drain.timeout_ms", "6M").unwrap().is_empty());
    }

    #[test]
    fn zero_warns_only_where_it_is_not_for_ever() {
        for (setting, count) in [
            ("tasks.retention_ms", 0),
            ("conversations.retention_ms", 0),
            ("stream.retention_ms", 1),
            ("limits.message_retention_ms", 1),
            ("limits.file_unattached_ms", 1),
            ("limits.team_entries_max", 1),
            ("limits.team_entries_bytes_max", 1),
        ] {
            assert_eq!(warnings(setting, "0").unwrap().len(), count, "{setting}");
        }
    }

    #[test]
    fn every_retention_is_listed() {
        for name in setting_names()
            .unwrap()
            .iter()
            .filter(|name| name.ends_with("retention_ms"))
        {
            assert!(
                RETENTION_PERIODS
                    .iter()
                    .any(|period| period.setting == name.as_str()),
                "{name}"
            );
        }
    }
}
