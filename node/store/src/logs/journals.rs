//! Reads, fences and compacts PostgreSQL's chunk journals. Any node can run this code on any
//! journal. The code that writes a node's own journal is in `postgres::journal_writer`.
//!
//! A journal belongs to one process and exists for some seconds. Each commit adds one row to the
//! journal. That row contains one record for each stream with new chunks.
//!
//! A stream is *attached* to the journal in its column `streams.journal`. Appends to the journal do
//! not touch the stream's row, so locking that row does not stop them. To take over or end a
//! stream, a node first adds the stream to the journal's *fence*, a list of streams that may no
//! longer be written. Every write checks the fence. The node then compacts the tail.
//!
//! Citus shards by journal id, so a journal's fence and rows are on the same Citus worker.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;

use super::codec::{self, DamagedChunks, LOST_CHUNKS_MAX, UncheckedChunks};
use super::segments::PackedChunks;
use crate::damage::Damage;
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};

/// The maximum number of streams that can be fenced (blocked from further writes) in one journal.
/// At this limit, the whole journal is closed instead. The limit is reached when the journal's node
/// has stopped, or is handing its streams over to other nodes.
const FENCED_STREAMS_MAX: usize = 100;
/// The maximum number of streams that one transaction compacts.
pub const COMPACTION_BATCH_MAX: usize = 256;
/// The maximum uncompressed size of a stream's tail, which also limits each record.
pub const TAIL_BYTES_MAX: usize = 1024 * 1024;
const DICTIONARY_BYTES_MAX: usize = 1024;
/// The minimum size of a chunk's body.
const CHUNK_BYTES_MIN: u64 = 88;

/// A stream whose newest chunks, those after `last_seq`, are still in a journal (temporary
/// storage).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttachedStream {
    pub task: TaskId,
    pub journal: i64,
    pub last_seq: u64,
}

/// Encodes or decodes one stream's journal records, which must be processed in order. A record
/// consists of its first sequence number, its uncompressed length and an LZ4 block. The block is
/// compressed with the stream's previous record as its dictionary. A stream can therefore be
/// decoded without the records of other streams.
///
/// The block contains the chunks, followed by a checksum.
#[derive(Default)]
pub struct RecordCodec {
    dictionary: Vec<u8>,
}

impl RecordCodec {
    pub fn encode(&mut self, chunks: &[Chunk]) -> Vec<u8> {
        let mut plain = Vec::with_capacity(self.dictionary.len() + 32);
        codec::write_chunks(&mut plain, chunks);
        let first_seq = chunks.first().map_or(0, |chunk| chunk.seq);
        let sum = checksum(first_seq, &plain);
        plain.extend(sum);

        let mut record = Vec::new();
        codec::write_varint(&mut record, first_seq);
        codec::write_varint(&mut record, plain.len() as u64);
        record.extend(lz4_flex::block::compress_with_dict(
            &plain,
            &self.dictionary,
        ));
        self.set_dictionary(&plain);
        record
    }

    /// Fails unless the record is intact and begins at `first_seq`.
    fn decode(&mut self, record: &[u8], first_seq: u64) -> Result<Vec<Chunk>, DamagedChunks> {
        let plain = self.decompress(record)?;
        self.set_dictionary(&plain);
        let mut rest = plain.as_slice();
        let chunks = UncheckedChunks::decode(&mut rest)?;
        if has_checksum(&plain, first_seq) {
            chunks.trust(first_seq)
        } else if rest.is_empty() && RecordParts::parse(record)?.first_seq == first_seq {
            chunks.validate(first_seq)
        } else {
            Err(DamagedChunks)
        }
    }

    fn decompress(&self, record: &[u8]) -> Result<Vec<u8>, DamagedChunks> {
        let RecordParts { length, block, .. } = RecordParts::parse(record)?;
        let length = usize::try_from(length).map_err(|_| DamagedChunks)?;
        let plain = lz4_flex::block::decompress_with_dict(
            block,
            length.min(TAIL_BYTES_MAX),
            &self.dictionary,
        );
        plain
            .ok()
            .filter(|plain| plain.len() == length)
            .ok_or(DamagedChunks)
    }

    fn set_dictionary(&mut self, plain: &[u8]) {
        plain[plain.len().saturating_sub(DICTIONARY_BYTES_MAX)..].clone_into(&mut self.dictionary);
    }
}

