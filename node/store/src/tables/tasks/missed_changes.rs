//! Finds the task changes that an agent or user missed while it was disconnected. Every query uses
//! an index, so the length of the history does not matter.
//!
//! The table `heard` stores a cursor for each reader (an agent or user) and node. The cursor says
//! which notifications the node has delivered to that reader. An agent is notified as a task's
//! client or as its provider.

use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::notifications::{
    NotificationCursor, RecentTaskChange, TaskChangeKind, TaskNotification,
};

use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::{Store, StoreResult};

/// Each node stores its own cursor for a reader. When a node saves its cursor, it deletes the
/// reader's cursors that are more than this far behind. By then, the saved cursor includes the same
/// information.
const OTHER_NODE_CURSOR_RETENTION_MS: i64 = 86_400_000;

fn reader_id(reader: CredentialOwner) -> [u8; 16] {
    match reader {
        CredentialOwner::Agent(agent) => *agent.as_bytes(),
        CredentialOwner::User(user) => *user.as_bytes(),
    }
}

/// Builds the query for a reader's missed changes. Its parameters are:
///
/// 1. The reader's id.
/// 2. The start time.
/// 3. The limit for each kind of change.
/// 4. For a user only, the lowest id that a task created after the start time can have.
fn missed_changes_query(reader: CredentialOwner) -> String {
    // `kind` is 0 for a new task, 1 for an ended task and 2 for a task that was reassigned away
    // from the reader.
    let part = |task: &str,
                (kind, at): (u8, &str),
                (ended_by, given_at): (&str, &str),
                source: &str| {
        format!(
            "SELECT * FROM (SELECT {task}, {kind}::bigint, {at}, {ended_by}, {given_at} FROM {source} LIMIT ?3) AS part"
        )
    };
    let no_agent = "NULL::uuid";
    let no_time = "NULL::bigint";
    // The agent that ended the task is named in the last entry of the task's timeline (its
    // history).
    let last_agent =
        "(SELECT agent FROM timeline WHERE task = tasks.id ORDER BY entry DESC LIMIT 1)";

    // A cancellation is reported to the provider (the agent that does the work) only if the
    // provider knew about the task. If the provider started the task, it certainly knew, and this
    // expression is NULL. Otherwise, the expression is the time at which the task was assigned to
    // the provider. The caller uses that time to decide whether the provider was notified of the
    // task.
    let known_since = "CASE WHEN EXISTS (SELECT 1 FROM timeline WHERE task = tasks.id AND event = 'task_started') THEN NULL ELSE
        (SELECT max(at) FROM timeline WHERE task = tasks.id AND event IN ('task_created', 'task_reassigned')) END";

    let pending_for_provider =
        "tasks WHERE provider = ?1 AND status = 'pending' AND updated_at > ?2 ORDER BY id DESC";
    let ended_for_client = "tasks WHERE client = ?1 AND ended_at > ?2 ORDER BY ended_at DESC";
    let cancelled_for_provider = "tasks WHERE provider = ?1 AND client <> ?1 AND status = 'cancelled' AND ended_at > ?2 ORDER BY ended_at DESC";
    let reassigned_away = "taken_tasks WHERE provider = ?1 AND at > ?2 ORDER BY at DESC";
    let created_for_user = "tasks WHERE client_owner = ?1 AND id >= ?4 ORDER BY id DESC";
    let ended_for_user = "tasks WHERE client_owner = ?1 AND ended_at > ?2 ORDER BY ended_at DESC";

    let ended = (1, "ended_at");
    let parts = match reader {
        CredentialOwner::Agent(_) => vec![
            part(
                "id",
                (0, "updated_at"),
                (no_agent, no_time),
                pending_for_provider,
            ),
            part("id", ended, (last_agent, no_time), ended_for_client),
            part(
                "id",
                ended,
                (last_agent, known_since),
                cancelled_for_provider,
            ),
            part("task", (2, "at"), (no_agent, "given_at"), reassigned_away),
        ],
        CredentialOwner::User(_) => vec![
            part(
                "id",
                (0, "created_at"),
                (no_agent, no_time),
                created_for_user,
            ),
            part("id", ended, (last_agent, no_time), ended_for_user),
        ],
    };
    parts.join(" UNION ALL ")
}

fn read_change(row: &mut Row<'_>) -> Result<RecentTaskChange, SqlFailure> {
    let task = row.take()?;
    let kind = row.take()?;
    let at = row.take::<Timestamp>()?;
    let notice = TaskNotification {
        task,
        change: TaskChangeKind::from_parts(kind, at.unix_ms()),
    };

    Ok(RecentTaskChange {
        notification: notice,
        at,
        ended_by: row.take()?,
        assigned_at: row.take()?,
    })
}

