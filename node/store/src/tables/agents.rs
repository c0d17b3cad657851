//! Agents and blocks.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use muster_actors::ports::store::{BlockedPairs, CapabilitySearch, Page, PageRequest, StoreError};
use muster_protocol::agents::account::{Credential, SecretHash};
use muster_protocol::agents::agent::{Agent, AgentStatus, PricingModel};
use muster_protocol::agents::audience::{Audience, Viewer};
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::discovery::{Query, SortBy};
use muster_protocol::agents::handlers::Handlers;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::PublicKey;
use muster_protocol::tasks::damage::SUBSTITUTE;
use muster_protocol::tasks::record::NOBODY;
use muster_protocol::tasks::record::terms::QueueAudience;
use muster_protocol::webhooks::WebhookEvent;

use super::accounts::{insert_credential, lock_issuer, lock_user};
use super::json_markers;
use super::outcomes;
use super::{row_counts, webhooks};
use crate::damage::Damage;
use crate::sql::pages::{before, marks, page, page_rows};
use crate::sql::row::Cell;
use crate::sql::{Failure, Row, Sql, Value, values};

/// In the order used by [`read_agent`] and [`create_agent`].
fn columns(counts: &str) -> String {
    format!(
        "id, owner, name, did, capabilities, pricing_model, base_price, public_key, protocol_versions, metadata, status,
        {counts}, created_at, updated_at, last_seen_at, visible_to, takes_work_from, handlers, own_base_price"
    )
}

pub static COLUMNS: LazyLock<String> = LazyLock::new(|| columns(&outcomes::columns("agents")));

const DAMAGE: Damage = Damage::somewhere_in("agents");

/// None if they are damaged, since lists and discovery show the agents of many owners.
pub fn read_capabilities(row: &mut Row<'_>) -> Result<Vec<String>, Failure> {
    Ok(row.cell()?.document_unless(DAMAGE)?.unwrap_or_default())
}

pub fn read_handlers(row: &mut Row<'_>) -> Result<Handlers, Failure> {
    match row.cell()? {
        Cell::Null => Ok(Handlers::default()),
        stored => Ok(stored.document_unless(DAMAGE)?.unwrap_or_default()),
    }
}

/// Reads [`COLUMNS`].
pub fn read_agent(row: &mut Row<'_>) -> Result<Agent, Failure> {
    Ok(Agent {
        id: row.take()?,
        owner: row.take()?,
        name: row.take()?,
        did: row.take()?,
        capabilities: read_capabilities(row)?,
        pricing_model: row.named(PricingModel::parse)?,
        base_price: row.take()?,
        public_key: row.take()?,
        protocol_versions: row.document()?,
        metadata: row
            .cell()?
            .json_or(SUBSTITUTE, DAMAGE)
            .unwrap_or_else(Json::empty_object),
        status: row.named(AgentStatus::parse)?,
        tasks_completed: row.take()?,
        tasks_failed: row.take()?,
        created_at: row.take()?,
        updated_at: row.take()?,
        last_seen_at: row.take()?,
        visible_to: row.named(Audience::parse)?,
        takes_work_from: row.named(Audience::parse)?,
        handlers: read_handlers(row)?,
        own_base_price: row.take()?,
    })
}