/// The fields of an encoded record.
struct RecordParts<'a> {
    first_seq: u64,
    /// The length of `block` after decompression.
    length: u64,
    block: &'a [u8],
}

impl<'a> RecordParts<'a> {
    fn parse(mut record: &'a [u8]) -> Result<Self, DamagedChunks> {
        let first_seq = codec::read_varint(&mut record)?;
        let length = codec::read_varint(&mut record)?;
        Ok(Self {
            first_seq,
            length,
            block: record,
        })
    }
}

fn checksum(first_seq: u64, chunks: &[u8]) -> [u8; 4] {
    codec::checksum(&[&first_seq.to_le_bytes(), chunks]).to_le_bytes()
}

fn has_checksum(plain: &[u8], first_seq: u64) -> bool {
    plain
        .split_last_chunk::<4>()
        .is_some_and(|(chunks, sum)| *sum == checksum(first_seq, chunks))
}

/// Returns whether a record's chunks have already been moved to permanent storage. This is the case
/// if the record's first sequence number is at most `compacted_seq`. Damage to that number could
/// make a newer record look old, so the record's checksum is also consulted.
fn is_compacted(record: &[u8], compacted_seq: u64) -> bool {
    let mut rest = record;
    codec::read_varint(&mut rest).is_ok_and(|first_seq| first_seq <= compacted_seq)
        && !RecordCodec::default()
            .decompress(record)
            .is_ok_and(|plain| has_checksum(&plain, compacted_seq + 1))
}

/// Decodes the chunks after `compacted_seq` from a stream's records. A damaged record also makes
/// all later records unreadable, because decompressing a record requires the previous one.
fn read_tail(records: &[Vec<u8>], compacted_seq: u64) -> Vec<Chunk> {
    let mut codec = RecordCodec::default();
    let mut tail = Vec::new();
    for (index, record) in records
        .iter()
        .enumerate()
        .skip_while(|(_, record)| is_compacted(record, compacted_seq))
    {
        let next_seq = compacted_seq + tail.len() as u64 + 1;
        let Ok(chunks) = codec.decode(record, next_seq) else {
            let lost_count = count_lost(&records[index..], next_seq);
            tail.extend((next_seq..next_seq + lost_count).map(Chunk::lost));
            break;
        };
        tail.extend(chunks);
    }

    tail
}

/// Estimates how many chunks these unreadable records contained, starting at `first_seq`. An
/// overestimate is safe. An underestimate would reuse sequence numbers that readers have already
/// seen.
fn count_lost(records: &[Vec<u8>], first_seq: u64) -> u64 {
    let parts = records
        .iter()
        .filter_map(|record| RecordParts::parse(record).ok());
    let end = parts
        .map(|parts| {
            parts
                .first_seq
                .saturating_add((parts.length / CHUNK_BYTES_MIN).max(1))
        })
        .max();
    end.unwrap_or(0)
        .saturating_sub(first_seq)
        .max(records.len() as u64)
        .min(LOST_CHUNKS_MAX)
}

fn group_by_journal(streams: &[AttachedStream]) -> BTreeMap<i64, Vec<TaskId>> {
    let mut groups: BTreeMap<i64, Vec<TaskId>> = BTreeMap::new();
    for stream in streams {
        groups.entry(stream.journal).or_default().push(stream.task);
    }
    groups
}

/// Returns the committed tail of each stream, and reports any damage. The streams must be locked.
pub async fn read_tails(
    sql: &Sql<'_>,
    streams: &[AttachedStream],
) -> Result<Vec<Vec<Chunk>>, SqlFailure> {
    let tails = read_tails_unlocked(sql, streams).await?;
    for (stream, tail) in streams.iter().zip(&tails) {
        if let Some(damage) = damage_in(stream.task, tail) {
            damage.report();
        }
    }
    Ok(tails)
}

pub fn damage_in(task: TaskId, tail: &[Chunk]) -> Option<Damage> {
    tail.last()
        .filter(|last| Chunk::is_lost(&last.body))
        .map(|_| Damage::for_task("stream_journal_rows", task))
}

