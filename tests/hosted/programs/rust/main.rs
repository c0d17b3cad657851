//! The agents that `tests/hosted/rust.test.mjs` talks to.
#![allow(
    clippy::print_stdout,
    clippy::panic,
    reason = "the tests read the output, and ask for panics"
)]

mod basics;
mod clock;
mod notes;
mod room;
mod web;
mod worker;

use std::time::Duration;

use muster_agents::{Access, Host, Options, Result};

use crate::room::Room;

async fn sleep(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

#[tokio::main]
async fn main() -> Result {
    // A host has only one class for tasks and messages. This one does not implement `on_notice`.
    if std::env::args().any(|argument| argument == "mute") {
        let options = Options {
            marketplace: Some("desk".into()),
            ..Options::default()
        };
        return Host::from_env()?
            .class_with("Mute", options, |_| basics::Counter)
            .public()
            .run()
            .await;
    }
    if std::env::args().any(|argument| argument == "closed") {
        let host = Host::from_env()?.class("Closed", |_| basics::Counter);
        return host.run().await;
    }

    let sleepy = Options {
        sleep_after: Duration::from_millis(200),
        ..Options::default()
    };
    Host::from_env()?
        .public()
        .class("DialogueAgent", |_| basics::Dialogue)
        .class("Slow", |_| basics::Slow)
        .class("Counter", |_| basics::Counter)
        .class("Echo", |_| web::Echo::default())
        .class("Notes", |_| notes::Notes)
        .class("Room", Room::new)
        .class_with("Clock", sleepy.clone(), |_| clock::Clock)
        .class_with("Sleepy", sleepy, Room::new)
        .class_with(
            "Again",
            Options {
                again: true,
                ..Options::default()
            },
            Room::new,
        )
        .class_with(
            "Raw",
            Options {
                raw: true,
                ..Options::default()
            },
            Room::new,
        )
        .class_with(
            "Nameless",
            Options {
                identity: false,
                ..Options::default()
            },
            Room::new,
        )
        .class_with(
            "Private",
            Options {
                access: Access::Credential,
                ..Options::default()
            },
            Room::new,
        )
        .class_with(
            "Worker",
            Options {
                marketplace: Some("desk".into()),
                ..Options::default()
            },
            |_| worker::Worker,
        )
        .run()
        .await
}
