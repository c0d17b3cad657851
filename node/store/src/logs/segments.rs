//! Segments: runs of one stream's small chunks, each compressed into one row. The compression has a
//! checksum.
//!
//! An index of their idempotency keys would be larger than the chunks. A segment instead has a
//! short hash of each key, and its highest key, which rules it out unread for a producer whose keys
//! count up.

use std::collections::HashSet;

use miniz_oxide::deflate::compress_to_vec_zlib;
use miniz_oxide::inflate::decompress_to_vec_zlib_with_limit;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use super::codec::{self, Damaged, Unchecked};
use crate::damage::Damage;
use crate::sql::{Failure, Row, Sql, Value, values};

/// Weights are those of [`Chunk::weight`]. Compressing a heavier chunk costs more than its row
/// does.
const CHUNK_WEIGHT_MAX: usize = 2 * 1024;
const WEIGHT_MAX: usize = 128 * 1024;
const CHUNKS_MIN: usize = 8;
/// An upper bound on a segment's chunks.
pub const CHUNKS_MAX: u64 = 32_768;
/// A chunk with a key is packed up to this seq, which bounds the hashes that a lookup reads.
pub const KEYED_SEQ_MAX: u64 = 32_768;
const DEFLATE_LEVEL: u8 = 1;

pub type KeyHash = [u8; 4];

pub fn hash(key: &str) -> KeyHash {
    let digest = Sha256::digest(key);
    std::array::from_fn(|at| digest[at])
}

/// A key in a form that sorts by length first, as numbers do.
fn sortable(key: &str) -> Vec<u8> {
    [
        &u16::try_from(key.len()).unwrap_or(u16::MAX).to_be_bytes(),
        key.as_bytes(),
    ]
    .concat()
}

pub fn is_packable(chunk: &Chunk) -> bool {
    chunk.weight() <= CHUNK_WEIGHT_MAX
        && (chunk.idempotency_key.is_none() || chunk.seq <= KEYED_SEQ_MAX)
}

pub fn keys_of(chunks: &[Chunk]) -> impl Iterator<Item = &str> {
    chunks
        .iter()
        .filter_map(|chunk| chunk.idempotency_key.as_deref())
}

