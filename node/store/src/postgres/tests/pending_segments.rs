//! Tests segments that become visible later than their stream's row, as in Citus's two-phase
//! commit, and segments that are lost.

use super::appends::with_streams;
use super::*;
use crate::types::TaskSelection;

const DATABASE: &str = "pending";
const HIDE: &str =
    "CREATE TABLE hidden AS SELECT * FROM stream_segments; DELETE FROM stream_segments";

/// Two streams. The first has 20 chunks, most of them in a segment.
async fn with_segment() -> (Server, Store, Vec<(TaskId, u64)>) {
    let server = Server::start_without_fsync();
    let url = server.database(DATABASE);
    let (writer, mut streams) = with_streams(&url, 2).await;
    append(&writer, append_of(streams[0].0, streams[0].1, 2..=20))
        .await
        .unwrap();

    let limits = Limits {
        store_call_timeout_ms: 4_000,
        ..Limits::default()
    };
    let store = Store::postgres(&url, None, &limits).await.unwrap();
    streams[0].1 = store.claim_stream(streams[0].0, 0, 0).await.unwrap().epoch;
    assert_eq!(count_segments(&server), "1");
    let _looks_like_citus = server.query(DATABASE, "CREATE TABLE pg_dist_partition ()");
    (server, store, streams)
}

fn count_segments(server: &Server) -> String {
    server.query(DATABASE, "SELECT count(*) FROM stream_segments")
}

/// Makes the segment pending, until the returned connection commits.
async fn hold_back(server: &Server) -> tokio_postgres::Client {
    let _hidden = server.query(DATABASE, HIDE);
    let (client, connection) =
        tokio_postgres::connect(&server.url(DATABASE), tokio_postgres::NoTls)
            .await
            .unwrap();
    tokio::spawn(connection);
    client
        .batch_execute("BEGIN; INSERT INTO stream_segments SELECT * FROM hidden")
        .await
        .unwrap();
    client
}

#[tokio::test]
async fn its_keys_are_not_taken_for_unused_and_other_streams_go_on() {
    let (server, store, streams) = Box::pin(with_segment()).await;
    let (id, epoch) = streams[0];
    let keys = ["k7".into()];
    let repeat = || {
        append(
            &store,
            conformance::append_of(
                id,
                epoch,
                vec![Chunk {
                    seq: 21,
                    ..chunk(7)
                }],
            ),
        )
    };
    let worker = hold_back(&server).await;
    let other = append(&store, append_of(streams[1].0, streams[1].1, 2..=2));
    let (found, repeated, other) = tokio::join!(store.seqs_of_keys(id, &keys), repeat(), other);
    assert!(
        matches!(found, Err(StoreError::Unavailable(_))),
        "{found:?}"
    );
    assert!(
        matches!(repeated, Err(StoreError::Unavailable(_))),
        "{repeated:?}"
    );
    assert_eq!(other, Ok(()));

    worker.batch_execute("COMMIT").await.unwrap();
    assert_eq!(
        store.seqs_of_keys(id, &keys).await,
        Ok(vec![("k7".into(), 7)])
    );
    assert_eq!(repeat().await, Err(StoreError::Fenced));
}

#[tokio::test]
async fn neither_erasure_nor_retention_leaves_it_behind() {
    let (server, store, streams) = Box::pin(with_segment()).await;
    let erase = || store.erase_tasks(TaskSelection::One(streams[0].0));
    cancel_task(&store, streams[0].0, 60).await;
    let worker = hold_back(&server).await;
    assert!(erase().await.is_err());
    assert!(
        store
            .purge_streams(at(10_000_000_000_000), 100, 1_000)
            .await
            .is_err()
    );

    worker.batch_execute("COMMIT").await.unwrap();
    // This cuts the segment in two.
    assert_eq!(
        store.purge_streams(at(10_000_000_000_000), 5, 1_000).await,
        Ok(5)
    );
    erase().await.unwrap();
    assert_eq!(count_segments(&server), "0");
}

#[tokio::test]
async fn a_lost_one_keeps_neither_its_task_from_ending_nor_its_chunks_from_expiring() {
    let (server, store, streams) = Box::pin(with_segment()).await;
    let id = streams[0].0;
    let _lost = server.query(DATABASE, "DELETE FROM stream_segments");
    let head = store.claim_stream(id, 1, usize::MAX).await.unwrap();
    assert_eq!(head.newest_chunks, [Chunk::lost(20)]);
    let chunks = store
        .read_chunks(id, 0, u64::MAX, usize::MAX)
        .await
        .unwrap();
    assert_eq!(
        chunks,
        [vec![chunk(1)], (2..=20).map(Chunk::lost).collect()].concat()
    );
    assert_eq!(store.seqs_of_keys(id, &["k7".into()]).await, Ok(Vec::new()));
    cancel_task(&store, id, 60).await;

    // Delete the segment again, so that the purge is the first operation to find it missing.
    let _lost = server.query(DATABASE, "DELETE FROM stream_segments");
    assert_eq!(
        store.purge_streams(at(10_000_000_000_000), 5, 1_000).await,
        Ok(5)
    );
    store.erase_tasks(TaskSelection::One(id)).await.unwrap();
    assert_eq!(
        store.task_without_input(id).await.err(),
        Some(StoreError::NotFound)
    );
    assert_eq!(count_segments(&server), "0");
}
