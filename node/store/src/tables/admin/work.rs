//! The console's lists and counts of tasks, queues, messages and webhook deliveries.
//!
//! In these queries, `t` is a row of `tasks`, and `w` is the task's queue entry in the table
//! `work`. The entry's `phase` is one of these:
//!
//! * `queued` while the task waits for a worker, and `claimed` while a worker runs it.
//! * `parked` while the task waits for something such as a child or an answer.
//! * `held` while the task waits for an earlier task to end.
//! * `limited` while a rule keeps the task from starting. The status "held" selects these tasks,
//!   and also the tasks that have a hold.
//!
//! A task whose provider asks for no claim needs no worker, so it counts as neither waiting nor
//! running in a queue. See [`is_entry_of_task`].
//!
//! A task's `provider` is [`NOBODY`] if it has none yet.

use muster_protocol::admin::payment::TaskPayment;
use muster_protocol::admin::stored::{
    AttemptRow, MessageRow, QueueRow, StoredRow, TaskRow, WebhookRow,
};
use muster_protocol::admin::{Backlog, ListFilter};
use muster_protocol::agents::handlers::ON_DIRECT_FROM_PEERS;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::json_display::one_line_preview;
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::message::MessageStatus;
use muster_protocol::reports::backlog::{BacklogCounts, BacklogQueue, HeldGroup, QueueLoad};
use muster_protocol::tasks::peer_messages::SendingPeer;
use muster_protocol::tasks::record::payment::EscrowState;
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_protocol::tasks::record::{NOBODY, TaskReader, TaskStatus};

use super::select::{AdminSelect, SortColumn, is_owned_by, names_agent_with_short_history};
use super::{AdminPageResult, task_history};
use crate::StoreError;
use crate::sql::pages::{page_rows, saturating_i64, seq_to_cursor, seq_upper_bound};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::lists::{ListBuilder, ListQueries};
use crate::tables::tasks::flags::TaskFlag;
use crate::tables::tasks::lists::TaskListBuilder;
use crate::tables::tasks::{damaged, selection};
use crate::tables::webhooks::MAY_SEND;
use crate::tables::webhooks::removal::IS_PRESENT;
use crate::types::{AdminQuery, PageRequest, ResultPage};

const IS_OPEN: &str = "t.status IN ('pending', 'in_progress')";
const IS_QUEUED: &str = "w.phase = 'queued' AND w.hold_reason IS NULL";
const HAS_HOLD: &str = "w.hold_reason IS NOT NULL";
const IS_LIMITED_BY_RULE: &str = "w.phase = 'limited'";
const IS_RUNNING: &str = "w.phase = 'claimed'";
const IS_PARKED: &str = "w.phase = 'parked'";
/// The SQL condition that an open task is stuck. A task is stuck if its agent is gone, according to
/// the table `stalls`. It is also stuck if it became ready to run before the time `?` and is still
/// waiting.
const IS_STUCK: &str = "EXISTS (SELECT 1 FROM stalls s WHERE s.task = t.id AND s.provider = t.provider)
    OR t.status = 'pending' AND t.updated_at < ? AND NOT EXISTS (
        SELECT 1 FROM work w WHERE w.id = t.id AND (w.phase IN ('parked', 'held', 'limited', 'unreleased') OR w.available_at >= ?))";
/// The first characters of a task's input. SQLite reads the entire value to take a substring, so a
/// very large input is skipped.
const INPUT_PREFIX: &str =
    "CASE WHEN octet_length(t.input) <= 1048576 THEN substr(t.input, 1, 1000) ELSE '' END";
const PREVIEW_CHARS: usize = 80;
const WEBHOOK_STATUS: &str = "CASE WHEN h.disabled_at IS NOT NULL THEN 'disabled'
    WHEN h.failing_since IS NOT NULL THEN 'failing' ELSE 'active' END";

/// Returns the SQL condition that `w` is the entry of the task `t`. The entry is ignored while it only
/// shows that the provider may begin, or has begun, without asking for a claim.
fn is_entry_of_task() -> String {
    format!(
        "w.id = t.id AND NOT ({} AND w.phase IN ('queued', 'claimed') AND w.hold_reason IS NULL)",
        TaskFlag::RunsUnclaimed.is_set("t")
    )
}

