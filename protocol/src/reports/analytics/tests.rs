//! Tests of analytics periods, intervals and views.

use super::*;
use crate::base::ids::TaskId;
use crate::tasks::fixture::TaskBuilder;

fn at(ms: i64) -> Timestamp {
    // 2023-11-14T22:13:20Z, a Tuesday.
    Timestamp::from_unix_ms(1_700_000_000_000 + ms)
}

fn task(status: TaskStatus) -> Task {
    Task {
        status,
        ended_at: Some(at(1_500)),
        ..TaskBuilder::new(TaskId::new(at(0), [0; 10]), AgentId::from_bytes([1; 16]))
            .created_at(at(0))
            .for_provider(AgentId::from_bytes([2; 16]))
    }
}

#[test]
fn tasks_count_for_their_provider() {
    for (status, expected) in [
        (
            TaskStatus::Completed,
            Figures {
                tasks_completed: 1,
                duration_ms: 1_500,
                ..Figures::default()
            },
        ),
        (
            TaskStatus::Failed,
            Figures {
                tasks_failed: 1,
                ..Figures::default()
            },
        ),
        (
            TaskStatus::Cancelled,
            Figures {
                tasks_cancelled: 1,
                ..Figures::default()
            },
        ),
    ] {
        let task = task(status);
        assert_eq!(
            AnalyticsEvent::TaskEnded(&task).counts(),
            (task.provider, "code".into(), expected, true)
        );
    }

    let task = task(TaskStatus::Pending);
    assert_eq!(
        AnalyticsEvent::TaskCreated(&task).counts().2.tasks_created,
        1
    );
    assert!(
        !AnalyticsEvent::TaskReassigned(&task).counts().3,
        "it is one task among all"
    );

    let amount = Amount::parse("2.5").unwrap();
    let earned = AnalyticsEvent::Earned {
        agent: task.client,
        capability: "x",
        amount,
    };
    assert_eq!(
        earned.counts(),
        (
            task.client,
            "x".into(),
            Figures {
                revenue: 2_500_000,
                ..Figures::default()
            },
            true
        )
    );
}

#[test]
fn values_come_back_in_their_order() {
    let figures = Figures::from_values(1..=Figures::NAMES.len() as i64);
    assert_eq!(Figures::from_values(figures.values()), figures);
    assert_eq!(figures.tasks_created, 1);
    assert_eq!(figures.revenue, Figures::NAMES.len() as i64);
}

#[test]
fn periods_begin_at_whole_intervals_and_others_are_refused() {
    assert_eq!(AnalyticsPeriod::parse(None), Ok(AnalyticsPeriod::Day));
    for name in AnalyticsPeriod::NAMES {
        let period = AnalyticsPeriod::parse(Some(name)).unwrap();
        assert_eq!(serde_json::to_value(period).unwrap(), *name);
        let from = period.start(period.interval(), at(0));
        assert_eq!(from, period.interval().floor(from), "{name}");
        let kept = period.interval().retention_ms();
        assert!(
            period == AnalyticsPeriod::All || kept.is_none_or(|kept| at(0).ms_since(from) <= kept),
            "{name}"
        );
    }

    for bad in ["", "2h", "1H", "year", "ALL"] {
        let refusal = AnalyticsPeriod::parse(Some(bad)).unwrap_err();
        assert_eq!(refusal.code, ErrorCode::InvalidPeriod, "{bad}");
    }
}

#[test]
fn no_series_has_more_points_than_it_may() {
    for name in AnalyticsPeriod::NAMES {
        let period = AnalyticsPeriod::parse(Some(name)).unwrap();
        for asked in [
            None,
            Some(AnalyticsInterval::Minute),
            Some(AnalyticsInterval::Hour),
            Some(AnalyticsInterval::Day),
        ] {
            let interval = effective_interval(period, asked, at(0));
            let rows = [(
                at(-4_000 * DAY_MS),
                Figures {
                    chunks: 1,
                    ..Figures::default()
                },
            )];

            let from = period.start(interval, at(0));
            let to = at(0);
            let points = time_series(
                AnalyticsMetric::parse("chunks").unwrap(),
                period,
                interval,
                from,
                to,
                &rows,
            );

            assert!(
                (1..=POINTS_MAX).contains(&points.len()),
                "{name} {asked:?}: {}",
                points.len()
            );
            assert_eq!(points.last().unwrap().t, interval.floor(at(0)));
        }
    }

    assert_eq!(
        effective_interval(
            AnalyticsPeriod::Hour,
            Some(AnalyticsInterval::Minute),
            at(0)
        ),
        AnalyticsInterval::Minute
    );
    assert_eq!(
        effective_interval(AnalyticsPeriod::Day, Some(AnalyticsInterval::Minute), at(0)),
        AnalyticsInterval::Hour,
        "1440 are too many"
    );

    assert_eq!(
        effective_interval(AnalyticsPeriod::Month, Some(AnalyticsInterval::Hour), at(0)),
        AnalyticsInterval::Hour
    );
    assert_eq!(
        effective_interval(
            AnalyticsPeriod::Quarter,
            Some(AnalyticsInterval::Minute),
            at(0)
        ),
        AnalyticsInterval::Day
    );
}

