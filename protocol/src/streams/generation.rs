//! Protects readers from a database restore, and from a database failover in which a task has lost
//! commits. After either event, a stream may assign the same sequence numbers to different chunks,
//! so a sequence number no longer identifies what a reader has seen. Such a stream therefore gets a
//! new *generation* number. A reader can resume only if it presents the current generation.

use crate::base::json::Json;

/// A sequence number that no stream ever reaches. The client libraries resume from a number this
/// high when they want no chunks, and only want to learn when the task ends.
const BEYOND_ALL_CHUNKS: u64 = 1 << 48;

/// Returns whether a resuming reader must discard its chunks and read the stream from the start.
/// That is necessary if the database was restored from a backup, and the reader may have chunks
/// that the restore undid. `after` is the sequence number of the reader's last chunk.
#[must_use]
pub fn must_start_over(
    after: Option<u64>,
    reader_generation: u64,
    current_generation: u64,
) -> bool {
    current_generation != 0
        && reader_generation != current_generation
        && after.is_some_and(is_chunk_position)
}

/// Returns whether a reader that resumes after this sequence number has received a chunk.
#[must_use]
pub fn is_chunk_position(after: u64) -> bool {
    (1..BEYOND_ALL_CHUNKS).contains(&after)
}

/// Returns the payload of a `stream.restart` event that tells a reader to start over. After this
/// event, the reader receives the complete stream again.
#[must_use]
pub fn start_over_payload() -> Json {
    Json::from_value(
        &serde_json::json!({ "attempt": 1, "after_seq": 0, "keep_seq": 0, "restored": true }),
    )
}

/// Splits an event id such as `12@1764000000000` into its position and its generation.
#[must_use]
pub fn split_event_id(id: &str) -> (&str, Option<u64>) {
    let id = id.trim_matches(|c: char| c.is_whitespace() || c == '"');
    id.split_once('@')
        .map_or((id, None), |(position, generation)| {
            (position, generation.parse().ok())
        })
}
