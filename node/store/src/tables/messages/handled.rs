//! Moves messages from a mailbox to the queue of their recipient's handler.
//!
//! A send holds a shared lock on its recipient's row, and a new handler an exclusive one. So a
//! message is either stored after the handler and sees it, or before it and is part of the backlog
//! that the handler takes over.

use std::collections::HashMap;
use std::sync::Arc;

use muster_actors::ports::store::StoreResult;
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::handlers::Handlers;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handling;
use muster_protocol::messages::message::Message;

use super::{COLUMNS, read_mail};
use crate::SqlStore;
use crate::sql::{Failure, Row, Sql, Value, transaction, values};
use crate::tables::agents;
use crate::tables::tasks::writes;

const BACKLOG_PAGE: usize = 100;

/// The owner and the handlers of each recipient.
pub type Recipients = HashMap<AgentId, (Option<UserId>, Handlers)>;

pub async fn lock_recipients(sql: &Sql<'_>, ids: Vec<AgentId>) -> Result<Recipients, Failure> {
    let query =
        "SELECT id, owner, handlers FROM agents WHERE id = ANY(?1) ORDER BY id FOR KEY SHARE";
    let read = |row: &mut Row<'_>| Ok((row.take()?, (row.take()?, agents::read_handlers(row)?)));
    Ok(sql
        .many(query, &[Value::ids(ids)], read)
        .await?
        .into_iter()
        .collect())
}

/// Creates a task for each of these stored messages that has a handler, and hides the message from
/// sockets.
pub async fn start(
    sql: &Sql<'_>,
    messages: &[&Message],
    recipients: &Recipients,
    now: Timestamp,
) -> Result<(), Failure> {
    let mut tasks = Vec::new();
    let mut rows = Vec::new();
    for message in messages {
        if let Some((owner, handlers)) = recipients.get(&message.to)
            && let Some(task) = handling::task(message, *owner, handlers, now)
        {
            rows.push(Vec::from(values![
                task.id,
                message.to,
                message.from,
                task.input_bytes()
            ]));
            tasks.push(task);
        }
    }

    if tasks.is_empty() {
        return Ok(());
    }

    Box::pin(writes::create_triggered(sql, &tasks)).await?;
    sql.defer_each(
        "INSERT INTO handled_messages (task, to_agent, from_agent, bytes) VALUES (?1, ?2, ?3, ?4)",
        &rows,
    )
    .await?;

    let hide = "UPDATE messages SET open = false, status = 'delivered', delivered_at = coalesce(delivered_at, ?2) WHERE id = ANY(?1)";
    sql.defer(
        hide,
        &[Value::ids(tasks.iter().map(|task| task.id)), now.into()],
    )
    .await
}

/// Starts the agent's next waiting messages that have a handler. Returns the seq to continue after,
/// if there may be more.
async fn start_backlog(sql: &Sql<'_>, agent: &Agent, after: u64) -> Result<Option<u64>, Failure> {
    let query = format!(
        "SELECT {COLUMNS} FROM messages INDEXED BY messages_open
        WHERE to_agent = ?1 AND open = true AND seq > ?2 AND kind = ANY(?3) AND expires_at > ?4 ORDER BY seq LIMIT ?5 FOR NO KEY UPDATE"
    );
    let kinds = Value::Texts(agent.handlers.message_types().collect());
    let waiting = sql
        .many(
            &query,
            &values![agent.id, after, kinds, agent.updated_at, BACKLOG_PAGE],
            read_mail,
        )
        .await?;

    let messages: Vec<&Message> = waiting.iter().map(|mail| &mail.message).collect();
    let recipients = Recipients::from([(agent.id, (agent.owner, agent.handlers.clone()))]);
    start(sql, &messages, &recipients, agent.updated_at).await?;
    Ok(waiting.get(BACKLOG_PAGE - 1).map(|mail| mail.seq))
}

/// Updates an agent. Its new message handlers take over what waits for them, and get that before
/// any later message.
pub async fn update_agent(store: &SqlStore, read: Agent, new: Agent) -> StoreResult<()> {
    let has_new_handler = new
        .handlers
        .message_types()
        .any(|kind| read.handlers.for_message(kind).is_none());
    let new = Arc::new(new);
    let start = has_new_handler.then_some(0);

    // Most of a long backlog moves in small transactions, so that the exclusive lock is short.
    let mut next = start;
    while let Some(after) = next {
        let agent = new.clone();
        let page = transaction!(|sql| {
            agents::lock(sql, agent.id).await?;
            start_backlog(sql, &agent, after).await
        });
        next = store.write(page).await?;
    }

    let update = transaction!(|sql| {
        if has_new_handler {
            sql.lock(
                "SELECT 1 FROM agents WHERE id = ?1 FOR UPDATE",
                &values![read.id],
            )
            .await?;
        }
        agents::update_agent(sql, &read, &new).await?;
        let mut next = start;
        while let Some(after) = next {
            next = start_backlog(sql, &new, after).await?;
        }
        Ok(())
    });
    store.write(update).await
}
