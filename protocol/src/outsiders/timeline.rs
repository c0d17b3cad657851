//! What a party sees of a task's timeline.

use crate::tasks::record::TimelineEntry;

/// How the reader of a timeline is related to one of its entries.
#[derive(Clone, Copy, Debug)]
pub struct TimelineReader {
    /// Only the client reads the texts, so that a provider cannot read what earlier workers reported.
    pub is_client: bool,
    /// Only the side of the entry's agent reads the name of that agent's host.
    pub is_on_workers_side: bool,
}

/// Returns an entry as this reader sees it.
#[must_use]
pub fn entry_for(reader: TimelineReader, entry: TimelineEntry) -> TimelineEntry {
    let TimelineEntry {
        at,
        event,
        agent_id,
        worker_name,
        reason,
        message,
    } = entry;
    TimelineEntry {
        at,
        event,
        agent_id,
        worker_name: worker_name.filter(|_| reader.is_on_workers_side),
        reason,
        message: message.filter(|_| reader.is_client),
    }
}
