//! Types that the SQLite and PostgreSQL backends share for appending chunks to task streams.

pub(crate) mod checkpoints;
pub mod head;
pub(crate) mod steps;

use muster_platform::group_commit::WriteWeight;
use muster_platform::reply::Reply;

use crate::StoreError;
use crate::types::StreamAppend;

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
