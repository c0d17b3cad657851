//! Reads the rows of `turn_states`, for turns and for the check of a store.

use muster_protocol::conversations::state::StoredState;

use crate::sql::{Failure, Row};

pub const COLUMNS: &str = "task, number, base, checksum, delta";

/// Reads [`COLUMNS`]. A damaged delta is left empty.
pub fn read(row: &mut Row<'_>) -> Result<StoredState, Failure> {
    let task = row.take()?;
    let number = row.take()?;
    let base = row.take()?;
    let (checksum, delta): (u32, _) = (row.take()?, row.cell()?.bytes());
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
