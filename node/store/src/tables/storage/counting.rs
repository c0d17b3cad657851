//! Recounts the bytes that a user or an end user stores, for storage quotas.
//!
//! An agent's data counts against its owner's quota. All agents without an owner share one quota.
//! The `client` of a file or a schedule is the agent that created it, and an end user's name is
//! stored in `external_client`. [`CLASS_OWNER`] says whose quota an instance of a hosted agent
//! uses.
//!
//! The count uses many short reads instead of one long transaction. It is cheap for large values,
//! because `octet_length` does not read them. Each row also counts a fixed overhead, which is
//! [`RECORD_BYTES`] or [`ROW_BYTES`].

use std::collections::HashMap;
use std::sync::LazyLock;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::end_user_quota::EndUserUsage;
use muster_protocol::hosted::PAGE_BYTES;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_protocol::tasks::record::trigger::Stranger;

use super::CLASS_OWNER;
use crate::catalog::{StorageAccounting, TABLES};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::tasks::damaged;
use crate::tables::tasks::flags::TaskFlag;
use crate::types::{QuotaOwner, RECORD_BYTES, ROW_BYTES};
use crate::{Store, StoreResult};

/// The maximum number of rows in one read.
const ROWS_MAX: usize = 250;
const FIRST_ID: Value<'static> = Value::Id([0; 16]);

/// Returns the SQL expression for the size of these comma-separated columns in one row.
fn column_bytes(columns: &str) -> String {
    columns
        .split(", ")
        .map(|column| format!("coalesce(octet_length({column}), 0)"))
        .collect::<Vec<_>>()
        .join(" + ")
}

/// Returns the SQL expression for the size of these columns in all rows that `from_clause` selects.
fn summed_bytes(columns: &str, from_clause: &str) -> String {
    format!(
        "coalesce((SELECT sum({ROW_BYTES} + {}) FROM {from_clause}), 0)",
        column_bytes(columns)
    )
}

/// SQL expressions, generated from the table catalog, that sum the bytes that belong to one task,
/// agent or app of an outer query.
#[derive(Default)]
struct CatalogSums {
    of_task: Vec<String>,
    of_task_with_chunks: Vec<String>,
    of_agent: Vec<String>,
    of_app: Vec<String>,
}

static CATALOG_SUMS: LazyLock<CatalogSums> = LazyLock::new(|| {
    let mut sums = CatalogSums::default();
    for table in TABLES {
        let sum = |columns: &[&str], key: &str, outer_id: &str| {
            let rows = format!("{0} WHERE {0}.{key} = {outer_id}", table.name);
            summed_bytes(&columns.join(", "), &rows)
        };

        match table.counted {
            StorageAccounting::PerTask(columns) => {
                sums.of_task.push(sum(columns, "task", "tasks.id"))
            }
            StorageAccounting::PerTaskWithChunks(columns) => {
                sums.of_task_with_chunks
                    .push(sum(columns, "task", "tasks.id"));
            }
            StorageAccounting::PerAgent(key, columns) => {
                sums.of_agent.push(sum(columns, key, "agents.id"))
            }
            StorageAccounting::PerApp(key, columns) => {
                sums.of_app.push(sum(columns, key, "apps.id"))
            }
            StorageAccounting::ByOwnQuery | StorageAccounting::NotCounted => {}
        }
    }
    sums
});

/// Returns the SQL expression for the bytes that belong to a row of `tasks`. If the task is the
/// last turn of a conversation, this includes the conversation's title and metadata.
fn task_bytes() -> String {
    let chunks = CATALOG_SUMS.of_task_with_chunks.join(" + ");
    // `packed_bytes` is the size of the chunks that have been compressed into shared rows.
    let packed = "coalesce((SELECT packed_bytes FROM streams WHERE task = tasks.id), 0)";
    let conversation = summed_bytes(
        "title, c.metadata",
        "conversations c WHERE c.id = tasks.conversation AND last_turn = tasks.id",
    );
    let steps = "coalesce((SELECT sum(bytes) FROM steps WHERE task = tasks.id), 0)";
    let task_row = column_bytes("input, output, error, metadata, claims, tags");

    format!(
        "{RECORD_BYTES} + {task_row} + {steps} + {conversation} + CASE WHEN has_chunks THEN {chunks} + {packed} ELSE 0 END + {}",
        CATALOG_SUMS.of_task.join(" + ")
    )
}

/// Returns the SQL expression for the size of a row of `files`. Files in an object storage bucket
/// count too.
fn file_bytes() -> String {
    format!("CASE WHEN state = 'discarded' THEN 0 ELSE {RECORD_BYTES} + size END")
}

