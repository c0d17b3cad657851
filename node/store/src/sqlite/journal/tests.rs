//! Tests the journal against a plain map, across compactions, rejected appends, rollbacks and
//! reloads.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_platform::group_commit::CommitUrgency;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use proptest::prelude::*;

use super::*;
use crate::Store;
use crate::conformance::{append, template};
use crate::damage::Damage;
use crate::sql::{Sql, ready, transaction, values};

fn task(number: u8) -> TaskId {
    TaskId::from_bytes([number; 16])
}

fn chunk(seq: u64, key: Option<String>, letters: usize) -> Chunk {
    let body = Json::from_value(&format!("{seq} {}", "x".repeat(letters)));
    Chunk {
        seq,
        body,
        idempotency_key: key.map(Into::into),
    }
}

fn appended(task: TaskId, epoch: u64, chunks: Vec<Chunk>) -> StreamAppend {
    StreamAppend {
        task,
        epoch,
        chunks,
        step_data: None,
        urgency: CommitUrgency::Urgent,
        now: Timestamp::from_unix_ms(0),
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Appends `count` chunks to a task, from a writer with this `epoch`. The chunks start `skip`
    /// sequence numbers after the stream's end, and their keys come from a small set.
    Append {
        task: u8,
        count: u64,
        skip: u64,
        epoch: u64,
        key: Option<u8>,
        letters: usize,
    },
    /// Moves all of a task's chunks to the permanent tables, and closes its stream if `closes` is
    /// set.
    Settle {
        task: u8,
        closes: bool,
    },
    Commit {
        appended_bytes: usize,
    },
    /// The transaction fails, or the process is killed. Uncommitted changes are lost.
    Crash,
    /// A compaction is due.
    Due,
}

fn step() -> impl Strategy<Value = Step> {
    let letters =
        prop_oneof![8 => Just(10_usize), 2 => Just(3_000_usize), 1 => Just(BYPASS_JOURNAL_BYTES)];
    let skip = prop_oneof![9 => Just(0_u64), 1 => Just(1_u64)];
    let append = (
        0..4_u8,
        0..4_u64,
        skip,
        1..3_u64,
        proptest::option::of(0..40_u8),
        letters,
    );

    prop_oneof![
        6 => append.prop_map(|(task, count, skip, epoch, key, letters)| {
            Step::Append { task, count, skip, epoch, key, letters }
        }),
        1 => (0..4_u8, prop::bool::weighted(0.2)).prop_map(|(task, closes)| Step::Settle { task, closes }),
        4 => prop_oneof![Just(0_usize), Just(SLICE_BYTES_MIN)]
            .prop_map(|appended_bytes| Step::Commit { appended_bytes }),
        1 => Just(Step::Crash),
        1 => Just(Step::Due),
    ]
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Modelled {
    epoch: u64,
    closed: bool,
    chunks: Vec<Chunk>,
}

type Model = BTreeMap<u8, Modelled>;

/// Applies an append to the model, which implements the store's contract without a journal.
fn model_append(model: &mut Model, number: u8, append: &StreamAppend) -> StoreResult<()> {
    if append.chunks.is_empty() {
        return Ok(());
    }

    let mut log = model.get(&number).cloned().unwrap_or_default();
    let mut keys: HashSet<_> = log
        .chunks
        .iter()
        .filter_map(|chunk| chunk.idempotency_key.clone())
        .collect();

    if log.closed || append.epoch < log.epoch {
        return Err(StoreError::Fenced);
    }

    for chunk in &append.chunks {
        let is_new = chunk
            .idempotency_key
            .clone()
            .is_none_or(|key| keys.insert(key));
        if !is_new || chunk.seq != log.chunks.len() as u64 + 1 {
            return Err(StoreError::Fenced);
        }
        log.chunks.push(chunk.clone());
    }

    log.epoch = append.epoch;
    model.insert(number, log);
    Ok(())
}

struct Subject {
    connection: SqliteConnection,
    journal: ChunkJournal,
}

impl Subject {
    fn new(bytes_max: usize) -> Self {
        let connection = template::in_memory();
        // Turn off foreign keys, so that the test's tasks need no agents.
        connection
            .lock()
            .pragma_update(None, "foreign_keys", false)
            .unwrap();

        let journal = ChunkJournal::load(&connection.lock(), bytes_max).unwrap();
        connection.lock().execute_batch("BEGIN").unwrap();
        Self {
            connection,
            journal,
        }
    }

    fn append(&mut self, append: StreamAppend) -> StoreResult<()> {
        let task = "INSERT OR IGNORE INTO tasks (id, status, client, provider, capability, input, created_at, updated_at)
            VALUES (?1, 'in_progress', ?1, ?1, '', '', 0, 0)";
        self.connection
            .execute(task, &values![append.task])
            .unwrap();
        self.journal.append(&self.connection, append)
    }

    /// Ends a transaction as the writer does, and begins the next with a slice of a compaction.
    fn commit(&mut self, appended_bytes: usize) {
        self.journal.write_row(&self.connection).unwrap();
        self.connection.lock().execute_batch("COMMIT").unwrap();
        self.journal.apply_committed();
        self.journal.begin_compaction(false);
        self.connection.lock().execute_batch("BEGIN").unwrap();
        self.journal
            .compact(&self.connection, appended_bytes)
            .unwrap();
    }

    fn crash(&mut self, bytes_max: usize, anew: bool) {
        self.connection.lock().execute_batch("ROLLBACK").unwrap();
        if anew {
            self.journal = ChunkJournal::load(&self.connection.lock(), bytes_max).unwrap();
        } else {
            self.journal.reload(&self.connection.lock()).unwrap();
        }
        self.connection.lock().execute_batch("BEGIN").unwrap();
    }

    /// Reads chunks as the store's readers do. Call this right after a commit, because real readers
    /// see only committed rows.
    fn read(&self, number: u8, after: u64, upto: u64, bytes_max: usize) -> Vec<Chunk> {
        let fresh = self
            .journal
            .memtable
            .lock()
            .read(task(number), after, upto, bytes_max);
        let before = fresh.first().map_or(upto, |first| first.seq - 1);
        concat_chunks(
            self.stored(number, (after, before), bytes_max),
            &fresh,
            bytes_max,
        )
    }

    /// Reads chunks from the permanent tables only.
    fn stored(&self, number: u8, range: (u64, u64), bytes_max: usize) -> Vec<Chunk> {
        let connection = Sql::Sqlite(&self.connection);
        ready(crate::logs::reading::read_chunks(
            &connection,
            task(number),
            range.0,
            range.1,
            bytes_max,
        ))
        .unwrap()
    }

    /// Recomputes the memtable's size from its chunks.
    fn bytes(&self) -> usize {
        let memtable = self.journal.memtable.lock();
        let tails = memtable
            .tasks()
            .into_iter()
            .filter_map(|task| memtable.tail(task));
        tails
            .flat_map(MemtableTail::chunks)
            .map(Chunk::memory_bytes)
            .sum()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn streams_are_what_was_committed(
        bytes_max in prop_oneof![Just(0_usize), Just(2_000_usize), Just(1_000_000_usize)],
        steps in prop::collection::vec(step(), 1..120),
        at in 0..6_u64,
    ) {
        let mut subject = Subject::new(bytes_max);
        let (mut committed, mut model) = (Model::new(), Model::new());
        for step in steps {
            match step {
                Step::Append { task: number, count, skip, epoch, key, letters } => {
                    let last = model.get(&number).map_or(0, |log| log.chunks.len() as u64);
                    let key = |seq| key.map(|key| format!("{}", u64::from(key) + seq % 2));
                    let seqs = last + 1 + skip..last + 1 + skip + count;
                    let chunks = seqs.map(|seq| chunk(seq, key(seq), letters)).collect();
                    let append = appended(task(number), epoch, chunks);
                    let expected = model_append(&mut model, number, &append);
                    prop_assert_eq!(subject.append(append), expected);
                }
                Step::Settle { task: number, closes } => {
                    subject.journal.flush_task(&subject.connection, task(number)).unwrap();
                    if closes && let Some(log) = model.get_mut(&number) && !log.closed {
                        let close = "UPDATE streams SET closed = 1 WHERE task = ?1";
                        subject.connection.lock().execute(close, [task(number).as_bytes()]).unwrap();
                        log.closed = true;
                    }
                }
                Step::Commit { appended_bytes } => {
                    subject.commit(appended_bytes);
                    committed.clone_from(&model);
                    // The slice that follows is not committed, but moves nothing that a reader
                    // could miss.
                    for (number, log) in &committed {
                        prop_assert_eq!(&subject.read(*number, 0, u64::MAX >> 1, usize::MAX), &log.chunks);
                        let part = subject.read(*number, at, at + 5, 700);
                        let all = log.chunks.iter().filter(|chunk| (at + 1..=at + 5).contains(&chunk.seq));
                        let all: Vec<Chunk> = all.cloned().collect();
                        prop_assert!(all.starts_with(&part) && part.is_empty() == all.is_empty());
                        let bytes: usize = part.iter().map(Chunk::memory_bytes).sum();
                        let next = all.get(part.len()).map_or(usize::MAX, Chunk::memory_bytes);
                        prop_assert!(part.len() <= 1 || bytes <= 700, "{} bytes", bytes);
                        prop_assert!(bytes.saturating_add(next) > 700, "fewer than would fit");
                    }
                }
                Step::Crash => {
                    subject.crash(bytes_max, at % 2 == 0);
                    model.clone_from(&committed);
                }
                Step::Due => {
                    subject.commit(0);
                    committed.clone_from(&model);
                    subject.journal.begin_compaction(true);
                }
            }
            prop_assert_eq!(subject.journal.memtable.lock().bytes(), subject.bytes());
        }
        // After a final compaction, the permanent tables have all chunks and the journal is empty.
        subject.commit(0);
        while { subject.journal.begin_compaction(true); subject.journal.is_compacting() } {
            subject.commit(usize::MAX / 2);
        }
        for (number, log) in &model {
            prop_assert_eq!(&subject.stored(*number, (0, u64::MAX >> 1), usize::MAX), &log.chunks);
        }
        let rows: u64 = subject
            .connection
            .lock()
            .query_row("SELECT count(*) FROM chunk_journal", [], |row| row.get(0))
            .unwrap();
        prop_assert_eq!((rows, subject.journal.memtable.lock().bytes()), (0, 0));
    }

    #[test]
    fn memory_is_bounded_whatever_the_load(
        transactions in prop::collection::vec((0..20_u8, 1..40_u64, 0..200_usize), 1..200),
    ) {
        let bytes_max = 100_000;
        let mut subject = Subject::new(bytes_max);
        let mut last = [0_u64; 20];
        let mut largest = 0;
        for (number, count, letters) in transactions {
            let end = &mut last[usize::from(number)];
            let chunks: Vec<Chunk> = (*end + 1..=*end + count).map(|seq| chunk(seq, None, letters)).collect();
            *end += count;
            let bytes: usize = chunks.iter().map(Chunk::memory_bytes).sum();
            largest = bytes.max(largest);
            subject.append(appended(task(number), 1, chunks)).unwrap();
            // A slice is taken before what its transaction appends is known to the memtable.
            subject.commit(bytes);
            let held = subject.bytes();
            let most = bytes_max + largest * 4;
            prop_assert!(held <= most, "{} bytes held", held);
        }
    }
}

#[test]
fn rows_are_dropped_in_parts_once_all_of_them_is_moved() {
    let mut subject = Subject::new(usize::MAX);
    for seq in 1..=200 {
        subject
            .append(appended(task(1), 1, vec![chunk(seq, None, 10_400)]))
            .unwrap();
        subject.commit(0);
    }

    let rows = |subject: &Subject| -> i64 {
        let count = "SELECT count(*) FROM chunk_journal";
        subject
            .connection
            .lock()
            .query_row(count, [], |row| row.get(0))
            .unwrap()
    };
    assert_eq!(rows(&subject), 200);
    subject.journal.begin_compaction(true);

    while rows(&subject) == 200 {
        subject.commit(0);
    }
    assert_eq!(subject.bytes(), 0);
    let deleted_while_idle = 200 - rows(&subject);
    assert!((49..=51).contains(&deleted_while_idle));

    // A transaction that appends more deletes more.
    subject.commit(DELETE_BYTES_MIN / 2);
    assert!((46..=54).contains(&rows(&subject)));

    subject.commit(DELETE_BYTES_MIN / 2);
    assert_eq!(rows(&subject), 0);
    assert!(!subject.journal.is_compacting());
}

#[test]
fn a_transaction_that_ended_by_itself_leaves_no_row() {
    let mut subject = Subject::new(usize::MAX);
    subject
        .append(appended(task(1), 1, vec![chunk(1, None, 10)]))
        .unwrap();

    // Roll back without telling the journal, as SQLite does after some errors.
    subject.connection.lock().execute_batch("ROLLBACK").unwrap();
    assert!(matches!(
        subject.journal.write_row(&subject.connection),
        Err(StoreError::Unavailable(_))
    ));

    let rows: i64 = subject
        .connection
        .lock()
        .query_row("SELECT count(*) FROM chunk_journal", [], |row| row.get(0))
        .unwrap();
    assert_eq!(rows, 0);
    assert!(ChunkJournal::load(&subject.connection.lock(), 0).is_ok());
}

#[test]
fn rows_of_tasks_that_ended_are_dropped_too() {
    let mut subject = Subject::new(2_000);
    let mut most = 0;
    for number in 1..=200 {
        subject
            .append(appended(task(number), 1, vec![chunk(1, None, 100)]))
            .unwrap();
        subject.commit(0);

        // Flush each task at once, as if it had ended, so that the memtable stays small.
        subject
            .journal
            .flush_task(&subject.connection, task(number))
            .unwrap();
        subject.commit(0);

        let count = "SELECT count(*) FROM chunk_journal";
        let rows: i64 = subject
            .connection
            .lock()
            .query_row(count, [], |row| row.get(0))
            .unwrap();
        most = most.max(rows);
    }

    assert!(most < 80, "{most} rows");
}

#[test]
fn a_journal_that_is_damaged_or_does_not_fit_costs_one_stream() {
    let mut subject = Subject::new(usize::MAX);
    let token = |seq| chunk(seq, None, 10);
    for seq in 1..=3 {
        subject
            .append(appended(task(2), 1, vec![token(seq)]))
            .unwrap();
        subject
            .append(appended(task(1), 1, vec![token(seq)]))
            .unwrap();
        subject.commit(0);
    }

    let cut = |id: u8| {
        format!(
            "UPDATE chunk_journal SET data = CAST(substr(data, 1, length(data) - 1) AS BLOB) WHERE id = {id}"
        )
    };
    let of_first = format!("WHERE task = x'{}'", "01".repeat(16));
    for (damage, left) in [
        (cut(3), vec![token(1), token(2), Chunk::lost(3)]),
        (cut(2), vec![token(1), Chunk::lost(2), token(3)]),
        (format!("DELETE FROM streams {of_first}"), Vec::new()),
        (
            format!("UPDATE streams SET closed = 1 {of_first}"),
            Vec::new(),
        ),
    ] {
        let c = subject.connection.lock();
        c.execute_batch(&format!("SAVEPOINT damage; {damage}"))
            .unwrap();
        let found = replay(&c).unwrap();
        assert_eq!(
            found.damage,
            [Damage::for_task("chunk_journal", task(1))],
            "{damage}"
        );

        assert_eq!(
            found.memtable.read(task(1), 0, 9, usize::MAX),
            left,
            "{damage}"
        );
        assert_eq!(
            found.memtable.read(task(2), 0, 9, usize::MAX),
            [1, 2, 3].map(token),
            "{damage}"
        );
        c.execute_batch("ROLLBACK TO damage").unwrap();
    }

    // The damaged record's chunks are in the table already.
    subject
        .journal
        .flush_task(&subject.connection, task(1))
        .unwrap();
    let c = subject.connection.lock();
    assert_eq!(replay(&c).unwrap().damage, []);
    c.execute_batch(&cut(3)).unwrap();
    assert_eq!(
        replay(&c).unwrap().damage,
        [Damage::somewhere_in("chunk_journal")]
    );
}

#[test]
fn chunks_of_a_deleted_task_are_neither_restored_nor_taken() {
    let mut subject = Subject::new(usize::MAX);
    let first = || appended(task(1), 1, vec![chunk(1, None, 10)]);
    subject.append(first()).unwrap();
    subject.commit(0);
    subject
        .connection
        .lock()
        .execute_batch("DELETE FROM streams; DELETE FROM tasks")
        .unwrap();

    subject.journal.reload(&subject.connection.lock()).unwrap();
    assert_eq!(
        (
            subject.bytes(),
            subject.journal.append(&subject.connection, first())
        ),
        (0, Err(StoreError::Fenced))
    );
}

#[test]
fn an_ended_task_without_a_stream_takes_no_chunks() {
    let mut subject = Subject::new(usize::MAX);
    let ended = "INSERT INTO tasks (id, status, client, provider, capability, input, created_at, updated_at, ended_at)
        VALUES (?1, 'cancelled', ?1, ?1, '', '', 0, 0, 0)";
    subject
        .connection
        .execute(ended, &values![task(1)])
        .unwrap();

    let first = appended(task(1), 1, vec![chunk(1, None, 10)]);
    assert_eq!(subject.append(first), Err(StoreError::Fenced));
    assert_eq!(
        streams::read_head(&subject.connection.lock(), task(1)),
        Ok(None)
    );
}

/// Limits under which a compaction is always under way.
fn compacting() -> Limits {
    Limits {
        store_journal_bytes_max: 0,
        ..Limits::default()
    }
}

async fn stream_of(store: &Store, number: u8) -> StoreResult<TaskId> {
    let id = task(number);
    let make = transaction!(|sql| {
        sql.execute("PRAGMA defer_foreign_keys = 1", &[]).await?;
        let agent = [number; 16];
        let agents = "INSERT INTO agents (id, name, did, capabilities, pricing_model, base_price,
            protocol_versions, metadata, status, reputation, created_at, updated_at)
            VALUES (?1, 'a', ?2, '[]', 'fixed', 0, '[]', '{}', 'active', 0, 0, 0) ON CONFLICT DO NOTHING";
        sql.execute(agents, &values![agent, format!("did:x:{number}")])
            .await?;
        let task =
            "INSERT INTO tasks (id, status, client, provider, capability, input, created_at, updated_at)
            VALUES (?1, 'in_progress', ?2, ?2, 'c', '{}', 0, 0)";
        sql.execute(task, &values![id, agent]).await?;
        Ok(id)
    });
    store.write(make).await
}

async fn bodies(store: &Store, id: TaskId) -> Vec<Chunk> {
    store
        .read_chunks(id, 0, u64::MAX >> 1, usize::MAX)
        .await
        .unwrap()
}

/// Simulates `kill -9` by copying the files of a running store.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_files_has_what_was_acknowledged() {
    for limits in [Limits::default(), compacting()] {
        let folders = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = Store::embedded(folders.0.path(), &limits).unwrap();
        let mut expected = Vec::new();
        for number in 1..=3 {
            let id = stream_of(&store, number).await.unwrap();
            for seq in 1..=40 {
                let letters = if seq == 20 { BYPASS_JOURNAL_BYTES } else { 10 };
                let chunk = chunk(seq, Some(format!("k{seq}")), letters);
                append(&store, appended(id, 4, vec![chunk])).await.unwrap();
            }
            expected.push((id, bodies(&store, id).await));
        }

        // All appends have been acknowledged, so nothing is written during the copy.
        for name in ["muster.db-wal", "muster.db"] {
            std::fs::copy(folders.0.path().join(name), folders.1.path().join(name)).unwrap();
        }

        let copy = Store::embedded(folders.1.path(), &limits).unwrap();
        for (id, chunks) in expected {
            assert_eq!(chunks.len(), 40);
            assert_eq!(bodies(&copy, id).await, chunks);
            assert_eq!(
                copy.seqs_of_keys(id, &["k7".into(), "k39".into()])
                    .await
                    .unwrap()
                    .len(),
                2
            );

            let old = append(&copy, appended(id, 3, vec![chunk(41, None, 1)])).await;
            assert_eq!(old, Err(StoreError::Fenced), "the epoch is known");
            let again = append(
                &copy,
                appended(id, 5, vec![chunk(41, Some("k40".into()), 1)]),
            )
            .await;
            assert_eq!(again, Err(StoreError::Fenced), "the key is known");
            assert_eq!(
                append(&copy, appended(id, 5, vec![chunk(41, None, 1)])).await,
                Ok(())
            );
        }

        copy.close().await;
        store.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_misses_nothing_while_chunks_are_moved() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::embedded(folder.path(), &compacting()).unwrap());
    let id = stream_of(&store, 1).await.unwrap();
    let other = stream_of(&store, 2).await.unwrap();
    let ended = Arc::new(AtomicBool::new(false));
    let reading = {
        let store = store.clone();
        let ended = ended.clone();
        tokio::spawn(async move {
            let mut least = 0;
            let mut readings = 0_u64;
            while !ended.load(Ordering::Relaxed) {
                let seqs: Vec<u64> = bodies(&store, id)
                    .await
                    .iter()
                    .map(|chunk| chunk.seq)
                    .collect();
                assert_eq!(
                    seqs,
                    (1..=seqs.len() as u64).collect::<Vec<_>>(),
                    "a gap or a repeat"
                );

                assert!(seqs.len() >= least, "{} chunks after {least}", seqs.len());
                least = seqs.len();
                let keys: Vec<_> = (1..=least).map(|seq| format!("k{seq}").into()).collect();
                assert_eq!(
                    store.seqs_of_keys(id, &keys).await.unwrap().len(),
                    least,
                    "a key is missing"
                );
                readings += 1;
            }

            readings
        })
    };

    for seq in 1..=400 {
        append(
            &store,
            appended(id, 1, vec![chunk(seq, Some(format!("k{seq}")), 10)]),
        )
        .await
        .unwrap();
        append(&store, appended(other, 1, vec![chunk(seq, None, 300)]))
            .await
            .unwrap();
    }

    ended.store(true, Ordering::Relaxed);
    assert!(reading.await.unwrap() > 3);
    store.close().await;
}

/// When the disk is full, the whole transaction fails, and the memtable still matches the disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_fails_leaves_memory_as_the_disk_is() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::embedded(folder.path(), &Limits::default()).unwrap();
    let id = stream_of(&store, 1).await.unwrap();
    append(
        &store,
        appended(id, 1, vec![chunk(1, Some("k".into()), 10)]),
    )
    .await
    .unwrap();

    let pages = |count: i64| {
        store.write(transaction!(|sql| {
            sql.one(&format!("PRAGMA max_page_count = {count}"), &[], |row| {
                row.take::<i64>()
            })
            .await
        }))
    };

    // Limit the file to its current size. Its free pages still have room for a few chunks.
    pages(1).await.unwrap();
    let mut last = 1;
    let failed = loop {
        match append(&store, appended(id, 1, vec![chunk(last + 1, None, 2_000)])).await {
            Ok(()) => last += 1,
            Err(error) => break error,
        }
        assert!(last < 100, "the disk is never full");
    };

    assert!(matches!(failed, StoreError::Unavailable(_)), "{failed}");
    assert_eq!(
        bodies(&store, id).await.len() as u64,
        last,
        "what failed is not to be read"
    );

    pages(1_000_000).await.unwrap();
    assert_eq!(
        append(&store, appended(id, 1, vec![chunk(last + 2, None, 1)])).await,
        Err(StoreError::Fenced)
    );
    assert_eq!(
        append(
            &store,
            appended(id, 1, vec![chunk(last + 1, Some("k".into()), 1)])
        )
        .await,
        Err(StoreError::Fenced)
    );

    assert_eq!(
        append(&store, appended(id, 1, vec![chunk(last + 1, None, 1)])).await,
        Ok(())
    );
    assert_eq!(bodies(&store, id).await.len() as u64, last + 1);
    store.close().await;

    // The store holds the lock of the folder.
    drop(store);
    let store = Store::embedded(folder.path(), &Limits::default()).unwrap();
    assert_eq!(
        bodies(&store, id).await.len() as u64,
        last + 1,
        "after a restart too"
    );
    store.close().await;
}
