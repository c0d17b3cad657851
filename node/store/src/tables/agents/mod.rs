//! Stores agents' profiles, and records which agents have blocked each other.
//!
//! The table `agent_capabilities` has a row for each capability of an agent. Its column `folded`
//! holds the normalized name, and `price` its price. The table `agents` also has a placeholder row with the id [`NOBODY`],
//! to which other rows refer when they have no agent.

pub(crate) mod credential_rows;
mod departures;
pub(crate) mod input_schemas;
pub(crate) mod outcomes;
pub(crate) mod search;

use std::collections::HashMap;
use std::sync::LazyLock;

use muster_protocol::agents::account::{SecretHash, StoredCredential};
use muster_protocol::agents::agent::{Agent, AgentStatus, PricingModel};
use muster_protocol::agents::audience::AgentAudience;
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::handlers::Handlers;
use muster_protocol::agents::removed_handlers::RemovedHandlers;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::tasks::record::NOBODY;
use muster_protocol::tasks::record::queue_record::QueueAudience;
use muster_protocol::webhooks::WebhookEvent;

use self::credential_rows::insert_credential;
use super::owners::{self, lock_issuer, lock_user};
use super::{row_counts, webhooks};
use crate::StoreError;
use crate::damage::Damage;
use crate::sql::pages::{build_page, id_upper_bound, page_rows, placeholders};
use crate::sql::row::Cell;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::{BlockedPairs, CapabilitySearch, PageRequest, ResultPage};

/// Returns the columns of an agent, in the order that [`read_agent`] and [`create_agent`] use.
/// `counts` is the SQL for the numbers of completed and failed tasks.
fn columns(counts: &str) -> String {
    format!(
        "id, owner, name, did, capabilities, pricing_model, base_price, public_key, protocol_versions, metadata, status,
        {counts}, created_at, updated_at, last_seen_at, visible_to, takes_work_from, handlers, own_base_price,
        removed_handlers"
    )
}

pub static COLUMNS: LazyLock<String> = LazyLock::new(|| columns(&outcomes::columns("agents")));

const DAMAGE: Damage = Damage::somewhere_in("agents");

/// Reads an agent's capabilities. A damaged value is read as an empty list, so that one agent
/// cannot break the lists of other owners.
pub fn read_capabilities(row: &mut Row<'_>) -> Result<Vec<String>, SqlFailure> {
    Ok(row.cell()?.document_or_report(DAMAGE)?.unwrap_or_default())
}

pub fn read_handlers(row: &mut Row<'_>) -> Result<Handlers, SqlFailure> {
    match row.cell()? {
        Cell::Null => Ok(Handlers::default()),
        stored => Ok(stored.document_or_report(DAMAGE)?.unwrap_or_default()),
    }
}

fn read_removed_handlers(row: &mut Row<'_>) -> Result<RemovedHandlers, SqlFailure> {
    match row.cell()? {
        Cell::Null => Ok(RemovedHandlers::default()),
        stored => Ok(stored.document_or_report(DAMAGE)?.unwrap_or_default()),
    }
}

/// Reads [`COLUMNS`].
pub fn read_agent(row: &mut Row<'_>) -> Result<Agent, SqlFailure> {
    Ok(Agent {
        id: row.take()?,
        owner: row.take()?,
        name: row.take()?,
        did: row.take()?,
        capabilities: read_capabilities(row)?,
        pricing_model: row.parse_name(PricingModel::parse)?,
        base_price: row.take()?,
        public_key: row.take()?,
        protocol_versions: row.document()?,
        metadata: row
            .cell()?
            .json_or(PLACEHOLDER, DAMAGE)
            .unwrap_or_else(Json::empty_object),
        status: row.parse_name(AgentStatus::parse)?,
        tasks_completed: row.take()?,
        tasks_failed: row.take()?,
        created_at: row.take()?,
        updated_at: row.take()?,
        last_seen_at: row.take()?,
        visible_to: row.parse_name(AgentAudience::parse)?,
        takes_work_from: row.parse_name(AgentAudience::parse)?,
        handlers: read_handlers(row)?,
        own_base_price: row.take()?,
        removed_handlers: read_removed_handlers(row)?,
    })
}