fn agent_bytes() -> String {
    let transfers = "(SELECT count(*) FROM payment_channels c JOIN transfer_receipts ON channel = c.id WHERE agent_a = agents.id)";
    format!(
        "{RECORD_BYTES} * (1 + {transfers}) + {} + {} + coalesce((SELECT sum(octet_length(body) + entry_bytes + entries * {ROW_BYTES}) FROM teams WHERE teams.owner = agents.id), 0)",
        column_bytes("metadata"),
        CATALOG_SUMS.of_agent.join(" + "),
    )
}

struct PageQuery {
    text: String,
    values: [Value<'static>; 2],
}

struct MeasuredRow {
    key: Value<'static>,
    measurement: u64,
}

impl PageQuery {
    async fn run(&self, sql: &Sql<'_>) -> Result<Vec<MeasuredRow>, SqlFailure> {
        sql.many(&self.text, &self.values, |row| {
            Ok(MeasuredRow {
                key: row.cell()?.to_value(),
                measurement: row.take()?,
            })
        })
        .await
    }
}

/// A scan of the rows that have `filter_value` in `filter_column`. It reads them in pages, through
/// an index on `(filter_column, key_column)`.
struct IndexScan<'a> {
    table: &'a str,
    filter_column: &'a str,
    filter_value: Value<'static>,
    key_column: &'a str,
    /// A value that sorts before every key.
    start_after: Value<'static>,
}

impl IndexScan<'_> {
    /// Calls `visit` with each row's key, and with the value of the SQL `expression` for that row.
    async fn visit_rows(
        self,
        store: &Store,
        expression: &str,
        mut visit: impl FnMut(&Value<'static>, u64),
    ) -> StoreResult<()> {
        let Self {
            table,
            filter_column,
            filter_value: value,
            key_column: key,
            start_after: mut after,
        } = self;

        let comparison = if matches!(value, Value::Null) {
            "IS NULL AND ?1::uuid IS NULL"
        } else {
            "= ?1"
        };

        let query = format!(
            "SELECT {key}, ({expression})::bigint FROM {table} WHERE {filter_column} {comparison} AND {key} > ?2 ORDER BY {filter_column}, {key} LIMIT {ROWS_MAX}"
        );
        loop {
            let page = PageQuery {
                text: query.clone(),
                values: [value.clone(), after],
            };
            let rows = store
                .read_scan(transaction!(|sql| page.run(sql).await))
                .await?;
            for row in &rows {
                visit(&row.key, row.measurement);
            }

            // A page that is not full is the last.
            let Some(MeasuredRow { key: last, .. }) = rows.into_iter().nth(ROWS_MAX - 1) else {
                return Ok(());
            };
            after = last;
        }
    }

    async fn sum(self, store: &Store, bytes: &str) -> StoreResult<u64> {
        let mut sum = 0;
        Box::pin(self.visit_rows(store, bytes, |_, bytes| sum += bytes)).await?;
        Ok(sum)
    }

    async fn keys_where(self, store: &Store, condition: &str) -> StoreResult<Vec<Value<'static>>> {
        let mut keys = Vec::new();
        let expression = format!("CASE WHEN {condition} THEN 1 ELSE 0 END");
        Box::pin(self.visit_rows(store, &expression, |key, is_match| {
            if is_match > 0 {
                keys.push(key.clone());
            }
        }))
        .await?;
        Ok(keys)
    }
}

struct MeasuredTask {
    id: TaskId,
    bytes: u64,
    stranger: Option<Stranger>,
}

/// Adds up the SQL expression `bytes` over an owner's tasks. A task that a stranger has caused
/// without paying is summed under that stranger, and all other tasks under `None`.
async fn sum_tasks_by_stranger(
    store: &Store,
    owner: QuotaOwner,
    bytes: &str,
) -> StoreResult<HashMap<Option<Stranger>, u64>> {
    let comparison = match owner {
        Some(_) => "= ?1",
        None => "IS NULL AND ?1::uuid IS NULL",
    };
    let query = format!(
        "SELECT id, ({bytes})::bigint, CASE WHEN {} THEN queue END FROM tasks
        WHERE client_owner {comparison} AND id > ?2 ORDER BY client_owner, id LIMIT {ROWS_MAX}",
        TaskFlag::FromStranger.is_set("tasks")
    );

    let mut sums = HashMap::new();
    let mut after = TaskId::from_bytes([0; 16]);
    loop {
        let query = query.clone();
        let read = |row: &mut Row<'_>| {
            let (id, bytes) = (row.take()?, row.take()?);
            let record = damaged::read_queue_record(row.cell()?, id, TaskLinks::default())?;
            Ok(MeasuredTask {
                id,
                bytes,
                stranger: record.and_then(|record| record.links.stranger),
            })
        };
        let tasks: Vec<MeasuredTask> = store
            .read_scan(transaction!(|sql| sql
                .many(&query, &values![owner, after], read)
                .await))
            .await?;

        for task in &tasks {
            *sums.entry(task.stranger).or_default() += task.bytes;
        }

        // A page that is not full is the last.
        let Some(last) = tasks.get(ROWS_MAX - 1) else {
            return Ok(sums);
        };
        after = last.id;
    }
}

