//! Rebuilds the memtable from the rows of the chunk journal, for example after a crash.
//!
//! A row has one *record* for each append. A stream's last sequence number is called its *head*.
//! The chunks that exist only in the journal are called its *tail*.
//!
//! A damaged record does not stop the replay. Its chunks are replaced by placeholders for lost
//! chunks, which are later moved to the permanent tables like any other chunks.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use rusqlite::Connection;

use super::codec::{self, JournalRecord, OpenStreams, SalvagedRecord};
use super::memtable::{Memtable, MemtableTail};
use crate::StoreResult;
use crate::append::head::StoredStreamHead;
use crate::damage::Damage;
use crate::logs::codec::LOST_CHUNKS_MAX;
use crate::sql::sqlite::sql_error;
use crate::sqlite::streams;

const TABLE: &str = "chunk_journal";

#[derive(Default)]
pub struct ReplayedJournal {
    /// The chunks that are not in their permanent tables yet.
    pub memtable: Memtable,
    /// The ids of the journal rows, or `None` if there are no rows.
    pub rows: Option<Range<i64>>,
    /// The total size of the journal rows.
    pub bytes: usize,
    pub damage: Vec<Damage>,
}

/// A stream during the replay.
struct ReplayedStream {
    /// The last sequence number in the permanent tables.
    stored_seq: u64,
    tail: MemtableTail,
    /// An estimate of the sequence number at which the chunks of a damaged record end. If the
    /// stream has an intact record after the damaged one, that record shows the exact end, and the
    /// estimate is not used.
    lost_upto: u64,
    is_damaged: bool,
}

impl ReplayedStream {
    fn starting_after(head: StoredStreamHead) -> Self {
        Self {
            stored_seq: head.last_seq,
            tail: MemtableTail::starting_after(head),
            lost_upto: 0,
            is_damaged: false,
        }
    }

    fn add(
        &mut self,
        JournalRecord {
            epoch, mut chunks, ..
        }: JournalRecord,
    ) {
        self.lost_upto = 0;
        chunks.retain(|chunk| chunk.seq > self.stored_seq);
        let Some(first_seq) = chunks.first().map(|first| first.seq) else {
            return;
        };

        let head = self.tail.head();
        if head.closed {
            self.is_damaged = true;
        } else if (head.last_seq + 1..=head.last_seq + 1 + LOST_CHUNKS_MAX).contains(&first_seq) {
            self.mark_lost_upto(first_seq - 1);
            self.tail.extend(epoch, chunks);
        } else {
            self.add_damaged(None);
        }
    }

    /// Counts the chunks of a damaged record as lost, unless they are already in the permanent
    /// tables. `claimed_seq` is the last sequence number according to the record's header, if the
    /// header was readable.
    fn add_damaged(&mut self, claimed_seq: Option<u64>) {
        let last_seq = self.tail.head().last_seq.max(self.lost_upto);
        let is_in_table =
            last_seq == self.stored_seq && claimed_seq.is_some_and(|seq| seq <= last_seq);
        if !is_in_table {
            self.lost_upto = claimed_seq
                .unwrap_or(0)
                .clamp(last_seq + 1, last_seq + LOST_CHUNKS_MAX);
        }
    }

    /// Fills the stream up to `seq` with placeholders for lost chunks.
    fn mark_lost_upto(&mut self, seq: u64) {
        let head = self.tail.head();
        self.is_damaged |= seq > head.last_seq;
        self.tail
            .extend(head.epoch, (head.last_seq + 1..=seq).map(Chunk::lost));
    }
}

/// The streams that have appeared in records so far. The value is `None` if the task has been
/// deleted.
#[derive(Default)]
struct ReplayedStreams(HashMap<TaskId, Option<ReplayedStream>>);

impl ReplayedStreams {
    fn add(&mut self, connection: &Connection, salvaged: SalvagedRecord) -> StoreResult<()> {
        let (SalvagedRecord::Intact(JournalRecord { task, .. })
        | SalvagedRecord::Lost { task, .. }) = salvaged;
        let stream = match self.0.entry(task) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(match streams::read_head(connection, task)? {
                Some(head) => Some(ReplayedStream::starting_after(head)),
                None if streams::is_task_deleted(connection, task)? => None,
                // The stream's row is missing, so its chunks cannot be stored.
                None => Some(ReplayedStream::starting_after(StoredStreamHead {
                    epoch: 0,
                    last_seq: 0,
                    closed: true,
                })),
            }),
        };

        match (stream, salvaged) {
            (Some(stream), SalvagedRecord::Intact(record)) => stream.add(record),
            (Some(stream), SalvagedRecord::Lost { last_seq, .. }) => stream.add_damaged(last_seq),
            (None, _) => {}
        }
        Ok(())
    }
}

fn open_streams(connection: &Connection) -> rusqlite::Result<OpenStreams> {
    let mut statement = connection.prepare("SELECT task FROM streams WHERE closed = 0")?;
    let ids: Vec<[u8; 16]> = statement
        .query_map([], |row| row.get(0))?
        .collect::<rusqlite::Result<_>>()?;
    Ok(OpenStreams::new(ids.into_iter().map(TaskId::from_bytes)))
}

/// Reads the journal without changing it. Damage is returned in the result, and is not reported.
pub fn replay(connection: &Connection) -> StoreResult<ReplayedJournal> {
    let mut replay = ReplayedJournal::default();
    let mut streams = ReplayedStreams::default();

    // The open streams are loaded only when the first damaged row is found.
    let mut open: Option<OpenStreams> = None;
    let mut statement = connection
        .prepare_cached("SELECT id, data FROM chunk_journal ORDER BY id")
        .map_err(sql_error)?;
    let mut rows = statement.query([]).map_err(sql_error)?;
    while let Some(row) = rows.next().map_err(sql_error)? {
        let id: i64 = row.get(0).map_err(sql_error)?;
        replay.rows.get_or_insert(id..id + 1).end = id + 1;
        let data = row
            .get_ref(1)
            .map_err(sql_error)?
            .as_bytes()
            .unwrap_or_default();
        replay.bytes += data.len();

        let records = match (codec::decode(data), &mut open) {
            (Ok(records), _) => records.into_iter().map(SalvagedRecord::Intact).collect(),
            (Err(_), Some(open)) => codec::salvage(data, open),
            (Err(_), not_loaded) => codec::salvage(
                data,
                not_loaded.insert(open_streams(connection).map_err(sql_error)?),
            ),
        };

        for record in records {
            streams.add(connection, record)?;
        }
    }

    for (task, stream) in streams.0 {
        let Some(mut stream) = stream else { continue };
        stream.mark_lost_upto(stream.lost_upto);
        if stream.is_damaged {
            replay.damage.push(Damage::for_task(TABLE, task));
        }
        if stream.tail.head().last_seq > stream.stored_seq {
            replay.memtable.append(task, stream.tail);
        }
    }

    if open.is_some() && replay.damage.is_empty() {
        replay.damage.push(Damage::somewhere_in(TABLE));
    }
    Ok(replay)
}
