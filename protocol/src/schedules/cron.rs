//! Evaluates cron expressions in a time zone. The `croner` crate finds the next wall-clock time,
//! and this file converts that time to an instant in the zone.
//!
//! Daylight saving time needs two special rules. If the clocks go forward and skip the scheduled
//! time, the run happens right after the jump. If the clocks go back and the scheduled time occurs
//! twice, the run happens only once.
//!
//! These rules do not apply to an expression that matches every hour, such as `*/15 * * * *`. Such
//! an expression keeps its regular interval when the clocks change.

use croner::parser::CronParser;
use jiff::tz::{Offset, TimeZone};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;

const CHARS_MAX: usize = 400;
/// How many years ahead to search for a match. The pattern of dates and weekdays repeats after 28
/// years, or after 40 around the year 2100.
const YEARS_SEARCHED: i16 = 41;

const SHORTCUTS: [(&str, &str); 7] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

const DAY_AND_MONTH_NAMES: &str = "monday tuesday wednesday thursday friday saturday sunday \
    january february march april may june july august september october november december";

const FIELD_RULES: [&str; 6] = [
    "seconds must be from 0 to 59",
    "minutes must be from 0 to 59",
    "hours must be from 0 to 23",
    "days of the month must be from 1 to 31, or L for the last day",
    "months must be from 1 to 12, or names such as JAN",
    "days of the week must be from 0 to 7, or names such as MON",
];
/// How many values each field has.
const FIELD_SIZES: [u32; 6] = [60, 60, 24, 31, 12, 7];
const HOURS_FIELD: usize = 2;
const DAYS_FIELD: usize = 3;
const WEEKDAYS_FIELD: usize = 5;

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, "cron", message)
}

/// Shortens the names of days and months to the three letters that `croner` accepts.
fn with_short_names(field: &str) -> String {
    let shorten = |piece: &str| {
        let word = piece.trim_end_matches(|letter: char| !letter.is_ascii_alphabetic());
        let is_name = word.len() > 3
            && DAY_AND_MONTH_NAMES
                .split_whitespace()
                .any(|name| name.starts_with(word));
        if is_name {
            format!("{}{}", &word[..3], &piece[word.len()..])
        } else {
            piece.to_owned()
        }
    };
    field
        .split_inclusive(|letter: char| !letter.is_ascii_alphabetic())
        .map(shorten)
        .collect()
}

fn parse_with_croner(fields: &str) -> Option<croner::Cron> {
    CronParser::builder()
        .sloppy_ranges(true)
        .build()
        .parse(fields)
        .ok()
}

pub(super) struct Cron {
    /// The six fields of the expression, starting with the seconds.
    fields: Vec<String>,
    zone: TimeZone,
}

impl Cron {
    pub(super) fn parse(expression: &str, zone: TimeZone) -> Result<Self, Refusal> {
        if expression.len() > CHARS_MAX {
            return Err(invalid(format!("must have at most {CHARS_MAX} characters")));
        }

        let normalized = expression
            .trim()
            .to_lowercase()
            .replace(['–', '—'], "-")
            .replace(", ", ",");
        if normalized.contains("tz=") {
            return Err(invalid(
                "must not include a time zone. Set `time_zone` instead",
            ));
        }

        let nickname = SHORTCUTS.iter().find(|(name, _)| *name == normalized);
        if nickname.is_none() && normalized.starts_with('@') {
            return Err(invalid(
                "the supported shortcuts are @hourly, @daily, @weekly, @monthly and @yearly. For an \
                 interval, use `every_ms`",
            ));
        }

        let normalized = nickname.map_or(normalized.as_str(), |(_, fields)| fields);
        let mut fields: Vec<String> = normalized
            .split_whitespace()
            .map(with_short_names)
            .collect();
        let hint = match fields.len() {
            5 => {
                fields.insert(0, "0".into());
                ""
            }
            6 => ". In an expression with six fields, the first field is the seconds",
            _ => {
                let message = "must have five fields (minute, hour, day, month, day of the week), or six fields starting with the seconds";
                return Err(invalid(message));
            }
        };

        // Each field is parsed on its own, so that the error can say which field is wrong.
        for (index, rule) in FIELD_RULES.iter().enumerate() {
            let mut test_fields = ["*"; 6];
            test_fields[index] = &fields[index];
            if parse_with_croner(&test_fields.join(" ")).is_none() {
                return Err(invalid(format!(
                    "{rule}. Lists (1,3), ascending ranges (1-5) and steps (*/2) are also allowed{hint}"
                )));
            }
        }

        Ok(Self { fields, zone })
    }

