//! Stores users, agents and their credentials.

pub mod caller_lookups;
pub(crate) mod credentials;
mod staff_tokens;
pub(crate) mod users;

use std::collections::HashSet;

use muster_protocol::agents::account::{CredentialOwner, SecretHash, StoredCredential, User};
use muster_protocol::agents::agent::{Agent, AgentStatus};
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::DiscoveryQuery;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;

use super::{agents, revocations};
use crate::sql::{Sql, SqlFailure, transaction, values};
use crate::tables::agents::credential_rows::{CREDENTIAL_COLUMNS, read_credential};
use crate::types::{BlockedPairs, CapabilitySearch, PageRequest, ResultPage, Seller, Suspension};
use crate::{Store, StoreResult};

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

impl Store {
    pub async fn record_revocation(&self, id: CredentialId, at: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| revocations::record(sql, id, at).await))
            .await
    }

    /// Returns the latest time that was recorded for this id.
    pub async fn revocation_time(&self, id: CredentialId) -> StoreResult<Option<Timestamp>> {
        self.read(transaction!(|sql| revocations::time_of(sql, id).await))
            .await
    }

    /// Rotates a credential, but lets `old` and its sessions work until `overlap_ends_at`. Returns
    /// the new credential as stored. Fails with `LimitReached` if the owner would have more than
    /// `live_max` valid credentials.
    pub async fn rotate_with_overlap(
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

impl Store {
    /// Stores the hash of the operator's token unless one exists. Returns the stored hash.
    pub async fn operator_hash(&self, first: SecretHash) -> StoreResult<SecretHash> {
        self.write(transaction!(|sql| operator_hash(sql, first).await))
            .await
    }

    pub async fn create_user(&self, user: User) -> StoreResult<()> {
        self.write(transaction!(|sql| users::create(sql, &user).await))
            .await
    }

    pub async fn user(&self, id: UserId) -> StoreResult<User> {
        self.read(transaction!(|sql| users::get_user(sql, id).await))
            .await
    }

    pub async fn users(&self, page: PageRequest) -> StoreResult<ResultPage<User>> {
        self.read(transaction!(|sql| users::list(sql, &page).await))
            .await
    }

    /// Suspends a user and the user's agents. If `is_suspended` is false, lifts the suspension, and
    /// gives each agent its former status back.
    pub async fn suspend_user(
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

    /// Adds a credential. An owner may have up to `live_max` valid keys and tokens, plus up to
    /// `live_max` sessions.
    ///
    /// At the limit, a new key is rejected. A new session is accepted, but the oldest session is
    /// revoked to make room, and its id is returned. Fails with `NotFound` if the new credential's
    /// parent or issuer is no longer valid.
    pub async fn create_credential(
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

    /// Deletes up to `rows_max` credentials that ended before `ended_before`, unless a webhook needs them.
    /// Returns the number of credentials deleted.
    pub async fn purge_credentials(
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

    /// Looks up a credential, and its agent if it belongs to one. Fails with `Suspended` for the
    /// token of a suspended user.
    pub async fn caller_by_hash(
        &self,
        hash: SecretHash,
    ) -> StoreResult<(StoredCredential, Option<Agent>)> {
        self.look_up_caller(hash).await
    }

    /// Reads a credential, even a revoked one.
    pub async fn credential(&self, id: CredentialId) -> StoreResult<StoredCredential> {
        let query = format!("SELECT {CREDENTIAL_COLUMNS} FROM credentials WHERE id = ?1");
        self.read(transaction!(|sql| sql
            .one(&query, &values![id], read_credential)
            .await))
            .await
    }

    /// Lists an owner's credentials, including revoked ones.
    pub async fn credentials_of(
        &self,
        owner: CredentialOwner,
    ) -> StoreResult<Vec<StoredCredential>> {
        self.read(transaction!(
            |sql| credentials::credentials_of(sql, owner).await
        ))
        .await
    }

    /// Lists the credentials that were revoked at or after the time `at`, oldest first. To get the
    /// next page, pass the last entry's time as `at` and its id as `after`.
    ///
    /// A revocation can appear with a slightly older time, because of a slow commit or a node whose
    /// clock is behind. A caller that polls should therefore start each poll a little before the
    /// end of its previous poll.
    pub async fn credentials_ended_since(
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

    /// Revokes a credential, and deletes the webhooks that were created with it. Returns all
    /// revoked ids, including those of app keys.
    ///
    /// Revoking an agent's key also revokes the credentials that were derived from the key. These
    /// are the key's sessions and the keys that it issued, and in turn everything derived from
    /// those.
    ///
    /// A user's token may have been used to register many agents, which would all lose their keys
    /// if the derived credentials were revoked. Revoking a user's token therefore revokes the
    /// derived credentials only if `include_derived` is set.
    pub async fn revoke_credential(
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

    /// Returns the agent keys and app keys that still work, and that were created with this
    /// credential, directly or indirectly.
    pub async fn live_keys_made_by(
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

    /// Replaces the credential `old` with `new`. This revokes `old` and its sessions. Everything
    /// else that was created with `old` is transferred to `new`. Returns the new credential as
    /// stored, and the revoked ids.
    pub async fn rotate_credential(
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

    /// Adds an agent with its first key. The agent's DID (its public name) must be unique. Fails
    /// with `NotFound` if the credential that issued the key is no longer live.
    pub async fn create_agent(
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

    pub async fn agent(&self, id: AgentId) -> StoreResult<Agent> {
        self.read(transaction!(|sql| agents::agent(sql, id).await))
            .await
    }

    pub async fn agent_by_did(&self, did: &str) -> StoreResult<Agent> {
        let did = did.to_owned();
        self.read(transaction!(|sql| agents::agent_by_did(sql, &did).await))
            .await
    }

    pub async fn agents(&self, page: PageRequest) -> StoreResult<ResultPage<Agent>> {
        self.read(transaction!(|sql| agents::agents(sql, &page).await))
            .await
    }

    pub async fn agents_of(
        &self,
        user: UserId,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Agent>> {
        self.read(transaction!(|sql| agents::agents_of(sql, user, &page).await))
            .await
    }

    /// Makes `user` the owner of an agent that has no owner yet. The tasks and hirings that the
    /// agent has created are assigned to the user too.
    pub async fn claim_agent(
        &self,
        id: AgentId,
        user: UserId,
        now: Timestamp,
    ) -> StoreResult<Agent> {
        self.write(transaction!(
            |sql| agents::claim_agent(sql, id, user, now).await
        ))
        .await
    }

    /// Replaces an agent's editable fields, unless the agent has changed since
    /// `previous.updated_at`.
    pub async fn update_agent(&self, previous: &Agent, updated: Agent) -> StoreResult<()> {
        super::messages::handler_tasks::update_agent(self, previous.clone(), updated).await
    }

    /// Returns whether `key` is a former signing key of the agent.
    pub async fn is_former_key_of(&self, id: AgentId, key: PublicKey) -> StoreResult<bool> {
        self.read(transaction!(|sql| agents::is_former_public_key(
            sql, id, &key
        )
        .await))
            .await
    }

    /// Sets an agent's status. Banning an agent deletes its webhooks, and expires the open messages
    /// that it has sent. While an agent is suspended, its webhooks receive only the event about the
    /// suspension, and their other events wait.
    pub async fn set_agent_status(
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

    /// Lists the agents that are not allowed to connect and were updated since `at`. The order and
    /// the cursor work as in [`Self::credentials_ended_since`].
    pub async fn agents_stopped_since(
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

    /// Records when an agent was last online.
    pub async fn set_last_seen(&self, id: AgentId, now: Timestamp) -> StoreResult<()> {
        self.write(transaction!(|sql| agents::set_last_seen(sql, id, now).await))
            .await
    }

    /// Lists the matching agents that are visible to `viewer` and are not in `except`, best match
    /// first.
    pub async fn find_agents(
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

    /// Lists the active agents that have a capability and that everybody may see. If there are more
    /// than `limit`, those with the lowest reputations may be left out.
    pub async fn public_sellers(
        &self,
        capability: String,
        limit: usize,
    ) -> StoreResult<Vec<Seller>> {
        let query = DiscoveryQuery {
            capability: Some(capability),
            ..DiscoveryQuery::default()
        };
        self.read_list(transaction!(|sql| {
            agents::search::sellers(sql, &query, &Viewer::default(), &HashSet::new(), limit).await
        }))
        .await
    }

    pub async fn served_capabilities(&self, search: CapabilitySearch) -> StoreResult<Vec<String>> {
        self.read(transaction!(|sql| agents::served_capabilities(
            sql, &search
        )
        .await))
            .await
    }

    /// Lists the capabilities of active public agents, each with its number of agents, most common
    /// first.
    pub async fn capabilities(&self, limit: usize) -> StoreResult<Vec<(String, u64)>> {
        self.read(transaction!(|sql| agents::capabilities(sql, limit).await))
            .await
    }

    /// Blocks `other`, permanently if `until` is `None`.
    pub async fn block(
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

    pub async fn unblock(&self, blocker: AgentId, other: AgentId) -> StoreResult<()> {
        self.write(transaction!(
            |sql| agents::unblock(sql, blocker, other).await
        ))
        .await
    }

    /// Lists the agents that `agent` blocks, each with the block's expiry.
    pub async fn blocks_by(
        &self,
        agent: AgentId,
        now: Timestamp,
    ) -> StoreResult<Vec<(AgentId, Option<Timestamp>)>> {
        self.read(transaction!(|sql| agents::blocks_by(sql, agent, now).await))
            .await
    }

    /// Returns all agents that this agent blocks or is blocked by.
    pub async fn blocked_pairs(&self, agent: AgentId, now: Timestamp) -> StoreResult<BlockedPairs> {
        self.read(transaction!(
            |sql| agents::blocked_pairs(sql, agent, now).await
        ))
        .await
    }

    /// Combines [`Self::agent`] and [`Self::blocked_pairs`] in one call, because the overhead of a
    /// store call is higher than the cost of either query.
    pub async fn agent_with_blocks(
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
