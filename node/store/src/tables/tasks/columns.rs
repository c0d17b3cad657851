//! Maps a task to its row in `tasks`. The columns are declared once, and all reads, writes and
//! column lists go through [`Columns`]. The code therefore fails to compile if a field has no
//! column, or if a column has no field or no migration.
//!
//! The column `queue` holds the task's queue record, a JSON document with the task's queue options,
//! its links to related tasks, and what it is waiting for. Some other columns need explaining:
//!
//! * `external_client` is the end user for whom the work is done.
//! * `claims` comes from the end user's access token. It has nothing to do with a worker's claim.
//! * `flags` repeats some facts of the queue record for queries (see [`flags`]).
//! * `hiring` is set if the task was created by a hiring.
//! * `has_chunks` is set if the task may have stored chunks, either in its output stream or in its
//!   channel (a pair of binary streams between the client and the provider).

use std::sync::LazyLock;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::REPEATED_INPUT_BYTES_MAX;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::payment::{EscrowState, Payment};
use muster_protocol::tasks::record::progress::{Percent, TaskProgress};
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_protocol::tasks::record::{Task, TaskStatus};

use super::{damaged, flags};
use crate::migrations;
use crate::sql::pages::placeholders;
use crate::sql::row::{Cell, damaged_row_error};
use crate::sql::{Dialect, Row, SqlFailure, Value, values};

macro_rules! columns {
    (fixed: $($fixed:ident),*; changing: $($changing:ident),*;) => {
        /// One `T` for each column.
        struct Columns<T> {
            $($fixed: T,)*
            $($changing: T,)*
        }

        const NAMES: Columns<&str> = Columns { $($fixed: stringify!($fixed),)* $($changing: stringify!($changing),)* };

        const COUNT: usize = [$(NAMES.$fixed,)* $(NAMES.$changing,)*].len();

        impl<T> Columns<T> {
            fn all(self) -> Vec<T> {
                vec![$(self.$fixed,)* $(self.$changing,)*]
            }

            fn changing(self) -> Vec<T> {
                vec![$(self.$changing,)*]
            }
        }

        fn cells<'r>(row: &mut Row<'r>) -> Result<Columns<Cell<'r>>, SqlFailure> {
            Ok(Columns { $($fixed: row.cell()?,)* $($changing: row.cell()?,)* })
        }
    };
}

columns! {
    fixed: id, client, client_owner, capability, input, max_price, external_client, metadata, claims, tags, hiring, created_at, price,
        fee, parent, root, conversation;
    changing: status, provider, output, error, updated_at, ended_at, escrow, progress_percent, progress_message, queue, flags;
}

/// The number of columns that the first migration creates.
const INITIAL_COLUMN_COUNT: usize = 16;
/// Columns that are not read into a [`Task`]. `request` is the hash of the idempotency key.
const OTHER_COLUMNS: [&str; 2] = ["request", "has_chunks"];

/// Returns whether the migrations create as many columns as this file declares.
const fn is_migrated(dialect: Dialect) -> bool {
    let added = migrations::occurrences(dialect, "ALTER TABLE tasks ADD COLUMN ");
    INITIAL_COLUMN_COUNT + added == COUNT + OTHER_COLUMNS.len()
}

const _: () = assert!(
    is_migrated(Dialect::Sqlite) && is_migrated(Dialect::Postgres),
    "a new column needs its name in this file, and `ALTER TABLE tasks ADD COLUMN` in a migration for each database"
);

