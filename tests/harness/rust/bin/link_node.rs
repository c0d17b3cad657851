//! A node that is nothing but its links, for tests of these: prints what comes as lines of JSON,
//! and does what it is told on standard input. Settings of `[cluster]` and `[limits]` are its
//! arguments, as NAME=VALUE.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on ends"
)]
#![allow(clippy::print_stdout, reason = "this is how the test hears of it")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use muster_actors::ports::cluster::{Cluster, ClusterEvent, ClusterEventReceiver};
use muster_cluster::links::metric_definitions::ClusterMetrics;
use muster_cluster::links::nodes::ClusterNodes;
use muster_node::config::{ConfigSources, LogConfig, LogFormat, cluster_secrets, load};
use muster_node::{logging, metric_definitions};
use muster_platform::environment::{Clock, Environment};
use muster_platform::system_clock;
use muster_protocol::base::json::Json;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::NodeMessage;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::watch;

/// The system's clock, whose monotonic time a test can advance.
struct MovableClock {
    system: Arc<dyn Clock>,
    advanced_ms: AtomicU64,
}

impl Clock for MovableClock {
    fn now(&self) -> Timestamp {
        self.system.now()
    }

    fn monotonic_us(&self) -> u64 {
        self.system.monotonic_us() + self.advanced_ms.load(Ordering::Relaxed) * 1_000
    }
}

/// Prints events; answers `ping` with `pong`.
struct Printer {
    nodes: Arc<ClusterNodes>,
    pongs: watch::Sender<u64>,
    taken: AtomicU64,
    is_quiet: bool,
}

fn publish(topic: &str, event: &str, payload: Json) -> NodeMessage {
    NodeMessage::Publish {
        topic: topic.into(),
        event: event.into(),
        payload,
    }
}

impl ClusterEventReceiver for Printer {
    fn receive(&self, event: ClusterEvent) {
        let line = match event {
            ClusterEvent::Up(key) => json!({ "event": "up", "node": key.to_string() }),
            ClusterEvent::Down(key) => json!({ "event": "down", "node": key.to_string() }),
            // The `Down` event just before has already been printed.
            ClusterEvent::Lost(_) => return,
            ClusterEvent::Reset(key) => json!({ "event": "reset", "node": key.to_string() }),
            ClusterEvent::Message(key, message) => {
                let NodeMessage::Publish {
                    topic,
                    event,
                    payload,
                } = *message
                else {
                    return;
                };

                match topic.as_str() {
                    "ping" => {
                        self.nodes.send(
                            &key,
                            NodeMessage::Publish {
                                topic: "pong".into(),
                                event,
                                payload,
                            },
                        );
                        return;
                    }
                    "pong" => {
                        self.pongs.send_modify(|pongs| *pongs += 1);
                        return;
                    }
                    _ => {}
                }

                self.taken.fetch_add(1, Ordering::Relaxed);
                if self.is_quiet {
                    return;
                }
                json!({ "event": "message", "node": key.to_string(), "topic": topic.as_str(), "name": event.as_str() })
            }
        };
        println!("{line}");
    }
}

fn metrics_text(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
    text
}

#[tokio::main]
async fn main() {
    let mut flags: Vec<(String, String)> = Vec::new();
    let mut is_quiet = false;
    for argument in std::env::args().skip(1) {
        match argument.split_once('=') {
            Some((name, value)) => flags.push((name.to_owned(), value.to_owned())),
            None => is_quiet = argument == "quiet",
        }
    }

    let config = load(&ConfigSources {
        flags,
        ..ConfigSources::default()
    })
    .expect("settings");
    logging::start(&LogConfig {
        format: LogFormat::Text,
        ..config.log.clone()
    })
    .unwrap();

    let mut registry = metric_definitions::registry();
    let metrics = ClusterMetrics::register(&mut registry);
    let system = system_clock::environment();
    let clock = Arc::new(MovableClock {
        system: system.clock,
        advanced_ms: AtomicU64::new(0),
    });
    let environment = Environment::new(clock.clone(), system.entropy);
    let opened = muster_cluster::open(
        &config.cluster,
        cluster_secrets(),
        &config.limits,
        &environment,
        metrics,
    )
    .await;

    let nodes = match opened {
        Ok(nodes) => nodes,
        Err(error) => {
            println!(
                "{}",
                json!({ "event": "failed", "error": error.to_string() })
            );
            return;
        }
    };

    let (pongs, _) = watch::channel(0);
    let printer = Arc::new(Printer {
        nodes: nodes.clone(),
        pongs: pongs.clone(),
        taken: AtomicU64::new(0),
        is_quiet,
    });
    nodes.start(printer.clone());
    println!(
        "{}",
        json!({ "event": "started", "node": nodes.me().to_string() })
    );

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let words: Vec<&str> = line.split_whitespace().collect();
        let to = |name: &str| -> Option<NodeKey> {
            let members = nodes.members().borrow().clone();
            members
                .nodes
                .iter()
                .map(|member| member.key.clone())
                .find(|key| key.name == name)
        };

        match words[..] {
            // From a number on, so many messages of so many bytes.
            ["send", name, first, count, bytes] => {
                let (first, count): (u64, u64) = (first.parse().unwrap(), count.parse().unwrap());
                let payload = Json::from_value(&"x".repeat(bytes.parse().unwrap()));
                let key = to(name);
                let is_taken = |n: u64| {
                    key.as_ref().is_some_and(|key| {
                        nodes.send(key, publish("t", &n.to_string(), payload.clone()))
                    })
                };
                let taken = (first..first + count).filter(|n| is_taken(*n)).count();
                println!(
                    "{}",
                    json!({ "event": "sent", "taken": taken, "refused": count - taken as u64 })
                );
            }
            ["ping", name, count] => {
                let key = to(name).expect("up");
                let mut heard = pongs.subscribe();
                let mut fastest_us = u64::MAX;
                for _ in 0..count.parse::<u64>().unwrap() {
                    let begun_us = clock.monotonic_us();
                    heard.mark_unchanged();
                    nodes.send(&key, publish("ping", "p", Json::null()));
                    heard.changed().await.unwrap();
                    fastest_us = fastest_us.min(clock.monotonic_us() - begun_us);
                }

                println!("{}", json!({ "event": "pinged", "fastest_us": fastest_us }));
            }
            ["advance", ms] => {
                clock
                    .advanced_ms
                    .fetch_add(ms.parse().unwrap(), Ordering::Relaxed);
            }
            ["taken"] => {
                println!(
                    "{}",
                    json!({ "event": "taken", "count": printer.taken.load(Ordering::Relaxed) })
                );
            }
            ["status"] => println!("{}", json!({ "event": "status", "status": nodes.status() })),
            ["remotable"] => {
                println!(
                    "{}",
                    json!({ "event": "remotable", "count": ClusterNodes::remotable_actors() })
                )
            }
            ["metrics"] => println!(
                "{}",
                json!({ "event": "metrics", "text": metrics_text(&registry) })
            ),
            ["drain"] => nodes.drain(),
            ["close"] => break,
            _ => panic!("what is {line:?}?"),
        }
    }

    nodes.close().await;
    println!("{}", json!({ "event": "closed" }));
}
