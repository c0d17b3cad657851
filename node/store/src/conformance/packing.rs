//! A stream reads the same whether its chunks are in rows, segments or a journal.

use std::ops::RangeInclusive;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::Chunk;

use super::streams::{claim, owned_task};
use super::{append, append_of, at, cancel_task};
use crate::logs::segments::KEYED_SEQ_MAX;
use crate::{Store, StoreError};

/// Builds a small chunk whose idempotency key is in no particular order. A few of the chunks are
/// too large for a segment instead.
fn chunk(seq: u64) -> Chunk {
    let content = "é".repeat(if seq % 701 < 2 { 2_000 } else { 3 });
    let idempotency_key = (!seq.is_multiple_of(5))
        .then(|| format!("{:x}", seq.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into());
    Chunk {
        seq,
        body: Json::from_value(&(seq, content)),
        idempotency_key,
    }
}

fn chunks(seqs: RangeInclusive<u64>) -> Vec<Chunk> {
    seqs.map(chunk).collect()
}

async fn check_reads(store: &Store, id: TaskId, first: u64, last: u64) {
    for bytes_max in [20_000, 300_000] {
        let mut all: Vec<Chunk> = Vec::new();
        while all.last().is_none_or(|chunk| chunk.seq < last) {
            let page = store
                .read_chunks(
                    id,
                    all.last().map_or(0, |chunk| chunk.seq),
                    u64::MAX,
                    bytes_max,
                )
                .await
                .unwrap();
            assert!((1..=bytes_max).contains(&page.iter().map(Chunk::memory_bytes).sum()));
            all.extend(page);
        }

        assert_eq!(all, chunks(first..=last));
    }

    assert_eq!(
        store.read_chunks(id, last - 90, last - 2, usize::MAX).await,
        Ok(chunks(last - 89..=last - 2))
    );
    let head = store.stream_head(id, 150, usize::MAX).await.unwrap();
    assert_eq!(
        (head.first_seq, head.last_seq, head.newest_chunks),
        (first, last, chunks(last - 149..=last))
    );

    assert_eq!(
        store
            .stream_head(id, 150, chunk(last).memory_bytes())
            .await
            .unwrap()
            .newest_chunks,
        [chunk(last)]
    );
}

async fn check_keys(store: &Store, id: TaskId, epoch: u64, last: u64, seqs: &[u64]) {
    for seq in seqs {
        let key = chunk(*seq).idempotency_key.unwrap();
        assert_eq!(
            store.seqs_of_keys(id, &["none".into(), key.clone()]).await,
            Ok(vec![(key.clone(), *seq)])
        );
        let again = Chunk {
            idempotency_key: Some(key),
            ..chunk(last + 1)
        };
        assert_eq!(
            append(store, append_of(id, epoch, vec![again])).await,
            Err(StoreError::Fenced),
            "{seq}"
        );
    }
}

pub async fn a_long_stream_reads_the_same_at_every_stage(store: &Store) {
    let (id, mut epoch) = owned_task(store).await;
    let mut last = 0;
    for _ in 0..3 {
        for count in [1, 1, 1, 40, 3, 700, 1, 9, 2, 2] {
            append(store, append_of(id, epoch, chunks(last + 1..=last + count)))
                .await
                .unwrap();
            last += count;
        }
        check_reads(store, id, 1, last).await;
        check_keys(store, id, epoch, last, &[21, last - 1, 1, 701]).await;
        epoch = claim(store, id).await;
    }

    cancel_task(store, id, 60).await;
    check_reads(store, id, 1, last).await;
    assert_eq!(store.purge_streams(at(61), 1_000, 1_000).await, Ok(1_000));
    check_reads(store, id, 1_001, last).await;
}

pub async fn keys_are_found_beyond_those_that_are_packed(store: &Store) {
    let (id, epoch) = owned_task(store).await;
    let without_keys = (1..=KEYED_SEQ_MAX - 40).map(|seq| Chunk {
        seq,
        body: Json::null(),
        idempotency_key: None,
    });

    for some in without_keys.collect::<Vec<_>>().chunks(2_000) {
        append(store, append_of(id, epoch, some.to_vec()))
            .await
            .unwrap();
    }

    let last = KEYED_SEQ_MAX + 40;
    for some in chunks(last - 79..=last).chunks(16) {
        append(store, append_of(id, epoch, some.to_vec()))
            .await
            .unwrap();
    }

    let epoch = claim(store, id).await;
    check_keys(
        store,
        id,
        epoch,
        last,
        &[KEYED_SEQ_MAX - 20, KEYED_SEQ_MAX, KEYED_SEQ_MAX + 1, last],
    )
    .await;
}
