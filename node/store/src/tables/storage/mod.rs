//! Tracks how many bytes each user stores, for storage quotas.
//!
//! `storage_usage.bytes` is the result of the last full recount, plus the bytes that nodes have
//! reported since. `due_at` is the time of the next recount, and `earliest_at` is the earliest time
//! at which a recount is allowed. When the owner's data changes, `due_at` is set to `earliest_at`.

mod counting;

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::end_user_quota::EndUserUsage;
use muster_protocol::tasks::record::trigger::Stranger;
use smol_str::SmolStr;

use crate::sql::{Dialect, Row, Sql, SqlFailure, transaction, values};
use crate::types::{QuotaOwner, StorageRecount, StorageTotals, StorageUsage};
use crate::{Store, StoreResult};

/// The key under which data without an owner is counted.
pub const OWNERLESS: UserId = UserId::from_bytes([0; 16]);

/// The SQL expression for the user whose storage quota is charged for the instances of the class
/// `c`. A class defines a hosted agent, which is a long-lived object such as a chat room.
///
/// If the class can be used without a credential, anybody can create instances of it. No user is
/// charged then, and the value is NULL.
const CLASS_OWNER: &str = "CASE WHEN c.needs_credential OR c.access_min > 0
    THEN coalesce((SELECT id FROM users WHERE id = c.owner), (SELECT a.owner FROM agents a WHERE a.id = c.owner)) END";

fn owner_key(owner: QuotaOwner) -> UserId {
    owner.unwrap_or(OWNERLESS)
}

async fn add_bytes(sql: &Sql<'_>, added: &BTreeMap<QuotaOwner, u64>) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO storage_usage (owner, bytes) VALUES (?1, ?2) ON CONFLICT (owner)
        DO UPDATE SET bytes = storage_usage.bytes + excluded.bytes, due_at = storage_usage.earliest_at";
    let rows: Vec<_> = added
        .iter()
        .map(|(owner, bytes)| Vec::from(values![owner_key(*owner), *bytes]))
        .collect();
    sql.execute_for_each(upsert, &rows).await.map(drop)
}

/// Stores the result of a recount, or deletes the row if the user no longer exists.
async fn save_recount(
    sql: &Sql<'_>,
    owner: QuotaOwner,
    count: StorageRecount,
) -> Result<(), SqlFailure> {
    if owner.is_some()
        && !sql
            .exists("SELECT 1 FROM users WHERE id = ?1", &values![owner])
            .await?
    {
        return sql
            .execute(
                "DELETE FROM storage_usage WHERE owner = ?1",
                &values![owner],
            )
            .await
            .map(drop);
    }

    // Bytes that were added during the recount are preserved. If two recounts run at once, only the
    // first to finish is stored.
    let update = "UPDATE storage_usage SET bytes = bytes - ?2 + ?4, counted_at = greatest(?5, counted_at + 1), earliest_at = ?6,
            due_at = CASE WHEN due_at = earliest_at THEN ?6::bigint ELSE ?7::bigint END
        WHERE owner = ?1 AND counted_at = ?3";
    let StorageRecount {
        before,
        bytes,
        at,
        earliest_at,
        due_at,
    } = count;

    sql.execute(
        update,
        &values![
            owner_key(owner),
            before.bytes,
            before.counted_at,
            bytes,
            at,
            earliest_at,
            due_at
        ],
    )
    .await
    .map(drop)
}

async fn totals(sql: &Sql<'_>, quota: u64) -> Result<StorageTotals, SqlFailure> {
    let size = match sql.dialect() {
        Dialect::Sqlite => "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size",
        Dialect::Postgres => "SELECT pg_database_size(current_database())",
    };
    let totals = format!(
        "SELECT coalesce(sum(bytes) FILTER (WHERE owner <> ?1), 0)::bigint, coalesce(sum(bytes) FILTER (WHERE owner = ?1), 0)::bigint,
            count(*) FILTER (WHERE owner <> ?1 AND bytes >= ?2 AND ?2 > 0), ({size}) FROM storage_usage"
    );

    let read = |row: &mut Row<'_>| {
        Ok(StorageTotals {
            owned_bytes: row.take()?,
            ownerless_bytes: row.take()?,
            users_at_quota: row.take()?,
            store_bytes: row.take()?,
        })
    };
    sql.one(&totals, &values![OWNERLESS, quota], read).await
}

