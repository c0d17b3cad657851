//! Keeps the last versions of deleted conversations, so that one with the same name does not use
//! them again.
//!
//! A row stands for all ids with the same first two bytes. So the table is bounded, and says
//! nothing about any user.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::ids::ConversationId;

use crate::sql::{Failure, Sql, values};

fn bucket(id: ConversationId) -> u32 {
    let [first, second, ..] = *id.as_bytes();
    u16::from_be_bytes([first, second]).into()
}

pub async fn note_deleted(
    sql: &Sql<'_>,
    deleted: Vec<(ConversationId, u64)>,
) -> Result<(), Failure> {
    let mut highest = BTreeMap::new();
    for (id, version) in deleted {
        let kept = highest.entry(bucket(id)).or_insert(version);
        *kept = version.max(*kept);
    }

    let raise = "INSERT INTO deleted_versions (bucket, version) VALUES (?1, ?2)
        ON CONFLICT (bucket) DO UPDATE SET version = greatest(deleted_versions.version, excluded.version)";
    let rows: Vec<_> = highest
        .into_iter()
        .map(|(bucket, version)| Vec::from(values![bucket, version]))
        .collect();
    sql.defer_each(raise, &rows).await
}

async fn base(sql: &Sql<'_>, id: ConversationId) -> Result<u64, Failure> {
    let read = "SELECT version FROM deleted_versions WHERE bucket = ?1";
    Ok(sql
        .optional(read, &values![bucket(id)], |row| row.take())
        .await?
        .unwrap_or(0))
}

/// The versions after which these new conversations begin.
pub async fn bases(
    sql: &Sql<'_>,
    ids: Vec<ConversationId>,
) -> Result<HashMap<ConversationId, u64>, Failure> {
    let mut reading = Vec::new();
    for id in &ids {
        reading.push(base(sql, *id));
    }
    let versions = sql.pipelined(reading).await?;
    Ok(ids.into_iter().zip(versions).collect())
}
