//! The service for conversations.
//!
//! Conversations have no actor and no owner node. Turns are added and ordered inside the
//! transactions of the task queue.
//!
//! # Layout
//! * `sending` adds a turn, and `history` reads turns with their output.
//! * `states` reads the state that turns save for later turns.
//! * `targets` lists the capabilities and agents to which a protocol endpoint can send turns, and
//!   `schemas` handles their input schemas.
//! * `turn_placement` decides where a chat client's message belongs in the conversation.
//! * [`events`] follows the changes of one conversation, and [`listing`] lists an owner's
//!   conversations.
//!
//! A turn's output is written as small chunks. Combining the chunks into complete parts is called
//! *folding*. Nothing is folded while the chunks are being written. A turn is folded at the first
//! read after it has ended, or just before its chunks expire.
//!
//! The store's journal must be cleared to remove the last copies of erased data.

mod earlier_turns;
pub mod events;
mod history;
pub mod listing;
mod schemas;
mod sending;
mod states;
mod targets;
mod turn_placement;

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ConversationId, CredentialId, TaskId};
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::conversations::request::ConversationPatch;
use muster_protocol::tasks::cleanups::progress::check_none_needed_by_undos;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::TaskOutcome;
use muster_protocol::tasks::refunds::check_none_disputed;
use muster_store::types::{ErasedTasks, LockPolicy, ScheduleSelection, TurnRemoval};
use muster_store::{Store, StoreResult};
use tokio_util::sync::CancellationToken;

pub use self::history::{HistoryPage, HistoryPageParams};
use crate::context::Context;
use crate::context::expiry_backlog::ExpiringData;
use crate::context::settings::ConversationSettings;
use crate::files::Files;
use crate::queues::{Queues, Submissions};
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::streams::StreamService;
use crate::tasks::access::TaskAccess;
use crate::tasks::admission::TaskAdmission;
use crate::tasks::cancellation::{DESCENDANTS_PER_ROUND, TaskCancellation};
use crate::tasks::completion::TaskCompletion;
use crate::tasks::end_user_quotas::EndUserQuotas;
use crate::tasks::factory::TaskFactory;
use crate::tasks::files::TaskFiles;
use crate::tasks::submitter::Submitter;
use crate::tasks::turn_notifications::{UPDATED_EVENT, notify_changed, notify_list_changed};

/// The maximum number of conversations that the retention job deletes together.
const DELETION_BATCH_SIZE: usize = 1_024;

/// What became of a request to delete one turn.
pub(crate) enum TurnDeletion {
    /// The turn was removed. Deleting a conversation's only turn also deletes its schedules.
    Done { schedules_deleted: usize },
    /// Nothing was removed, because the conversation has these open turns.
    Busy(Vec<TaskId>),
}

pub struct Conversations {
    pub(crate) context: Arc<Context>,
    pub(crate) files: Arc<Files>,
    pub(crate) streams: StreamService,
    pub(crate) queues: Arc<Queues>,
    pub(crate) submissions: Arc<Submissions>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) completion: Arc<TaskCompletion>,
    pub(crate) cancellation: Arc<TaskCancellation>,
    pub(crate) end_user_quotas: Arc<EndUserQuotas>,
    pub(crate) task_files: Arc<TaskFiles>,
    pub(crate) admission: Arc<TaskAdmission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) submitter: Arc<Submitter>,
    pub(crate) settings: ConversationSettings,
    /// Limits the rate at which each end user sends turns and messages.
    pub(crate) end_user_rates: RateLimitBuckets<CredentialId>,
}

impl Conversations {
    fn store(&self) -> &Store {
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
        notify_changed(&context.pubsub, id, UPDATED_EVENT);
        notify_list_changed(&context.pubsub, &patched.owner);
        Ok(patched)
    }

    /// Cancels the open turns that the user can see, and returns their ids. A turn that the app's
    /// backend started is hidden from the user while it waits behind another turn. Hidden turns are
    /// not cancelled.
    pub async fn stop(&self, id: ConversationId) -> Result<Vec<TaskId>, Refusal> {
        let conversation = self.get(id).await?;
        self.cancel_all(
            self.visible_turns(conversation.open_turns).await?,
            Some(conversation.owner.client),
        )
        .await
    }

    /// Returns the open turns that a chat page shows. A turn that the backend started (an
    /// instruction) is hidden while it waits behind another turn.
    async fn visible_turns(&self, open: Vec<TaskId>) -> StoreResult<Vec<TaskId>> {
        let mut visible = Vec::new();
        for turn in open {
            let is_hidden = !visible.is_empty()
                && self
                    .context
                    .store
                    .task_without_input(turn)
                    .await?
                    .is_instruction();
            if !is_hidden {
                visible.push(turn);
            }
        }

        Ok(visible)
    }

    /// Like [`Self::stop`], but also cancels the child tasks that earlier turns have left running.
    pub async fn stop_with_descendants(&self, id: ConversationId) -> Result<Vec<TaskId>, Refusal> {
        let turns = self.stop(id).await?;
        loop {
            let children = self
                .store()
                .open_children_in(id, DESCENDANTS_PER_ROUND)
                .await?;
            let had_children = self.cancellation.cancel_descendants(children).await?;
            if !had_children {
                break;
            }
        }
        Ok(turns)
    }

