//! Searches the stored agents for discovery. A *seller* is an active agent that has a given
//! capability, and the *viewer* is whoever makes the search.
//!
//! The column `agent_capabilities.price` is a copy of each capability's price, by which the database
//! ranks the sellers. An older release does not write that copy, and a trigger clears it when such
//! a release changes a price. The sellers without a copy are read with their handlers, and are
//! ranked in Rust, until a periodic job has written the copy. Only the best sellers of both kinds are
//! read whole.

use std::collections::{HashMap, HashSet};

use muster_actors::ports::store::Seller;
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::discovery::{Availability, DiscoveryQuery, SortBy};
use muster_protocol::agents::prices::listed_amount;
use muster_protocol::agents::ranking::{SearchRank, best_matches};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;

use super::{COLUMNS, read_agent, read_capabilities, read_handlers};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::json_markers;

/// How many sellers one query reads. PostgreSQL sends a whole result at once, and the handlers of
/// one agent can take many kilobytes.
const SELLERS_PER_QUERY: usize = 2_000;

/// The stored price of a metered capability.
const METERED: i64 = -1;

/// Finds the sellers whose price can only be learnt from their handlers. Like every search, it
/// matches the normalized name and also the original name, because older nodes do not store the
/// normalized one.
pub const SELLERS_WITHOUT_STORED_PRICE: &str = "SELECT agent FROM agent_capabilities
    WHERE (capability = ?1 OR folded = ?2) AND price IS NULL
      AND (SELECT handlers FROM agents WHERE id = agent) <> '{}'";

/// Returns the value of the column `agent_capabilities.price`.
pub(super) fn stored_price(agent: &Agent, capability: &str) -> i64 {
    listed_amount(&agent.handlers, agent.default_price(), capability)
        .map_or(METERED, Amount::micros)
}

/// Returns the agents after `after` that have a capability without a stored price, ordered by id.
pub async fn agents_with_missing_prices(
    sql: &Sql<'_>,
    after: Option<AgentId>,
    limit: usize,
) -> Result<Vec<AgentId>, SqlFailure> {
    let query = "SELECT DISTINCT agent FROM agent_capabilities WHERE agent > ?1 AND price IS NULL ORDER BY agent LIMIT ?2";
    let after = after.unwrap_or(AgentId::from_bytes([0; 16]));
    sql.many(query, &values![after, limit], |row| row.take())
        .await
}

/// Writes the stored prices of these agents. An agent that another transaction has locked is
/// skipped, because its prices may be changing.
pub async fn store_prices(sql: &Sql<'_>, agents: &[AgentId]) -> Result<(), SqlFailure> {
    let query = "SELECT id, coalesce(own_base_price, base_price), capabilities, handlers
        FROM agents WHERE id = ANY(?1) FOR NO KEY UPDATE SKIP LOCKED";
    let read_prices = |row: &mut Row<'_>| {
        let id: AgentId = row.take()?;
        let default_price: Amount = row.take()?;
        let capabilities = read_capabilities(row)?;

        let mut prices: Vec<Vec<Value<'static>>> = Vec::new();
        // An agent whose handlers cannot be read keeps an unknown price, and does not hold up the others.
        if let Ok(handlers) = read_handlers(row) {
            for capability in capabilities {
                let price = listed_amount(&handlers, default_price, &capability)
                    .map_or(METERED, Amount::micros);
                prices.push(Vec::from(values![capability, id, price]));
            }
        }
        Ok(prices)
    };

    let ids = [Value::ids(agents.iter().copied())];
    let rows = sql.many(query, &ids, read_prices).await?.concat();
    let update = "UPDATE agent_capabilities SET price = ?3 WHERE capability = ?1 AND agent = ?2";
    sql.execute_for_each(update, &rows).await?;
    Ok(())
}

/// Returns the condition that an agent is active, and that the viewer may see it. The condition uses
/// the parameters `?1` to `?3`, whose values come from [`viewer_values`].
fn is_listed_for_viewer() -> String {
    // `visible_to` is a JSON list of who may see the agent. This condition searches the list's text
    // for the viewer's id.
    let may_list_viewer = json_markers::preselect("visible_to", "?3");
    format!(
        "status = 'active' AND (visible_to = 'everybody' OR id = ?1 OR owner = ?2 OR {may_list_viewer})"
    )
}

fn viewer_values(viewer: &Viewer) -> Vec<Value<'static>> {
    Vec::from(values![
        viewer.agent,
        viewer.owner,
        viewer.agent.map(|agent| agent.to_string())
    ])
}

