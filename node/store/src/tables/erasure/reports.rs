//! Finds what the response and the audit line of an erasure report.

use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};
use muster_protocol::conversations::conversation::ConversationOwner;

use super::selection::{OF_END_USER, selection_condition};
use crate::sql::{Sql, SqlFailure, Value, values};
use crate::tables::tasks::boundary;
use crate::types::{
    AccountId, IdentifyingRecord, LISTED_RECORDS_MAX, LISTED_SELLERS_MAX, TaskSelection,
    UnattributedData,
};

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
                OR EXISTS (SELECT 1 FROM interventions i WHERE i.app = apps.id AND i.peer = ?2))
        ORDER BY id LIMIT {LISTED_RECORDS_MAX}"
    );
    let apps = sql
        .many(&select_apps, &values![client, name], |row| row.take())
        .await?;

    Ok(UnattributedData { classes, apps })
}

pub async fn sellers_of_selection(
    sql: &Sql<'_>,
    selection: &TaskSelection,
) -> Result<Vec<AgentId>, SqlFailure> {
    let (condition, values) = selection_condition(selection);
    let mut sellers = find_sellers(sql, condition, &values).await?;

    if let TaskSelection::OfClients(accounts) = selection {
        sellers.extend(recipients_with_handler_tasks(sql, accounts).await?);
        sellers.sort_unstable();
        sellers.dedup();
        sellers.truncate(LISTED_SELLERS_MAX);
    }
    Ok(sellers)
}

/// Returns some of the other agents that keep a message of these senders as the input of a handler's
/// task. Such a task has its message's id.
async fn recipients_with_handler_tasks(
    sql: &Sql<'_>,
    senders: &[AccountId],
) -> Result<Vec<AgentId>, SqlFailure> {
    let query = format!(
        "SELECT DISTINCT to_agent FROM messages WHERE from_agent = ANY(?1) AND NOT (to_agent = ANY(?1))
            AND EXISTS (SELECT 1 FROM tasks WHERE tasks.id = messages.id) LIMIT {LISTED_SELLERS_MAX}"
    );
    sql.many(&query, &[Value::Ids(senders.to_vec())], |row| row.take())
        .await
}

pub async fn sellers_of_conversation(
    sql: &Sql<'_>,
    conversation: ConversationId,
) -> Result<Vec<AgentId>, SqlFailure> {
    let is_turn = "id = ANY(ARRAY(SELECT turns.task FROM turns WHERE turns.conversation = ?1))";
    find_sellers(sql, is_turn, &values![conversation]).await
}

/// Returns some of the other owners' agents that have created children of the tasks that meet
/// `condition`, or of the descendants that would be erased with them.
async fn find_sellers(
    sql: &Sql<'_>,
    condition: &str,
    values: &[Value<'_>],
) -> Result<Vec<AgentId>, SqlFailure> {
    let root_side = boundary::side("tasks");
    let child_side = boundary::side("c");

    // The search stops at a seller's child, because the seller's own suppliers are private.
    let query = format!(
        "WITH RECURSIVE tree (id, client, side, buyers_side) AS (
            SELECT id, client, {root_side}, {root_side} FROM tasks WHERE {condition}
            UNION ALL SELECT c.id, c.client, {child_side}, tree.buyers_side FROM tree JOIN tasks c ON c.parent = tree.id
                WHERE tree.side = tree.buyers_side)
        SELECT DISTINCT client FROM tree WHERE side <> buyers_side ORDER BY client LIMIT {LISTED_SELLERS_MAX}"
    );
    sql.many(&query, values, |row| row.take()).await
}

/// Returns the end user's oldest task or, if they have no task, a schedule or their oldest file.
pub async fn record_of_end_user(
    sql: &Sql<'_>,
    end_user: &ConversationOwner,
) -> Result<Option<IdentifyingRecord>, SqlFailure> {
    let names = values![end_user.client, end_user.external_client.as_ref()];
    let select_task = format!("SELECT id FROM tasks WHERE {OF_END_USER} ORDER BY id LIMIT 1");
    if let Some(task) = sql.optional(&select_task, &names, |row| row.take()).await? {
        return Ok(Some(IdentifyingRecord::Task(task)));
    }

    let select_schedule = "SELECT id FROM schedules WHERE owner = ?1 ORDER BY id LIMIT 1";
    let owner = values![end_user.id()];
    if let Some(schedule) = sql
        .optional(select_schedule, &owner, |row| row.take())
        .await?
    {
        return Ok(Some(IdentifyingRecord::Schedule(schedule)));
    }

    // The ids are compared here, because `ORDER BY id` could make the database scan all files of the client.
    let select_files = "SELECT id FROM files WHERE client = ?1 AND external_client = ?2";
    let files = sql.many(select_files, &names, |row| row.take()).await?;
    Ok(files.into_iter().min().map(IdentifyingRecord::File))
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
