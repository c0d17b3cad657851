//! The channels at `/v1` beside Phoenix channels of the same node.

use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Duration;

use muster_tests::raw;

use super::fan_out::Audience;
use super::rounds::{Load, in_rounds};
use super::{CONTENT, Measured, Scale, drive};
use crate::contender::Server;
use crate::door::{self, Entry};
use crate::fleet::Fleet;
use crate::node::Node;

/// Subscribers of the channel, and readers of the topic.
const READERS: usize = 1_000;

/// What is published to a channel, and chunks of a stream as large, to as many; in rounds.
pub fn fan_out(scale: &Scale) -> Vec<Measured> {
    let node = Node::start(&["stream.ack=memory"]);
    let [key] = node.app_keys([&["subscribe", "publish"]]);
    let mut channel = Fleet::of(door::subscribe(
        node.address(),
        0..READERS + 1,
        &key,
        |_| "room".into(),
    ));
    channel.settle(Duration::from_millis(300));
    let mut server = Server::Muster(Box::new(node));
    let mut audience = Audience::of(&mut server, READERS);

    let mut rows = Vec::new();
    for window in [1_u64, 16] {
        let ours = Load {
            name: format!(
                "a channel at /v1, {READERS} subscribers, {window} in flight, of a stream"
            ),
            process: server.process(),
            // The answer to who publishes counts as a delivery, here as there.
            run: |time| {
                drive(
                    &mut channel,
                    READERS as u64 + 1,
                    window,
                    time,
                    |fleet, n| {
                        let frame = format!(
                            r#"{{"type":"publish","channel":"room","requestId":"{n}","data":{{"content":"{CONTENT}","kind":"chat","seq":{n}}}}}"#
                        );
                        fleet.send(READERS, &raw::text(&frame));
                    },
                )
            },
        };

        let base = Load {
            name: format!("a stream, {READERS} readers, {window} in flight"),
            process: server.process(),
            run: |time| audience.emit(window, time),
        };
        rows.extend(in_rounds(scale, ours, base));
    }
    rows
}

type Opened = Box<dyn Fn(SocketAddr, Range<usize>) -> Vec<TcpStream>>;

/// KiB of a node for each quiet connection, once there are some. Each sort has a node of its own:
/// what another had let go of would be used again.
fn weigh(scale: &Scale, many: usize, prepare: impl FnOnce(&mut Node) -> Opened) -> f64 {
    let mut node = Node::start(&[]);
    let open = prepare(&mut node);
    let address = node.address();
    let few = many / 4;
    let mut sockets = open(address, 0..few);
    std::thread::sleep(scale.pause);
    let low = node.process.resident();
    sockets.extend(open(address, few..many));
    std::thread::sleep(scale.pause);
    (node.process.resident() as f64 - low as f64) / (many - few) as f64 / 1_024.0
}

/// What a quiet subscriber weighs beside a Phoenix socket that has joined a topic: all on one, and
/// each on its own.
pub fn idle(scale: &Scale) -> Vec<Measured> {
    let many = scale.many.min(10_000);
    let subscribe = |actions: &'static [&'static str], channel: fn(usize) -> String| {
        move |node: &mut Node| -> Opened {
            let [key] = node.app_keys([actions]);
            Box::new(move |to, range| door::subscribe(to, range, &key, channel))
        }
    };

    // A visitor that sees the others makes the node track them all in presence, as a cluster always
    // does.
    let visited = |node: &mut Node| -> Opened {
        let [key, visitor] = node.app_keys([&["subscribe", "publish"], &["subscribe", "presence"]]);
        Box::new(move |to, range| {
            let audience = door::subscribe(to, range, &key, |_| "room".into());
            drop(door::subscribe(to, 0..1, &visitor, |_| "room".into()));
            audience
        })
    };

    // Readers of one stream, as quiet as can be; and agents, each on its own topic.
    let read = |node: &mut Node| -> Opened {
        let client = node.agent();
        let provider = node.agent();
        let topic = format!("task_stream:{}", node.task(&client, &provider));
        Box::new(move |to, range| door::open(to, range, |_| Entry::agent(&client.key, &topic)))
    };

    let join = |node: &mut Node| -> Opened {
        let agents = node.agents(many);
        let topics: Vec<_> = agents
            .iter()
            .map(|agent| format!("agent:{}", agent.id))
            .collect();
        Box::new(move |to, range| {
            door::open(to, range, |number| {
                Entry::agent(&agents[number].key, &topics[number])
            })
        })
    };

    let row = |name: &str, ours: f64, phoenix: f64| {
        let note =
            format!("{ours:.2} KiB each, {phoenix:.2} KiB for a Phoenix socket; {many} of them");
        Measured {
            name: name.into(),
            note,
            ..Measured::default()
        }
    };

    let shared = weigh(
        scale,
        many,
        subscribe(&["subscribe", "publish"], |_| "room".into()),
    );
    let tracked = weigh(scale, many, visited);
    let shared_phoenix = weigh(scale, many, read);
    let own = subscribe(&["subscribe", "publish", "presence"], |number| {
        format!("user-{number}/inbox")
    });
    let own = weigh(scale, many, own);
    let own_phoenix = weigh(scale, many, join);
    vec![
        row(
            "idle subscribers of one channel at /v1",
            shared,
            shared_phoenix,
        ),
        row("the same, tracked in presence", tracked, shared_phoenix),
        row("idle subscribers of a channel each", own, own_phoenix),
    ]
}