/// Reads a row that was selected with any of this module's column lists.
pub fn read_task(row: &mut Row<'_>) -> Result<Task, SqlFailure> {
    let cells = cells(row)?;
    let id = cells.id.get()?;
    let input = damaged::read_document(cells.input, id);
    let message = cells.progress_message.get()?;
    let percent = cells.progress_percent.get::<Option<f64>>()?;
    let percent = percent
        .map(|percent| Percent::new(percent).ok_or_else(damaged_row_error))
        .transpose()?;

    // Rebuild the task's links to its relatives from the plain columns. These links are used only
    // if the queue record, which normally contains them, is damaged.
    let root: Option<TaskId> = cells.root.get()?;
    let parent: Option<TaskId> = cells.parent.get()?;
    let parent_below_root = if parent == root { None } else { parent };
    let ancestors = root.into_iter().chain(parent_below_root).collect();

    let links = TaskLinks {
        conversation: cells.conversation.get()?,
        ancestors,
        ..TaskLinks::default()
    };

    let status = TaskStatus::parse(cells.status.get()?).ok_or_else(damaged_row_error)?;
    let provider = cells.provider.get()?;
    let created_at = cells.created_at.get()?;
    let queue = damaged::read_queue_record(cells.queue, id, links)?
        .unwrap_or_else(|| default_record(status, provider, created_at));

    Ok(Task {
        id,
        status,
        client: cells.client.get()?,
        client_owner: cells.client_owner.get()?,
        provider,
        capability: cells.capability.get()?,
        input_omitted: input.is_none(),
        input: input.unwrap_or_else(Json::null),
        output: damaged::read_document(cells.output, id),
        error: damaged::read_document(cells.error, id),
        max_price: cells.max_price.get()?,
        external_client: cells.external_client.get()?,
        metadata: damaged::read_document(cells.metadata, id),
        claims: damaged::read_document(cells.claims, id),
        tags: damaged::read_tags(cells.tags, id)?,
        hiring: cells.hiring.get()?,
        payment: Payment {
            request_hash: None,
            is_escrow_optional: false,
            price: cells.price.get()?,
            fee: cells.fee.get()?,
            escrow: EscrowState::parse(cells.escrow.get()?).ok_or_else(damaged_row_error)?,
        },
        created_at,
        updated_at: cells.updated_at.get()?,
        ended_at: cells.ended_at.get()?,
        progress: percent.map(|percent| TaskProgress { percent, message }),
        queue,
    })
}

/// Returns the record of a task whose column `queue` is null. Only a task that named its provider
/// and ended before release 0.3.0 has such a row.
fn default_record(
    status: TaskStatus,
    provider: AgentId,
    created_at: Timestamp,
) -> Box<QueueRecord> {
    let mut record = QueueRecord::for_named_provider(provider, created_at, None);
    record.attempt = match status {
        TaskStatus::Pending | TaskStatus::Cancelled => 0,
        TaskStatus::InProgress | TaskStatus::Completed | TaskStatus::Failed => 1,
    };
    record
}

fn column_values(task: &Task) -> Columns<Value<'_>> {
    let Task {
        id,
        status,
        client,
        client_owner,
        provider,
        capability,
        input,
        input_omitted: _,
        output,
        error,
        max_price,
        external_client,
        metadata,
        claims,
        tags,
        hiring,
        payment:
            Payment {
                price,
                fee,
                escrow,
                request_hash: _,
                is_escrow_optional: _,
            },
        created_at,
        updated_at,
        ended_at,
        progress,
        queue,
    } = task;

    Columns {
        id: (*id).into(),
        client: (*client).into(),
        client_owner: (*client_owner).into(),
        capability: capability.into(),
        input: input.into(),
        max_price: (*max_price).into(),
        external_client: external_client.as_ref().into(),
        metadata: metadata.as_ref().into(),
        claims: claims.as_ref().into(),
        tags: (!tags.is_empty()).then(|| Json::from_value(tags)).into(),
        hiring: (*hiring).into(),
        created_at: (*created_at).into(),
        price: (*price).into(),
        fee: (*fee).into(),
        parent: task.parent().into(),
        root: queue.links.root().into(),
        conversation: queue.links.conversation.into(),
        status: status.as_str().into(),
        provider: (*provider).into(),
        output: output.as_ref().into(),
        error: error.as_ref().into(),
        updated_at: (*updated_at).into(),
        ended_at: (*ended_at).into(),
        escrow: escrow.as_str().into(),
        progress_percent: progress
            .as_ref()
            .map(|progress| progress.percent.get())
            .into(),
        progress_message: progress
            .as_ref()
            .and_then(|progress| progress.message.as_ref())
            .into(),
        queue: Json::from_value(queue).into(),
        flags: flags::of(queue).into(),
    }
}

