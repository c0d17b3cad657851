//! Tests of instance and edge together, under seeded random interleavings.

mod world;

use serde_json::{Value, json};

use self::world::{World, node};
use super::*;
use crate::hosted::client;
use crate::hosted::event::{ConnectionClose, InstanceEvent};
use crate::hosted::relay::{InstanceFailure, ResponsePart};

fn world(clients: u64) -> World {
    World::new(Limits::default(), clients)
}

fn ask(world: &mut World) {
    world.give(InstanceInput::FromEdge(
        node(),
        EdgeMessage::Request(
            9,
            Box::new(InstanceEvent::Notification("n".into(), Json::null()).into()),
        ),
    ));
}

#[test]
fn a_client_is_greeted_before_it_is_answered_and_one_that_is_turned_away_is_not_heard() {
    let mut world = world(0);
    world.connect(1, "friend");
    world.say(1, "hi");
    world.connect(2, "stranger");
    world.write(2, 666);
    world.settle();

    let kinds: Vec<_> = world.pages[&1]
        .heard
        .iter()
        .map(|text| text.split('"').nth(3).unwrap_or(text))
        .collect();
    assert_eq!(
        kinds,
        [
            "cf_agent_identity",
            "cf_agent_state",
            "cf_agent_mcp_servers",
            "hi"
        ]
    );
    assert_eq!((world.pages[&2].closed, world.saves), (Some(4000), 0));
}

#[test]
fn an_anonymous_client_gets_a_connection_id_only_if_its_holder_fails_a_ping() {
    let mut world = world(1);
    world.connect_with_id(2, "friend 1");
    world.write(2, 666);
    world.settle();
    assert_eq!((world.pages[&1].closed, world.saves), (None, 0));
    assert_eq!(world.pages[&2].closed, Some(4409));
    assert!(world.pages[&2].heard.is_empty());

    // The holder's socket dies, and the server does not notice.
    world.page(1).closed = Some(1006);
    world.connect_with_id(3, "friend 1");
    world.say(3, "back again");
    while world.owner_hears() || world.host_acts() || world.edge_hears() {}
    assert!(world.pages[&3].heard.is_empty());

    world.now_ms += 2_000;
    world.give(InstanceInput::DeadlinePassed);
    world.settle();
    assert_eq!(world.pages[&3].heard.last().unwrap(), "back again");
}

#[test]
fn nothing_is_seen_before_it_is_stored_and_changes_share_a_transaction() {
    let mut world = world(1);
    (0..50).for_each(|id| world.call(1, id));
    while world.owner_hears() || world.host_acts() || world.edge_hears() {}
    assert!(world.pages[&1].heard.is_empty());
    world.settle();
    assert_eq!((world.pages[&1].heard.len(), world.saves), (100, 2));
}

#[test]
fn what_a_lost_host_had_is_told_or_given_to_the_next() {
    let mut world = world(3);
    world.say(1, "lost");
    world.call(2, 7);
    world.connect(4, "friend");
    ask(&mut world);

    while world.owner_hears() {}
    world.host_dies();
    world.settle();
    assert_eq!(
        world
            .pages
            .values()
            .map(|page| page.closed)
            .collect::<Vec<_>>(),
        [Some(1012), None, None, None]
    );

    assert_eq!(
        world.pages[&2].heard,
        [client::call_error_frame("7", client::CALL_INTERRUPTED).as_str()]
    );
    assert_eq!(
        world.responses,
        [ResponsePart::Failed(
            InstanceFailure::Interrupted,
            client::CALL_INTERRUPTED.into()
        )]
    );

    assert_eq!(
        (world.pages[&3].heard.len(), world.pages[&4].heard.len()),
        (0, 3)
    );
}

#[test]
fn who_waits_in_vain_is_told_and_leaves_nothing() {
    let mut world = world(0);
    world.has_hosts = false;
    world.connect(1, "friend");
    world.call(1, 1);
    world.say(1, "not a call, though it says \"rpc\"");
    world.come_to_rest();
    assert_eq!((world.now_ms, world.pages[&1].heard.len()), (25_000, 1));
    world.happen(1, InstanceEvent::Closed(ConnectionClose::abnormal()));
    world.come_to_rest();
    assert_eq!((world.now_ms, world.reported_drops), (325_000, 1));
    assert!(world.instance.can_be_dropped());
}

