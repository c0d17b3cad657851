//! Completes the table `agent_capabilities`, by which searches find and rank agents. Release 0.1.0
//! stored no `price` there. Its first builds also left `folded` empty, or folded only some letters.

use std::collections::BTreeMap;

use muster_protocol::base::amount::Amount;
use serde::Deserialize;

use super::{Batch, BatchResult, Rewrite, next_ids};
use crate::sql::row::Cell;
use crate::sql::{Row, Sql, Value, values};

pub const REWRITE: Rewrite = Rewrite {
    rows: "agents",
    batch: |sql, after| Box::pin(batch(sql, after)),
};

/// The stored price of a metered capability.
const METERED: i64 = -1;

#[derive(Default, Deserialize)]
#[serde(default)]
struct HandlerTerms {
    price: Option<Amount>,
    metered: bool,
}

async fn batch(sql: &Sql<'_>, after: &[u8]) -> BatchResult {
    let ids = next_ids(sql, "agents", "true", after).await?;
    let query = "SELECT capability, agent, coalesce(own_base_price, base_price), handlers
        FROM agents CROSS JOIN agent_capabilities WHERE id = ANY(?1) AND agent = id";
    let read = |row: &mut Row<'_>| {
        let capability: String = row.take()?;
        let agent: [u8; 16] = row.take()?;
        let default_price: i64 = row.take()?;
        let folded = capability.trim().to_lowercase();
        let price = price_of(&folded, default_price, row.cell()?);
        Ok(Vec::from(values![capability, agent, folded, price]))
    };
    let rows = sql.many(query, &[Value::Ids(ids.clone())], read).await?;

    let update = "UPDATE agent_capabilities SET folded = ?3, price = coalesce(?4, price)
        WHERE capability = ?1 AND agent = ?2";
    sql.execute_for_each(update, &rows).await?;
    Ok(Batch::of_ids(&ids))
}

/// Returns `None` if the agent's handlers cannot be parsed.
fn price_of(folded: &str, default_price: i64, handlers: Cell<'_>) -> Option<i64> {
    if matches!(handlers, Cell::Null) {
        return Some(default_price);
    }

    let mut handlers: BTreeMap<String, HandlerTerms> =
        serde_json::from_slice(handlers.bytes()).ok()?;
    let terms = handlers.remove(folded).unwrap_or_default();
    if terms.metered {
        return Some(METERED);
    }
    Some(terms.price.map_or(default_price, Amount::micros))
}
