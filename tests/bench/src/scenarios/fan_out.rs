//! One stream and many readers.

use std::io::{Read, Write};
use std::time::Duration;

use super::rounds::{Load, in_rounds};
use super::{CONTENT, Measured, Scale, chunk_frame, drive};
use crate::contender::Server;
use crate::door::{self, Entry};
use crate::fleet::Fleet;
use crate::process::Process;

/// A stream's readers, and last its producer.
pub struct Audience {
    fleet: Fleet,
    readers: usize,
    provider: String,
    task: String,
}

impl Audience {
    pub fn of(server: &mut Server, readers: usize) -> Self {
        let (client, provider, task) = server.task();
        let topic = format!("task_stream:{task}");
        let own_topic = format!("agent:{}", provider.id);
        let address = server.process().address;
        let mut streams = door::open(address, 0..readers, |_| Entry::agent(&client.key, &topic));
        streams.push(door::join(
            address,
            readers,
            &Entry::agent(&provider.key, &own_topic),
        ));

        let mut fleet = Fleet::of(streams);
        fleet.settle(Duration::from_millis(300));
        Self {
            fleet,
            readers,
            provider: provider.id,
            task,
        }
    }

    /// Emits chunks, `window` at once. The producer's acknowledgement counts as a delivery.
    pub fn emit(&mut self, window: u64, time: Duration) -> super::Sample {
        drive(
            &mut self.fleet,
            self.readers as u64 + 1,
            window,
            time,
            |fleet, n| {
                fleet.send(
                    self.readers,
                    &chunk_frame(n, &self.provider, &self.task, CONTENT),
                );
            },
        )
    }
}

/// One stream and many readers, and the floor with as many, in rounds.
pub fn fan_out(scale: &Scale, readers: usize) -> Vec<Measured> {
    let floor = Process::baseline("floor");
    let mut streams: Vec<_> = (0..readers)
        .map(|number| door::connect(floor.address, number))
        .collect();
    for stream in &mut streams {
        stream.write_all(b"R").unwrap();
        stream.read_exact(&mut [0; 2]).unwrap();
    }
    streams.push(door::connect(floor.address, readers));
    let mut floor_fleet = Fleet::of(streams);

    let mut rows = Vec::new();
    for contender in &scale.contenders {
        let mut server = contender.start(&["stream.ack=memory"]);
        let mut audience = Audience::of(&mut server, readers);
        for window in [1_u64, 16] {
            let ours = Load {
                name: contender.row(&format!("fan-out, {readers} readers, {window} in flight")),
                process: server.process(),
                run: |time| audience.emit(window, time),
            };
            let base = Load {
                name: format!("the floor, {readers} readers, {window} in flight"),
                process: &floor,
                run: |time| {
                    drive(
                        &mut floor_fleet,
                        readers as u64,
                        window,
                        time,
                        |fleet, _| fleet.send(readers, b"p"),
                    )
                },
            };
            rows.extend(in_rounds(scale, ours, base));
        }
    }
    rows
}