/// Builds the query for the best sellers. An agent without handlers needs no stored price, because
/// all its capabilities cost its base price. Sellers whose price is unknown come first, so the
/// result shows whether there are any.
pub fn best_sellers_query(sort_by: SortBy) -> String {
    let price =
        "coalesce(offered.price, CASE WHEN coalesce(handlers, '{}') = '{}' THEN base_price END)";
    let order = match sort_by {
        SortBy::Reputation => format!("reputation DESC, {price} = {METERED}, {price}, id"),
        SortBy::Price => format!("{price} = {METERED}, {price}, id"),
        SortBy::Name => "name, id".to_owned(),
    };
    // Most sellers spell the capability as the search does, and their rows need no grouping. The
    // second query adds one row for each of the other sellers, which may list several spellings.
    let offered = "SELECT agent, price FROM agent_capabilities WHERE capability = ?4
         UNION ALL
         SELECT agent, max(price) FROM agent_capabilities AS other WHERE folded = ?5 AND capability <> ?4
           AND NOT EXISTS (SELECT 1 FROM agent_capabilities WHERE capability = ?4 AND agent = other.agent)
         GROUP BY agent";
    // On SQLite, `CROSS JOIN` makes the query start from the capability's indexes.
    format!(
        "SELECT id, owner, name, reputation, {price} FROM ({offered}) AS offered CROSS JOIN agents
         WHERE id = offered.agent AND {}
           AND reputation >= ?6 AND coalesce({price}, ?7) BETWEEN ?7 AND ?8 AND id <> ALL(?9)
         ORDER BY {price} IS NOT NULL, {order} LIMIT ?10",
        is_listed_for_viewer()
    )
}

/// Returns sellers that the viewer may see, in no particular order. The result includes the best
/// `limit` matches of the query, and may also include sellers that do not match.
pub async fn sellers(
    sql: &Sql<'_>,
    query: &DiscoveryQuery,
    viewer: &Viewer,
    except: &HashSet<AgentId>,
    limit: usize,
) -> Result<Vec<Seller>, SqlFailure> {
    // No capability contains NUL, and PostgreSQL rejects it in text.
    let Some(capability) = query
        .capability
        .as_deref()
        .filter(|name| !name.contains('\0'))
    else {
        return Ok(Vec::new());
    };
    let best = best_sellers(sql, query, capability, viewer, except, limit).await?;
    if best.iter().all(Option::is_some) {
        return Ok(best.into_iter().flatten().collect());
    }

    let mut sellers = sellers_without_stored_price(sql, capability, viewer, except).await?;
    let mut skipped_ids = except.clone();
    skipped_ids.extend(sellers.iter().map(|seller| seller.id));
    let best = best_sellers(sql, query, capability, viewer, &skipped_ids, limit).await?;
    sellers.extend(best.into_iter().flatten());
    Ok(sellers)
}

/// Lets the database rank the sellers. A seller whose price it does not know is returned as `None`.
async fn best_sellers(
    sql: &Sql<'_>,
    query: &DiscoveryQuery,
    capability: &str,
    viewer: &Viewer,
    except: &HashSet<AgentId>,
    limit: usize,
) -> Result<Vec<Option<Seller>>, SqlFailure> {
    let filters = query.filters.clone().unwrap_or_default();
    let lowest_price = if filters.allows_price(None) {
        METERED
    } else {
        filters.min_price.map_or(0, Amount::micros)
    };
    let mut values = viewer_values(viewer);
    values.extend(values![
        capability.to_owned(),
        normalized(capability),
        filters.min_reputation.unwrap_or(f64::MIN),
        lowest_price,
        filters.max_price.map_or(i64::MAX, Amount::micros),
        Value::ids(except.iter().copied()),
        limit,
    ]);

    let read_seller = |row: &mut Row<'_>| {
        let id = row.take()?;
        let owner = row.take()?;
        let name = row.take()?;
        let reputation = row.take()?;
        let stored_price: Option<i64> = row.take()?;
        Ok(stored_price.map(|micros| Seller {
            id,
            owner,
            name,
            reputation,
            price: Amount::from_micros(micros),
        }))
    };
    let statement = best_sellers_query(query.sort_by);
    sql.many(&statement, &values, read_seller).await
}

