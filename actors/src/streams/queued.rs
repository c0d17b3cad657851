//! The interface between task streams and the work queues. A worker may write to a task's stream only
//! while it has a claim on the task. The queues notify a stream when they change its task.
//!
//! On a single node, readers get the chunks of a lasting claim before their commit. This *early
//! delivery* must stop before the claim ends, because the store rejects the chunks that follow.

use std::sync::Weak;

use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::streams::chunk::{ChunkClaim, NewChunk};
use muster_protocol::tasks::lifecycle::era::LostCommit;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::claim_kind::ClaimKind;
use muster_protocol::tasks::record::warnings::TaskWarning;
use muster_protocol::tasks::record::{NOBODY, Task};

use super::ack::ChunkAck;
use super::command::StreamCommand;
use super::{StreamHandle, StreamService};
use crate::context::settings::Acknowledge;

/// Returns whether the task's provider works without having asked for a claim, or is expected to.
pub(crate) fn runs_unclaimed(task: &Task) -> bool {
    let may_begin_unclaimed =
        task.claim_kind() == ClaimKind::NotBegun && task.queue.options.policy.may_run_unclaimed;
    task.queue.has_unlimited_claim || may_begin_unclaimed
}

/// The operations that streams need from the work queues. Each chunk needs a valid claim, and renews
/// that claim unless it is unlimited.
#[async_trait::async_trait]
pub(crate) trait WorkClaims: Send + Sync {
    /// Renews the worker's claim, and returns the number of the claim's attempt.
    async fn renew_claim(
        &self,
        agent: AgentId,
        worker: Option<u64>,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal>;

    /// Records on the claim why a chunk was rejected.
    fn chunk_refused(&self, principal: &Principal, task: TaskId, refusal: &Refusal);

    /// Stores a warning with a task, unless the task has ended.
    async fn warn(&self, task: TaskId, warning: TaskWarning) -> Result<(), Refusal>;

    /// Wakes a parent that relays a child's output, because the child has written again.
    fn wake_relaying_parent(&self, parent: TaskId);

    /// Restarts or ends a task that has lost chunks in a database failover. `attempt` is the latest
    /// attempt known to have written.
    async fn commit_lost(
        &self,
        task: TaskId,
        commit: LostCommit,
        attempt: u32,
    ) -> Result<(), Refusal>;
}

impl StreamService {
    /// Sets the queues that validate the chunks' claims.
    pub(crate) fn set_queues(&self, queues: Weak<dyn WorkClaims>) {
        let _ = self.registry.queues.set(queues);
    }

    /// Prepares a new task so that its stream is created in the same transaction. This node then
    /// owns the stream from the start, which saves a write when the first chunk arrives.
    pub(crate) fn prepare_new_stream(&self, job: &mut Job) {
        let Some(task) = job.task() else {
            return;
        };
        let registry = &self.registry;

        let owner = if registry.context.cluster.is_alone() {
            None
        } else {
            let Some(name) = registry.name_as_creator(task.id) else {
                return;
            };
            Some(name)
        };

        registry.unopened.add(task);
        job.last_seq = Some(0);
        job.stream_owner = owner;
    }

    /// Tells a task's stream that this node has just stored a new version of the task. `last_seq`
    /// is the seq of the stream's last stored chunk, if known.
    pub(crate) fn on_task_updated(&self, task: &Task, last_seq: Option<u64>) {
        self.registry.unopened.update(task);
        self.notify(
            task.id,
            Some(task.provider),
            Some(task.claim_kind()),
            || StreamCommand::TaskUpdated {
                task: Box::new(task.without_input()),
                last_seq,
            },
        );
    }

    /// Makes a stream reload its task. `provider` is the task's current provider, if the caller
    /// knows it.
    pub(crate) fn on_task_changed(&self, task: TaskId, provider: Option<AgentId>) {
        if self.registry.context.cluster.is_alone() {
            self.registry.unopened.take(task);
        } else {
            self.registry.unopened.mark_outdated(task);
        }
        self.notify(task, provider, None, || StreamCommand::TaskChanged);
    }

    /// Makes the stream of an erased task drop its content from memory.
    pub(crate) fn on_task_erased(&self, task: TaskId) {
        if let Some(handle) = self.live_handle(task) {
            let _ = handle.send(StreamCommand::Erased);
        } else if self.registry.live.lock().contains_key(&task) {
            // The stream is still opening, and may already have read the erased content.
            let streams = self.clone();
            muster_platform::spawn(async move {
                streams
                    .send_command(task, || StreamCommand::Erased)
                    .await
                    .map(drop)
            });
        }
    }