/// Adds an agent and its first key.
pub async fn create_agent(
    sql: &Sql<'_>,
    agent: &Agent,
    key: &Credential,
    hash: SecretHash,
    agents_per_user_max: usize,
) -> Result<(), Failure> {
    lock_issuer(sql, key.made_by).await?;
    if let Some(owner) = agent.owner {
        lock_user(sql, owner).await?;
        if row_counts::of(sql, row_counts::AGENTS, owner.as_bytes()).await? >= agents_per_user_max {
            return Err(StoreError::LimitReached.into());
        }
    }

    let columns = format!("{}, reputation", columns("tasks_completed, tasks_failed"));
    let insert = format!(
        "INSERT INTO agents ({columns}) VALUES ({})",
        marks(&columns)
    );
    let values = values![
        agent.id,
        agent.owner,
        &agent.name,
        &agent.did,
        Json::of(&agent.capabilities),
        agent.pricing_model.as_str(),
        agent.base_price,
        agent.public_key.as_ref(),
        Json::of(&agent.protocol_versions),
        &agent.metadata,
        agent.status.as_str(),
        agent.tasks_completed,
        agent.tasks_failed,
        agent.created_at,
        agent.updated_at,
        agent.last_seen_at,
        agent.visible_to.text(),
        agent.takes_work_from.text(),
        Json::of(&agent.handlers),
        agent.own_base_price,
        agent.reputation(),
    ];
    sql.execute(&insert, &values).await?;
    insert_capabilities(sql, agent).await?;
    insert_credential(sql, key, hash).await
}

async fn insert_capabilities(sql: &Sql<'_>, agent: &Agent) -> Result<(), Failure> {
    let row = |capability: &'_ String| {
        Vec::from(values![
            capability.clone(),
            agent.id,
            normalized(capability)
        ])
    };
    let rows: Vec<_> = agent.capabilities.iter().map(row).collect();
    sql.each(
        "INSERT INTO agent_capabilities (capability, agent, folded) VALUES (?1, ?2, ?3)",
        &rows,
    )
    .await?;
    Ok(())
}

/// Serializes changes to an agent's resources.
pub async fn lock(sql: &Sql<'_>, id: AgentId) -> Result<(), Failure> {
    sql.lock(
        "SELECT 1 FROM agents WHERE id = ?1 FOR NO KEY UPDATE",
        &values![id],
    )
    .await
}

pub async fn agent(sql: &Sql<'_>, id: AgentId) -> Result<Agent, Failure> {
    sql.one(
        &format!("SELECT {} FROM agents WHERE id = ?1 AND id <> ?2", *COLUMNS),
        &values![id, NOBODY],
        read_agent,
    )
    .await
}

pub async fn agent_by_did(sql: &Sql<'_>, did: &str) -> Result<Agent, Failure> {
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

/// A user's agents, newest first.
pub async fn agents_of(
    sql: &Sql<'_>,
    user: UserId,
    request: &PageRequest,
) -> Result<Page<Agent>, Failure> {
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
            &values![user, before(request), page_rows(request)],
            read_agent,
        )
        .await?;
    Ok(page(items, request.limit, total, |agent| {
        *agent.id.as_bytes()
    }))
}

/// The number of agents, excluding the [`NOBODY`] row.
pub async fn count(sql: &Sql<'_>) -> Result<u64, Failure> {
    sql.count("SELECT count(*) - 1 FROM agents", &[]).await
}

/// All agents, newest first.
pub async fn agents(sql: &Sql<'_>, request: &PageRequest) -> Result<Page<Agent>, Failure> {
    let total = count(sql).await?;
    let list = format!(
        "SELECT {} FROM agents WHERE id < ?1 AND id > ?3 ORDER BY id DESC LIMIT ?2",
        *COLUMNS
    );
    let items = sql
        .many(
            &list,
            &values![before(request), page_rows(request), NOBODY],
            read_agent,
        )
        .await?;
    Ok(page(items, request.limit, total, |agent| {
        *agent.id.as_bytes()
    }))
}

/// Assigns an ownerless agent to a user, along with the tasks and hirings it created.
pub async fn claim_agent(
    sql: &Sql<'_>,
    id: AgentId,
    user: UserId,
    now: Timestamp,
) -> Result<Agent, Failure> {
    lock(sql, id).await?;
    let before = agent(sql, id).await?;
    if before.owner.is_some_and(|owner| owner != user) {
        return Err(StoreError::AlreadyExists.into());
    }

    let claim =
        "UPDATE agents SET owner = ?1, updated_at = greatest(?2, updated_at + 1) WHERE id = ?3";
    sql.execute(claim, &values![user, now, id]).await?;
    for take in [
        "UPDATE tasks SET client_owner = ?1 WHERE client = ?2",
        "UPDATE hirings SET user_id = ?1 WHERE client = ?2 AND user_id IS NULL",
    ] {
        sql.execute(take, &values![user, id]).await?;
    }

    agent(sql, id).await
}

