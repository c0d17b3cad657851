//! Parses the durations that people type in commands, filters and settings.

use jiff::{Span, SpanRelativeTo};

/// The reason why a text is not a valid duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDuration {
    #[error(
        "the unit M is ambiguous: write m for minutes. For months, use a number of days, such as 30d"
    )]
    MinutesOrMonths,
    #[error(
        "the last number is ambiguous without a unit: add a unit to each number, such as 1h30m"
    )]
    MissingUnit,
    #[error("the comma is ambiguous: instead of 3,600s, write 3600s or 3.6s")]
    ThousandsOrFraction,
    #[error("months and years have no fixed length: give days, such as 30d")]
    Calendar,
    #[error("expected a duration such as 60s, 15m, 2h or 3d")]
    Unknown,
}

fn is_number_char(letter: char) -> bool {
    letter.is_ascii_digit() || matches!(letter, '.' | ',')
}

fn has_thousands_comma(text: &str) -> bool {
    text.match_indices(',').any(|(at, _)| {
        text[..at].ends_with(|letter: char| letter.is_ascii_digit())
            && text[at + 1..]
                .bytes()
                .take_while(u8::is_ascii_digit)
                .count()
                == 3
    })
}

/// Parses a duration such as `90s`, `1h30m`, `2 days` or `PT15M` into milliseconds. A duration such
/// as `2h ago` is negative.
pub fn parse_ms(text: &str) -> Result<i64, InvalidDuration> {
    let first_unit = text
        .split(|letter: char| !letter.is_alphabetic())
        .find(|word| !word.is_empty());
    if first_unit == Some("M") {
        return Err(InvalidDuration::MinutesOrMonths);
    }
    if has_thousands_comma(text) {
        return Err(InvalidDuration::ThousandsOrFraction);
    }

    let mut text = text
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .to_lowercase();
    if text.starts_with('.') {
        text.insert(0, '0');
    }

    // `jiff` accepts `1.5h` but not `1.5d`. So parse a number of days as if it were hours, and
    // multiply the result by 24.
    let (number, unit) = text.split_at(
        text.find(|letter: char| !is_number_char(letter))
            .unwrap_or(0),
    );
    let (parsed, factor): (Result<Span, _>, i128) = match unit.trim() {
        "d" | "day" | "days" => (format!("{number}h").parse(), 24),
        _ => (text.parse(), 1),
    };
    let Ok(span) = parsed else {
        let lacks_unit =
            text.ends_with(is_number_char) && (first_unit.is_some() || text.contains(':'));
        return Err(if lacks_unit {
            InvalidDuration::MissingUnit
        } else {
            InvalidDuration::Unknown
        });
    };

    if span.get_years() != 0 || span.get_months() != 0 {
        return Err(InvalidDuration::Calendar);
    }

    let length = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| InvalidDuration::Unknown)?;
    let nanos = length.as_nanos() * factor;
    if nanos % 1_000_000 != 0 {
        return Err(InvalidDuration::Unknown);
    }
    i64::try_from(nanos / 1_000_000).map_err(|_| InvalidDuration::Unknown)
}

/// Works like [`parse_ms`], but treats a number without a unit as seconds.
pub fn parse_ms_or_seconds(text: &str) -> Result<i64, InvalidDuration> {
    let text = text.trim();
    if text.chars().all(is_number_char) {
        parse_ms(&format!("{text}s"))
    } else {
        parse_ms(text)
    }
}
