//! A handoff is a `task_handoff` message that offers a task to another agent. This module prepares
//! the task, and handles the recipient's decision to accept or decline it.
//!
//! Accepting a handoff also acknowledges its message, and declining it rejects the message. When
//! the recipient declines, the decision is stored first, and the task is cancelled afterwards. If a
//! node crashes in between, a periodic job completes the cancellation.
//!
//! Conversely, rejecting the message declines the handoff. The handoff is also declined if the
//! message expires, so that a recipient that never responds cannot tie up the sender's money
//! forever. However, a recipient that has already accepted the handoff or started work keeps the
//! task.

use std::sync::Arc;

use muster_protocol::agents::agent::{Agent, AgentStatus, check_not_self};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId, TaskId};
use muster_protocol::messages::handoff::{Handoff, HandoffRequest, HandoffResponse, HandoffState};
use muster_protocol::messages::message::MessageVerdict;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};
use muster_store::StoreError;
use muster_store::types::{ChildOrigin, MessageAcceptance, MessageToStore};

use super::admission::TaskAdmission;
use super::announcer::{TaskAnnouncer, publish_handoff, publish_message_status};
use super::children::ChildTasks;
use super::completion::TaskCompletion;
use super::factory::TaskFactory;
use super::files::TaskFiles;
use crate::context::Context;
use crate::queues::Queues;

/// How many tasks of declined handoffs one run of the periodic job cancels.
const CANCELLATIONS_PER_SWEEP: usize = 100;

/// Rejects a client's handoff of its own open order, because both tasks could run and be paid for. A
/// provider that hands off its task only delegates the work.
fn check_may_copy(original: &Task, sender: AgentId) -> Result<(), Refusal> {
    if original.provider == sender || original.status.is_final() {
        return Ok(());
    }

    Err(Refusal::field(
        ErrorCode::InvalidPayload,
        "payload.task_id",
        "names a task that is still open, so the work could be done and paid for twice. Cancel that task \
         before you hand it off, or reassign it instead",
    ))
}

pub struct Handoffs {
    pub(crate) context: Arc<Context>,
    pub(crate) announcer: Arc<TaskAnnouncer>,
    pub(crate) completion: Arc<TaskCompletion>,
    pub(crate) task_files: Arc<TaskFiles>,
    pub(crate) admission: Arc<TaskAdmission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) children: Arc<ChildTasks>,
    pub(crate) queues: Arc<Queues>,
}

