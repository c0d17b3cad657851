//! Issues, finds, rotates and revokes credentials. Each credential belongs to an agent or a user,
//! called its *owner*. A transaction locks the owner's row before it checks the owner's limits.
//!
//! A *session* is a short-lived credential that was obtained with another credential, its `parent`.
//! When one credential is used to create another, the first is called the *issuer* of the second
//! (the column `made_by`).

use std::collections::HashMap;

use muster_protocol::agents::account::{
    CredentialKind, CredentialOwner, SecretHash, StoredCredential,
};
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::CredentialId;
use muster_protocol::base::time::Timestamp;

use crate::StoreError;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::accounts::users;
use crate::tables::agents::credential_rows::{
    CREDENTIAL_COLUMNS, insert_credential, read_credential,
};
use crate::tables::owners::{self, lock_issuer, lock_user, owner_columns};
use crate::tables::realtime::apps;
use crate::tables::webhooks::removal;
use crate::tables::{agents, revocations};

/// Locks the owner's row, so that only one transaction at a time adds to the owner's resources.
async fn lock_owner(sql: &Sql<'_>, owner: CredentialOwner) -> Result<(), SqlFailure> {
    match owner {
        CredentialOwner::Agent(agent) => agents::lock(sql, agent).await,
        CredentialOwner::User(user) => lock_user(sql, user).await,
    }
}

/// Selects the credentials of the owner `?2` that are valid at the time `?1`. The condition matches
/// the index's definition exactly, so that a query does not visit revoked or expired credentials.
const LIVE: &str = "credentials INDEXED BY credentials_live WHERE revoked_at IS NULL
    AND coalesce(expires_at, 9223372036854775807) > ?1 AND coalesce(agent, user_id) = ?2";

fn owner_id(owner: CredentialOwner) -> [u8; 16] {
    match owner {
        CredentialOwner::Agent(agent) => *agent.as_bytes(),
        CredentialOwner::User(user) => *user.as_bytes(),
    }
}

/// Counts the valid credentials that share a limit with this new credential.
async fn count_live(sql: &Sql<'_>, new: &StoredCredential) -> Result<u64, SqlFailure> {
    let is_session = new.kind == CredentialKind::Session;
    let count = format!("SELECT count(*) FROM {LIVE} AND (kind = 'session') = ?3");
    let params = values![new.created_at, owner_id(new.owner), is_session];
    sql.count(&count, &params).await
}

/// Adds a credential, and returns the ids of any sessions that were revoked to make room for it.
///
/// An owner may have `live_max` valid sessions, plus `live_max` valid credentials of other kinds.
/// At the limit, adding a session revokes the oldest sessions, and adding any other kind fails with
/// `LimitReached`.
pub async fn create_credential(
    sql: &Sql<'_>,
    credential: &StoredCredential,
    hash: SecretHash,
    live_max: usize,
) -> Result<Vec<CredentialId>, SqlFailure> {
    lock_owner(sql, credential.owner).await?;
    lock_issuer(sql, credential.parent).await?;
    lock_issuer(sql, credential.issued_by).await?;

    let owner = owner_id(credential.owner);
    let is_session = credential.kind == CredentialKind::Session;
    let now = credential.created_at;
    let live_count = count_live(sql, credential).await?;

    let mut revoked = Vec::new();
    if live_count >= live_max as u64 {
        if !is_session {
            return Err(StoreError::LimitReached.into());
        }

        let excess = live_count - live_max as u64 + 1;
        let revoke = format!(
            "UPDATE credentials SET revoked_at = ?1 WHERE id IN (SELECT id FROM {LIVE} AND kind = 'session' ORDER BY id LIMIT ?3)
            RETURNING id"
        );
        revoked = sql
            .many(&revoke, &values![now, owner, excess], |row| row.take())
            .await?;
    }

    insert_credential(sql, credential, hash).await?;
    Ok(revoked)
}

