//! Chunks by REST, to one stream with one reader, beside a bare hyper server.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::rounds::{Load, in_rounds};
use super::{CONTENT, Measured, Sample, Scale};
use crate::contender::{Contender, Server};
use crate::door::{self, Entry};
use crate::fleet::{Fleet, Latencies};
use crate::process::Process;
use crate::wire::{AnswerCounter, Either, FrameCounter};

/// Connections, each with one request under way.
const CONNECTIONS: usize = 32;
/// Chunks in a request of several.
const LINES: usize = 16;

/// One chunk a request.
pub fn rest(scale: &Scale) -> Vec<Measured> {
    let load = format!("chunks by REST, {CONNECTIONS} connections");
    let servers = scale.by_acknowledgement(&load);
    servers
        .flat_map(|(name, server)| beside_hyper(scale, name, server, "chunk", 1))
        .collect()
}

/// Several chunks a request, as JSON lines. The bare server still gets one.
pub fn lines(scale: &Scale) -> Vec<Measured> {
    let name = format!(
        "chunks by REST, {CONNECTIONS} connections, {LINES} a request, acknowledged from disk"
    );
    beside_hyper(scale, name, Contender::Own.start(&[]), "chunks", LINES)
}

fn beside_hyper(
    scale: &Scale,
    name: String,
    mut server: Server,
    path: &str,
    chunks: usize,
) -> Vec<Measured> {
    let (client, provider, task) = server.task();
    let address = server.process().address;
    let bare = Process::baseline("bare-http");
    let path = format!("/api/v1/tasks/{task}/{path}");
    if matches!(server, Server::Peer { .. })
        && !accepts(address, &request(address, &path, &provider.key, 1))
    {
        return vec![Measured {
            name,
            note: "it takes no chunks by REST".into(),
            ..Measured::default()
        }];
    }

    let reader = door::join(
        address,
        CONNECTIONS,
        &Entry::agent(&client.key, &format!("task_stream:{task}")),
    );
    let mut ours = Posting::new(address, &path, &provider.key, chunks, Some(reader));
    let mut base = Posting::new(bare.address, &path, &provider.key, 1, None);
    in_rounds(
        scale,
        Load {
            name,
            process: server.process(),
            run: |time| ours.post(time),
        },
        Load {
            name: format!("bare hyper, {CONNECTIONS} connections"),
            process: &bare,
            run: |time| base.post(time),
        },
    )
    .into()
}

fn request(address: SocketAddr, path: &str, key: &str, chunks: usize) -> String {
    let body = vec![format!(r#"{{"content":"{CONTENT}","kind":"chat"}}"#); chunks].join("\n");
    format!(
        "POST {path} HTTP/1.1\r\nHost: {address}\r\nX-Api-Key: {key}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Whether a server answers a request with success.
fn accepts(address: SocketAddr, request: &str) -> bool {
    let mut stream = door::connect(address, 0);
    let mut status = [0; 10];
    stream
        .set_read_timeout(Some(Duration::from_secs(2)))
        .unwrap();
    let asked = stream
        .write_all(request.as_bytes())
        .and_then(|()| stream.read_exact(&mut status));
    asked.is_ok() && status == *b"HTTP/1.1 2"
}

/// Connections that post the same request again and again, and last the stream's reader, if there
/// is one.
struct Posting {
    fleet: Fleet<Either>,
    request: String,
    chunks: u64,
    is_read: bool,
}

impl Posting {
    fn new(
        address: SocketAddr,
        path: &str,
        key: &str,
        chunks: usize,
        reader: Option<TcpStream>,
    ) -> Self {
        let request = request(address, path, key, chunks);
        let is_read = reader.is_some();
        let posting = (0..CONNECTIONS).map(|at| {
            (
                door::connect(address, at),
                Either::Answers(AnswerCounter::default()),
            )
        });

        let reader = reader.map(|reader| (reader, Either::Frames(FrameCounter::default())));
        let mut fleet = Fleet::with(posting.chain(reader));
        fleet.settle(Duration::from_millis(300));
        Self {
            fleet,
            request,
            chunks: chunks as u64,
            is_read,
        }
    }

    fn post(&mut self, time: Duration) -> Sample {
        let begun = Instant::now();
        let mut latencies = Latencies::default();
        let mut sent_at = [begun; CONNECTIONS];
        let mut free: Vec<usize> = (0..CONNECTIONS).collect();
        let mut sent = 0_u64;
        let mut answered = 0_u64;
        let mut read = 0_u64;

        loop {
            let over = begun.elapsed() >= time;
            if over && answered == sent && (read == sent * self.chunks || !self.is_read) {
                return Sample {
                    deliveries: answered * self.chunks,
                    took: begun.elapsed(),
                    latencies,
                };
            }

            assert!(
                begun.elapsed() < time * 10,
                "of {sent} requests {answered} answered, {read} chunks read"
            );

            while !over && let Some(at) = free.pop() {
                self.fleet.send(at, self.request.as_bytes());
                sent_at[at] = Instant::now();
                sent += 1;
            }

            self.fleet.take(Duration::from_secs(1), |at, frames, now| {
                if at == CONNECTIONS {
                    read += frames;
                } else {
                    latencies.note(now.duration_since(sent_at[at]), 1);
                    answered += frames;
                    free.push(at);
                }
            });
        }
    }
}