    /// Waits until a task's stream has the parts that the server has written for it.
    pub(crate) async fn wait_for_server_parts(&self, task: &Task) -> Result<(), Refusal> {
        if task.server_part_count() == 0 || task.status.is_final() {
            return Ok(());
        }

        let (ack, acknowledged) =
            ChunkAck::for_request(self.registry.context.environment.monotonic_ms());
        // Send an empty chunk with the special claim `CATCH_UP`. The owner then appends the pending
        // server parts before it acknowledges the chunk.
        let handle = self.open(task.id).await?;
        let command = StreamCommand::Emit {
            by: NOBODY,
            chunk: NewChunk::empty().with_claim(ChunkClaim::CATCH_UP),
            ack,
        };
        self.enqueue(handle, command).await;

        match acknowledged
            .await
            .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))
        {
            Err(refusal) if refusal.code != ErrorCode::TaskNotActive => Err(refusal),
            _ => Ok(()),
        }
    }

    fn notify(
        &self,
        task: TaskId,
        provider: Option<AgentId>,
        claim: Option<ClaimKind>,
        command: impl FnOnce() -> StreamCommand,
    ) {
        let Some(slot) = self.registry.live.lock().get(&task).cloned() else {
            return;
        };

        let Some(handle) = slot.get() else {
            // The stream is still opening, and may have read the task before this change. Make it
            // reload the task once it is open.
            let streams = self.clone();
            muster_platform::spawn(async move {
                streams
                    .send_command(task, || StreamCommand::TaskChanged)
                    .await
                    .map(drop)
            });
            return;
        };

        // The next chunk may arrive before the actor has handled the command.
        if let Some(provider) = provider {
            handle.parties.write().provider = provider;
        }
        // Updates can arrive out of order, and a task never returns to `NotBegun`.
        if let Some(claim) = claim.filter(|claim| *claim != ClaimKind::NotBegun) {
            handle.parties.write().claim = claim;
        }
        let _ = handle.send(command());
    }

    pub(crate) fn is_loaded(&self, task: TaskId) -> bool {
        self.live_handle(task).is_some()
    }

    /// Returns whether the task's stream is loaded, and the task has an unlimited claim.
    pub(crate) fn is_loaded_with_unlimited_claim(&self, task: TaskId) -> bool {
        let Some(handle) = self.live_handle(task) else {
            return false;
        };
        let claim = handle.parties.read().claim;
        matches!(claim, ClaimKind::Unlimited(_))
    }

    /// Makes readers get only committed chunks from now on, and waits until the earlier chunks are
    /// committed. This reads the task from the store unless this node has it in memory.
    ///
    /// # Errors
    /// Fails if the earlier chunks cannot be stored.
    pub(crate) async fn stop_early_delivery(&self, task: TaskId) -> Result<(), Refusal> {
        if !self.registry.context.cluster.is_alone() {
            return Ok(());
        }

        // A stream that cannot be read or opened delivers nothing, so those errors are ignored.
        let Ok(Some(parties)) = self.parties(task).await else {
            return Ok(());
        };
        // The claim on a child is never lasting.
        if parties.claim == ClaimKind::Renewable || parties.parent.is_some() {
            return Ok(());
        }
        let Ok(handle) = Box::pin(self.open(task)).await else {
            return Ok(());
        };

        // The caller may have no right to the task. A request from nobody adds nothing to the output.
        self.request_flush(&handle, NOBODY, flush_claim(1)).await
    }

    /// Flushes the loaded stream of a task with an unlimited claim, on behalf of its provider. This
    /// replaces half of a character at the end of the output.
    pub(crate) async fn flush_unlimited_claim(&self, task: TaskId) -> Result<(), Refusal> {
        let Some(handle) = self.live_handle(task) else {
            return Ok(());
        };
        let parties = *handle.parties.read();
        match parties.claim {
            ClaimKind::Unlimited(attempt) => {
                self.flush(task, parties.provider, flush_claim(attempt))
                    .await
            }
            ClaimKind::NotBegun | ClaimKind::Renewable => Ok(()),
        }
    }

    /// Waits until the store has all chunks that were sent to this node, and all chunks that any
    /// node has acknowledged.
    pub(crate) async fn flush(
        &self,
        task: TaskId,
        by: AgentId,
        claim: ChunkClaim,
    ) -> Result<(), Refusal> {
        let registry = &self.registry;
        if registry.has_unreported_loss(task) {
            return Err(ErrorCode::StoreUnavailable.into());
        }

        // If the stream is not loaded on this node, another node may own it. That owner usually has
        // nothing to flush, so it is contacted in only two cases. If this attempt does not resume
        // the earlier output, the owner may have to discard what an earlier attempt left
        // unfinished. With `Acknowledge::Memory`, the owner may have acknowledged chunks that it
        // has not stored yet.
        let handle = match self.live_handle(task) {
            Some(handle) if handle.is_flushed() && claim.resume => return Ok(()),
            Some(handle) => handle,
            None if (!claim.resume || registry.settings.acknowledge == Acknowledge::Memory)
                && !registry.context.cluster.is_alone() =>
            {
                self.open(task).await?
            }
            // A single node has no other owner to ask, but may itself have unloaded such output.
            None if !claim.resume && registry.unopened.parties(task).is_none() => {
                self.open(task).await?
            }
            // Opening the stream reveals whether a failover has lost chunks that this node has seen.
            None if registry.context.history.era() != 0
                && registry.saved_witness(task).is_some() =>
            {
                self.open(task).await?
            }
            None => return Ok(()),
        };
        self.request_flush(&handle, by, claim).await
    }

    async fn request_flush(
        &self,
        handle: &StreamHandle,
        by: AgentId,
        claim: ChunkClaim,
    ) -> Result<(), Refusal> {
        let (ack, acknowledged) =
            ChunkAck::for_request(self.registry.context.environment.monotonic_ms());
        if handle
            .inbox
            .push_always(StreamCommand::Emit {
                by,
                chunk: NewChunk::empty().with_claim(claim),
                ack,
            })
            .is_err()
        {
            return Ok(());
        }

        match acknowledged
            .await
            .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))
        {
            Err(refusal)
                if refusal.code.retryable() || refusal.code == ErrorCode::InvalidPayload =>
            {
                Err(refusal)
            }
            // Ignore other errors, such as a lost claim. The queue checks the claim itself
            // afterwards.
            _ => Ok(()),
        }
    }
}

/// Returns the claim of a flush request that keeps the earlier output.
const fn flush_claim(attempt: u32) -> ChunkClaim {
    ChunkClaim {
        attempt,
        resume: true,
        is_last: true,
    }
}
