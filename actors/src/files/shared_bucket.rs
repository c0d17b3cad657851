//! Warns if another database uses this node's bucket and prefix. The *mark* is an object in the
//! bucket, which `protocol/src/files/bucket_mark.rs` explains.

use muster_platform::failure_log::FailureLog;
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::bucket_mark::{
    MARK_INTERVAL_MS, SHARED_BUCKET_ADVICE, SHARED_BUCKET_WARNING,
};
use muster_store::StoreResult;
use parking_lot::Mutex;

use crate::context::Context;
use crate::ports::bucket::FileBucket;

#[derive(Default)]
pub(super) struct SharedBucketCheck {
    checked_at: Mutex<Option<Timestamp>>,
}

impl SharedBucketCheck {
    /// A failure is only logged, because the files in the database must still expire.
    pub(super) async fn run_if_due(&self, context: &Context, bucket: &dyn FileBucket) {
        static FAILURES: FailureLog = FailureLog::new("bucket mark");

        let now = context.environment.now();
        let checked_at = *self.checked_at.lock();
        if checked_at.is_some_and(|at| now.ms_since(at) < MARK_INTERVAL_MS) {
            return;
        }

        *self.checked_at.lock() = Some(now);
        FAILURES.record(renew_mark(context, bucket, now).await);
    }
}

async fn renew_mark(context: &Context, bucket: &dyn FileBucket, now: Timestamp) -> StoreResult<()> {
    // The bucket is read before the database, so the database already has any time that another
    // node of this cluster has put into the bucket.
    let mut mark = bucket.read_mark().await?;
    let next_time = now.max(mark.written_at.plus_ms(1));
    let time_in_database = context.store.raise_bucket_mark(next_time).await?;

    if mark.written_at > time_in_database {
        tracing::warn!("{SHARED_BUCKET_WARNING} {SHARED_BUCKET_ADVICE}");
        mark.conflict_at = Some(now);
    }

    mark.written_at = next_time;
    bucket.write_mark(mark).await
}
