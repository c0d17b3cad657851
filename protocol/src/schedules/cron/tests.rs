//! Expressions, zones and changes of the clocks.

use super::*;
use crate::base::time_zone::parse as zone;

fn at(text: &str) -> Timestamp {
    Timestamp::parse(text).unwrap()
}

fn assert_times(expression: &str, zone_name: &str, after: &str, expected: &[&str]) {
    let cron = Cron::parse(expression, zone(zone_name).unwrap()).unwrap();
    let times = std::iter::successors(cron.next_after(at(after)), |last| cron.next_after(*last));
    let expected: Vec<Timestamp> = expected.iter().map(|time| at(time)).collect();
    assert_eq!(
        times.take(expected.len()).collect::<Vec<_>>(),
        expected,
        "{expression} in {zone_name}"
    );
}

#[test]
fn a_time_that_summer_time_removes_runs_when_the_gap_ends() {
    let berlin = [
        "2027-03-27T02:30+01:00",
        "2027-03-28T03:00+02:00",
        "2027-03-29T02:30+02:00",
    ];
    assert_times("30 2 * * *", "Europe/Berlin", "2027-03-27T00:00Z", &berlin);

    let new_york = ["2027-03-14T03:00-04:00", "2027-03-15T02:00-04:00"];
    assert_times(
        "0,30 2 * * *",
        "America/New_York",
        "2027-03-14T00:00Z",
        &new_york,
    );

    let lord_howe = [
        "2027-10-03T02:30+11:00",
        "2027-10-03T02:45+11:00",
        "2027-10-04T02:15+11:00",
    ];
    assert_times(
        "15,45 2 * * *",
        "Australia/Lord_Howe",
        "2027-10-02T12:00Z",
        &lord_howe,
    );
    let santiago = ["2027-09-05T01:00-03:00", "2027-09-06T00:00-03:00"];
    assert_times("@daily", "America/Santiago", "2027-09-04T12:00Z", &santiago);
}

#[test]
fn a_time_that_the_end_of_summer_time_repeats_runs_once() {
    let berlin = ["2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00"];
    assert_times("30 2 * * *", "Europe/Berlin", "2027-10-30T12:00Z", &berlin);
    assert_times(
        "30 2 * * *",
        "Europe/Berlin",
        "2027-10-31T02:10+01:00",
        &berlin[1..],
    );

    let new_york = [
        "2027-11-07T01:00-04:00",
        "2027-11-07T01:30-04:00",
        "2027-11-07T02:00-05:00",
    ];
    assert_times(
        "*/30 1-2 * * *",
        "America/New_York",
        "2027-11-07T00:00Z",
        &new_york,
    );

    let lord_howe = ["2027-04-04T01:45+11:00", "2027-04-05T01:45+10:30"];
    assert_times(
        "45 1 * * *",
        "Australia/Lord_Howe",
        "2027-04-03T00:00Z",
        &lord_howe,
    );

    let santiago = ["2027-04-03T23:30-03:00", "2027-04-04T23:30-04:00"];
    assert_times(
        "30 23 * * *",
        "America/Santiago",
        "2027-04-03T12:00Z",
        &santiago,
    );
}

#[test]
fn an_expression_with_every_hour_keeps_its_pace_through_both_changes() {
    let back = [
        "2027-10-31T00:30Z",
        "2027-10-31T01:00Z",
        "2027-10-31T01:30Z",
        "2027-10-31T02:00Z",
    ];
    assert_times("*/30 * * * *", "Europe/Berlin", "2027-10-31T00:00Z", &back);

    let forward = [
        "2027-03-28T00:30Z",
        "2027-03-28T01:00Z",
        "2027-03-28T01:30Z",
    ];
    assert_times(
        "*/30 * * * *",
        "Europe/Berlin",
        "2027-03-28T00:00Z",
        &forward,
    );

    assert_times(
        "30 * * * *",
        "Europe/Berlin",
        "2027-03-28T00:00Z",
        &["2027-03-28T00:30Z", "2027-03-28T01:30Z"],
    );
}

#[test]
fn expressions_and_zones_are_read_as_people_type_them() {
    // 2027-01-01 is a Friday.
    for (expression, expected) in [
        ("0 8 * * Monday", "2027-01-04T08:00Z"),
        (" 0  8 * * mon–FRI\n", "2027-01-04T08:00Z"),
        ("0 8 * * Tues, Thurs", "2027-01-05T08:00Z"),
        ("0 8 * * SAT-SUN", "2027-01-02T08:00Z"),
        ("0 8 * * 7", "2027-01-03T08:00Z"),
        ("0 8 1 February *", "2027-02-01T08:00Z"),
        ("0 8 L * *", "2027-01-31T08:00Z"),
        ("0 8 ? * monday#2", "2027-01-11T08:00Z"),
        ("0/15 * * * *", "2027-01-01T12:15Z"),
        ("30 0 8 * * *", "2027-01-02T08:00:30Z"),
        ("@Daily", "2027-01-02T00:00Z"),
        ("0 0 29 2 *", "2028-02-29T00:00Z"),
    ] {
        assert_times(expression, "utc", "2027-01-01T12:00Z", &[expected]);
    }

    assert_times(
        "0 8 * * *",
        " america/new york",
        "2027-01-01T00:00Z",
        &["2027-01-01T13:00Z"],
    );
}

#[test]
fn what_cannot_be_read_gets_a_message_that_names_the_cause() {
    for (expression, cause) in [
        ("", "five fields"),
        ("0 8 * *", "five fields"),
        ("0 0 8 * * * 2027", "five fields"),
        ("60 8 * * *", "minutes"),
        ("*/0 8 * * *", "minutes"),
        ("0 24 * * *", "hours"),
        ("0 8am * * *", "hours"),
        ("0 22-2 * * *", "ascending"),
        ("0 8 0 * *", "days of the month"),
        ("0 8 * 13 *", "months"),
        ("0 8 * * Montag", "days of the week"),
        ("0 8 * * ? *", "the first field is the seconds"),
        ("@every 5m", "every_ms"),
        ("CRON_TZ=Europe/Berlin 0 8 * * *", "time_zone"),
    ] {
        let refusal = Cron::parse(expression, TimeZone::UTC).err().unwrap();
        assert!(
            refusal.message_or_default().contains(cause),
            "{expression}: {}",
            refusal.message_or_default()
        );
    }

    for (name, cause) in [
        ("Santiago", "America/Santiago"),
        ("EST", "abbreviation"),
        ("UTC+2", "offset"),
    ] {
        assert!(
            zone(name).unwrap_err().message_or_default().contains(cause),
            "{name}"
        );
    }

    assert_eq!(
        Cron::parse("0 0 30 2 *", TimeZone::UTC)
            .unwrap()
            .next_after(at("2027-01-01T00:00Z")),
        None
    );
}
