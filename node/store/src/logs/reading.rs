//! Reads a stream's chunks from the three places where they may be stored: individual rows,
//! compressed segments and PostgreSQL's journals. With SQLite, the tails are in memory and are not
//! read here.
//!
//! The statements do not share a snapshot, and on Citus they may even run on different servers. A
//! read therefore stays within the range that the stream's row describes, and is repeated if a
//! compaction or purge has changed that row in the meantime.

use futures_util::future::try_join;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use super::journals::{self, AttachedStream};
use super::{pending_segments, rows, segments};
use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, values};

/// The maximum number of placeholders for lost chunks that one read creates.
const LOST_PLACEHOLDERS_MAX: usize = 1_024;

/// The columns of a stream's row that say where its chunks are stored.
#[derive(Default, PartialEq, Eq)]
struct StreamLayout {
    /// Increases whenever a node takes ownership of the stream.
    epoch: u64,
    first_seq: u64,
    /// The last sequence number that is stored in a row or segment.
    compacted_seq: u64,
    has_segments: bool,
    journal: Option<i64>,
    producer_node: Option<SmolStr>,
}

impl StreamLayout {
    async fn read(sql: &Sql<'_>, task: TaskId) -> Result<Self, SqlFailure> {
        let query = "SELECT epoch, first_seq, last_seq, packed_bytes > 0, journal, producer_node FROM streams WHERE task = ?1";
        let read = |row: &mut Row<'_>| {
            Ok(Self {
                epoch: row.take()?,
                first_seq: row.take()?,
                compacted_seq: row.take()?,
                has_segments: row.take()?,
                journal: row.take()?,
                producer_node: row.take()?,
            })
        };

        Ok(sql
            .optional(query, &values![task], read)
            .await?
            .unwrap_or(Self {
                first_seq: 1,
                ..Self::default()
            }))
    }
}

/// A snapshot of a stream, from which its chunks can be read.
pub struct StreamSnapshot {
    task: TaskId,
    layout: StreamLayout,
    tail: Vec<Chunk>,
}

impl StreamSnapshot {
    pub async fn open(sql: &Sql<'_>, task: TaskId) -> Result<Self, SqlFailure> {
        Self::open_upto(sql, task, u64::MAX).await
    }

    /// Like [`Self::open`], but skips reading the tail if it begins after `upto`.
    async fn open_upto(sql: &Sql<'_>, task: TaskId, upto: u64) -> Result<Self, SqlFailure> {
        let before = StreamLayout::read(sql, task).await?;
        let needs_tail = upto > before.compacted_seq;
        let (true, Some(journal)) = (needs_tail, before.journal) else {
            return Ok(Self {
                task,
                layout: before,
                tail: Vec::new(),
            });
        };

        let attached = [AttachedStream {
            task,
            journal,
            last_seq: before.compacted_seq,
        }];
        let tails = Box::pin(journals::read_tails_unlocked(sql, &attached)).await;
        let layout = StreamLayout::read(sql, task).await?;

        // A compaction may have moved the journal's chunks to permanent storage while they were
        // being read. In that case, discard the chunks that were read from the journal. Nothing is
        // lost, because permanent storage now has every chunk that was acknowledged before this
        // read began.
        let is_same_tail =
            (layout.journal, layout.compacted_seq) == (before.journal, before.compacted_seq);
        let tail = if is_same_tail {
            tails?.pop().unwrap_or_default()
        } else {
            Vec::new()
        };

        let log = Self { task, layout, tail };
        if let Some(damage) = log.damage_in_tail() {
            damage.report();
        }
        Ok(log)
    }

    pub fn damage_in_tail(&self) -> Option<Damage> {
        journals::damage_in(self.task, &self.tail)
    }

    pub const fn epoch(&self) -> u64 {
        self.layout.epoch
    }

    pub fn producer_node(&self) -> Option<SmolStr> {
        self.layout.producer_node.clone()
    }

    pub const fn first_seq(&self) -> u64 {
        self.layout.first_seq
    }

    pub const fn last_seq(&self) -> u64 {
        self.layout.compacted_seq + self.tail.len() as u64
    }