/// Adds an agent and its first key.
pub async fn create_agent(
    sql: &Sql<'_>,
    agent: &Agent,
    key: &StoredCredential,
    hash: SecretHash,
    agents_per_user_max: usize,
) -> Result<(), SqlFailure> {
    lock_issuer(sql, key.issued_by).await?;
    if let Some(owner) = agent.owner {
        lock_user(sql, owner).await?;
        if row_counts::read_count(sql, row_counts::AGENTS, owner.as_bytes()).await?
            >= agents_per_user_max
        {
            return Err(StoreError::LimitReached.into());
        }
    }

    let columns = format!("{}, reputation", columns("tasks_completed, tasks_failed"));
    let insert = format!(
        "INSERT INTO agents ({columns}) VALUES ({})",
        placeholders(&columns)
    );
    let values = values![
        agent.id,
        agent.owner,
        &agent.name,
        &agent.did,
        Json::from_value(&agent.capabilities),
        agent.pricing_model.as_str(),
        agent.base_price,
        agent.public_key.as_ref(),
        Json::from_value(&agent.protocol_versions),
        &agent.metadata,
        agent.status.as_str(),
        agent.tasks_completed,
        agent.tasks_failed,
        agent.created_at,
        agent.updated_at,
        agent.last_seen_at,
        agent.visible_to.text(),
        agent.takes_work_from.text(),
        Json::from_value(&agent.handlers),
        agent.own_base_price,
        Json::from_value(&agent.removed_handlers),
        agent.reputation(),
    ];

    sql.execute(&insert, &values).await?;
    insert_capabilities(sql, agent).await?;
    insert_viewers(sql, agent).await?;
    insert_credential(sql, key, hash).await
}

async fn insert_capabilities(sql: &Sql<'_>, agent: &Agent) -> Result<(), SqlFailure> {
    let row = |capability: &'_ String| {
        Vec::from(values![
            capability.clone(),
            agent.id,
            normalized(capability),
            search::stored_price(agent, capability)
        ])
    };

    let rows: Vec<_> = agent.capabilities.iter().map(row).collect();
    sql.execute_for_each(
        "INSERT INTO agent_capabilities (capability, agent, folded, price) VALUES (?1, ?2, ?3, ?4)",
        &rows,
    )
    .await?;
    Ok(())
}

/// Indexes the agents that `visible_to` lists.
async fn insert_viewers(sql: &Sql<'_>, agent: &Agent) -> Result<(), SqlFailure> {
    let AgentAudience::Listed(viewers) = &agent.visible_to else {
        return Ok(());
    };
    let rows: Vec<_> = viewers
        .iter()
        .map(|viewer| Vec::from(values![agent.id, *viewer]))
        .collect();
    let insert = "INSERT INTO agent_viewers (agent, viewer) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
    sql.execute_for_each(insert, &rows).await.map(drop)
}

/// Locks an agent's row, so that only one transaction at a time changes the agent's resources.
pub async fn lock(sql: &Sql<'_>, id: AgentId) -> Result<(), SqlFailure> {
    sql.lock(
        "SELECT 1 FROM agents WHERE id = ?1 FOR NO KEY UPDATE",
        &values![id],
    )
    .await
}

pub async fn agent(sql: &Sql<'_>, id: AgentId) -> Result<Agent, SqlFailure> {
    find_agent(sql, id)
        .await?
        .ok_or(SqlFailure::Refused(StoreError::NotFound))
}

pub async fn find_agent(sql: &Sql<'_>, id: AgentId) -> Result<Option<Agent>, SqlFailure> {
    sql.optional(
        &format!("SELECT {} FROM agents WHERE id = ?1 AND id <> ?2", *COLUMNS),
        &values![id, NOBODY],
        read_agent,
    )
    .await
}

pub async fn agent_by_did(sql: &Sql<'_>, did: &str) -> Result<Agent, SqlFailure> {
    // No DID contains NUL, and PostgreSQL rejects it in text.
    if did.contains('\0') {
        return Err(StoreError::NotFound.into());
    }

    sql.one(
        &format!(
            "SELECT {} FROM agents WHERE did = ?1 AND id <> ?2",
            *COLUMNS
        ),
        &values![did, NOBODY],
        read_agent,
    )
    .await
}

/// Returns a page of a user's agents, newest first.
pub async fn agents_of(
    sql: &Sql<'_>,
    user: UserId,
    request: &PageRequest,
) -> Result<ResultPage<Agent>, SqlFailure> {
    let total = sql
        .count(
            "SELECT count(*) FROM agents WHERE owner = ?1",
            &values![user],
        )
        .await?;

    let list = format!(
        "SELECT {} FROM agents WHERE owner = ?1 AND id < ?2 ORDER BY id DESC LIMIT ?3",
        *COLUMNS
    );

    let items = sql
        .many(
            &list,
            &values![user, id_upper_bound(request), page_rows(request)],
            read_agent,
        )
        .await?;

    Ok(build_page(items, request.limit, total, |agent| {
        *agent.id.as_bytes()
    }))
}

