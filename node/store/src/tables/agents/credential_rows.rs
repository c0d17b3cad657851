//! Converts between a credential and its row. The rest of the code for credentials is in
//! [`crate::tables::accounts`], which depends on this module. The conversion is kept with the
//! agents, because an agent is created together with its first key.

use muster_protocol::agents::account::{CredentialKind, Scopes, SecretHash, StoredCredential};

use crate::sql::pages::placeholders;
use crate::sql::{Row, Sql, SqlFailure, values};
use crate::tables::owners::{owner_columns, read_owner};

pub const CREDENTIAL_COLUMNS: &str =
    "id, kind, agent, user_id, label, scopes, created_at, expires_at, revoked_at, parent, made_by";

pub fn read_credential(row: &mut Row<'_>) -> Result<StoredCredential, SqlFailure> {
    Ok(StoredCredential {
        id: row.take()?,
        kind: row.parse_name(CredentialKind::parse)?,
        owner: read_owner(row)?,
        label: row.take()?,
        scopes: Scopes::from_bits(row.take()?),
        created_at: row.take()?,
        expires_at: row.take()?,
        revoked_at: row.take()?,
        parent: row.take()?,
        issued_by: row.take()?,
    })
}

/// Inserts a credential without checking limits.
pub async fn insert_credential(
    sql: &Sql<'_>,
    credential: &StoredCredential,
    hash: SecretHash,
) -> Result<(), SqlFailure> {
    let (agent, user) = owner_columns(credential.owner);
    let columns = format!("{CREDENTIAL_COLUMNS}, hash");
    let insert = format!(
        "INSERT INTO credentials ({columns}) VALUES ({})",
        placeholders(&columns)
    );

    let values = values![
        credential.id,
        credential.kind.as_str(),
        agent,
        user,
        credential.label.as_ref(),
        credential.scopes.bits(),
        credential.created_at,
        credential.expires_at,
        credential.revoked_at,
        credential.parent,
        credential.issued_by,
        hash.as_bytes(),
    ];
    sql.execute(&insert, &values).await?;
    Ok(())
}