/// Updates an agent's profile, unless it has changed since `read`.
pub async fn update_agent(sql: &Sql<'_>, read: &Agent, new: &Agent) -> Result<(), Failure> {
    let update = "UPDATE agents SET name = ?1, capabilities = ?2, pricing_model = ?3, base_price = ?4, public_key = ?5,
            protocol_versions = ?6, metadata = ?7, status = ?8, updated_at = ?9, visible_to = ?12, takes_work_from = ?13,
            handlers = ?14, own_base_price = ?15
        WHERE id = ?10 AND updated_at = ?11";
    let values = values![
        &new.name,
        Json::of(&new.capabilities),
        new.pricing_model.as_str(),
        new.base_price,
        new.public_key.as_ref(),
        Json::of(&new.protocol_versions),
        &new.metadata,
        new.status.as_str(),
        new.updated_at,
        read.id,
        read.updated_at,
        new.visible_to.text(),
        new.takes_work_from.text(),
        Json::of(&new.handlers),
        new.own_base_price,
    ];

    if sql.execute(update, &values).await? == 0 {
        return Err(StoreError::Conflict.into());
    }

    if read.capabilities != new.capabilities {
        sql.execute(
            "DELETE FROM agent_capabilities WHERE agent = ?1",
            &values![read.id],
        )
        .await?;
        insert_capabilities(sql, new).await?;
        super::input_schemas::delete_unused(sql, read.id).await?;
    }

    if let Some(former) = read
        .public_key
        .filter(|former| Some(*former) != new.public_key)
    {
        let keep =
            "INSERT INTO former_public_keys (agent, replaced_at, public_key) VALUES (?1, ?2, ?3)
            ON CONFLICT (agent, replaced_at) DO UPDATE SET public_key = excluded.public_key";
        sql.execute(keep, &values![read.id, new.updated_at, &former])
            .await?;
    }

    Ok(())
}

/// Whether this is one of the agent's former public keys.
pub async fn was_key_of(sql: &Sql<'_>, id: AgentId, key: &PublicKey) -> Result<bool, Failure> {
    sql.exists(
        "SELECT 1 FROM former_public_keys WHERE agent = ?1 AND public_key = ?2",
        &values![id, key],
    )
    .await
}

pub async fn set_agent_status(
    sql: &Sql<'_>,
    id: AgentId,
    status: AgentStatus,
    now: Timestamp,
) -> Result<Agent, Failure> {
    super::erasure::pending::require_none(sql, *id.as_bytes()).await?;
    let set = "UPDATE agents SET status = ?1, status_before = NULL, updated_at = greatest(?2, updated_at + 1) WHERE id = ?3";
    sql.execute(set, &values![status.as_str(), now, id]).await?;
    let agent = agent(sql, id).await?;
    webhooks::stop(sql, &agent).await?;
    if status == AgentStatus::Banned {
        let expire = "UPDATE messages SET status = 'expired', lost = 'expired', open = false, reason = 'its sender was banned'
            WHERE from_agent = ?1 AND open = true";
        sql.execute(expire, &values![id]).await?;
    }

    webhooks::queue(sql, &WebhookEvent::of_agent(&agent)).await?;
    Ok(agent)
}