/// Chunks of any number of streams, divided into segments and those that need a row each.
#[derive(Default)]
pub struct Packed<'a> {
    segments: Vec<(TaskId, &'a [Chunk])>,
    pub rows: Vec<(TaskId, &'a Chunk)>,
}

impl<'a> Packed<'a> {
    /// Takes consecutive chunks. Returns the weight of those in segments, which
    /// `streams.packed_bytes` adds up.
    pub fn add(&mut self, task: TaskId, mut chunks: &'a [Chunk]) -> usize {
        let mut packed_bytes = 0;
        while !chunks.is_empty() {
            let weights =
                chunks
                    .iter()
                    .take_while(|chunk| is_packable(chunk))
                    .scan(0, |sum, chunk| {
                        *sum += chunk.weight();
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

    pub async fn insert_segments(&self, sql: &Sql<'_>) -> Result<(), Failure> {
        let insert =
            "INSERT INTO stream_segments (task, first_seq, last_seq, highest_key, key_hashes, data)
            VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
        let rows: Vec<_> = self
            .segments
            .iter()
            .map(|(task, run)| encode(*task, run))
            .collect();
        // Citus would commit a single row apart from the stream's own, instead of in two phases.
        sql.each_of_list(insert, &rows).await.map(drop)
    }

    pub async fn insert(&self, sql: &Sql<'_>) -> Result<(), Failure> {
        self.insert_segments(sql).await?;
        super::rows::insert(sql, &self.rows).await
    }
}

/// The columns `highest_key` and `key_hashes`.
pub fn key_columns(run: &[Chunk]) -> (Option<Vec<u8>>, Vec<u8>) {
    let highest_key = keys_of(run)
        .max_by_key(|key| (key.len(), *key))
        .map(sortable);
    (highest_key, keys_of(run).flat_map(hash).collect())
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

pub struct Segment {
    pub first_seq: u64,
    pub last_seq: u64,
    pub chunks: Result<Vec<Chunk>, Damaged>,
}

impl Segment {
    /// Takes the columns `first_seq`, `last_seq` and `data`.
    pub fn read(row: &mut Row<'_>) -> Result<Self, Failure> {
        let first_seq = row.take()?;
        let last_seq = row.take()?;
        Ok(Self {
            first_seq,
            last_seq,
            chunks: decode(row.cell()?.bytes(), first_seq, last_seq),
        })
    }
}

fn decode(data: &[u8], first_seq: u64, last_seq: u64) -> Result<Vec<Chunk>, Damaged> {
    let plain = decompress_to_vec_zlib_with_limit(data, WEIGHT_MAX).map_err(|_| Damaged)?;
    let chunks = Unchecked::read(&mut plain.as_slice())?.trust(first_seq)?;
    if chunks.last().is_some_and(|last| last.seq == last_seq) {
        Ok(chunks)
    } else {
        Err(Damaged)
    }
}

/// The first packed chunks with `after < seq <= upto`, from as many segments as are sure to fit
/// `bytes_max`, and one more.
pub async fn read(
    sql: &Sql<'_>,
    task: TaskId,
    after: u64,
    upto: u64,
    bytes_max: usize,
) -> Result<Vec<Chunk>, Failure> {
    // The outer condition alone would have a stream's later segments read until the limit is
    // reached.
    let query = "SELECT first_seq, last_seq, data FROM (SELECT first_seq, last_seq, data FROM stream_segments
        WHERE task = ?1 AND last_seq > ?2 ORDER BY last_seq LIMIT ?4) s WHERE first_seq <= ?3 ORDER BY last_seq";
    let asked = values![task, after, upto, bytes_max / WEIGHT_MAX + 1];
    let mut found = Vec::new();
    for Segment {
        first_seq,
        last_seq,
        chunks,
    } in sql.many(query, &asked, Segment::read).await?
    {
        let wanted = first_seq.max(after + 1)..=last_seq.min(upto);
        if let Ok(chunks) = chunks {
            found.extend(
                chunks
                    .into_iter()
                    .filter(|chunk| wanted.contains(&chunk.seq)),
            );
        } else {
            Damage::of("stream_segments", task).report();
            found.extend(wanted.take(CHUNKS_MAX as usize).map(Chunk::lost));
        }
    }

    Ok(found)
}

/// The seqs of the chunks that have one of these keys.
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
) -> Result<Vec<(SmolStr, u64)>, Failure> {
    let Some(lowest) = keys.iter().min_by_key(|key| (key.len(), **key)) else {
        return Ok(Vec::new());
    };

    // A segment that begins before the last packed key may end a little after it.
    let query = "SELECT first_seq, last_seq, key_hashes FROM stream_segments
        WHERE task = ?1 AND last_seq <= ?2 AND highest_key >= ?3";
    let asked = values![task, KEYED_SEQ_MAX + CHUNKS_MAX, sortable(lowest)];
    let candidates: Vec<(u64, u64, Vec<u8>)> = sql
        .many(query, &asked, |row| {
            Ok((row.take()?, row.take()?, row.take()?))
        })
        .await?;

    let mut found = Vec::new();
    if candidates.is_empty() {
        return Ok(found);
    }

    let mut wanted: Vec<u32> = keys
        .iter()
        .map(|key| u32::from_le_bytes(hash(key)))
        .collect();
    wanted.sort_unstable();

    for (first_seq, last_seq, hashes) in candidates {
        // Hashes that are cut short rule nothing out.
        let (hashes, rest) = hashes.as_chunks();
        if !rest.is_empty()
            || hashes
                .iter()
                .any(|hash| wanted.binary_search(&u32::from_le_bytes(*hash)).is_ok())
        {
            found.extend(seqs_in(
                &read(sql, task, first_seq.saturating_sub(1), last_seq, 0).await?,
                keys,
            ));
        }
    }

    Ok(found)
}
