//! Turns messages into tasks. If an agent has registered a handler for a type of message, each such
//! message is delivered as a task for that handler, and is not pushed to the agent's sockets.
//!
//! Sending a message takes a shared lock on the recipient's row, and registering a handler takes an
//! exclusive lock. Every message is therefore stored either before or after the registration, and
//! none is missed. An earlier message is in the backlog, which the registration turns into tasks. A
//! later message becomes a task at once.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::handlers::Handlers;
use muster_protocol::base::ids::{AgentId, MessageId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handling::{self, MessageOrigin};
use muster_protocol::messages::message::AgentMessage;
use muster_protocol::tasks::record::task_hold::HoldCause;
use muster_protocol::tasks::triggered::mark_restarted;

use super::{COLUMNS, read_mail};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::tables::tasks::writes;
use crate::tables::{agents, restores};
use crate::types::MessageToStore;
use crate::{Store, StoreResult};

const BACKLOG_PAGE_SIZE: usize = 100;

/// The owner and the handlers of each recipient.
pub type RecipientHandlers = HashMap<AgentId, (Option<UserId>, Handlers)>;

/// Takes a shared lock on these agents, and returns their owners and handlers.
pub async fn lock_recipients(
    sql: &Sql<'_>,
    ids: Vec<AgentId>,
) -> Result<RecipientHandlers, SqlFailure> {
    let query =
        "SELECT id, owner, handlers FROM agents WHERE id = ANY(?1) ORDER BY id FOR KEY SHARE";
    let read = |row: &mut Row<'_>| Ok((row.take()?, (row.take()?, agents::read_handlers(row)?)));
    let recipients = sql.many(query, &[Value::ids(ids)], read).await?;
    Ok(recipients.into_iter().collect())
}

/// Returns the owners of the agents that have sent a message for a handler.
async fn owners_of_senders(
    sql: &Sql<'_>,
    messages: &[&AgentMessage],
    recipients: &RecipientHandlers,
) -> Result<HashMap<AgentId, UserId>, SqlFailure> {
    let mut senders = BTreeSet::new();
    for message in messages {
        if let Some((_, handlers)) = recipients.get(&message.to)
            && handlers.for_message(&message.kind).is_some()
        {
            senders.insert(message.from);
        }
    }
    if senders.is_empty() {
        return Ok(HashMap::new());
    }

    let query = "SELECT id, owner FROM agents WHERE id = ANY(?1) AND owner IS NOT NULL";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let owners = sql.many(query, &[Value::ids(senders)], read).await?;
    Ok(owners.into_iter().collect())
}

/// Returns the newest task that had recorded an operation when this message returned to the mailbox.
async fn earlier_task_with_steps(
    sql: &Sql<'_>,
    message: MessageId,
) -> Result<Option<TaskId>, SqlFailure> {
    let query = "SELECT task FROM task_tags WHERE tag = ?1
        AND EXISTS (SELECT 1 FROM steps WHERE steps.task = task_tags.task AND kind <> 'handler') ORDER BY task DESC LIMIT 1";
    let tag = handling::returned_tag_id(message);
    sql.optional(query, &values![tag], |row| row.take()).await
}

/// Returns the key seed of the first task from which this message has returned to the mailbox. That
/// task may have run after the backup from which the store was restored.
async fn key_seed_of_first_task(
    sql: &Sql<'_>,
    message: &AgentMessage,
) -> Result<Option<TaskId>, SqlFailure> {
    if !handling::has_returned(message) {
        return Ok(None);
    }

    let query = format!("SELECT {} FROM tasks WHERE id = ?1", *WITHOUT_INPUT);
    let task = sql
        .optional(&query, &values![message.id], read_task)
        .await?;
    Ok(task.map(|task| task.key_seed()))
}

/// Creates a task for each of these stored messages that has a handler, and marks the message as
/// delivered, so that it is not pushed to sockets. `requests` has the origins of the messages that
/// have just been sent.
pub async fn create_handler_tasks(
    sql: &Sql<'_>,
    messages: &[&AgentMessage],
    requests: &HashMap<MessageId, &MessageToStore>,
    recipients: &RecipientHandlers,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    create_tasks(sql, messages, requests, recipients, None, now).await
}

/// Works like [`create_handler_tasks`], and holds the task of each message that is older than
/// `last_recovery`, the end of the last restore.
async fn create_tasks(
    sql: &Sql<'_>,
    messages: &[&AgentMessage],
    requests: &HashMap<MessageId, &MessageToStore>,
    recipients: &RecipientHandlers,
    last_recovery: Option<Timestamp>,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let sender_owners = owners_of_senders(sql, messages, recipients).await?;

    let mut tasks = Vec::new();
    let mut rows = Vec::new();
    for message in messages {
        let request = requests.get(&message.id);
        let origin = MessageOrigin {
            sender_owner: sender_owners.get(&message.from).copied(),
            chain_depth: request.map_or(0, |request| request.chain_depth),
            purchase_max: request.and_then(|request| request.purchase_max),
            key_seed: match request {
                Some(request) => request.key_seed,
                None => Box::pin(key_seed_of_first_task(sql, message)).await?,
            },
        };
        if let Some((owner, handlers)) = recipients.get(&message.to)
            && let Some(mut task) =
                handling::task_for_message(message, origin, *owner, handlers, now)
        {
            if handling::has_returned(message)
                && let Some(earlier) = earlier_task_with_steps(sql, message.id).await?
            {
                mark_restarted(&mut task, earlier);
            }
            if last_recovery.is_some_and(|recovered_at| message.inserted_at < recovered_at) {
                task.hold_from_start(HoldCause::StoreRestored);
            }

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

    let message_ids = tasks.iter().filter_map(|task| task.trigger()?.message_id);
    let mark_delivered = "UPDATE messages SET open = false, status = 'delivered', delivered_at = coalesce(delivered_at, ?2) WHERE id = ANY(?1)";
    sql.defer(mark_delivered, &[Value::ids(message_ids), now.into()])
        .await
}

/// Creates tasks for the next page of an agent's open messages that have a handler. If there may be
/// more messages, returns the sequence number after which to continue.
async fn create_tasks_for_backlog(
    sql: &Sql<'_>,
    agent: &Agent,
    after_seq: u64,
    now: Timestamp,
) -> Result<Option<u64>, SqlFailure> {
    let query = format!(
        "SELECT {COLUMNS} FROM messages INDEXED BY messages_open
        WHERE to_agent = ?1 AND open = true AND seq > ?2 AND kind = ANY(?3) AND expires_at > ?4 ORDER BY seq LIMIT ?5 FOR NO KEY UPDATE"
    );
    let kinds = Value::Texts(agent.handlers.message_types().collect());
    let open_messages = sql
        .many(
            &query,
            &values![agent.id, after_seq, kinds, now, BACKLOG_PAGE_SIZE],
            read_mail,
        )
        .await?;

    if open_messages.is_empty() {
        return Ok(None);
    }

    let last_recovery = restores::last_recovery(sql).await?;
    let messages: Vec<&AgentMessage> = open_messages.iter().map(|mail| &mail.message).collect();
    let recipients = RecipientHandlers::from([(agent.id, (agent.owner, agent.handlers.clone()))]);
    create_tasks(
        sql,
        &messages,
        &HashMap::new(),
        &recipients,
        last_recovery,
        now,
    )
    .await?;
    Ok(open_messages
        .get(BACKLOG_PAGE_SIZE - 1)
        .map(|mail| mail.seq))
}

/// Gives an agent's open messages to its current handlers.
pub async fn handle_waiting_messages(
    store: &Store,
    id: AgentId,
    now: Timestamp,
) -> StoreResult<()> {
    let mut cursor = Some(0);
    while let Some(after_seq) = cursor {
        let page = transaction!(|sql| {
            agents::lock(sql, id).await?;
            let agent = agents::agent(sql, id).await?;
            create_tasks_for_backlog(sql, &agent, after_seq, now).await
        });
        cursor = store.write(page).await?;
    }
    Ok(())
}

/// Updates an agent. If the agent has new message handlers, they receive the messages that are
/// already waiting, ahead of any later message.
pub async fn update_agent(store: &Store, previous: Agent, updated: Agent) -> StoreResult<()> {
    let has_new_handler = updated
        .handlers
        .message_types()
        .any(|kind| previous.handlers.for_message(kind).is_none());
    let updated = Arc::new(updated);
    let first_cursor = if has_new_handler { Some(0) } else { None };

    // Most of a long backlog is moved in small transactions first, so that the final transaction
    // holds its exclusive lock only briefly.
    let mut cursor = first_cursor;
    while let Some(after_seq) = cursor {
        let agent = updated.clone();
        let page = transaction!(|sql| {
            agents::lock(sql, agent.id).await?;
            create_tasks_for_backlog(sql, &agent, after_seq, agent.updated_at).await
        });
        cursor = store.write(page).await?;
    }

    let update = transaction!(|sql| {
        if has_new_handler {
            sql.lock(
                "SELECT 1 FROM agents WHERE id = ?1 FOR UPDATE",
                &values![previous.id],
            )
            .await?;
        }

        agents::update_agent(sql, &previous, &updated).await?;

        let mut cursor = first_cursor;
        while let Some(after_seq) = cursor {
            cursor = create_tasks_for_backlog(sql, &updated, after_seq, updated.updated_at).await?;
        }
        Ok(())
    });
    store.write(update).await
}
