//! Journals: what other nodes see of them, their fences, and their end.

use super::appends::with_streams;
use super::*;

async fn append_each(
    store: &Store,
    (id, epoch): (TaskId, u64),
    seqs: std::ops::RangeInclusive<u64>,
) {
    for seq in seqs {
        append(store, append_of(id, epoch, seq..=seq))
            .await
            .unwrap();
    }
}

async fn assert_has(store: &Store, id: TaskId, last_seq: u64) {
    assert_eq!(
        store
            .read_chunks(id, 0, u64::MAX, usize::MAX)
            .await
            .unwrap(),
        append_of(id, 0, 1..=last_seq).chunks
    );
}

const COUNTS: &str = "SELECT (SELECT count(*) FROM chunks), (SELECT count(*) FROM stream_journal_rows), count(*) FROM stream_segments";

#[tokio::test]
async fn a_claim_elsewhere_gets_exactly_what_was_acknowledged_and_fences_no_other_stream() {
    let server = Server::start_without_fsync();
    let url = server.database("fences");
    let (here, streams) = with_streams(&url, 9).await;
    let there = open(&url).await;
    join_all(
        streams
            .iter()
            .map(|stream| append_each(&here, *stream, 2..=12)),
    )
    .await;

    let race = async |&(id, epoch): &(TaskId, u64)| {
        assert_has(&there, id, 12).await;
        let writing = async {
            let mut acknowledged = 12;
            while append(
                &here,
                append_of(id, epoch, acknowledged + 1..=acknowledged + 1),
            )
            .await
            .is_ok()
            {
                acknowledged += 1;
            }

            acknowledged
        };

        let (acknowledged, head) = tokio::join!(writing, there.claim_stream(id, 0, 0));
        append_each(
            &there,
            (id, head.unwrap().epoch),
            acknowledged + 1..=acknowledged + 3,
        )
        .await;
        assert_has(&here, id, acknowledged + 3).await;
    };

    tokio::join!(
        join_all(streams[1..].iter().map(race)),
        append_each(&here, streams[0], 13..=100)
    );
    assert_has(&there, streams[0].0, 100).await;
}

#[tokio::test]
async fn the_journal_of_a_node_that_is_gone_is_compacted_and_deleted() {
    let server = Server::start_without_fsync();
    let url = server.database("gone");
    let (paused, streams) = with_streams(&url, 1).await;
    let other = open(&url).await;
    append_each(&paused, streams[0], 2..=30).await;
    assert_eq!(server.query("gone", COUNTS), "2|28|0");

    let _aged = server.query(
        "gone",
        "UPDATE stream_journals SET opened_at = now() - interval '2 minutes'",
    );
    journal_writer::retire_abandoned(pool(&other))
        .await
        .unwrap();
    assert_eq!(server.query("gone", COUNTS), "2|0|1");
    append_each(&paused, streams[0], 31..=40).await;
    assert_has(&other, streams[0].0, 40).await;
}

#[tokio::test]
async fn a_journal_with_a_damaged_record_is_compacted_and_deleted_too() {
    let server = Server::start_without_fsync();
    let url = server.database("damaged");
    let (paused, streams) = with_streams(&url, 2).await;
    let other = open(&url).await;
    for stream in &streams {
        append_each(&paused, *stream, 2..=30).await;
    }

    let _cut = server.query(
        "damaged",
        "UPDATE stream_journal_rows SET records[1] = substr(records[1], 1, length(records[1]) - 1)
         WHERE number = (SELECT max(number) FROM stream_journal_rows)",
    );
    let _aged = server.query(
        "damaged",
        "UPDATE stream_journals SET opened_at = now() - interval '2 minutes'",
    );

    journal_writer::retire_abandoned(pool(&other))
        .await
        .unwrap();
    assert_eq!(
        server.query("damaged", "SELECT count(*) FROM stream_journal_rows"),
        "0"
    );
    assert_has(&other, streams[0].0, 30).await;
}

#[tokio::test]
async fn full_journals_are_compacted_while_their_streams_grow_and_are_read() {
    let server = Server::start_without_fsync();
    let url = server.database("filled");
    let (reader, streams) = with_streams(&url, 4).await;
    let writer = Store::postgres(
        &url,
        None,
        &Limits {
            store_journal_bytes_max: 20_000,
            ..Limits::default()
        },
    )
    .await
    .unwrap();

    let grow = async |stream: &(TaskId, u64)| {
        for round in 0..20 {
            append_each(&writer, *stream, round * 10 + 2..=round * 10 + 11).await;
            assert_has(&reader, stream.0, round * 10 + 11).await;
        }
    };
    join_all(streams.iter().map(grow)).await;
    assert_eq!(
        server.query(
            "filled",
            "SELECT min(last_seq) > 100, min(packed_bytes) > 0 FROM streams"
        ),
        "t|t"
    );
}

#[tokio::test]
async fn a_journal_is_not_written_after_its_server_has_restarted() {
    let mut server = Server::start_without_fsync();
    let (store, streams) = with_streams(&server.database("restarted"), 1).await;
    append_each(&store, streams[0], 2..=12).await;

    // Delete the newest journal rows, to simulate a failover to a standby that was behind.
    let _lost = server.query(
        "restarted",
        "DELETE FROM stream_journal_rows WHERE number > 5",
    );
    server.stop_immediately();
    server.launch();
    append_each(&store, streams[0], 13..=15).await;
    assert_has(&store, streams[0].0, 15).await;
}

#[tokio::test]
async fn a_row_that_is_written_again_after_a_lost_reply_counts_once_even_behind_a_fence() {
    let server = Server::start_without_fsync();
    let url = server.database("again");
    let (store, streams) = with_streams(&url, 1).await;
    let id = streams[0].0;
    let crate::Backend::Postgres(database) = &store.database else {
        panic!("it has no journal")
    };

    let writer = journal_writer::JournalWriter::new(database.pool.clone(), usize::MAX);
    let journal = writer.current().await.unwrap().unwrap();
    writer.tails.lock().attach(tail_cache::CachedTail::new(
        crate::logs::journals::AttachedStream {
            task: id,
            journal,
            last_seq: 1,
        },
        1,
        Some(Default::default()),
    ));

    assert!(writer.tails.lock().stage(&append_of(id, 1, 2..=3)));
    let mut row = writer.tails.lock().encode_rows([id].into_iter()).remove(0);
    for is_closed in [false, false, true] {
        let _fenced = server.query(
            "again",
            &format!("UPDATE stream_journals SET closed = {is_closed}"),
        );
        writer.write(&mut row).await.unwrap();
        assert_eq!(
            (row.tasks.len(), server.query("again", COUNTS).as_str()),
            (1, "1|1|0")
        );
    }
}
