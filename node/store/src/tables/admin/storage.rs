//! The console's list of users, ordered by the number of bytes that they store.

use muster_protocol::admin::stored::{StorageRow, StoredRow};

use super::AdminPageResult;
use super::select::AdminSelect;
use crate::sql::{Row, Sql};
use crate::tables::storage::OWNERLESS;
use crate::types::AdminQuery;

pub async fn owners(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("storage_usage s LEFT JOIN users u ON u.id = s.owner");
    // The row with the id `OWNERLESS` counts the data of the agents that belong to no user.
    select.and_if_some("u.id IS NOT NULL OR s.owner = ?", Some(OWNERLESS));
    select.and_if_some("s.owner = ?", query.filter.user);
    select.search(&query.filter, "s.owner = ?", &["u.name"]);
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Storage(StorageRow {
            user_id: row.take()?,
            name: row.take()?,
            stored_bytes: row.take()?,
            counted_at: row.take()?,
            quota_bytes: None,
        }))
    };

    select
        .page_by_offset(
            sql,
            "s.bytes DESC, s.owner",
            &query.page,
            "u.id, u.name, s.bytes, nullif(s.counted_at, 0)",
            read,
        )
        .await
}
