//! Helpers for rows that belong to a user or an agent. Some convert the columns that name the
//! owner. Others lock and check an account before something is added to it.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};

use crate::StoreError;
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, values};
use crate::types::AccountId;

/// Reads an owner from an agent column and a user column, of which one is set.
pub fn read_owner(row: &mut Row<'_>) -> Result<CredentialOwner, SqlFailure> {
    match (
        row.take::<Option<AgentId>>()?,
        row.take::<Option<UserId>>()?,
    ) {
        (Some(agent), _) => Ok(CredentialOwner::Agent(agent)),
        (None, Some(user)) => Ok(CredentialOwner::User(user)),
        (None, None) => Err(damaged_row_error()),
    }
}

/// The inverse of [`read_owner`].
pub const fn owner_columns(owner: CredentialOwner) -> (Option<AgentId>, Option<UserId>) {
    match owner {
        CredentialOwner::Agent(agent) => (Some(agent), None),
        CredentialOwner::User(user) => (None, Some(user)),
    }
}

/// Locks a user's row, so that only one transaction at a time adds to the user's resources.
pub async fn lock_user(sql: &Sql<'_>, user: UserId) -> Result<(), SqlFailure> {
    sql.lock(
        "SELECT 1 FROM users WHERE id = ?1 FOR NO KEY UPDATE",
        &values![user],
    )
    .await
}

/// Locks the credential with which the caller is creating something, so that a concurrent
/// revocation of the credential cannot miss the new row. Fails with `NotFound` if the credential
/// has been revoked. A staff member's id has no row, and is accepted.
pub async fn lock_issuer(sql: &Sql<'_>, issuer: Option<CredentialId>) -> Result<(), SqlFailure> {
    let Some(issuer) = issuer else { return Ok(()) };
    let lock = "SELECT revoked_at IS NOT NULL FROM credentials WHERE id = ?1 FOR SHARE";
    let is_revoked = sql
        .optional(lock, &values![issuer], |row| row.take::<bool>())
        .await?;
    if is_revoked == Some(true) {
        return Err(StoreError::NotFound.into());
    }
    Ok(())
}

/// Fails with `Suspended` if the user is suspended.
pub async fn require_active(sql: &Sql<'_>, id: UserId) -> Result<(), SqlFailure> {
    let is_suspended = sql
        .exists(
            "SELECT 1 FROM users WHERE id = ?1 AND suspended_at IS NOT NULL",
            &values![id],
        )
        .await?;
    if is_suspended {
        Err(StoreError::Suspended.into())
    } else {
        Ok(())
    }
}

/// Fails with `NotFound` if the account or its owner is being erased, so that the account cannot be
/// reactivated.
pub async fn require_no_pending_erasure(
    sql: &Sql<'_>,
    account: AccountId,
) -> Result<(), SqlFailure> {
    let pending = "SELECT 1 FROM erasures WHERE kind <> 'end_user' AND id IN (?1, (SELECT owner FROM agents WHERE agents.id = ?1))";
    if sql.exists(pending, &values![account]).await? {
        Err(StoreError::NotFound.into())
    } else {
        Ok(())
    }
}