fn open_tasks(filter: &ListFilter) -> AdminSelect {
    let index = if filter.agent.is_none() {
        " INDEXED BY tasks_open"
    } else {
        ""
    };
    let is_entry = is_entry_of_task();
    let mut select = AdminSelect::from(&format!("tasks t{index} LEFT JOIN work w ON {is_entry}"));
    select.and(IS_OPEN);
    select.restrict_to_user(filter.user, &["t.client_owner"], &["t.provider"]);
    select.restrict_to_agent(filter.agent, &["t.client", "t.provider"]);
    select
}

/// Selects the open tasks that match a filter, ignoring the filter's status.
fn matching_open_tasks(filter: &ListFilter) -> AdminSelect {
    let mut select = open_tasks(filter);
    if let Some(text) = &filter.text {
        // An end user's name may look like an id, so search for the text both as a name and as an
        // id.
        let of_end_user = select.bind("t.external_client = ?", text.clone());
        let by_id = filter
            .searched_id()
            .map(|id| select.bind(" OR t.id = ? OR t.hiring = ?", id));
        select.and(&(of_end_user + &by_id.unwrap_or_default()));
    }

    select.and_if_some("t.client = ?", filter.from_agent);
    select.and_if_some("t.provider = ?", filter.to_agent);
    select.and_if_some("t.parent = ?", filter.parent);
    if filter.only_priced {
        select.and("t.price > 0");
    }
    if let Some(capability) = &filter.capability {
        select.and_ignoring_case("lower(t.capability) = ?", capability);
    }

    let conditions =
        selection::conditions("t", &filter.selection, &mut |value| select.bind("?", value));
    for condition in &conditions {
        select.and(condition);
    }

    select
}

pub async fn tasks(sql: &Sql<'_>, query: &AdminQuery, tasks: TaskListBuilder) -> AdminPageResult {
    let filter = &query.filter;
    let status = query.filter.status.as_deref();
    let mut select = matching_open_tasks(filter);
    match status {
        Some("open") => {}
        Some("held") => select.and(&format!("{IS_LIMITED_BY_RULE} OR {HAS_HOLD}")),
        Some("waiting") => select.and(IS_QUEUED),
        Some("parked") => select.and(IS_PARKED),
        Some("stuck") => select.and_if_some(IS_STUCK, Some(query.stuck_before)),
        Some("pending" | "in_progress") => {
            select.and_if_some("t.status = ?", filter.status.clone())
        }
        _ => return Box::pin(tasks_including_ended(sql, query, tasks)).await,
    }

    task_rows(sql, select, query, &query.page).await
}

async fn tasks_including_ended(
    sql: &Sql<'_>,
    query: &AdminQuery,
    mut tasks: TaskListBuilder,
) -> AdminPageResult {
    match query.filter.status.as_deref() {
        None => {}
        Some("dead_letter") => tasks.only_dead_letters(),
        Some("disputed") => tasks.only_disputed(),
        Some(status) => tasks
            .builder
            .statuses(TaskStatus::parse(status).map(TaskStatus::as_str).as_slice()),
    }

    let ResultPage {
        items: ids,
        total,
        next,
    } = if query.filter.only_top_level {
        Box::pin(task_history::top_level_ids(
            sql,
            query.filter.user,
            &query.page,
        ))
        .await?
    } else {
        let list = task_history::matching_tasks(sql, tasks, &query.filter)
            .await?
            .build("tasks", "id");
        task_history::read_id_page(sql, &list, &query.page).await?
    };

    let mut select = AdminSelect::from("tasks t");
    select.and_if_some("t.id = ANY(?)", Some(Value::Ids(ids)));
    // The ids are already those of the requested page, so the cursor must not apply again.
    let first_page = PageRequest {
        after: None,
        ..query.page
    };
    let rows = task_rows(sql, select, query, &first_page).await?;
    Ok(ResultPage {
        total,
        next,
        ..rows
    })
}

async fn task_rows(
    sql: &Sql<'_>,
    mut select: AdminSelect,
    query: &AdminQuery,
    request: &PageRequest,
) -> AdminPageResult {
    let reader = TaskReader::administrator(query.filter.user);
    let stuck = select.bind(IS_STUCK, query.stuck_before);
    let is_entry = is_entry_of_task();
    let columns = format!(
        "t.queue, CASE WHEN t.capability = '{ON_DIRECT_FROM_PEERS}' THEN t.metadata END, t.id, t.status, t.capability, t.client, t.provider,
        EXISTS (SELECT 1 FROM work w WHERE {is_entry} AND {IS_QUEUED}), {IS_OPEN} AND ({stuck}), {INPUT_PREFIX},
        t.external_client, t.ended_at - t.created_at, t.created_at, t.updated_at, t.tags, t.price, t.escrow, t.parent"
    );
    select
        .page(sql, SortColumn::Id("t.id"), request, &columns, |row| {
            read_task_row(row, reader)
        })
        .await
}

