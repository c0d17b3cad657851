//! The binary format of a row in the chunk journal. A row has a version byte, followed by one
//! record for each append.
//!
//! A record contains the 16-byte task id, the epoch, the first sequence number, the chunks (encoded
//! by [`crate::logs::codec`]) and a checksum. Each record has its own checksum, so that damage to
//! one record does not affect other streams.

use std::collections::HashMap;

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;

use crate::logs::codec::{
    DamagedChunks, UncheckedChunks, checksum, read_varint, take_bytes, write_chunks, write_varint,
};

/// First byte of every row.
const VERSION: u8 = 2;
/// The version of older releases, whose records have no checksum.
const VERSION_WITHOUT_CHECKSUMS: u8 = 1;
const ID_BYTES: usize = 16;
const HALF_BYTES: usize = ID_BYTES / 2;

/// One decoded record of a journal row, with the chunks of one append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalRecord {
    pub task: TaskId,
    /// The writer's epoch, which increases whenever the stream gets a new owner.
    pub epoch: u64,
    pub chunks: Vec<Chunk>,
}

/// Adds an append to a row. `chunks` must be contiguous from `first_seq`.
pub fn encode(row: &mut Vec<u8>, task: TaskId, epoch: u64, first_seq: u64, chunks: &[Chunk]) {
    if row.is_empty() {
        row.push(VERSION);
    }
    let start = row.len();
    row.extend_from_slice(task.as_bytes());
    write_varint(row, epoch);
    write_varint(row, first_seq);
    write_chunks(row, chunks);
    let sum = checksum(&[&row[start..]]);
    row.extend_from_slice(&sum.to_le_bytes());
}

pub fn decode(row: &[u8]) -> Result<Vec<JournalRecord>, DamagedChunks> {
    let Some((&version @ (VERSION_WITHOUT_CHECKSUMS | VERSION), mut rest)) = row.split_first()
    else {
        return Err(DamagedChunks);
    };
    let mut records = Vec::new();
    while !rest.is_empty() {
        records.push(read_record(&mut rest, version)?);
    }
    Ok(records)
}

fn read_record(rest: &mut &[u8], version: u8) -> Result<JournalRecord, DamagedChunks> {
    let start = *rest;
    let id = take_bytes(rest, ID_BYTES as u64)?
        .try_into()
        .map_err(|_| DamagedChunks)?;
    let epoch = read_varint(rest)?;
    let first_seq = read_varint(rest)?;
    let chunks = UncheckedChunks::decode(rest)?;
    let checked = &start[..start.len() - rest.len()];
    let chunks = if version == VERSION_WITHOUT_CHECKSUMS {
        chunks.validate(first_seq)?
    } else if take_bytes(rest, 4)? == checksum(&[checked]).to_le_bytes() {
        chunks.trust(first_seq)?
    } else {
        return Err(DamagedChunks);
    };

    Ok(JournalRecord {
        task: TaskId::from_bytes(id),
        epoch,
        chunks,
    })
}

/// The ids to search for in a damaged row, namely those of the tasks with open streams. An id in
/// that row may itself be partly damaged. Each id is therefore indexed twice, by its first half and
/// by its second half, so that one intact half is enough to look it up.
pub struct OpenStreams(HashMap<Vec<u8>, Vec<TaskId>>);

impl OpenStreams {
    pub fn new(tasks: impl Iterator<Item = TaskId>) -> Self {
        let mut halves: HashMap<Vec<u8>, Vec<TaskId>> = HashMap::new();
        for task in tasks {
            for half in task.as_bytes().chunks(HALF_BYTES) {
                halves.entry(half.to_vec()).or_default().push(task);
            }
        }
        Self(halves)
    }

