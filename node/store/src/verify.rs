//! Decodes all of a store's encoded data, to find damage that the database itself cannot detect.
//! The check changes nothing, and works on a store of any release. The embedded store's chunk
//! journal has its own check in `sqlite::journal::replay`.

use std::collections::{BTreeSet, HashMap};

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::tasks::lifecycle::state::JobState;
use muster_protocol::tasks::record::queue_record::QueueRecord;

use crate::damage::{Damage, is_json};
use crate::logs::reading::StreamSnapshot;
use crate::logs::segments::{self, StoredSegment};
use crate::logs::{pending_segments, rows};
use crate::sql::{Row, Sql, SqlFailure};
use crate::turn_state_rows;

type DamageSet = BTreeSet<Damage>;

/// Describes a JSON column. The fields are the table's name, the JSON column's name, the name of
/// the column that holds the task's id, and a function that checks whether a value is intact.
type JsonColumn = (&'static str, &'static str, &'static str, fn(&[u8]) -> bool);

const TASK_JSON_COLUMNS: [JsonColumn; 20] = [
    ("tasks", "queue", "id", |bytes| {
        serde_json::from_slice::<QueueRecord>(bytes).is_ok()
    }),
    ("work", "state", "id", |bytes| {
        serde_json::from_slice::<JobState>(bytes).is_ok()
    }),
    ("conversations", "open_turns", "last_turn", |ids| {
        serde_json::from_slice::<Vec<TaskId>>(ids).is_ok()
    }),
    ("conversations", "metadata", "last_turn", is_json),
    ("turn_parts", "parts", "task", is_json),
    ("server_parts", "part", "task", is_json),
    ("worker_checkpoints", "state", "task", is_json),
    ("task_checkpoints", "state", "task", is_json),
    ("steps", "error", "task", is_json),
    ("steps", "marks", "task", is_json),
    ("steps", "state", "task", is_json),
    ("steps", "output", "task", is_json),
    ("steps", "result", "task", is_json),
    ("task_events", "headers", "task", is_json),
    ("tasks", "metadata", "id", is_json),
    ("tasks", "claims", "id", is_json),
    ("tasks", "tags", "id", is_json),
    ("tasks", "input", "id", is_json),
    ("tasks", "output", "id", is_json),
    ("tasks", "error", "id", is_json),
];

/// The JSON columns that do not belong to a task, each with its table.
const OTHER_JSON_COLUMNS: [(&str, &str); 15] = [
    ("agents", "capabilities"),
    ("agents", "metadata"),
    ("allowance_versions", "state"),
    ("app_keys", "body"),
    ("apps", "body"),
    ("hosted_instances", "state"),
    ("hosted_timers", "body"),
    ("input_schemas", "document"),
    ("interventions", "body"),
    ("messages", "payload"),
    ("negotiations", "offers"),
    ("payment_channels", "document"),
    ("rule_sets", "document"),
    ("schedules", "definition"),
    ("teams", "body"),
];

/// Checks the store. Damage is added to `found` immediately, so a caller that cancels the check
/// still has partial results.
pub async fn verify(sql: &Sql<'_>, found: &mut DamageSet) -> Result<(), SqlFailure> {
    if has_column(sql, "stream_segments", "data").await? {
        Box::pin(check_journals(sql, found)).await?;
        let mut coverage = ChunkCoverage::read(sql).await?;
        check_segments(sql, &mut coverage, found).await?;
        check_chunk_rows(sql, &mut coverage, found).await?;
        Box::pin(coverage.add_gaps(sql, found)).await?;
    } else {
        check_chunk_rows(sql, &mut ChunkCoverage::default(), found).await?;
    }

    for (table, column, task, is_intact) in TASK_JSON_COLUMNS {
        if !has_column(sql, table, column).await? {
            continue;
        }

        let mut visit = |row: &mut Row<'_>| -> Result<(), SqlFailure> {
            let task = row.take()?;
            if !is_intact(row.cell()?.bytes()) {
                found.insert(Damage::for_task(table, task));
            }
            Ok(())
        };

        sql.scan(
            &format!("SELECT {task}, {column} FROM {table} WHERE {column} IS NOT NULL"),
            &mut visit,
        )
        .await?;
    }

    Box::pin(check_turn_states(sql, found)).await?;
    Box::pin(check_other_json(sql, found)).await
}

/// Checks the states that the turns of conversations have saved. Each state is stored as a delta
/// from an earlier state, its base, which must exist too.
async fn check_turn_states(sql: &Sql<'_>, found: &mut DamageSet) -> Result<(), SqlFailure> {
    if !has_column(sql, "turn_states", "delta").await? {
        return Ok(());
    }

    let mut visit = |row: &mut Row<'_>| -> Result<(), SqlFailure> {
        let state = turn_state_rows::read(row)?;
        let has_base: bool = row.take()?;
        if state.delta.is_empty() || state.base.is_some() && !has_base {
            found.insert(Damage::for_task("turn_states", state.task));
        }
        Ok(())
    };

    let has_base = "EXISTS (SELECT 1 FROM turn_states b WHERE b.task = s.base AND b.name = s.name)";
    sql.scan(
        &format!(
            "SELECT {}, {has_base} FROM turn_states s",
            turn_state_rows::COLUMNS
        ),
        &mut visit,
    )
    .await
}

