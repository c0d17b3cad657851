//! Tests how analytics entries are assigned to rows.

use super::*;

#[test]
fn entries_go_to_minute_hour_and_day_under_a_bounded_number_of_names() {
    let minute = Timestamp::from_unix_ms(1_699_999_980_000);
    let entry = |n: usize| AnalyticsEntry {
        agent: AgentId::from_bytes([1; 16]),
        minute: minute.plus_ms(60_000 * i64::from(n == 0)),
        capability: format!("c{n}").into(),
        stats: Figures {
            chunks: 1,
            ..Figures::default()
        },
    };

    let entries: Vec<AnalyticsEntry> = (0..2 * CAPABILITIES_MAX).map(entry).collect();
    let rows = aggregate_by_row(&entries, HashMap::new());
    let of = |interval: AnalyticsInterval| {
        let rows = rows
            .iter()
            .filter(move |(key, _)| key.interval_minutes == length_in_minutes(interval));
        rows.map(|(_, figures)| figures.chunks).collect::<Vec<_>>()
    };

    for interval in AnalyticsInterval::ALL {
        assert_eq!(of(*interval).len(), CAPABILITIES_MAX + 1, "{interval:?}");
        assert_eq!(
            of(*interval).iter().sum::<u64>(),
            entries.len() as u64,
            "{interval:?}"
        );
    }

    let known = BTreeSet::from(["c1".to_owned()]);
    let again = aggregate_by_row(
        &entries[1..2],
        HashMap::from([(
            (entries[1].agent, AnalyticsInterval::Day.floor(minute)),
            known,
        )]),
    );
    assert_eq!(again.len(), 3);
}
