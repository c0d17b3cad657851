//! Implements `AccountStore`, the store's interface to users, agents and their credentials.

pub mod caller_lookups;
pub(crate) mod credentials;
mod staff_tokens;
pub(crate) mod users;

use std::collections::HashSet;

use async_trait::async_trait;
use muster_actors::ports::store::revocations::RevocationStore;
use muster_actors::ports::store::{
    AccountStore, BlockedPairs, CapabilitySearch, PageRequest, ResultPage, Seller, StoreResult,
    Suspension,
};
use muster_protocol::agents::account::{CredentialOwner, SecretHash, StoredCredential, User};
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::DiscoveryQuery;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;

use super::{agents, revocations};
use crate::SqlStore;
use crate::sql::{Sql, SqlFailure, transaction, values};
use crate::tables::agents::credential_rows::{CREDENTIAL_COLUMNS, read_credential};

/// Returns the hash of the operator's token. If no hash is stored yet, stores `initial_hash`.
pub async fn operator_hash(
    sql: &Sql<'_>,
    initial_hash: SecretHash,
) -> Result<SecretHash, SqlFailure> {
    let insert_if_missing =
        "INSERT INTO meta (key, value) VALUES ('operator_hash', ?1) ON CONFLICT (key) DO NOTHING";
    sql.execute(insert_if_missing, &values![initial_hash.as_bytes()])
        .await?;

    sql.one(
        "SELECT value FROM meta WHERE key = 'operator_hash'",
        &[],
        |row| row.take(),
    )
    .await
}

/// Writes the current time to the table `meta`, to check that the database accepts writes.
pub async fn check_writable(sql: &Sql<'_>, now: Timestamp) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO meta (key, value) VALUES ('checked_at', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";
    sql.execute(upsert, &values![&now.unix_ms().to_be_bytes()])
        .await?;
    Ok(())
}

#[async_trait]
impl RevocationStore for SqlStore {
    async fn record_revocation(&self, id: CredentialId, at: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| revocations::record(sql, id, at).await))
            .await
    }

    async fn revocation_time(&self, id: CredentialId) -> StoreResult<Option<Timestamp>> {
        self.read(transaction!(|sql| revocations::time_of(sql, id).await))
            .await
    }

    async fn rotate_with_overlap(
        &self,
        old: CredentialId,
        new: StoredCredential,
        hash: SecretHash,
        overlap_ends_at: Timestamp,
        live_max: usize,
    ) -> StoreResult<StoredCredential> {
        self.write(transaction!(|sql| credentials::rotate_with_overlap(
            sql,
            old,
            new.clone(),
            hash,
            overlap_ends_at,
            live_max
        )
        .await))
            .await
    }
}

#[async_trait]
impl AccountStore for SqlStore {
    async fn operator_hash(&self, first: SecretHash) -> StoreResult<SecretHash> {
        self.write(transaction!(|sql| operator_hash(sql, first).await))
            .await
    }

    async fn create_user(&self, user: User) -> StoreResult<()> {
        self.write(transaction!(|sql| users::create(sql, &user).await))
            .await
    }

    async fn user(&self, id: UserId) -> StoreResult<User> {
        self.read(transaction!(|sql| users::get_user(sql, id).await))
            .await
    }

