//! Keeps the usage of deleted tasks as hourly totals, so that a deletion changes no bill.
//!
//! A row of `deleted_usage` adds up one meter for one set of *labels*: a capability, tags, an end
//! user and a conversation. A row without a capability has the usage for which its hour had no room.

use std::collections::{BTreeMap, HashSet};

use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::tags::Tags;
use muster_protocol::usage::deleted::{DeletedUsage, UsageLabels};
use muster_protocol::usage::view::{UsageInterval, UsageQuery};

use super::exact_sum::{SUM, read_sum};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::boundary;

const HOUR_MS: i64 = UsageInterval::Hour.ms();
const PAGE_ROWS: usize = 10_000;
const LABEL_COLUMNS: &str = "capability, client, external_client, conversation, tags";

type OwnerId = [u8; 16];
/// The primary key of a row: its owner, the start of its hour, and its id.
pub type RowKey = (OwnerId, i64, [u8; 16]);

/// Reads the columns `meter` and `last_at`, and then [`LABEL_COLUMNS`].
fn read_usage(row: &mut Row<'_>, amount: i64) -> Result<DeletedUsage, SqlFailure> {
    Ok(DeletedUsage {
        amount,
        meter: row.take()?,
        last_at: row.take()?,
        labels: UsageLabels {
            capability: row.take()?,
            client: row.take::<Option<AgentId>>()?,
            user: row.take()?,
            conversation: row.take::<Option<ConversationId>>()?,
            tags: serde_json::from_slice(row.cell()?.bytes()).unwrap_or_default(),
        },
    })
}

/// Adds the usage of these tasks, which are about to be deleted, to the totals.
pub async fn keep_usage_of(sql: &Sql<'_>, tasks: &[Value<'_>]) -> Result<(), SqlFailure> {
    // A seller's totals get none of the buyer's labels. The seller may also have been erased.
    let own = |value: &str| {
        format!(
            "CASE WHEN u.owner = {} THEN {value} END",
            boundary::side("t")
        )
    };
    let query = format!(
        "SELECT u.owner, t.id, {SUM}, u.meter, max(u.at), t.capability, {}, {}, {}, {}
        FROM task_usage u JOIN tasks t ON t.id = u.task
        WHERE u.task = ANY(?1) AND t.id = ANY(?1)
            AND coalesce((SELECT 1 FROM users WHERE id = u.owner), (SELECT 1 FROM agents WHERE id = u.owner)) = 1
        GROUP BY u.owner, t.id, u.meter, u.at / {HOUR_MS}",
        own("coalesce((SELECT r.client FROM tasks r WHERE r.id = t.root), t.client)"),
        own("t.external_client"),
        own("t.conversation"),
        own("t.tags")
    );
    let read = |row: &mut Row<'_>| {
        let owner: OwnerId = row.take()?;
        let task: TaskId = row.take()?;
        let amount = read_sum(row)?;
        Ok((owner, task, read_usage(row, amount)?))
    };

    // The order makes concurrent deletions lock the rows in the same sequence.
    let mut usage_by_hour: BTreeMap<(OwnerId, i64), Vec<(TaskId, DeletedUsage)>> = BTreeMap::new();
    for (owner, task, usage) in sql.many(&query, tasks, read).await? {
        let hour = usage.last_at.unix_ms() / HOUR_MS * HOUR_MS;
        let usage_of_hour = usage_by_hour.entry((owner, hour)).or_default();
        usage_of_hour.push((task, usage));
    }
    for ((owner, hour), usage) in usage_by_hour {
        add_to_hour(sql, owner, hour, usage).await?;
    }
    Ok(())
}

async fn add_to_hour(
    sql: &Sql<'_>,
    owner: OwnerId,
    hour: i64,
    usage: Vec<(TaskId, DeletedUsage)>,
) -> Result<(), SqlFailure> {
    let query = "SELECT hash FROM deleted_usage WHERE owner = ?1 AND hour = ?2";
    let stored_hashes: Vec<Option<[u8; 16]>> = sql
        .many(query, &values![owner, hour], |row| row.take())
        .await?;
    let mut row_count = stored_hashes.len();
    let mut hashes: HashSet<[u8; 16]> = stored_hashes.into_iter().flatten().collect();

    let mut totals: BTreeMap<[u8; 16], (TaskId, DeletedUsage)> = BTreeMap::new();
    for (task, usage) in usage {
        let usage = usage.fitted(row_count, |hash| hashes.contains(hash));
        let hash = usage.hash();
        row_count += usize::from(hashes.insert(hash));
        match totals.get_mut(&hash) {
            Some((_, total)) => total.add(&usage),
            None => drop(totals.insert(hash, (task, usage))),
        }
    }

    // Unlike the hash, the id does not reveal the labels, so it can stay after an erasure.
    let mut rows = Vec::new();
    for (hash, (task, usage)) in &totals {
        let labels = &usage.labels;
        rows.push(Vec::from(values![
            owner,
            hour,
            derive_id(&[task.as_bytes(), hash]),
            *hash,
            usage.amount,
            &usage.meter,
            usage.last_at,
            labels.capability.as_ref(),
            labels.client,
            labels.user.as_ref(),
            labels.conversation,
            Json::from_value(&labels.tags)
        ]));
    }

    let upsert = format!(
        "INSERT INTO deleted_usage (owner, hour, id, hash, amount, meter, last_at, {LABEL_COLUMNS})
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12)
        ON CONFLICT (owner, hour, hash) DO UPDATE SET last_at = greatest(deleted_usage.last_at, excluded.last_at),
            amount = least(deleted_usage.amount, {} - excluded.amount) + excluded.amount",
        i64::MAX
    );
    sql.defer_each(&upsert, &rows).await
}

