//! Finds what the response and the audit line of an erasure report.

use muster_actors::ports::store::erasure::{LISTED_RECORDS_MAX, UnattributedData};
use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};

use super::tasks::OF_END_USER;
use crate::sql::{Sql, SqlFailure, values};

const OWNER_OF_CLIENT: &str = "(SELECT a.owner FROM agents a WHERE a.id = ?1)";

pub async fn unattributed_data(
    sql: &Sql<'_>,
    client: AgentId,
    name: &str,
) -> Result<UnattributedData, SqlFailure> {
    let select_classes = format!(
        "SELECT class FROM hosted_classes WHERE (owner = ?1 OR owner = {OWNER_OF_CLIENT}) AND instances > 0
        ORDER BY class LIMIT {LISTED_RECORDS_MAX}"
    );
    let classes = sql
        .many(&select_classes, &values![client], |row| row.take())
        .await?;

    let select_apps = format!(
        "SELECT id FROM apps WHERE owner = {OWNER_OF_CLIENT}
            AND (EXISTS (SELECT 1 FROM app_channels c WHERE c.app = apps.id AND c.bytes > 0)
                OR id IN (SELECT app FROM interventions WHERE peer = ?2))
        ORDER BY id LIMIT {LISTED_RECORDS_MAX}"
    );
    let apps = sql
        .many(&select_apps, &values![client, name], |row| row.take())
        .await?;

    Ok(UnattributedData { classes, apps })
}

pub async fn oldest_task_of_end_user(
    sql: &Sql<'_>,
    client: AgentId,
    name: &str,
) -> Result<Option<TaskId>, SqlFailure> {
    let query = format!("SELECT id FROM tasks WHERE {OF_END_USER} ORDER BY id LIMIT 1");
    sql.optional(&query, &values![client, name], |row| row.take())
        .await
}

pub async fn oldest_turn(
    sql: &Sql<'_>,
    conversation: ConversationId,
) -> Result<Option<TaskId>, SqlFailure> {
    // Editing the first message adds another turn without a previous turn.
    let query = "SELECT task FROM turns WHERE coalesce(previous, conversation) = ?1";
    let turns: Vec<TaskId> = sql
        .many(query, &values![conversation], |row| row.take())
        .await?;
    Ok(turns.into_iter().min())
}