fn read_task_row(row: &mut Row<'_>, reader: TaskReader) -> Result<StoredRow, SqlFailure> {
    let record = serde_json::from_slice::<QueueRecord>(row.cell()?.bytes()).ok();
    let peer = serde_json::from_slice::<SendingPeer>(row.cell()?.bytes()).ok();

    // The trigger of a peer's message names the recipient, because a peer has no account.
    let trigger = record.as_ref().and_then(|record| record.trigger);
    let (sender, sender_peer_id) = match (trigger, peer) {
        (Some(_), Some(peer)) => (None, Some(peer.peer_id)),
        (Some(trigger), None) => (Some(trigger.from_agent_id.into()), None),
        (None, _) => (None, None),
    };

    let id = row.take()?;
    let status = row.parse_name(TaskStatus::parse)?;
    let hold = record
        .as_ref()
        .and_then(|record| record.waits.task_hold.as_ref());
    let hold = hold.filter(|hold| hold.applies_at(status));
    Ok(StoredRow::Task(Box::new(TaskRow {
        id,
        status,
        hold: hold.map(|hold| hold.view(|worker| reader.is_on(worker))),
        capability: row.take()?,
        client: row.take::<AgentId>()?.into(),
        provider: Some(row.take::<AgentId>()?)
            .filter(|id| *id != NOBODY)
            .map(Into::into),
        sender,
        sender_peer_id,
        waiting: row.take()?,
        stuck: row.take()?,
        preview: one_line_preview(row.take()?, PREVIEW_CHARS),
        external_client: row.take()?,
        duration_ms: row.take()?,
        created_at: row.take()?,
        updated_at: row.take()?,
        tags: damaged::read_tags(row.cell()?, id)?,
        payment: TaskPayment::new(
            row.take()?,
            row.parse_name(EscrowState::parse)?,
            record.as_ref(),
        ),
        dispute: record
            .as_ref()
            .and_then(|record| record.dispute.as_deref().cloned()),
        parent_task_id: row.take()?,
        held_by: record
            .as_ref()
            .and_then(|record| record.waits.blocking_rule())
            .map(Into::into),
        waiting_for: record
            .as_ref()
            .map(|record| record.waits.reasons(record.cleanup_of.is_some()))
            .unwrap_or_default(),
        conversation_id: record
            .as_ref()
            .and_then(|record| record.links.conversation_if_turn()),
        tries: record.map_or(0, |record| record.tries),
    })))
}

/// Returns a page of the queues, in alphabetical order. A capability's name does not fit into a
/// cursor, so the cursor holds an offset.
pub async fn queues(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = open_tasks(&query.filter);
    select.and("w.id IS NOT NULL");
    select.search(&query.filter, "t.id = ?", &["t.capability"]);

    let skipped = query.page.after.map_or(0, |_| seq_upper_bound(&query.page));
    let limit = select.bind("?", page_rows(&query.page));
    let offset = select.bind("?", skipped);
    let list = format!(
        "SELECT count(*) OVER (), min(t.capability), count(*) FILTER (WHERE {IS_QUEUED}), count(*) FILTER (WHERE w.phase = 'delayed'),
            count(*) FILTER (WHERE {IS_RUNNING}), min(w.available_at) FILTER (WHERE {IS_QUEUED}), w.version,
            count(*) FILTER (WHERE {IS_LIMITED_BY_RULE} OR {HAS_HOLD})
        FROM {} GROUP BY lower(t.capability), w.version ORDER BY lower(t.capability), coalesce(w.version, -1) LIMIT {limit} OFFSET {offset}",
        select.from_clause
    );

    let read = |row: &mut Row<'_>| {
        let total: u64 = row.take()?;
        let queue = QueueRow {
            capability: row.take()?,
            waiting: row.take()?,
            delayed: row.take()?,
            running: row.take()?,
            oldest_at: row.take()?,
            version: row.take()?,
            held: row.take()?,
            ..QueueRow::default()
        };
        Ok((total, StoredRow::Queue(queue)))
    };

    let rows = sql.many(&list, &select.values, read).await?;
    let limit = query.page.limit;
    Ok(ResultPage {
        total: rows.first().map_or(0, |(total, _)| *total),
        next: (rows.len() > limit).then(|| seq_to_cursor(skipped.unsigned_abs() + limit as u64)),
        items: rows.into_iter().take(limit).map(|(_, row)| row).collect(),
    })
}

