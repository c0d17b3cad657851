//! Tests specific to PostgreSQL: lost replies, server restarts, and several nodes on one database.

mod answers;
mod appends;
mod discovery;
mod failover;
mod journals;
mod locks;
mod pending_segments;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::future::join_all;
use muster_protocol::agents::account::{CredentialKind, CredentialOwner, StoredCredential};
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{HiringId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::queues::batch::Batch;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};
use muster_test_postgres::Server;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::conformance::{
    self, add_agent, agent, append, at, cancel_task, credential, entropy, hash, hiring, note, task,
    user,
};
use crate::migrations::newest_version;
use crate::sql::postgres::pool;
use crate::sql::{Dialect, Value, values};
use crate::tables::{messages, owners, webhooks};
use crate::types::StreamAppend;
use crate::{SqlAnalytics, Store, StoreError};

/// How long a test waits for an expected event before it fails.
const PATIENCE_MS: u64 = 60_000;

async fn open(url: &str) -> Store {
    Store::postgres(url, None, &Limits::default())
        .await
        .unwrap()
}

/// Returns limits with short timeouts.
fn impatient() -> Limits {
    Limits {
        store_statement_timeout_ms: 1_000,
        store_call_timeout_ms: 2_000,
        ..Limits::default()
    }
}

/// Returns limits with timeouts that no test reaches.
fn patient() -> Limits {
    Limits {
        store_statement_timeout_ms: 300_000,
        store_call_timeout_ms: 600_000,
        ..Limits::default()
    }
}

/// Waits until `holds` returns true. `what` describes the condition for the failure message.
async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = monotonic_ms();
    while !holds() {
        assert!(monotonic_ms() - begun < PATIENCE_MS, "never: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn monotonic_ms() -> u64 {
    static BEGUN: LazyLock<tokio::time::Instant> = LazyLock::new(tokio::time::Instant::now);
    u64::try_from(BEGUN.elapsed().as_millis()).unwrap()
}

/// The connections of a store.
fn pool(store: &Store) -> &PostgresPool {
    match &store.database {
        crate::Backend::Postgres(database) => &database.pool,
        crate::Backend::Embedded(_) => panic!("it has none"),
    }
}

fn chunk(seq: u64) -> Chunk {
    Chunk {
        seq,
        body: Json::from_value(&format!("chunk {seq}")),
        idempotency_key: Some(format!("k{seq}").into()),
    }
}

fn append_of(task: TaskId, epoch: u64, seqs: std::ops::RangeInclusive<u64>) -> StreamAppend {
    conformance::append_of(task, epoch, seqs.map(chunk).collect())
}

/// Applies one event in a batch of its own, and returns the task's attempt number.
async fn apply_event(store: &Store, task: TaskId, event: JobEvent) -> Result<u32, Refusal> {
    let batch = Batch {
        now: at(95),
        events: vec![(task, event)],
        ..Batch::default()
    };
    let result = store.apply_batch(Arc::new(batch)).await.unwrap();
    result.event_results[0].clone()
}

/// What a [`Proxy`] does to a COMMIT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Nothing,
    /// The commit happens, but its answer is lost.
    Answer,
    /// Like `Answer`, but every other COMMIT is dropped before it reaches the server.
    EveryOther,
}

/// Stands between the store and PostgreSQL, and cuts connections around a COMMIT.
struct Proxy {
    port: u16,
    is_cutting: Arc<AtomicBool>,
    cuts: Arc<AtomicUsize>,
}

impl Proxy {
    async fn start(server_port: u16, cut: Cut) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let is_cutting = Arc::new(AtomicBool::new(false));
        let cuts = Arc::new(AtomicUsize::new(0));
        let cutting = is_cutting.clone();
        let counter = cuts.clone();
        let commits = Arc::new(AtomicUsize::new(0));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(("127.0.0.1", server_port))
                    .await
                    .unwrap();
                client.set_nodelay(true).unwrap();
                server.set_nodelay(true).unwrap();
                let cutting = cutting.clone();
                let counter = counter.clone();
                let commits = commits.clone();
                tokio::spawn(async move {
                    let cut = || {
                        if cutting.load(Ordering::SeqCst) {
                            cut
                        } else {
                            Cut::Nothing
                        }
                    };

                    let (from_client, to_client) = client.into_split();
                    let (from_server, to_server) = server.into_split();
                    let is_last = Arc::new(AtomicBool::new(false));
                    let back = tokio::spawn(pass_back(
                        from_server,
                        to_client,
                        is_last.clone(),
                        counter.clone(),
                    ));
                    pass_on(from_client, to_server, is_last, &commits, &counter, cut).await;
                    let _ended = tokio::time::timeout(Duration::from_secs(5), back).await;
                });
            }
        });

        Self {
            port,
            is_cutting,
            cuts,
        }
    }

    fn url(&self, server: &Server, database: &str) -> String {
        server
            .url(database)
            .replace(&format!(":{}/", server.port), &format!(":{}/", self.port))
            + "?sslmode=disable"
    }
}

