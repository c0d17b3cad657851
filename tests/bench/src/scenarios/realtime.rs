//! The channels at `/v1` beside Phoenix channels of the same node.

use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::Duration;

use muster_tests::raw;

use super::{CONTENT, Measured, Scale, chunk_frame, drive, measure};
use crate::door::{self, Entry};
use crate::fleet::Fleet;
use crate::node::{Node, cpu_of};

/// Subscribers of the channel, and readers of the topic.
const READERS: usize = 1_000;

/// What is published to a channel, and chunks of a stream as large, to as many; in turns.
pub fn fan_out(scale: &Scale) -> Vec<Measured> {
    let mut node = Node::start(&["stream.ack=memory"]);
    let (client, provider) = (node.agent(), node.agent());
    let task = node.task(&client, &provider);
    let topic = format!("task_stream:{task}");
    let address = node.address();
    let mut streams = door::open(address, 0..READERS, |_| Entry::agent(&client.key, &topic));
    let own_topic = format!("agent:{}", provider.id);
    streams.push(door::join(address, READERS, &Entry::agent(&provider.key, &own_topic)));
    let mut phoenix = Fleet::of(streams);
    phoenix.settle(Duration::from_millis(300));
    let key = node.app_key(&["subscribe", "publish"]);
    let mut channel = Fleet::of(door::subscribe(address, 0..READERS + 1, &key, |_| "room".into()));
    channel.settle(Duration::from_millis(300));

    let mut rows = Vec::new();
    for window in [1_u64, 16] {
        let mut pairs = Vec::new();
        for _ in 0..3 {
            // The answer to who publishes counts as a delivery, here as there.
            let (each, window) = (READERS as u64 + 1, window);
            let (server, own) = (node.process.cpu(), cpu_of("self"));
            let sample = drive(&mut phoenix, each, window, scale.time / 3, |fleet, n| {
                fleet.send(READERS, &chunk_frame(n, &provider.id, &task, CONTENT));
            });
            let base = measure(String::new(), sample, node.process.cpu() - server, cpu_of("self") - own);
            let (server, own) = (node.process.cpu(), cpu_of("self"));
            let sample = drive(&mut channel, each, window, scale.time / 3, |fleet, n| {
                let frame = format!(
                    r#"{{"type":"publish","channel":"room","requestId":"{n}","data":{{"content":"{CONTENT}","kind":"chat","seq":{n}}}}}"#
                );
                fleet.send(READERS, &raw::text(&frame));
            });
            let ours = measure(String::new(), sample, node.process.cpu() - server, cpu_of("self") - own);
            pairs.push((ours, base));
        }
        let ratio = |(ours, base): &(Measured, Measured)| ours.per_second.unwrap() / base.per_second.unwrap();
        pairs.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
        let (mut ours, mut base) = pairs.swap_remove(1);
        let of_phoenix = ours.per_second.unwrap() / base.per_second.unwrap();
        ours.note = format!("{:.0} % of the deliveries of the stream", of_phoenix * 100.0);
        ours.name = format!("a channel at /v1, {READERS} subscribers, {window} in flight");
        base.name = format!("a stream, {READERS} readers, {window} in flight");
        rows.extend([ours, base]);
    }
    rows
}

type Opened = Box<dyn Fn(SocketAddr, Range<usize>) -> Vec<TcpStream>>;

/// KiB of a node for each quiet connection, once there are some. Each sort has a node of its own: what another had let go of would
/// be used again.
fn weigh(scale: &Scale, many: usize, prepare: impl FnOnce(&mut Node) -> Opened) -> f64 {
    let mut node = Node::start(&[]);
    let open = prepare(&mut node);
    let (address, few) = (node.address(), many / 4);
    let mut sockets = open(address, 0..few);
    std::thread::sleep(scale.pause);
    let low = node.process.resident();
    sockets.extend(open(address, few..many));
    std::thread::sleep(scale.pause);
    (node.process.resident() as f64 - low as f64) / (many - few) as f64 / 1_024.0
}

/// What a quiet subscriber weighs beside a Phoenix socket that has joined a topic: all on one, and each on its own.
pub fn idle(scale: &Scale) -> Vec<Measured> {
    let many = scale.many.min(10_000);
    let subscribe = |actions: &'static [&'static str], channel: fn(usize) -> String| {
        move |node: &mut Node| -> Opened {
            let key = node.app_key(actions);
            Box::new(move |to, range| door::subscribe(to, range, &key, channel))
        }
    };
    // Readers of one stream, as quiet as can be; and agents, each on its own topic.
    let read = |node: &mut Node| -> Opened {
        let (client, provider) = (node.agent(), node.agent());
        let topic = format!("task_stream:{}", node.task(&client, &provider));
        Box::new(move |to, range| door::open(to, range, |_| Entry::agent(&client.key, &topic)))
    };
    let join = |node: &mut Node| -> Opened {
        let agents = node.agents(many);
        let topics: Vec<_> = agents.iter().map(|agent| format!("agent:{}", agent.id)).collect();
        Box::new(move |to, range| {
            door::open(to, range, |number| Entry::agent(&agents[number].key, &topics[number]))
        })
    };
    let row = |name: &str, ours: f64, phoenix: f64| {
        let note = format!("{ours:.1} KiB each, {phoenix:.1} KiB for a Phoenix socket; {many} of them");
        Measured { name: name.into(), note, ..Measured::default() }
    };
    let shared = weigh(scale, many, subscribe(&["subscribe", "publish"], |_| "room".into()));
    let shared_phoenix = weigh(scale, many, read);
    let own = subscribe(&["subscribe", "publish", "presence"], |number| format!("user-{number}/inbox"));
    let own = weigh(scale, many, own);
    let own_phoenix = weigh(scale, many, join);
    vec![
        row("idle subscribers of one channel at /v1", shared, shared_phoenix),
        row("idle subscribers of a channel each", own, own_phoenix),
    ]
}
