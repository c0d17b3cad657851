//! Adds up usage rows on request. Each row has an amount of one meter. Totals are stored only for
//! deleted tasks, because every report would otherwise have to update a row that many tasks share.

use std::borrow::Cow;
use std::collections::BTreeMap;

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::access::is_on_side;
use muster_protocol::tasks::record::TaskReader;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::tasks::record::tags::{self, Tags};
use muster_protocol::tasks::selection::CommonTaskFilters;
use muster_protocol::usage::view::{TaskUsage, UsageQuery, UsageSum, UsageTotals};

use super::exact_sum::{SUM, read_sum};
use super::pages::{UsagePage, UsageScope};
use super::{deleted, gaps};
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::tasks::{boundary, selection};
use crate::{Store, StoreError, StoreResult};

const SUMS_MAX: usize = 100_000;

pub async fn task_totals(
    sql: &Sql<'_>,
    task: TaskId,
    with_tree: bool,
    reader: TaskReader,
) -> Result<TaskUsage, SqlFailure> {
    let query = format!(
        "SELECT owner, step, meter, {SUM} FROM task_usage WHERE task = ?1 GROUP BY owner, step, meter"
    );
    let read = |row: &mut Row<'_>| {
        let is_visible = is_on_side(reader, row.take()?);
        let step: Option<String> = row.take()?;
        let visible_step = if is_visible { step } else { None };
        Ok((visible_step, row.take::<String>()?, read_sum(row)?))
    };

    let mut usage = TaskUsage::default();
    for (step, meter, amount) in sql.many_with(&query, &values![task], read).await? {
        usage.own.add(meter.clone(), amount);
        if let Some(step) = step {
            usage.steps.entry(step).or_default().add(meter, amount);
        }
    }

    usage.tree = if with_tree {
        tree_totals(sql, "id = ?1", task.into()).await?
    } else {
        usage.own.clone()
    };
    Ok(usage)
}

/// Sums the usage of some root tasks, and of those descendants that have the same owner as their
/// root. `roots` is the SQL condition that selects the root tasks, and `value` is its parameter
/// `?1`. If a descendant was bought from a seller for a price, what the seller used to run it is
/// not counted.
pub async fn tree_totals(
    sql: &Sql<'_>,
    roots: &str,
    value: Value<'_>,
) -> Result<MeterAmounts, SqlFailure> {
    let query = format!(
        "WITH RECURSIVE tree (id, owner, price) AS (
            SELECT id, {}, 0::bigint FROM tasks WHERE {roots}
            UNION ALL SELECT t.id, tree.owner, t.price FROM tree JOIN tasks t ON t.parent = tree.id
                WHERE {} = tree.owner)
        SELECT meter, {SUM} FROM task_usage WHERE task = ANY(ARRAY(SELECT id FROM tree))
            AND (owner IN (SELECT owner FROM tree) OR task NOT IN (SELECT id FROM tree WHERE price > 0)) GROUP BY meter",
        boundary::side("tasks"),
        boundary::side("t")
    );

    let read = |row: &mut Row<'_>| Ok((row.take::<String>()?, read_sum(row)?));
    Ok(sql
        .many(&query, &[value], read)
        .await?
        .into_iter()
        .collect())
}

/// The sum of one meter for one time interval and one value of the grouping tag. Depending on the
/// tag, that value is in `text`, `conversation` or `tags`.
struct UsageGroup {
    at: i64,
    meter: String,
    amount: i64,
    text: Option<String>,
    conversation: Option<ConversationId>,
    tags: Tags,
}

fn read_group(row: &mut Row<'_>) -> Result<UsageGroup, SqlFailure> {
    Ok(UsageGroup {
        at: row.take()?,
        meter: row.take()?,
        amount: read_sum(row)?,
        text: row.take()?,
        conversation: row.take()?,
        tags: serde_json::from_slice(row.cell()?.bytes()).unwrap_or_default(),
    })
}

