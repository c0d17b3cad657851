//! Retries a failed or cancelled task. The retry is a new task that inherits the finished steps of
//! the original. A request can set `from` to the first step that should run again.
//!
//! A conversation's turns form a tree. A *branch* is one path through that tree, and the *head* is
//! the last turn of the current branch.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::conversation::{FollowingTurns, NewTurn};
use muster_protocol::conversations::request::{TurnBusyPolicy, TurnInput};
use muster_protocol::tasks::finish_requests::CancelRequest;
use muster_protocol::tasks::record::budget::{BUDGET_SPENT, Budget};
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::payment::{Payment, RequestHash};
use muster_protocol::tasks::record::prerequisite::Prerequisite;
use muster_protocol::tasks::record::{
    NOBODY, Task, TaskReader, TaskStatus, error_type, underlying_error,
};
use muster_protocol::tasks::steps::retry::RetryRequest;
use muster_store::StoreError;

use super::access::{TaskAccess, TaskInspector};
use super::admission::TaskAdmission;
use super::cancellation::TaskCancellation;
use super::continuation::{EarlierWork, TaskContinuation};
use super::factory::{CreatedTask, TaskFactory};
use super::retry_checks::RetryChecks;
use super::submitter::Submitter;
use crate::context::Context;
use crate::queues::{Submission, Submissions};

/// Replaces the reasons why a retry needs `from`, because they name a seller's steps, children and cleanups.
const CANNOT_CONTINUE_HIDDEN_WORK: &str = "is required for this retry, because the provider cannot continue \
    where it stopped. Set `from` to \"start\" to run the whole task again, which may repeat its effects";

const fn may_be_retried(task: &Task) -> bool {
    matches!(task.status, TaskStatus::Failed | TaskStatus::Cancelled)
}

pub struct TaskRetries {
    pub(crate) context: Arc<Context>,
    pub(crate) submissions: Arc<Submissions>,
    pub(crate) admission: Arc<TaskAdmission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) continuation: Arc<TaskContinuation>,
    pub(crate) submitter: Arc<Submitter>,
    pub(crate) checks: Arc<RetryChecks>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) cancellation: Arc<TaskCancellation>,
}

