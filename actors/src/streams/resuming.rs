//! Decides whether a reader may resume at its saved position after a failover of the database.
//!
//! A reader that stays connected needs none of this, because its node is a witness for the reader's
//! chunks (see `losses`). A resuming reader may come from a node that has failed, and may then have
//! chunks that nobody else knows of. If that cannot be ruled out, the stream is *in doubt*.
//!
//! A stream in doubt gets another *generation*, which is the number that a reader must present to
//! resume. The generation is the sum of the task's own generation and the failover's era, so it is
//! the same on all nodes, and changes whenever either part does.

use std::time::Duration;

use muster_protocol::base::database_history::DatabaseHistory;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::generation::is_chunk_position;
use muster_protocol::tasks::lifecycle::era::{DoubtfulFailover, NodeEvidence};
use tokio::time::timeout;

use super::StreamService;

/// How long a resuming reader waits for the nodes' testimony, before the reader is told to retry.
const TESTIMONY_WAIT: Duration = Duration::from_secs(3);

fn awaits_testimony(failover: Option<DoubtfulFailover>) -> bool {
    failover.is_some_and(|failover| failover.evidence == NodeEvidence::Awaited)
}

fn verdict_pending_error() -> Refusal {
    Refusal::with_message(
        ErrorCode::StoreUnavailable,
        "the database has failed over, and Muster is checking whether this stream has lost chunks. \
         Retry in a few seconds",
    )
}

impl StreamService {
    /// Returns whether a restore or a failover may have made the stream reuse sequence numbers.
    ///
    /// # Errors
    /// Fails if the task does not exist, if the store cannot be read, or if the nodes are still
    /// checking a failover.
    pub async fn may_have_reused_seqs(&self, task: TaskId) -> Result<bool, Refusal> {
        let era = self.registry.context.history.era();
        let result = self.read(task, Some(u64::MAX), 0).await?;
        if result.generation != 0 {
            return Ok(true);
        }
        Ok(self
            .doubtful_era(task, result.created_at, era, true)
            .await?
            != 0)
    }

    /// Returns whether a reader that presents no generation may have chunks that a failover has lost.
    pub(super) async fn may_have_lost_chunks(
        &self,
        task: TaskId,
        after: Option<u64>,
    ) -> Result<bool, Refusal> {
        if self.position_to_check(after).is_none() {
            return Ok(false);
        }
        let last_seq = self.read(task, Some(u64::MAX), 0).await?.last_seq;
        Ok(self.is_ahead_of_store(task, after, last_seq).await?
            || self.may_have_reused_seqs(task).await?)
    }

    /// Returns a resuming reader's position if the database has ever failed over.
    fn position_to_check(&self, after: Option<u64>) -> Option<u64> {
        after.filter(|after| is_chunk_position(*after) && self.registry.context.history.era() != 0)
    }

    /// Returns whether a reader's position is past the end of the stored stream. `visible_seq` does
    /// not prove that, because this node may lag behind the node that served the reader.
    pub(super) async fn is_ahead_of_store(
        &self,
        task: TaskId,
        after: Option<u64>,
        visible_seq: u64,
    ) -> Result<bool, Refusal> {
        let position = self.position_to_check(after);
        let Some(after) = position.filter(|after| *after > visible_seq) else {
            return Ok(false);
        };
        let head = self.registry.context.store.stream_head(task, 0, 0).await?;
        Ok(after > head.last_seq)
    }

    /// Returns the era of the failover that has left the stream in doubt, or 0 if there is none.
    /// `read_era` is the database's era before the stream was read.
    ///
    /// A failover that is still being checked may prove lossless, and must then change nothing. Such
    /// a failover therefore counts as none, unless `needs_verdict` is set.
    pub(super) async fn doubtful_era(
        &self,
        task: TaskId,
        created_at: Timestamp,
        read_era: u64,
        needs_verdict: bool,
    ) -> Result<u64, Refusal> {
        let history = &self.registry.context.history;
        let mut failover = self.doubtful_failover(task, created_at).await?;
        if needs_verdict && awaits_testimony(failover) {
            let mut changes = history.changes();
            let is_decided =
                |new: &DatabaseHistory| !awaits_testimony(DoubtfulFailover::find(*new));
            drop(timeout(TESTIMONY_WAIT, changes.wait_for(is_decided)).await);

            failover = self.doubtful_failover(task, created_at).await?;
            if awaits_testimony(failover) {
                return Err(verdict_pending_error());
            }
        }

        match failover {
            Some(found) if found.evidence == NodeEvidence::Awaited => Ok(0),
            // Chunks that were read before a failover must not get the generation that follows it.
            Some(_) if history.era() != read_era => Err(verdict_pending_error()),
            Some(found) => Ok(found.era),
            None => Ok(0),
        }
    }

    /// Reads the store only for a task that is older than a failover with a missing witness.
    async fn doubtful_failover(
        &self,
        task: TaskId,
        created_at: Timestamp,
    ) -> Result<Option<DoubtfulFailover>, Refusal> {
        let context = &self.registry.context;
        let failover = DoubtfulFailover::find(context.history.current());
        let Some(failover) = failover.filter(|found| found.may_hide_loss(created_at)) else {
            return Ok(None);
        };

        // An ending deletes the state, so the task is read last, and then shows that ending.
        let state = context.store.job_state(task).await?;
        let record = context.store.task_without_input(task).await?;
        let is_in_doubt = failover.leaves_stream_in_doubt(&record, state.as_ref());
        Ok(is_in_doubt.then_some(failover))
    }
}
