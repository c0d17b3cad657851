//! Ends or reassigns the task of a stream, after the stream's last chunk is stored. Only the node
//! that owns the stream can do this, so other nodes forward the request to it.
//!
//! After a reassignment, the former provider loses access to the stream. Its subscriptions are
//! closed (`phx_close`), and its chunks that are still in flight are rejected.
//!
//! A task's *provider* is the agent that runs it, and its *parties* are the agents and the user
//! that are involved in it. `by` is the agent that made the request. In a cluster, one node *owns*
//! a stream and writes it, and the other nodes that use the stream are *followers*. The stream's
//! *epoch* increases whenever its owner changes. The store rejects a write with an old epoch as
//! `Fenced`.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::channel::TaskSide;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::record::{Task, TaskAction, TaskOutcome};
use muster_protocol::wire::topic::{agent_topic, event};
use ractor::ActorRef;
use tokio::sync::oneshot;

use super::{Role, State};
use crate::ports::store::{FinishTask, ReassignTask, StoreError};
use crate::runtime::inbox::Wake;

impl State {
    pub(super) async fn finish_or_forward(
        &mut self,
        myself: &ActorRef<Wake>,
        ending: TaskOutcome,
        is_retry: bool,
        by: Option<AgentId>,
        provider: Option<AgentId>,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    ) {
        if matches!(self.role, Role::Owner(_)) {
            let result = self
                .finish(myself, ending.clone(), is_retry, by, provider)
                .await;
            // Check the role again, because `finish` may have found that this node is no longer the
            // owner. In that case, forward the request to the new owner.
            if matches!(self.role, Role::Owner(_)) {
                let _ = reply.send(result);
                return;
            }
        }

        self.forward_finish(&ending, by, provider, reply);
    }

    pub(super) async fn reassign_or_forward(
        &mut self,
        myself: &ActorRef<Wake>,
        provider: AgentId,
        by: AgentId,
        is_retry: bool,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    ) {
        if matches!(self.role, Role::Owner(_)) {
            let result = self.reassign(myself, provider, by, is_retry).await;
            if matches!(self.role, Role::Owner(_)) {
                let _ = reply.send(result);
                return;
            }
        }
        self.forward_reassign(provider, by, reply);
    }

    /// Ends the task. `is_retry` means that another node has resent its request. If the original
    /// request has already ended the task, the retry succeeds too.
    pub(super) async fn finish(
        &mut self,
        myself: &ActorRef<Wake>,
        ending: TaskOutcome,
        is_retry: bool,
        by: Option<AgentId>,
        provider: Option<AgentId>,
    ) -> Result<Task, Refusal> {
        if is_retry && self.ending.as_ref() == Some(&ending) {
            return Ok(self.registry.context.store.task(self.task.id).await?);
        }

        // The provider was authorised earlier, but the task may have been reassigned since.
        if provider.is_some_and(|provider| provider != self.task.provider) {
            return Err(ErrorCode::NotFound.into());
        }

        self.task.status.after(ending.action())?;
        // If the output ends with half of a UTF-16 surrogate pair, append U+FFFD in its place.
        if let Some(final_chunk) = self
            .log
            .flush_surrogate(self.registry.context.environment.now())
        {
            self.fresh.push(final_chunk);
            self.submit_new_chunks().await;
        }

        let finish = FinishTask {
            task: self.task.id,
            epoch: self.epoch,
            outcome: ending,
            by,
            last_seq: self.log.last_seq(),
            now: self.registry.context.environment.now(),
        };
        let finished = self.registry.context.store.finish_task(finish).await;
        self.task = finished.map_err(|error| self.on_task_update_failed(myself, error))?;

        // The store ends a task only once every chunk is committed.
        self.log.confirm(self.log.last_seq());
        self.deliver_committed();
        self.ending = TaskOutcome::from_task(&self.task);
        // Tell the followers to reload the task.
        self.tell_changed();
        self.catch_up_all_readers();
        Ok(self.task.clone())
    }

    /// Changes the task's provider. `is_retry` means that another node has resent its request. If
    /// the original request has already made the change, the retry succeeds too.
    pub(super) async fn reassign(
        &mut self,
        myself: &ActorRef<Wake>,
        provider: AgentId,
        by: AgentId,
        is_retry: bool,
    ) -> Result<Task, Refusal> {
        if is_retry && self.task.provider == provider {
            return Ok(self.registry.context.store.task(self.task.id).await?);
        }

        self.task.status.after(TaskAction::Reassign)?;
        let now = self.registry.context.environment.now();
        let reassign = ReassignTask {
            task: self.task.id,
            epoch: self.epoch,
            provider,
            by,
            now,
        };
        let reassigned = self.registry.context.store.reassign_task(reassign).await;
        let former_provider = self.task.provider;
        self.task = reassigned.map_err(|error| self.on_task_update_failed(myself, error))?;

        // Notify the former provider from here. Concurrent reassignments are serialized by this
        // actor, so only the actor knows for certain who the former provider was.
        if former_provider != self.task.provider {
            let payload = task_payload(&self.task, TaskSide::Provider);
            self.registry.context.pubsub.publish(
                &agent_topic(former_provider),
                event::TASK_CANCELLED,
                payload,
            );
        }

        self.tell_changed();
        self.parties_changed();
        // Wake the readers that watch for changes to the end of the stream.
        self.tell_tail();
        Ok(self.task.clone())
    }

    /// Updates the cached parties, and closes readers that are no longer authorised.
    pub(super) fn parties_changed(&mut self) {
        let parties = self.task.parties();
        *self.handle.parties.write() = parties;
        self.readers.retain_mut(|reader| {
            let is_authorised = reader.identity.may_read_stream(&parties);
            if !is_authorised {
                reader.released = true;
                reader.subscriber.close();
            }
            is_authorised
        });
    }

    /// Converts a failed task update to an API error. The errors `Fenced` and `WrongStatus` show
    /// that this node's view of the stream is outdated, and are taken to mean that another node has
    /// taken over.
    fn on_task_update_failed(&mut self, myself: &ActorRef<Wake>, error: StoreError) -> Refusal {
        if matches!(error, StoreError::Fenced | StoreError::WrongStatus(_)) {
            self.fenced(myself, &error);
        }
        error.into()
    }
}
