//! The table `revocations`, which says when a console session, an erased end user's tokens or a
//! rotated key stop working.
//!
//! The module `accounts::credentials` purges these rows and finds the recent ones, together with all
//! other revoked credentials.

use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::time::Timestamp;

use crate::sql::{Sql, SqlFailure, values};

pub async fn record(sql: &Sql<'_>, id: CredentialId, at: Timestamp) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO revocations (id, revoked_at) VALUES (?1, ?2)
        ON CONFLICT (id) DO UPDATE SET revoked_at = greatest(revocations.revoked_at, excluded.revoked_at)";
    sql.execute(upsert, &values![id, at]).await.map(drop)
}

pub async fn time_of(sql: &Sql<'_>, id: CredentialId) -> Result<Option<Timestamp>, SqlFailure> {
    let select = "SELECT revoked_at FROM revocations WHERE id = ?1";
    sql.optional(select, &values![id], |row| row.take()).await
}
