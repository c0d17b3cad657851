//! Decides whether a request that is over a rate limit may run anyway, because the request ends a
//! task. An *ending* completes, fails or cancels a task. A rejected ending would throw away
//! finished work, or would leave unwanted work running.
//!
//! Every protocol first applies its rate limit, and asks this module only about an ending that the
//! limit has rejected. A caller that stays within its limits therefore causes no extra store read.

use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, CredentialId, HiringId, MessageId, TaskId};
use muster_protocol::limits::rate_limiter::Rate;

use super::Core;
use crate::tasks::access::TaskRequester;

/// How often one credential is exempted for one task. A valid ending needs only one exemption.
/// This rate stops a client that keeps sending invalid endings, which leave the task open.
pub(crate) const EXEMPTIONS_PER_TASK: Rate = Rate::per_second(5, 20);

/// How many store lookups one credential may waste, for example on unknown tasks. Beyond this rate,
/// an ending gets no lookup and no exemption. A lookup that leads to an exemption is not wasted.
pub(crate) const WASTED_LOOKUPS_PER_CREDENTIAL: Rate = Rate::per_second(50, 500);

/// For this long after a task has ended, a lookup by one of the task's parties counts towards
/// [`EXEMPTIONS_PER_TASK`], and is not wasted while that rate allows it. The reason is that correct
/// callers send late endings too. For example, a worker may complete a task just as the client
/// cancels it.
const LATE_ENDING_MS: i64 = 60_000;

/// Identifies the task that a request would end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndingTarget {
    Task(TaskId),
    Hiring(HiringId),
    Handoff(MessageId),
    /// The open turns of a conversation. The id must be derived from the caller's identity.
    Conversation(ConversationId),
}

/// A store lookup in progress. If the lookup was wasted, dropping this value charges the
/// credential, so an abandoned request pays too. The credential is not charged in advance, because
/// a large batch of concurrent valid endings would then be rejected.
struct Lookup<'a> {
    core: &'a Core,
    credential: CredentialId,
    is_wasted: bool,
}

impl Drop for Lookup<'_> {
    fn drop(&mut self) {
        if self.is_wasted {
            let now_ms = self.core.environment.monotonic_ms();
            self.core
                .wasted_ending_lookups
                .charge(self.credential, 1, now_ms);
        }
    }
}

impl Core {
    /// Returns whether the target is an open task in which the caller takes part. If the store
    /// cannot tell, or the credential has wasted too many lookups, the result is `false`, and the
    /// caller is told to retry.
    pub async fn is_first_ending(
        &self,
        principal: &Principal,
        requester: TaskRequester<'_>,
        target: EndingTarget,
    ) -> bool {
        let credential = principal.credential;
        let now_ms = self.environment.monotonic_ms();
        if self.wasted_ending_lookups.remaining(&credential, now_ms) == 0 {
            return false;
        }

        let mut lookup = Lookup {
            core: self,
            credential,
            is_wasted: true,
        };
        let (task_id, is_open) = match Box::pin(self.current_task_of(requester, target)).await {
            Ok(Some(found)) => found,
            Ok(None) => return false,
            Err(refusal) => {
                // A failure of the store is not the caller's fault.
                lookup.is_wasted = !refusal.code.retryable();
                return false;
            }
        };

        let now_ms = self.environment.monotonic_ms();
        let exemption = self.ending_exemptions.take((credential, task_id), now_ms);
        lookup.is_wasted = exemption.is_err();
        is_open && exemption.is_ok()
    }

    /// Returns the caller's task, and whether the task is open. The result is `None` if the task
    /// ended more than [`LATE_ENDING_MS`] ago.
    async fn current_task_of(
        &self,
        requester: TaskRequester<'_>,
        target: EndingTarget,
    ) -> Result<Option<(TaskId, bool)>, Refusal> {
        let task_id = match target {
            EndingTarget::Task(task_id) => task_id,
            EndingTarget::Hiring(id) => self.store.hiring(id).await?.task,
            EndingTarget::Handoff(id) => self.store.handoff(id).await?.task,
            EndingTarget::Conversation(id) => {
                let conversation = self.conversations.get(id).await?;
                return Ok(conversation.open_turns.first().map(|turn| (*turn, true)));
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

        let is_open = !task.status.is_final();
        let now = self.environment.now();
        let has_just_ended = task
            .ended_at
            .is_some_and(|ended_at| now.ms_since(ended_at) < LATE_ENDING_MS);
        Ok((is_open || has_just_ended).then_some((task_id, is_open)))
    }
}
