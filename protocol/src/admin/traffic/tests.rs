//! Tests which agents and lines a map shows, and what it says about the others.

use super::*;

fn agent(number: u8) -> AgentId {
    AgentId::from_bytes([number; 16])
}

fn agents(numbers: &[u8]) -> Option<Vec<AgentId>> {
    Some(numbers.iter().copied().map(agent).collect())
}

/// Counts hires, which are given as the client, the provider and the number of tasks.
fn counted(hires: &[(u8, u8, u64)]) -> RankedTraffic {
    let mut graph = TrafficGraph::default();
    for &(from, to, hires) in hires {
        graph.count(&MapLine {
            from: agent(from),
            to: agent(to),
            traffic: Traffic {
                hires,
                ..Traffic::default()
            },
        });
    }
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