impl Store {
    pub async fn stored_bytes(&self, owner: QuotaOwner) -> StoreResult<u64> {
        const READ: &str = "SELECT coalesce(max(bytes), 0) FROM storage_usage WHERE owner = ?1";
        self.read(transaction!(|sql| sql
            .count(READ, &values![owner_key(owner)])
            .await))
            .await
    }

    /// Adds bytes to these owners' totals, and moves each owner's next recount to an earlier time.
    pub async fn add_usage(&self, added: BTreeMap<QuotaOwner, u64>) -> StoreResult<()> {
        self.write(transaction!(|sql| add_bytes(sql, &added).await))
            .await
    }

    /// Returns the owner whose recount is most overdue.
    pub async fn owner_to_count(&self, now: Timestamp) -> StoreResult<Option<QuotaOwner>> {
        const DUE: &str = "SELECT nullif(owner, ?2) FROM storage_usage WHERE due_at <= ?1 ORDER BY due_at LIMIT 1";
        self.read(transaction!(|sql| sql
            .optional(DUE, &values![now, OWNERLESS], |row| row.take())
            .await))
            .await
    }

    /// Begins a recount, and keeps other nodes from starting one for this owner before `until`.
    pub async fn begin_count(
        &self,
        owner: QuotaOwner,
        until: Timestamp,
    ) -> StoreResult<StorageUsage> {
        // Set `due_at` to 1 ms after `earliest_at`, as a marker. Any change to the owner's data
        // makes the two columns equal again. `save_recount` later compares them to find out whether
        // the data changed during the recount.
        const BEGIN: &str = "UPDATE storage_usage SET earliest_at = ?2, due_at = ?2::bigint + 1 WHERE owner = ?1 RETURNING bytes, counted_at";
        let read = |row: &mut Row<'_>| {
            Ok(StorageUsage {
                bytes: row.take()?,
                counted_at: row.take()?,
            })
        };
        self.write(transaction!(|sql| sql
            .one(BEGIN, &values![owner_key(owner), until], read)
            .await))
            .await
    }

    /// Adds up the sizes of all of an owner's rows, except those of [`Self::count_stranger_bytes`].
    pub async fn count_bytes(&self, owner: QuotaOwner) -> StoreResult<u64> {
        Box::pin(counting::count_owner_bytes(self, owner)).await
    }

    /// Adds up the sizes of an owner's tasks that handle other owners' messages, offers and votes.
    pub async fn count_stranger_bytes(
        &self,
        owner: QuotaOwner,
    ) -> StoreResult<HashMap<Stranger, u64>> {
        Box::pin(counting::count_stranger_bytes(self, owner)).await
    }

    /// Measures the turns of one end user. This includes the tasks that a protocol endpoint has
    /// created for the end user outside a conversation.
    pub async fn end_user_usage(
        &self,
        client: AgentId,
        end_user: String,
    ) -> StoreResult<EndUserUsage> {
        Box::pin(counting::count_end_user_usage(self, client, &end_user)).await
    }

    pub async fn save_count(&self, owner: QuotaOwner, count: StorageRecount) -> StoreResult<()> {
        self.write(transaction!(|sql| save_recount(sql, owner, count).await))
            .await
    }

    pub async fn usage_totals(&self, user_quota: u64) -> StoreResult<StorageTotals> {
        self.read(transaction!(|sql| totals(sql, user_quota).await))
            .await
    }

    pub async fn quota_owner_of_class(&self, class: SmolStr) -> StoreResult<QuotaOwner> {
        let query = format!("SELECT (SELECT {CLASS_OWNER} FROM hosted_classes c WHERE class = ?1)");
        self.read(transaction!(|sql| sql
            .one(&query, &values![class.as_str()], |row| row.take())
            .await))
            .await
    }
}