    /// Returns the newest chunks that fit both limits, oldest first.
    pub async fn read_newest(
        &self,
        sql: &Sql<'_>,
        chunks_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, SqlFailure> {
        let after = self
            .last_seq()
            .saturating_sub(chunks_max as u64)
            .max(self.first_seq() - 1);
        if after >= self.last_seq() || bytes_max == 0 {
            return Ok(Vec::new());
        }

        let mut found = rows::read_newest(
            sql,
            self.task,
            self.layout.compacted_seq,
            chunks_max,
            bytes_max,
        )
        .await?;

        if self.layout.has_segments {
            found.extend(
                segments::read(sql, self.task, after, self.layout.compacted_seq, usize::MAX)
                    .await?,
            );
        }

        found.extend_from_slice(&self.tail);
        found.sort_by_key(|chunk| std::cmp::Reverse(chunk.seq));
        let mut newest = take_consecutive(found, (after + 1..=self.last_seq()).rev());
        if newest.is_empty() {
            newest =
                Box::pin(self.lost_placeholders(sql, self.last_seq(), self.last_seq())).await?;
        }

        newest.truncate(count_within(&newest, bytes_max));
        newest.reverse();
        Ok(newest)
    }

    /// Returns "lost" placeholders for the missing chunk `seq` and for the missing chunks that
    /// follow it. Returns nothing if the stream's row has changed in the meantime, because the
    /// chunk may then have been purged rather than lost.
    async fn lost_placeholders(
        &self,
        sql: &Sql<'_>,
        seq: u64,
        upto: u64,
    ) -> Result<Vec<Chunk>, SqlFailure> {
        let gaps = pending_segments::find_gaps(sql, self.task).await?;
        if StreamLayout::read(sql, self.task).await? != self.layout {
            return Ok(Vec::new());
        }
        // On Citus, a segment can become visible later than the stream's row, so the missing
        // segment may still appear. Wait for it and retry, instead of reporting its chunks as lost.
        if self.layout.has_segments && pending_segments::is_possible(sql).await? {
            return pending_segments::retry_after_filling_gaps(sql, &[self.task]).await;
        }

        Damage::for_task("streams", self.task).report();
        let last_seq = gaps
            .iter()
            .find(|gap| gap.contains(&seq))
            .map_or(seq, |gap| *gap.end());
        Ok((seq..=last_seq.min(upto))
            .take(LOST_PLACEHOLDERS_MAX)
            .map(Chunk::lost)
            .collect())
    }

    /// Returns some consecutive chunks that follow `after`. The list is empty if the very next
    /// chunk is missing.
    async fn read_next(
        &self,
        sql: &Sql<'_>,
        after: u64,
        upto: u64,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, SqlFailure> {
        if after >= self.layout.compacted_seq {
            return Ok(self
                .tail
                .iter()
                .filter(|chunk| chunk.seq > after && chunk.seq <= upto)
                .cloned()
                .collect());
        }

        let mut upto = upto.min(self.layout.compacted_seq);
        let mut found = Vec::new();
        if self.layout.has_segments {
            found = segments::read(sql, self.task, after, upto, bytes_max).await?;
            upto = found.last().map_or(upto, |chunk| chunk.seq);
        }
        if (found.len() as u64) < upto - after {
            found.extend(rows::read(sql, self.task, after, upto, bytes_max).await?);
            found.sort_by_key(|chunk| chunk.seq);
        }
        Ok(take_consecutive(found, after + 1..))
    }

    /// Returns the sequence number of each chunk that has one of these idempotency keys.
    pub async fn seqs_of_keys(
        &self,
        sql: &Sql<'_>,
        keys: &[SmolStr],
    ) -> Result<Vec<(SmolStr, u64)>, SqlFailure> {
        let keys: Vec<&str> = keys.iter().map(SmolStr::as_str).collect();
        let tasks_with_segments = Vec::from_iter(self.layout.has_segments.then_some(self.task));
        let find_pending = Box::pin(pending_segments::find_tasks(
            sql,
            tasks_with_segments,
            segments::KEYED_SEQ_MAX,
        ));
        let (mut found, pending) =
            try_join(rows::seqs_of_keys(sql, self.task, &keys), find_pending).await?;
        if self.layout.has_segments {
            found.extend(segments::seqs_of_keys(sql, self.task, &keys).await?);
        }

        found.retain(|(_, seq)| *seq <= self.layout.compacted_seq);
        found.extend(segments::seqs_in(&self.tail, &keys));
        if found.len() < keys.len() && !pending.is_empty() {
            return Box::pin(pending_segments::retry_after_filling_gaps(sql, &pending)).await;
        }
        Ok(found)
    }
}

/// Compares the chunks' sequence numbers with `seqs`, and returns the chunks before the first
/// mismatch.
fn take_consecutive(chunks: Vec<Chunk>, seqs: impl Iterator<Item = u64>) -> Vec<Chunk> {
    chunks
        .into_iter()
        .zip(seqs)
        .take_while(|(chunk, seq)| chunk.seq == *seq)
        .map(|(chunk, _)| chunk)
        .collect()
}

/// Returns how many of the leading chunks fit into `bytes_max`.
fn count_within(chunks: &[Chunk], bytes_max: usize) -> usize {
    let mut remaining_bytes = bytes_max;
    for (index, chunk) in chunks.iter().enumerate() {
        if chunk.memory_bytes() > remaining_bytes {
            return index;
        }
        remaining_bytes -= chunk.memory_bytes();
    }

    chunks.len()
}

/// Returns the chunks with `after < seq <= upto` that fit into `bytes_max`. The first chunk is
/// always included.
pub async fn read_chunks(
    sql: &Sql<'_>,
    task: TaskId,
    after: u64,
    upto: u64,
    bytes_max: usize,
) -> Result<Vec<Chunk>, SqlFailure> {
    'attempts: loop {
        let last_reachable_seq = after.saturating_add(rows::max_chunks_within(bytes_max));
        let log = StreamSnapshot::open_upto(sql, task, upto.min(last_reachable_seq)).await?;
        let mut position = after.max(log.first_seq() - 1);
        let mut chunks = Vec::new();
        let mut bytes = 0;
        while position < upto.min(log.last_seq()) && bytes <= bytes_max {
            let mut next = Box::pin(log.read_next(sql, position, upto, bytes_max - bytes)).await?;
            if next.is_empty() {
                next = Box::pin(log.lost_placeholders(sql, position + 1, upto)).await?;
            }

            let Some(last) = next.last() else {
                continue 'attempts;
            };

            position = last.seq;
            bytes += next.iter().map(Chunk::memory_bytes).sum::<usize>();
            chunks.extend(next);

            // In a stream without segments, `read_next` stops early only if the next chunk does not
            // fit. Another read would therefore add nothing.
            if !log.layout.has_segments && position < log.layout.compacted_seq {
                break;
            }
        }

        chunks.truncate(count_within(&chunks, bytes_max).max(1));
        return Ok(chunks);
    }
}