impl Handoffs {
    /// Builds the task and the handoff that are stored together with a message.
    ///
    /// # Errors
    /// Fails if:
    /// * The payload is invalid.
    /// * The recipient is the sender, is inactive or lacks a required capability.
    /// * The payload refers to a task that is not the sender's, or copies the sender's open order.
    /// * The price exceeds the sender's maximum.
    /// * The sender's owner has too many open tasks.
    pub(crate) async fn prepare(
        &self,
        new_message: &MessageToStore,
    ) -> Result<(Task, Handoff), Refusal> {
        let message = &new_message.message;
        let store = &self.context.store;
        let limits = &self.context.limits;
        check_not_self(message.from, message.to, "to_agent_id")?;
        let payload = message.payload.as_ref().ok_or(ErrorCode::Internal)?;
        let request = HandoffRequest::parse(payload, limits)?;
        let sender = store.agent(message.from).await?;
        let recipient = store.agent(message.to).await?;
        if recipient.status != AgentStatus::Active {
            return Err(ErrorCode::AgentUnavailable.into());
        }

        request.check_recipient(&recipient.capabilities)?;
        let mut referenced_task = None;
        let mut parent = None;
        for (field, id) in request.referenced_tasks() {
            let task = self.load_own_task(message.from, field, id).await?;
            // The handoff can name a parent task. The new task becomes a real child only if the
            // sender is the agent that runs the parent, and the parent has not completed or failed.
            // If the parent has ended, `parent_task_id` is only a label.
            //
            // There is one exception. If the handoff has a price and the parent has a budget, the
            // task must become a child, and is therefore rejected if the parent has ended. The
            // sender could otherwise avoid the budget by ending the parent first.
            let has_ended = matches!(task.status, TaskStatus::Completed | TaskStatus::Failed);
            let spends_budget = request.price.is_some() && task.budget_task_id().is_some();
            if request.parent_task_id == Some(id) {
                if task.provider == sender.id && (!has_ended || spends_budget) {
                    parent = Some(id);
                } else if !task.status.is_final() {
                    return Err(Refusal::field(
                        ErrorCode::InvalidPayload,
                        "payload.parent_task_id",
                        "only a task's worker can give it children. Remove the field, or send the \
                         handoff from that worker",
                    ));
                }
            }

            if request.task_id == Some(id) {
                referenced_task = Some(task);
            }
        }

        if let (Some(original), None) = (&referenced_task, &request.task) {
            check_may_copy(original, sender.id)?;
        }

        let task_request = request.new_task(recipient.id, referenced_task.as_ref(), limits)?;
        let mut task = self
            .factory
            .build_for_handoff(&sender, task_request)
            .await?;

        // Skip the checks on the parent and its budget if the message is a duplicate. A duplicate
        // creates no task, and its sender must get the original receipt even if those checks would
        // fail now.
        if let Some(parent) = parent
            && !self.is_duplicate(new_message).await?
        {
            Box::pin(self.children.adopt(&sender, parent, &mut task)).await?;
        }

        // The deadline must not end an offer that the recipient may still answer.
        task.queue.options.policy.deadline_at = self.factory.default_deadline(message.expires_at);

        // The price may have risen, or the quota filled, since the original of a duplicate was
        // accepted.
        if let Err(refusal) = self.admit(&recipient, &mut task).await
            && !self.is_duplicate(new_message).await?
        {
            return Err(refusal);
        }

        self.task_files.attach_input(&task).await?;
        let context = request.context.as_ref();
        Box::pin(self.task_files.hold_context(&task, context)).await?;

        let mut handoff = request.into_handoff(
            message.id,
            task.id,
            sender.id,
            recipient.id,
            message.inserted_at,
        );

        // The recipient's handler for this capability has opted to accept handoffs automatically.
        if recipient.handlers.options_for(&task.capability).handoffs {
            handoff.accept_for_handler(&mut task, limits);
        }
        Ok((task, handoff))
    }

    async fn admit(&self, recipient: &Agent, task: &mut Task) -> Result<(), Refusal> {
        self.admission.require_price(recipient, task)?;
        self.factory.admit_to_queue(task, Some(recipient)).await
    }

    /// Loads a task whose client or provider is the agent. Any other task is reported as not found.
    async fn load_own_task(
        &self,
        agent: AgentId,
        field: &'static str,
        id: TaskId,
    ) -> Result<Task, Refusal> {
        match self.context.store.task(id).await {
            Ok(task) if [task.client, task.provider].contains(&agent) => Ok(task),
            Ok(_) | Err(StoreError::NotFound) => Err(Refusal::field(
                ErrorCode::NotFound,
                field,
                "the task does not exist, or it is not yours",
            )),
            Err(error) => Err(error.into()),
        }
    }

    /// Stores a message with its handoff and task in one transaction, unless it is a duplicate.
    pub(crate) async fn store(
        &self,
        new_message: MessageToStore,
        task: Task,
        handoff: Handoff,
    ) -> Result<MessageAcceptance, Refusal> {
        let store = &self.context.store;
        if task.parent().is_none() {
            return Ok(store.create_handoff(new_message, task, handoff).await?);
        }

        let origin = ChildOrigin::Handoff(Box::new((new_message.clone(), handoff)));
        let Err(refusal) = self.children.submit_adopted(task, origin).await else {
            return Ok(MessageAcceptance::New);
        };
        if !self.is_duplicate(&new_message).await? {
            return Err(refusal);
        }

        Ok(store
            .accept_messages(vec![new_message])
            .await?
            .pop()
            .ok_or(ErrorCode::Internal)?)
    }

    async fn is_duplicate(&self, new_message: &MessageToStore) -> Result<bool, StoreError> {
        let Some((key, _)) = &new_message.idempotency else {
            return Ok(false);
        };
        self.context
            .store
            .is_message_key_used(
                new_message.message.from,
                key.clone(),
                new_message.message.inserted_at,
            )
            .await
    }

    /// Announces the task that a handoff message has created. A child task is skipped, because the
    /// queue has already announced it.
    pub(crate) fn announce_created(&self, task: &Task, handoff: &Handoff) {
        if handoff.accepted_at.is_some() {
            publish_message_status(
                &self.context.pubsub,
                handoff.from,
                handoff.message,
                &MessageVerdict::Acknowledged,
            );
            publish_handoff(&self.context.pubsub, handoff, task);
        }

        if task.parent().is_none() {
            self.announcer.notify_created(task);
            self.announcer.notify_queues(task, None);
        }
    }

