//! Adds usage up when it is read, so that no report writes a row which other tasks share.

use std::collections::BTreeMap;

use muster_actors::ports::store::StoreError;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::amounts::{Amounts, ONE};
use muster_protocol::tasks::record::tags::{self, Tags};
use muster_protocol::tasks::selection::Selection;
use muster_protocol::usage::view::{TaskUsage, UsageQuery, UsageSum};

use crate::sql::{Failure, Row, Sql, Value, values};
use crate::tables::tasks::selection;

const GROUPS_MAX: usize = 100_000;
/// In whole units and millionths, since a database refuses a sum that overflows.
const SUM: &str = "sum(amount / 1000000)::bigint, sum(amount % 1000000)::bigint";

fn read_sum(row: &mut Row<'_>) -> Result<i64, Failure> {
    Ok(row.take::<i64>()?.saturating_mul(ONE).saturating_add(row.take()?))
}

pub async fn of_task(sql: &Sql<'_>, task: TaskId, with_tree: bool) -> Result<TaskUsage, Failure> {
    let by_step = format!("SELECT step, meter, {SUM} FROM task_usage WHERE task = ?1 GROUP BY step, meter");
    let read = |row: &mut Row<'_>| Ok((row.take::<Option<String>>()?, row.take::<String>()?, read_sum(row)?));
    let mut usage = TaskUsage::default();
    for (step, meter, amount) in sql.many(&by_step, &values![task], read).await? {
        usage.own.add(meter.clone(), amount);
        step.into_iter().for_each(|step| usage.steps.entry(step).or_default().add(meter.clone(), amount));
    }
    usage.tree = if with_tree { of_trees(sql, "id = ?1", task.into()).await? } else { usage.own.clone() };
    Ok(usage)
}

/// What the tasks that meet a condition on `?1` have used, with their descendants of the same owner.
pub async fn of_trees(sql: &Sql<'_>, roots: &str, value: Value<'_>) -> Result<Amounts, Failure> {
    let query = format!(
        "WITH RECURSIVE tree (id, owner) AS (
            SELECT id, coalesce(client_owner, client) FROM tasks WHERE {roots}
            UNION ALL SELECT t.id, tree.owner FROM tree JOIN tasks t ON t.parent = tree.id
                WHERE coalesce(t.client_owner, t.client) = tree.owner)
        SELECT meter, {SUM} FROM task_usage WHERE task = ANY(ARRAY(SELECT id FROM tree)) GROUP BY meter"
    );
    let read = |row: &mut Row<'_>| Ok((row.take::<String>()?, read_sum(row)?));
    Ok(sql.many(&query, &[value], read).await?.into_iter().collect())
}

/// The sum of one meter for one interval, and one value of a column of `tasks`.
struct Group {
    at: i64,
    meter: String,
    amount: i64,
    text: Option<String>,
    conversation: Option<ConversationId>,
    tags: Tags,
}

fn read_group(row: &mut Row<'_>) -> Result<Group, Failure> {
    Ok(Group {
        at: row.take()?,
        meter: row.take()?,
        amount: read_sum(row)?,
        text: row.take()?,
        conversation: row.take()?,
        tags: serde_json::from_slice(row.cell()?.bytes()).unwrap_or_default(),
    })
}

pub async fn of_owner(
    sql: &Sql<'_>,
    owner: Option<[u8; 16]>,
    query: &UsageQuery,
) -> Result<Vec<UsageSum>, Failure> {
    let mut bound: Vec<Value<'static>> = Vec::new();
    let mut bind = |value| {
        bound.push(value);
        format!("?{}", bound.len())
    };
    let Selection { created_after: after, created_before: before, .. } = query.selection;
    let selection = Selection { created_after: None, created_before: None, ..query.selection.clone() };
    let mut conditions = selection::conditions("t", &selection, &mut bind);
    conditions.extend(owner.map(|owner| format!("u.owner = {}", bind(owner.into()))));
    conditions.push(format!("u.at >= {}", bind(after.unwrap_or_default().into())));
    conditions.extend(before.map(|at| format!("u.at < {}", bind(at.into()))));
    let columns = match query.per.as_deref() {
        None => "NULL::text, NULL::uuid, NULL::bytea",
        Some(tags::CAPABILITY) => "t.capability, NULL::uuid, NULL::bytea",
        Some(tags::USER) => "t.external_client, NULL::uuid, NULL::bytea",
        Some(tags::CONVERSATION) => "NULL::text, t.conversation, NULL::bytea",
        Some(_) => "NULL::text, NULL::uuid, t.tags",
    };
    let interval = query.every.map_or("u.at * 0".into(), |every| format!("u.at / {0} * {0}", every.ms()));
    let select = format!(
        "SELECT {interval}, u.meter, {SUM}, {columns} FROM task_usage u JOIN tasks t ON t.id = u.task
        WHERE {} GROUP BY 1, 2, 5, 6, 7 LIMIT {GROUPS_MAX}",
        conditions.join(" AND ")
    );
    let groups = sql.many(&select, &bound, read_group).await?;
    if groups.len() == GROUPS_MAX {
        return Err(StoreError::LimitReached.into());
    }
    let per = query.per.as_deref().unwrap_or_default();
    let mut sums: BTreeMap<(i64, Option<String>), Amounts> = BTreeMap::new();
    for Group { at, meter, amount, text, conversation, tags } in groups {
        let tagged = tags.iter().find(|(name, _)| *name == per).map(|(_, value)| value.to_owned());
        let text = text.map(|text| tags::comparable(per, &text).into_owned());
        let value = text.or(conversation.map(|id| id.to_string())).or(tagged);
        sums.entry((at, value)).or_default().add(meter, amount);
    }
    let sum = |((at, value), amounts)| UsageSum {
        at: query.every.map(|_| Timestamp::from_unix_ms(at)),
        value,
        amounts,
    };
    Ok(sums.into_iter().map(sum).collect())
}
