//! Adds the knowledge that teams stored before the search index existed to that index.

use muster_protocol::base::json::Json;
use muster_protocol::teams::search_terms::entry_terms;

use super::{BATCH_ROWS, Batch, BatchResult, Rewrite};
use crate::sql::{Row, Sql, values};

const UNINDEXED: &str = "team_entries WHERE kind = 'knowledge' AND is_indexed = false";

pub const REWRITE: Rewrite = Rewrite {
    rows: UNINDEXED,
    batch: |sql, _| Box::pin(batch(sql)),
};

/// Needs no key to go on from, because each batch marks its entries.
async fn batch(sql: &Sql<'_>) -> BatchResult {
    let query = format!("SELECT team, id, body FROM {UNINDEXED} LIMIT ?1");
    let read = |row: &mut Row<'_>| {
        let team: [u8; 16] = row.take()?;
        let entry: [u8; 16] = row.take()?;
        let body: Option<Json> = serde_json::from_slice(row.cell()?.bytes()).ok();
        let terms = body.map(|body| entry_terms(&body));
        Ok((team, entry, terms.unwrap_or_default()))
    };
    let entries = sql.many(&query, &values![BATCH_ROWS], read).await?;

    for (team, entry, terms) in &entries {
        let rows: Vec<_> = terms
            .iter()
            .map(|term| Vec::from(values![*team, term, *entry]))
            .collect();
        let insert =
            "INSERT INTO team_terms (team, term, entry) VALUES (?1, ?2, ?3) ON CONFLICT DO NOTHING";
        sql.execute_for_each(insert, &rows).await?;
        let mark = "UPDATE team_entries SET is_indexed = true WHERE team = ?1 AND id = ?2";
        sql.defer(mark, &values![*team, *entry]).await?;
    }

    Ok((!entries.is_empty()).then(|| Batch {
        rows: entries.len(),
        last_key: Vec::new(),
    }))
}
