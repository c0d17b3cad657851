//! Searches the stored agents for discovery. A *seller* is an active agent that has a given
//! capability, and the *viewer* is whoever makes the search.
//!
//! The column `agent_capabilities.price` is a copy of each capability's price, by which the
//! database ranks the sellers. Only the best sellers are read whole.

use std::collections::{HashMap, HashSet};

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::capability::normalized;
use muster_protocol::agents::discovery::{Availability, DiscoveryQuery, SortBy};
use muster_protocol::agents::prices::listed_amount;
use muster_protocol::agents::ranking::{SearchRank, best_matches};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::AgentId;

use super::{COLUMNS, read_agent};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::Seller;

/// The stored price of a metered capability.
const METERED: i64 = -1;

/// Returns the value of the column `agent_capabilities.price`.
pub(super) fn stored_price(agent: &Agent, capability: &str) -> i64 {
    listed_amount(&agent.handlers, agent.default_price(), capability)
        .map_or(METERED, Amount::micros)
}

/// The condition that an agent is active, and that the viewer may see it. `?1` is the viewing agent,
/// and `?2` is its owner.
const IS_LISTED: &str = "status = 'active' AND (visible_to = 'everybody' OR id = ?1 OR owner = ?2
    OR (SELECT 1 FROM agent_viewers v WHERE v.agent = agents.id AND v.viewer = ?1) IS NOT NULL)";

/// Builds the query for the best sellers.
pub fn best_sellers_query(sort_by: SortBy) -> String {
    let order = match sort_by {
        SortBy::Reputation => format!("reputation DESC, price = {METERED}, price, id"),
        SortBy::Price => format!("price = {METERED}, price, id"),
        SortBy::Name => "name, id".to_owned(),
    };
    // Most sellers spell the capability as the search does, and their rows need no grouping. The
    // second query adds one row for each of the other sellers, which may list several spellings.
    let offered = "SELECT agent, price FROM agent_capabilities WHERE capability = ?3
         UNION ALL
         SELECT agent, max(price) FROM agent_capabilities AS other WHERE folded = ?4 AND capability <> ?3
           AND NOT EXISTS (SELECT 1 FROM agent_capabilities WHERE capability = ?3 AND agent = other.agent)
         GROUP BY agent";
    // On SQLite, `CROSS JOIN` makes the query start from the capability's indexes.
    format!(
        "SELECT id, owner, name, reputation, price FROM ({offered}) AS offered CROSS JOIN agents
         WHERE id = offered.agent AND {IS_LISTED}
           AND reputation >= ?5 AND price BETWEEN ?6 AND ?7 AND id <> ALL(?8)
         ORDER BY {order} LIMIT ?9"
    )
}

/// Returns the query's best `limit` matches among the sellers that the viewer may see.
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

    let filters = query.filters.clone().unwrap_or_default();
    let lowest_price = if filters.allows_price(None) {
        METERED
    } else {
        filters.min_price.map_or(0, Amount::micros)
    };
    let values = values![
        viewer.agent,
        viewer.owner,
        capability.to_owned(),
        normalized(capability),
        filters.min_reputation.unwrap_or(f64::MIN),
        lowest_price,
        filters.max_price.map_or(i64::MAX, Amount::micros),
        Value::ids(except.iter().copied()),
        limit,
    ];

    let read_seller = |row: &mut Row<'_>| {
        Ok(Seller {
            id: row.take()?,
            owner: row.take()?,
            name: row.take()?,
            reputation: row.take()?,
            price: Amount::from_micros(row.take()?),
        })
    };
    let statement = best_sellers_query(query.sort_by);
    sql.many(&statement, &values, read_seller).await
}

/// Returns the agents that match a discovery query, best first.
pub async fn find_agents(
    sql: &Sql<'_>,
    query: &DiscoveryQuery,
    viewer: &Viewer,
    except: &HashSet<AgentId>,
    limit: usize,
) -> Result<Vec<Agent>, SqlFailure> {
    if query.capability.is_none() {
        return find_by_base_price(sql, query, viewer, except, limit).await;
    }
    let sellers = sellers(sql, query, viewer, except, limit).await?;
    let mut agents = read_best_sellers(sql, query, &sellers, limit).await?;
    // An agent may have been hidden between the two queries.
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
        "SELECT {} FROM agents WHERE {IS_LISTED}
           AND reputation >= ?3 AND base_price >= ?4 AND base_price <= ?5 AND id <> ALL(?6)
         ORDER BY {order} LIMIT ?7",
        *COLUMNS
    );

    let filters = query.filters.clone().unwrap_or_default();
    let values = values![
        viewer.agent,
        viewer.owner,
        filters.min_reputation.unwrap_or(f64::MIN),
        filters.min_price.map_or(Value::Int(0), Into::into),
        filters.max_price.map_or(Value::Int(i64::MAX), Into::into),
        Value::ids(except.iter().copied()),
        limit,
    ];
    sql.many(&statement, &values, read_agent).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::tests::plan;

    #[test]
    fn a_capability_and_its_sellers_are_looked_up_by_indexes() {
        for sort_by in [SortBy::Reputation, SortBy::Price, SortBy::Name] {
            let plan = plan(&best_sellers_query(sort_by), 9).join("\n");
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