async fn sum_page(
    sql: &Sql<'_>,
    scope: UsageScope,
    page: &UsagePage,
    query: &UsageQuery,
) -> Result<Vec<UsageGroup>, SqlFailure> {
    let mut params = Vec::new();
    let mut bind = |value| {
        params.push(value);
        format!("?{}", params.len())
    };
    let page_condition = scope.page_condition(page, &mut bind);
    let selection = CommonTaskFilters {
        created_after: None,
        created_before: None,
        ..query.selection.clone()
    };

    let mut conditions = selection::conditions("t", &selection, &mut bind);

    // The owner's agents may have run tasks for another party, who chose the tags of those tasks.
    // When the query is for one owner, ignore those tags. Otherwise, a `customer` tag would make
    // the other party's customers appear in this owner's totals. A query for all owners always uses
    // the tags.
    let tags_apply = if scope.has_one_owner() {
        "u.owner = coalesce(t.client_owner, t.client)"
    } else {
        "true"
    };
    let filters_by_tag = selection
        .tags
        .iter()
        .any(|(name, _)| name != tags::CAPABILITY);
    if filters_by_tag {
        conditions.push(tags_apply.to_owned());
    }

    let conditions: String = conditions
        .iter()
        .flat_map(|condition| [" AND ", condition])
        .collect();
    let tag = |column: &str| format!("CASE WHEN {tags_apply} THEN t.{column} END");
    let columns = match query.per.as_deref() {
        None => "NULL::text, NULL::uuid, NULL::bytea".to_owned(),
        Some(tags::CAPABILITY) => "t.capability, NULL::uuid, NULL::bytea".to_owned(),
        Some(tags::USER) => format!("{}, NULL::uuid, NULL::bytea", tag("external_client")),
        Some(tags::CONVERSATION) => format!("NULL::text, {}, NULL::bytea", tag("conversation")),
        Some(_) => format!("NULL::text, NULL::uuid, {}", tag("tags")),
    };

    // Each task is looked up by its key. A join could read all tasks for every page.
    let task_join = match sql.dialect() {
        Dialect::Sqlite => "tasks t ON t.id = u.task",
        Dialect::Postgres => "LATERAL (SELECT * FROM tasks WHERE id = u.task LIMIT 1) t",
    };
    let interval = query.every.map_or("u.at * 0".into(), |every| {
        format!("u.at / {0} * {0}", every.ms())
    });
    let select = format!(
        "SELECT {interval}, u.meter, {SUM}, {columns} FROM task_usage u CROSS JOIN {task_join}
         WHERE {page_condition}{conditions} GROUP BY 1, 2, 5, 6, 7"
    );
    sql.many(&select, &params, read_group).await
}

/// The sums by the start of their interval and the value of the grouping tag.
type GroupedSums = BTreeMap<(i64, Option<String>), MeterAmounts>;

/// Sums the usage of deleted tasks. Also returns whether some of that usage has lost the labels
/// that the query needs.
async fn deleted_totals(
    store: &Store,
    owner: Option<[u8; 16]>,
    query: &UsageQuery,
) -> StoreResult<(GroupedSums, bool)> {
    let needs_labels = query.per.is_some() || !query.selection.tags.is_empty();
    let mut sums = GroupedSums::new();
    let mut lacks_labels = false;
    let mut after = deleted::RowKey::default();
    loop {
        let page_query = query.clone();
        let (rows, may_have_more) = store
            .read_scan(transaction!(|sql| {
                deleted::read_page(sql, owner, &page_query, after).await
            }))
            .await?;

        for (key, usage) in rows {
            after = key;
            lacks_labels |= needs_labels && usage.labels.capability.is_none();
            if usage.labels.has_tags(&query.selection.tags) {
                let at_ms = usage.last_at.unix_ms();
                let at = query
                    .every
                    .map_or(0, |every| at_ms / every.ms() * every.ms());
                let value = query.per.as_ref().and_then(|per| usage.labels.tag(per));
                let group = sums.entry((at, value.map(Cow::into_owned))).or_default();
                group.add(usage.meter, usage.amount);
            }
        }

        if sums.len() > SUMS_MAX {
            return Err(StoreError::LimitReached);
        }
        if !may_have_more {
            return Ok((sums, lacks_labels));
        }
    }
}

/// Answers a usage query for one owner, or for all owners. Each page is a separate read, so that
/// other slow queries can run in between.
pub async fn grouped_totals(
    store: &Store,
    owner: Option<[u8; 16]>,
    query: UsageQuery,
) -> StoreResult<UsageTotals> {
    let scope = UsageScope::new(owner, &query.selection);
    let grouping_tag = query.per.clone().unwrap_or_default();
    // The deleted usage is read first, so a task that is deleted meanwhile is never counted twice.
    let (deleted_sums, lacks_labels) = Box::pin(deleted_totals(store, owner, &query)).await?;
    let mut sums = deleted_sums.clone();
    for page in scope.pages(store, query.selection.clone()).await? {
        let page_query = query.clone();
        let groups = store
            .read_scan(transaction!(
                |sql| sum_page(sql, scope, &page, &page_query).await
            ))
            .await?;

        for UsageGroup {
            at,
            meter,
            amount,
            text,
            conversation,
            tags,
        } in groups
        {
            let text = text.map(|text| tags::normalized_value(&grouping_tag, &text).into_owned());
            let value = text
                .or(conversation.map(|id| id.to_string()))
                .or(tags.get(&grouping_tag).map(str::to_owned));
            sums.entry((at, value)).or_default().add(meter, amount);
        }

        if sums.len() > SUMS_MAX {
            return Err(StoreError::LimitReached);
        }
    }

    let (later_deleted_sums, _) = Box::pin(deleted_totals(store, owner, &query)).await?;
    let selection = query.selection.clone();
    let has_gap = store
        .read(transaction!(|sql| gaps::any_in_period(
            sql, owner, &selection
        )
        .await))
        .await?;

    let sum = |((at, value), amounts)| UsageSum {
        at: query.every.map(|_| Timestamp::from_unix_ms(at)),
        value,
        amounts,
    };
    Ok(UsageTotals {
        sums: sums.into_iter().map(sum).collect(),
        is_incomplete: has_gap || lacks_labels || later_deleted_sums != deleted_sums,
    })
}