#[test]
fn a_series_has_a_point_for_every_interval_and_knows_its_metrics() {
    let rows = [
        (
            AnalyticsInterval::Hour.floor(at(-2 * HOUR_MS)),
            Figures {
                tasks_completed: 3,
                tasks_failed: 1,
                ..Figures::default()
            },
        ),
        (
            AnalyticsInterval::Hour.floor(at(0)),
            Figures {
                tasks_completed: 1,
                duration_ms: 7,
                ..Figures::default()
            },
        ),
    ];

    let from = AnalyticsInterval::Hour.floor(at(-2 * HOUR_MS));
    let to = at(0);
    let values = |metric: &str| {
        let metric = AnalyticsMetric::parse(metric).unwrap();
        let points = time_series(
            metric,
            AnalyticsPeriod::Day,
            AnalyticsInterval::Hour,
            from,
            to,
            &rows,
        );
        points.into_iter().map(|point| point.v).collect::<Vec<_>>()
    };
    assert_eq!(values("tasks_completed"), [3, 0, 1]);
    assert_eq!(
        values("success_rate"),
        [0.75.into(), serde_json::Value::Null, 1.0.into()]
    );

    assert_eq!(
        values("avg_duration_ms"),
        [0.into(), serde_json::Value::Null, 7.into()]
    );
    assert_eq!(values("revenue"), ["0", "0", "0"]);
    let refusal = AnalyticsMetric::parse("password").unwrap_err();
    assert_eq!(refusal.code, ErrorCode::UnknownMetric);
    assert!(
        refusal
            .response()
            .as_str()
            .contains("\"metrics\":[\"tasks_total\"")
    );

    for name in AnalyticsMetric::names() {
        assert_eq!(AnalyticsMetric::parse(name).unwrap().name(), name);
    }
}

#[test]
fn revenue_is_summed_by_day_and_by_capability() {
    let earned = |revenue| Figures {
        revenue,
        ..Figures::default()
    };
    let rows = [
        (at(0), earned(1)),
        (at(60_000), earned(2)),
        (at(DAY_MS), earned(4)),
        (at(2 * DAY_MS), earned(0)),
    ];

    let by_capability = vec![
        ("a".to_owned(), earned(3)),
        ("b".to_owned(), earned(4)),
        ("c".to_owned(), earned(0)),
    ];
    let view =
        serde_json::to_value(revenue(AnalyticsPeriod::Week, &rows, by_capability, "EUR")).unwrap();
    assert_eq!(
        view,
        serde_json::json!({
            "period": "7d", "total": "0.000007", "currency": "EUR",
            "by_day": [{ "day": "2023-11-14", "amount": "0.000003" }, { "day": "2023-11-15", "amount": "0.000004" }],
            "by_capability": [{ "capability": "b", "amount": "0.000004" }, { "capability": "a", "amount": "0.000003" }],
        })
    );
}

#[test]
fn a_heatmap_counts_by_the_hour_of_the_week() {
    let created = |tasks_created| Figures {
        tasks_created,
        ..Figures::default()
    };
    let rows = [
        (at(0), created(2)),
        (at(7 * DAY_MS), created(1)),
        (at(6 * DAY_MS), created(5)),
    ];
    let map = heatmap(AnalyticsPeriod::Month, at(-30 * DAY_MS), at(0), &rows);
    assert_eq!(
        (
            map.counts.len(),
            map.counts.iter().all(|row| row.len() == 24)
        ),
        (7, true)
    );

    assert_eq!(
        (map.counts[1][22], map.counts[0][22]),
        (3, 5),
        "Tuesday and Monday, 22 h"
    );
    assert_eq!(map.counts.iter().flatten().sum::<u64>(), 8);
}
