//! Ending or reassigning a task, ordered after its last chunk.
//!
//! Reassignment shuts out the former provider: its readers get `phx_close` and its chunks in flight
//! are refused.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::channel::Side;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::record::{Ending, Task, TaskAction};
use muster_protocol::wire::topic::{agent_topic, event};
use ractor::ActorRef;
use tokio::sync::oneshot;

use super::{Role, State};
use crate::ports::store::{Finish, Reassign, StoreError};
use crate::runtime::inbox::Wake;

impl State {
    pub(super) async fn finish_or_forward(
        &mut self,
        myself: &ActorRef<Wake>,
        ending: Ending,
        again: bool,
        by: Option<AgentId>,
        provider: Option<AgentId>,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    ) {
        if matches!(self.role, Role::Owner(_)) {
            let done = self
                .finish(myself, ending.clone(), again, by, provider)
                .await;
            // If this node was fenced off meanwhile, forward the request to the new owner instead.
            if matches!(self.role, Role::Owner(_)) {
                let _caller_gone = reply.send(done);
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
        again: bool,
        reply: oneshot::Sender<Result<Task, Refusal>>,
    ) {
        if matches!(self.role, Role::Owner(_)) {
            let done = self.reassign(myself, provider, by, again).await;
            if matches!(self.role, Role::Owner(_)) {
                let _caller_gone = reply.send(done);
                return;
            }
        }
        self.forward_reassign(provider, by, reply);
    }

    /// Ends the task. `again` marks a retry, which succeeds if the change was already applied.
    pub(super) async fn finish(
        &mut self,
        myself: &ActorRef<Wake>,
        ending: Ending,
        again: bool,
        by: Option<AgentId>,
        provider: Option<AgentId>,
    ) -> Result<Task, Refusal> {
        if again && self.ending.as_ref() == Some(&ending) {
            return Ok(self.registry.context.store.task(self.task.id).await?);
        }

        // Checked earlier, but the task may have been reassigned since.
        if provider.is_some_and(|provider| provider != self.task.provider) {
            return Err(ErrorCode::NotFound.into());
        }

        self.task.status.after(ending.action())?;
        if let Some(rest) = self
            .log
            .append_rest(self.registry.context.environment.now())
        {
            self.fresh.push(rest);
            self.send_out().await;
        }

        let finish = Finish {
            task: self.task.id,
            epoch: self.epoch,
            ending,
            by,
            last_seq: self.log.last_seq(),
            now: self.registry.context.environment.now(),
        };
        let finished = self.registry.context.store.finish_task(finish).await;
        self.task = finished.map_err(|error| self.refused_by_store(myself, error))?;

        // The store ends a task only once every chunk is committed.
        self.log.confirm(self.log.last_seq());
        self.show();
        self.ending = Ending::of(&self.task);
        self.tell_changed();
        self.advance_all();
        Ok(self.task.clone())
    }

    /// Changes the task's provider. For `again`, see [`Self::finish`].
    pub(super) async fn reassign(
        &mut self,
        myself: &ActorRef<Wake>,
        provider: AgentId,
        by: AgentId,
        again: bool,
    ) -> Result<Task, Refusal> {
        if again && self.task.provider == provider {
            return Ok(self.registry.context.store.task(self.task.id).await?);
        }

        self.task.status.after(TaskAction::Reassign)?;
        let now = self.registry.context.environment.now();
        let reassign = Reassign {
            task: self.task.id,
            epoch: self.epoch,
            provider,
            by,
            now,
        };
        let reassigned = self.registry.context.store.reassign_task(reassign).await;
        let former = self.task.provider;
        self.task = reassigned.map_err(|error| self.refused_by_store(myself, error))?;

        // Published here, where concurrent reassignments are serialised and the previous provider
        // is known.
        if former != self.task.provider {
            let told = task_payload(&self.task, Side::Provider);
            self.registry
                .context
                .pubsub
                .publish(&agent_topic(former), event::TASK_CANCELLED, told);
        }

        self.tell_changed();
        self.parties_changed();
        self.tell_tail();
        Ok(self.task.clone())
    }

    /// Updates the cached parties, and closes readers that are no longer authorised.
    pub(super) fn parties_changed(&mut self) {
        let parties = self.task.parties();
        *self.handle.parties.write() = parties;
        self.readers.retain_mut(|reader| {
            let stays = reader.who.may_read_stream(&parties);
            if !stays {
                reader.released = true;
                reader.outlet.close();
            }
            stays
        });
    }

    /// Converts a failed task update to a refusal. A stale epoch or status means that another node
    /// has claimed the stream.
    fn refused_by_store(&mut self, myself: &ActorRef<Wake>, error: StoreError) -> Refusal {
        if matches!(error, StoreError::Fenced | StoreError::WrongStatus(_)) {
            self.fenced(myself, &error);
        }
        error.into()
    }
}
