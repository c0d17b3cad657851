//! Writes usage reports to the store. Reports that arrive at about the same time share one
//! transaction.
//!
//! A *usage report* says how much a task has used, for example in tokens. The *verdict* tells the
//! worker whether the task may continue. A *limit counter* tracks the usage under one of an owner's
//! limits.

use std::sync::Arc;
use std::time::Duration;

use muster_platform::group_commit;
use muster_platform::group_commit::{BatchCommitter, BatchLimits, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_protocol::usage::report::UsageVerdict;
use muster_store::types::TaskUsageReport;
use muster_store::{StoreError, StoreResult};

use crate::context::Context;

const REPORTS_MAX: usize = 500;
/// The pause before a report is retried, if another transaction has locked its task or one of its
/// limit counters.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(25);

type PendingReport = (TaskUsageReport, Reply<UsageVerdict, StoreError>);

pub(crate) struct UsageWriter {
    context: Arc<Context>,
    queue: WriteQueue<PendingReport>,
}

impl UsageWriter {
    pub fn start(context: &Arc<Context>) -> Self {
        // The queue needs no size limit, because each report belongs to a request and the number of
        // requests is limited.
        let bounds = BatchLimits {
            rows_max: REPORTS_MAX,
            ..BatchLimits::UNLIMITED
        };
        Self {
            context: context.clone(),
            queue: group_commit::start(
                UsageCommitter(context.clone()),
                bounds,
                &context.metrics.crashes,
            ),
        }
    }

    pub async fn record(&self, reported: TaskUsageReport) -> StoreResult<UsageVerdict> {
        let environment = &self.context.environment;
        let deadline_ms = environment.monotonic_ms() + self.context.limits.store_call_timeout_ms;
        loop {
            let (reply, verdict) = Reply::channel();
            self.queue
                .submit(WriteWeight::row(0), (reported.clone(), reply))
                .await;
            match verdict.await {
                Err(StoreError::Locked) if environment.monotonic_ms() < deadline_ms => {
                    tokio::time::sleep(LOCK_RETRY_DELAY).await
                }
                verdict => return verdict,
            }
        }
    }
}

struct UsageCommitter(Arc<Context>);

impl BatchCommitter for UsageCommitter {
    const NAME: &'static str = "usage";
    type Write = PendingReport;

    async fn commit(&self, batch: Vec<PendingReport>) {
        let (reports, replies): (_, Vec<_>) = batch.into_iter().unzip();
        match self
            .0
            .store
            .report_usage(reports, self.0.environment.now())
            .await
        {
            Ok(verdicts) => {
                for (reply, verdict) in replies.into_iter().zip(verdicts) {
                    reply.send(verdict);
                }
            }
            Err(error) => {
                for reply in replies {
                    reply.send(Err(error.clone()));
                }
            }
        }
    }
}