/// Deletes the credentials, app keys and staff tokens that were revoked or expired before
/// `ended_before`. Returns the number of deleted credentials.
///
/// An expired credential is kept while a webhook exists that it, or a credential that it issued,
/// has created. Revoking the credential can then still delete that webhook.
pub async fn purge_credentials(
    sql: &Sql<'_>,
    ended_before: Timestamp,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let delete_app_keys = "DELETE FROM app_keys WHERE id IN (
        SELECT id FROM app_keys WHERE revoked_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED)";
    sql.execute(delete_app_keys, &values![ended_before, rows_max])
        .await?;

    let delete_staff_tokens = "DELETE FROM staff_tokens WHERE id IN (SELECT id FROM staff_tokens
        WHERE revoked_at < ?1 OR expires_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED)";
    sql.execute(delete_staff_tokens, &values![ended_before, rows_max])
        .await?;

    let delete_revocations = "DELETE FROM revocations WHERE id IN (
        SELECT id FROM revocations WHERE revoked_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED)";
    sql.execute(delete_revocations, &values![ended_before, rows_max])
        .await?;

    let delete_credentials = "WITH RECURSIVE needed (id) AS (
            SELECT made_by FROM webhooks WHERE made_by IS NOT NULL
            UNION SELECT c.made_by FROM needed JOIN credentials c ON c.id = needed.id WHERE c.made_by IS NOT NULL)
        DELETE FROM credentials WHERE id IN (SELECT id FROM credentials
        WHERE revoked_at < ?1 OR expires_at < ?1 AND (kind = 'session' OR id NOT IN (SELECT id FROM needed))
        LIMIT ?2 FOR UPDATE SKIP LOCKED) RETURNING id, made_by";
    let deleted: Vec<(CredentialId, Option<CredentialId>)> = sql
        .many(
            delete_credentials,
            &values![ended_before, rows_max],
            |row| Ok((row.take()?, row.take()?)),
        )
        .await?;

    let mut issuers = HashMap::new();
    for (id, issuer) in &deleted {
        if let Some(issuer) = issuer {
            issuers.insert(*id, *issuer);
        }
    }
    pass_keys_to_issuers(sql, &issuers).await?;
    Ok(deleted.len())
}

/// Gives the keys that each deleted credential has issued to that credential's own issuer, so that
/// [`live_keys_made_by`] still finds them.
async fn pass_keys_to_issuers(
    sql: &Sql<'_>,
    issuers_of_deleted: &HashMap<CredentialId, CredentialId>,
) -> Result<(), SqlFailure> {
    for (deleted, mut heir) in issuers_of_deleted {
        while let Some(issuer) = issuers_of_deleted.get(heir) {
            heir = issuer;
        }

        for transfer in [
            "UPDATE credentials SET made_by = ?1 WHERE made_by = ?2",
            "UPDATE app_keys SET made_by = ?1 WHERE made_by = ?2",
        ] {
            sql.defer(transfer, &values![*heir, *deleted]).await?;
        }
    }
    Ok(())
}

/// Returns the credential with this hash and, if an agent owns the credential, that agent.
pub async fn caller_by_hash(
    sql: &Sql<'_>,
    hash: SecretHash,
) -> Result<(StoredCredential, Option<Agent>), SqlFailure> {
    let query = format!(
        "SELECT * FROM (SELECT {CREDENTIAL_COLUMNS}, hash FROM credentials WHERE hash = ?1) c
        LEFT JOIN (SELECT {} FROM agents WHERE id = (SELECT agent FROM credentials WHERE hash = ?1)) a ON true",
        *agents::COLUMNS
    );
    let read = |row: &mut Row<'_>| {
        let credential = read_credential(row)?;
        // Compare the hash again in constant time. The database's index lookup is not a
        // constant-time comparison.
        if row.take::<SecretHash>()? != hash {
            return Err(StoreError::NotFound.into());
        }

        let agent = match credential.owner {
            CredentialOwner::Agent(_) => Some(agents::read_agent(row)?),
            CredentialOwner::User(_) => None,
        };
        Ok((credential, agent))
    };

    let (credential, agent) = sql
        .many_with(&query, &values![hash.as_bytes()], read)
        .await?
        .pop()
        .ok_or(StoreError::NotFound)?;

    if let CredentialOwner::User(user) = credential.owner {
        owners::require_active(sql, user).await?;
    }
    Ok((credential, agent))
}

/// Returns all credentials of an owner, newest first.
pub async fn credentials_of(
    sql: &Sql<'_>,
    owner: CredentialOwner,
) -> Result<Vec<StoredCredential>, SqlFailure> {
    let (agent, user) = owner_columns(owner);
    let list = format!(
        "SELECT {CREDENTIAL_COLUMNS} FROM credentials WHERE agent = ?1 OR user_id = ?2 ORDER BY id DESC"
    );
    sql.many(&list, &values![agent, user], read_credential)
        .await
}