/// Reads one message of PostgreSQL's protocol: a type byte, a four-byte length and the content. A
/// client's first message has no type byte.
async fn message(from: &mut OwnedReadHalf, has_type: bool) -> std::io::Result<Vec<u8>> {
    let mut message = vec![0; if has_type { 5 } else { 4 }];
    from.read_exact(&mut message).await?;
    let at = message.len() - 4;
    let length = u32::from_be_bytes(message[at..].try_into().unwrap()) as usize;
    let head = message.len();
    message.resize(head + length - 4, 0);
    from.read_exact(&mut message[head..]).await?;
    Ok(message)
}

/// Forwards messages from the client to the server, until the connection is cut.
async fn pass_on(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    is_last: Arc<AtomicBool>,
    commits: &AtomicUsize,
    cuts: &AtomicUsize,
    cut: impl Fn() -> Cut,
) {
    let mut has_type = false;
    while let Ok(message) = message(&mut from, has_type).await {
        has_type = true;
        if message[0] == b'Q' && message[5..].starts_with(b"COMMIT") && cut() != Cut::Nothing {
            if cut() == Cut::EveryOther {
                if commits.fetch_add(1, Ordering::SeqCst).is_multiple_of(2) {
                    cuts.fetch_add(1, Ordering::SeqCst);
                    // Dropping both directions is what the kernel does to a node that is cut off.
                    is_last.store(true, Ordering::SeqCst);
                    return;
                }
            } else {
                is_last.store(true, Ordering::SeqCst);
            }
        }

        if to.write_all(&message).await.is_err() {
            return;
        }
    }
}

/// Forwards messages from the server to the client, up to the reply that is to be dropped.
async fn pass_back(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    is_last: Arc<AtomicBool>,
    cuts: Arc<AtomicUsize>,
) {
    while let Ok(message) = message(&mut from, true).await {
        if is_last.load(Ordering::SeqCst) {
            if message[0] == b'C' && message[5..].starts_with(b"COMMIT") {
                cuts.fetch_add(1, Ordering::SeqCst);
                return;
            }
            continue;
        }
        if to.write_all(&message).await.is_err() {
            return;
        }
    }
}

/// Calls every store method that writes, including calls that are rejected. Returns each result as
/// text.
async fn every_write(store: &Store) -> Vec<String> {
    let mut said = Vec::new();
    macro_rules! say {
        ($($call:expr),* $(,)?) => { $( said.push(format!("{:?}", $call.await)); )* };
    }
    let one = agent(1, None);
    let two = agent(2, None);
    let owner = CredentialOwner::Agent(one.id);
    let key = |n| credential(n, CredentialKind::AgentKey, owner);
    let session = |n| StoredCredential {
        parent: Some(key(1).id),
        ..credential(n, CredentialKind::Session, owner)
    };

    say!(
        store.operator_hash(hash(90)),
        store.operator_hash(hash(91)),
        store.create_user(user(1)),
        store.create_user(user(1)),
        store.create_agent(one.clone(), key(1), hash(1), 10),
        store.create_agent(
            two.clone(),
            credential(2, CredentialKind::AgentKey, CredentialOwner::Agent(two.id)),
            hash(2),
            10
        ),
        store.create_agent(
            Agent {
                id: agent(3, None).id,
                ..two.clone()
            },
            key(3),
            hash(3),
            10
        ),
        store.create_credential(session(4), hash(4), 1),
        store.create_credential(session(5), hash(5), 1),
        store.create_credential(key(6), hash(6), 1),
        store.create_credential(key(6), hash(6), 10),
        store.revoke_credential(owner, key(6).id, at(60), false),
        store.rotate_credential(key(1).id, key(7), hash(7)),
        store.claim_agent(one.id, user(1).id, at(70)),
        store.set_agent_status(two.id, AgentStatus::Inactive, at(71)),
        store.set_last_seen(two.id, at(72)),
        store.block(one.id, two.id, None, 10),
        store.unblock(one.id, two.id),
        store.unblock(one.id, two.id),
    );

    let read = store.agent(two.id).await.unwrap();
    let new = Agent {
        name: "New".into(),
        capabilities: vec!["sing".into()],
        updated_at: at(80),
        ..read.clone()
    };
    say!(
        store.update_agent(&read, new.clone()),
        store.update_agent(&read, new)
    );
    said.extend(every_write_of_tasks(store, &one, &two).await);
    said
}

