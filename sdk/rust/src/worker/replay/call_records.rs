//! Keeps a call's record true while its child is requested. This module does no I/O.
//!
//! No child may exist before a record says so. Otherwise a replay could not notice a changed input
//! after a crash.

use super::engine::Replay;
use super::records::{Record, RecordKind, RecordStatus};

/// The record that stands for a requested child.
pub struct CallRecord {
    pub key: String,
    /// This is `None` for `Task::call`, whose record comes from its own operation.
    pub map_input: Option<MapInput>,
}

/// What identifies one input of a map.
pub struct MapInput {
    pub parent: String,
    pub name: String,
    pub digest: String,
    pub variant: Option<String>,
}

/// Returns whether a child or a recorded rejection may depend on the call's input.
pub fn is_binding(record: &Record) -> bool {
    record.status != RecordStatus::Withdrawn
        || record.child.is_some()
        || record.state.requested
        || record.state.rejected.is_some()
}

impl CallRecord {
    /// Returns false if the call has been aborted, for example because it has lost a race.
    pub fn is_open(&self, replay: &Replay) -> bool {
        self.map_input.is_some() || replay.is_open(&self.key)
    }

    pub fn note_request(&self, replay: &mut Replay) {
        let binding = replay
            .records
            .get(&self.key)
            .filter(|record| is_binding(record));
        match (binding.map(|record| record.status), &self.map_input) {
            (Some(RecordStatus::Running), _) => {}
            // The status stays, because the server and a replay build the request from it.
            (Some(_), _) => replay.records.change(&self.key).state.requested = true,
            (None, None) => _ = replay.record(&self.key, RecordStatus::Running),
            (None, Some(input)) => {
                let record = replay.put(&input.parent, &self.key);
                record.kind = RecordKind::Call;
                record.name.clone_from(&input.name);
                record.digest = Some(input.digest.clone());
                record.status = RecordStatus::Running;
                record.state.variant.clone_from(&input.variant);
            }
        }
    }

    /// Call this if the request was not sent, was refused, or has had its child cancelled.
    pub fn note_no_child(&self, replay: &mut Replay) {
        let record = replay.records.change(&self.key);
        record.state.requested = false;
        if record.status == RecordStatus::Running {
            record.status = RecordStatus::Withdrawn;
        }
    }
}