/// Returns the credentials that were revoked, or whose user was suspended, at or after `since`,
/// oldest first.
pub async fn credentials_ended_since(
    sql: &Sql<'_>,
    since: Timestamp,
    after: Option<CredentialId>,
    limit: usize,
) -> Result<Vec<(Timestamp, CredentialId)>, SqlFailure> {
    // The other tables are included, because connections depend on their ids too.
    let list = format!(
        "SELECT revoked_at, id FROM credentials WHERE (revoked_at, id) > (?1, ?2)
        UNION ALL SELECT revoked_at, id FROM app_keys WHERE (revoked_at, id) > (?1, ?2)
        UNION ALL SELECT revoked_at, id FROM staff_tokens WHERE (revoked_at, id) > (?1, ?2)
        UNION ALL SELECT revoked_at, id FROM revocations WHERE (revoked_at, id) > (?1, ?2)
        UNION ALL SELECT suspended_at, id FROM {} WHERE (suspended_at, id) > (?1, ?2)
        ORDER BY revoked_at, id LIMIT ?3",
        users::SUSPENDED_CREDENTIALS
    );

    let after = after.map_or([0; 16], |after| *after.as_bytes());
    sql.many(&list, &values![since, after, limit], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// Revokes a credential and deletes the webhooks that were created with it. Returns the ids of all
/// revoked credentials.
///
/// The sessions and keys that the credential has issued are revoked too, recursively. For a user's
/// token, this happens only if `include_derived` is set.
pub async fn revoke_credential(
    sql: &Sql<'_>,
    owner: CredentialOwner,
    id: CredentialId,
    now: Timestamp,
    include_derived: bool,
) -> Result<Vec<CredentialId>, SqlFailure> {
    let (agent, user) = owner_columns(owner);
    let revoke = "UPDATE credentials SET revoked_at = coalesce(revoked_at, ?1)
        WHERE id = ?2 AND (agent = ?3 OR user_id = ?4) RETURNING kind";
    let read_kind = |row: &mut Row<'_>| row.parse_name(CredentialKind::parse);
    let kind = sql
        .one(revoke, &values![now, id, agent, user], read_kind)
        .await?;
    let is_recursive = include_derived || kind != CredentialKind::UserToken;
    let mut revoked = vec![id];

    // Revoke the credentials that this credential issued, then the credentials that those issued,
    // and so on, with one statement for each level. This also catches a credential that another
    // transaction is creating right now. The statement that revokes its issuer has to wait until
    // that transaction commits, so the statement for the next level sees the new credential.
    let mut generation = vec![id];
    while !generation.is_empty() {
        let issuer_ids = Value::ids(generation.iter().copied());
        let params = std::slice::from_ref(&issuer_ids);
        let count = removal::remove_webhooks(sql, "made_by = ANY(?1)", params).await?;
        if count > 0 {
            tracing::warn!(credential = %id, count, "revoking a credential removes its webhooks");
        }

        if !is_recursive {
            break;
        }

        let revoke_issued =
            "UPDATE credentials SET revoked_at = ?1 WHERE (parent = ANY(?2) OR made_by = ANY(?2))
            AND revoked_at IS NULL RETURNING id";
        generation = sql
            .many(revoke_issued, &[now.into(), issuer_ids], |row| row.take())
            .await?;
        revoked.extend(&generation);
    }

    if include_derived {
        revoked.extend(apps::revoke_keys_made_by(sql, id, now).await?);
    }
    Ok(revoked)
}

/// What an issuer has created, directly or indirectly.
#[derive(Default)]
pub struct MadeKeys {
    /// The credentials and app keys that still work.
    pub live: Vec<CredentialId>,
    /// The credentials that have expired or were revoked.
    pub ended: Vec<CredentialId>,
}

/// Returns only the keys of [`keys_made_by`] that still work.
pub async fn live_keys_made_by(
    sql: &Sql<'_>,
    id: CredentialId,
    now: Timestamp,
) -> Result<Vec<CredentialId>, SqlFailure> {
    Ok(keys_made_by(sql, id, now).await?.live)
}

/// Returns the credentials and app keys that this issuer has created, directly or indirectly. The
/// search continues through ended credentials, whose keys can outlive them.
pub async fn keys_made_by(
    sql: &Sql<'_>,
    id: CredentialId,
    now: Timestamp,
) -> Result<MadeKeys, SqlFailure> {
    let select_app_keys =
        "SELECT id FROM app_keys WHERE made_by = ANY(?1) AND revoked_at IS NULL ORDER BY id";
    let select_issued = "SELECT id, revoked_at IS NULL, expires_at FROM credentials
        WHERE made_by = ANY(?1) AND kind <> 'session' ORDER BY id";

    let mut keys = MadeKeys::default();
    let mut generation = vec![id];
    while !generation.is_empty() {
        let issuer_ids = [Value::ids(generation.drain(..))];
        let app_keys: Vec<CredentialId> = sql
            .many(select_app_keys, &issuer_ids, |row| row.take())
            .await?;
        keys.live.extend(app_keys);

        let issued: Vec<(CredentialId, bool, Option<Timestamp>)> = sql
            .many(select_issued, &issuer_ids, |row| {
                Ok((row.take()?, row.take()?, row.take()?))
            })
            .await?;

        for (key, is_unrevoked, expires_at) in issued {
            generation.push(key);
            if is_unrevoked && expires_at.is_none_or(|end| end > now) {
                keys.live.push(key);
            } else {
                keys.ended.push(key);
            }
        }
    }
    Ok(keys)
}

async fn issuer_of(
    sql: &Sql<'_>,
    credential: CredentialId,
) -> Result<Option<CredentialId>, SqlFailure> {
    sql.one(
        "SELECT made_by FROM credentials WHERE id = ?1",
        &values![credential],
        |row| row.take(),
    )
    .await
}

/// Adds a credential's successor, and revokes the credential. Returns the successor and the revoked
/// ids.
pub async fn rotate_credential(
    sql: &Sql<'_>,
    old_id: CredentialId,
    successor: StoredCredential,
    hash: SecretHash,
) -> Result<(StoredCredential, Vec<CredentialId>), SqlFailure> {
    let successor = add_successor(sql, old_id, successor, hash).await?;
    let revoked =
        revoke_credential(sql, successor.owner, old_id, successor.created_at, false).await?;
    Ok((successor, revoked))
}

/// Adds a credential's successor, and makes the credential and its sessions expire at `ends_at`.
pub async fn rotate_with_overlap(
    sql: &Sql<'_>,
    old_id: CredentialId,
    successor: StoredCredential,
    hash: SecretHash,
    ends_at: Timestamp,
    live_max: usize,
) -> Result<StoredCredential, SqlFailure> {
    lock_owner(sql, successor.owner).await?;
    if count_live(sql, &successor).await? >= live_max as u64 {
        return Err(StoreError::LimitReached.into());
    }
    let successor = add_successor(sql, old_id, successor, hash).await?;

    // Open connections know only the earlier expiry time. The nodes learn the new one from these
    // revocations.
    revocations::record(sql, old_id, ends_at).await?;
    let shorten = "UPDATE credentials SET expires_at = ?2 WHERE (id = ?1 OR parent = ?1)
        AND revoked_at IS NULL AND (expires_at IS NULL OR expires_at > ?2) RETURNING id";
    let shortened: Vec<CredentialId> = sql
        .many(shorten, &values![old_id, ends_at], |row| row.take())
        .await?;
    for session in shortened.into_iter().filter(|id| *id != old_id) {
        revocations::record(sql, session, ends_at).await?;
    }
    Ok(successor)
}

/// Adds a credential that has the same issuer as the old credential, and takes over everything that
/// the old credential has issued.
async fn add_successor(
    sql: &Sql<'_>,
    old_id: CredentialId,
    successor: StoredCredential,
    hash: SecretHash,
) -> Result<StoredCredential, SqlFailure> {
    // First lock the old credential's issuer. Otherwise, a concurrent rotation of the issuer would
    // miss the successor that is added here. Such a rotation may also replace the issuer after its
    // id has been read but before it is locked. So repeat until the locked credential is still the
    // issuer.
    let mut made_by = issuer_of(sql, old_id).await?;
    let mut locked_issuer = None;
    while made_by != locked_issuer {
        sql.lock(
            "SELECT 1 FROM credentials WHERE id = ?1 FOR SHARE",
            &values![made_by],
        )
        .await?;
        locked_issuer = made_by;
        made_by = issuer_of(sql, old_id).await?;
    }

    let lock_if_unrevoked =
        "SELECT 1 FROM credentials WHERE id = ?1 AND revoked_at IS NULL FOR NO KEY UPDATE";
    if !sql.exists(lock_if_unrevoked, &values![old_id]).await? {
        return Err(StoreError::NotFound.into());
    }

    // A second successor would inherit the end of the overlap as its expiry time.
    if revocations::time_of(sql, old_id).await?.is_some() {
        let refusal = Refusal::invalid(
            "this key has already been rotated, and works only until its overlap ends. Rotate the new key instead",
        );
        return Err(StoreError::Refused(Box::new(refusal)).into());
    }

    let successor = StoredCredential {
        issued_by: made_by,
        ..successor
    };
    insert_credential(sql, &successor, hash).await?;
    for transfer in [
        "UPDATE credentials SET made_by = ?1 WHERE made_by = ?2",
        "UPDATE webhooks SET made_by = ?1 WHERE made_by = ?2",
        "UPDATE app_keys SET made_by = ?1 WHERE made_by = ?2",
    ] {
        sql.execute(transfer, &values![successor.id, old_id])
            .await?;
    }
    Ok(successor)
}
