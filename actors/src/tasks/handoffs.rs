//! Handoffs: preparing the task that comes with a `task_handoff` message, and handling the
//! recipient's answer.
//!
//! Accepting or declining settles the message. A decline is stored first and the stream's owner
//! then cancels the task; a sweep finishes the cancellation if a node crashes in between.
//!
//! Rejecting the message declines the handoff in the same transaction. So does its expiry without
//! an answer or any work, so a silent recipient cannot hold the sender's money forever. A recipient
//! that starts work without answering keeps the task.

use std::sync::Arc;

use muster_protocol::agents::agent::{AgentStatus, check_other};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId, TaskId};
use muster_protocol::cluster::feature::Feature;
use muster_protocol::messages::handoff::{Answer, Handoff, HandoffRequest, HandoffState};
use muster_protocol::messages::message::Verdict;
use muster_protocol::tasks::record::terms::HandoffStage;
use muster_protocol::tasks::record::{Ending, Task, TaskStatus};

use super::admission::Admission;
use super::announcer::{Announcer, publish_handoff, publish_verdict};
use super::children::Children;
use super::endings::Endings;
use super::factory::TaskFactory;
use super::files::TaskFiles;
use crate::context::Context;
use crate::ports::store::{Accepted, ChildOrigin, NewMessage, StoreError, if_found};
use crate::queues::Queues;

/// Declined handoffs whose tasks are cancelled in one round.
const CANCELLED_AT_ONCE: usize = 100;

pub struct Handoffs {
    pub(crate) context: Arc<Context>,
    pub(crate) announcer: Arc<Announcer>,
    pub(crate) endings: Arc<Endings>,
    pub(crate) task_files: Arc<TaskFiles>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) children: Arc<Children>,
    pub(crate) queues: Arc<Queues>,
}

impl Handoffs {
    /// Builds the task and handoff to be stored with a message.
    ///
    /// # Errors
    /// The payload is invalid; the recipient is the sender, is inactive or lacks a required
    /// capability; a referenced task is not the sender's; the price exceeds the sender's maximum.
    pub(crate) async fn prepare(&self, sent: &NewMessage) -> Result<(Task, Handoff), Refusal> {
        let message = &sent.message;
        let store = &self.context.store;
        let limits = &self.context.limits;
        check_other(message.from, message.to, "to_agent_id")?;
        let payload = message.payload.as_ref().ok_or(ErrorCode::Internal)?;
        let request = HandoffRequest::read(payload, limits)?;
        let sender = store.agent(message.from).await?;
        let recipient = store.agent(message.to).await?;
        if recipient.status != AgentStatus::Active {
            return Err(ErrorCode::AgentUnavailable.into());
        }

        request.check_recipient(&recipient.capabilities)?;
        let mut named = None;
        let mut parent = None;
        for (field, id) in request.tasks() {
            let task = self.task_of(message.from, field, id).await?;
            // Any other parent is only a label. A sender may hand off work that it has completed or
            // failed, but must not get around a budget that way.
            let has_ended = matches!(task.status, TaskStatus::Completed | TaskStatus::Failed);
            let spends_budget = request.price.is_some() && task.budget_root().is_some();
            if request.parent_task_id == Some(id)
                && task.provider == sender.id
                && (!has_ended || spends_budget)
            {
                parent = Some(id);
            }

            if request.task_id == Some(id) {
                named = Some(task);
            }
        }

        let new = request.new_task(recipient.id, named.as_ref(), limits)?;
        let mut task = self.factory.paid_ahead(&sender, new).await?;

        // A duplicate stores no task, and gets its receipt whatever has become of the parent and
        // its budget.
        if let Some(parent) = parent
            && self.context.upgrades.allows(Feature::PaidWork).await?
            && !self.is_duplicate(sent).await?
        {
            Box::pin(self.children.adopt(&sender, parent, &mut task)).await?;
            task.queue
                .iter_mut()
                .for_each(|record| record.handoff = Some(HandoffStage::Offered));
        }

        self.admission.require_price(&recipient, &task)?;
        self.task_files.attach_input(&task).await?;
        let mut handoff = request.handoff(
            message.id,
            task.id,
            sender.id,
            recipient.id,
            message.inserted_at,
        );

        if recipient.handlers.terms(&task.capability).handoffs {
            handoff.accept_for_handler(&mut task, limits);
        }
        Ok((task, handoff))
    }

