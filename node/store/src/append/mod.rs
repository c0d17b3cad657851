//! Types that the SQLite and PostgreSQL backends share for appending chunks to task streams.

pub(crate) mod checkpoints;
pub mod head;
pub(crate) mod steps;

use std::collections::HashMap;

use futures_util::future::BoxFuture;
use muster_platform::group_commit::WriteWeight;
use muster_platform::reply::Reply;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::TaskStatus;

use crate::StoreError;
use crate::sql::{Sql, SqlFailure};
use crate::types::StreamAppend;

/// A function that moves tasks to `in_progress`, in the transaction that stores their first chunk.
/// It returns the status of each task that cannot start.
///
/// The function is defined in `tables`, which depends on the backends. The backends receive it as a
/// parameter to avoid a circular dependency.
pub type BeginTasks = for<'a> fn(
    &'a Sql<'a>,
    &'a [(TaskId, Timestamp)],
) -> BoxFuture<'a, Result<HashMap<TaskId, TaskStatus>, SqlFailure>>;

/// Returns the size and urgency of an append, which decide how it is grouped with other writes into
/// one commit.
pub(crate) fn weight(append: &StreamAppend) -> WriteWeight {
    WriteWeight {
        rows: append.chunks.len(),
        urgency: append.urgency,
        ..WriteWeight::row(append.weight())
    }
}

/// Tells the caller of an append that its chunks are durable, or that the append failed.
pub(crate) type AppendReply = Reply<(), StoreError>;