/// Returns the queues that have stuck tasks, or that have waiting tasks but no running task. Each
/// owner gets an equal share of the `limit` results.
pub async fn troubled_queues(
    sql: &Sql<'_>,
    stuck_before: Timestamp,
    limit: usize,
) -> Result<Vec<QueueLoad>, SqlFailure> {
    let mut tasks = open_tasks(&ListFilter::all(None));
    let stuck = tasks.bind(IS_STUCK, stuck_before);
    let limit = tasks.bind("?", saturating_i64(limit));
    let list = format!(
        "SELECT owner, capability, version, waiting, running, stuck FROM (
            SELECT t.client_owner AS owner, lower(t.capability) AS capability, w.version, count(*) FILTER (WHERE {IS_QUEUED}) AS waiting,
                count(*) FILTER (WHERE {IS_RUNNING}) AS running, count(*) FILTER (WHERE {stuck}) AS stuck
            FROM {} GROUP BY t.client_owner, lower(t.capability), w.version
        ) AS queues WHERE stuck > 0 OR waiting > 0 AND running = 0
        ORDER BY row_number() OVER (PARTITION BY owner ORDER BY capability, version), owner LIMIT {limit}",
        tasks.from_clause
    );

    let read = |row: &mut Row<'_>| {
        Ok(QueueLoad {
            queue: BacklogQueue {
                owner: row.take()?,
                capability: row.take()?,
                version: row.take()?,
            },
            load: BacklogCounts {
                waiting: row.take()?,
                running: row.take()?,
            },
            stuck: row.take()?,
        })
    };
    sql.many(&list, &tasks.values, read).await
}

/// Returns the groups of held tasks. Each owner gets an equal share of the `limit` results.
pub async fn held_groups(sql: &Sql<'_>, limit: usize) -> Result<Vec<HeldGroup>, SqlFailure> {
    let list = format!(
        "SELECT owner, capability, version, reason, step FROM (
            SELECT DISTINCT w.hold_owner AS owner, lower(t.capability) AS capability, w.version,
                w.hold_reason AS reason, w.hold_step AS step
            FROM {} AND {HAS_HOLD}
        ) AS held ORDER BY row_number() OVER (PARTITION BY owner ORDER BY reason, capability, step), owner LIMIT ?1",
        open_tasks(&ListFilter::all(None)).from_clause
    );

    let read = |row: &mut Row<'_>| {
        Ok(HeldGroup {
            queue: BacklogQueue {
                owner: row.take()?,
                capability: row.take()?,
                version: row.take()?,
            },
            reason: row.take()?,
            step: row.take()?,
        })
    };
    sql.many(&list, &values![saturating_i64(limit)], read).await
}

/// Returns the capabilities that have queued or running tasks, with their load. They are followed
/// by the capabilities of active agents, with a load of zero.
pub async fn capability_loads(
    sql: &Sql<'_>,
    limit: usize,
) -> Result<Vec<(String, BacklogCounts)>, SqlFailure> {
    const OF_AGENTS: &str = "SELECT folded, 0::bigint, 0::bigint
        FROM agent_capabilities JOIN agents ON agents.id = agent WHERE status = 'active'
        GROUP BY 1 ORDER BY count(owner) = 0, 1 LIMIT ?1";
    let from_tasks = format!(
        "SELECT lower(t.capability), count(*) FILTER (WHERE {IS_QUEUED}), count(*) FILTER (WHERE {IS_RUNNING})
        FROM {} AND ({IS_QUEUED} OR {IS_RUNNING}) GROUP BY 1 ORDER BY count(t.client_owner) = 0, count(*) DESC, 1 LIMIT ?1",
        open_tasks(&ListFilter::all(None)).from_clause
    );

    let limit = saturating_i64(limit);
    let mut loads = sql.many(&from_tasks, &values![limit], read_load).await?;
    loads.extend(sql.many(OF_AGENTS, &values![limit], read_load).await?);
    Ok(loads)
}

