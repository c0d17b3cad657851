//! Retries a failed or cancelled task as a new one, which takes over the steps that have finished.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::conversation::{Followers, NewTurn};
use muster_protocol::conversations::request::{IfBusy, TurnInput};
use muster_protocol::tasks::record::links::Links;

use muster_protocol::tasks::record::budget::{BUDGET_SPENT, Budget};

use muster_protocol::tasks::record::payment::{Payment, RequestHash};
use muster_protocol::tasks::record::terms::QueueRecord;
use muster_protocol::tasks::record::{NOBODY, Task, TaskStatus, cause_of, error_type};
use muster_protocol::tasks::steps::retry::RetryRequest;

use super::admission::Admission;
use super::continuation::Continuation;
use super::factory::{Created, TaskFactory};
use super::retry_checks::RetryChecks;
use super::submitter::Submitter;

use crate::context::Context;
use crate::ports::store::StoreError;
use crate::queues::{Submission, Submissions};

const fn may_be_retried(task: &Task) -> bool {
    matches!(task.status, TaskStatus::Failed | TaskStatus::Cancelled)
}

pub struct Retries {
    pub(crate) context: Arc<Context>,
    pub(crate) submissions: Arc<Submissions>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) continuation: Arc<Continuation>,
    pub(crate) submitter: Arc<Submitter>,
    pub(crate) checks: Arc<RetryChecks>,
}

