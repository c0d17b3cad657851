//! Runs the state machine on several simulated nodes. The nodes' readers check every chunk as it
//! arrives (`node`), and the tests here check the final state.

mod node;
mod store;
mod world;

use std::panic::catch_unwind;

use self::node::{Command, Event};
use self::world::{Dice, World};
use crate::base::json::Json;
use crate::streams::chunk::Chunk;

const SEEDS: u64 = 400;
const STEPS: usize = 1_200;

/// Disturbs a cluster, lets it settle, and checks the result. Returns the number of reported losses.
fn simulate(seed: u64) -> usize {
    let mut dice = Dice(seed);
    let node_count = 2 + dice.roll(3);
    let mut world = World::new(node_count);

    let mut producer = 0;
    for step in 0..STEPS {
        if step % 300 == 0 {
            producer = dice.roll(node_count);
        }
        world.step(&mut dice, producer);
    }

    world.heal();
    world.run_for(6_000);
    let working_nodes = Vec::from_iter((0..node_count).filter(|at| world.nodes[*at].has_store));
    assert_settled(&mut world, &working_nodes);

    world.around.store.row.has_ended = true;
    for index in working_nodes {
        world.nodes[index].learn_of_ending(&mut world.around);
        assert_matches_store(&world, index);
    }

    let reported_losses = world.nodes.iter().map(|node| node.reported_losses).sum();
    let is_false_alarm = reported_losses > 0 && !world.around.store.has_lost_chunks;
    assert!(!is_false_alarm, "a loss is reported, but nothing was lost");
    reported_losses
}

/// Checks that every node which can work serves its clients again, and that one of them owns the
/// stream.
fn assert_settled(world: &mut World, working_nodes: &[usize]) {
    for &index in working_nodes {
        world.run(index, Command::Read);
        let key = world.write(index);
        world.run_for(1_000);
        assert!(world.is_acknowledged(index, &key), "a write never ends");
    }

    for &index in working_nodes {
        assert_matches_store(world, index);
        let stream = world.nodes[index].stream.as_ref().unwrap();
        assert!(stream.deferred.is_empty(), "work is deferred for ever");
    }

    let owners = world.owners();
    assert_eq!(owners.len(), 1, "the stream must have one owner");
    assert!(working_nodes.contains(&owners[0]), "a broken node owns it");
}

fn assert_matches_store(world: &World, index: usize) {
    let node = &world.nodes[index];
    let store = &world.around.store;
    assert!(
        node.received == store.row.chunks,
        "a reader has other chunks"
    );
    for (key, seq) in &node.acknowledged {
        let stored_seq = store.seq_of_key(key);
        assert_eq!(stored_seq, Some(*seq), "a loss is not reported");
    }
}

#[test]
fn readers_and_producers_are_never_misled_and_the_cluster_settles() {
    let mut reported_losses = 0;
    for seed in 0..SEEDS {
        reported_losses +=
            catch_unwind(|| simulate(seed)).unwrap_or_else(|_| panic!("seed {seed}"));
    }
    assert!(reported_losses > 100, "the seeds must include losses");
}

/// Returns three nodes with a stream of one chunk, its owner, and the two other nodes.
fn world_with_owner() -> (World, usize, [usize; 2]) {
    let mut world = World::new(3);
    world.write(0);
    world.run_until_quiet();
    let owner = world.owners()[0];
    (world, owner, [(owner + 1) % 3, (owner + 2) % 3])
}

#[test]
fn a_stream_moves_to_its_producer_without_a_timeout_or_a_refusal() {
    let (mut world, _, [producer, reader]) = world_with_owner();
    world.run(reader, Command::Read);
    for _ in 0..5 {
        let key = world.write(producer);
        world.run_until_quiet();
        assert!(world.is_acknowledged(producer, &key));
    }

    assert_eq!(world.owners(), [producer]);
    assert_eq!(world.around.store.row.epoch, 2, "each owner claims once");
    assert_matches_store(&world, reader);
}

#[test]
fn nobody_waits_for_an_owner_that_has_lost_its_store() {
    let (mut world, owner, [producer, _]) = world_with_owner();
    world.nodes[owner].has_store = false;
    world.tell_all_members();
    world.run_until_quiet();
    assert!(!world.nodes[owner].is_owner());

    // The broken node does not even answer.
    let broken_key = world.nodes[owner].key.clone();
    let key = world.write(producer);
    while let Some(packet) = world.around.packets.pop_front() {
        assert_ne!(packet.to, broken_key);
        let recipient = world.nodes.iter().position(|node| node.key == packet.to);
        world.run(recipient.unwrap(), Command::Receive(packet));
    }
    world.run_for(100);
    assert!(world.is_acknowledged(producer, &key));
}

#[test]
fn a_node_that_only_forwarded_a_lost_chunk_reports_the_loss() {
    let (mut world, owner, [producer, _]) = world_with_owner();
    world.write(producer);
    world.run_until_quiet();

    world.crash(owner);
    world.around.store.fail_over(1);
    world.tell_all_members();
    let key = world.write(producer);
    world.run_until_quiet();

    assert_eq!(world.nodes[producer].reported_losses, 1);
    let seq_after_hole = world.around.store.seq_of_key(&key);
    assert_eq!(seq_after_hole, None);
}

#[test]
fn a_node_that_takes_over_notices_that_its_chunks_were_replaced() {
    let (mut world, owner, followers) = world_with_owner();
    for follower in followers {
        world.run(follower, Command::Read);
    }
    world.write(owner);
    world.run_until_quiet();

    let store = &mut world.around.store;
    store.fail_over(1);
    let other_chunk = |seq: u64| Chunk {
        seq,
        body: Json::from_value(&seq),
        idempotency_key: Some(format!("other-{seq}").into()),
    };
    let other_chunks = vec![other_chunk(2), other_chunk(3)];
    store.append(store.row.epoch, other_chunks).unwrap();

    world.nodes[owner].has_store = false;
    world.tell_all_members();
    world.run_for(2_000);
    for follower in followers {
        assert_eq!(world.nodes[follower].reported_losses, 1);
    }
}

#[test]
fn a_follower_does_not_trust_an_epoch_that_was_issued_twice() {
    let (mut world, owner, [reader, _]) = world_with_owner();
    world.run(reader, Command::Read);
    world.write(owner);
    world.run_until_quiet();

    // The owner forgets its lost chunk, and claims the stream again with the same epoch.
    world.around.store.fail_over(1);
    world.around.store.last_epoch = 0;
    world.nodes[owner].stream = None;
    for _ in 0..2 {
        world.write(owner);
        world.run_until_quiet();
    }
    assert_eq!(world.around.store.row.epoch, 1);
    assert_eq!(world.around.store.row.chunks.len(), 3);

    let owner_key = world.nodes[owner].key.clone();
    world.run(reader, Command::Apply(Event::NodeChanged(owner_key)));
    world.run_for(500);
    assert_eq!(world.nodes[reader].reported_losses, 1);
}

#[test]
fn a_failover_that_lost_nothing_changes_nothing() {
    let (mut world, owner, [producer, reader]) = world_with_owner();
    world.run(reader, Command::Read);
    world.run_until_quiet();

    world.around.store.fail_over(0);
    let key = world.write(producer);
    world.heal();
    world.run_for(500);

    assert!(world.is_acknowledged(producer, &key));
    assert_eq!(world.owners(), [owner]);
    assert_eq!(world.around.store.row.epoch, 1);
    assert!(world.nodes.iter().all(|node| node.reported_losses == 0));
    assert_matches_store(&world, reader);
}