    /// Returns the task whose id is at the start of `bytes`. The id may be damaged, so it is enough
    /// if `bytes` starts with the id's second half. The first half alone is not enough, because all
    /// tasks created in the same millisecond have the same first half.
    fn find(&self, bytes: &[u8]) -> Option<TaskId> {
        let is_match = |task: &TaskId| {
            let id = task.as_bytes();
            bytes.starts_with(&id[HALF_BYTES..]) || differs_by_a_byte_at_most(id, bytes)
        };
        self.0
            .get(bytes.get(..HALF_BYTES)?)?
            .iter()
            .copied()
            .find(is_match)
    }
}

/// Returns whether `bytes` starts with `id`, allowing for one changed or missing byte.
fn differs_by_a_byte_at_most(id: &[u8], bytes: &[u8]) -> bool {
    let common_prefix_len = id
        .iter()
        .zip(bytes)
        .take_while(|(one, other)| one == other)
        .count();
    let id_suffix = id.get(common_prefix_len + 1..).unwrap_or_default();
    [common_prefix_len, common_prefix_len + 1]
        .into_iter()
        .any(|at| {
            bytes
                .get(at..)
                .is_some_and(|rest| rest.starts_with(id_suffix))
        })
}

#[derive(Debug, PartialEq, Eq)]
pub enum SalvagedRecord {
    Intact(JournalRecord),
    /// A damaged record. `last_seq` is calculated from the record's header, if the header is
    /// readable.
    Lost {
        task: TaskId,
        last_seq: Option<u64>,
    },
}

/// Recovers what it can from a row that cannot be decoded. It scans the row's bytes for the task
/// ids of the `open` streams, and tries to decode a record wherever it finds an id.
pub fn salvage(row: &[u8], open: &OpenStreams) -> Vec<SalvagedRecord> {
    let mut found = Vec::new();
    let Some((&version, mut rest)) = row.split_first() else {
        return found;
    };

    while !rest.is_empty() {
        let Some(task) = open.find(rest) else {
            rest = &rest[1..];
            continue;
        };

        let mut after = rest;
        match read_record(&mut after, version) {
            Ok(record) if record.task == task => {
                found.push(SalvagedRecord::Intact(record));
                rest = after;
            }
            _ => {
                let after_id = rest.strip_prefix(task.as_bytes());
                found.push(SalvagedRecord::Lost {
                    task,
                    last_seq: after_id.and_then(claimed_last_seq),
                });
                rest = after_id.unwrap_or(&rest[HALF_BYTES..]);
            }
        }
    }

    found
}