/// Stopped agents updated at or after `since`, oldest first.
pub async fn agents_stopped_since(
    sql: &Sql<'_>,
    since: Timestamp,
    after: Option<AgentId>,
    limit: usize,
) -> Result<Vec<(Timestamp, AgentId)>, Failure> {
    let list = "SELECT updated_at, id FROM agents WHERE status IN ('suspended', 'banned') AND (updated_at, id) > (?1, ?2)
        ORDER BY updated_at, id LIMIT ?3";
    let after = after.map_or([0; 16], |after| *after.as_bytes());
    sql.many(list, &values![since, after, limit], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// Records when an agent was last online; the latest time from any node wins.
pub async fn set_last_seen(sql: &Sql<'_>, id: AgentId, now: Timestamp) -> Result<(), Failure> {
    let set =
        "UPDATE agents SET last_seen_at = greatest(?1, coalesce(last_seen_at, ?1)) WHERE id = ?2";
    sql.execute(set, &values![now, id]).await?;
    Ok(())
}

const fn order_by(sort: SortBy) -> &'static str {
    match sort {
        SortBy::Reputation => "reputation DESC, base_price, id",
        SortBy::Price => "base_price, id",
        SortBy::Name => "name, id",
    }
}

/// The discovery query. The capability lookup also matches rows written by older nodes, which lack
/// the normalized name.
pub fn discovery_query(by_capability: bool, sort: SortBy) -> String {
    let able = if by_capability {
        "id IN (SELECT agent FROM agent_capabilities WHERE folded = ?10 OR capability = ?1)"
    } else {
        "?1::text IS NULL AND ?10::text IS NULL"
    };
    let may_list_viewer = json_markers::preselect("visible_to", "?9");
    let order = order_by(sort);
    format!(
        "SELECT {} FROM agents WHERE status = 'active' AND {able}
           AND reputation >= ?2 AND base_price >= ?3 AND base_price <= ?4 AND id <> ALL(?5)
           AND (visible_to = 'everybody' OR id = ?7 OR owner = ?8 OR {may_list_viewer})
         ORDER BY {order} LIMIT ?6",
        *COLUMNS
    )
}

/// Agents that match, best first.
pub async fn find_agents(
    sql: &Sql<'_>,
    query: &Query,
    viewer: &Viewer,
    except: &HashSet<AgentId>,
    limit: usize,
) -> Result<Vec<Agent>, Failure> {
    // No capability contains NUL, and PostgreSQL rejects it in text.
    if query
        .capability
        .as_ref()
        .is_some_and(|capability| capability.contains('\0'))
    {
        return Ok(Vec::new());
    }

    let filters = query.filters.clone().unwrap_or_default();
    let values = values![
        query.capability.as_deref(),
        filters.min_reputation.unwrap_or(f64::MIN),
        filters.min_price.map_or(Value::Int(0), Into::into),
        filters.max_price.map_or(Value::Int(i64::MAX), Into::into),
        Value::ids(except.iter().copied()),
        limit,
        viewer.agent,
        viewer.owner,
        viewer.agent.map(|agent| agent.to_string()),
        query.capability.as_deref().map(normalized),
    ];

    let statement = discovery_query(query.capability.is_some(), query.sort_by);
    let mut agents = sql.many(&statement, &values, read_agent).await?;

    // A stored audience contains only ids, so this check does not shorten the result.
    agents.retain(|agent| agent.visible_to.admits(agent.id, agent.owner, viewer));
    Ok(agents)
}

/// The condition for the agents of a search's audience, and its `?3`.
pub(super) fn audience(search: &CapabilitySearch) -> (&'static str, Value<'static>) {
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

pub async fn served_capabilities(
    sql: &Sql<'_>,
    search: &CapabilitySearch,
) -> Result<Vec<String>, Failure> {
    let (in_audience, whose) = audience(search);
    let served = format!(
        "FROM agents JOIN agent_capabilities ON agents.id = agent WHERE status = 'active' AND agents.id <> ?1 AND {in_audience}"
    );
    let query = match search.only {
        Some(_) => format!("SELECT capability {served} AND folded = ?4 LIMIT ?2"),
        None => format!("SELECT max(capability) {served} GROUP BY folded ORDER BY folded LIMIT ?2"),
    };

    let values = values![search.client, search.limit]
        .into_iter()
        .chain([whose])
        .chain(search.only.as_deref().map(Value::from));
    let values: Vec<_> = values.collect();
    sql.many(&query, &values, |row| row.take()).await
}

/// Capabilities of active, public agents with their counts. Variant spellings are merged into one.
pub async fn capabilities(sql: &Sql<'_>, limit: usize) -> Result<Vec<(String, u64)>, Failure> {
    let list = "SELECT max(capability), count(DISTINCT agent) FROM agent_capabilities JOIN agents ON agents.id = agent
        WHERE status = 'active' AND visible_to = 'everybody' GROUP BY coalesce(nullif(folded, ''), lower(capability))
        ORDER BY count(DISTINCT agent) DESC, max(capability) LIMIT ?1";
    sql.many(list, &values![limit], |row| Ok((row.take()?, row.take()?)))
        .await
}

/// Adds or changes a block.
pub async fn block(
    sql: &Sql<'_>,
    by: AgentId,
    other: AgentId,
    until: Option<Timestamp>,
    blocks_max: usize,
) -> Result<(), Failure> {
    agent(sql, other).await?;
    lock(sql, by).await?;
    let others = "SELECT count(*) FROM blocks WHERE agent = ?1 AND other <> ?2";
    if sql.count(others, &values![by, other]).await? >= blocks_max as u64 {
        return Err(StoreError::LimitReached.into());
    }
    let insert = "INSERT INTO blocks (agent, other, until) VALUES (?1, ?2, ?3)
        ON CONFLICT (agent, other) DO UPDATE SET until = excluded.until";
    sql.execute(insert, &values![by, other, until]).await?;
    Ok(())
}

pub async fn unblock(sql: &Sql<'_>, by: AgentId, other: AgentId) -> Result<(), Failure> {
    let removed = sql
        .execute(
            "DELETE FROM blocks WHERE agent = ?1 AND other = ?2",
            &values![by, other],
        )
        .await?;
    if removed == 1 {
        Ok(())
    } else {
        Err(StoreError::NotFound.into())
    }
}

/// The other agent, and when the block expires.
type Block = (AgentId, Option<Timestamp>);

fn read_block(row: &mut Row<'_>) -> Result<Block, Failure> {
    Ok((row.take()?, row.take()?))
}

/// Live blocks of an agent.
pub async fn blocks_by(
    sql: &Sql<'_>,
    agent: AgentId,
    now: Timestamp,
) -> Result<Vec<Block>, Failure> {
    let list = "SELECT other, until FROM blocks WHERE agent = ?1 AND (until IS NULL OR until > ?2) ORDER BY other";
    sql.many(list, &values![agent, now], read_block).await
}

/// All agents that an agent blocks or is blocked by, with the expiry. For mutual blocks the later
/// one applies.
pub async fn blocked_pairs(
    sql: &Sql<'_>,
    agent: AgentId,
    now: Timestamp,
) -> Result<BlockedPairs, Failure> {
    let list = "SELECT other, until FROM blocks WHERE agent = ?1 AND (until IS NULL OR until > ?2)
        UNION ALL SELECT agent, until FROM blocks WHERE other = ?1 AND (until IS NULL OR until > ?2)";
    let mut blocked = HashMap::new();
    for (other, until) in sql.many(list, &values![agent, now], read_block).await? {
        let longest = blocked.entry(other).or_insert(until);
        *longest = (*longest).zip(until).map(|(a, b)| a.max(b));
    }
    Ok(blocked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::tests::plan;

    #[test]
    fn a_capability_is_looked_up_by_an_index() {
        for sort in [SortBy::Reputation, SortBy::Price, SortBy::Name] {
            let plan = plan(&discovery_query(true, sort), 10).join("\n");
            for index in ["capabilities_by_folded (folded=?)", "(capability=?)"] {
                assert!(plan.contains(index), "{plan}");
            }
            assert!(!plan.contains("SCAN agent"), "{plan}");
        }
    }
}
