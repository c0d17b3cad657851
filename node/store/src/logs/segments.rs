//! Reads and writes segments. A segment is a run of one stream's small chunks, compressed into one
//! database row. The compression format includes a checksum.
//!
//! An index of the chunks' idempotency keys would be larger than the chunks themselves. Instead, a
//! segment stores a short hash of each key. It also stores the highest of the keys. If a producer
//! uses increasing keys, the highest key lets a lookup skip the segment without reading it.

use std::collections::HashSet;

use miniz_oxide::deflate::compress_to_vec_zlib;
use miniz_oxide::inflate::decompress_to_vec_zlib_with_limit;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use super::codec::{self, DamagedChunks, UncheckedChunks};
use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The largest chunk that is put into a segment, measured by [`Chunk::memory_bytes`]. Compressing a
/// larger chunk costs more than storing it in its own row.
const CHUNK_WEIGHT_MAX: usize = 2 * 1024;
/// The maximum total size of a segment's chunks, measured by [`Chunk::memory_bytes`].
const WEIGHT_MAX: usize = 128 * 1024;
/// A run with fewer chunks is stored as individual rows.
const CHUNKS_MIN: usize = 8;
/// An upper bound on the number of chunks in a segment.
pub const CHUNKS_MAX: u64 = 32_768;
/// Beyond this sequence number, chunks with an idempotency key are stored as individual rows
/// instead of in segments. This limits how many key hashes a lookup has to read from segments.
pub const KEYED_SEQ_MAX: u64 = 32_768;
const DEFLATE_LEVEL: u8 = 1;

pub type KeyHash = [u8; 4];

pub fn hash_key(key: &str) -> KeyHash {
    let digest = Sha256::digest(key);
    std::array::from_fn(|at| digest[at])
}

/// Encodes a key so that keys sort by length first, which puts decimal numbers in numeric order.
fn sortable_key(key: &str) -> Vec<u8> {
    [
        &u16::try_from(key.len()).unwrap_or(u16::MAX).to_be_bytes(),
        key.as_bytes(),
    ]
    .concat()
}

pub fn is_packable(chunk: &Chunk) -> bool {
    chunk.memory_bytes() <= CHUNK_WEIGHT_MAX
        && (chunk.idempotency_key.is_none() || chunk.seq <= KEYED_SEQ_MAX)
}

pub fn keys_of(chunks: &[Chunk]) -> impl Iterator<Item = &str> {
    chunks
        .iter()
        .filter_map(|chunk| chunk.idempotency_key.as_deref())
}

/// Chunks of any number of streams, arranged for storage. Each chunk goes either into a segment or
/// into its own row.
#[derive(Default)]
pub struct PackedChunks<'a> {
    segments: Vec<(TaskId, &'a [Chunk])>,
    pub rows: Vec<(TaskId, &'a Chunk)>,
}

impl<'a> PackedChunks<'a> {
    /// Adds consecutive chunks of one stream. Returns the total size of the chunks that went into
    /// segments. The caller adds that size to `streams.packed_bytes`.
    pub fn add(&mut self, task: TaskId, mut chunks: &'a [Chunk]) -> usize {
        let mut packed_bytes = 0;
        while !chunks.is_empty() {
            // Find the longest run of small chunks that fits into one segment. If there is none,
            // the next chunk forms a run on its own.
            let weights =
                chunks
                    .iter()
                    .take_while(|chunk| is_packable(chunk))
                    .scan(0, |sum, chunk| {
                        *sum += chunk.memory_bytes();
                        (*sum <= WEIGHT_MAX).then_some(*sum)
                    });
            let (count, weight) = (1..).zip(weights).last().unwrap_or((1, 0));
            let (run, rest) = chunks.split_at(count);
            if count >= CHUNKS_MIN {
                self.segments.push((task, run));
                packed_bytes += weight;
            } else {
                self.rows.extend(run.iter().map(|chunk| (task, chunk)));
            }

            chunks = rest;
        }

        packed_bytes
    }

    pub async fn insert_segments(&self, sql: &Sql<'_>) -> Result<(), SqlFailure> {
        let insert =
            "INSERT INTO stream_segments (task, first_seq, last_seq, highest_key, key_hashes, data)
            VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
        let rows: Vec<_> = self
            .segments
            .iter()
            .map(|(task, run)| encode(*task, run))
            .collect();
        // Use the multi-row statement even for one row, so that Citus commits the segment and the
        // stream's row with a two-phase commit. Citus would commit a single-row insert separately.
        sql.execute_multi_row(insert, &rows).await.map(drop)
    }

    pub async fn insert(&self, sql: &Sql<'_>) -> Result<(), SqlFailure> {
        self.insert_segments(sql).await?;
        super::rows::insert(sql, &self.rows).await
    }
}

/// Returns the values of the columns `highest_key` and `key_hashes`.
pub fn key_columns(run: &[Chunk]) -> (Option<Vec<u8>>, Vec<u8>) {
    let highest_key = keys_of(run)
        .max_by_key(|key| (key.len(), *key))
        .map(sortable_key);
    (highest_key, keys_of(run).flat_map(hash_key).collect())
}

fn encode(task: TaskId, run: &[Chunk]) -> Vec<Value<'_>> {
    let (highest_key, key_hashes) = key_columns(run);
    let mut plain = Vec::new();
    codec::write_chunks(&mut plain, run);
    let data = compress_to_vec_zlib(&plain, DEFLATE_LEVEL);
    Vec::from(values![
        task,
        run[0].seq,
        run[run.len() - 1].seq,
        highest_key,
        key_hashes,
        data
    ])
}