/// Like [`read_tails`], but the streams need not be locked. Without the lock, a stream may be
/// compacted during the read, and its tail may then wrongly appear damaged. This function therefore
/// does not report damage.
pub async fn read_tails_unlocked(
    sql: &Sql<'_>,
    streams: &[AttachedStream],
) -> Result<Vec<Vec<Chunk>>, SqlFailure> {
    let single_stream_query =
        "SELECT ?2::uuid, records[array_position(tasks, ?2)] FROM stream_journal_rows
        WHERE journal = ?1 AND ?2 = ANY(tasks) ORDER BY number";
    let multi_stream_query =
        "SELECT task, record FROM stream_journal_rows, unnest(tasks, records) x (task, record)
        WHERE journal = ?1 AND task = ANY(?2) ORDER BY number";
    let mut records: HashMap<TaskId, Vec<Vec<u8>>> = HashMap::new();
    for (journal, tasks) in group_by_journal(streams) {
        let (query, tasks) = if let [task] = tasks[..] {
            (single_stream_query, task.into())
        } else {
            (multi_stream_query, Value::ids(tasks))
        };
        let rows: Vec<(TaskId, Vec<u8>)> = sql
            .many(query, &[journal.into(), tasks], |row| {
                Ok((row.take()?, row.cell()?.bytes().to_vec()))
            })
            .await?;
        for (task, record) in rows {
            records.entry(task).or_default().push(record);
        }
    }

    let read = |stream: &AttachedStream| {
        read_tail(
            &records.remove(&stream.task).unwrap_or_default(),
            stream.last_seq,
        )
    };
    Ok(streams.iter().map(read).collect())
}

/// Checks that these streams are fenced, which means that their journals accept no more chunks for
/// them. If a stream is not fenced yet, this fails with a `RetryAfter` error that contains the SQL
/// to fence it. The connection pool runs that SQL, and then retries the transaction.
///
/// A fence is added in its own short transaction, because the update blocks all streams of the
/// journal until it commits.
pub async fn require_fenced(sql: &Sql<'_>, streams: &[AttachedStream]) -> Result<(), SqlFailure> {
    let unfenced_query =
        "SELECT 1 FROM stream_journals WHERE journal = ?1 AND NOT closed AND NOT fenced @> ?2";
    let mut updates = Vec::new();
    for (journal, tasks) in group_by_journal(streams) {
        let task_ids = tasks
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",");
        if sql
            .exists(unfenced_query, &[journal.into(), Value::ids(tasks)])
            .await?
        {
            updates.push(format!(
                "UPDATE stream_journals SET fenced = fenced || '{{{task_ids}}}'::uuid[], closed = cardinality(fenced) >= {FENCED_STREAMS_MAX}
                WHERE journal = {journal} AND NOT closed"
            ));
        }
    }

    if updates.is_empty() {
        Ok(())
    } else {
        Err(SqlFailure::RetryAfter(updates))
    }
}

/// Locks the selected streams, and returns those that are attached to a journal.
async fn lock(
    sql: &Sql<'_>,
    selection: &str,
    values: &[Value<'_>],
) -> Result<Vec<AttachedStream>, SqlFailure> {
    let query =
        format!("SELECT task, last_seq, journal FROM streams WHERE {selection} FOR NO KEY UPDATE");
    let read = |row: &mut Row<'_>| {
        let task = row.take()?;
        let last_seq = row.take()?;
        Ok(row.take::<Option<i64>>()?.map(|journal| AttachedStream {
            task,
            journal,
            last_seq,
        }))
    };

    Ok(sql
        .many(&query, values, read)
        .await?
        .into_iter()
        .flatten()
        .collect())
}

/// Moves the tails into permanent storage, and detaches the streams from their journals. The
/// streams must be locked, and their journals must no longer accept writes for them.
pub async fn compact(sql: &Sql<'_>, streams: &[AttachedStream]) -> Result<(), SqlFailure> {
    let tails = read_tails(sql, streams).await?;
    let mut packed = PackedChunks::default();
    let mut stream_updates = Vec::new();
    for (stream, tail) in streams.iter().zip(&tails) {
        stream_updates.push(Vec::from(values![
            stream.task,
            tail.len(),
            packed.add(stream.task, tail)
        ]));
    }

    packed.insert(sql).await?;
    let detach = "UPDATE streams SET last_seq = last_seq + ?2, packed_bytes = packed_bytes + ?3, journal = NULL WHERE task IN (?1)";
    sql.execute_for_each(detach, &stream_updates)
        .await
        .map(drop)
}

/// Locks these streams and detaches them from their journals, so that `streams.last_seq` is
/// accurate.
pub async fn detach(sql: &Sql<'_>, tasks: Vec<TaskId>) -> Result<(), SqlFailure> {
    if sql.dialect() == Dialect::Sqlite || tasks.is_empty() {
        return Ok(());
    }
    let streams = lock(sql, "task = ANY(?1) ORDER BY task", &[Value::ids(tasks)]).await?;
    require_fenced(sql, &streams).await?;
    Box::pin(compact(sql, &streams)).await
}

