//! Reads checkpoints, and finds step records of old formats. `crate::old_records` has the values
//! that differ between those formats.

pub mod checkpoint;
pub mod questions;

use super::records::Record;

/// Returns the text of a call's finished child, if the record was converted from a checkpoint. A
/// checkpoint has that text, but not the child's result.
pub fn converted_child_text(record: &Record) -> Option<String> {
    record.state.text.clone()
}

/// Returns whether a waiting call must fetch its child. The server attaches no result to a record
/// that was converted from a checkpoint. Only such a call's record lacks a digest.
pub fn must_fetch_child(record: &Record) -> bool {
    record.digest.is_none()
}