pub async fn count_stranger_bytes(
    store: &Store,
    owner: QuotaOwner,
) -> StoreResult<HashMap<Stranger, u64>> {
    // Measuring a task is the expensive part, so skip it for the owner's other tasks.
    let bytes = format!(
        "CASE WHEN {} THEN {} ELSE 0 END",
        TaskFlag::FromStranger.is_set("tasks"),
        task_bytes()
    );
    let sums = sum_tasks_by_stranger(store, owner, &bytes).await?;
    Ok(sums
        .into_iter()
        .filter_map(|(stranger, bytes)| Some((stranger?, bytes)))
        .collect())
}

pub async fn count_owner_bytes(store: &Store, owner: QuotaOwner) -> StoreResult<u64> {
    let owned_rows = |table, owner_column| IndexScan {
        table,
        filter_column: owner_column,
        filter_value: owner.into(),
        key_column: "id",
        start_after: FIRST_ID,
    };
    let task_sums = Box::pin(sum_tasks_by_stranger(store, owner, &task_bytes())).await?;
    let mut bytes = task_sums.get(&None).copied().unwrap_or(0);
    bytes += owned_rows("agents", "owner")
        .sum(store, &agent_bytes())
        .await?;

    let has_created_rows =
        "coalesce((SELECT 1 FROM messages WHERE from_agent = agents.id ORDER BY from_agent, seq LIMIT 1),
        (SELECT 1 FROM schedules WHERE client = agents.id ORDER BY client, id LIMIT 1),
        (SELECT 1 FROM files WHERE client = agents.id ORDER BY client, id LIMIT 1),
        (SELECT 1 FROM negotiations WHERE client = agents.id ORDER BY client, listed_as LIMIT 1),
        (SELECT 1 FROM negotiations WHERE provider = agents.id ORDER BY provider, listed_as LIMIT 1)) = 1";

    for agent in owned_rows("agents", "owner")
        .keys_where(store, has_created_rows)
        .await?
    {
        bytes += bytes_created_by_agent(store, agent).await?;
    }

    if owner.is_some() {
        // The size of a realtime channel's history can be calculated by reading only its oldest
        // message. `c.bytes` is the total that was ever published to the channel, and `bytes_end`
        // is what that total was just after the oldest message. So the difference is the size of
        // all newer messages. Add the oldest message's own content (`said`) to get the whole
        // history.
        let history = format!(
            "SELECT coalesce(sum((SELECT c.bytes - bytes_end + octet_length(said) + (c.last_seq - seq + 1) * {ROW_BYTES}
                FROM app_messages WHERE channel = c.id ORDER BY seq LIMIT 1)), 0) FROM app_channels c WHERE app = apps.id"
        );
        let other_tables = CATALOG_SUMS.of_app.join(" + ");
        bytes += owned_rows("apps", "owner")
            .sum(store, &format!("({history}) + {other_tables}"))
            .await?;
    }

    Ok(bytes + Box::pin(hosted_instance_bytes(store, owner)).await?)
}

/// Returns whether a task began with an end user's message, as a turn (one exchange) of a
/// conversation does. If so, all of the task's bytes count against the end user. Otherwise the
/// backend or a worker created the task, and only the messages and answers that the end user has
/// added count.
fn is_from_end_user(record: &QueueRecord) -> bool {
    record.links.has_chat_input || record.links.conversation_if_turn().is_some()
}

/// One task's contribution to an end user's usage.
struct EndUserTask {
    id: TaskId,
    total_bytes: u64,
    /// 1 if the task is open, and otherwise 0.
    open_count: u64,
    queue_record: Option<Json>,
    /// The size of the messages and answers that were added to the task.
    reply_bytes: u64,
}