async fn every_write_of_tasks(store: &Store, one: &Agent, two: &Agent) -> Vec<String> {
    let mut said = Vec::new();
    macro_rules! say {
        ($($call:expr),* $(,)?) => { $( said.push(format!("{:?}", $call.await)); )* };
    }
    let id = HiringId::new(at(1), entropy(1));
    let order = |n| Task {
        hiring: Some(id),
        ..task(n, one, two)
    };
    let hiring = hiring(1, &order(1), &two.did);
    let note = note(1, one);
    say!(
        store.create_task(order(1), Some(hiring.clone())),
        store.create_task(order(1), Some(hiring)),
        store.add_note(order(1).id, note.clone(), 1),
        store.add_note(order(1).id, note, 1),
        store.claim_stream(order(1).id, 10, 10_000),
    );

    let epoch = store.stream_head(order(1).id, 0, 0).await.unwrap().epoch;
    let first = order(1).id;
    let reassign = |provider| JobEvent::Reassign {
        provider,
        by: one.id,
        starts_over: false,
        may_run_unclaimed: false,
    };

    say!(
        apply_event(store, first, reassign(one.id)),
        apply_event(store, first, reassign(two.id)),
        append(store, append_of(first, epoch, 1..=3)),
        append(store, append_of(first, epoch, 4..=4)),
        append(store, append_of(first, epoch, 4..=4)),
    );

    let end = |outcome| JobEvent::End {
        outcome,
        by: Some(two.id),
        provider: Some(two.id),
    };
    say!(
        apply_event(
            store,
            first,
            end(TaskOutcome::failed(Json::from_value("why")))
        ),
        apply_event(store, first, end(TaskOutcome::completed(Json::null()))),
        store.retry_hiring(id, order(2)),
        store.retry_hiring(id, order(3)),
        store.purge_streams(at(96), 3, 1_000),
        store.purge_streams(at(96), 3, 1_000),
        store.purge_streams(at(96), 3, 1_000),
        store.purge_credentials(at(61), 10),
        store.check(at(99)),
    );
    said
}

/// Removes the epoch from each result. Its exact value may differ, because it only has to increase.
fn without_epoch(said: Vec<String>) -> Vec<String> {
    let cut = |said: String| match said.split_once("epoch: ") {
        Some((before, after)) => {
            before.to_owned() + after.trim_start_matches(|c: char| c.is_ascii_digit())
        }
        None => said,
    };
    said.into_iter().map(cut).collect()
}

/// Returns everything in a database that a client could see, except for epochs and journal ids.
fn contents(server: &Server, database: &str) -> BTreeMap<String, String> {
    let tables = server.query(
        database,
        "SELECT table_name FROM information_schema.tables WHERE table_schema = 'public'
         AND table_name NOT IN ('writes', 'muster_schema', 'stream_journals')",
    );
    let rows = |table: &str| {
        server.query(database, &format!("SELECT to_jsonb(t) - 'epoch' - 'journal_epoch' - 'newest_journal' FROM {table} t ORDER BY t::text"))
    };
    tables
        .lines()
        .map(|table| (table.to_owned(), rows(table)))
        .collect()
}