    /// Cancels the tasks, and returns the ids of those that had not already ended.
    async fn cancel_all(
        &self,
        tasks: Vec<TaskId>,
        cancelled_by: Option<AgentId>,
    ) -> Result<Vec<TaskId>, Refusal> {
        // Cancel the newest turn first. Otherwise, cancelling an older turn would start the turn
        // that waits behind it.
        let events = tasks
            .iter()
            .rev()
            .map(|task| {
                let ending = JobEvent::End {
                    outcome: TaskOutcome::cancelled(None),
                    by: cancelled_by,
                    provider: None,
                };
                (*task, ending)
            })
            .collect();

        let mut cancelled = Vec::new();
        for result in self.queues.calls.apply_all(events).await.into_iter().rev() {
            match result {
                Ok((job, _)) => cancelled.push(job.id),
                Err(refusal) if refusal.code == ErrorCode::TaskNotActive => {}
                Err(refusal) => return Err(refusal),
            }
        }

        Ok(cancelled)
    }

    /// Stops a conversation, and erases its schedules and the content of its turns and their
    /// descendants. Fails with `erasure_blocked` if the payment for one of those tasks is disputed,
    /// or if one of them has an unfinished undo. Returns the number of deleted schedules.
    pub async fn delete(&self, id: ConversationId) -> Result<usize, Refusal> {
        // The store checks this again, but only after the schedules are gone.
        let disputed = self.store().disputed_tasks_of_conversation(id).await?;
        check_none_disputed(&disputed)?;
        check_none_needed_by_undos(&self.store().turns_needed_by_undos(id).await?)?;

        let delete_schedules = || {
            self.store().delete_schedules(
                ScheduleSelection::InConversation(id),
                self.context.environment.now(),
            )
        };
        let mut schedules = delete_schedules().await?;
        match self.delete_rows(id).await {
            // The conversation does not exist yet, because its first turn was only scheduled.
            Err(refusal) if refusal.code == ErrorCode::NotFound && schedules > 0 => {}
            deleted => deleted?,
        }

        // A turn may have created another schedule before it was cancelled.
        schedules += delete_schedules().await?;
        self.context.journals.clear().await?;
        Ok(schedules)
    }

    /// Deletes a conversation, but leaves its newest chunks in the store's journal. The caller must
    /// clear the journal afterwards. This lets a large erasure clear the journal only once.
    pub(crate) async fn delete_rows(&self, id: ConversationId) -> Result<(), Refusal> {
        let deleted = self.store().delete_conversation(id).await?;
        let client = deleted.owner.client;
        self.erase(vec![deleted], LockPolicy::Wait).await?;
        Ok(self.files.delete_released(vec![client]).await?)
    }

    /// Removes an ended turn from its conversation. If it was the only turn, the conversation is
    /// deleted. If the conversation has open turns, nothing is removed.
    pub(crate) async fn remove_turn(
        &self,
        id: ConversationId,
        task: TaskId,
    ) -> Result<TurnDeletion, Refusal> {
        match self
            .store()
            .remove_turn(id, task, self.context.environment.now())
            .await?
        {
            TurnRemoval::Removed => {
                notify_changed(&self.context.pubsub, id, UPDATED_EVENT);
                Ok(TurnDeletion::Done {
                    schedules_deleted: 0,
                })
            }
            TurnRemoval::WasLast => Ok(TurnDeletion::Done {
                schedules_deleted: self.delete(id).await?,
            }),
            TurnRemoval::Busy(open) => Ok(TurnDeletion::Busy(open)),
        }
    }

    async fn erase(&self, deleted: Vec<Conversation>, locks: LockPolicy) -> Result<(), Refusal> {
        let ids: Vec<ConversationId> = deleted.iter().map(|conversation| conversation.id).collect();
        let clients = deleted
            .iter()
            .map(|conversation| conversation.owner.client)
            .collect();

        for Conversation {
            id,
            owner,
            open_turns: open,
            ..
        } in deleted
        {
            notify_changed(&self.context.pubsub, id, events::DELETED_EVENT);
            notify_list_changed(&self.context.pubsub, &owner);
            self.cancel_all(open, None).await?;
        }

        while let Some(ErasedTasks { erased, open }) =
            self.store().erase_conversations(ids.clone(), locks).await?
        {
            self.queues.hints.tasks_erased(erased);
            self.cancel_all(open, None).await?;
        }

        self.context
            .quotas
            .schedule_recount_for_agents(clients)
            .await;
        Ok(())
    }

    /// Deletes expired conversations, and finishes the deletions that were interrupted when a node
    /// died.
    pub async fn purge(&self, stop: &CancellationToken) -> Result<(), Refusal> {
        let now = self.context.environment.now();
        let retention_ms = i64::try_from(self.settings.retention_ms)
            .ok()
            .filter(|ms| (1..now.unix_ms()).contains(ms));
        let idle_since = retention_ms.map(|ms| now.plus_ms(-ms)).unwrap_or_default();
        let run = self.context.expiry.begin(ExpiringData::Conversations);
        let mut previous_ids = Vec::new();

        while !stop.is_cancelled() {
            let due_ids = self
                .store()
                .conversations_to_delete(idle_since, DELETION_BATCH_SIZE)
                .await?;

            // The deletion below skips locked conversations, so the store may return the same ids
            // again. Stop in that case, to avoid an endless loop.
            if due_ids.is_empty() || due_ids == previous_ids {
                break;
            }

            previous_ids.clone_from(&due_ids);
            let deleted = self
                .store()
                .delete_idle_conversations(due_ids, idle_since)
                .await?;
            self.erase(deleted, LockPolicy::Skip).await?;
        }

        run.end();
        Ok(())
    }
}
