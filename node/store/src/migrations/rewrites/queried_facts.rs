//! Copies facts from the JSON documents of jobs, negotiations, teams and agents to where queries
//! test them.

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use serde::Deserialize;

use super::json_object::JsonObject;
use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::{Row, Sql, Value, values};

pub const OF_JOBS: Rewrite = Rewrite {
    rows: "work",
    batch: |sql, after| Box::pin(jobs(sql, after)),
};

pub const OF_NEGOTIATIONS: Rewrite = Rewrite {
    rows: "negotiations WHERE status = 'open'",
    batch: |sql, after| Box::pin(offers(sql, after)),
};

pub const OF_TEAMS: Rewrite = Rewrite {
    rows: "teams",
    batch: |sql, after| Box::pin(team_keys(sql, after)),
};

pub const OF_AGENTS: Rewrite = Rewrite {
    rows: "agents WHERE visible_to NOT IN ('everybody', 'owner')",
    batch: |sql, after| Box::pin(viewers(sql, after)),
};

async fn jobs(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "work", "true", after).await?;
    let read_update = |row: &mut Row<'_>| {
        let id: [u8; 16] = row.take()?;
        let is_claimed: bool = row.take()?;
        let state = JsonObject::parse(row.cell()?.bytes()).unwrap_or_default();
        let is_cancelling = state.get::<Vec<Json>>("cancellation").is_some();
        let claim = state.get::<JsonObject>("claim").filter(|_| is_claimed);
        let socket = claim
            .and_then(|claim| claim.get("socket"))
            .map(u64::cast_signed);
        let has_facts = is_cancelling || socket.is_some();
        Ok(has_facts.then(|| Vec::from(values![id, is_cancelling, socket])))
    };
    let query = "SELECT id, phase = 'claimed', state FROM work WHERE id = ANY(?1)";
    let rows = sql
        .many(query, &[Value::Ids(ids.clone())], read_update)
        .await?;

    let update = "UPDATE work SET is_cancelling = ?2, socket = ?3 WHERE id IN (?1)";
    sql.execute_for_each(update, &Vec::from_iter(rows.into_iter().flatten()))
        .await?;
    Ok(Batch::of_ids(&ids))
}

async fn team_keys(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "teams", "true", after).await?;
    let read_update = |row: &mut Row<'_>| {
        let id: [u8; 16] = row.take()?;
        let team = JsonObject::parse(row.cell()?.bytes()).unwrap_or_default();
        let key: Option<u64> = team.get("created_with");
        Ok(key.map(|key| Vec::from(values![id, key.cast_signed()])))
    };
    let query = "SELECT id, body FROM teams WHERE id = ANY(?1)";
    let rows = sql
        .many(query, &[Value::Ids(ids.clone())], read_update)
        .await?;

    let update = "UPDATE teams SET create_key = ?2 WHERE id IN (?1)";
    sql.execute_for_each(update, &Vec::from_iter(rows.into_iter().flatten()))
        .await?;
    Ok(Batch::of_ids(&ids))
}

async fn offers(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    #[derive(Deserialize)]
    struct Offer {
        agent_id: AgentId,
    }

    let ids = next_ids(sql, "negotiations", "status = 'open'", after).await?;
    let read_update = |row: &mut Row<'_>| {
        let id: [u8; 16] = row.take()?;
        let (client, provider) = (row.take()?, row.take()?);
        let offers: Vec<Offer> = serde_json::from_slice(row.cell()?.bytes()).unwrap_or_default();
        let has_offered = |agent: AgentId| offers.iter().any(|offer| offer.agent_id == agent);
        Ok(Vec::from(values![
            id,
            has_offered(client),
            has_offered(provider)
        ]))
    };
    let query = "SELECT id, client, provider, offers FROM negotiations WHERE id = ANY(?1)";
    let rows = sql
        .many(query, &[Value::Ids(ids.clone())], read_update)
        .await?;

    let update = "UPDATE negotiations SET client_has_offered = ?2, provider_has_offered = ?3 WHERE id IN (?1)";
    sql.execute_for_each(update, &rows).await?;
    Ok(Batch::of_ids(&ids))
}

async fn viewers(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(
        sql,
        "agents",
        "visible_to NOT IN ('everybody', 'owner')",
        after,
    )
    .await?;
    let read = |row: &mut Row<'_>| {
        let agent: [u8; 16] = row.take()?;
        let viewers: Vec<AgentId> = serde_json::from_slice(row.cell()?.bytes()).unwrap_or_default();
        Ok((agent, viewers))
    };
    let query = "SELECT id, visible_to FROM agents WHERE id = ANY(?1)";

    let mut rows = Vec::new();
    for (agent, viewers) in sql.many(query, &[Value::Ids(ids.clone())], read).await? {
        rows.extend(
            viewers
                .into_iter()
                .map(|viewer| Vec::from(values![agent, viewer])),
        );
    }
    let insert = "INSERT INTO agent_viewers (agent, viewer) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
    sql.execute_for_each(insert, &rows).await?;
    Ok(Batch::of_ids(&ids))
}