fn claimed_last_seq(mut after_id: &[u8]) -> Option<u64> {
    let _epoch = read_varint(&mut after_id).ok()?;
    let first_seq = read_varint(&mut after_id).ok()?;
    let count = read_varint(&mut after_id).ok()?;
    first_seq.checked_sub(1)?.checked_add(count.max(1))
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::json::Json;
    use proptest::prelude::*;

    use super::*;

    fn records() -> impl Strategy<Value = Vec<JournalRecord>> {
        let chunk = (
            proptest::option::of("[a-zé]{0,200}"),
            "[ -!#-\\[\\]-~é]{0,300}",
        );
        let record = (
            any::<[u8; 16]>(),
            any::<u64>(),
            0..u64::MAX - 10,
            prop::collection::vec(chunk, 0..5),
        );

        let record = record.prop_map(|(id, epoch, first_seq, chunks)| JournalRecord {
            task: TaskId::from_bytes(id),
            epoch,
            chunks: (first_seq..)
                .zip(chunks)
                .map(|(seq, (key, text))| Chunk {
                    seq,
                    body: Json::from_value(&text),
                    idempotency_key: key.map(Into::into),
                })
                .collect(),
        });
        prop::collection::vec(record, 1..6)
    }

    fn row_of(records: &[JournalRecord]) -> Vec<u8> {
        let mut row = Vec::new();
        for record in records {
            let first_seq = record.chunks.first().map_or(1, |chunk| chunk.seq);
            encode(
                &mut row,
                record.task,
                record.epoch,
                first_seq,
                &record.chunks,
            );
        }

        row
    }

    proptest! {
        #[test]
        fn what_was_written_is_read(records in records()) {
            prop_assert_eq!(decode(&row_of(&records)), Ok(records));
        }

        #[test]
        fn a_row_that_is_cut_inside_a_record_is_refused(records in records(), cut in any::<prop::sample::Index>()) {
            let row = row_of(&records);
            let cut = cut.index(row.len());
            let whole: Vec<usize> = (0..records.len()).map(|count| row_of(&records[..count]).len().max(1)).collect();
            match decode(&row[..cut]) {
                Ok(read) => {
                    prop_assert!(whole.contains(&cut), "cut at {}", cut);
                    prop_assert_eq!(&read[..], &records[..read.len()]);
                }
                Err(DamagedChunks) => prop_assert!(!whole.contains(&cut), "cut at {}", cut),
            }
        }
    }

    /// Of a task of the same millisecond as all others.
    fn token(task: u8, text: &str) -> JournalRecord {
        let chunks = vec![Chunk {
            seq: 3,
            body: Json::from_value(text),
            idempotency_key: None,
        }];
        JournalRecord {
            task: TaskId::from_bytes(std::array::from_fn(|at| {
                at as u8 + if at < HALF_BYTES { 200 } else { task }
            })),
            epoch: 1,
            chunks,
        }
    }

    #[test]
    fn whichever_byte_is_cut_or_changed_only_its_own_stream_loses_a_record() {
        let records = [token(20, "one"), token(60, "two"), token(100, "three")];
        let row = row_of(&records);
        let open = OpenStreams::new(records.iter().map(|record| record.task));
        for (at, mask) in (1..row.len()).flat_map(|at| [0, 1, 0x80].map(|mask| (at, mask))) {
            let mut damaged = row.clone();
            if mask == 0 {
                damaged.remove(at);
            } else {
                damaged[at] ^= mask;
            }

            assert_eq!(decode(&damaged), Err(DamagedChunks), "{at} {mask}");
            let found = salvage(&damaged, &open);
            let is_intact = |record: &&JournalRecord| {
                found.contains(&SalvagedRecord::Intact(JournalRecord::clone(record)))
            };
            let hit: Vec<&JournalRecord> =
                records.iter().filter(|record| !is_intact(record)).collect();
            let lost = found.iter().filter_map(|one| match one {
                SalvagedRecord::Lost { task, .. } => Some(*task),
                SalvagedRecord::Intact(_) => None,
            });
            assert!(
                hit.len() <= 1 && lost.eq(hit.iter().map(|record| record.task)),
                "{at} {mask}: {found:?}"
            );
        }
    }

    #[test]
    fn a_row_of_an_older_release_is_read_and_salvaged() {
        let records = [token(20, "one"), token(60, "two")];
        let mut row = vec![VERSION_WITHOUT_CHECKSUMS];
        for record in records.chunks(1) {
            let with_checksum = row_of(record);
            row.extend_from_slice(&with_checksum[1..with_checksum.len() - 4]);
        }

        assert_eq!(decode(&row), Ok(records.to_vec()));
        // A letter of the first text.
        row.remove(23);
        assert_eq!(decode(&row), Err(DamagedChunks));
        let found = salvage(
            &row,
            &OpenStreams::new(records.iter().map(|record| record.task)),
        );

        let [first, second] = records;
        assert_eq!(
            found,
            [
                SalvagedRecord::Lost {
                    task: first.task,
                    last_seq: Some(3)
                },
                SalvagedRecord::Intact(second)
            ]
        );
    }

    #[test]
    fn other_versions_and_endless_numbers_are_refused() {
        assert_eq!(decode(&[]), Err(DamagedChunks));
        assert_eq!(decode(&[VERSION + 1]), Err(DamagedChunks));
        let mut row = vec![VERSION];
        row.extend_from_slice(&[7; 16]);
        row.extend_from_slice(&[0x80; 12]);
        assert_eq!(decode(&row), Err(DamagedChunks));
    }
}