impl TaskRetries {
    /// Submits a task again with the same content and options. The retry of a conversation turn
    /// becomes a new branch of the conversation.
    ///
    /// A request can name a step to restart at (`from`). Without `from`, the same task is never
    /// retried twice, because the second retry would repeat the work of the first. A repeated
    /// request returns the existing retry instead. If that retry has failed too, the request
    /// creates a retry of the failed retry.
    ///
    /// `inspector` is whoever asks for the retry. Only somebody who may see the steps can choose one.
    ///
    /// # Errors
    /// Fails if the task is not failed, cancelled or held, if `from` does not match the task's
    /// steps, if another retry of the same work is open, or for the same reasons as `Submitter::create`.
    pub async fn retry(
        &self,
        client: &Agent,
        inspector: TaskInspector,
        original: Task,
        request: &RetryRequest,
        key: Option<RequestHash>,
    ) -> Result<CreatedTask, Refusal> {
        if original.current_hold().is_some() {
            return Box::pin(self.retry_held(client, inspector, original, request, key)).await;
        }
        if !may_be_retried(&original) {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                original.status.as_str(),
            ));
        }

        if request.from.is_some() {
            let created = self.retry_from(client, inspector, original, request, key);
            let refusal = match Box::pin(created).await {
                Ok(created) => return Ok(created),
                Err(refusal) => refusal,
            };
            let task = Box::pin(self.admission.earlier_task_or(key, refusal)).await?;
            return Ok(CreatedTask {
                task,
                existed: true,
            });
        }

        let requested_id = original.id;
        let newest = self.current_retry(original).await?;
        let id = newest.id;
        if !may_be_retried(&newest) {
            return Ok(CreatedTask {
                task: newest,
                existed: true,
            });
        }

        // Derive the idempotency key from the task's id, so that concurrent requests create only
        // one retry. The prefix must not change, because stored retries have this key.
        let key = hash(&[b"bulk retry", id.as_bytes()]);
        let has_records = newest.has_cleanups()
            || newest.queue.replay.is_some()
            || newest.queue.links.has_children;
        let is_work_hidden = has_records && !self.access.may_see_work(&newest, inspector).await?;
        Box::pin(self.create(client, newest, request, Some(key))).await.map_err(|mut refusal| {
            if is_work_hidden && refusal.field.as_deref() == Some("from") {
                refusal = Refusal::field(ErrorCode::InvalidPayload, "from", CANNOT_CONTINUE_HIDDEN_WORK);
            }

            // If the error asks the client to retry with `from`, also tell the client to use the
            // newest retry for that. Retrying the original task would repeat the steps that its
            // retries have completed.
            // An error about a failed undo already names the task to retry.
            let names_task = refusal.message_or_default().contains(&requested_id.to_string());
            if id != requested_id && refusal.field.as_deref() == Some("from") && !names_task {
                refusal.message = refusal.message.map(|text| {
                    format!(
                        "{text}. Your task was already retried as {id}, so send further retry requests to \
                         {id}"
                    )
                });
            }
            refusal
        })
    }

    /// Cancels a held task, and retries it. The request is checked first as far as possible, so that
    /// a mistake in it leaves the task held.
    async fn retry_held(
        &self,
        client: &Agent,
        inspector: TaskInspector,
        held: Task,
        request: &RetryRequest,
        key: Option<RequestHash>,
    ) -> Result<CreatedTask, Refusal> {
        if request.from.is_none() {
            let message = "is required, because the task is held. Wait until it continues, release it, or set \
                `from` to cancel it and run it again from that step";
            return Err(Refusal::field(ErrorCode::InvalidPayload, "from", message));
        }
        if let Some(parent) = held.parent()
            && self.checks.is_open(parent).await?
        {
            let message = "a held child cannot be retried, because its cancellation would fail its parent. \
                Release the child, or cancel the parent and retry that";
            return Err(Refusal::with_message(ErrorCode::TaskNotActive, message));
        }

        self.checks.check_task(&held).await?;
        if self.access.may_see_work(&held, inspector).await? {
            self.continuation
                .load(&held)
                .await?
                .check_retry_after_cancellation(request)?;
        } else {
            request.for_hidden_steps()?;
        }

        let cancelling = self
            .cancellation
            .cancel_authorized(None, &held, CancelRequest::default());
        let cancelled = Box::pin(cancelling).await?;
        let original = self.context.store.task(cancelled.id).await?;
        let retry = Box::pin(self.retry_from(client, inspector, original, request, key)).await;
        retry.map_err(|mut refusal| {
            let cause = refusal.message_or_default().trim_end_matches('.');
            refusal.message = Some(format!("{cause}. The held task has been cancelled"));
            refusal
        })
    }

    /// Creates a retry whose request has a `from`.
    async fn retry_from(
        &self,
        client: &Agent,
        inspector: TaskInspector,
        original: Task,
        request: &RetryRequest,
        key: Option<RequestHash>,
    ) -> Result<CreatedTask, Refusal> {
        let request = if self.access.may_see_work(&original, inspector).await? {
            request.clone()
        } else {
            request.for_hidden_steps()?
        };
        Box::pin(self.create(client, original, &request, key)).await
    }

    /// Returns the task's newest retry, or the task itself if it has none.
    async fn current_retry(&self, task: Task) -> Result<Task, Refusal> {
        let Some(id) = self.context.store.current_retry(task.id).await? else {
            return Ok(task);
        };

        let reason = match self.context.store.task(id).await {
            Ok(retry) if retry.client == task.client => return Ok(retry),
            Ok(_) => "belongs to another agent",
            Err(StoreError::NotFound) => "was deleted",
            Err(error) => return Err(error.into()),
        };

        let message = format!(
            "is required, because the latest retry of this task ({id}) {reason}. Set `from` to \
             the first step that should run again"
        );
        Err(Refusal::field(ErrorCode::InvalidPayload, "from", message))
    }

    /// Builds and stores the retry of `original`. The retry is checked and paid for like a new
    /// task, and inherits the original's step records. It is stored as a new branch of the
    /// conversation, as a child of the original's parent, or as a top-level task.
    async fn create(
        &self,
        client: &Agent,
        original: Task,
        request: &RetryRequest,
        key: Option<RequestHash>,
    ) -> Result<CreatedTask, Refusal> {
        let record = &original.queue;
        Box::pin(self.checks.check_task(&original)).await?;
        let earlier = Box::pin(self.continuation.load(&original)).await?;
        if request.from.is_none() {
            Box::pin(self.check_can_continue(&earlier)).await?;
        }
        let parent = self.checks.parent_to_join(&original).await?;
        // A child or a cleanup may have its own client as its provider. `load_optional_provider`
        // would reject such a provider, so handle that case separately.
        let named_provider = match record
            .options
            .policy
            .has_named_provider
            .then_some(original.provider)
        {
            Some(provider)
                if provider == client.id && (parent.is_some() || original.cleanup().is_some()) =>
            {
                Some(client.clone())
            }
            provider => {
                self.admission
                    .load_optional_provider(client, provider)
                    .await?
            }
        };

        if let Some(agreement) = record.agreement {
            Box::pin(self.admission.load_agreement(client, agreement)).await?;
        }

        let payment = self
            .admission
            .payment_for_request(named_provider.as_ref(), client, &original.payment_request())
            .await?;
        let payment = Payment {
            request_hash: key,
            ..payment
        };

        let now = self.context.environment.now();
        let id = self.factory.new_id(now);
        let mut task = Task {
            client: client.id,
            client_owner: client.owner,
            provider: named_provider
                .as_ref()
                .map_or(NOBODY, |named_provider| named_provider.id),
            payment,
            hiring: None,
            queue: record.for_retry(original.id, original.created_at, now),
            ..original.clone().retry(id, now)
        };

        if parent.is_some() {
            let renewed_budget = self.renewed_budget(&original).await?;
            let options = &mut task.queue.options;
            options.budget = options.budget.take().or(renewed_budget);
        } else if original.parent().is_some() {
            task.queue.links = TaskLinks {
                has_chat_input: record.links.has_chat_input,
                ..TaskLinks::default()
            };
        }

        self.factory
            .admit_to_queue(&mut task, named_provider.as_ref())
            .await?;
        if let Some(named_provider) = &named_provider {
            self.admission.require_price(named_provider, &task)?;
        }

        let (mut submission, copied_bytes) =
            self.continuation.prepare(task, &earlier, request).await?;
        submission.is_requested_retry = true;
        if let Some(failure) = submission
            .task
            .prerequisite()
            .and_then(Prerequisite::undo_failure)
        {
            let message = format!("is required for this retry, because {failure}");
            return Err(Refusal::field(ErrorCode::InvalidPayload, "from", message));
        }
        if request.from.is_some() {
            Box::pin(
                self.checks
                    .check_callback_urls(&original, submission.inheritance.as_deref()),
            )
            .await?;
        } else {
            let inheritance = submission.inheritance.as_deref();
            Box::pin(self.checks.check_approvals(&original, inheritance)).await?;
        }

        let retry = match (original.conversation_if_turn(), parent) {
            (Some(_), _) => Box::pin(self.submit_as_branch(submission, &original)).await?,
            (None, Some(parent)) => Box::pin(self.submit_as_child(submission, parent)).await?,
            (None, None) => self.submitter.submit(submission).await?,
        };

        // Count the copied bytes against the storage quota only now that the retry is stored. While
        // the retry is being stored, the owner's usage may be recounted, which would discard any
        // bytes that were added before.
        self.context.quotas.add(retry.client_owner, copied_bytes);

        Ok(CreatedTask {
            existed: retry.id != id,
            task: retry,
        })
    }

    /// Rejects a retry without `from` that would skip or repeat some of the `earlier` work.
    async fn check_can_continue(&self, earlier: &EarlierWork<'_>) -> Result<(), Refusal> {
        let Some(obstacle) = self.continuation.obstacle_to_continuing(earlier).await? else {
            return Ok(());
        };

        let message = format!(
            "is required for this retry, because the task {obstacle}. To run the work again, set `from` to \
             \"start\" or to a step"
        );
        Err(Refusal::field(ErrorCode::InvalidPayload, "from", message))
    }

    /// Returns a fresh budget for a retried child, if it needs one.
    ///
    /// The retry normally shares the budget of an ancestor. If the child failed because that budget
    /// was spent, and the ancestor has ended, nobody can raise the budget any more. The retry then
    /// gets its own budget with the same amounts.
    async fn renewed_budget(&self, original: &Task) -> Result<Option<Budget>, Refusal> {
        let was_stopped = original
            .error
            .as_ref()
            .and_then(|error| error_type(&underlying_error(error)))
            .is_some_and(|kind| kind == BUDGET_SPENT);
        if !was_stopped {
            return Ok(None);
        }
        let Some(budget_task_id) = original
            .budget_task_id()
            .filter(|root| *root != original.id)
        else {
            return Ok(None);
        };

        let budget_task = self
            .context
            .store
            .task_without_input(budget_task_id)
            .await?;
        if !budget_task.status.is_final() {
            return Ok(None);
        }
        let Some((budget, waits)) = budget_task.budget() else {
            return Ok(None);
        };

        // The same error is also used when a task reaches a spending limit that its owner has set
        // in a rule. Check that the cause really was this budget.
        let used = self
            .context
            .store
            .task_usage(budget_task.id, true, TaskReader::Operator)
            .await?
            .tree;
        Ok(budget.is_spent(&used, waits).then(|| budget.clone()))
    }

    async fn submit_as_child(
        &self,
        mut submission: Submission,
        parent: TaskId,
    ) -> Result<Task, Refusal> {
        self.admission.admit(&submission.task).await?;
        let submissions = &self.submissions;
        let result = submissions
            .submit_retried_child(parent, &mut submission)
            .await;

        match (result, submission.task.payment.request_hash) {
            (Err(refusal), Some(key)) if refusal.code == ErrorCode::IdempotencyMismatch => {
                Ok(self.context.store.task_of_request(key).await?)
            }
            (added, _) => added.map(|()| Arc::unwrap_or_clone(submission.task)),
        }
    }

    async fn submit_as_branch(
        &self,
        submission: Submission,
        original: &Task,
    ) -> Result<Task, Refusal> {
        let links = &original.queue.links;
        let id = links.conversation.ok_or(ErrorCode::Internal)?;
        let conversation = self
            .context
            .store
            .conversation(id)
            .await?
            .ok_or(ErrorCode::NotFound)?;
        self.admission.admit(&submission.task).await?;

        // A turn's idempotency key is stored with its conversation instead of its payment.
        let key = submission
            .task
            .payment
            .request_hash
            .and_then(|key| key.first_chunk().copied());
        let payment = Payment {
            request_hash: None,
            ..submission.task.payment
        };
        let task = Arc::new(Task {
            payment,
            ..Task::clone(&submission.task)
        });

        // The followers are the turns that come after the original turn on the current branch.
        let followers = match conversation.head {
            Some(head) => self
                .context
                .store
                .first_follower(original.id, head)
                .await?
                .map(|first| FollowingTurns { first, head }),
            None => None,
        };

        let turn = NewTurn {
            previous: Some(links.previous),
            followers,
            has_context: TurnInput::from_task(original).context.is_some(),
            key,
            message_id: self.context.store.message_id_of_turn(original.id).await?,
            ..NewTurn::new(
                Submission { task, ..submission }.job(),
                conversation,
                TurnBusyPolicy::Reject,
            )
        };

        let (placement, added_task) = self.submissions.submit_turn(turn).await.map_err(|mut refusal| {
            if refusal.code == ErrorCode::ConversationBusy {
                refusal.message.get_or_insert(
                    "another turn is open in this conversation. Retry after that turn has ended, or stop the conversation first".into(),
                );
            }
            refusal
        })?;

        match placement.repeated() {
            Some(earlier) => Ok(self.context.store.task(earlier).await?),
            None => Ok(Arc::unwrap_or_clone(added_task.ok_or(ErrorCode::Internal)?)),
        }
    }
}