/// Detaches one batch of streams from a journal that no longer accepts writes. Returns `false` if
/// no attached stream was left.
pub async fn detach_batch(sql: &Sql<'_>, journal: i64) -> Result<bool, SqlFailure> {
    let streams = lock(
        sql,
        "journal = ?1 ORDER BY task LIMIT ?2",
        &values![journal, COMPACTION_BATCH_MAX],
    )
    .await?;
    compact(sql, &streams).await?;
    Ok(!streams.is_empty())
}

/// Erases the chunks of these ended streams from all journals that still exist.
pub async fn erase(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    if sql.dialect() == Dialect::Sqlite {
        return Ok(());
    }

    let ids = || Value::ids(tasks.iter().copied());
    let newest = sql
        .count(
            "SELECT coalesce(max(newest_journal), 0) FROM streams WHERE task = ANY(?1)",
            &[ids()],
        )
        .await?;
    if newest == 0 {
        return Ok(());
    }

    // The replacement record has the sequence number 0, so readers skip it as already compacted.
    let blank = "UPDATE stream_journal_rows SET records = ARRAY(SELECT CASE WHEN task = ANY(?2) THEN ?3 ELSE record END
            FROM unnest(tasks, records) WITH ORDINALITY x (task, record, place) ORDER BY place)
        WHERE journal = ?1 AND tasks && ?2";
    let candidates = "SELECT journal FROM stream_journals WHERE journal <= ?1 ORDER BY journal";
    for journal in sql
        .many(candidates, &values![newest], |row| row.take::<i64>())
        .await?
    {
        sql.execute(blank, &values![journal, ids(), &[0_u8]])
            .await?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::json::Json;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn records_come_back_as_they_were(texts in prop::collection::vec("[ab é]{0,700}", 1..12), size in 1..4_usize) {
            let chunk = |(seq, text): (u64, &String)| Chunk { seq, body: Json::from_value(text), idempotency_key: text.get(..2).map(Into::into) };
            let chunks: Vec<Chunk> = (5..).zip(&texts).map(chunk).collect();
            let mut writer = RecordCodec::default();
            let records: Vec<_> = chunks.chunks(size).map(|some| writer.encode(some)).collect();
            prop_assert_eq!(read_tail(&records, 4), chunks);
        }
    }

    fn token(seq: u64) -> Chunk {
        Chunk {
            seq,
            body: Json::from_value(&format!("token {seq} {}", "of a model ".repeat(9))),
            idempotency_key: None,
        }
    }

    #[test]
    fn whichever_byte_is_cut_or_changed_each_chunk_is_as_it_was_or_lost() {
        let chunks: Vec<Chunk> = (5..=7).map(token).collect();
        let mut writer = RecordCodec::default();
        let records: Vec<_> = chunks.chunks(1).map(|one| writer.encode(one)).collect();
        for (place, record) in records.iter().enumerate() {
            for (at, mask) in
                (0..record.len()).flat_map(|at| [0, 1, 4, 0x80].map(|mask| (at, mask)))
            {
                let mut damaged = records.clone();
                if mask == 0 {
                    damaged[place].remove(at);
                } else {
                    damaged[place][at] ^= mask;
                }

                let tail = read_tail(&damaged, 4);
                assert!(
                    tail.len() >= chunks.len() && tail[..place] == chunks[..place],
                    "{place} {at} {mask}"
                );

                for (chunk, seq) in tail.iter().zip(5..) {
                    assert!(
                        *chunk == token(seq) || *chunk == Chunk::lost(seq),
                        "{place} {at} {mask}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_record_of_an_older_node_is_read_and_one_of_an_earlier_tail_is_not() {
        let mut plain = Vec::new();
        codec::write_chunks(&mut plain, &[token(5)]);
        let mut older = vec![5];
        codec::write_varint(&mut older, plain.len() as u64);
        older.extend(lz4_flex::block::compress_with_dict(&plain, &[]));
        let mut records = [RecordCodec::default().encode(&[token(4)]), older];
        assert_eq!(read_tail(&records, 4), [token(5)]);
        records[1].pop();
        assert_eq!(read_tail(&records, 4), [Chunk::lost(5)]);
    }
}