/// Returns the next rows after `after` for the period of `query`, and whether more may follow.
pub async fn read_page(
    sql: &Sql<'_>,
    owner: Option<OwnerId>,
    query: &UsageQuery,
    after: RowKey,
) -> Result<(Vec<(RowKey, DeletedUsage)>, bool), SqlFailure> {
    let from_ms = query.selection.created_after.unwrap_or_default().unix_ms();
    let before = query.selection.created_before;
    let before_ms = before.map_or(i64::MAX, Timestamp::unix_ms);
    let (first_owner, last_owner) = owner.map_or(([0; 16], [0xff; 16]), |owner| (owner, owner));
    let (after_owner, after_hour, after_id) = after.max((first_owner, from_ms - HOUR_MS, [0; 16]));

    let select = format!(
        "SELECT owner, hour, id, amount, meter, last_at, {LABEL_COLUMNS} FROM deleted_usage
        WHERE (owner, hour, id) > (?1, ?2, ?3) AND (owner, hour) <= (?4, ?6) AND last_at >= ?5 AND last_at < ?6
        ORDER BY owner, hour, id LIMIT {PAGE_ROWS}"
    );
    let parameters = values![
        after_owner,
        after_hour,
        after_id,
        last_owner,
        from_ms,
        before_ms
    ];
    let read = |row: &mut Row<'_>| {
        let key = (row.take()?, row.take()?, row.take()?);
        let amount = row.take()?;
        Ok((key, read_usage(row, amount)?))
    };

    let rows = sql.many(&select, &parameters, read).await?;
    let may_have_more = rows.len() == PAGE_ROWS;
    Ok((rows, may_have_more))
}

/// Removes the tags with these names from the totals of one of the end users of `client`.
pub async fn erase_tags(
    sql: &Sql<'_>,
    client: AgentId,
    user: &str,
    names: &[String],
) -> Result<(), SqlFailure> {
    let query =
        "SELECT DISTINCT tags FROM deleted_usage WHERE client = ?1 AND external_client = ?2";
    let stored: Vec<Json> = sql
        .many(query, &values![client, user], |row| row.take())
        .await?;

    for old_tags in stored {
        let tags: Tags = old_tags.parse().unwrap_or_default();
        let kept_tags: Tags = tags
            .iter()
            .filter(|(name, _)| !names.iter().any(|erased| erased == name))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let update = "UPDATE deleted_usage SET tags = ?4 WHERE client = ?1 AND external_client = ?2 AND tags = ?3";
        let parameters = values![client, user, &old_tags, Json::from_value(&kept_tags)];
        sql.defer(update, &parameters).await?;
    }
    Ok(())
}

/// Removes the end user and the conversation from the totals of one of the end users of `client`, or
/// from all totals of `client`.
pub async fn erase_end_users(
    sql: &Sql<'_>,
    client: AgentId,
    user: Option<&str>,
) -> Result<(), SqlFailure> {
    let update = "UPDATE deleted_usage SET client = NULL, external_client = NULL, conversation = NULL, hash = NULL
        WHERE client = ?1";
    match user {
        Some(user) => {
            let update = format!("{update} AND external_client = ?2");
            sql.defer(&update, &values![client, user]).await
        }
        None => sql.defer(update, &values![client]).await,
    }
}

/// Deletes up to `rows_max` totals of the hours before `before`, and returns their number.
pub async fn purge(sql: &Sql<'_>, before: Timestamp, rows_max: usize) -> Result<usize, SqlFailure> {
    let delete = "DELETE FROM deleted_usage WHERE (owner, hour, id) IN (
        SELECT owner, hour, id FROM deleted_usage WHERE hour < ?1 ORDER BY hour LIMIT ?2)";
    sql.execute(delete, &values![before, rows_max]).await
}
