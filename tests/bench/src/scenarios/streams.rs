//! Many streams with few readers each, and none at all.

use std::path::Path;
use std::time::Duration;

use muster_tests::raw;

use super::rounds::{Load, in_rounds};
use super::{CONTENT, Measured, Sample, Scale, chunk_frame, drive, measure};
use crate::contender::Server;
use crate::door::{self, Entry};
use crate::fleet::Fleet;
use crate::node::Node;
use crate::process::{Process, own_cpu};

const PROVIDERS: usize = 20;
/// Chunks under way at once.
const WINDOW: u64 = 200;

/// Many streams with one reader each. Their floor: one small message comes, and one frame goes to
/// one of as many connections.
pub fn streams(scale: &Scale) -> Vec<Measured> {
    let count = scale.many.min(2_000);
    let floor = Process::baseline("floor");
    let mut floor_fleet = Fleet::of(
        (0..count)
            .map(|number| door::connect(floor.address, number))
            .collect(),
    );

    let mut rows = Vec::new();
    for (name, mut server) in scale.by_acknowledgement(&format!("{count} streams")) {
        let run = emitter(&mut server, count);
        let base = Load {
            name: format!("the floor, one frame to one of {count} connections"),
            process: &floor,
            run: |time| {
                drive(&mut floor_fleet, 1, WINDOW, time, |fleet, n| {
                    fleet.send(usize::try_from(n).unwrap() % count, b"e");
                })
            },
        };

        rows.extend(in_rounds(
            scale,
            Load {
                name,
                process: server.process(),
                run,
            },
            base,
        ));
    }

    rows
}

/// Opens the streams with their readers and producers; the result emits to each, round robin.
fn emitter(server: &mut Server, count: usize) -> impl FnMut(Duration) -> Sample + use<> {
    let client = server.agent();
    let address = server.process().address;
    let providers: Vec<_> = (0..PROVIDERS).map(|_| server.agent()).collect();
    let tasks = server.tasks(
        &client,
        (0..count).map(|number| &providers[number % PROVIDERS]),
    );
    let topics: Vec<String> = tasks
        .iter()
        .map(|task| format!("task_stream:{task}"))
        .collect();

    let mut streams = door::open(address, 0..count, |number| {
        Entry::agent(&client.key, &topics[number])
    });
    for (number, provider) in providers.iter().enumerate() {
        let topic = format!("agent:{}", provider.id);
        streams.push(door::join(
            address,
            number,
            &Entry::agent(&provider.key, &topic),
        ));
    }

    let mut fleet = Fleet::of(streams);
    fleet.settle(Duration::from_millis(300));
    move |time| {
        // One to the reader, one to the producer; what counts is what readers get.
        let sample = drive(&mut fleet, 2, WINDOW, time, |fleet, n| {
            let at = usize::try_from(n).unwrap() % count;
            let provider = at % PROVIDERS;
            fleet.send(
                count + provider,
                &chunk_frame(n, &providers[provider].id, &tasks[at], CONTENT),
            );
        });

        Sample {
            deliveries: sample.deliveries / 2,
            ..sample
        }
    }
}

/// Slices of a round of heartbeats.
const SLICES: u32 = 60;

/// Sockets that ask one after another and wait for the answer, so that each heartbeat wakes the
/// node.
pub fn ping(
    scale: &Scale,
    build: &Path,
    count: usize,
) -> impl FnMut() -> Option<Vec<Measured>> + use<> {
    let mut node = Node::start_build(build, &[]);
    let agent = node.agent();
    let mut fleet = Fleet::of(door::open(node.address(), 0..count, |_| {
        Entry::agent(&agent.key, "")
    }));
    let beat = raw::text(r#"[null,"1","phoenix","heartbeat",{}]"#);
    let mut all = Sample::default();
    let mut server = 0.0;
    let mut own = 0.0;
    let time = scale.time / SLICES;
    let mut left = SLICES;
    move || {
        let before = (node.process.cpu(), own_cpu());
        let send = |fleet: &mut Fleet, n| {
            fleet.send(usize::try_from(all.deliveries + n).unwrap() % count, &beat)
        };
        let sample = drive(&mut fleet, 1, 1, time, send);
        own += own_cpu() - before.1;
        server += node.process.cpu() - before.0;
        all.add(&sample);
        left -= 1;
        let name = || format!("heartbeat and answer, one of {count} at a time");
        (left == 0).then(|| vec![measure(name(), std::mem::take(&mut all), server, own)])
    }
}