/// Returns the task changes that a reader (an agent or user) has missed, together with the reader's
/// cursor. The cursor records which notifications the nodes have already delivered. Without a
/// cursor, the changes start at `default_start`. They never start before `oldest`.
pub async fn missed_changes(
    sql: &Sql<'_>,
    reader: CredentialOwner,
    default_start: Timestamp,
    oldest: Timestamp,
    limit: usize,
) -> Result<(Option<NotificationCursor>, Vec<RecentTaskChange>), SqlFailure> {
    let reader_key = Value::from(reader_id(reader));
    let read = |row: &mut Row<'_>| Ok(NotificationCursor::from_parts(row.take()?, row.take()?));
    let node_cursors = sql.many(
        "SELECT until, notices FROM heard WHERE reader = ?1",
        std::slice::from_ref(&reader_key),
        read,
    );
    let cursor = node_cursors
        .await?
        .into_iter()
        .reduce(NotificationCursor::merge);

    let start = cursor
        .as_ref()
        .map_or(default_start, NotificationCursor::complete_until)
        .max(oldest);
    Ok((cursor, changes_after(sql, reader, start, limit).await?))
}

/// Returns a reader's task changes after `start`, whether or not they were delivered.
async fn changes_after(
    sql: &Sql<'_>,
    reader: CredentialOwner,
    start: Timestamp,
    limit: usize,
) -> Result<Vec<RecentTaskChange>, SqlFailure> {
    let mut values = vec![Value::from(reader_id(reader)), start.into(), limit.into()];
    if matches!(reader, CredentialOwner::User(_)) {
        // The lowest possible id of a task created after `start`.
        values.push(TaskId::new(start.plus_ms(1), [0; 10]).into());
    }
    sql.many(&missed_changes_query(reader), &values, read_change)
        .await
}

/// Stores the cursors that readers have reached on a node.
pub async fn save_cursors(
    sql: &Sql<'_>,
    node: &str,
    cursors: &[(CredentialOwner, NotificationCursor)],
) -> Result<(), SqlFailure> {
    let mut cursors: Vec<&(CredentialOwner, NotificationCursor)> = cursors.iter().collect();
    // To avoid deadlocks, all nodes lock the rows in this order.
    cursors.sort_by_key(|(reader, _)| reader_id(*reader));
    let row = |(reader, cursor): &&(CredentialOwner, NotificationCursor)| {
        Vec::from(values![
            reader_id(*reader),
            node.to_owned(),
            cursor.complete_until(),
            cursor.recent_to_bytes()
        ])
    };

    let rows: Vec<_> = cursors.iter().map(row).collect();
    let insert = "INSERT INTO heard (reader, node, until, notices) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (reader, node) DO UPDATE SET until = excluded.until, notices = excluded.notices";
    sql.execute_for_each(insert, &rows).await?;

    let expiry_rows: Vec<_> = cursors
        .iter()
        .map(|(reader, cursor)| {
            Vec::from(values![
                reader_id(*reader),
                cursor
                    .complete_until()
                    .plus_ms(-OTHER_NODE_CURSOR_RETENTION_MS)
            ])
        })
        .collect();

    sql.execute_for_each(
        "DELETE FROM heard WHERE reader = ?1 AND until < ?2",
        &expiry_rows,
    )
    .await?;
    Ok(())
}

impl Store {
    /// Returns the reader's stored cursor, and the task events that have happened since that
    /// cursor. The reader is an agent or a user. A reader without a cursor starts at `until`.
    ///
    /// Only the newest `limit` events of each kind are returned, and no events from before
    /// `oldest`.
    pub async fn missed_task_notifications(
        &self,
        reader: CredentialOwner,
        until: Timestamp,
        oldest: Timestamp,
        limit: usize,
    ) -> StoreResult<(Option<NotificationCursor>, Vec<RecentTaskChange>)> {
        self.read(transaction!(|sql| missed_changes(
            sql, reader, until, oldest, limit
        )
        .await))
            .await
    }

    /// Returns the newest `limit` events of each kind after `start`, whatever the reader's cursor says.
    pub async fn task_changes_after(
        &self,
        reader: CredentialOwner,
        start: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<RecentTaskChange>> {
        self.read(transaction!(
            |sql| changes_after(sql, reader, start, limit).await
        ))
        .await
    }

    /// Saves the cursors that readers have reached on connections to `node`.
    pub async fn save_notification_cursors(
        &self,
        node: &str,
        heard: Vec<(CredentialOwner, NotificationCursor)>,
    ) -> StoreResult<()> {
        let node = node.to_owned();
        self.write(transaction!(|sql| save_cursors(sql, &node, &heard).await))
            .await
    }
}