/// Returns the number of agents, excluding the placeholder row [`NOBODY`].
pub async fn count(sql: &Sql<'_>) -> Result<u64, SqlFailure> {
    sql.count("SELECT count(*) - 1 FROM agents", &[]).await
}

/// Returns a page of all agents, newest first.
pub async fn agents(sql: &Sql<'_>, request: &PageRequest) -> Result<ResultPage<Agent>, SqlFailure> {
    let total = count(sql).await?;
    let list = format!(
        "SELECT {} FROM agents WHERE id < ?1 AND id > ?3 ORDER BY id DESC LIMIT ?2",
        *COLUMNS
    );
    let items = sql
        .many(
            &list,
            &values![id_upper_bound(request), page_rows(request), NOBODY],
            read_agent,
        )
        .await?;

    Ok(build_page(items, request.limit, total, |agent| {
        *agent.id.as_bytes()
    }))
}

/// Gives an ownerless agent to a user. The user also becomes the owner of the tasks and hirings
/// (requests to hire another agent) that the agent has created.
pub async fn claim_agent(
    sql: &Sql<'_>,
    id: AgentId,
    user: UserId,
    now: Timestamp,
) -> Result<Agent, SqlFailure> {
    lock(sql, id).await?;
    let current = agent(sql, id).await?;
    if current.owner.is_some_and(|owner| owner != user) {
        return Err(StoreError::AlreadyExists.into());
    }

    let claim =
        "UPDATE agents SET owner = ?1, updated_at = greatest(?2, updated_at + 1) WHERE id = ?3";
    sql.execute(claim, &values![user, now, id]).await?;
    for transfer in [
        "UPDATE tasks SET client_owner = ?1 WHERE client = ?2",
        "UPDATE hirings SET user_id = ?1 WHERE client = ?2 AND user_id IS NULL",
    ] {
        sql.execute(transfer, &values![user, id]).await?;
    }

    agent(sql, id).await
}

/// Updates an agent's profile. Fails with `Conflict` if the stored profile is no longer `previous`.
pub async fn update_agent(
    sql: &Sql<'_>,
    previous: &Agent,
    updated: &Agent,
) -> Result<(), SqlFailure> {
    let update = "UPDATE agents SET name = ?1, capabilities = ?2, pricing_model = ?3, base_price = ?4, public_key = ?5,
            protocol_versions = ?6, metadata = ?7, status = ?8, updated_at = ?9, visible_to = ?12, takes_work_from = ?13,
            handlers = ?14, own_base_price = ?15, removed_handlers = ?16
        WHERE id = ?10 AND updated_at = ?11";
    let values = values![
        &updated.name,
        Json::from_value(&updated.capabilities),
        updated.pricing_model.as_str(),
        updated.base_price,
        updated.public_key.as_ref(),
        Json::from_value(&updated.protocol_versions),
        &updated.metadata,
        updated.status.as_str(),
        updated.updated_at,
        previous.id,
        previous.updated_at,
        updated.visible_to.text(),
        updated.takes_work_from.text(),
        Json::from_value(&updated.handlers),
        updated.own_base_price,
        Json::from_value(&updated.removed_handlers),
    ];

    if sql.execute(update, &values).await? == 0 {
        return Err(StoreError::Conflict.into());
    }

    if updated.has_just_removed_handler() {
        departures::record(sql, updated).await?;
    }

    if previous.visible_to != updated.visible_to {
        let delete = "DELETE FROM agent_viewers WHERE agent = ?1";
        sql.execute(delete, &values![previous.id]).await?;
        insert_viewers(sql, updated).await?;
    }

    let has_new_prices = previous.handlers != updated.handlers
        || previous.default_price() != updated.default_price();
    if has_new_prices || previous.capabilities != updated.capabilities {
        sql.execute(
            "DELETE FROM agent_capabilities WHERE agent = ?1",
            &values![previous.id],
        )
        .await?;
        insert_capabilities(sql, updated).await?;
        delete_unused_input_schemas(sql, previous.id).await?;
    }

    if let Some(former_key) = previous.public_key
        && previous.public_key != updated.public_key
    {
        let record_former_key =
            "INSERT INTO former_public_keys (agent, replaced_at, public_key) VALUES (?1, ?2, ?3)
            ON CONFLICT (agent, replaced_at) DO UPDATE SET public_key = excluded.public_key";
        sql.execute(
            record_former_key,
            &values![previous.id, updated.updated_at, &former_key],
        )
        .await?;
    }

    Ok(())
}