async fn cut_around_each_commit(cut: Cut) {
    let server = Server::start_without_fsync();
    let whole = open(&server.database("whole")).await;
    let expected = without_epoch(every_write(&whole).await);
    whole.close().await;

    let proxy = Proxy::start(server.port, cut).await;
    let _url = server.database("cut");
    let store = open(&proxy.url(&server, "cut")).await;
    proxy.is_cutting.store(true, Ordering::SeqCst);
    let said = without_epoch(every_write(&store).await);
    proxy.is_cutting.store(false, Ordering::SeqCst);
    store.close().await;

    assert_eq!(said, expected);
    let left = contents(&server, "cut");
    let wanted = contents(&server, "whole");
    assert!(
        wanted.values().filter(|rows| !rows.is_empty()).count() >= 8,
        "{wanted:?}"
    );
    assert_eq!(left, wanted);
    // Count only the successful writes, because a rejected write never sends COMMIT.
    let done = expected
        .iter()
        .filter(|said| said.starts_with("Ok"))
        .count();
    let cuts = proxy.cuts.load(Ordering::SeqCst);
    println!("{cuts} connections cut in {done} writes that happened");
    assert!(cuts >= done, "{cuts} cuts, {done} writes");
}

#[tokio::test]
async fn a_write_whose_answer_is_lost_has_happened_once() {
    cut_around_each_commit(Cut::Answer).await;
}

#[tokio::test]
async fn a_write_that_is_cut_off_before_its_end_is_done_again() {
    cut_around_each_commit(Cut::EveryOther).await;
}

#[tokio::test]
async fn serialisation_failures_deadlocks_and_shutdowns_are_retried_and_other_errors_are_not() {
    let server = Server::start_without_fsync();
    let store = open(&server.database("retried")).await;
    for code in ["40001", "40P01", "57P01"] {
        let tries = AtomicU64::new(0);
        let tries = &tries;
        let sql = format!("DO $$ BEGIN RAISE EXCEPTION 'x' USING ERRCODE = '{code}'; END $$");
        let sql = &sql;
        let done = pool(&store).write(|c| async move {
            if tries.fetch_add(1, Ordering::Relaxed) < 3 {
                c.batch(sql).await?;
            }
            c.count("SELECT 7::bigint", &[]).await
        });

        assert_eq!(
            (done.await, tries.load(Ordering::Relaxed)),
            (Ok(7), 4),
            "{code}"
        );
    }

    let tries = AtomicU64::new(0);
    let tries = &tries;
    let refused = pool(&store).write(|c| async move {
        tries.fetch_add(1, Ordering::Relaxed);
        c.batch("DO $$ BEGIN RAISE EXCEPTION 'never' USING ERRCODE = '22000'; END $$")
            .await
    });
    assert!(matches!(refused.await, Err(StoreError::Unavailable(_))));
    assert_eq!(
        tries.load(Ordering::Relaxed),
        1,
        "what cannot succeed is not tried again"
    );

    // Provoke a deadlock. PostgreSQL aborts one of the two transactions, which is then retried.
    for n in 1..=2 {
        store.create_user(user(n)).await.unwrap();
    }

    let both = |first: u8, second: u8| {
        let store = &store;
        pool(store).write(move |c| async move {
            owners::lock_user(&Sql::Postgres(&c), user(first).id).await?;
            tokio::time::sleep(Duration::from_millis(300)).await;
            owners::lock_user(&Sql::Postgres(&c), user(second).id).await
        })
    };
    assert_eq!(tokio::join!(both(1, 2), both(2, 1)), (Ok(()), Ok(())));
    store.close().await;
}

/// Keeps writing to one stream, even while the server fails.
struct Producer {
    task: TaskId,
    progress: Arc<Progress>,
    running: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct Progress {
    acknowledged_seq: AtomicU64,
    failed_calls: AtomicU64,
    stop: AtomicBool,
}

impl Producer {
    async fn start(store: Arc<Store>, order: Task) -> Self {
        let task = order.id;
        let progress = Arc::new(Progress::default());
        store.create_task(order, None).await.unwrap();
        Self {
            task,
            progress: progress.clone(),
            running: tokio::spawn(produce(store, task, progress)),
        }
    }