#[test]
fn clients_that_left_before_the_start_are_heard_before_their_successor_connects() {
    let mut world = world(0);
    world.has_hosts = false;
    for client in [1, 2] {
        world.connect_with_id(client, "friend");
        world.say(client, "anybody?");
        world.happen(client, InstanceEvent::Closed(ConnectionClose::abnormal()));
    }
    world.connect_with_id(3, "friend");
    world.settle();

    world.has_hosts = true;
    world.give(InstanceInput::HostsChanged);
    world.store_answers();
    let mut events = Vec::new();
    while let Some(frame) = world.host.as_ref().unwrap().frames.front() {
        if let Some(client) = frame["c"].as_u64() {
            events.push(format!("{} {client}", frame["t"].as_str().unwrap()));
        }
        world.host_acts();
    }

    assert_eq!(
        events.join(", "),
        "connect 1, message 1, closed 1, connect 2, message 2, closed 2, connect 3"
    );
    assert_eq!((world.instance.clients.len(), world.reported_drops), (1, 0));
}

#[test]
fn a_start_that_fails_is_tried_later_and_later() {
    let mut world = world(0);
    world.connect(1, "friend");
    for pause_ms in [1_000, 2_000, 4_000, 8_000, 16_000] {
        while world.owner_hears() || world.store_answers() || world.edge_hears() {}
        assert_eq!(world.pages[&1].closed, None);
        world.host_says(json!({ "t": "done", "n": 0, "error": "no" }));
        assert_eq!(world.instance.due_ms(), Some(world.now_ms + pause_ms));
        world.pass(pause_ms);
    }

    world.settle();
    assert_eq!(world.pages[&1].closed, Some(1011));
}

#[test]
fn an_instance_that_moves_ends_what_runs_and_loses_nothing() {
    let mut world = world(1);
    world.say(1, "runs");
    world.owner_hears();
    world.give(InstanceInput::OwnershipChanged(false));
    world.say(1, "waits");

    while world.owner_hears() || world.host_acts() {}
    assert!(world.instance.can_be_dropped());
    world.give(InstanceInput::OwnershipChanged(true));
    world.settle();
    assert_eq!(
        world.pages[&1].heard,
        [
            "runs",
            client::state_frame(&Json::from_value(&0)).as_str(),
            "waits"
        ]
    );
    assert_eq!((world.pages[&1].closed, world.starts), (None, 2));
}

#[test]
fn a_long_handler_on_a_draining_host_holds_others_up_for_a_second() {
    let mut world = world(2);
    world.call(1, 1);
    world.owner_hears();
    world.host.as_mut().unwrap().frames.clear();
    world.give(InstanceInput::HostUpdate(1, HostUpdate::Draining));
    world.say(2, "hi");
    world.settle();
    assert!(world.pages[&2].heard.is_empty());
    world.pass(1_000);
    world.settle();
    assert_eq!(world.pages[&2].heard, ["hi"]);
    world.come_to_rest();
    assert!(world.now_ms == 30_000 && world.pages[&1].heard[0].contains("restarted"));
}

#[test]
fn an_owner_that_was_replaced_finds_out_by_a_write_or_a_doubt() {
    for writes in [true, false] {
        let mut world = world(1);
        world.stored = (9, Some(Json::from_value(&40)));
        if writes {
            world.call(1, 1)
        } else {
            world.give(InstanceInput::VerifyState)
        }
        world.come_to_rest();
        assert_eq!((world.pages[&1].state, world.saves), (Some(40), 0));
        assert!(world.instance.is_asleep());
    }
}

#[test]
fn clients_of_a_lost_node_are_given_up_after_a_while() {
    let mut world = world(1);
    world.give(InstanceInput::NodeLost(node()));
    world.come_to_rest();
    assert_eq!(
        (
            world.now_ms,
            world.pages[&1].closed,
            world.instance.clients.len()
        ),
        (3_000, Some(1012), 0)
    );
}

