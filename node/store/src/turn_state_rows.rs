//! Decodes the rows of `turn_states`. A turn can save state for later turns. Each row stores that
//! state as a `delta` from the state of an earlier turn, its `base`.
//!
//! This code is used both by the conversation queries and by the check for damaged rows.

use muster_protocol::conversations::state::StoredState;

use crate::sql::{Row, SqlFailure};

pub const COLUMNS: &str = "task, number, base, checksum, delta";

/// Reads [`COLUMNS`]. A damaged delta is left empty.
pub fn read(row: &mut Row<'_>) -> Result<StoredState, SqlFailure> {
    let task = row.take()?;
    let number = row.take()?;
    let base = row.take()?;
    let checksum: u32 = row.take()?;
    let delta = row.cell()?.bytes();

    let is_intact = crc32fast::hash(delta) == checksum;
    Ok(StoredState {
        task,
        number,
        base,
        delta: if is_intact {
            delta.to_vec()
        } else {
            Vec::new()
        },
    })
}