    /// Stops the producer, and checks that the store has every acknowledged chunk, once and in
    /// order.
    async fn stop_and_check(self, store: &Store) {
        self.progress.stop.store(true, Ordering::Relaxed);
        self.running.await.unwrap();
        let chunks = store
            .read_chunks(self.task, 0, u64::MAX >> 1, usize::MAX)
            .await
            .unwrap();

        let acknowledged = self.progress.acknowledged_seq.load(Ordering::Relaxed);
        assert!(
            chunks.len() as u64 >= acknowledged,
            "{} of {acknowledged}",
            chunks.len()
        );

        assert!(
            chunks
                .iter()
                .zip(1..)
                .all(|(found, seq)| *found == chunk(seq))
        );
    }
}

async fn produce(store: Arc<Store>, id: TaskId, progress: Arc<Progress>) {
    let mut owned = None;
    while !progress.stop.load(Ordering::Relaxed) {
        let result = match owned.take() {
            None => store.claim_stream(id, 0, 0).await.map(|head| {
                // An unacknowledged append may or may not be stored, but every acknowledged chunk
                // must be.
                let acknowledged = progress.acknowledged_seq.load(Ordering::Relaxed);
                assert!(
                    head.last_seq >= acknowledged,
                    "{} of {acknowledged} left",
                    head.last_seq
                );
                (head.epoch, head.last_seq + 1)
            }),
            Some((epoch, seq)) => append(&store, append_of(id, epoch, seq..=seq))
                .await
                .map(|()| {
                    progress.acknowledged_seq.store(seq, Ordering::Relaxed);
                    (epoch, seq + 1)
                }),
        };

        match result {
            Ok(next) => owned = Some(next),
            Err(error) => {
                assert!(matches!(error, StoreError::Unavailable(_)), "{error}");
                progress.failed_calls.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Waits until a count of every producer has grown by `more`.
async fn until_each_has_more(
    producers: &[Producer],
    more: u64,
    count: fn(&Progress) -> &AtomicU64,
) {
    let read = |producer: &Producer| count(&producer.progress).load(Ordering::Relaxed);
    let before: Vec<u64> = producers.iter().map(read).collect();
    let have_grown = || {
        producers
            .iter()
            .zip(&before)
            .all(|(producer, before)| read(producer) >= before + more)
    };
    until("every producer goes on", have_grown).await;
}

async fn until_each_has_written(producers: &[Producer]) {
    until_each_has_more(producers, 20, |progress| &progress.acknowledged_seq).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_loses_nothing_that_was_acknowledged() {
    let mut server = Server::start_without_fsync();
    let store = Arc::new(
        Store::postgres(&server.database("restarted"), None, &impatient())
            .await
            .unwrap(),
    );
    let client = add_agent(&store, 1, None).await;
    let provider = add_agent(&store, 2, None).await;
    let mut producers = Vec::new();

    for n in 1..=8 {
        producers.push(Producer::start(store.clone(), task(n, &client, &provider)).await);
    }

    for outlasts_calls in [false, false, true] {
        until_each_has_written(&producers).await;
        server.stop_immediately();
        if outlasts_calls {
            // While the server is down, every call fails instead of hanging.
            let calls_end = until_each_has_more(&producers, 1, |progress| &progress.failed_calls);
            let (checked, ()) = tokio::join!(store.check(at(1)), calls_end);
            assert!(
                matches!(checked, Err(StoreError::Unavailable(_))),
                "{checked:?}"
            );
        }

        server.launch();
    }

    until_each_has_written(&producers).await;
    for producer in producers {
        producer.stop_and_check(&store).await;
    }

    assert_eq!(store.check(at(1)).await, Ok(()));
    store.close().await;
}

#[tokio::test]
async fn nodes_on_one_database_fence_each_other_off_and_share_bounds() {
    let server = Server::start_without_fsync();
    let url = server.database("shared");
    let here = open(&url).await;
    let there = open(&url).await;
    let client = add_agent(&here, 1, None).await;
    let provider = add_agent(&here, 2, None).await;
    let order = task(1, &client, &provider);
    there.create_task(order.clone(), None).await.unwrap();

    let old = here.claim_stream(order.id, 0, 0).await.unwrap().epoch;
    append(&here, append_of(order.id, old, 1..=2))
        .await
        .unwrap();
    let new = there.claim_stream(order.id, 10, 10_000).await.unwrap();
    assert_eq!(
        (new.last_seq, new.newest_chunks),
        (2, vec![chunk(1), chunk(2)])
    );
    assert_eq!(
        append(&here, append_of(order.id, old, 3..=3)).await,
        Err(StoreError::Fenced)
    );

    assert_eq!(
        append(&there, append_of(order.id, new.epoch, 3..=3)).await,
        Ok(())
    );
    assert_eq!(
        here.stream_head(order.id, 1, 10_000)
            .await
            .unwrap()
            .newest_chunks,
        [chunk(3)],
        "readers look anywhere"
    );

    // A node can end a task whose stream another node owns.
    cancel_task(&here, order.id, 9).await;
    let ended = there.stream_head(order.id, 0, 0).await.unwrap();
    assert_eq!(
        (ended.task.status, ended.last_seq),
        (TaskStatus::Cancelled, 3)
    );
    assert_eq!(
        append(&there, append_of(order.id, new.epoch, 4..=4)).await,
        Err(StoreError::Fenced)
    );

    // Concurrent requests to both nodes must not exceed the limit together.
    let owner = CredentialOwner::Agent(client.id);
    let keys = (10..40_u8).map(|n| {
        let store = if n.is_multiple_of(2) { &here } else { &there };
        store.create_credential(credential(n, CredentialKind::AgentKey, owner), hash(n), 8)
    });
    let made = join_all(keys)
        .await
        .into_iter()
        .filter(Result::is_ok)
        .count();

    assert_eq!(made, 7, "with the first one");
    let claims = (0..20).map(|n| {
        let store = if n % 2 == 0 { &here } else { &there };
        store.claim_agent(provider.id, user(1).id, at(n))
    });
    here.create_user(user(1)).await.unwrap();
    assert!(join_all(claims).await.iter().all(Result::is_ok));
    here.close().await;
    there.close().await;
}

#[tokio::test]
async fn tickets_of_writes_are_forgotten() {
    let server = Server::start_without_fsync();
    let store = open(&server.database("tickets")).await;
    for n in 1..=50 {
        store.create_user(user(n)).await.unwrap();
    }

    assert_eq!(server.query("tickets", "SELECT count(*) FROM writes"), "50");
    store.clean_up().await.unwrap();
    assert_eq!(
        server.query("tickets", "SELECT count(*) FROM writes"),
        "1",
        "that of the purge itself"
    );
    store.close().await;
}

#[tokio::test]
async fn a_statement_that_times_out_frees_its_connection_for_a_waiting_call() {
    let server = Server::start_without_fsync();
    let limits = Limits {
        store_connections_max: 3,
        store_call_timeout_ms: PATIENCE_MS,
        ..impatient()
    };
    let store = Store::postgres(&server.database("busy"), None, &limits)
        .await
        .unwrap();
    store.create_user(user(1)).await.unwrap();

    let slow = pool(&store)
        .run_once(|c| async move { c.count("SELECT 1::bigint FROM pg_sleep(60)", &[]).await });
    let (slow, waiting) = tokio::join!(slow, store.user(user(1).id));
    assert!(matches!(slow, Err(StoreError::Unavailable(_))), "{slow:?}");
    assert_eq!(waiting, Ok(user(1)));
    store.close().await;
}

#[tokio::test]
async fn calls_time_out_on_a_hung_statement_and_without_a_free_connection() {
    let server = Server::start_without_fsync();
    let limits = Limits {
        store_connections_max: 3,
        ..impatient()
    };
    let store = &Store::postgres(&server.database("busy"), None, &limits)
        .await
        .unwrap();
    store.create_user(user(1)).await.unwrap();

    let hung = pool(store).write(|c| async move {
        c.batch("SET LOCAL statement_timeout = 0").await?;
        c.count("SELECT 1::bigint FROM pg_sleep(60)", &[]).await
    });
    assert!(matches!(hung.await, Err(StoreError::Unavailable(_))));
    let waiting = pool(store)
        .run_once(|_only_connection| async { Ok(store.user(user(1).id).await) })
        .await;
    assert!(
        matches!(waiting, Ok(Err(StoreError::Unavailable(_)))),
        "{waiting:?}"
    );

    assert_eq!(
        store.user(user(1).id).await,
        Ok(user(1)),
        "the connection that hung was let go of"
    );
    store.close().await;
}

#[tokio::test]
async fn nodes_that_start_at_once_migrate_once_and_a_newer_database_is_refused() {
    let server = Server::start_without_fsync();
    let url = server.database("migrated");
    let stores = join_all((0..6).map(|_| open(&url))).await;
    let all = newest_version(Dialect::Postgres);
    assert_eq!(
        server.query(
            "migrated",
            "SELECT count(*), max(version) FROM muster_schema"
        ),
        format!("{all}|{all}"),
        "each migration once"
    );

    for store in stores {
        assert_eq!(store.check(at(1)).await, Ok(()));
        store.close().await;
    }

    let _none = server.query(
        "migrated",
        "INSERT INTO muster_schema (version) VALUES (999)",
    );
    open(&url).await.close().await;
    let _none = server.query(
        "migrated",
        "UPDATE meta SET value = '0999 9.0.0' WHERE key = 'oldest_release'",
    );

    let refused = Store::postgres(&url, None, &Limits::default())
        .await
        .err()
        .unwrap();
    assert!(
        refused.to_string().contains("Use a newer release"),
        "{refused}"
    );

    let _none = server.query(
        "postgres",
        "CREATE DATABASE latin ENCODING 'LATIN1' TEMPLATE template0",
    );
    let refused = Store::postgres(&server.url("latin"), None, &Limits::default())
        .await
        .err()
        .unwrap();
    assert!(refused.to_string().contains("UTF8"), "{refused}");
}

#[tokio::test]
async fn the_server_is_verified_as_the_settings_say() {
    let folder = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into()]).unwrap();
    let other = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into()]).unwrap();
    let elsewhere = rcgen::generate_simple_self_signed(vec!["db.example".into()]).unwrap();
    let file = |name: &str, text: String| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let certificate = file("server.crt", made.cert.pem());
    let key = file("server.key", made.signing_key.serialize_pem());
    let wrong = file("other.crt", other.cert.pem());
    std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();

    for path in [folder.path(), &certificate, &key] {
        muster_test_postgres::hand_over(path);
    }

    let settings = |certificate: &Path, key: &Path| {
        [
            "fsync=off".to_owned(),
            "ssl=on".to_owned(),
            format!("ssl_cert_file={}", certificate.display()),
            format!("ssl_key_file={}", key.display()),
        ]
    };
    let settings = settings(&certificate, &key);
    let server = Server::start_with(&settings.each_ref().map(String::as_str));
    let url = server.url("postgres");
    let opened = async |mode: &str, ca: Option<&Path>| {
        let store = Store::postgres(&format!("{url}?sslmode={mode}"), ca, &impatient()).await?;
        let sql = "SELECT ssl::int::bigint FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
        let encrypted = pool(&store)
            .read(|c| async move { c.count(sql, &[]).await })
            .await;
        store.close().await;
        encrypted
    };

    assert_eq!(opened("disable", None).await, Ok(0));
    assert_eq!(opened("prefer", None).await, Ok(1));
    assert_eq!(opened("require", None).await, Ok(1));
    assert_eq!(opened("verify-full", Some(&certificate)).await, Ok(1));
    assert_eq!(opened("require", Some(&certificate)).await, Ok(1));

    for mode in ["verify-full", "require", "prefer"] {
        assert!(
            opened(mode, Some(&wrong)).await.is_err(),
            "{mode} with another's certificate"
        );
    }

    let named = file("named.crt", elsewhere.cert.pem());
    assert!(opened("verify-full", Some(&named)).await.is_err());
    let error = opened("verify-full", None).await.unwrap_err().to_string();
    assert!(
        error.contains("store.tls_ca") && !error.contains(muster_test_postgres::PASSWORD),
        "{error}"
    );

    for bad in ["no-verify", "whatever"] {
        let error = opened(bad, None).await.unwrap_err().to_string();
        assert!(
            error.contains("sslmode") && !error.contains(muster_test_postgres::PASSWORD),
            "{error}"
        );
    }

    let wrong_password = url.replace(muster_test_postgres::PASSWORD, "another");
    let error = Store::postgres(&wrong_password, None, &impatient())
        .await
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.contains("authentication") && !error.contains("another"),
        "{error}"
    );
}

/// Returns a statement's query plan.
async fn plan(c: &pool::PooledConnection, sql: &str, values: &[Value<'_>]) -> String {
    let explain = format!("EXPLAIN {sql}");
    let lines = Sql::Postgres(c)
        .many(&explain, values, |row| row.take::<String>())
        .await;
    lines.unwrap().join("\n")
}

/// Inserts many messages between two agents, few of which have failed or are waiting. Also inserts
/// many pending webhook deliveries.
const HISTORY: &str = "
    INSERT INTO messages (id, from_agent, to_agent, open, status, lost, guarantee, version, inserted_at, expires_at, kind, bytes)
    SELECT gen_random_uuid(), ('01010101-0101-0101-0101-01010101010' || n % 2)::uuid,
        ('01010101-0101-0101-0101-01010101010' || n / 2 % 2)::uuid, n % 100 = 1,
        CASE WHEN n % 100 = 1 THEN 'queued' WHEN n % 100 = 2 THEN 'failed' ELSE 'acknowledged' END,
        CASE WHEN n % 100 = 2 THEN 'failed' END, 'at_least_once', '1.1.0', n, n, 'note', 10
    FROM generate_series(1, 30000) n;
    INSERT INTO deliveries (id, webhook, event, data, created_at, due_at)
    SELECT gen_random_uuid(), webhooks.id, 'task.created', '{}', n, n FROM webhooks, generate_series(1, 10000) n;
    VACUUM ANALYZE messages; ANALYZE deliveries; ANALYZE webhooks";

/// Frequent lookups use an index, however many other rows there are.
#[tokio::test]
async fn lists_of_messages_and_due_deliveries_are_read_by_index() {
    use messages::lists::{BACKLOG_BY_SENDER, statements};
    use muster_protocol::agents::account::CredentialOwner;
    use muster_protocol::base::ids::{AgentId, WebhookId};
    use muster_protocol::messages::message::MessageStatus;
    use muster_protocol::webhooks::{Webhook, WebhookEventSet};

    use crate::types::{MessageFilter, MessageParty};

    let server = Server::start_without_fsync();
    let store = open(&server.database("plans")).await;
    let owner = CredentialOwner::Agent(add_agent(&store, 1, None).await.id);
    let webhook = Webhook {
        id: WebhookId::new(at(0), entropy(1)),
        owner,
        creator_credential: None,
        lost_events: None,
        url: "https://example.com/".into(),
        secret: "secret".into(),
        events: WebhookEventSet::parse(&[]).unwrap(),
        created_at: at(0),
        failing_since: None,
        disabled_at: None,
    };

    store.create_webhook(webhook, 1).await.unwrap();
    pool(&store)
        .read(|c| async move {
            for statement in HISTORY.split(';') {
                c.batch(statement).await?;
            }

            let own = AgentId::from_bytes([1; 16]);
            let of_status = |status| MessageFilter {
                party: MessageParty::Agent(own),
                from: None,
                to: None,
                kind: None,
                status: Some(status),
            };

            for (status, indexes) in [
                (MessageStatus::Failed, &["messages_lost_by_sender", "messages_lost_by_recipient"][..]),
                (MessageStatus::Queued, &["messages_open"][..]),
            ] {
                let (counting, listing, mut values) = statements(&of_status(status));
                let counting = plan(&c, &counting, &values).await;
                values.extend(values![i64::MAX, 9_i64]);
                let listing = plan(&c, &listing, &values).await;
                for plan in [counting, listing] {
                    assert!(!plan.contains("Seq Scan"), "{status:?}: {plan}");
                    assert!(indexes.iter().all(|index| plan.contains(index)), "{status:?}: {plan}");
                }
            }

            let waiting = plan(&c, BACKLOG_BY_SENDER, &values![[1; 16], 1_000_i64]).await;
            assert!(waiting.contains("Index Only Scan using messages_open"), "{waiting}");
            let due = plan(&c, webhooks::SELECT_DUE_WEBHOOKS, &values![9_i64]).await;
            assert!(due.contains("deliveries_by_") && !due.contains("Seq Scan on deliveries"), "{due}");
            let room = plan(
                &c,
                "SELECT 1 FROM deliveries d WHERE d.webhook = ?1 AND d.id BETWEEN ?2 AND ?3 LIMIT 64",
                &values![[1; 16], [1; 16], [2; 16]],
            )
            .await;
            assert!(room.contains("deliveries_by_part"), "{room}");
            Ok(())
        })
        .await
        .unwrap();
    store.close().await;
}
