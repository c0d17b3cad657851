//! Protects readers from a database restore. After a restore, a stream may assign the same sequence
//! numbers to different chunks, so a sequence number no longer identifies what a reader has seen. A
//! restored stream therefore gets a new *generation* number. A reader can resume only if it
//! presents the current generation.

use crate::base::json::Json;

/// A sequence number that no stream reaches. To wait for the end of a task without receiving any
/// chunks, the libraries resume from a number this high.
const BEYOND_ALL_CHUNKS: u64 = 1 << 48;

/// Returns whether a reader that resumes after the seq `after` may have received chunks that a
/// restore has undone.
#[must_use]
pub fn must_start_over(
    after: Option<u64>,
    reader_generation: u64,
    current_generation: u64,
) -> bool {
    current_generation != 0
        && reader_generation != current_generation
        && after.is_some_and(|seq| (1..BEYOND_ALL_CHUNKS).contains(&seq))
}

/// Returns the payload of the `stream.restart` event after which a reader receives the complete
/// stream again.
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