    /// Loads a message's handoff and its task. The caller must check authorization.
    ///
    /// # Errors
    /// Fails with `not_found` if the message has no handoff.
    pub async fn load_with_task(&self, id: MessageId) -> Result<(Handoff, Task), Refusal> {
        let handoff = self.context.store.handoff(id).await?;
        let task = self.context.store.task(handoff.task).await?;
        Ok((handoff, task))
    }

    /// Stores and applies the recipient's decision. Returns `false` if the same decision was
    /// already stored.
    ///
    /// # Errors
    /// Fails with `handoff_not_active` if the recipient has already decided differently, or if the
    /// task has ended.
    pub async fn answer(
        &self,
        id: MessageId,
        answer: HandoffResponse,
        acting_agent: Option<AgentId>,
    ) -> Result<bool, Refusal> {
        let now = self.context.environment.now();
        let (_, task) = self.load_with_task(id).await?;
        let changed = match self
            .context
            .store
            .answer_handoff(id, answer.clone(), now)
            .await
        {
            Ok(changed) => changed,
            Err(StoreError::Conflict) => {
                // The conflicting change has been committed by now, so reload the handoff to report
                // the precise error.
                let (handoff, task) = self.load_with_task(id).await?;
                handoff.with_response(&answer, &task, now)?;
                return Err(ErrorCode::Overloaded.into());
            }
            Err(error) => return Err(error.into()),
        };

        match (answer, &changed) {
            (HandoffResponse::Accept, Some(handoff)) => {
                publish_handoff(&self.context.pubsub, handoff, &task);
                self.queues.hints.task_addressed_to(handoff.to);
            }
            (HandoffResponse::Accept, None) => {}
            (HandoffResponse::Decline(_), _) => {
                self.cancel(&self.context.store.handoff(id).await?, acting_agent)
                    .await?
            }
        }

        Ok(changed.is_some())
    }

    /// Cancels a declined handoff's task, which refunds the escrow.
    async fn cancel(
        &self,
        handoff: &Handoff,
        acting_agent: Option<AgentId>,
    ) -> Result<(), Refusal> {
        let outcome = TaskOutcome::cancelled(handoff.reason.as_deref());
        match self
            .completion
            .finish(handoff.task, outcome, acting_agent, Some(handoff.to))
            .await
        {
            Ok(_) => {}
            // The task has already ended, possibly by an earlier call, or was reassigned.
            Err(refusal)
                if matches!(
                    refusal.code,
                    ErrorCode::TaskNotActive | ErrorCode::NotFound | ErrorCode::Unauthorized
                ) => {}
            Err(refusal) => return Err(refusal),
        }

        self.context
            .store
            .mark_handoff_cancelled(handoff.message)
            .await
            .map_err(Refusal::from)
    }

    /// Ends the task of an accepted handoff.
    ///
    /// # Errors
    /// Fails with `handoff_not_active` if the handoff was not accepted or the task has ended. Also
    /// fails if the output or error is too large.
    pub async fn finish(
        &self,
        id: MessageId,
        outcome: TaskOutcome,
        acting_agent: Option<AgentId>,
    ) -> Result<(Handoff, Task), Refusal> {
        let (handoff, task) = self.load_with_task(id).await?;
        handoff.require_state(HandoffState::Accepted, &task)?;
        match self
            .completion
            .finish(handoff.task, outcome, acting_agent, Some(handoff.to))
            .await
        {
            Ok(task) => Ok((handoff, task)),
            Err(refusal) if refusal.code == ErrorCode::TaskNotActive => {
                let (handoff, task) = self.load_with_task(id).await?;
                handoff.require_state(HandoffState::Accepted, &task)?;
                Err(refusal)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Cancels the tasks that are still open although their handoff was declined. This happens if a
    /// node crashes after storing the decline, and before cancelling the task.
    pub async fn cancel_declined(&self) -> Result<(), Refusal> {
        let declined = self
            .context
            .store
            .handoffs_to_cancel(CANCELLATIONS_PER_SWEEP)
            .await?;
        for id in declined {
            let (handoff, _) = self.load_with_task(id).await?;
            self.cancel(&handoff, Some(handoff.to)).await?;
        }
        Ok(())
    }
}
