//! Conversations. They have no actor and no owner node: the batches of the queues add and order
//! their turns.
//!
//! # Layout
//! * `sending`: adds a turn; `history`: reads turns with their folded output
//! * `states`: what turns keep for later ones
//! * `targets`, `schemas`, `placing`: whom a door addresses, what input that takes, and where its
//!   message goes
//! * [`events`]: follows a conversation's changes; [`listing`]: an owner's list of them
//!
//! A turn's chunks are folded into whole parts at the first read after the turn ends, or just
//! before the chunks expire. Writing a chunk therefore does no folding.

pub mod events;
mod history;
pub mod listing;
mod placing;
mod schemas;
mod sending;
mod states;
mod targets;

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ConversationId, CredentialId, TaskId};
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::conversations::request::ConversationPatch;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::record::Ending;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::expiry_backlog::Expiry;
use crate::context::settings::ConversationSettings;
use crate::files::Files;
use crate::ports::store::schedules::ScheduleSelection;
use crate::ports::store::{ErasedTasks, Locks, Store, StoreResult, TurnRemoval};
use crate::queues::{Queues, Submissions};
use crate::runtime::rate_limits::Buckets;
use crate::streams::Streams;
use crate::tasks::access::TaskAccess;
use crate::tasks::admission::Admission;
use crate::tasks::cancellation::{CANCELLED_AT_ONCE, Cancellation};
use crate::tasks::end_user_shares::EndUserShares;
use crate::tasks::endings::Endings;
use crate::tasks::factory::TaskFactory;
use crate::tasks::files::TaskFiles;
use crate::tasks::submitter::Submitter;
use crate::tasks::turn_notices::{UPDATED, notify_changed, notify_list_changed};

pub use self::history::{HistoryPage, HistoryParams};

/// Conversations that the retention job deletes together.
const EXPIRED_MAX: usize = 1_024;

pub struct Conversations {
    pub(crate) context: Arc<Context>,
    pub(crate) files: Arc<Files>,
    pub(crate) streams: Streams,
    pub(crate) queues: Arc<Queues>,
    pub(crate) submissions: Arc<Submissions>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) endings: Arc<Endings>,
    pub(crate) cancellation: Arc<Cancellation>,
    pub(crate) end_user_shares: Arc<EndUserShares>,
    pub(crate) task_files: Arc<TaskFiles>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) submitter: Arc<Submitter>,
    pub(crate) settings: ConversationSettings,
    /// Turns and messages, by end user.
    pub(crate) rates: Buckets<CredentialId>,
}

impl Conversations {
    fn store(&self) -> &dyn Store {
        self.context.store.as_ref()
    }

    pub async fn get(&self, id: ConversationId) -> Result<Conversation, Refusal> {
        Ok(self
            .store()
            .conversation(id)
            .await?
            .ok_or(ErrorCode::NotFound)?)
    }

    pub async fn patch(
        &self,
        id: ConversationId,
        patch: ConversationPatch,
    ) -> Result<Conversation, Refusal> {
        let context = &self.context;
        patch.check(&context.limits)?;
        let patched = self
            .store()
            .patch_conversation(id, patch, context.environment.now())
            .await??;
        notify_changed(&context.pubsub, id, UPDATED);
        notify_list_changed(&context.pubsub, &patched.owner);
        Ok(patched)
    }

    /// Cancels the open turns, and returns them. A held instruction stays, since nobody has seen it
    /// begin.
    pub async fn stop(&self, id: ConversationId) -> Result<Vec<TaskId>, Refusal> {
        let conversation = self.get(id).await?;
        self.cancel_all(
            self.visible_turns(conversation.open).await?,
            Some(conversation.owner.client),
        )
        .await
    }

    /// The open turns without the held instructions, of which a page shows nothing.
    async fn visible_turns(&self, open: Vec<TaskId>) -> StoreResult<Vec<TaskId>> {
        let mut visible = Vec::new();
        for turn in open {
            if visible.is_empty()
                || !self
                    .context
                    .store
                    .task_without_input(turn)
                    .await?
                    .is_instruction()
            {
                visible.push(turn);
            }
        }

        Ok(visible)
    }

    /// Like [`Self::stop`], and also cancels what earlier turns have left running.
    pub async fn stop_descendants(&self, id: ConversationId) -> Result<Vec<TaskId>, Refusal> {
        let turns = self.stop(id).await?;
        while self
            .cancellation
            .cancel_each(self.store().open_children_in(id, CANCELLED_AT_ONCE).await?)
            .await?
        {}
        Ok(turns)
    }