/// Deletes the input schemas of the capabilities that an agent no longer has.
async fn delete_unused_input_schemas(sql: &Sql<'_>, agent: AgentId) -> Result<(), SqlFailure> {
    let delete = "DELETE FROM input_schemas WHERE agent = ?1
        AND folded NOT IN (SELECT folded FROM agent_capabilities WHERE agent = ?1)";
    sql.execute(delete, &values![agent]).await.map(drop)
}

/// Returns whether `key` is one of the agent's former public keys.
pub async fn is_former_public_key(
    sql: &Sql<'_>,
    id: AgentId,
    key: &PublicKey,
) -> Result<bool, SqlFailure> {
    sql.exists(
        "SELECT 1 FROM former_public_keys WHERE agent = ?1 AND public_key = ?2",
        &values![id, key],
    )
    .await
}

/// Sets an agent's status, and queues a webhook event about the change. A ban also removes the
/// agent's webhooks, expires the agent's sent messages that are still open, and records the agent's
/// departure.
pub async fn set_agent_status(
    sql: &Sql<'_>,
    id: AgentId,
    status: AgentStatus,
    now: Timestamp,
) -> Result<Agent, SqlFailure> {
    owners::require_no_pending_erasure(sql, *id.as_bytes()).await?;
    let update = "UPDATE agents SET status = ?1, status_before = NULL, updated_at = greatest(?2, updated_at + 1) WHERE id = ?3";
    sql.execute(update, &values![status.as_str(), now, id])
        .await?;
    let agent = agent(sql, id).await?;

    if status == AgentStatus::Banned {
        webhooks::removal::remove_webhooks(sql, "agent = ?1", &values![id]).await?;
        let expire = "UPDATE messages SET status = 'expired', lost = 'expired', open = false, reason = 'its sender was banned'
            WHERE from_agent = ?1 AND open = true";
        sql.execute(expire, &values![id]).await?;
        departures::record(sql, &agent).await?;
    }

    webhooks::queue(sql, &WebhookEvent::for_agent_status(&agent)).await?;
    Ok(agent)
}

