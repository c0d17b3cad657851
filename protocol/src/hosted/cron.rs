//! Evaluates the cron expressions of hosted agents' timers in the same way as Cloudflare's Agents
//! SDK, which uses the npm package `cron-schedule`.
//!
//! Each field is rewritten as a plain list of values for the `croner` crate, which finds the next
//! run. A field that uses croner's own syntax, such as `L` or `5#2`, is left unchanged.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use croner::Cron;

use crate::base::time::Timestamp;

#[derive(PartialEq, Eq)]
struct CronField {
    min: usize,
    max: usize,
    /// The names of the values, starting with the value 1.
    names: &'static [&'static str],
}

const SECOND_OR_MINUTE: CronField = CronField {
    min: 0,
    max: 59,
    names: &[],
};
const HOUR: CronField = CronField {
    min: 0,
    max: 23,
    names: &[],
};
const DAY: CronField = CronField {
    min: 1,
    max: 31,
    names: &[],
};
const MONTH: CronField = CronField {
    min: 1,
    max: 12,
    names: &[
        "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
    ],
};
/// Sunday is both 0 and 7.
const WEEKDAY: CronField = CronField {
    min: 0,
    max: 7,
    names: &["mon", "tue", "wed", "thu", "fri", "sat", "sun"],
};
const FIELDS: [CronField; 6] = [
    SECOND_OR_MINUTE,
    SECOND_OR_MINUTE,
    HOUR,
    DAY,
    MONTH,
    WEEKDAY,
];

impl CronField {
    fn parse_value(&self, text: &str) -> Option<usize> {
        let named = self
            .names
            .iter()
            .position(|name| name.eq_ignore_ascii_case(text))
            .map(|index| index + 1);
        named
            .or_else(|| text.parse().ok())
            .filter(|value| (self.min..=self.max).contains(value))
    }

    /// Expands one item of a comma-separated list, such as `1-10/2`.
    fn expand_item(&self, item: &str) -> Option<Vec<usize>> {
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        let step: usize = step.parse().ok().filter(|step| *step > 0)?;
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => (self.parse_value(first)?, self.parse_value(last)?),
            None if range == "*" => (self.min, self.max),
            // A step after a single value, as in `5/2`, is ignored. Cloudflare's SDK does the same.
            None => return Some(vec![self.parse_value(range)?]),
        };

        // At the start of a range, Sunday counts as 0.
        let first = if *self == WEEKDAY && first == 7 && last != 7 {
            0
        } else {
            first
        };
        (first <= last).then(|| (first..=last).step_by(step).collect())
    }

    /// Rewrites a field as a list of values, so that `1-3` becomes `1,2,3`. A field that includes
    /// every value becomes `*`. The `*` matters for two fields, the day of the month and the
    /// weekday. If one of them is `*`, cron picks the days by the other field alone.
    fn to_list(&self, text: &str) -> Option<String> {
        let canonical = |value: usize| if *self == WEEKDAY { value % 7 } else { value };
        let items: Vec<_> = text
            .split(',')
            .map(|item| self.expand_item(item))
            .collect::<Option<_>>()?;
        let values: BTreeSet<usize> = items.into_iter().flatten().map(canonical).collect();
        if (self.min..=self.max).all(|value| values.contains(&canonical(value))) {
            return Some("*".into());
        }

        Some(
            values
                .iter()
                .map(usize::to_string)
                .collect::<Vec<_>>()
                .join(","),
        )
    }
}

fn to_croner_syntax(cron: &str) -> String {
    let texts: Vec<&str> = cron.split_whitespace().collect();
    match texts.len() {
        1 if texts[0].eq_ignore_ascii_case("@minutely") => "* * * * *".into(),
        count @ (5 | 6) => {
            let fields = FIELDS[FIELDS.len() - count..].iter().zip(texts);
            let lists =
                fields.map(|(field, text)| field.to_list(text).unwrap_or_else(|| text.into()));
            lists.collect::<Vec<_>>().join(" ")
        }
        _ => texts.join(" "),
    }
}

/// Returns the first occurrence after `after`.
pub(super) fn next_occurrence(cron: &str, after: Timestamp) -> Result<Timestamp, String> {
    let invalid = |error: &dyn std::fmt::Display| {
        format!("the cron expression {cron:?} is invalid or has no future run: {error}")
    };

    let parsed: Cron = to_croner_syntax(cron)
        .parse()
        .map_err(|error| invalid(&error))?;
    let after = DateTime::<Utc>::from_timestamp(after.unix_ms() / 1_000, 0).ok_or(
        "cannot compute the next run of the cron expression, because the start time is out of range",
    )?;
    let next = parsed
        .find_next_occurrence(&after, false)
        .map_err(|error| invalid(&error))?;
    Ok(Timestamp::from_unix_ms(next.timestamp_millis()))
}