pub async fn count_end_user_usage(
    store: &Store,
    client: AgentId,
    name: &str,
) -> StoreResult<EndUserUsage> {
    // `notes` holds the messages that were sent to a task, and `server_parts` its questions and
    // answers.
    let query = format!(
        "SELECT id, ({})::bigint, CASE WHEN ended_at IS NULL THEN 1 ELSE 0 END::bigint, queue, ({} + {})::bigint FROM tasks
        WHERE external_client = ?1 AND client = ?2 AND id > ?3 ORDER BY external_client, client, id LIMIT {ROWS_MAX}",
        task_bytes(),
        summed_bytes("content", "notes WHERE task = tasks.id"),
        summed_bytes("part", "server_parts WHERE task = tasks.id")
    );

    let files = format!(
        "SELECT coalesce(sum({}), 0)::bigint FROM files WHERE client = ?1 AND external_client = ?2",
        file_bytes()
    );
    let owner = name.to_owned();
    let bytes = store
        .read(transaction!(|sql| sql
            .count(&files, &values![client, &owner])
            .await))
        .await?;

    let mut usage = EndUserUsage {
        bytes,
        open_turns: 0,
    };
    let mut after = TaskId::from_bytes([0; 16]);
    loop {
        let query = query.clone();
        let name = name.to_owned();
        let read = |row: &mut Row<'_>| {
            Ok(EndUserTask {
                id: row.take()?,
                total_bytes: row.take()?,
                open_count: row.take()?,
                queue_record: row.take()?,
                reply_bytes: row.take()?,
            })
        };

        let rows: Vec<EndUserTask> = store
            .read(transaction!(|sql| sql
                .many(&query, &values![&name, client, after], read)
                .await))
            .await?;

        for task in &rows {
            let record: Option<QueueRecord> = task
                .queue_record
                .as_ref()
                .and_then(|json| json.parse().ok());
            if let Some(record) = record.filter(is_from_end_user) {
                usage.bytes += task.total_bytes;
                // Do not count instructions as open turns. An instruction is a turn whose message
                // only the worker sees, such as a reminder. The end user did not send it, so it
                // must not use up the end user's limit on open turns.
                if !record.is_instruction {
                    usage.open_turns += task.open_count;
                }
            } else {
                usage.bytes += task.reply_bytes;
            }
        }

        // A page that is not full is the last.
        let Some(last) = rows.get(ROWS_MAX - 1) else {
            return Ok(usage);
        };
        after = last.id;
    }
}

/// Counts the bytes of the messages, schedules and files that an agent has created, and of the
/// negotiations that it has opened.
async fn bytes_created_by_agent(store: &Store, agent: Value<'static>) -> StoreResult<u64> {
    let messages = IndexScan {
        table: "messages",
        filter_column: "from_agent",
        filter_value: agent.clone(),
        key_column: "seq",
        start_after: Value::Int(0),
    };

    let schedules = IndexScan {
        table: "schedules",
        filter_column: "client",
        filter_value: agent.clone(),
        key_column: "id",
        start_after: FIRST_ID,
    };

    let files = IndexScan {
        table: "files",
        filter_column: "client",
        filter_value: agent.clone(),
        key_column: "id",
        start_after: FIRST_ID,
    };

    let message_bytes = format!("{ROW_BYTES} + {}", column_bytes("payload"));
    let schedule_bytes = format!("{RECORD_BYTES} + {}", column_bytes("definition"));
    let agreement = summed_bytes("document", "agreements WHERE negotiation = negotiations.id");
    let negotiation_bytes = format!(
        "{RECORD_BYTES} + {agreement} + {}",
        column_bytes("terms, offers")
    );

    let mut bytes = messages.sum(store, &message_bytes).await?;
    bytes += schedules.sum(store, &schedule_bytes).await?;
    bytes += files.sum(store, &file_bytes()).await?;

    for side in ["client", "provider"] {
        let negotiations = IndexScan {
            table: "negotiations",
            filter_column: side,
            filter_value: agent.clone(),
            key_column: "listed_as",
            start_after: FIRST_ID,
        };
        let bytes_if_opened =
            format!("CASE WHEN opened_by = '{side}' THEN {negotiation_bytes} ELSE 0 END");
        bytes += negotiations.sum(store, &bytes_if_opened).await?;
    }
    Ok(bytes)
}

async fn hosted_instance_bytes(store: &Store, owner: QuotaOwner) -> StoreResult<u64> {
    let list = format!(
        "SELECT class FROM hosted_classes c WHERE instances > 0 AND {CLASS_OWNER} IS NOT DISTINCT FROM ?1"
    );
    let classes: Vec<String> = store
        .read(transaction!(|sql| sql
            .many(&list, &[owner.into()], |row| row.take())
            .await))
        .await?;

    let timers = summed_bytes(
        "body",
        "hosted_timers t WHERE t.class = i.class AND t.name = i.name",
    );
    let instance = format!(
        "{ROW_BYTES} + {} + pages * {PAGE_BYTES} + {timers}",
        column_bytes("state")
    );

    let mut bytes = 0;
    for class in classes {
        let rows = IndexScan {
            table: "hosted_instances i",
            filter_column: "class",
            filter_value: class.into(),
            key_column: "name",
            start_after: "".into(),
        };
        bytes += rows.sum(store, &instance).await?;
    }

    Ok(bytes)
}