async fn check_other_json(sql: &Sql<'_>, found: &mut DamageSet) -> Result<(), SqlFailure> {
    for (table, column) in OTHER_JSON_COLUMNS {
        if !has_column(sql, table, column).await? {
            continue;
        }

        let mut visit = |row: &mut Row<'_>| -> Result<(), SqlFailure> {
            if !is_json(row.cell()?.bytes()) {
                found.insert(Damage::somewhere_in(table));
            }
            Ok(())
        };

        sql.scan(
            &format!("SELECT {column} FROM {table} WHERE {column} IS NOT NULL"),
            &mut visit,
        )
        .await?;
    }

    Ok(())
}

async fn has_column(sql: &Sql<'_>, table: &str, column: &str) -> Result<bool, SqlFailure> {
    Ok(sql
        .columns(table)
        .await?
        .iter()
        .any(|(name, _)| name == column))
}

/// Checks the newest chunks of each stream, which are still in a temporary PostgreSQL journal.
async fn check_journals(sql: &Sql<'_>, found: &mut DamageSet) -> Result<(), SqlFailure> {
    for task in sql
        .many(
            "SELECT task FROM streams WHERE journal IS NOT NULL",
            &[],
            |row| row.take(),
        )
        .await?
    {
        found.extend(StreamSnapshot::open(sql, task).await?.damage_in_tail());
    }

    Ok(())
}

/// Checks the chunks that are stored in segments. A segment is a run of one stream's chunks,
/// compressed into one row.
async fn check_segments(
    sql: &Sql<'_>,
    coverage: &mut ChunkCoverage,
    found: &mut DamageSet,
) -> Result<(), SqlFailure> {
    let mut visit = |row: &mut Row<'_>| -> Result<(), SqlFailure> {
        let task = row.take()?;
        let StoredSegment {
            first_seq,
            last_seq,
            chunks,
        } = StoredSegment::from_row(row)?;

        let keys: (Option<Vec<u8>>, Vec<u8>) = (row.take()?, row.take()?);
        coverage.add(task, first_seq, last_seq);
        let is_intact = |chunks: Vec<Chunk>| {
            segments::key_columns(&chunks) == keys
                && !chunks.iter().any(|chunk| Chunk::is_lost(&chunk.body))
        };
        if !chunks.is_ok_and(is_intact) {
            found.insert(Damage::for_task("stream_segments", task));
        }
        Ok(())
    };

    let query =
        "SELECT task, first_seq, last_seq, data, highest_key, key_hashes FROM stream_segments";
    sql.scan(query, &mut visit).await
}

/// Checks the chunks that are stored in individual rows.
async fn check_chunk_rows(
    sql: &Sql<'_>,
    coverage: &mut ChunkCoverage,
    found: &mut DamageSet,
) -> Result<(), SqlFailure> {
    let checksum = if has_column(sql, "chunks", "checksum").await? {
        "checksum"
    } else {
        "NULL::bigint"
    };
    let mut visit = |row: &mut Row<'_>| -> Result<(), SqlFailure> {
        let (task, chunk) = rows::decode(row)?;
        coverage.add(task, chunk.seq, chunk.seq);
        if Chunk::is_lost(&chunk.body) {
            found.insert(Damage::for_task("chunks", task));
        }
        Ok(())
    };

    sql.scan(
        &format!(
            "SELECT {} FROM chunks",
            rows::COLUMNS.replace("checksum", checksum)
        ),
        &mut visit,
    )
    .await
}

/// For each stream, the range of sequence numbers that it should have, and how many of those chunks
/// have not been found yet.
#[derive(Default)]
struct ChunkCoverage(HashMap<TaskId, ExpectedChunks>);

struct ExpectedChunks {
    first_seq: u64,
    last_seq: u64,
    missing: u64,
}

impl ChunkCoverage {
    async fn read(sql: &Sql<'_>) -> Result<Self, SqlFailure> {
        let mut streams = HashMap::new();
        let mut visit = |row: &mut Row<'_>| -> Result<(), SqlFailure> {
            let task: TaskId = row.take()?;
            let first_seq: u64 = row.take()?;
            let last_seq: u64 = row.take()?;
            streams.insert(
                task,
                ExpectedChunks {
                    first_seq,
                    last_seq,
                    missing: last_seq + 1 - first_seq,
                },
            );
            Ok(())
        };

        sql.scan(
            "SELECT task, first_seq, last_seq FROM streams WHERE first_seq <= last_seq",
            &mut visit,
        )
        .await?;
        Ok(Self(streams))
    }

    fn add(&mut self, task: TaskId, first_seq: u64, last_seq: u64) {
        let Some(stream) = self.0.get_mut(&task) else {
            return;
        };
        let count =
            (last_seq.min(stream.last_seq) + 1).saturating_sub(first_seq.max(stream.first_seq));
        stream.missing = stream.missing.saturating_sub(count);
    }

    /// Reports the streams that are missing chunks. Each is checked again first, because a running
    /// node may have purged the chunks during the scan.
    async fn add_gaps(self, sql: &Sql<'_>, found: &mut DamageSet) -> Result<(), SqlFailure> {
        for (task, stream) in self.0 {
            if stream.missing > 0 && !pending_segments::find_gaps(sql, task).await?.is_empty() {
                found.insert(Damage::for_task("streams", task));
            }
        }
        Ok(())
    }
}
