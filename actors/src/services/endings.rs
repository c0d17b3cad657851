//! Decides whether a request that is over a rate limit may run anyway, because the request ends a
//! task. An *ending* completes, fails or cancels a task. A rejected ending would throw away
//! finished work, or would leave unwanted work running.
//!
//! Every protocol first applies its rate limit, and asks this module only about an ending that the
//! limit has rejected. A caller that stays within its limits therefore causes no extra store read.

use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, HiringId, MessageId, TaskId};
use muster_protocol::limits::rate_limiter::Rate;

use super::Core;
use crate::tasks::access::TaskRequester;

/// How often one credential is exempted for one task. A valid ending needs only one exemption.
/// This rate stops a client that keeps sending invalid endings, which leave the task open.
pub(crate) const EXEMPTIONS_PER_TASK: Rate = Rate::per_second(5, 20);

/// Identifies the task that a request would end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndingTarget {
    Task(TaskId),
    Hiring(HiringId),
    Handoff(MessageId),
    /// The open turns of a conversation. The id must be derived from the caller's identity.
    Conversation(ConversationId),
}

impl Core {
    /// Returns whether the target is an open task in which the caller takes part. If the store
    /// cannot tell, the result is `false`, and the caller is told to retry.
    pub async fn is_first_ending(
        &self,
        principal: &Principal,
        requester: TaskRequester<'_>,
        target: EndingTarget,
    ) -> bool {
        let Ok(Some(task_id)) = Box::pin(self.open_task_of(requester, target)).await else {
            return false;
        };

        let now_ms = self.environment.monotonic_ms();
        self.ending_exemptions
            .take((principal.credential, task_id), now_ms)
            .is_ok()
    }

    async fn open_task_of(
        &self,
        requester: TaskRequester<'_>,
        target: EndingTarget,
    ) -> Result<Option<TaskId>, Refusal> {
        let task_id = match target {
            EndingTarget::Task(task_id) => task_id,
            EndingTarget::Hiring(id) => self.store.hiring(id).await?.task,
            EndingTarget::Handoff(id) => self.store.handoff(id).await?.task,
            EndingTarget::Conversation(id) => {
                let conversation = self.conversations.get(id).await?;
                return Ok(conversation.open_turns.first().copied());
            }
        };

        let access = &self.tasks.access;
        let task = if matches!(requester, TaskRequester::EndUser(_)) {
            // An end user may also cancel some descendants of the user's own task.
            access
                .load_as_client_or_root_end_user(requester, task_id, |_, _| true)
                .await?
        } else {
            let (task, _roles) = access.load_with_roles(requester, task_id).await?;
            task
        };
        Ok((!task.status.is_final()).then_some(task_id))
    }
}
