//! Converts durations and the server's timestamps to milliseconds.

use std::time::{Duration, UNIX_EPOCH};

/// The day number of 1 January 1970 in the calendar arithmetic of [`parse_timestamp_ms`].
const DAYS_TO_1970: u64 = 719_469;

pub fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, milliseconds)
}

/// Converts a timestamp from the server, such as `2026-01-31T12:00:00.000Z`, to Unix milliseconds.
pub fn parse_timestamp_ms(timestamp: &str) -> Option<u64> {
    let fields: Vec<u64> = timestamp
        .strip_suffix('Z')?
        .split(['-', 'T', ':', '.'])
        .map(|field| field.parse::<u16>().ok().map(u64::from))
        .collect::<Option<_>>()?;
    let [year, month, day, hour, minute, second, ms] = fields[..] else {
        return None;
    };

    // Years are counted from March, so that the leap day is the last day of a year.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year.checked_sub(1)?, month + 9)
    };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day;

    let hours = days.checked_sub(DAYS_TO_1970)? * 24 + hour;
    let seconds = (hours * 60 + minute) * 60 + second;
    Some(seconds * 1_000 + ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_times_are_read_as_unix_milliseconds() {
        assert_eq!(parse_timestamp_ms("1970-01-01T00:00:00.001Z"), Some(1));
        assert_eq!(
            parse_timestamp_ms("2028-02-29T23:59:58.999Z"),
            Some(1_835_481_598_999)
        );
        assert_eq!(parse_timestamp_ms(""), None);
    }
}
