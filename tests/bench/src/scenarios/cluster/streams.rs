//! Many streams with one reader each: emitted on one node, read on another and owned by any, beside
//! all on one node.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{ROUNDS, Run, rows, run};
use crate::door::{self, Entry};
use crate::fleet::{Fleet, Latencies};
use crate::node::Agent;
use crate::nodes::{Carried, Nodes};
use crate::order::Ordered;
use crate::scenarios::rounds::median;
use crate::scenarios::{CONTENT, Measured, Sample, Scale, chunk_frame, drive_noting};

const PROVIDERS: usize = 20;
const STREAMS: usize = 500;
/// Chunks under way at once.
const WINDOW: u64 = 200;
/// The loads, as indexes: all on the first node, and across nodes.
const LOCAL: usize = 0;
const ACROSS: usize = 1;

/// As fast as they go, with two nodes and with three.
pub fn streams(scale: &Scale) -> Vec<Measured> {
    let among = |count| {
        let (nodes, mut streams) = Streams::among(count);
        let mut round = || {
            [LOCAL, ACROSS]
                .map(|load| run(&nodes, 1, || streams.flood(load, scale.round())))
                .into()
        };
        rows(
            &names(&format!("{count} nodes, {STREAMS} streams, durable")),
            (0..ROUNDS).map(|_| round()).collect(),
        )
    };
    [2, 3].into_iter().flat_map(among).collect()
}

/// Three nodes, both loads at half the rate that the local one reaches.
pub fn at_equal_load(scale: &Scale) -> Vec<Measured> {
    let (nodes, mut streams) = Streams::among(3);
    // A stream's first chunk also starts its task.
    streams.flood(ACROSS, scale.round() / 2);
    let most =
        median((0..3).map(|_| run(&nodes, 1, || streams.flood(LOCAL, scale.round())).per_second()));
    let mut round = || -> Vec<Run> {
        [LOCAL, ACROSS]
            .map(|load| run(&nodes, 1, || streams.pace(load, most / 2.0, scale.round())))
            .into()
    };
    let what = format!("3 nodes, {STREAMS} streams, durable, at half of {most:.0} a second");
    rows(&names(&what), (0..ROUNDS).map(|_| round()).collect())
}

fn names(what: &str) -> [String; 2] {
    [
        format!("{what}: all on a"),
        format!("{what}: emitted on a, read on b, owned by any"),
    ]
}

/// The readers of both loads in order, and then the producers.
struct Streams {
    fleet: Fleet<Ordered>,
    providers: Vec<Agent>,
    /// For each load, its tasks with the index of their provider.
    loads: [Vec<(usize, String)>; 2],
}

const FIRST_EMITTER: usize = 2 * STREAMS;

impl Streams {
    fn among(count: usize) -> (Nodes, Self) {
        let mut nodes = Nodes::start(count, &Carried::Directly, &[]);
        let client = nodes.nodes[0].agent();
        let providers = nodes.nodes[0].agents(PROVIDERS);
        let make = || -> Vec<(usize, String)> {
            let made =
                nodes.nodes[0].tasks(&client, (0..STREAMS).map(|n| &providers[n % PROVIDERS]));
            made.into_iter()
                .enumerate()
                .map(|(n, task)| (n % PROVIDERS, task))
                .collect()
        };

        let own = std::iter::repeat_with(make)
            .flatten()
            .filter(|(_, task)| nodes.owner(task) == 0);
        let loads = [own.take(STREAMS).collect(), make()];
        let mut connections = Vec::new();
        for (at, tasks) in loads.iter().enumerate() {
            let topics: Vec<String> = tasks
                .iter()
                .map(|(_, task)| format!("task_stream:{task}"))
                .collect();
            let to = nodes.nodes[at].address();
            let readers = door::open(to, 0..STREAMS, |number| {
                Entry::agent(&client.key, &topics[number])
            });
            connections.extend(
                readers
                    .into_iter()
                    .map(|stream| (stream, Ordered::reader())),
            );
        }

        for (number, provider) in providers.iter().enumerate() {
            let topic = format!("agent:{}", provider.id);
            let stream = door::join(
                nodes.nodes[0].address(),
                number,
                &Entry::agent(&provider.key, &topic),
            );
            connections.push((stream, Ordered::emitter()));
        }

        let mut fleet = Fleet::with(connections);
        fleet.settle(Duration::from_millis(300));
        (
            nodes,
            Self {
                fleet,
                providers,
                loads,
            },
        )
    }

    /// Keeps [`WINDOW`] chunks under way.
    fn flood(&mut self, load: usize, time: Duration) -> Sample {
        let tasks = &self.loads[load];
        let providers = &self.providers;

        // One to the reader, one to the producer; what counts is what readers get.
        let sample = drive_noting(
            &mut self.fleet,
            2,
            WINDOW,
            time,
            |at| at < FIRST_EMITTER,
            |fleet, n| {
                emit(fleet, providers, tasks, n);
            },
        );

        Sample {
            deliveries: sample.deliveries / 2,
            ..sample
        }
    }

    /// Emits at a steady rate, whatever has been answered, and then waits for every chunk and
    /// acknowledgement.
    fn pace(&mut self, load: usize, per_second: f64, time: Duration) -> Sample {
        let begun = Instant::now();
        let first = self.fleet.frames;
        let mut latencies = Latencies::default();
        let mut sent_at: Vec<VecDeque<Instant>> = vec![VecDeque::new(); STREAMS];
        let all = (time.as_secs_f64() * per_second) as u64;
        let mut sent = 0;
        while self.fleet.frames - first < 2 * all {
            while sent < all.min((begun.elapsed().as_secs_f64() * per_second) as u64) {
                let stream = emit(&mut self.fleet, &self.providers, &self.loads[load], sent);
                sent_at[stream].push_back(Instant::now());
                sent += 1;
            }

            self.fleet
                .take(Duration::from_millis(1), |at, frames, now| {
                    if at < FIRST_EMITTER {
                        let arrived =
                            sent_at[at % STREAMS].drain(..usize::try_from(frames).unwrap());
                        arrived.for_each(|sent| latencies.note(now.duration_since(sent), 1));
                    }
                });

            assert!(
                begun.elapsed() < time * 10,
                "chunks or acknowledgements are missing"
            );
        }

        Sample {
            deliveries: all,
            took: begun.elapsed(),
            latencies,
        }
    }
}

/// Sends the `n`th chunk of a load, and returns the index of its stream.
fn emit(
    fleet: &mut Fleet<Ordered>,
    providers: &[Agent],
    tasks: &[(usize, String)],
    n: u64,
) -> usize {
    let stream = usize::try_from(n).unwrap() % tasks.len();
    let (provider, task) = &tasks[stream];
    fleet.send(
        FIRST_EMITTER + provider,
        &chunk_frame(n, &providers[*provider].id, task, CONTENT),
    );
    stream
}
