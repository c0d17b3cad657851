//! Credentials. Per-owner limits are checked under a lock on the owner's row.

use std::collections::HashSet;

use async_trait::async_trait;
use muster_actors::ports::store::{
    AccountStore, BlockedPairs, CapabilitySearch, Page, PageRequest, StoreError, StoreResult,
    Suspension,
};
use muster_protocol::agents::account::{
    Credential, CredentialKind, Owner, Scopes, SecretHash, User,
};
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::Query;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;

use super::{agents, apps, users};
use crate::SqlStore;
use crate::sql::pages::marks;
use crate::sql::row::broken;
use crate::sql::{Failure, Row, Sql, Value, transaction, values};

/// Stores the operator's hash unless one exists; returns the stored hash.
pub async fn operator_hash(sql: &Sql<'_>, first: SecretHash) -> Result<SecretHash, Failure> {
    let keep =
        "INSERT INTO meta (key, value) VALUES ('operator_hash', ?1) ON CONFLICT (key) DO NOTHING";
    sql.execute(keep, &values![first.as_bytes()]).await?;
    sql.one(
        "SELECT value FROM meta WHERE key = 'operator_hash'",
        &[],
        |row| row.take(),
    )
    .await
}

pub async fn check(sql: &Sql<'_>, now: Timestamp) -> Result<(), Failure> {
    let write = "INSERT INTO meta (key, value) VALUES ('checked_at', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";
    sql.execute(write, &values![&now.unix_ms().to_be_bytes()])
        .await?;
    Ok(())
}

const CREDENTIAL_COLUMNS: &str =
    "id, kind, agent, user_id, label, scopes, created_at, expires_at, revoked_at, parent, made_by";

fn read_credential(row: &mut Row<'_>) -> Result<Credential, Failure> {
    Ok(Credential {
        id: row.take()?,
        kind: row.named(CredentialKind::parse)?,
        owner: read_owner(row)?,
        label: row.take()?,
        scopes: Scopes::from_bits(row.take()?),
        created_at: row.take()?,
        expires_at: row.take()?,
        revoked_at: row.take()?,
        parent: row.take()?,
        made_by: row.take()?,
    })
}

/// Reads an owner from an agent column and a user column, of which one is set.
pub fn read_owner(row: &mut Row<'_>) -> Result<Owner, Failure> {
    match (
        row.take::<Option<AgentId>>()?,
        row.take::<Option<UserId>>()?,
    ) {
        (Some(agent), _) => Ok(Owner::Agent(agent)),
        (None, Some(user)) => Ok(Owner::User(user)),
        (None, None) => Err(broken()),
    }
}

/// The inverse of [`read_owner`].
pub const fn owner_columns(owner: Owner) -> (Option<AgentId>, Option<UserId>) {
    match owner {
        Owner::Agent(agent) => (Some(agent), None),
        Owner::User(user) => (None, Some(user)),
    }
}

/// Locks the issuing credential, so that a concurrent revocation cannot miss what this transaction
/// creates. Not found if it is no longer live.
pub async fn lock_issuer(sql: &Sql<'_>, maker: Option<CredentialId>) -> Result<(), Failure> {
    let Some(maker) = maker else { return Ok(()) };
    let live = "SELECT 1 FROM credentials WHERE id = ?1 AND revoked_at IS NULL FOR SHARE";
    if sql.exists(live, &values![maker]).await? {
        Ok(())
    } else {
        Err(StoreError::NotFound.into())
    }
}

/// Inserts a credential without checking limits.
pub async fn insert_credential(
    sql: &Sql<'_>,
    credential: &Credential,
    hash: SecretHash,
) -> Result<(), Failure> {
    let (agent, user) = owner_columns(credential.owner);
    let columns = format!("{CREDENTIAL_COLUMNS}, hash");
    let insert = format!(
        "INSERT INTO credentials ({columns}) VALUES ({})",
        marks(&columns)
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
        credential.made_by,
        hash.as_bytes(),
    ];
    sql.execute(&insert, &values).await?;
    Ok(())
}

/// Serializes additions to an owner's resources.
async fn lock_owner(sql: &Sql<'_>, owner: Owner) -> Result<(), Failure> {
    match owner {
        Owner::Agent(agent) => agents::lock(sql, agent).await,
        Owner::User(user) => lock_user(sql, user).await,
    }
}

