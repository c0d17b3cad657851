//! Stores handoffs, which their recipients can accept or decline.

use muster_protocol::base::ids::{MessageId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::{Handoff, HandoffResponse};
use muster_protocol::messages::message::MessageVerdict;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::HandoffStage;

use crate::sql::pages::placeholders;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::messages;
use crate::tables::tasks::jobs::locks;
use crate::tables::tasks::{flags, hirings};
use crate::types::{MessageAcceptance, MessageSettlement, MessageToStore};
use crate::{Store, StoreError, StoreResult};

const COLUMNS: &str = "message, task, parent_task, from_agent, to_agent, context, required_capabilities, price, created_at, \
     accepted_at, declined_at, reason";

fn read_handoff(row: &mut Row<'_>) -> Result<Handoff, SqlFailure> {
    Ok(Handoff {
        message: row.take()?,
        task: row.take()?,
        parent: row.take()?,
        from: row.take()?,
        to: row.take()?,
        context: row.take()?,
        required_capabilities: row.document()?,
        price: row.take()?,
        created_at: row.take()?,
        accepted_at: row.take()?,
        declined_at: row.take()?,
        reason: row.take()?,
    })
}

/// Stores a handoff with its message and its task, unless the message is a duplicate.
pub async fn create(
    sql: &Sql<'_>,
    message: &MessageToStore,
    task: &Task,
    handoff: &Handoff,
) -> Result<MessageAcceptance, SqlFailure> {
    let accepted = messages::accept(sql, std::slice::from_ref(message))
        .await?
        .pop()
        .unwrap_or(MessageAcceptance::Mismatch);
    if accepted != MessageAcceptance::New {
        return Ok(accepted);
    }

    // The `None` means that the task does not come from a request to hire an agent.
    hirings::create_task(sql, task, None).await?;
    insert(sql, handoff).await.map(|()| accepted)
}

/// Stores a handoff and its message for a task that is already stored. Fails with `AlreadyExists`
/// if the message is a duplicate.
pub async fn add_to_task(
    sql: &Sql<'_>,
    message: &MessageToStore,
    handoff: &Handoff,
) -> Result<(), SqlFailure> {
    if messages::accept(sql, std::slice::from_ref(message)).await? != [MessageAcceptance::New] {
        return Err(StoreError::AlreadyExists.into());
    }
    insert(sql, handoff).await
}

async fn insert(sql: &Sql<'_>, handoff: &Handoff) -> Result<(), SqlFailure> {
    let values = values![
        handoff.message,
        handoff.task,
        handoff.parent,
        handoff.from,
        handoff.to,
        handoff.context.as_ref(),
        Json::from_value(&handoff.required_capabilities),
        handoff.price,
        handoff.created_at,
        handoff.accepted_at,
        handoff.declined_at,
        handoff.reason.as_ref(),
    ];

    sql.execute(
        &format!(
            "INSERT INTO handoffs ({COLUMNS}) VALUES ({})",
            placeholders(COLUMNS)
        ),
        &values,
    )
    .await?;

    // A handoff that is accepted from the start needs no acknowledgement from its recipient.
    if let Some(now) = handoff.accepted_at {
        let acknowledgement = MessageSettlement {
            id: handoff.message,
            to: handoff.to,
            verdict: MessageVerdict::Acknowledged,
            now,
        };
        Box::pin(messages::settle(sql, &[acknowledgement])).await?;
    }

    Ok(())
}

/// Returns the handoff that a message carries.
pub async fn handoff(sql: &Sql<'_>, id: MessageId) -> Result<Handoff, SqlFailure> {
    sql.one(
        &format!("SELECT {COLUMNS} FROM handoffs WHERE message = ?1"),
        &values![id],
        read_handoff,
    )
    .await
}

/// Returns the handoff that created a task, if any.
pub async fn find_by_task(sql: &Sql<'_>, task: TaskId) -> Result<Option<Handoff>, SqlFailure> {
    sql.optional(
        &format!("SELECT {COLUMNS} FROM handoffs WHERE task = ?1"),
        &values![task],
        read_handoff,
    )
    .await
}

/// Records whether the recipient accepts or declines. Returns the updated handoff, or `None` if the
/// same answer was already recorded.
pub async fn record_answer(
    sql: &Sql<'_>,
    id: MessageId,
    answer: &HandoffResponse,
    now: Timestamp,
) -> Result<Option<Handoff>, SqlFailure> {
    // The row locks serialize concurrent answers. The task is locked before the handoff, because a
    // deletion locks them in that order.
    let task = locks::lock_task(sql, handoff(sql, id).await?.task).await?;
    let query = format!("SELECT {COLUMNS} FROM handoffs WHERE message = ?1 FOR UPDATE");
    let stored = sql.one(&query, &values![id], read_handoff).await?;
    let answered = match stored.with_response(answer, &task, now) {
        Ok(Some(answered)) => answered,
        Ok(None) => return Ok(None),
        Err(_) => return Err(StoreError::Conflict.into()),
    };

    let update = "UPDATE handoffs SET accepted_at = ?1, declined_at = ?2, reason = ?3, to_cancel = ?4 WHERE message = ?5";
    let is_declined = answered.declined_at.is_some();
    let values = values![
        answered.accepted_at,
        answered.declined_at,
        answered.reason.as_ref(),
        is_declined,
        id
    ];
    sql.execute(update, &values).await?;

    // The provider's workers may claim the task once its record shows the acceptance.
    if !is_declined {
        let mut record = task.queue;
        record.handoff = Some(HandoffStage::Accepted);
        sql.defer(
            "UPDATE tasks SET queue = ?2, flags = ?3 WHERE id = ?1",
            &values![task.id, Json::from_value(&record), flags::of(&record)],
        )
        .await?;
    }

    Ok(Some(answered))
}

/// Returns the declined handoffs whose tasks have not been cancelled yet.
pub async fn awaiting_cancellation(
    sql: &Sql<'_>,
    limit: usize,
) -> Result<Vec<MessageId>, SqlFailure> {
    let list = "SELECT message FROM handoffs WHERE to_cancel = true ORDER BY message LIMIT ?1";
    sql.many(list, &values![limit], |row| row.take()).await
}

/// Records that a declined handoff's task has been cancelled.
pub async fn mark_cancelled(sql: &Sql<'_>, id: MessageId) -> Result<(), SqlFailure> {
    let update = "UPDATE handoffs SET to_cancel = false WHERE message = ?1 AND to_cancel = true";
    sql.execute(update, &values![id]).await?;
    Ok(())
}

impl Store {
    /// Atomically stores a message, its handoff and the new task, and moves the task's price into
    /// escrow. Stores nothing if the message's idempotency key has been used before.
    pub async fn create_handoff(
        &self,
        message: MessageToStore,
        task: Task,
        handoff: Handoff,
    ) -> StoreResult<MessageAcceptance> {
        let task = std::sync::Arc::new(task);
        self.write_submission(
            task.clone(),
            transaction!(|sql| create(sql, &message, &task, &handoff).await),
        )
        .await
    }

    /// The handoff that came with a message.
    pub async fn handoff(&self, id: MessageId) -> StoreResult<Handoff> {
        self.read(transaction!(|sql| handoff(sql, id).await)).await
    }

    /// The handoff that created a task, if any.
    pub async fn handoff_of_task(&self, task: TaskId) -> StoreResult<Option<Handoff>> {
        self.read(transaction!(|sql| find_by_task(sql, task).await))
            .await
    }

    /// Records the recipient's answer. Returns `None` if the answer is a duplicate. Declining marks
    /// the task for cancellation. Fails with `Conflict` if the answer is no longer allowed
    /// ([`Handoff::with_response`]).
    pub async fn answer_handoff(
        &self,
        id: MessageId,
        decision: HandoffResponse,
        now: Timestamp,
    ) -> StoreResult<Option<Handoff>> {
        self.write(transaction!(
            |sql| record_answer(sql, id, &decision, now).await
        ))
        .await
    }

    /// Lists the declined handoffs whose tasks have yet to be cancelled.
    pub async fn handoffs_to_cancel(&self, limit: usize) -> StoreResult<Vec<MessageId>> {
        self.read(transaction!(|sql| awaiting_cancellation(sql, limit).await))
            .await
    }

    pub async fn mark_handoff_cancelled(&self, id: MessageId) -> StoreResult<()> {
        self.write(transaction!(|sql| mark_cancelled(sql, id).await))
            .await
    }
}
