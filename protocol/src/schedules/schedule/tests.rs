//! Declaring, pausing and advancing a schedule.

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::base::ids::AgentId;
use crate::base::json::parse_object;
use crate::base::time::DAY_MS;
use crate::limits::Limits;
use crate::schedules::request::{ScheduleIfBusy, ScheduleRequest};
use crate::tasks::record::tags::Tags;

const HOUR_MS: i64 = 3_600_000;

/// So many milliseconds after a Monday's midnight.
fn at(ms: i64) -> Timestamp {
    Timestamp::parse("2027-01-04T00:00Z").unwrap().plus_ms(ms)
}

fn try_declare(
    name: &str,
    mut fields: serde_json::Value,
    now: Timestamp,
) -> Result<Schedule, Refusal> {
    fields
        .as_object_mut()
        .unwrap()
        .entry("task")
        .or_insert(json!({ "capability": "digest" }));
    let request: ScheduleRequest = parse_object(&fields.to_string())?;
    let owner = ConversationOwner {
        client: AgentId::from_bytes([1; 16]),
        external_client: None,
    };
    Schedule::new(
        schedule_id(&owner, name)?,
        owner,
        name.into(),
        request
            .into_definition(Tags::default(), now, &Limits::default())?
            .0,
        now,
    )
}

fn declare(fields: serde_json::Value, now: Timestamp) -> Schedule {
    try_declare("digest", fields, now).unwrap()
}

fn outcomes(schedule: &Schedule) -> Vec<(Timestamp, RunOutcome)> {
    schedule
        .runs
        .iter()
        .map(|run| (run.due_at, run.outcome))
        .collect()
}

#[test]
fn a_schedule_is_failing_for_a_day_after_a_lost_run_but_not_after_a_short_skip() {
    let mut schedule = declare(json!({ "every_ms": 60_000 }), at(0));
    let mut failing_after = |outcome, ms| {
        let mut run = ScheduleRun::without_task(at(ms), outcome, "");
        if outcome == RunOutcome::Started {
            run.task_id = Some(TaskId::new(at(ms), [1; 10]));
        }
        schedule.record_run(run, at(ms));
        schedule.failing_until()
    };

    assert_eq!(failing_after(RunOutcome::Started, 0), None);
    assert_eq!(failing_after(RunOutcome::Skipped, 60_000), None);
    assert_eq!(
        failing_after(RunOutcome::Skipped, HOUR_MS),
        Some(at(HOUR_MS + DAY_MS))
    );
    assert_eq!(failing_after(RunOutcome::Started, 2 * HOUR_MS), None);

    failing_after(RunOutcome::Refused, 3 * HOUR_MS);
    assert_eq!(
        failing_after(RunOutcome::Started, 4 * HOUR_MS),
        Some(at(3 * HOUR_MS + DAY_MS))
    );
    schedule.set_paused(true, at(5 * HOUR_MS));
    assert_eq!(schedule.failing_until(), None);
}

#[test]
fn the_same_timing_keeps_its_next_time_and_after_ms_moves_it() {
    let mut schedule = declare(json!({ "every_ms": HOUR_MS }), at(0));
    assert!(!schedule.redeclare(&declare(json!({ "every_ms": HOUR_MS }), at(5_000))));
    assert!(schedule.redeclare(&declare(
        json!({ "every_ms": HOUR_MS, "if_busy": "queue" }),
        at(5_000)
    )));

    assert_eq!(schedule.due_at(), Some(at(HOUR_MS)));
    for sent_ms in [6_000, 7_000] {
        schedule.redeclare(&declare(json!({ "after_ms": 2_000 }), at(sent_ms)));
        assert_eq!(schedule.due_at(), Some(at(sent_ms + 2_000)));
    }
}

#[test]
fn a_steady_stream_of_declarations_runs_at_each_latest_time() {
    let debounced = |ms| declare(json!({ "after_ms": 2_000, "latest_ms": 5_000 }), at(ms));
    let mut schedule = debounced(0);
    let mut runs = Vec::new();
    for ms in (1_000..=11_000).step_by(1_000) {
        runs.extend(schedule.advance(at(ms)));
        schedule.redeclare(&debounced(ms));
    }
    assert_eq!(runs, [at(5_000), at(10_000)]);
    assert_eq!(schedule.due_at(), Some(at(13_000)));
}

#[test]
fn after_an_outage_only_the_newest_time_runs_and_only_within_late_ms() {
    let mut schedule = declare(json!({ "cron": "0 8 * * *", "late_ms": HOUR_MS }), at(0));
    assert_eq!(schedule.advance(at(8 * HOUR_MS - 1)), None);
    assert_eq!(
        schedule.advance(at(3 * DAY_MS + 9 * HOUR_MS)),
        Some(at(3 * DAY_MS + 8 * HOUR_MS))
    );

    assert_eq!(outcomes(&schedule), [(at(8 * HOUR_MS), RunOutcome::Missed)]);
    assert_eq!(schedule.advance(at(4 * DAY_MS + 9 * HOUR_MS + 1)), None);
    assert_eq!(
        outcomes(&schedule)[0],
        (at(4 * DAY_MS + 8 * HOUR_MS), RunOutcome::Missed)
    );
    assert_eq!(schedule.due_at(), Some(at(5 * DAY_MS + 8 * HOUR_MS)));
}