/// [`lock_owner`] for a user.
pub async fn lock_user(sql: &Sql<'_>, user: UserId) -> Result<(), Failure> {
    sql.lock(
        "SELECT 1 FROM users WHERE id = ?1 FOR NO KEY UPDATE",
        &values![user],
    )
    .await
}

/// Adds a credential; returns the sessions evicted to make room.
pub async fn create_credential(
    sql: &Sql<'_>,
    credential: &Credential,
    hash: SecretHash,
    live_max: usize,
) -> Result<Vec<CredentialId>, Failure> {
    lock_owner(sql, credential.owner).await?;
    lock_issuer(sql, credential.parent).await?;
    lock_issuer(sql, credential.made_by).await?;
    let (agent, user) = owner_columns(credential.owner);
    let is_session = credential.kind == CredentialKind::Session;
    let now = credential.created_at;

    // Written exactly as in the index, so that ended credentials are not visited.
    const LIVE: &str = "credentials INDEXED BY credentials_live WHERE revoked_at IS NULL
        AND coalesce(expires_at, 9223372036854775807) > ?1 AND coalesce(agent, user_id) = ?2";
    let owner = agent
        .map(|agent| *agent.as_bytes())
        .or(user.map(|user| *user.as_bytes()));
    let counting = format!("SELECT count(*) FROM {LIVE} AND (kind = 'session') = ?3");
    let live = sql
        .count(&counting, &values![now, owner, is_session])
        .await?;
    let mut revoked = Vec::new();
    if live >= live_max as u64 {
        if !is_session {
            return Err(StoreError::LimitReached.into());
        }

        let over = live - live_max as u64 + 1;
        let revoke = format!(
            "UPDATE credentials SET revoked_at = ?1 WHERE id IN (SELECT id FROM {LIVE} AND kind = 'session' ORDER BY id LIMIT ?3)
            RETURNING id"
        );
        revoked = sql
            .many(&revoke, &values![now, owner, over], |row| row.take())
            .await?;
    }

    insert_credential(sql, credential, hash).await?;
    Ok(revoked)
}

/// Deletes credentials that ended before the cutoff, and their webhooks.
pub async fn purge_credentials(
    sql: &Sql<'_>,
    ended_before: Timestamp,
    rows_max: usize,
) -> Result<usize, Failure> {
    let webhooks = "DELETE FROM webhooks WHERE id IN (
        SELECT id FROM webhooks WHERE ends_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED)";
    sql.execute(webhooks, &values![ended_before, rows_max])
        .await?;
    let keys = "DELETE FROM app_keys WHERE id IN (
        SELECT id FROM app_keys WHERE revoked_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED)";
    sql.execute(keys, &values![ended_before, rows_max]).await?;

    let credentials = "DELETE FROM credentials WHERE id IN (SELECT id FROM credentials
        WHERE revoked_at < ?1 OR expires_at < ?1 LIMIT ?2 FOR UPDATE SKIP LOCKED)";
    sql.execute(credentials, &values![ended_before, rows_max])
        .await
}

/// A credential and, if an agent owns it, that agent.
pub async fn caller_by_hash(
    sql: &Sql<'_>,
    hash: SecretHash,
) -> Result<(Credential, Option<Agent>), Failure> {
    let query = format!(
        "SELECT * FROM (SELECT {CREDENTIAL_COLUMNS}, hash FROM credentials WHERE hash = ?1) c
        LEFT JOIN (SELECT {} FROM agents WHERE id = (SELECT agent FROM credentials WHERE hash = ?1)) a ON true",
        *agents::COLUMNS
    );
    let read = |row: &mut Row<'_>| {
        let credential = read_credential(row)?;
        // The index lookup is not constant-time; this comparison is.
        if row.take::<SecretHash>()? != hash {
            return Err(StoreError::NotFound.into());
        }
        let agent = matches!(credential.owner, Owner::Agent(_))
            .then(|| agents::read_agent(row))
            .transpose()?;
        Ok((credential, agent))
    };

    let (credential, agent) = sql
        .many_with(&query, &values![hash.as_bytes()], read)
        .await?
        .pop()
        .ok_or(StoreError::NotFound)?;
    if let Owner::User(user) = credential.owner {
        users::require_active(sql, user).await?;
    }
    Ok((credential, agent))
}