/// A list query omits a task's input and output if together they exceed this size. The task is then
/// read separately.
const LISTED_BYTES_MAX: usize = 64 * 1024;

/// All columns of a task.
pub static ALL_COLUMNS: LazyLock<String> = LazyLock::new(|| NAMES.all().join(", "));

pub static WITHOUT_INPUT: LazyLock<String> = LazyLock::new(|| {
    Columns {
        input: "NULL::text",
        ..NAMES
    }
    .all()
    .join(", ")
});

/// All columns, but with the input only if it is small enough to be included in notifications.
pub static WITH_SMALL_INPUT: LazyLock<String> = LazyLock::new(|| with_small_input_if("true"));

/// The columns for lists, which omit the input and output of large tasks.
pub static LIST_COLUMNS: LazyLock<String> = LazyLock::new(|| {
    let is_small =
        format!("octet_length(input) + coalesce(octet_length(output), 0) <= {LISTED_BYTES_MAX}");
    let input = format!("CASE WHEN {is_small} THEN input END AS input");
    let output = format!("CASE WHEN {is_small} THEN output END AS output");
    Columns {
        input: input.as_str(),
        output: output.as_str(),
        ..NAMES
    }
    .all()
    .join(", ")
});

/// Returns a column list that includes a small input for the rows that meet `condition`, and no
/// input for other rows.
pub fn with_small_input_if(condition: &str) -> String {
    let input = format!(
        "CASE WHEN {condition} AND octet_length(input) <= {REPEATED_INPUT_BYTES_MAX} THEN input END"
    );
    Columns {
        input: input.as_str(),
        ..NAMES
    }
    .all()
    .join(", ")
}

/// Inserts a task. [`insert_values`] returns the parameters.
pub static INSERT: LazyLock<String> = LazyLock::new(|| {
    let columns = format!("{}, {}", *ALL_COLUMNS, OTHER_COLUMNS.join(", "));
    format!(
        "INSERT INTO tasks ({columns}) VALUES ({})",
        placeholders(&columns)
    )
});

/// Returns the parameters of [`INSERT`]. A task with a stream has `has_chunks` set from the start,
/// so that its first chunk does not have to rewrite the row.
pub fn insert_values(task: &Task, has_stream: bool) -> Vec<Value<'_>> {
    let mut row = column_values(task).all();
    row.extend(values![task.payment.request_hash.as_ref(), has_stream]);
    row
}

/// Updates the columns that can change. [`update_values`] returns the parameters.
pub static UPDATE: LazyLock<String> = LazyLock::new(|| {
    let names = NAMES.changing().into_iter();
    let changes: Vec<String> = names
        .zip(3..)
        .map(|(name, parameter)| format!("{name} = ?{parameter}"))
        .collect();
    format!(
        "UPDATE tasks SET {}, has_chunks = CASE WHEN ?2 AND has_chunks
            THEN (SELECT 1 FROM task_channel_chunks WHERE task = tasks.id LIMIT 1) IS NOT NULL ELSE has_chunks END
        WHERE id IN (?1)",
        changes.join(", ")
    )
});

/// Returns the parameters of [`UPDATE`].
///
/// The second parameter is true if the task has ended with an empty output stream. The statement
/// then clears `has_chunks`, unless the task has chunks in its channel, which carries binary input
/// and output.
pub fn update_values(task: &Task, is_stream_empty: bool) -> Vec<Value<'_>> {
    let mut row = Vec::from(values![task.id, task.status.is_final() && is_stream_empty]);
    row.extend(column_values(task).changing());
    row
}

/// Updates only the columns that change when a provider charges for part of its work. This is
/// cheaper than the full update, because SQLite rewrites the indexes of every column that an
/// `UPDATE` names, even if the value stays the same.
pub const UPDATE_CHARGED: &str =
    "UPDATE tasks SET updated_at = ?2, queue = ?3, flags = ?4 WHERE id IN (?1)";

/// Returns the parameters of [`UPDATE_CHARGED`].
pub fn charge_values(task: &Task) -> Vec<Value<'_>> {
    Vec::from(values![
        task.id,
        task.updated_at,
        Json::from_value(&task.queue),
        flags::of(&task.queue)
    ])
}