    /// Returns those that had not ended meanwhile.
    async fn cancel_all(
        &self,
        tasks: Vec<TaskId>,
        by: Option<AgentId>,
    ) -> Result<Vec<TaskId>, Refusal> {
        // Newest first, or the end of one turn would start the next.
        let events = tasks
            .iter()
            .rev()
            .map(|task| (*task, Event::End(Ending::cancelled(None), by)))
            .collect();

        let mut cancelled = Vec::new();
        for answer in self.queues.calls.apply_all(events).await.into_iter().rev() {
            match answer {
                Ok((job, _)) => cancelled.push(job.id),
                Err(refusal) if refusal.code == ErrorCode::TaskNotActive => {}
                Err(refusal) => return Err(refusal),
            }
        }

        Ok(cancelled)
    }

    /// Stops a conversation, and erases its schedules and the content of its turns and their
    /// descendants.
    pub async fn delete(&self, id: ConversationId) -> Result<(), Refusal> {
        let delete_schedules = || {
            self.store()
                .delete_schedules(ScheduleSelection::InConversation(id))
        };
        let had_schedules = delete_schedules().await? > 0;
        match self.delete_rows(id).await {
            // Its first turn was still to come.
            Err(refusal) if refusal.code == ErrorCode::NotFound && had_schedules => {}
            deleted => deleted?,
        }

        // One of its turns may have declared another until it was cancelled.
        delete_schedules().await?;
        Ok(self.context.journals.clear().await?)
    }

    /// For an erasure, which clears the journals once at its end.
    pub(crate) async fn delete_rows(&self, id: ConversationId) -> Result<(), Refusal> {
        let deleted = self.store().delete_conversation(id).await?;
        let client = deleted.owner.client;
        self.erase(vec![deleted], Locks::Wait).await?;
        Ok(self.files.delete_released(vec![client]).await?)
    }

    /// Takes an ended turn out of its conversation; removing the last turn deletes the
    /// conversation. If any turns are open, removes nothing and returns them.
    pub(crate) async fn remove_turn(
        &self,
        id: ConversationId,
        task: TaskId,
    ) -> Result<Vec<TaskId>, Refusal> {
        match self
            .store()
            .remove_turn(id, task, self.context.environment.now())
            .await?
        {
            TurnRemoval::Removed => notify_changed(&self.context.pubsub, id, UPDATED),
            TurnRemoval::WasLast => self.delete(id).await?,
            TurnRemoval::Busy(open) => return Ok(open),
        }
        Ok(Vec::new())
    }

    async fn erase(&self, deleted: Vec<Conversation>, locks: Locks) -> Result<(), Refusal> {
        let ids: Vec<ConversationId> = deleted.iter().map(|conversation| conversation.id).collect();
        let clients = deleted
            .iter()
            .map(|conversation| conversation.owner.client)
            .collect();

        for Conversation {
            id, owner, open, ..
        } in deleted
        {
            notify_changed(&self.context.pubsub, id, events::DELETED);
            notify_list_changed(&self.context.pubsub, &owner);
            self.cancel_all(open, None).await?;
        }

        while let Some(ErasedTasks { erased, open }) =
            self.store().erase_conversations(ids.clone(), locks).await?
        {
            self.queues.hints.erased(erased);
            self.cancel_all(open, None).await?;
        }

        self.context.quotas.changed_for_agents(clients).await;
        Ok(())
    }

    /// Deletes expired conversations, and finishes the deletions of nodes that have died.
    pub async fn purge(&self, stop: &CancellationToken) -> Result<(), Refusal> {
        let now = self.context.environment.now();
        let kept_ms = i64::try_from(self.settings.retention_ms)
            .ok()
            .filter(|ms| (1..now.unix_ms()).contains(ms));
        let idle_since = kept_ms.map(|ms| now.plus_ms(-ms)).unwrap_or_default();
        let run = self.context.expiry.begin(Expiry::Conversations);
        let mut previous = Vec::new();

        while !stop.is_cancelled() {
            let due = self
                .store()
                .conversations_to_delete(idle_since, EXPIRED_MAX)
                .await?;

            // The same conversations come again if they are locked.
            if due.is_empty() || due == previous {
                break;
            }

            previous.clone_from(&due);
            self.erase(
                self.store()
                    .delete_idle_conversations(due, idle_since)
                    .await?,
                Locks::Skip,
            )
            .await?;
        }

        run.end();
        Ok(())
    }
}
