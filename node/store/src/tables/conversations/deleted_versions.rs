//! Remembers the last versions of deleted conversations. If a deleted conversation's name is used
//! again, the new conversation gets the same id. It must then avoid the version numbers that
//! clients have already seen for that id.
//!
//! One row covers all ids that have the same first two bytes. The table's size is therefore
//! bounded, and it reveals nothing about any user.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::ids::ConversationId;

use crate::sql::{Sql, SqlFailure, values};

fn bucket(id: ConversationId) -> u32 {
    let [first, second, ..] = *id.as_bytes();
    u16::from_be_bytes([first, second]).into()
}

pub async fn record_deleted(
    sql: &Sql<'_>,
    deleted: Vec<(ConversationId, u64)>,
) -> Result<(), SqlFailure> {
    let mut highest_by_bucket = BTreeMap::new();
    for (id, version) in deleted {
        let highest_version = highest_by_bucket.entry(bucket(id)).or_insert(version);
        *highest_version = version.max(*highest_version);
    }

    let upsert = "INSERT INTO deleted_versions (bucket, version) VALUES (?1, ?2)
        ON CONFLICT (bucket) DO UPDATE SET version = greatest(deleted_versions.version, excluded.version)";
    let rows: Vec<_> = highest_by_bucket
        .into_iter()
        .map(|(bucket, version)| Vec::from(values![bucket, version]))
        .collect();
    sql.defer_each(upsert, &rows).await
}

async fn base_version(sql: &Sql<'_>, id: ConversationId) -> Result<u64, SqlFailure> {
    let query = "SELECT version FROM deleted_versions WHERE bucket = ?1";
    Ok(sql
        .optional(query, &values![bucket(id)], |row| row.take())
        .await?
        .unwrap_or(0))
}

/// Returns a base version for each new conversation. The conversation must use only higher version
/// numbers, because a deleted conversation with the same id may have used the lower ones.
pub async fn base_versions(
    sql: &Sql<'_>,
    ids: Vec<ConversationId>,
) -> Result<HashMap<ConversationId, u64>, SqlFailure> {
    let mut reads = Vec::new();
    for id in &ids {
        reads.push(base_version(sql, *id));
    }
    let versions = sql.pipelined(reads).await?;
    Ok(ids.into_iter().zip(versions).collect())
}
