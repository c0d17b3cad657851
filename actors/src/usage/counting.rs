//! Writes usage reports to the store. Reports that arrive at about the same time share one
//! transaction.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::usage::report::Verdict;

use crate::context::Context;
use crate::ports::store::{Reported, StoreError, StoreResult};
use crate::runtime::group_commit::{self, Bounds, Commit, Queue, Weight};
use crate::runtime::reply::Reply;

const REPORTS_MAX: usize = 500;
/// The pause before a report is retried, if another transaction has locked its task or one of its
/// limit counters.
const LOCK_AGAIN: Duration = Duration::from_millis(25);

type Write = (Reported, Reply<Verdict, StoreError>);

pub(crate) struct Counting {
    context: Arc<Context>,
    queue: Queue<Write>,
}

impl Counting {
    pub fn start(context: &Arc<Context>) -> Self {
        // The queue needs no size limit, because each report belongs to a request and the number of
        // requests is limited.
        let bounds = Bounds {
            rows_max: REPORTS_MAX,
            ..Bounds::NONE
        };
        Self {
            context: context.clone(),
            queue: group_commit::start(Counter(context.clone()), bounds, &context.metrics),
        }
    }

    pub async fn count(&self, reported: Reported) -> StoreResult<Verdict> {
        let environment = &self.context.environment;
        let deadline_ms = environment.monotonic_ms() + self.context.limits.store_call_timeout_ms;
        loop {
            let (reply, verdict) = Reply::channel();
            self.queue
                .submit(Weight::row(0), (reported.clone(), reply))
                .await;
            match verdict.await {
                Err(StoreError::Locked) if environment.monotonic_ms() < deadline_ms => {
                    tokio::time::sleep(LOCK_AGAIN).await
                }
                verdict => return verdict,
            }
        }
    }
}

struct Counter(Arc<Context>);

impl Commit for Counter {
    const NAME: &'static str = "usage";
    type Write = Write;

    async fn commit(&self, batch: Vec<Write>) {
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