/// All credentials of an owner, newest first.
pub async fn credentials_of(sql: &Sql<'_>, owner: Owner) -> Result<Vec<Credential>, Failure> {
    let (agent, user) = owner_columns(owner);
    let list = format!(
        "SELECT {CREDENTIAL_COLUMNS} FROM credentials WHERE agent = ?1 OR user_id = ?2 ORDER BY id DESC"
    );
    sql.many(&list, &values![agent, user], read_credential)
        .await
}

/// Credentials revoked or suspended at or after `since`, oldest first.
pub async fn credentials_ended_since(
    sql: &Sql<'_>,
    since: Timestamp,
    after: Option<CredentialId>,
    limit: usize,
) -> Result<Vec<(Timestamp, CredentialId)>, Failure> {
    // App keys are included, because they also authenticate connections.
    let list = format!(
        "SELECT revoked_at, id FROM credentials WHERE (revoked_at, id) > (?1, ?2)
        UNION ALL SELECT revoked_at, id FROM app_keys WHERE (revoked_at, id) > (?1, ?2)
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

/// Revokes a credential with its sessions and the keys it issued, and deletes their webhooks. What
/// a user's token issued is revoked only if `derived` is set.
pub async fn revoke_credential(
    sql: &Sql<'_>,
    owner: Owner,
    id: CredentialId,
    now: Timestamp,
    derived: bool,
) -> Result<Vec<CredentialId>, Failure> {
    let (agent, user) = owner_columns(owner);
    let revoke = "UPDATE credentials SET revoked_at = coalesce(revoked_at, ?1)
        WHERE id = ?2 AND (agent = ?3 OR user_id = ?4) RETURNING kind";
    let named = |row: &mut Row<'_>| row.named(CredentialKind::parse);
    let kind = sql
        .one(revoke, &values![now, id, agent, user], named)
        .await?;
    let takes_along = derived || kind != CredentialKind::UserToken;
    let mut revoked = vec![id];

    // One generation at a time, each with a fresh snapshot, so that concurrent issuers are waited
    // for and their new credentials are seen.
    let mut generation = vec![id];
    while !generation.is_empty() {
        let makers = Value::ids(generation.iter().copied());
        sql.execute(
            "DELETE FROM webhooks WHERE made_by = ANY(?1)",
            std::slice::from_ref(&makers),
        )
        .await?;

        if !takes_along {
            break;
        }

        let next =
            "UPDATE credentials SET revoked_at = ?1 WHERE (parent = ANY(?2) OR made_by = ANY(?2))
            AND revoked_at IS NULL RETURNING id";
        generation = sql
            .many(next, &[now.into(), makers], |row| row.take())
            .await?;
        revoked.extend(&generation);
    }

    if derived {
        revoked.extend(apps::revoke_keys_made_by(sql, id, now).await?);
    }
    Ok(revoked)
}

async fn maker_of(
    sql: &Sql<'_>,
    credential: CredentialId,
) -> Result<Option<CredentialId>, Failure> {
    sql.one(
        "SELECT made_by FROM credentials WHERE id = ?1",
        &values![credential],
        |row| row.take(),
    )
    .await
}

/// Revokes a credential and adds its successor, which inherits its issuer and everything it issued.
pub async fn rotate_credential(
    sql: &Sql<'_>,
    old: CredentialId,
    new: Credential,
    hash: SecretHash,
) -> Result<(Credential, Vec<CredentialId>), Failure> {
    // Lock the issuer first: a concurrent rotation of the issuer would otherwise miss the
    // successor.
    let mut made_by = maker_of(sql, old).await?;
    let mut held = None;
    while made_by != held {
        sql.lock(
            "SELECT 1 FROM credentials WHERE id = ?1 FOR SHARE",
            &values![made_by],
        )
        .await?;
        held = made_by;
        made_by = maker_of(sql, old).await?;
    }

    let live = "SELECT 1 FROM credentials WHERE id = ?1 AND revoked_at IS NULL FOR NO KEY UPDATE";
    if !sql.exists(live, &values![old]).await? {
        return Err(StoreError::NotFound.into());
    }

    let new = Credential { made_by, ..new };
    insert_credential(sql, &new, hash).await?;
    for hand_on in [
        "UPDATE credentials SET made_by = ?1 WHERE made_by = ?2",
        "UPDATE webhooks SET made_by = ?1 WHERE made_by = ?2",
        "UPDATE app_keys SET made_by = ?1 WHERE made_by = ?2",
    ] {
        sql.execute(hand_on, &values![new.id, old]).await?;
    }

    let revoked = revoke_credential(sql, new.owner, old, new.created_at, false).await?;
    Ok((new, revoked))
}

#[async_trait]
impl AccountStore for SqlStore {
    async fn operator_hash(&self, first: SecretHash) -> StoreResult<SecretHash> {
        self.write(transaction!(|sql| operator_hash(sql, first).await))
            .await
    }

    async fn create_user(&self, new: User) -> StoreResult<()> {
        self.write(transaction!(|sql| users::create(sql, &new).await))
            .await
    }

    async fn user(&self, id: UserId) -> StoreResult<User> {
        self.read(transaction!(|sql| users::one(sql, id).await))
            .await
    }

    async fn users(&self, page: PageRequest) -> StoreResult<Page<User>> {
        self.read(transaction!(|sql| users::list(sql, &page).await))
            .await
    }

    async fn suspend_user(
        &self,
        id: UserId,
        is_suspended: bool,
        now: Timestamp,
    ) -> StoreResult<Suspension> {
        self.write(transaction!(|sql| {
            if is_suspended {
                Box::pin(users::suspend(sql, id, now)).await
            } else {
                Box::pin(users::resume(sql, id, now)).await
            }
        }))
        .await
    }

    async fn create_credential(
        &self,
        credential: Credential,
        hash: SecretHash,
        live_max: usize,
    ) -> StoreResult<Vec<CredentialId>> {
        self.write(transaction!(|sql| create_credential(
            sql,
            &credential,
            hash,
            live_max
        )
        .await))
            .await
    }

    async fn purge_credentials(
        &self,
        ended_before: Timestamp,
        rows_max: usize,
    ) -> StoreResult<usize> {
        self.write(transaction!(|sql| purge_credentials(
            sql,
            ended_before,
            rows_max
        )
        .await))
            .await
    }

    async fn caller_by_hash(&self, hash: SecretHash) -> StoreResult<(Credential, Option<Agent>)> {
        self.look_up_caller(hash).await
    }

    async fn credential(&self, id: CredentialId) -> StoreResult<Credential> {
        let query = format!("SELECT {CREDENTIAL_COLUMNS} FROM credentials WHERE id = ?1");
        self.read(transaction!(|sql| sql
            .one(&query, &values![id], read_credential)
            .await))
            .await
    }

    async fn credentials_of(&self, owner: Owner) -> StoreResult<Vec<Credential>> {
        self.read(transaction!(|sql| credentials_of(sql, owner).await))
            .await
    }

    async fn credentials_ended_since(
        &self,
        at: Timestamp,
        after: Option<CredentialId>,
        limit: usize,
    ) -> StoreResult<Vec<(Timestamp, CredentialId)>> {
        self.read(transaction!(|sql| credentials_ended_since(
            sql, at, after, limit
        )
        .await))
            .await
    }

    async fn revoke_credential(
        &self,
        owner: Owner,
        id: CredentialId,
        now: Timestamp,
        derived: bool,
    ) -> StoreResult<Vec<CredentialId>> {
        self.write(transaction!(|sql| revoke_credential(
            sql, owner, id, now, derived
        )
        .await))
            .await
    }

    async fn rotate_credential(
        &self,
        old: CredentialId,
        new: Credential,
        hash: SecretHash,
    ) -> StoreResult<(Credential, Vec<CredentialId>)> {
        self.write(transaction!(|sql| rotate_credential(
            sql,
            old,
            new.clone(),
            hash
        )
        .await))
            .await
    }

    async fn create_agent(
        &self,
        agent: Agent,
        key: Credential,
        hash: SecretHash,
        agents_per_user_max: usize,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| agents::create_agent(
            sql,
            &agent,
            &key,
            hash,
            agents_per_user_max
        )
        .await))
            .await
    }

    async fn agent(&self, id: AgentId) -> StoreResult<Agent> {
        self.read(transaction!(|sql| agents::agent(sql, id).await))
            .await
    }

    async fn agent_by_did(&self, did: &str) -> StoreResult<Agent> {
        let did = did.to_owned();
        self.read(transaction!(|sql| agents::agent_by_did(sql, &did).await))
            .await
    }

    async fn agents(&self, page: PageRequest) -> StoreResult<Page<Agent>> {
        self.read(transaction!(|sql| agents::agents(sql, &page).await))
            .await
    }

    async fn agents_of(&self, user: UserId, page: PageRequest) -> StoreResult<Page<Agent>> {
        self.read(transaction!(|sql| agents::agents_of(sql, user, &page).await))
            .await
    }

    async fn claim_agent(&self, id: AgentId, user: UserId, now: Timestamp) -> StoreResult<Agent> {
        self.write(transaction!(
            |sql| agents::claim_agent(sql, id, user, now).await
        ))
        .await
    }

    async fn update_agent(&self, read: &Agent, new: Agent) -> StoreResult<()> {
        super::messages::handled::update_agent(self, read.clone(), new).await
    }

    async fn was_key_of(&self, id: AgentId, key: PublicKey) -> StoreResult<bool> {
        self.read(transaction!(|sql| agents::was_key_of(sql, id, &key).await))
            .await
    }

    async fn set_agent_status(
        &self,
        id: AgentId,
        status: AgentStatus,
        now: Timestamp,
    ) -> StoreResult<Agent> {
        self.write(transaction!(|sql| agents::set_agent_status(
            sql, id, status, now
        )
        .await))
            .await
    }

    async fn agents_stopped_since(
        &self,
        at: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(Timestamp, AgentId)>> {
        self.read(transaction!(|sql| agents::agents_stopped_since(
            sql, at, after, limit
        )
        .await))
            .await
    }

    async fn set_last_seen(&self, id: AgentId, now: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| agents::set_last_seen(sql, id, now).await))
            .await
    }

    async fn find_agents(
        &self,
        query: &Query,
        viewer: &Viewer,
        except: &HashSet<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<Agent>> {
        let query = query.clone();
        let viewer = *viewer;
        let except = except.clone();
        self.read(transaction!(|sql| agents::find_agents(
            sql, &query, &viewer, &except, limit
        )
        .await))
            .await
    }

    async fn served_capabilities(&self, search: CapabilitySearch) -> StoreResult<Vec<String>> {
        self.read(transaction!(|sql| agents::served_capabilities(
            sql, &search
        )
        .await))
            .await
    }

    async fn capabilities(&self, limit: usize) -> StoreResult<Vec<(String, u64)>> {
        self.read(transaction!(|sql| agents::capabilities(sql, limit).await))
            .await
    }

    async fn block(
        &self,
        by: AgentId,
        other: AgentId,
        until: Option<Timestamp>,
        blocks_max: usize,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| agents::block(
            sql, by, other, until, blocks_max
        )
        .await))
            .await
    }

    async fn unblock(&self, by: AgentId, other: AgentId) -> StoreResult<()> {
        self.write(transaction!(|sql| agents::unblock(sql, by, other).await))
            .await
    }

    async fn blocks_by(
        &self,
        agent: AgentId,
        now: Timestamp,
    ) -> StoreResult<Vec<(AgentId, Option<Timestamp>)>> {
        self.read(transaction!(|sql| agents::blocks_by(sql, agent, now).await))
            .await
    }

    async fn blocked_pairs(&self, agent: AgentId, now: Timestamp) -> StoreResult<BlockedPairs> {
        self.read(transaction!(
            |sql| agents::blocked_pairs(sql, agent, now).await
        ))
        .await
    }

    async fn agent_with_blocks(
        &self,
        id: AgentId,
        now: Timestamp,
    ) -> StoreResult<(Agent, BlockedPairs)> {
        self.read(transaction!(|sql| {
            Ok((
                agents::agent(sql, id).await?,
                agents::blocked_pairs(sql, id, now).await?,
            ))
        }))
        .await
    }
}
