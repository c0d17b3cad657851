//! Slow and hostile clients: what each can make a node hold is bounded, an innocent client beside
//! them is served, and memory comes back. Each test prints its figure (`cargo nextest run
//! --workspace --test hostile --success-output immediate`).
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on ends"
)]
#![allow(clippy::print_stdout, reason = "figures are for people")]

use std::time::Duration;

use http::Method;
use muster_protocol::limits::{Limits, OUTBOUND_RESERVE_BYTES};
use muster_tests::raw::{CONTINUATION, PING, Raw, TEXT, frame, text};
use muster_tests::siege::{
    KIB, MIB, NODE_BYTES, SOCKET_BYTES, Siege, allocated, metric, until, while_beating,
};
use muster_tests::sized;
use serde_json::json;

/// No rate stands in the way of an attack on memory.
const UNBOUNDED: &str = "{tokens=100000000,period_ms=1000,burst=100000000}";
/// How long a socket that takes nothing more is tried.
const CLOGGED: Duration = Duration::from_millis(300);

fn limits() -> Limits {
    Limits::default()
}

/// A bound of `limits`, as bytes.
fn bytes(limit: usize) -> u64 {
    limit as u64
}

fn unbounded(limit: &str) -> String {
    format!("limits.{limit}={UNBOUNDED}")
}

/// A connection that does not come to its request costs its head at most, and goes in time.
#[tokio::test(flavor = "multi_thread")]
async fn half_open_handshakes_cost_their_head_and_time_out() {
    const COUNT: u64 = 600;
    let siege = Siege::lay(
        "half-open handshakes",
        &["limits.handshake_timeout_ms=2000"],
    )
    .await;

    let each = bytes(limits().http_head_bytes_max) + SOCKET_BYTES;
    let long = format!(
        "GET / HTTP/1.1\r\nHost: test\r\nX-Long: {}",
        "x".repeat(20_000)
    );
    siege
        .attack(COUNT * each + NODE_BYTES, |siege| {
            let heads = ["", "GET /socket/agent/websocket HTTP/1.1\r\nHo", &long];
            let mut open = siege.connections(COUNT);
            for (connection, head) in open.iter_mut().zip(heads.iter().cycle()) {
                // On a busy machine the node may have closed it already.
                connection.pour(head.as_bytes(), 1, CLOGGED);
            }
            // The node ends each of them by itself.
            for connection in &mut open {
                connection.rest();
            }
        })
        .await;

    // Whoever asks is the only one.
    until(&siege.node, "muster_connections", 1).await;
}

/// What a frame announces is not what it costs.
#[tokio::test(flavor = "multi_thread")]
async fn an_announced_length_reserves_no_memory() {
    const COUNT: u64 = 300;
    let siege = Siege::lay("lies about lengths", &[]).await;
    let announced = limits().message_bytes_max;
    siege
        .attack(COUNT * SOCKET_BYTES + NODE_BYTES, |siege| {
            let mut open = siege.sockets(COUNT);
            for (at, socket) in open.iter_mut().enumerate() {
                // Whole, or as a fragment of which the first was little.
                if at % 2 == 1 {
                    socket.send(&frame(false, TEXT, 1, b"["));
                    socket.send(&frame(true, CONTINUATION, announced - 1, b"0123456789"));
                } else {
                    socket.send(&frame(true, TEXT, announced, b"0123456789"));
                }
            }

            open
        })
        .await;
}

/// A message that does not come to its end costs what has come of it, in a buffer that may have
/// doubled.
#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_message_costs_at_most_twice_its_bytes() {
    let count = sized(16, 40);
    let most = 1 << 20;
    let fragments = limits().message_fragments_max;
    let siege = Siege::lay(
        "messages without an end",
        &[&format!("limits.message_bytes_max={most}")],
    )
    .await;

    let whole = frame(true, TEXT, most, &vec![b'x'; most - 1]);
    let piece = vec![b'x'; most / fragments];
    let mut pieces = frame(false, TEXT, piece.len(), &piece);
    for _ in 2..fragments {
        pieces.extend(frame(false, CONTINUATION, piece.len(), &piece));
    }

    siege
        .attack(
            count * (2 * bytes(most) + SOCKET_BYTES) + NODE_BYTES,
            |siege| {
                let mut open = siege.sockets(count);
                for (at, socket) in open.iter_mut().enumerate() {
                    socket.send(if at % 2 == 0 { &whole } else { &pieces });
                }
                open
            },
        )
        .await;
}