    /// Rejects a step that is larger than its field, such as `*/90` for minutes. The minutes
    /// restart at 0 every hour, so `*/90` would not mean every 90 minutes.
    pub(super) fn check_steps(&self) -> Result<(), Refusal> {
        for (field, size) in self.fields.iter().zip(FIELD_SIZES) {
            let mut steps = field
                .split(',')
                .filter_map(|item| item.split_once('/')?.1.parse::<u32>().ok());
            if let Some(step) = steps.find(|step| *step > size) {
                return Err(invalid(format!(
                    "the step /{step} is ambiguous: it is too large for a field with {size} values. To run \
                     at a fixed interval, use `every_ms`"
                )));
            }
        }

        Ok(())
    }

    /// Rewrites the expression if a day must match both the day of the month and the day of the
    /// week. Returns `None` if no rewrite is needed.
    ///
    /// In crontab, both fields must match if one of them begins with `*`. `croner` requires both
    /// only if the days of the week have a `+` prefix, so this function adds the prefix.
    pub(super) fn with_both_day_fields(&self) -> Option<String> {
        let day_fields = [
            self.fields[DAYS_FIELD].as_str(),
            self.fields[WEEKDAYS_FIELD].as_str(),
        ];
        let is_unambiguous = day_fields
            .iter()
            .any(|field| matches!(*field, "*" | "?") || field.starts_with('+'));
        if is_unambiguous || !day_fields.iter().any(|field| field.starts_with('*')) {
            return None;
        }

        let first_field = usize::from(self.fields[0] == "0");
        Some(format!(
            "{} +{}",
            self.fields[first_field..WEEKDAYS_FIELD].join(" "),
            self.fields[WEEKDAYS_FIELD]
        ))
    }

    /// Returns the first matching time after `after`, or `None` if no day matches.
    pub(super) fn next_after(&self, after: Timestamp) -> Option<Timestamp> {
        let instant = |second: i64| jiff::Timestamp::from_second(second).ok();
        let mut from_second = after.unix_ms() / 1_000;
        let year = Offset::UTC.to_datetime(instant(from_second)?).year();
        let cron = parse_with_croner(&format!(
            "{} {}-{}",
            self.fields.join(" "),
            (year - 1).max(1970),
            year + YEARS_SEARCHED
        ))?;

        let has_every_hour = matches!(
            self.fields[HOURS_FIELD].as_str(),
            "*" | "*/1" | "0/1" | "0-23"
        );
        let mut offset = self.zone.to_offset(instant(from_second)?);
        let mut transitions = self.zone.following(instant(from_second)?).peekable();
        // Each iteration searches for a match, and assumes that the zone's UTC offset stays the
        // same. If the offset in fact changes before that match, the search continues from the
        // moment of the change.
        loop {
            let wall_clock =
                chrono::DateTime::from_timestamp(from_second + i64::from(offset.seconds()), 0)?;
            let wall_clock_second = cron
                .find_next_occurrence(&wall_clock, false)
                .ok()?
                .timestamp();
            let found_second = wall_clock_second - i64::from(offset.seconds());

            if let Some(transition) =
                transitions.next_if(|transition| transition.timestamp().as_second() <= found_second)
            {
                let changed_at = transition.timestamp().as_second();
                offset = transition.offset();
                if !has_every_hour && wall_clock_second < changed_at + i64::from(offset.seconds()) {
                    return Some(Timestamp::from_unix_ms(changed_at * 1_000));
                }
                from_second = changed_at - 1;
            } else if has_every_hour || !self.is_repetition(instant(found_second)?) {
                return Some(Timestamp::from_unix_ms(found_second * 1_000));
            } else {
                from_second = found_second;
            }
        }
    }

    /// Returns whether this wall-clock time has already occurred, because the clocks were set back.
    fn is_repetition(&self, moment: jiff::Timestamp) -> bool {
        let wall_clock = self.zone.to_datetime(moment);
        self.zone
            .to_ambiguous_timestamp(wall_clock)
            .earlier()
            .is_ok_and(|first| first != moment)
    }
}

#[cfg(test)]
mod tests;
