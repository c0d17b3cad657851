//! The filters that all lists of tasks and the bulk actions have in common.

use super::record::tags::Tags;
use crate::base::duration::{self, InvalidDuration};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::Timestamp;

/// Selects tasks by their tags, their error and their age.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommonTaskFilters {
    pub tags: Tags,
    /// The `type` of the task's error, or of the last error of a task that has run out of tries.
    pub error_type: Option<String>,
    pub failed_step: Option<String>,
    /// The earliest creation time, inclusive.
    pub created_after: Option<Timestamp>,
    /// The latest creation time, exclusive.
    pub created_before: Option<Timestamp>,
}

/// The filters as the user entered them. A blank field is ignored.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawTaskFilters<'a> {
    pub tags: Option<&'a str>,
    pub error_type: Option<&'a str>,
    pub failed_step: Option<&'a str>,
    pub created_after: Option<&'a str>,
    pub created_before: Option<&'a str>,
}

fn non_blank(text: Option<&str>) -> Option<&str> {
    text.map(str::trim).filter(|text| !text.is_empty())
}

impl RawTaskFilters<'_> {
    pub fn parse(self, now: Timestamp) -> Result<CommonTaskFilters, Refusal> {
        let tags = non_blank(self.tags)
            .map(|text| Tags::parse(text, "tags"))
            .transpose()?
            .unwrap_or_default();
        tags.check_filter("tags")?;
        let parse_optional_time = |text, field| {
            non_blank(text)
                .map(|text| parse_time(text, field, now))
                .transpose()
        };

        Ok(CommonTaskFilters {
            tags,
            error_type: non_blank(self.error_type).map(Into::into),
            failed_step: non_blank(self.failed_step).map(Into::into),
            created_after: parse_optional_time(self.created_after, "created_after")?,
            created_before: parse_optional_time(self.created_before, "created_before")?,
        })
    }
}

/// Parses a time, a date, or an age such as `2h`. A time without an offset is in UTC.
fn parse_time(text: &str, field: &'static str, now: Timestamp) -> Result<Timestamp, Refusal> {
    // In a query string, the `+` of an offset is decoded as a space.
    let with_plus = text.rsplit_once(' ').filter(|(time, _)| time.contains(':'));
    let with_plus = with_plus.map(|(time, offset)| format!("{time}+{offset}"));
    let candidates = [
        text.to_owned(),
        format!("{text}Z"),
        format!("{text}T00:00Z"),
    ]
    .into_iter()
    .chain(with_plus);

    if let Some(time) = candidates
        .into_iter()
        .find_map(|candidate| Timestamp::parse(&candidate).ok())
    {
        return Ok(time);
    }

    duration::parse_ms(text)
        .map(|ms| now.plus_ms(-ms.abs()))
        .map_err(|error| {
            let cause = if error == InvalidDuration::Unknown {
                String::new()
            } else {
                format!(". The value is not a valid age, because {error}")
            };
            let message = format!(
                "must be a time such as 2026-03-01T08:00Z, a date, or an age such as 2h{cause}"
            );
            Refusal::field(ErrorCode::InvalidPayload, field, message)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_as_people_type_it() {
        let now = Timestamp::parse("2026-03-01T10:00Z").unwrap();
        for (text, time) in [
            ("2026-03-01T08:00:00.000Z", "2026-03-01T08:00Z"),
            ("2026-03-01 08:00", "2026-03-01T08:00Z"),
            ("2026-03-01T09:00:00 01:00", "2026-03-01T08:00Z"),
            ("2026-03-01", "2026-03-01T00:00Z"),
            ("2h", "2026-03-01T08:00Z"),
            ("1 day ago", "2026-02-28T10:00Z"),
        ] {
            assert_eq!(
                parse_time(text, "at", now),
                Ok(Timestamp::parse(time).unwrap()),
                "{text}"
            );
        }

        for text in ["yesterday", "12", "1 month", "01/03/2026"] {
            assert!(parse_time(text, "at", now).is_err(), "{text}");
        }
    }
}