pub struct StoredSegment {
    pub first_seq: u64,
    pub last_seq: u64,
    pub chunks: Result<Vec<Chunk>, DamagedChunks>,
}

impl StoredSegment {
    /// Decodes the columns `first_seq`, `last_seq` and `data`.
    pub fn from_row(row: &mut Row<'_>) -> Result<Self, SqlFailure> {
        let first_seq = row.take()?;
        let last_seq = row.take()?;
        Ok(Self {
            first_seq,
            last_seq,
            chunks: decode(row.cell()?.bytes(), first_seq, last_seq),
        })
    }
}

fn decode(data: &[u8], first_seq: u64, last_seq: u64) -> Result<Vec<Chunk>, DamagedChunks> {
    let plain = decompress_to_vec_zlib_with_limit(data, WEIGHT_MAX).map_err(|_| DamagedChunks)?;
    let chunks = UncheckedChunks::decode(&mut plain.as_slice())?.trust(first_seq)?;
    if chunks.last().is_some_and(|last| last.seq == last_seq) {
        Ok(chunks)
    } else {
        Err(DamagedChunks)
    }
}

/// Reads the next chunks with `after < seq <= upto` from the stream's segments. To respect
/// `bytes_max`, it assumes that every segment has the maximum size. It reads as many segments as
/// would then fit, plus one.
pub async fn read(
    sql: &Sql<'_>,
    task: TaskId,
    after: u64,
    upto: u64,
    bytes_max: usize,
) -> Result<Vec<Chunk>, SqlFailure> {
    // The subquery applies the limit first. Otherwise, the database would scan all of the stream's
    // later segments in search of more matching rows.
    let query = "SELECT first_seq, last_seq, data FROM (SELECT first_seq, last_seq, data FROM stream_segments
        WHERE task = ?1 AND last_seq > ?2 ORDER BY last_seq LIMIT ?4) s WHERE first_seq <= ?3 ORDER BY last_seq";
    let parameters = values![task, after, upto, bytes_max / WEIGHT_MAX + 1];
    let mut found = Vec::new();
    for StoredSegment {
        first_seq,
        last_seq,
        chunks,
    } in sql
        .many(query, &parameters, StoredSegment::from_row)
        .await?
    {
        let requested_seqs = first_seq.max(after + 1)..=last_seq.min(upto);
        if let Ok(chunks) = chunks {
            found.extend(
                chunks
                    .into_iter()
                    .filter(|chunk| requested_seqs.contains(&chunk.seq)),
            );
        } else {
            Damage::for_task("stream_segments", task).report();
            found.extend(requested_seqs.take(CHUNKS_MAX as usize).map(Chunk::lost));
        }
    }

    Ok(found)
}

/// Returns the key and sequence number of each chunk that has one of these idempotency keys.
pub fn seqs_in(chunks: &[Chunk], keys: &[&str]) -> Vec<(SmolStr, u64)> {
    let keys: HashSet<&str> = keys.iter().copied().collect();
    let keyed = chunks
        .iter()
        .filter_map(|chunk| Some((chunk.idempotency_key.clone()?, chunk.seq)));
    keyed
        .filter(|(key, _)| keys.contains(key.as_str()))
        .collect()
}

pub async fn seqs_of_keys(
    sql: &Sql<'_>,
    task: TaskId,
    keys: &[&str],
) -> Result<Vec<(SmolStr, u64)>, SqlFailure> {
    let Some(lowest_key) = keys.iter().min_by_key(|key| (key.len(), **key)) else {
        return Ok(Vec::new());
    };

    // A segment that begins before `KEYED_SEQ_MAX` may end after it, so the bound is raised by the
    // maximum length of a segment.
    let query = "SELECT first_seq, last_seq, key_hashes FROM stream_segments
        WHERE task = ?1 AND last_seq <= ?2 AND highest_key >= ?3";
    let parameters = values![task, KEYED_SEQ_MAX + CHUNKS_MAX, sortable_key(lowest_key)];
    let candidates: Vec<(u64, u64, Vec<u8>)> = sql
        .many(query, &parameters, |row| {
            Ok((row.take()?, row.take()?, row.take()?))
        })
        .await?;

    let mut found = Vec::new();
    if candidates.is_empty() {
        return Ok(found);
    }

    let mut key_hashes: Vec<u32> = keys
        .iter()
        .map(|key| u32::from_le_bytes(hash_key(key)))
        .collect();
    key_hashes.sort_unstable();

    for (first_seq, last_seq, hashes) in candidates {
        // If the list of hashes is truncated, the segment has to be read.
        let (hashes, rest) = hashes.as_chunks();
        let may_contain_key = !rest.is_empty()
            || hashes
                .iter()
                .any(|hash| key_hashes.binary_search(&u32::from_le_bytes(*hash)).is_ok());
        if may_contain_key {
            found.extend(seqs_in(
                &read(sql, task, first_seq.saturating_sub(1), last_seq, 0).await?,
                keys,
            ));
        }
    }

    Ok(found)
}