#[test]
fn a_full_queue_pauses_clients_and_refuses_others() {
    let limits = Limits {
        hosted_events_per_instance_max: 2,
        hosted_queue_events_max: 10,
        ..Limits::default()
    };
    let mut world = World::new(limits.clone(), 2);
    (0..12).for_each(|n| world.say(1 + n % 2, "hi"));

    while world.owner_hears() {}
    ask(&mut world);
    while world.edge_hears() {}
    assert_eq!(world.host.as_ref().unwrap().frames.len(), 2);
    assert!(
        !world.pages[&2].edge.may_read(&limits)
            && matches!(
                world.responses[..],
                [ResponsePart::Failed(InstanceFailure::NotRun, _)]
            )
    );

    world.settle();
    assert!(
        world
            .pages
            .values()
            .all(|page| page.edge.may_read(&limits) && page.heard.len() == 6)
    );
}

#[test]
fn a_start_is_given_up_that_sends_too_much_while_the_store_is_away() {
    let mut world = World::new(
        Limits {
            hosted_unstored_bytes_max: 10_000,
            ..Limits::default()
        },
        1,
    );
    world.host_says(json!({ "t": "state", "value": 5 }));
    (0..100).for_each(|_| world.host_says(json!({ "t": "send", "to": 1, "text": "x" })));
    world.come_to_rest();
    assert_eq!(
        world.pages[&1].heard,
        [client::state_frame(&Json::from_value(&5)).as_str()]
    );
}

#[test]
fn an_event_that_kills_every_host_is_given_up() {
    let mut world = world(1);
    world.connect(2, "friend");
    world.say(2, "early");
    while world.owner_hears() {}

    for _ in 0..5 {
        assert_eq!(
            world.host.as_ref().unwrap().frames.back().unwrap()["t"],
            "connect"
        );
        world.host_dies();
        world.store_answers();
        world.host_acts();
    }

    world.settle();
    assert_eq!(
        (world.pages[&1].closed, world.pages[&2].closed),
        (None, Some(1011))
    );
    assert!(world.instance.queue.is_empty());
}

/// Odd seeds let clients write as well, so counts say nothing there.
#[test]
fn whatever_breaks_calls_are_answered_once_no_state_is_lost_and_all_copies_end_equal() {
    for seed in 0..200_u64 {
        let mut random = seed;
        let mut next = |bound: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % bound
        };

        let mut world = world(3);
        let mut calls = 0;
        for _ in 0..600 {
            match next(200) {
                0..8 if seed % 2 == 1 => world.write(1 + next(3), next(1_000)),
                0..14 => {
                    calls += 1;
                    world.call(1 + next(3), calls);
                }
                14..50 => _ = world.owner_hears(),
                50..85 => _ = world.host_acts(),
                85..115 => _ = world.store_answers(),
                115..185 => _ = world.edge_hears(),
                185..187 => world.host_dies(),
                187 => world.owner_dies(),
                188 => world.give(InstanceInput::OwnershipChanged(false)),
                189..193 => world.give(InstanceInput::OwnershipChanged(true)),
                193 => world.host_says(json!({ "t": "idle" })),
                194 => world.give(InstanceInput::HostUpdate(
                    world.starts,
                    HostUpdate::Draining,
                )),
                195 => world.stored.0 += 1,
                _ => world.pass(next(400)),
            }
        }

        world.give(InstanceInput::OwnershipChanged(true));
        world.come_to_rest();
        let stored = world
            .stored
            .1
            .as_ref()
            .map(|state| state.parse::<u64>().unwrap());
        assert!(
            world
                .pages
                .values()
                .all(|page| page.state == stored && page.closed.is_none()),
            "seed {seed}"
        );

        let heard = world
            .pages
            .values()
            .flat_map(|page| &page.heard)
            .map(|text| serde_json::from_str::<Value>(text).unwrap());
        let replies: Vec<_> = heard.filter(|frame| frame["type"] == "rpc").collect();
        let mut ids: Vec<usize> = replies
            .iter()
            .map(|reply| reply["id"].as_str().unwrap().parse().unwrap())
            .collect();
        ids.sort_unstable();
        assert!(ids.iter().copied().eq(1..=calls), "seed {seed}: {ids:?}");

        let mut results: Vec<u64> = replies
            .iter()
            .filter_map(|reply| reply["result"].as_u64())
            .collect();
        results.sort_unstable();
        let is_whole =
            results.is_sorted_by(|one, other| one < other) && results.last().copied() <= stored;
        assert!(seed % 2 == 1 || is_whole, "seed {seed}: {results:?}");
    }
}
