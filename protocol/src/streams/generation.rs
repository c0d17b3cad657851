//! A restore makes a stream give out seqs a second time, so a seq alone no longer says what a
//! reader has seen. Such a stream gets a new *generation*, and a reader can resume only if it names
//! that generation.

use crate::base::json::Json;

/// No stream is this long. The libraries read after such a seq to wait only for the task's end.
const BEYOND_ALL_CHUNKS: u64 = 1 << 48;

/// Whether a reader that resumes after this seq, in the generation `named`, may have chunks that a
/// restore has undone.
#[must_use]
pub fn must_start_over(after: Option<u64>, named: u64, current: u64) -> bool {
    current != 0
        && named != current
        && after.is_some_and(|seq| (1..BEYOND_ALL_CHUNKS).contains(&seq))
}

/// The payload of the `stream.restart` after which a reader gets the whole stream again.
#[must_use]
pub fn start_over() -> Json {
    Json::of(&serde_json::json!({ "attempt": 1, "after_seq": 0, "keep_seq": 0, "restored": true }))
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
