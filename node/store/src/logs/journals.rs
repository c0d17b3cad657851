//! PostgreSQL's journals as every node sees them. `postgres::journal_writer` is the side of the node that writes one.
//!
//! A journal belongs to one process and lives for some seconds. Each commit adds one row, with a record for each stream.
//! A stream is *attached* to the journal that `streams.journal` names. Its row does not change meanwhile, so locking that row
//! does not stop its writer. Whoever claims or ends it first adds it to the journal's *fence*, which every write checks,
//! and then compacts its tail.
//!
//! A journal's id is its shard column: its fence and its rows are on one worker of Citus.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;

use super::codec::{self, Damaged};
use super::segments::Packed;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};

/// A journal with this many fenced streams is closed for all: its node is gone, or is handing them over.
const FENCED_MAX: usize = 100;
/// Streams that one transaction compacts.
pub const COMPACTED_MAX: usize = 256;
/// The size of a record before compression, and so of a tail.
pub const TAIL_BYTES_MAX: usize = 1024 * 1024;
const DICTIONARY_BYTES_MAX: usize = 1024;

/// A stream whose chunks after `last_seq` are in `journal`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attachment {
    pub task: TaskId,
    pub journal: i64,
    pub last_seq: u64,
}

/// Encodes or decodes the records of one tail in their order. A record is its first seq, its plain length, and an LZ4 block
/// whose dictionary is the record before it. One stream can thus be read without the others.
#[derive(Default)]
pub struct RecordCodec {
    previous: Vec<u8>,
}

impl RecordCodec {
    pub fn encode(&mut self, chunks: &[Chunk]) -> Vec<u8> {
        let mut plain = Vec::with_capacity(self.previous.len() + 32);
        codec::write_chunks(&mut plain, chunks);
        let mut record = Vec::new();
        codec::write_number(&mut record, chunks.first().map_or(0, |chunk| chunk.seq));
        codec::write_number(&mut record, plain.len() as u64);
        record.extend(lz4_flex::block::compress_with_dict(&plain, &self.previous));
        self.remember(&plain);
        record
    }

    /// No chunks if the record is of an earlier tail, which ended by `compacted_seq`.
    fn decode(&mut self, mut record: &[u8], compacted_seq: u64) -> Result<Vec<Chunk>, Damaged> {
        let first_seq = codec::read_number(&mut record)?;
        if first_seq <= compacted_seq {
            return Ok(Vec::new());
        }
        let length = usize::try_from(codec::read_number(&mut record)?).map_err(|_| Damaged)?;
        let plain = lz4_flex::block::decompress_with_dict(record, length.min(TAIL_BYTES_MAX), &self.previous)
            .map_err(|_| Damaged)?;
        self.remember(&plain);
        codec::read_chunks(&mut plain.as_slice(), first_seq)
    }

    fn remember(&mut self, plain: &[u8]) {
        plain[plain.len().saturating_sub(DICTIONARY_BYTES_MAX)..].clone_into(&mut self.previous);
    }
}

fn by_journal(streams: &[Attachment]) -> BTreeMap<i64, Vec<TaskId>> {
    let mut groups: BTreeMap<i64, Vec<TaskId>> = BTreeMap::new();
    streams.iter().for_each(|stream| groups.entry(stream.journal).or_default().push(stream.task));
    groups
}

/// The committed tails of these streams, in their order.
pub async fn tails(sql: &Sql<'_>, streams: &[Attachment]) -> Result<Vec<Vec<Chunk>>, Failure> {
    let of_one = "SELECT ?2::uuid, records[array_position(tasks, ?2)] FROM stream_journal_rows
        WHERE journal = ?1 AND ?2 = ANY(tasks) ORDER BY number";
    let of_many = "SELECT task, record FROM stream_journal_rows, unnest(tasks, records) x (task, record)
        WHERE journal = ?1 AND task = ANY(?2) ORDER BY number";
    let mut records: HashMap<TaskId, Vec<Vec<u8>>> = HashMap::new();
    for (journal, tasks) in by_journal(streams) {
        let (query, tasks) =
            if let [task] = tasks[..] { (of_one, task.into()) } else { (of_many, Value::ids(tasks)) };
        let found: Vec<(TaskId, Vec<u8>)> =
            sql.many(query, &[journal.into(), tasks], |row| Ok((row.take()?, row.take()?))).await?;
        found.into_iter().for_each(|(task, record)| records.entry(task).or_default().push(record));
    }
    let decode = |stream: &Attachment| {
        let mut codec = RecordCodec::default();
        let mut tail = Vec::new();
        for record in records.remove(&stream.task).unwrap_or_default() {
            tail.extend(codec.decode(&record, stream.last_seq)?);
        }
        let has_gap = tail.iter().zip(stream.last_seq + 1..).any(|(chunk, seq)| chunk.seq != seq);
        if has_gap { Err(Damaged.into()) } else { Ok(tail) }
    };
    streams.iter().map(decode).collect()
}