#[test]
fn a_single_time_never_runs_twice_however_often_it_is_declared() {
    let fields =
        json!({ "at": "2027-01-04 09:00", "timezone": "Europe/Berlin", "late_ms": RETENTION_MS });
    let mut schedule = declare(fields.clone(), at(0));
    assert_eq!(schedule.definition.if_busy, ScheduleIfBusy::Queue);
    assert_eq!(schedule.advance(at(8 * HOUR_MS)), Some(at(8 * HOUR_MS)));
    schedule.redeclare(&declare(fields.clone(), at(9 * HOUR_MS)));
    assert_eq!(schedule.advance(at(9 * HOUR_MS)), None);

    let gone_at = schedule.due_at().unwrap();
    assert!(schedule.has_expired(gone_at) && !schedule.has_expired(gone_at.plus_ms(-1)));
    let anew = declare(fields, gone_at.plus_ms(1));
    assert_eq!(anew.next_time, None);
    assert_eq!(outcomes(&anew), [(at(8 * HOUR_MS), RunOutcome::Missed)]);
}

#[test]
fn a_pause_outlasts_a_declaration_and_its_times_are_not_made_up_for() {
    let mut schedule = declare(json!({ "every_ms": HOUR_MS }), at(0));
    schedule.set_paused(true, at(1));
    schedule.redeclare(&declare(
        json!({ "every_ms": HOUR_MS, "late_ms": 5_000 }),
        at(2),
    ));

    assert_eq!(schedule.due_at(), None);
    assert_eq!(schedule.advance(at(2 * HOUR_MS)), None);
    schedule.set_paused(false, at(2 * HOUR_MS + 1));
    assert_eq!(schedule.due_at(), Some(at(3 * HOUR_MS)));
    assert_eq!(outcomes(&schedule), []);
}

#[test]
fn the_spread_is_the_same_for_each_time_of_a_name_and_differs_between_names() {
    let delays = (0..50).map(|number| {
        let fields = json!({ "cron": "0 8 * * *", "spread_ms": HOUR_MS });
        let schedule = try_declare(&number.to_string(), fields, at(0)).unwrap();
        let times: Vec<Timestamp> = schedule.next_times().take(2).collect();
        assert_eq!(times[1].ms_since(times[0]), DAY_MS);
        times[0].ms_since(at(8 * HOUR_MS))
    });
    let quarters: std::collections::BTreeSet<i64> =
        delays.map(|ms| ms.div_euclid(HOUR_MS / 4)).collect();
    assert_eq!(Vec::from_iter(quarters), [0, 1, 2, 3]);
}

#[test]
fn a_refusal_names_its_field() {
    for (fields, field) in [
        (json!({}), None),
        (json!({ "cron": "@daily", "every_ms": 1_000 }), None),
        (json!({ "cron": "0 0 31 4 *" }), Some("cron")),
        (json!({ "every_ms": 60 }), Some("every_ms")),
        (json!({ "at": "2027-01-04T09:00" }), Some("at")),
        (json!({ "after_ms": -1 }), Some("after_ms")),
        (
            json!({ "after_ms": 1, "conversation": "chat" }),
            Some("task.input"),
        ),
        (
            json!({ "after_ms": 1, "conversation": "a b", "task": { "capability": "a", "input": 1 } }),
            Some("conversation"),
        ),
        (
            json!({ "after_ms": 1, "task": { "capability": "a", "key": "k" } }),
            Some("task.key"),
        ),
    ] {
        assert_eq!(
            try_declare("digest", fields.clone(), at(0))
                .unwrap_err()
                .field
                .as_deref(),
            field,
            "{fields}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn advancing_runs_the_last_time_that_has_come_and_waits_for_the_first_that_has_not(
        cron in prop::sample::select(vec!["*/20 * * * *", "5,6,7 3 * * *", "0 8 * * 2"]),
        spread_ms in 0..2 * HOUR_MS,
        outage_ms in 0..2 * DAY_MS,
    ) {
        let mut schedule = declare(json!({ "cron": cron, "spread_ms": spread_ms, "late_ms": RETENTION_MS }), at(0));
        let now = at(outage_ms);
        let last = schedule.next_times().take_while(|time| *time <= now).last();
        let coming = schedule.next_times().find(|time| *time > now);
        prop_assert_eq!(schedule.advance(now), last);
        prop_assert_eq!(schedule.due_at(), coming);
    }
}