fn read_load(row: &mut Row<'_>) -> Result<(String, BacklogCounts), SqlFailure> {
    Ok((
        row.take()?,
        BacklogCounts {
            waiting: row.take()?,
            running: row.take()?,
        },
    ))
}

fn select_messages(filter: &ListFilter, status: Option<&str>) -> AdminSelect {
    // The column `lost` has a copy of the status if the message failed, was rejected or expired.
    // Filtering by that column lets the query use an index.
    let (table, condition) = match status {
        Some("waiting" | "queued") => ("messages m INDEXED BY messages_open", "m.open = true"),
        Some("dead_letter" | "failed") => (
            "messages m INDEXED BY messages_lost_by_sender",
            "m.lost = 'failed'",
        ),
        _ => ("messages m", "true"),
    };

    let mut select = AdminSelect::from(table);
    select.and(condition);
    select.and_if_some(
        "m.status = ?",
        status
            .and_then(MessageStatus::parse)
            .map(MessageStatus::as_str),
    );
    select.restrict_to_owners(filter, &[], &["m.from_agent", "m.to_agent"]);
    select.and_if_some("m.from_agent = ?", filter.from_agent);
    select.and_if_some("m.to_agent = ?", filter.to_agent);

    let time_bounds = selection::time_bounds("m.id", &filter.selection, &mut |value| {
        select.bind("?", value)
    });
    for bound in &time_bounds {
        select.and(bound);
    }
    select
}

pub async fn messages(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let ListFilter {
        status,
        text,
        user,
        agent,
        from_agent,
        to_agent,
        ..
    } = &query.filter;

    // If the filter has only a user or an agent, and perhaps a time, use the list builder, which finds the messages
    // through the indexes by sender and by recipient. Any other filter gets a plain query.
    let has_direction = from_agent.is_some() || to_agent.is_some();
    let is_filtered_only_by_party =
        status.is_none() && text.is_none() && !has_direction && (user.is_some() || agent.is_some());
    if !is_filtered_only_by_party {
        let select = select_messages(&query.filter, status.as_deref());
        return message_rows(sql, select, query, &query.page).await;
    }

    let mut list = ListBuilder::new(sql.dialect(), "messages", "seq");
    let parties = ["from_agent", "to_agent"];
    list.restrict_to_agent(parties, *agent);
    if user.is_some()
        && names_agent_with_short_history(sql, &query.filter, "messages", parties).await?
    {
        let user = list.bind(*user);
        list.and(&parties.map(|party| is_owned_by(party, &user)).join(" OR "));
    } else {
        list.restrict_to_users_agents(parties, *user);
    }

    let time_bounds = selection::time_bounds("id", &query.filter.selection, &mut |value| {
        format!("(SELECT {}::uuid)", list.bind(value))
    });
    for bound in &time_bounds {
        list.and(bound);
    }

    let ListQueries {
        count_query: counting,
        page_query: listing,
        mut values,
    } = list.build("m", "id");
    let total = sql.count(&counting, &values).await?;
    values.extend(values![
        seq_upper_bound(&query.page),
        page_rows(&query.page),
        0_u8
    ]);

    let ids = sql.many(&listing, &values, |row| row.take()).await?;
    let mut select = AdminSelect::from("messages m");
    select.and_if_some("m.id = ANY(?)", Some(Value::Ids(ids)));

    // The ids are already those of the requested page, so the cursor must not apply again.
    let first_page = PageRequest {
        after: None,
        ..query.page
    };
    let rows = message_rows(sql, select, query, &first_page).await?;
    Ok(ResultPage { total, ..rows })
}

async fn message_rows(
    sql: &Sql<'_>,
    mut select: AdminSelect,
    query: &AdminQuery,
    request: &PageRequest,
) -> AdminPageResult {
    select.search(&query.filter, "m.id = ?", &["m.kind"]);
    let columns =
        "m.id, m.from_agent, m.to_agent, m.kind, m.status, m.retries, m.reason, m.inserted_at";
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Message(MessageRow {
            id: row.take()?,
            from: row.take::<AgentId>()?.into(),
            to: row.take::<AgentId>()?.into(),
            kind: row.take()?,
            status: row.parse_name(MessageStatus::parse)?,
            retries: row.take()?,
            reason: row.take()?,
            created_at: row.take()?,
        }))
    };
    select
        .page(sql, SortColumn::Seq("m.seq"), request, columns, read)
        .await
}