    /// Loads a task that the agent is a party to. Any other task is reported as not found.
    async fn task_of(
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
        new: NewMessage,
        task: Task,
        handoff: Handoff,
    ) -> Result<Accepted, Refusal> {
        let store = &self.context.store;
        if task.parent().is_none() {
            return Ok(store.create_handoff(new, task, handoff).await?);
        }

        let origin = ChildOrigin::Handoff(Box::new((new.clone(), handoff)));
        let Err(refusal) = self.children.submit_adopted(task, origin).await else {
            return Ok(Accepted::New);
        };
        if !self.is_duplicate(&new).await? {
            return Err(refusal);
        }

        Ok(store
            .accept_messages(vec![new])
            .await?
            .pop()
            .ok_or(ErrorCode::Internal)?)
    }

    async fn is_duplicate(&self, new: &NewMessage) -> Result<bool, StoreError> {
        let Some((key, _)) = &new.once else {
            return Ok(false);
        };
        self.context
            .store
            .is_known(new.message.from, key.clone(), new.message.inserted_at)
            .await
    }

    /// Announces the task created by a handoff message. A child was announced by its batch.
    pub(crate) fn created(&self, task: &Task, handoff: &Handoff) {
        if handoff.accepted_at.is_some() {
            publish_verdict(
                &self.context.pubsub,
                handoff.from,
                handoff.message,
                &Verdict::Acknowledged,
            );
            publish_handoff(&self.context.pubsub, handoff, task);
        }

        if task.parent().is_none() {
            self.announcer.notify_created(task);
        }
    }

    /// Loads a message's handoff and its task. The caller must check authorisation.
    ///
    /// # Errors
    /// `not_found`: the message has no handoff.
    pub async fn of(&self, id: MessageId) -> Result<(Handoff, Task), Refusal> {
        let handoff = self.context.store.handoff(id).await?;
        let task = self.context.store.task(handoff.task).await?;
        Ok((handoff, task))
    }

    /// Stores and applies the recipient's answer. Returns whether it was the first.
    ///
    /// # Errors
    /// `handoff_not_active`: it already answered differently, or the task has ended.
    pub async fn answer(
        &self,
        id: MessageId,
        answer: Answer,
        by: Option<AgentId>,
    ) -> Result<bool, Refusal> {
        let now = self.context.environment.now();
        let (_, task) = self.of(id).await?;
        let changed = match self
            .context
            .store
            .answer_handoff(id, answer.clone(), now)
            .await
        {
            Ok(changed) => changed,
            Err(StoreError::Conflict) => {
                // The conflicting change is committed by now.
                let (handoff, task) = self.of(id).await?;
                handoff.answered(&answer, &task, now)?;
                return Err(ErrorCode::Overloaded.into());
            }
            Err(error) => return Err(error.into()),
        };

        match (answer, &changed) {
            (Answer::Accept, Some(handoff)) => {
                publish_handoff(&self.context.pubsub, handoff, &task);
                self.queues.hints.provider_named(handoff.to);
            }
            (Answer::Accept, None) => {}
            (Answer::Decline(_), _) => {
                self.cancel(&self.context.store.handoff(id).await?, by)
                    .await?
            }
        }

        Ok(changed.is_some())
    }

    /// Cancels a declined handoff's task, which refunds the escrow.
    async fn cancel(&self, handoff: &Handoff, by: Option<AgentId>) -> Result<(), Refusal> {
        // A queue would cancel the task whoever its provider is by now.
        let task = if_found(self.context.store.task_without_input(handoff.task).await)?;
        if task.is_some_and(|task| task.provider != handoff.to) {
            return Ok(self
                .context
                .store
                .handoff_cancelled(handoff.message)
                .await?);
        }

        let ending = Ending::cancelled(handoff.reason.as_deref());
        match self
            .endings
            .finish(handoff.task, ending, by, Some(handoff.to))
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
            .handoff_cancelled(handoff.message)
            .await
            .map_err(Refusal::from)
    }

    /// Ends the task of an accepted handoff.
    ///
    /// # Errors
    /// `handoff_not_active`: it was not accepted, or the task has ended; a document is too large.
    pub async fn finish(
        &self,
        id: MessageId,
        ending: Ending,
        by: Option<AgentId>,
    ) -> Result<(Handoff, Task), Refusal> {
        let (handoff, task) = self.of(id).await?;
        handoff.must_be(HandoffState::Accepted, &task)?;
        match self
            .endings
            .finish(handoff.task, ending, by, Some(handoff.to))
            .await
        {
            Ok(task) => Ok((handoff, task)),
            Err(refusal) if refusal.code == ErrorCode::TaskNotActive => {
                let (handoff, task) = self.of(id).await?;
                handoff.must_be(HandoffState::Accepted, &task)?;
                Err(refusal)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Cancels the tasks of declined handoffs whose node crashed before doing so.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        let declined = self
            .context
            .store
            .handoffs_to_cancel(CANCELLED_AT_ONCE)
            .await?;
        for id in declined {
            let (handoff, _) = self.of(id).await?;
            self.cancel(&handoff, Some(handoff.to)).await?;
        }
        Ok(())
    }
}
