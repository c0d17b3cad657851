//! Catch-up on missed task events: each agent's or user's read position, and the changes since.
//! Every query uses an index, so the length of the history does not matter.

use async_trait::async_trait;
use muster_actors::ports::store::{NewsStore, StoreResult};
use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::news::{Change, Notice, NoticeCursor, TaskNews};

use crate::SqlStore;
use crate::sql::{Failure, Row, Sql, Value, transaction, values};

/// Retention of the read positions that other nodes recorded; this node has picked them up by then.
const OTHERS_KEPT_MS: i64 = 86_400_000;

fn id_of(reader: Owner) -> [u8; 16] {
    match reader {
        Owner::Agent(agent) => *agent.as_bytes(),
        Owner::User(user) => *user.as_bytes(),
    }
}

/// A reader's catch-up query. Parameters: the reader, its read position, the limit per kind and,
/// for a user, the lowest task id created after that position.
fn query(reader: Owner) -> String {
    let part = |task: &str, (which, at): (u8, &str), (by, given_at): (&str, &str), rest: &str| {
        format!(
            "SELECT * FROM (SELECT {task}, {which}::bigint, {at}, {by}, {given_at} FROM {rest} LIMIT ?3) AS part"
        )
    };
    let nobody = "NULL::uuid";
    let always = "NULL::bigint";
    let last_by = "(SELECT agent FROM timeline WHERE task = tasks.id ORDER BY entry DESC LIMIT 1)";

    // A cancellation is reported only to a provider that started the task or was notified of it.
    let known_since = "CASE WHEN EXISTS (SELECT 1 FROM timeline WHERE task = tasks.id AND event = 'task_started') THEN NULL ELSE
        (SELECT max(at) FROM timeline WHERE task = tasks.id AND event IN ('task_created', 'task_reassigned')) END";
    let waiting =
        "tasks WHERE provider = ?1 AND status = 'pending' AND updated_at > ?2 ORDER BY id DESC";
    let own_ended = "tasks WHERE client = ?1 AND ended_at > ?2 ORDER BY ended_at DESC";
    let withdrawn = "tasks WHERE provider = ?1 AND client <> ?1 AND status = 'cancelled' AND ended_at > ?2 ORDER BY ended_at DESC";
    let taken = "taken_tasks WHERE provider = ?1 AND at > ?2 ORDER BY at DESC";
    let made = "tasks WHERE client_owner = ?1 AND id >= ?4 ORDER BY id DESC";
    let all_ended = "tasks WHERE client_owner = ?1 AND ended_at > ?2 ORDER BY ended_at DESC";
    let ended = (1, "ended_at");
    let parts = match reader {
        Owner::Agent(_) => vec![
            part("id", (0, "updated_at"), (nobody, always), waiting),
            part("id", ended, (last_by, always), own_ended),
            part("id", ended, (last_by, known_since), withdrawn),
            part("task", (2, "at"), (nobody, "given_at"), taken),
        ],
        Owner::User(_) => vec![
            part("id", (0, "created_at"), (nobody, always), made),
            part("id", ended, (last_by, always), all_ended),
        ],
    };
    parts.join(" UNION ALL ")
}

fn read_news(row: &mut Row<'_>) -> Result<TaskNews, Failure> {
    let task = row.take()?;
    let which = row.take()?;
    let at = row.take::<Timestamp>()?;
    let notice = Notice {
        task,
        change: Change::from_parts(which, at.unix_ms()),
    };

    Ok(TaskNews {
        notice,
        at,
        ended_by: row.take()?,
        given_at: row.take()?,
    })
}

/// A reader's position, and the changes to its tasks since.
pub async fn news(
    sql: &Sql<'_>,
    reader: Owner,
    until: Timestamp,
    oldest: Timestamp,
    limit: usize,
) -> Result<(Option<NoticeCursor>, Vec<TaskNews>), Failure> {
    let who = Value::from(id_of(reader));
    let read = |row: &mut Row<'_>| Ok(NoticeCursor::from_parts(row.take()?, row.take()?));
    let of_nodes = sql.many(
        "SELECT until, notices FROM heard WHERE reader = ?1",
        std::slice::from_ref(&who),
        read,
    );
    let heard = of_nodes.await?.into_iter().reduce(NoticeCursor::and);
    let until = heard
        .as_ref()
        .map_or(until, NoticeCursor::all_until)
        .max(oldest);
    let mut values = vec![who, until.into(), limit.into()];
    if matches!(reader, Owner::User(_)) {
        // The lowest possible id of a task created after `until`.
        values.push(TaskId::new(until.plus_ms(1), [0; 10]).into());
    }
    Ok((heard, sql.many(&query(reader), &values, read_news).await?))
}

/// Records the positions that readers have reached on a node.
pub async fn note(sql: &Sql<'_>, node: &str, all: &[(Owner, NoticeCursor)]) -> Result<(), Failure> {
    let mut all: Vec<&(Owner, NoticeCursor)> = all.iter().collect();
    // All nodes lock in this order.
    all.sort_by_key(|(reader, _)| id_of(*reader));
    let row = |(reader, heard): &&(Owner, NoticeCursor)| {
        Vec::from(values![
            id_of(*reader),
            node.to_owned(),
            heard.all_until(),
            heard.notices_to_bytes()
        ])
    };

    let rows: Vec<_> = all.iter().map(row).collect();
    let insert = "INSERT INTO heard (reader, node, until, notices) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (reader, node) DO UPDATE SET until = excluded.until, notices = excluded.notices";
    sql.each(insert, &rows).await?;
    let others: Vec<_> = all
        .iter()
        .map(|(reader, heard)| {
            Vec::from(values![
                id_of(*reader),
                heard.all_until().plus_ms(-OTHERS_KEPT_MS)
            ])
        })
        .collect();

    sql.each(
        "DELETE FROM heard WHERE reader = ?1 AND until < ?2",
        &others,
    )
    .await?;
    Ok(())
}

#[async_trait]
impl NewsStore for SqlStore {
    async fn task_news(
        &self,
        reader: Owner,
        until: Timestamp,
        oldest: Timestamp,
        limit: usize,
    ) -> StoreResult<(Option<NoticeCursor>, Vec<TaskNews>)> {
        self.read(transaction!(
            |sql| news(sql, reader, until, oldest, limit).await
        ))
        .await
    }

    async fn note_news_heard(
        &self,
        node: &str,
        heard: Vec<(Owner, NoticeCursor)>,
    ) -> StoreResult<()> {
        let node = node.to_owned();
        self.write(transaction!(|sql| note(sql, &node, &heard).await))
            .await
    }
}