pub async fn webhooks(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("webhooks h");
    select.and(IS_PRESENT);
    select.restrict_to_owners(&query.filter, &["h.user_id"], &["h.agent"]);
    select.search(
        &query.filter,
        "h.id = ? OR h.id IN (SELECT webhook FROM deliveries WHERE id = ?)",
        &["h.url"],
    );

    select.and_if_some(
        &format!("{WEBHOOK_STATUS} = ?"),
        query.filter.status.clone(),
    );

    let columns = format!(
        "h.id, h.agent, h.user_id, h.url, {WEBHOOK_STATUS}, (SELECT count(*) FROM deliveries WHERE webhook = h.id),
        coalesce(h.lost_count, 0)"
    );
    let read = |row: &mut Row<'_>| {
        Ok(StoredRow::Webhook(WebhookRow {
            id: row.take()?,
            agent: row.take::<Option<AgentId>>()?.map(Into::into),
            user_id: row.take()?,
            url: row.take()?,
            status: row.take()?,
            waiting: row.take()?,
            lost: row.take()?,
            attempts: Vec::new(),
        }))
    };

    let mut page = select
        .page(sql, SortColumn::Id("h.id"), &query.page, &columns, read)
        .await?;

    let attempts = "SELECT event, at, status, error, duration_ms, outcome FROM delivery_attempts
        WHERE webhook = ?1 ORDER BY number DESC LIMIT 5";
    let read = |row: &mut Row<'_>| {
        Ok(AttemptRow {
            event: row.take()?,
            at: row.take()?,
            status: row.take()?,
            error: row.take()?,
            duration_ms: row.take()?,
            outcome: row.take()?,
        })
    };

    for row in &mut page.items {
        if let StoredRow::Webhook(webhook) = row {
            webhook.attempts = sql.many(attempts, &values![webhook.id], read).await?;
        }
    }
    Ok(page)
}

/// Counts the unfinished tasks, messages and webhook deliveries of one user, or of all users.
pub async fn backlog(
    sql: &Sql<'_>,
    user: Option<UserId>,
    stuck_before: Timestamp,
    now: Timestamp,
) -> Result<Backlog, SqlFailure> {
    let filter = ListFilter::all(user);
    let mut due_deliveries = AdminSelect::from("webhooks w JOIN deliveries d ON d.webhook = w.id");
    due_deliveries.restrict_to_owners(&filter, &["w.user_id"], &["w.agent"]);
    let is_due = format!("w.disabled_at IS NULL AND d.due_at <= ? AND {MAY_SEND}");
    due_deliveries.and_if_some(&is_due, Some(now));

    let webhooks_due = due_deliveries.count(sql).await?;
    let messages_waiting = select_messages(&filter, Some("waiting")).count(sql).await?;
    let dead_letters = select_messages(&filter, Some("dead_letter"))
        .count(sql)
        .await?;

    let mut tasks = open_tasks(&filter);
    let stuck = tasks.bind(IS_STUCK, stuck_before);

    let counts = format!(
        "SELECT count(*) FILTER (WHERE t.status = 'pending'), count(*) FILTER (WHERE t.status = 'in_progress'),
            count(*) FILTER (WHERE {IS_QUEUED}), count(*) FILTER (WHERE {IS_PARKED}), count(*) FILTER (WHERE {stuck}),
            min(w.available_at) FILTER (WHERE {IS_QUEUED}) FROM {}",
        tasks.from_clause
    );
    let read = |row: &mut Row<'_>| {
        Ok(Backlog {
            tasks_pending: row.take()?,
            tasks_in_progress: row.take()?,
            tasks_waiting: row.take()?,
            tasks_parked: row.take()?,
            tasks_stuck: row.take()?,
            queue_age_ms: row
                .take::<Option<Timestamp>>()?
                .map_or(0, |oldest| now.ms_since(oldest).max(0).unsigned_abs()),
            messages_waiting,
            dead_letters,
            webhooks_due,
        })
    };

    Ok(sql
        .many_with(&counts, &tasks.values, read)
        .await?
        .pop()
        .ok_or(StoreError::NotFound)?)
}