/// Fragments are counted, so that a message of nothing is no endless work; control frames between
/// them neither.
#[tokio::test(flavor = "multi_thread")]
async fn too_many_fragments_close_the_socket() {
    let count = sized(40, 200);
    let siege = Siege::lay("floods of fragments", &[]).await;
    let fragments = limits().message_fragments_max;
    let mut flood = frame(false, TEXT, 1, b"[");
    for at in 0..fragments {
        flood.extend(frame(false, CONTINUATION, at % 2, &b"x"[..at % 2]));
        if at % 16 == 0 {
            flood.extend(frame(true, PING, 125, &[b'p'; 125]));
        }
    }

    siege
        .attack(count * SOCKET_BYTES + NODE_BYTES, |siege| {
            let mut open = siege.sockets(count);
            for socket in &mut open {
                socket.send(&flood);
            }
            for socket in &mut open {
                assert_eq!(socket.close_code(), 1_009);
            }
            open
        })
        .await;
}

/// Topics that do not exist leave nothing behind, and of those that do a socket joins a bounded
/// number.
#[tokio::test(flavor = "multi_thread")]
async fn joins_are_bounded_and_invented_topics_leave_nothing() {
    const SOCKETS: u64 = 5;
    let invented = usize::try_from(sized(400, 4_000)).unwrap();
    let siege = Siege::lay("topic bombs", &[&unbounded("requests_per_credential")]).await;
    let most = limits().topics_per_socket_max;
    let provider = siege.node.agent("provider").await;
    let mut tasks = Vec::new();
    for _ in 0..most + 10 {
        tasks.push(siege.agent.task_for(&provider).await);
    }

    let metrics_bytes = async || {
        siege
            .node
            .operator
            .send_with(Method::GET, "/metrics", &[], None)
            .await
            .unwrap()
            .1
            .len()
    };

    let before = metrics_bytes().await;
    // A join is an actor and its mailbox; a stream is one for all who read it.
    let joins = SOCKETS * bytes(most) * 32 * KIB + bytes(most) * 64 * KIB;
    let run = std::cell::Cell::new(0);
    siege
        .attack(SOCKETS * SOCKET_BYTES + joins + NODE_BYTES, |siege| {
            let mut open = siege.sockets(SOCKETS);
            run.set(run.get() + 1);
            for (number, socket) in open.iter_mut().enumerate() {
                let mut refused = 0;
                for task in &tasks {
                    let answer = socket.join(&format!("task_stream:{task}"), "{}");
                    refused += usize::from(answer[4]["status"] == "error");
                }

                assert_eq!(
                    refused,
                    tasks.len() - most,
                    "so many joins of one socket, and no more"
                );

                for n in 0..invented {
                    let kinds = ["task_stream", "agent", "room", "hirer"];
                    let topic = format!(
                        "{}:{}-{number}-{n}-{}",
                        kinds[n % 4],
                        run.get(),
                        "t".repeat(180)
                    );

                    socket.send(&text(&format!(r#"["x","x","{topic}","phx_join",{{}}]"#)));
                    if n % 100 == 99 {
                        for _ in 0..100 {
                            assert_eq!(socket.message()[4]["status"], "error");
                        }
                    }
                }
            }

            open
        })
        .await;

    let grown = metrics_bytes().await - before;
    assert!(
        bytes(grown) < 4 * KIB,
        "metrics grew by {grown} bytes: topics became labels"
    );
}

/// Who asks and does not read is owed a bounded number of bytes, and then is not read either.
#[tokio::test(flavor = "multi_thread")]
async fn a_socket_that_reads_no_replies_is_no_longer_read() {
    let count = sized(2, 8);
    let siege = Siege::lay("askers that do not read", &[]).await;
    let beat = text(&format!(
        r#"[null,"{}","phoenix","heartbeat",{{}}]"#,
        "r".repeat(200)
    ));
    let burst = beat.repeat(200);

    // What waits for the peer, and what came of it behind that; replies of one reading may overlap
    // the bound.
    let owed = limits().outbound_queue_bytes_max + OUTBOUND_RESERVE_BYTES;

    // Small replies wait each in a buffer of its own.
    let each = 2 * bytes(owed) + 256 * KIB + SOCKET_BYTES;
    siege
        .attack(count * each + NODE_BYTES, |siege| {
            let mut open = siege.deaf_sockets(count);
            // More than the kernels hold for both directions.
            let rounds = 64 * usize::try_from(MIB).unwrap() / burst.len();
            for socket in &mut open {
                let taken = socket.pour(&burst, rounds, CLOGGED);
                assert!(taken < rounds * burst.len(), "it reads on and on");
            }
            open
        })
        .await;
}

/// A reader that does not read costs its lag; what it misses is in the log.
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_does_not_read_costs_only_its_lag() {
    let count = sized(12, 24);
    const CHUNKS: usize = 120;
    let siege = Siege::lay(
        "readers that do not read",
        &["stream.ack=memory", &unbounded("chunks_per_stream")],
    )
    .await;
    let provider = siege.node.agent("provider").await;
    let task = siege.agent.task_for(&provider).await;
    let content = "x".repeat(60_000);
    let emit = async |count: usize| {
        for _ in 0..count {
            let path = format!("/api/v1/tasks/{task}/chunk");
            let body = json!({ "content": content });
            provider
                .client
                .send(Method::POST, &path, Some(&body))
                .await
                .unwrap();
        }
    };

    // More than kernels hold for a connection, and than memory keeps of a stream.
    emit(CHUNKS).await;

    // All of the store's readers have their caches by then.
    let read = async |first: usize| {
        // Ten answers of 240 KB each.
        for after in (0..CHUNKS).step_by(12) {
            let path = format!(
                "/api/v1/tasks/{task}/stream?after={}",
                (first + after) % CHUNKS
            );
            siege
                .agent
                .client
                .send_with(Method::GET, &path, &[], None)
                .await
                .unwrap();
        }
    };

    tokio::join!(
        read(0),
        read(15),
        read(30),
        read(45),
        read(60),
        read(75),
        read(90),
        read(105)
    );

    let limits = limits();
    // A write may overlap the bound by as much as is read at a time, while as much comes from the
    // store, as it was stored and as it is sent; the stream keeps its own part once.
    let each = bytes(limits.reader_lag_bytes_max + 3 * limits.stream_read_bytes_max) + SOCKET_BYTES;
    let bound = count * each + 2 * bytes(limits.stream_buffer_bytes_max) + NODE_BYTES;
    let topic = format!("task_stream:{task}");
    siege
        .attack(bound, |siege| {
            let before = siege.metric("muster_chunks_delivered_total");
            let mut open = siege.deaf_sockets(count);
            for socket in &mut open {
                let joined = socket.join(&topic, r#"{"after_seq":0}"#);
                assert_eq!(joined[4]["status"], "ok", "{joined}");
            }

            let delivered =
                siege.settled_above("muster_chunks_delivered_total", before + count) - before;
            assert!(
                delivered < count * bytes(CHUNKS),
                "{delivered}: all are behind"
            );
            open
        })
        .await;
}

/// Who pushes and pushes is answered and slowed down, and holds what may be in work.
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_pushes_holds_only_what_may_be_in_flight() {
    const COUNT: u64 = 4;
    let siege = Siege::lay("floods of pushes", &[]).await;
    let topic = format!("agent:{}", siege.agent.id);
    let push = format!(
        r#"["1","n","{topic}","nonsense",{{"x":"{}"}}]"#,
        "x".repeat(2_000)
    );
    let burst = text(&push).repeat(100);

    // Of 200 KB each: more than a socket is allowed to hold.
    let rounds = usize::try_from(sized(40, 200)).unwrap();

    // Messages in work, with what each carries, beside a full queue of answers.
    let work = bytes(limits().requests_in_flight_per_socket_max * (push.len() + 4_096));
    let owed = 2 * bytes(limits().outbound_queue_bytes_max + OUTBOUND_RESERVE_BYTES);
    siege
        .attack(COUNT * (work + owed + SOCKET_BYTES) + NODE_BYTES, |siege| {
            let mut open = Vec::new();
            for _ in 0..COUNT {
                let mut socket = Raw::open(&siege.node.address, &siege.agent.key);
                socket.send(&text(&format!(r#"["1","1","{topic}","phx_join",{{}}]"#)));
                open.push(socket);
            }

            // Each as fast as it can, and reading what it is told only at the end.
            let pouring: Vec<_> = open
                .into_iter()
                .map(|mut socket| {
                    std::thread::spawn({
                        let burst = burst.clone();
                        move || {
                            socket.pour(&burst, rounds, CLOGGED);
                            socket
                        }
                    })
                })
                .collect();

            pouring
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .collect::<Vec<_>>()
        })
        .await;
}

/// Connections that come, join and vanish leave nothing, however many in a row.
#[tokio::test(flavor = "multi_thread")]
async fn connections_that_join_and_vanish_leave_nothing() {
    const AT_ONCE: u64 = 200;
    let siege = Siege::lay("connection storms", &[]).await;
    let topic = format!("agent:{}", siege.agent.id);
    let join_and_vanish = |siege: &Siege| {
        let mut open = siege.sockets(AT_ONCE);
        for socket in &mut open {
            socket.send(&text(&format!(r#"["1","1","{topic}","phx_join",{{}}]"#)));
        }
        open.into_iter().for_each(Raw::reset);
    };

    // The first joins allocate memory that the node keeps for all later joins. That memory is no
    // leak, so the measurement starts after a first storm.
    join_and_vanish(&siege);
    until(&siege.node, "muster_sockets", 0).await;
    siege
        .attack(AT_ONCE * SOCKET_BYTES + NODE_BYTES, |siege| {
            for _ in 0..sized(3, 5) {
                join_and_vanish(siege);
                siege.until_attackers_are_gone();
            }
        })
        .await;
    until(&siege.node, "muster_joins", 0).await;
    until(&siege.node, "muster_agents_online", 0).await;
}

/// Long-poll sessions of the attacker, each on its own connection. Dropping them ends them.
struct Sessions {
    /// Each with the path of its requests.
    sessions: Vec<(Raw, String)>,
}

impl Sessions {
    fn open(siege: &Siege, count: u64) -> Self {
        let path = format!(
            "/socket/agent/longpoll?vsn=2.0.0&api_key={}",
            siege.agent.key
        );
        let open = |_| {
            let mut connection = Raw::connect(&siege.node.address);
            connection.send(format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes());
            let answer = connection.read_until("\"}");
            let token = answer
                .split("\"token\":\"")
                .nth(1)
                .and_then(|rest| rest.split('"').next());

            (
                connection,
                format!("{path}&token={}", token.expect("a token")),
            )
        };

        Self {
            sessions: (0..count).map(open).collect(),
        }
    }
}

impl Drop for Sessions {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        for (connection, path) in &mut self.sessions {
            // A malformed message ends its session.
            connection.send(format!("{}x", post_head(path, 1)).as_bytes());
            connection.head();
        }
    }
}

fn post_head(path: &str, body_bytes: usize) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nHost: test\r\nContent-Type: application/x-ndjson\r\n\
         Content-Length: {body_bytes}\r\n\r\n"
    )
}

/// One body of a session is read at a time, and what the kernel holds is not the node's.
#[tokio::test(flavor = "multi_thread")]
async fn polling_sessions_cost_little_and_bodies_posted_to_one_wait_unread() {
    const SESSIONS: u64 = 300;
    const BODIES: u64 = 100;
    const BODY_BYTES: usize = 60_000;
    let siege = Siege::lay("polling sessions", &[]).await;
    siege
        .attack(
            (SESSIONS + BODIES) * SOCKET_BYTES + 4 * bytes(BODY_BYTES) + NODE_BYTES,
            |siege| {
                let open = Sessions::open(siege, SESSIONS);
                let head = post_head(&open.sessions[0].1, BODY_BYTES);
                let mut bodies = siege.connections(BODIES);
                for connection in &mut bodies {
                    connection.send(head.as_bytes());
                    connection.send(&vec![b' '; BODY_BYTES - 1]);
                }
                assert_eq!(siege.metric("muster_longpoll_sessions"), SESSIONS);
                (bodies, open)
            },
        )
        .await;
    until(&siege.node, "muster_longpoll_sessions", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_sessions_that_are_left_end_and_leave_nothing() {
    const SESSIONS: u64 = 100;
    let siege = Siege::lay(
        "polling sessions that are left",
        &["limits.longpoll_window_ms=200"],
    )
    .await;

    // The connections close, and no message ends their sessions.
    siege
        .attack(SESSIONS * SOCKET_BYTES + NODE_BYTES, |siege| {
            Sessions::open(siege, SESSIONS).sessions.clear()
        })
        .await;
    until(&siege.node, "muster_longpoll_sessions", 0).await;
}

/// Peers that ask by HTTP and read no answer are cut off, with a credential or without.
#[tokio::test(flavor = "multi_thread")]
async fn http_clients_that_read_no_answers_are_cut_off() {
    let count = sized(1, 6);
    let siege = Siege::lay(
        "answers that nobody reads",
        &["limits.reader_stall_timeout_ms=1000"],
    )
    .await;

    let ask =
        b"POST /socket/agent/longpoll?token=x HTTP/1.1\r\nHost: test\r\nContent-Length: 0\r\n\r\n"
            .repeat(2_000);
    siege
        .attack(count * 2 * SOCKET_BYTES + NODE_BYTES, |siege| {
            let mut deaf = siege.deaf_connections(count);
            for connection in &mut deaf {
                connection.pour(&ask, 50, CLOGGED);
            }
            deaf
        })
        .await;

    let mut deaf = siege.deaf_connections(count);
    for connection in &mut deaf {
        connection.pour(&ask, 50, CLOGGED);
    }

    // The one that asks for the metrics is left.
    until(&siege.node, "muster_connections", 1).await;
}

/// Of large bodies so many are read at once; the others wait unread, and hold nothing.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_few_large_bodies_are_read_at_once() {
    const COUNT: u64 = 64;
    const READ_AT_ONCE: u64 = 8;
    let most = 1 << 20;

    // One tenant has half of them.
    let setting = format!("limits.http_large_bodies_max={}", 2 * READ_AT_ONCE);
    let settings = [
        setting.as_str(),
        &format!("limits.http_body_bytes_max={most}"),
    ];
    let siege = Siege::lay("bodies without an end", &settings).await;
    let request = format!(
        "POST /api/v1/tasks HTTP/1.1\r\nHost: test\r\nX-Api-Key: {}\r\nContent-Type: application/json\r\n\
         Content-Length: {most}\r\n\r\n",
        siege.agent.key
    );

    let body = vec![b' '; most - 1];
    siege
        .attack(
            READ_AT_ONCE * 2 * bytes(most) + COUNT * SOCKET_BYTES + NODE_BYTES,
            |siege| {
                let mut open = siege.connections(COUNT);
                for connection in &mut open {
                    connection.send(request.as_bytes());
                    connection.pour(&body, 1, CLOGGED);
                }
                open
            },
        )
        .await;
}

/// After a kill all clients come back at once, and the node stays what it is.
#[tokio::test(flavor = "multi_thread")]
async fn all_clients_rejoin_after_a_restart_within_bounded_memory() {
    const CLIENTS: u64 = 400;
    let mut siege = Siege::lay("reconnect storm after a restart", &[]).await;
    let topic = format!("agent:{}", siege.agent.id);
    let innocent = siege.node.agent("another").await;
    let join_all = |siege: &Siege| {
        let mut open = siege.sockets(CLIENTS);
        for socket in &mut open {
            assert_eq!(socket.join(&topic, "{}")[4]["status"], "ok");
        }
        open
    };

    let before = join_all(&siege);
    let held = allocated(siege.node.pid());
    siege.node.kill();
    drop(before);
    siege.node.launch().await;
    let fresh = allocated(siege.node.pid());
    let back = while_beating(&siege.node, &innocent.key, || join_all(&siege));
    let grown = allocated(siege.node.pid()).saturating_sub(fresh);
    let bound = CLIENTS * SOCKET_BYTES + NODE_BYTES;
    println!(
        "reconnect storm after a restart: {CLIENTS} back; grew by {} KiB of {} allowed; {} KiB in all, {} KiB before the kill",
        grown / KIB,
        bound / KIB,
        (fresh + grown) / KIB,
        held / KIB
    );

    assert!(grown <= bound, "grew by {grown}, bound {bound}");
    assert_eq!(
        metric(&siege.node, "muster_joins").await,
        CLIENTS,
        "all are back"
    );
    drop(back);
}