impl Retries {
    /// Resubmits a task with the same content and terms. A turn's retry is a new branch beside it.
    ///
    /// Without `from`, a task that already has a retry gets no second one, which would repeat that
    /// retry's steps. The call returns the existing retry, or retries that one if it has failed
    /// too.
    ///
    /// # Errors
    /// The task has another status, or `from` does not fit its steps; otherwise as for
    /// `Submitter::create`.
    pub async fn retry(
        &self,
        client: &Agent,
        old: Task,
        request: &RetryRequest,
        key: Option<RequestHash>,
    ) -> Result<Created, Refusal> {
        if !may_be_retried(&old) {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                old.status.as_str(),
            ));
        }

        if request.from.is_some() {
            return Box::pin(self.create(client, old, request, key)).await;
        }

        let requested = old.id;
        let newest = self.current_retry(old).await?;
        let id = newest.id;
        if !may_be_retried(&newest) {
            return Ok(Created {
                task: newest,
                existed: true,
            });
        }

        // Simultaneous requests share this key, so the store accepts one of them. Older nodes use
        // it for bulk retries.
        let key = hash(&[b"bulk retry", id.as_bytes()]);
        Box::pin(self.create(client, newest, request, Some(key))).await.map_err(|mut refusal| {
            // With `from`, a retry of the requested task would repeat the steps that its retries
            // have completed.
            if id != requested && refusal.field.as_deref() == Some("from") {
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

    /// The task's newest retry, or the task itself if it has none.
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

    async fn create(
        &self,
        client: &Agent,
        old: Task,
        request: &RetryRequest,
        key: Option<RequestHash>,
    ) -> Result<Created, Refusal> {
        let record = old
            .queue
            .clone()
            .unwrap_or_else(|| QueueRecord::named(old.provider, old.created_at, None));
        Box::pin(self.checks.check_task(&old)).await?;
        let parent = self.checks.parent_to_join(&old).await?;
        let named = match record.terms.policy.is_named.then_some(old.provider) {
            Some(provider)
                if provider == client.id && (parent.is_some() || old.cleanup().is_some()) =>
            {
                Some(client.clone())
            }
            provider => self.admission.provider_if_named(client, provider).await?,
        };

        if let Some(agreement) = record.agreement {
            Box::pin(self.admission.agreement(client, agreement)).await?;
        }

        let payment = self
            .admission
            .payment_to(named.as_ref(), client, &old.payment_request())
            .await?;
        let payment = Payment {
            request: key,
            ..payment
        };

        let now = self.context.environment.now();
        let id = self.factory.new_id(now);
        let mut task = Task {
            client: client.id,
            client_owner: client.owner,
            provider: named.as_ref().map_or(NOBODY, |named| named.id),
            payment,
            hiring: None,
            ..old.clone().retry(id, now)
        };

        let mut record = record.for_retry(old.id, old.created_at, now);
        if parent.is_some() {
            record.terms.budget = record
                .terms
                .budget
                .take()
                .or(self.renewed_budget(&old).await?);
        } else if old.parent().is_some() {
            record.links = Links {
                has_message: record.links.has_message,
                ..Links::default()
            };
        }

        self.factory.set_terms(&mut task, record).await?;
        named
            .iter()
            .try_for_each(|named| self.admission.require_price(named, &task))?;
        let (submission, copied_bytes) = self.continuation.prepare(task, &old, request).await?;
        if request.from.is_some() {
            Box::pin(
                self.checks
                    .check_callback_urls(&old, submission.inheritance.as_deref()),
            )
            .await?;
        }

        let retry = match (old.turn_of(), parent) {
            (Some(_), _) => Box::pin(self.submit_as_branch(submission, &old)).await?,
            (None, Some(parent)) => Box::pin(self.submit_as_child(submission, parent)).await?,
            (None, None) => self.submitter.submit(submission).await?,
        };

        // Admitting the retry may count the owner's rows, which replaces any estimate that was
        // added before.
        self.context.quotas.add(retry.client_owner, copied_bytes);
        Ok(Created {
            existed: retry.id != id,
            task: retry,
        })
    }

    /// A child's retry shares its tree's budget. If that budget has stopped the child and can no
    /// longer be raised, the retry gets the same amounts anew, as the retry of a root does.
    async fn renewed_budget(&self, old: &Task) -> Result<Option<Budget>, Refusal> {
        let was_stopped = old
            .error
            .as_ref()
            .and_then(|error| error_type(&cause_of(error)))
            .is_some_and(|kind| kind == BUDGET_SPENT);
        let Some(above) = old
            .budget_root()
            .filter(|root| was_stopped && *root != old.id)
        else {
            return Ok(None);
        };

        let above = self.context.store.task_without_input(above).await?;
        let Some((budget, waits)) = above.budget().filter(|_| above.status.is_final()) else {
            return Ok(None);
        };

        // A rule's budget gives the same error.
        let used = self.context.store.task_usage(above.id, true).await?.tree;
        Ok(budget.is_spent(&used, waits).then(|| budget.clone()))
    }

    async fn submit_as_child(
        &self,
        submission: Submission,
        parent: TaskId,
    ) -> Result<Task, Refusal> {
        self.admission.admit(&submission.task).await?;
        match (
            self.submissions
                .submit_retried_child(parent, &submission)
                .await,
            submission.task.payment.request,
        ) {
            (Err(refusal), Some(key)) if refusal.code == ErrorCode::IdempotencyMismatch => {
                Ok(self.context.store.task_of_request(key).await?)
            }
            (added, _) => added.map(|()| Arc::unwrap_or_clone(submission.task)),
        }
    }

    async fn submit_as_branch(&self, submission: Submission, old: &Task) -> Result<Task, Refusal> {
        let links = old
            .queue
            .as_ref()
            .map(|record| &record.links)
            .ok_or(ErrorCode::Internal)?;
        let id = links.conversation.ok_or(ErrorCode::Internal)?;
        let conversation = self
            .context
            .store
            .conversation(id)
            .await?
            .ok_or(ErrorCode::NotFound)?;
        self.admission.admit(&submission.task).await?;
        // A turn's key is kept with its conversation.
        let key = submission
            .task
            .payment
            .request
            .and_then(|key| key.first_chunk().copied());
        let payment = Payment {
            request: None,
            ..submission.task.payment
        };
        let task = Arc::new(Task {
            payment,
            ..Task::clone(&submission.task)
        });
        let followers = match conversation.head {
            Some(head) => self
                .context
                .store
                .first_follower(old.id, head)
                .await?
                .map(|first| Followers { first, head }),
            None => None,
        };
        let turn = NewTurn {
            previous: Some(links.previous),
            followers,
            has_context: TurnInput::of_task(old).context.is_some(),
            key,
            message_id: self.context.store.message_id_of_turn(old.id).await?,
            ..NewTurn::new(
                Submission { task, ..submission }.job(),
                conversation,
                IfBusy::Reject,
            )
        };
        let (placed, added) = self.submissions.submit_turn(turn).await.map_err(|mut refusal| {
            if refusal.code == ErrorCode::ConversationBusy {
                refusal.message.get_or_insert(
                    "another turn is open in this conversation. Retry after that turn has ended, or stop the conversation first".into(),
                );
            }
            refusal
        })?;

        match placed.repeated() {
            Some(earlier) => Ok(self.context.store.task(earlier).await?),
            None => Ok(Arc::unwrap_or_clone(added.ok_or(ErrorCode::Internal)?)),
        }
    }
}