/// Fails until these tails cannot grow any more. The fence is changed between two attempts of the transaction, because
/// all of a node's streams wait while it is locked.
pub async fn require_fenced(sql: &Sql<'_>, streams: &[Attachment]) -> Result<(), Failure> {
    let is_open = "SELECT 1 FROM stream_journals WHERE journal = ?1 AND NOT closed AND NOT fenced @> ?2";
    let mut updates = Vec::new();
    for (journal, tasks) in by_journal(streams) {
        let list = tasks.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        if sql.exists(is_open, &[journal.into(), Value::ids(tasks)]).await? {
            updates.push(format!(
                "UPDATE stream_journals SET fenced = fenced || '{{{list}}}'::uuid[], closed = cardinality(fenced) >= {FENCED_MAX}
                WHERE journal = {journal} AND NOT closed"
            ));
        }
    }
    if updates.is_empty() { Ok(()) } else { Err(Failure::RetryAfter(updates)) }
}

/// Locks streams, and returns those that are attached.
async fn lock(sql: &Sql<'_>, selection: &str, values: &[Value<'_>]) -> Result<Vec<Attachment>, Failure> {
    let query = format!("SELECT task, last_seq, journal FROM streams WHERE {selection} FOR NO KEY UPDATE");
    let read = |row: &mut Row<'_>| {
        let (task, last_seq) = (row.take()?, row.take()?);
        Ok(row.take::<Option<i64>>()?.map(|journal| Attachment { task, journal, last_seq }))
    };
    Ok(sql.many(&query, values, read).await?.into_iter().flatten().collect())
}

/// Compacts the tails of locked streams that nobody can write to, and detaches them.
pub async fn compact(sql: &Sql<'_>, streams: &[Attachment]) -> Result<(), Failure> {
    let tails = tails(sql, streams).await?;
    let mut packed = Packed::default();
    let mut heads = Vec::new();
    for (stream, tail) in streams.iter().zip(&tails) {
        heads.push(Vec::from(values![stream.task, tail.len(), packed.add(stream.task, tail)]));
    }
    packed.insert(sql).await?;
    let detach = "UPDATE streams SET last_seq = last_seq + ?2, packed_bytes = packed_bytes + ?3, journal = NULL WHERE task IN (?1)";
    sql.each(detach, &heads).await.map(drop)
}

/// Locks these streams and detaches them, so that their rows say where they end.
pub async fn detach(sql: &Sql<'_>, tasks: Vec<TaskId>) -> Result<(), Failure> {
    if sql.dialect() == Dialect::Sqlite || tasks.is_empty() {
        return Ok(());
    }
    let streams = lock(sql, "task = ANY(?1) ORDER BY task", &[Value::ids(tasks)]).await?;
    require_fenced(sql, &streams).await?;
    Box::pin(compact(sql, &streams)).await
}

/// Detaches some streams from a journal that nobody writes any more. Returns whether there were any.
pub async fn detach_some(sql: &Sql<'_>, journal: i64) -> Result<bool, Failure> {
    let streams = lock(sql, "journal = ?1 ORDER BY task LIMIT ?2", &values![journal, COMPACTED_MAX]).await?;
    compact(sql, &streams).await?;
    Ok(!streams.is_empty())
}

/// Blanks the records that ended streams have left in the journals that still exist.
pub async fn erase(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), Failure> {
    if sql.dialect() == Dialect::Sqlite {
        return Ok(());
    }
    let ids = || Value::ids(tasks.iter().copied());
    let newest = sql
        .count("SELECT coalesce(max(newest_journal), 0) FROM streams WHERE task = ANY(?1)", &[ids()])
        .await?;
    if newest == 0 {
        return Ok(());
    }
    // A first seq of 0 is no part of any tail.
    let blank = "UPDATE stream_journal_rows SET records = ARRAY(SELECT CASE WHEN task = ANY(?2) THEN ?3 ELSE record END
            FROM unnest(tasks, records) WITH ORDINALITY x (task, record, place) ORDER BY place)
        WHERE journal = ?1 AND tasks && ?2";
    let candidates = "SELECT journal FROM stream_journals WHERE journal <= ?1 ORDER BY journal";
    for journal in sql.many(candidates, &values![newest], |row| row.take::<i64>()).await? {
        sql.execute(blank, &values![journal, ids(), &[0_u8]]).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::json::Json;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]

        #[test]
        fn records_come_back_as_they_were(texts in prop::collection::vec("[ab é]{0,700}", 1..12), size in 1..4_usize) {
            let chunk = |(seq, text): (u64, &String)| Chunk { seq, body: Json::of(text), idempotency_key: text.get(..2).map(Into::into) };
            let chunks: Vec<Chunk> = (5..).zip(&texts).map(chunk).collect();
            let (mut writer, mut reader) = (RecordCodec::default(), RecordCodec::default());
            for some in chunks.chunks(size) {
                prop_assert_eq!(reader.decode(&writer.encode(some), 4).unwrap(), some);
            }
        }
    }
}