async fn sellers_without_stored_price(
    sql: &Sql<'_>,
    capability: &str,
    viewer: &Viewer,
    except: &HashSet<AgentId>,
) -> Result<Vec<Seller>, SqlFailure> {
    let names = values![capability, normalized(capability)];
    let mut ids: Vec<AgentId> = sql
        .many(SELLERS_WITHOUT_STORED_PRICE, &names, |row| row.take())
        .await?;
    ids.retain(|id| !except.contains(id));
    // An agent may list one capability in several spellings.
    ids.sort_unstable();
    ids.dedup();

    let read_seller = |row: &mut Row<'_>| {
        let id = row.take()?;
        let owner = row.take()?;
        let name = row.take()?;
        let reputation = row.take()?;
        let default_price = row.take()?;
        let price = listed_amount(&read_handlers(row)?, default_price, capability);
        Ok(Seller {
            id,
            owner,
            name,
            reputation,
            price,
        })
    };

    let query = format!(
        "SELECT id, owner, name, reputation, coalesce(own_base_price, base_price), handlers
         FROM agents WHERE id = ANY(?4) AND {}",
        is_listed_for_viewer()
    );
    let mut sellers = Vec::new();
    for batch in ids.chunks(SELLERS_PER_QUERY) {
        let mut values = viewer_values(viewer);
        values.push(Value::ids(batch.iter().copied()));
        sellers.extend(sql.many_with(&query, &values, &read_seller).await?);
    }
    Ok(sellers)
}

/// Returns the agents that match a discovery query, best first.
pub async fn find_agents(
    sql: &Sql<'_>,
    query: &DiscoveryQuery,
    viewer: &Viewer,
    except: &HashSet<AgentId>,
    limit: usize,
) -> Result<Vec<Agent>, SqlFailure> {
    let mut agents = if query.capability.is_some() {
        let sellers = sellers(sql, query, viewer, except, limit).await?;
        read_best_sellers(sql, query, &sellers, limit).await?
    } else {
        find_by_base_price(sql, query, viewer, except, limit).await?
    };

    // The SQL only searched the text of `visible_to` for the viewer's id, so check the parsed value
    // too. The text contains nothing but ids, so this check should not remove any agent.
    agents.retain(|agent| agent.visible_to.includes(agent.id, agent.owner, viewer));
    Ok(agents)
}

async fn read_best_sellers(
    sql: &Sql<'_>,
    query: &DiscoveryQuery,
    sellers: &[Seller],
    limit: usize,
) -> Result<Vec<Agent>, SqlFailure> {
    let mut matches = Vec::new();
    for seller in sellers {
        let rank = SearchRank {
            id: seller.id,
            name: &seller.name,
            is_online: false,
            reputation: seller.reputation,
            price: seller.price,
        };
        if query.passes_filters(&rank) {
            matches.push((rank, seller.id));
        }
    }

    let best_ids = best_matches(matches, query.sort_by, limit);
    if best_ids.is_empty() {
        return Ok(Vec::new());
    }

    let statement = format!("SELECT {} FROM agents WHERE id = ANY(?1)", *COLUMNS);
    let values = [Value::ids(best_ids.iter().copied())];
    let mut agents = HashMap::new();
    for agent in sql.many(&statement, &values, read_agent).await? {
        // The agent may have raised its price since it was ranked.
        if query.rank(&agent, Availability::Offline).is_some() {
            agents.insert(agent.id, agent);
        }
    }
    Ok(best_ids.iter().filter_map(|id| agents.remove(id)).collect())
}

/// Runs a search that names no capability. Such a search goes by each agent's highest price.
async fn find_by_base_price(
    sql: &Sql<'_>,
    query: &DiscoveryQuery,
    viewer: &Viewer,
    except: &HashSet<AgentId>,
    limit: usize,
) -> Result<Vec<Agent>, SqlFailure> {
    let order = match query.sort_by {
        SortBy::Reputation => "reputation DESC, base_price, id",
        SortBy::Price => "base_price, id",
        SortBy::Name => "name, id",
    };
    let statement = format!(
        "SELECT {} FROM agents WHERE {}
           AND reputation >= ?4 AND base_price >= ?5 AND base_price <= ?6 AND id <> ALL(?7)
         ORDER BY {order} LIMIT ?8",
        *COLUMNS,
        is_listed_for_viewer()
    );

    let filters = query.filters.clone().unwrap_or_default();
    let mut values = viewer_values(viewer);
    values.extend(values![
        filters.min_reputation.unwrap_or(f64::MIN),
        filters.min_price.map_or(Value::Int(0), Into::into),
        filters.max_price.map_or(Value::Int(i64::MAX), Into::into),
        Value::ids(except.iter().copied()),
        limit,
    ]);
    sql.many(&statement, &values, read_agent).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::tests::plan;

    #[test]
    fn a_capability_and_its_sellers_are_looked_up_by_indexes() {
        let mut plans = vec![plan(SELLERS_WITHOUT_STORED_PRICE, 2).join("\n")];
        for sort_by in [SortBy::Reputation, SortBy::Price, SortBy::Name] {
            plans.push(plan(&best_sellers_query(sort_by), 10).join("\n"));
        }

        for plan in plans {
            for index in [
                "capabilities_by_folded (folded=?)",
                "(capability=?)",
                "(id=?)",
            ] {
                assert!(plan.contains(index), "{plan}");
            }
            assert!(!plan.contains("SCAN agent"), "{plan}");
        }
    }
}
