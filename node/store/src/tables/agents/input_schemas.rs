//! Stores the schemas that agents declare for the inputs of their capabilities. The column `folded`
//! holds the normalized name of the capability.

use muster_protocol::agents::input_schemas::{InputSchema, SchemaChange};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::queue_record::QueueAudience;

use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::agents;
use crate::types::CapabilitySearch;
use crate::{Store, StoreResult};

async fn save_schemas(
    sql: &Sql<'_>,
    agent: AgentId,
    changes: &[SchemaChange],
    now: Timestamp,
) -> Result<(), SqlFailure> {
    agents::lock(sql, agent).await?;

    // When an agent removes a schema, store `null` instead of deleting the row. Of all agents' rows
    // for a capability, the newest one applies. Deleting the row would therefore bring back another
    // agent's older schema.
    let upsert = "INSERT INTO input_schemas (agent, folded, updated_at, document, handler_version)
        VALUES (?1, ?2, ?3, ?4, ?5)
        ON CONFLICT (agent, folded) DO UPDATE SET updated_at = excluded.updated_at, document = excluded.document,
            handler_version = excluded.handler_version
        WHERE input_schemas.handler_version <= excluded.handler_version";
    let row = |change: &SchemaChange| {
        Vec::from(values![
            agent,
            change.capability.clone(),
            now,
            Json::from_value(&change.schema),
            change.handler_version
        ])
    };

    sql.execute_for_each(upsert, &changes.iter().map(row).collect::<Vec<_>>())
        .await
        .map(drop)
}

/// Returns the newest input schema of each capability, among the schemas of active agents. Unless
/// `ignore_audience` is set, only agents that may work on the searching client's tasks are
/// considered.
async fn newest_schemas(
    sql: &Sql<'_>,
    search: &CapabilitySearch,
    ignore_audience: bool,
) -> Result<Vec<InputSchema>, SqlFailure> {
    let (in_audience, audience_id) = if ignore_audience {
        ("?3::uuid IS NULL", Value::Null)
    } else {
        agents::audience_condition(search)
    };

    // The versions of different owners' handlers cannot be compared.
    let version_order = if matches!(search.audience, QueueAudience::Owner(_)) {
        "s.handler_version DESC,"
    } else {
        ""
    };

    let query = format!(
        "SELECT (SELECT max(capability) FROM agent_capabilities c WHERE c.agent = newest.agent AND c.folded = newest.folded),
            (SELECT document FROM input_schemas d WHERE d.agent = newest.agent AND d.folded = newest.folded)
        FROM (SELECT agent, folded, octet_length(document) AS bytes,
                row_number() OVER (PARTITION BY folded ORDER BY {version_order} s.updated_at DESC, agent DESC) AS place
            FROM agents JOIN input_schemas s ON agents.id = agent
            WHERE status = 'active' AND agents.id <> ?1 AND {in_audience} AND (?4::text IS NULL OR folded = ?4)) AS newest
        WHERE place = 1 AND bytes <> length('null') ORDER BY folded LIMIT ?2"
    );

    let values: Vec<_> = values![search.client, search.limit]
        .into_iter()
        .chain([audience_id, search.only_capability.as_deref().into()])
        .collect();
    let read = |row: &mut Row<'_>| {
        let capability: Option<String> = row.take()?;
        let schema = row
            .cell()?
            .document_or_report(Damage::somewhere_in("input_schemas"))?;
        Ok(capability
            .zip(schema)
            .map(|(capability, schema)| InputSchema { capability, schema }))
    };

    let schemas = sql.many(&query, &values, read).await?;
    Ok(schemas.into_iter().flatten().collect())
}

impl Store {
    /// Updates an agent's schemas, except those that a higher handler version has set.
    pub async fn set_input_schemas(
        &self,
        agent: AgentId,
        changes: Vec<SchemaChange>,
        now: Timestamp,
    ) -> StoreResult<()> {
        self.write(transaction!(
            |sql| save_schemas(sql, agent, &changes, now).await
        ))
        .await
    }

    /// Returns the newest schema for each capability of active agents. If
    /// `ignore_audience` is set, the agents are not limited to the search's audience.
    pub async fn input_schemas(
        &self,
        search: CapabilitySearch,
        ignore_audience: bool,
    ) -> StoreResult<Vec<InputSchema>> {
        self.read(transaction!(|sql| newest_schemas(
            sql,
            &search,
            ignore_audience
        )
        .await))
            .await
    }
}
