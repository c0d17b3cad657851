//! Reads a stream from its rows, its segments and PostgreSQL's journals. The embedded store's tails
//! are in memory.
//!
//! The statements share no snapshot, and on Citus not even a server. So a read is bounded by the
//! stream's row, and is repeated if a compaction or a purge has changed that meanwhile.

use futures_util::future::try_join;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use super::journals::{self, Attachment};
use super::{pending, rows, segments};
use crate::damage::Damage;
use crate::sql::{Failure, Row, Sql, values};

/// The most lost chunks that are made at once.
const MISSING_MAX: usize = 1_024;

/// A stream's row.
#[derive(Default, PartialEq, Eq)]
struct Layout {
    epoch: u64,
    first_seq: u64,
    compacted_seq: u64,
    has_segments: bool,
    journal: Option<i64>,
    producer_node: Option<SmolStr>,
}

impl Layout {
    async fn read(sql: &Sql<'_>, task: TaskId) -> Result<Self, Failure> {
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

/// A stream as it was at one moment.
pub struct Log {
    task: TaskId,
    layout: Layout,
    tail: Vec<Chunk>,
}

impl Log {
    pub async fn open(sql: &Sql<'_>, task: TaskId) -> Result<Self, Failure> {
        Self::open_upto(sql, task, u64::MAX).await
    }

    /// Leaves out a tail that begins after `upto`.
    async fn open_upto(sql: &Sql<'_>, task: TaskId, upto: u64) -> Result<Self, Failure> {
        let before = Layout::read(sql, task).await?;
        let Some(journal) = before.journal.filter(|_| upto > before.compacted_seq) else {
            return Ok(Self {
                task,
                layout: before,
                tail: Vec::new(),
            });
        };

        let attached = [Attachment {
            task,
            journal,
            last_seq: before.compacted_seq,
        }];
        let tails = Box::pin(journals::unreported_tails(sql, &attached)).await;
        let layout = Layout::read(sql, task).await?;

        // After a compaction, segments and rows have all that was acknowledged before this read
        // began.
        let is_same_tail =
            (layout.journal, layout.compacted_seq) == (before.journal, before.compacted_seq);
        let tail = if is_same_tail {
            tails?.pop().unwrap_or_default()
        } else {
            Vec::new()
        };

        let log = Self { task, layout, tail };
        log.damage_in_tail().into_iter().for_each(Damage::report);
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

    /// The newest chunks that fit both limits, oldest first.
    pub async fn newest(
        &self,
        sql: &Sql<'_>,
        chunks_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, Failure> {
        let after = self
            .last_seq()
            .saturating_sub(chunks_max as u64)
            .max(self.first_seq() - 1);
        if after >= self.last_seq() || bytes_max == 0 {
            return Ok(Vec::new());
        }

        let mut found = rows::newest(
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
        let mut newest = consecutive(found, (after + 1..=self.last_seq()).rev());
        if newest.is_empty() {
            newest = Box::pin(self.missing(sql, self.last_seq(), self.last_seq())).await?;
        }

        newest.truncate(count_within(&newest, bytes_max));
        newest.reverse();
        Ok(newest)
    }

    /// The chunk `seq` was not found. Returns lost chunks for it and some that follow, or none if
    /// it may have been purged.
    async fn missing(&self, sql: &Sql<'_>, seq: u64, upto: u64) -> Result<Vec<Chunk>, Failure> {
        let gaps = pending::gaps(sql, self.task).await?;
        if Layout::read(sql, self.task).await? != self.layout {
            return Ok(Vec::new());
        }
        if self.layout.has_segments && pending::is_possible(sql).await? {
            return pending::retry(sql, &[self.task]).await;
        }

        Damage::of("streams", self.task).report();
        let last_seq = gaps
            .iter()
            .find(|gap| gap.contains(&seq))
            .map_or(seq, |gap| *gap.end());
        Ok((seq..=last_seq.min(upto))
            .take(MISSING_MAX)
            .map(Chunk::lost)
            .collect())
    }

    /// Some of the chunks that follow `after`; none if the next one is missing.
    async fn next(
        &self,
        sql: &Sql<'_>,
        after: u64,
        upto: u64,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, Failure> {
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
        Ok(consecutive(found, after + 1..))
    }

    pub async fn seqs_of_keys(
        &self,
        sql: &Sql<'_>,
        keys: &[SmolStr],
    ) -> Result<Vec<(SmolStr, u64)>, Failure> {
        let keys: Vec<&str> = keys.iter().map(SmolStr::as_str).collect();
        let packed = Vec::from_iter(self.layout.has_segments.then_some(self.task));
        let find_pending = Box::pin(pending::find(sql, packed, segments::KEYED_SEQ_MAX));
        let (mut found, pending) =
            try_join(rows::seqs_of_keys(sql, self.task, &keys), find_pending).await?;
        if self.layout.has_segments {
            found.extend(segments::seqs_of_keys(sql, self.task, &keys).await?);
        }

        found.retain(|(_, seq)| *seq <= self.layout.compacted_seq);
        found.extend(segments::seqs_in(&self.tail, &keys));
        if found.len() < keys.len() && !pending.is_empty() {
            return Box::pin(pending::retry(sql, &pending)).await;
        }
        Ok(found)
    }
}

/// The chunks up to the first that does not have the expected seq.
fn consecutive(chunks: Vec<Chunk>, seqs: impl Iterator<Item = u64>) -> Vec<Chunk> {
    chunks
        .into_iter()
        .zip(seqs)
        .take_while(|(chunk, seq)| chunk.seq == *seq)
        .map(|(chunk, _)| chunk)
        .collect()
}

fn count_within(chunks: &[Chunk], bytes_max: usize) -> usize {
    let fitting = chunks.iter().scan(bytes_max, |room, chunk| {
        room.checked_sub(chunk.weight()).map(|left| *room = left)
    });
    fitting.count()
}

/// The chunks with `after < seq <= upto` that fit `bytes_max`, but at least one.
pub async fn read_chunks(
    sql: &Sql<'_>,
    task: TaskId,
    after: u64,
    upto: u64,
    bytes_max: usize,
) -> Result<Vec<Chunk>, Failure> {
    'attempts: loop {
        let reach = after.saturating_add(rows::most_within(bytes_max));
        let log = Log::open_upto(sql, task, upto.min(reach)).await?;
        let mut position = after.max(log.first_seq() - 1);
        let mut chunks = Vec::new();
        let mut bytes = 0;
        while position < upto.min(log.last_seq()) && bytes <= bytes_max {
            let mut next = Box::pin(log.next(sql, position, upto, bytes_max - bytes)).await?;
            if next.is_empty() {
                next = Box::pin(log.missing(sql, position + 1, upto)).await?;
            }

            let Some(last) = next.last() else {
                continue 'attempts;
            };

            position = last.seq;
            bytes += next.iter().map(Chunk::weight).sum::<usize>();
            chunks.extend(next);

            // Rows end early only when the next one does not fit.
            if !log.layout.has_segments && position < log.layout.compacted_seq {
                break;
            }
        }

        chunks.truncate(count_within(&chunks, bytes_max).max(1));
        return Ok(chunks);
    }
}
