//! Tests which agents and lines a map shows, and what it says about the others.

use super::period::{PeriodCount, Refresh, base_range, recount_pause_ms_max};
use super::*;
use crate::admin::map::{Coverage, MapPeriod};
use crate::base::time::Timestamp;

fn agent(number: u8) -> AgentId {
    AgentId::from_bytes([number; 16])
}

fn agents(numbers: &[u8]) -> Option<Vec<AgentId>> {
    Some(numbers.iter().copied().map(agent).collect())
}

/// Hires are given as the client, the provider and the number of tasks.
fn lines(hires: &[(u8, u8, u64)]) -> Vec<MapLine> {
    let line = |&(from, to, hires): &(u8, u8, u64)| MapLine {
        from: agent(from),
        to: agent(to),
        traffic: Traffic {
            hires,
            ..Traffic::default()
        },
    };
    hires.iter().map(line).collect()
}

fn counted(hires: &[(u8, u8, u64)]) -> RankedTraffic {
    let mut graph = TrafficGraph::default();
    graph.count_all(&lines(hires));
    graph.rank()
}

fn shown_agents(map: &MapSelection) -> Vec<u8> {
    let ids = map.agents.iter().map(|agent| agent.id.as_bytes()[0]);
    ids.collect()
}

fn shown_lines(map: &MapSelection) -> Vec<(u8, u8, u64)> {
    let ends_and_hires = |line: &MapLine| {
        (
            line.from.as_bytes()[0],
            line.to.as_bytes()[0],
            line.traffic.hires,
        )
    };
    map.lines.iter().map(ends_and_hires).collect()
}

#[test]
fn lines_have_a_direction_and_two_different_ends() {
    let traffic = counted(&[(1, 2, 1), (2, 1, 5), (1, 2, 2), (3, 3, 9)]);
    let map = traffic.select(&MapScope::default(), 10);

    assert_eq!(shown_lines(&map), [(2, 1, 5), (1, 2, 3)]);
    assert_eq!(shown_agents(&map), [1, 2]);
    assert_eq!(map.omitted, MapOmissions::default());
}

#[test]
fn a_full_map_shows_the_busiest_with_a_counterparty_and_sums_the_rest() {
    let traffic = counted(&[
        (1, 8, 4),
        (2, 8, 3),
        (3, 8, 3),
        (4, 9, 5),
        (5, 9, 2),
        (6, 7, 1),
    ]);
    let map = traffic.select(&MapScope::default(), 4);

    assert_eq!(shown_agents(&map), [8, 9, 4, 1]);
    assert_eq!(shown_lines(&map), [(4, 9, 5), (1, 8, 4)]);
    assert_eq!(map.agents[0].received.hires, 10);
    assert_eq!((map.totals.hires, map.omitted.traffic.hires), (18, 9));
    assert_eq!((map.omitted.agents, map.omitted.lines), (5, 4));
}

#[test]
fn a_users_map_does_not_depend_on_the_trades_of_others() {
    let own_trades = [(1, 2, 1), (1, 3, 4), (2, 4, 2), (5, 1, 1)];
    let other_trades = [(4, 3, 50), (5, 6, 90), (6, 7, 9)];
    let alone = counted(&own_trades);
    let among_others = counted(&[&other_trades[..], &own_trades[..]].concat());

    for searched in [None, agents(&[3]), agents(&[4, 5]), agents(&[6])] {
        let scope = MapScope {
            owned: agents(&[1, 2]),
            searched,
        };
        for limit in 2..7 {
            assert_eq!(
                format!("{:?}", among_others.select(&scope, limit)),
                format!("{:?}", alone.select(&scope, limit)),
            );
        }
    }

    let scope = MapScope {
        owned: agents(&[1, 2]),
        searched: None,
    };
    let map = among_others.select(&scope, 10);
    assert_eq!(
        shown_lines(&map),
        [(1, 3, 4), (2, 4, 2), (1, 2, 1), (5, 1, 1)]
    );
    assert_eq!(map.totals.hires, 8);
}

#[test]
fn replacing_lines_gives_the_same_maps_as_a_new_count() {
    let kept = [(1, 2, 3), (3, 2, 1)];
    let old = [(1, 2, 4), (4, 5, 20), (1, 4, 9), (6, 6, 1)];
    let new = [(3, 2, 6), (7, 1, 2)];
    let mut replaced = counted(&[&kept[..], &old[..]].concat());
    replaced.replace(&lines(&old), &lines(&new));
    let fresh = counted(&[&kept[..], &new[..]].concat());

    for owned in [None, agents(&[1]), agents(&[4])] {
        let scope = MapScope {
            owned,
            searched: None,
        };
        for limit in 2..7 {
            assert_eq!(
                format!("{:?}", replaced.select(&scope, limit)),
                format!("{:?}", fresh.select(&scope, limit)),
            );
        }
    }
}

#[test]
fn a_refreshed_count_covers_exactly_its_period_and_stays_behind_when_it_cannot_move_on() {
    const MINUTE_MS: i64 = 60_000;
    let period = MapPeriod::DAY;
    let start = Timestamp::from_unix_ms(10 * period.duration_ms);

    // One agent hires another every ten seconds, before and after the start.
    let read = |range: &std::ops::Range<Timestamp>| {
        let hires_before = |time: Timestamp| time.unix_ms_unsigned().div_ceil(10_000);
        lines(&[(1, 2, hires_before(range.end) - hires_before(range.start))])
    };
    let base = base_range(period, start);
    let mut graph = TrafficGraph::default();
    graph.count_all(&read(&base));
    let mut count = PeriodCount::new(period, base, Coverage::Complete, graph);
    assert_ne!(count.coverage(), Coverage::Complete);

    for minutes in [0, 1, 2, 9, 14, 60] {
        let now = start.plus_ms(minutes * MINUTE_MS);
        let ranges = count.refresh_ranges(now);
        count.apply(Refresh {
            settled_lines: read(&ranges.settled),
            edge_lines: [read(&ranges.oldest_edge), read(&ranges.newest_edge)].concat(),
            ranges,
        });

        assert_eq!(count.coverage(), Coverage::Complete);
        assert_eq!(count.to.ms_since(count.from), period.duration_ms);
        assert_eq!(count.traffic.sent_and_received(None).0.hires, 8_640);
        assert_eq!(count.to > now, minutes < 60);
    }
}

#[test]
fn a_slow_recount_ends_while_the_previous_count_can_still_be_refreshed() {
    let period = MapPeriod::DAY;
    let count_ms = 200_000;
    let started_at = Timestamp::from_unix_ms(10 * period.duration_ms);
    let base = base_range(period, started_at);
    let count = PeriodCount::new(period, base, Coverage::Complete, TrafficGraph::default());

    let cycle_ms = count_ms + recount_pause_ms_max(period, count_ms) + count_ms;
    let replaced_at = started_at.plus_ms(i64::try_from(cycle_ms).unwrap());
    assert!(count.refresh_ranges(replaced_at).newest_edge.end > replaced_at);
}

#[test]
fn a_search_shows_only_the_lines_of_its_matches() {
    let traffic = counted(&[(1, 2, 1), (3, 1, 2), (2, 3, 7), (4, 5, 9)]);
    let scope = MapScope {
        owned: None,
        searched: agents(&[1]),
    };
    let map = traffic.select(&scope, 10);

    assert_eq!(shown_lines(&map), [(3, 1, 2), (1, 2, 1)]);
    assert_eq!((map.totals.hires, map.omitted.agents), (3, 0));
}
