//! The *mark* is a small object in the bucket, by which Muster notices that two databases use the
//! same bucket and prefix. A copy of a database lists the same objects as its original, so either
//! could delete files that the other still needs.
//!
//! A fixed id would be copied with the database, so the mark is a time that keeps rising. A node
//! stores each new time in its database first, and then in the bucket. If the bucket has a later
//! time than the database, another database has written it.

use serde::{Deserialize, Serialize};

use crate::base::time::Timestamp;

pub const SHARED_BUCKET_WARNING: &str = "Another database has used this bucket and prefix. If one database is a copy of the other, each deletes files that the other still needs.";
pub const SHARED_BUCKET_ADVICE: &str = "Stop the copy, and give it its own `files.bucket` or `files.prefix`. If you have just restored or replaced the only database, ignore this warning.";

/// How often a node renews the mark.
pub const MARK_INTERVAL_MS: i64 = 600_000;
/// How long a conflict is reported. The conflict recurs sooner while both databases are in use.
const CONFLICT_REPORTED_MS: i64 = 6 * MARK_INTERVAL_MS;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct BucketMark {
    pub written_at: Timestamp,
    /// When a node last found the mark of another database.
    pub conflict_at: Option<Timestamp>,
}

impl BucketMark {
    #[must_use]
    pub fn has_recent_conflict(self, now: Timestamp) -> bool {
        self.conflict_at
            .is_some_and(|at| now.ms_since(at) < CONFLICT_REPORTED_MS)
    }
}