/// Returns the suspended and banned agents that were updated at or after `since`, oldest first.
pub async fn agents_stopped_since(
    sql: &Sql<'_>,
    since: Timestamp,
    after: Option<AgentId>,
    limit: usize,
) -> Result<Vec<(Timestamp, AgentId)>, SqlFailure> {
    let list = "SELECT updated_at, id FROM agents WHERE status IN ('suspended', 'banned') AND (updated_at, id) > (?1, ?2)
        ORDER BY updated_at, id LIMIT ?3";
    let after = after.map_or([0; 16], |after| *after.as_bytes());
    sql.many(list, &values![since, after, limit], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// Records when an agent was last online. If several nodes report a time, the latest is kept.
pub async fn set_last_seen(sql: &Sql<'_>, id: AgentId, now: Timestamp) -> Result<(), SqlFailure> {
    let update =
        "UPDATE agents SET last_seen_at = greatest(?1, coalesce(last_seen_at, ?1)) WHERE id = ?2";
    sql.execute(update, &values![now, id]).await?;
    Ok(())
}

/// Returns an SQL condition that selects the agents in `search.audience`, together with the value
/// for the condition's parameter `?3`. The audience is the set of agents that may work on the tasks
/// of the client who is searching.
pub(super) fn audience_condition(search: &CapabilitySearch) -> (&'static str, Value<'static>) {
    match search.audience {
        QueueAudience::Owner(user) => ("owner = ?3", Value::from(user)),
        QueueAudience::Team(team) => (
            "agents.id IN (SELECT agent FROM team_members WHERE team = ?3)",
            Value::from(team),
        ),
        QueueAudience::Provider(agent) | QueueAudience::Handler(agent) => {
            ("agents.id = ?3", Value::from(agent))
        }
        QueueAudience::Anybody => (
            "(visible_to = 'everybody' OR owner = (SELECT owner FROM agents WHERE id = ?3))",
            Value::from(search.client),
        ),
    }
}

/// Returns the capabilities of the active agents that may work on the searching client's tasks. The
/// client's own capabilities are not listed, but a search for one capability finds them.
pub async fn served_capabilities(
    sql: &Sql<'_>,
    search: &CapabilitySearch,
) -> Result<Vec<String>, SqlFailure> {
    let (in_audience, audience_id) = audience_condition(search);
    // In its owner's queue, the client runs its own task if no other agent has the capability.
    let includes_client =
        search.only_capability.is_some() && matches!(search.audience, QueueAudience::Owner(_));
    let from_clause = format!(
        "FROM agents JOIN agent_capabilities ON agents.id = agent
        WHERE status = 'active' AND (agents.id <> ?1 OR {includes_client}) AND {in_audience}"
    );
    let query = match search.only_capability {
        Some(_) => format!("SELECT capability {from_clause} AND folded = ?4 LIMIT ?2"),
        None => {
            format!("SELECT max(capability) {from_clause} GROUP BY folded ORDER BY folded LIMIT ?2")
        }
    };

    let mut values = Vec::from(values![search.client, search.limit]);
    values.push(audience_id);
    if let Some(capability) = search.only_capability.as_deref() {
        values.push(Value::from(capability));
    }
    sql.many(&query, &values, |row| row.take()).await
}

/// Returns the capabilities of active, public agents, each with its number of agents. Different
/// spellings of a capability count as one.
pub async fn capabilities(sql: &Sql<'_>, limit: usize) -> Result<Vec<(String, u64)>, SqlFailure> {
    let list = "SELECT max(capability), count(DISTINCT agent) FROM agent_capabilities JOIN agents ON agents.id = agent
        WHERE status = 'active' AND visible_to = 'everybody' GROUP BY folded
        ORDER BY count(DISTINCT agent) DESC, max(capability) LIMIT ?1";
    sql.many(list, &values![limit], |row| Ok((row.take()?, row.take()?)))
        .await
}

/// Makes one agent block another, or changes when an existing block expires.
pub async fn block(
    sql: &Sql<'_>,
    blocker: AgentId,
    other: AgentId,
    until: Option<Timestamp>,
    blocks_max: usize,
) -> Result<(), SqlFailure> {
    // This fails with `NotFound` if the other agent does not exist.
    agent(sql, other).await?;

    lock(sql, blocker).await?;
    let count_other_blocks = "SELECT count(*) FROM blocks WHERE agent = ?1 AND other <> ?2";
    if sql
        .count(count_other_blocks, &values![blocker, other])
        .await?
        >= blocks_max as u64
    {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO blocks (agent, other, until) VALUES (?1, ?2, ?3)
        ON CONFLICT (agent, other) DO UPDATE SET until = excluded.until";
    sql.execute(insert, &values![blocker, other, until]).await?;
    Ok(())
}

pub async fn unblock(sql: &Sql<'_>, blocker: AgentId, other: AgentId) -> Result<(), SqlFailure> {
    let removed = sql
        .execute(
            "DELETE FROM blocks WHERE agent = ?1 AND other = ?2",
            &values![blocker, other],
        )
        .await?;
    if removed == 1 {
        Ok(())
    } else {
        Err(StoreError::NotFound.into())
    }
}

/// A blocked agent, and the time at which the block expires, if it does.
type BlockedAgent = (AgentId, Option<Timestamp>);

fn read_block(row: &mut Row<'_>) -> Result<BlockedAgent, SqlFailure> {
    Ok((row.take()?, row.take()?))
}

/// Returns the agents that `agent` currently blocks.
pub async fn blocks_by(
    sql: &Sql<'_>,
    agent: AgentId,
    now: Timestamp,
) -> Result<Vec<BlockedAgent>, SqlFailure> {
    let list = "SELECT other, until FROM blocks WHERE agent = ?1 AND (until IS NULL OR until > ?2) ORDER BY other";
    sql.many(list, &values![agent, now], read_block).await
}

/// Returns all agents that `agent` blocks or is blocked by, each with the time at which the block
/// expires. If two agents block each other, the later time applies.
pub async fn blocked_pairs(
    sql: &Sql<'_>,
    agent: AgentId,
    now: Timestamp,
) -> Result<BlockedPairs, SqlFailure> {
    let list = "SELECT other, until FROM blocks WHERE agent = ?1 AND (until IS NULL OR until > ?2)
        UNION ALL SELECT agent, until FROM blocks WHERE other = ?1 AND (until IS NULL OR until > ?2)";

    let mut blocked = HashMap::new();
    for (other, until) in sql.many(list, &values![agent, now], read_block).await? {
        let expiry = blocked.entry(other).or_insert(until);
        *expiry = match (*expiry, until) {
            (Some(first), Some(second)) => Some(first.max(second)),
            // One of the blocks never expires.
            _ => None,
        };
    }
    Ok(blocked)
}
