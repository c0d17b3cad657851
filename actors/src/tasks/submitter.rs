//! Creates a task for a client: builds it, stores it and announces it.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency::hash;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::{Task, TaskRequest};
use muster_protocol::tasks::repeated_key::{RequestedWork, erased_key_error};
use muster_store::{StoreError, StoreResult, if_found};

use super::admission::TaskAdmission;
use super::announcer::TaskAnnouncer;
use super::children::{ChildTasks, child_key};
use super::factory::{CreatedTask, TaskFactory};
use crate::context::Context;
use crate::queues::{Submission, Submissions};

pub struct Submitter {
    pub(crate) context: Arc<Context>,
    pub(crate) submissions: Arc<Submissions>,
    pub(crate) announcer: Arc<TaskAnnouncer>,
    pub(crate) admission: Arc<TaskAdmission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) children: Arc<ChildTasks>,
}

impl Submitter {
    /// Creates a task for a client agent. If the key is in use, returns the earlier task instead.
    ///
    /// # Errors
    /// Fails if:
    /// * The key belongs to a task that does other work.
    /// * A field is invalid.
    /// * The provider is unknown or inactive, or either agent has blocked the other.
    /// * The price exceeds the client's maximum or balance.
    pub async fn create(
        &self,
        client: &Agent,
        request: TaskRequest,
        key: Option<RequestHash>,
    ) -> Result<CreatedTask, Refusal> {
        if let Some(parent) = request.parent_task_id {
            return Box::pin(self.children.create(client, parent, request, key)).await;
        }

        let requested_work = key.map(|_| RequestedWork::of(&request));
        let created = self.create_top_level(client, request, key).await?;
        if created.existed
            && let Some(requested_work) = requested_work
        {
            requested_work.check_same_as(&created.task)?;
        }
        Ok(created)
    }

    async fn create_top_level(
        &self,
        client: &Agent,
        request: TaskRequest,
        key: Option<RequestHash>,
    ) -> Result<CreatedTask, Refusal> {
        let new_task = match self.factory.build(client, request, key, None).await {
            Ok(new_task) => new_task,
            Err(refusal) => {
                let task = Box::pin(self.admission.earlier_task_or(key, refusal)).await?;
                return Ok(CreatedTask {
                    task,
                    existed: true,
                });
            }
        };

        let id = new_task.id;
        let task = self.submit(new_task.into()).await?;
        Ok(CreatedTask {
            existed: task.id != id,
            task,
        })
    }

    /// Like [`Self::create`], for protocol endpoints that receive the idempotency key as text.
    pub async fn create_with_key(
        &self,
        client: &Agent,
        request: TaskRequest,
        key: Option<&str>,
    ) -> Result<CreatedTask, Refusal> {
        let key = request
            .key
            .as_deref()
            .or(key)
            .filter(|key| !key.is_empty())
            .map(|key| match request.parent_task_id {
                Some(parent) => child_key(parent, key),
                None => hash(&[b"task", client.id.as_bytes(), key.as_bytes()]),
            });
        self.create(client, request, key).await
    }

    /// Stores and announces a new task. Returns the task as it was created, even if a worker has
    /// already picked it up.
    pub(crate) async fn submit(&self, mut submission: Submission) -> Result<Task, Refusal> {
        // Check the storage quota, and attach the files that the input refers to.
        self.admission.admit(&submission.task).await?;

        let earlier = submission
            .store_with(|submission| self.store_and_announce(submission))
            .await?;
        Ok(earlier.unwrap_or_else(|| Arc::unwrap_or_clone(submission.task)))
    }

    /// Returns the earlier task instead, if a request with the same idempotency key has created one.
    async fn store_and_announce(&self, submission: Submission) -> Result<Option<Task>, Refusal> {
        let task = &submission.task;
        let notify = {
            let announcer = self.announcer.clone();
            let task = task.clone();
            move || announcer.notify_created(&task)
        };

        let stored = self.submissions.submit(&submission, notify).await;
        self.existing_task_on_conflict(task, stored).await
    }

    /// Interprets the result of storing a task. Storing fails if an earlier request had the same
    /// idempotency key. In that case, returns the earlier request's task, or fails with
    /// `answer_not_kept` if that task has been erased.
    pub(crate) async fn existing_task_on_conflict(
        &self,
        task: &Task,
        stored: StoreResult<()>,
    ) -> Result<Option<Task>, Refusal> {
        match (stored, task.payment.request_hash) {
            (Err(StoreError::AlreadyExists), Some(request)) => {
                let earlier = if_found(self.context.store.task_of_request(request).await)?;
                earlier.map(Some).ok_or_else(erased_key_error)
            }
            (stored, _) => stored.map(|()| None).map_err(Refusal::from),
        }
    }
}