    async fn users(&self, page: PageRequest) -> StoreResult<ResultPage<User>> {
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
        credential: StoredCredential,
        hash: SecretHash,
        live_max: usize,
    ) -> StoreResult<Vec<CredentialId>> {
        self.write(transaction!(|sql| credentials::create_credential(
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
        self.write(transaction!(|sql| credentials::purge_credentials(
            sql,
            ended_before,
            rows_max
        )
        .await))
            .await
    }

    async fn caller_by_hash(
        &self,
        hash: SecretHash,
    ) -> StoreResult<(StoredCredential, Option<Agent>)> {
        self.look_up_caller(hash).await
    }

    async fn credential(&self, id: CredentialId) -> StoreResult<StoredCredential> {
        let query = format!("SELECT {CREDENTIAL_COLUMNS} FROM credentials WHERE id = ?1");
        self.read(transaction!(|sql| sql
            .one(&query, &values![id], read_credential)
            .await))
            .await
    }

    async fn credentials_of(&self, owner: CredentialOwner) -> StoreResult<Vec<StoredCredential>> {
        self.read(transaction!(
            |sql| credentials::credentials_of(sql, owner).await
        ))
        .await
    }

    async fn credentials_ended_since(
        &self,
        at: Timestamp,
        after: Option<CredentialId>,
        limit: usize,
    ) -> StoreResult<Vec<(Timestamp, CredentialId)>> {
        self.read(transaction!(|sql| credentials::credentials_ended_since(
            sql, at, after, limit
        )
        .await))
            .await
    }

    async fn revoke_credential(
        &self,
        owner: CredentialOwner,
        id: CredentialId,
        now: Timestamp,
        derived: bool,
    ) -> StoreResult<Vec<CredentialId>> {
        self.write(transaction!(|sql| credentials::revoke_credential(
            sql, owner, id, now, derived
        )
        .await))
            .await
    }

    async fn live_keys_made_by(
        &self,
        id: CredentialId,
        now: Timestamp,
    ) -> StoreResult<Vec<CredentialId>> {
        self.read(transaction!(|sql| credentials::live_keys_made_by(
            sql, id, now
        )
        .await))
            .await
    }

    async fn rotate_credential(
        &self,
        old: CredentialId,
        new: StoredCredential,
        hash: SecretHash,
    ) -> StoreResult<(StoredCredential, Vec<CredentialId>)> {
        self.write(transaction!(|sql| credentials::rotate_credential(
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
        key: StoredCredential,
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

    async fn agents(&self, page: PageRequest) -> StoreResult<ResultPage<Agent>> {
        self.read(transaction!(|sql| agents::agents(sql, &page).await))
            .await
    }

    async fn agents_of(&self, user: UserId, page: PageRequest) -> StoreResult<ResultPage<Agent>> {
        self.read(transaction!(|sql| agents::agents_of(sql, user, &page).await))
            .await
    }

    async fn claim_agent(&self, id: AgentId, user: UserId, now: Timestamp) -> StoreResult<Agent> {
        self.write(transaction!(
            |sql| agents::claim_agent(sql, id, user, now).await
        ))
        .await
    }

    async fn update_agent(&self, previous: &Agent, updated: Agent) -> StoreResult<()> {
        super::messages::handler_tasks::update_agent(self, previous.clone(), updated).await
    }

    async fn is_former_key_of(&self, id: AgentId, key: PublicKey) -> StoreResult<bool> {
        self.read(transaction!(|sql| agents::is_former_public_key(
            sql, id, &key
        )
        .await))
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
        query: &DiscoveryQuery,
        viewer: &Viewer,
        except: &HashSet<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<Agent>> {
        let query = query.clone();
        let viewer = *viewer;
        let except = except.clone();
        self.read_list(transaction!(|sql| agents::search::find_agents(
            sql, &query, &viewer, &except, limit
        )
        .await))
            .await
    }

    async fn public_sellers(&self, capability: String, limit: usize) -> StoreResult<Vec<Seller>> {
        let query = DiscoveryQuery {
            capability: Some(capability),
            ..DiscoveryQuery::default()
        };
        self.read_list(transaction!(|sql| {
            agents::search::sellers(sql, &query, &Viewer::default(), &HashSet::new(), limit).await
        }))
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
        blocker: AgentId,
        other: AgentId,
        until: Option<Timestamp>,
        blocks_max: usize,
    ) -> StoreResult<()> {
        self.write(transaction!(|sql| agents::block(
            sql, blocker, other, until, blocks_max
        )
        .await))
            .await
    }

    async fn unblock(&self, blocker: AgentId, other: AgentId) -> StoreResult<()> {
        self.write(transaction!(
            |sql| agents::unblock(sql, blocker, other).await
        ))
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
