//! Removes erased content from the store's journals. Clearing the journals blocks the store's
//! writes, so concurrent callers share one run.
//!
//! `group_commit` collects the waiting callers, and passes them to one call of `commit`.

use std::sync::Arc;

use muster_platform::environment::Environment;
use muster_platform::group_commit;
use muster_platform::group_commit::{BatchCommitter, BatchLimits, WriteQueue, WriteWeight};
use muster_platform::reply::Reply;
use muster_store::{Store, StoreError, StoreResult};
use tokio::sync::Mutex;

use crate::metric_definitions::Metrics;
use crate::runtime::pacing::Pacer;

pub(crate) struct JournalClearing(WriteQueue<Reply<(), StoreError>>);

impl JournalClearing {
    pub fn start(store: Arc<Store>, environment: &Environment, metrics: &Metrics) -> Self {
        Self(group_commit::start(
            JournalClearer {
                store,
                pacer: Pacer::new(environment).into(),
            },
            BatchLimits::UNLIMITED,
            &metrics.crashes,
        ))
    }

    pub async fn clear(&self) -> StoreResult<()> {
        let (reply, cleared) = Reply::channel();
        self.0.submit(WriteWeight::row(0), reply).await;
        cleared.await
    }
}

struct JournalClearer {
    store: Arc<Store>,
    pacer: Mutex<Pacer>,
}

impl BatchCommitter for JournalClearer {
    const NAME: &'static str = "journal clearing";
    type Write = Reply<(), StoreError>;

    async fn commit(&self, callers: Vec<Self::Write>) {
        let result = self
            .pacer
            .lock()
            .await
            .run(self.store.clear_journals())
            .await;

        for caller in callers {
            caller.send(result.clone());
        }
    }
}
