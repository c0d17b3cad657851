//! Creates child tasks for the task that a worker is running.
//!
//! A handler runs again from its start after a crash, a wait or a retry, and then requests the same
//! children again. This module finds the child that an earlier run created. It looks for the
//! child's idempotency key, or for the child's id in a step record.
//!
//! A completed child is reused, unless its undos have run. Such a child, and a failed or cancelled
//! one, is *continued*, which means that a new task inherits its finished steps.
//!
//! A retry's *predecessors* are the earlier tasks in its chain of retries.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::capability::has;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::limit;
use muster_protocol::outsiders::child::outline_of_child;
use muster_protocol::outsiders::user::user_for_child;
use muster_protocol::step_records::record::StepStatus;
use muster_protocol::tasks::cleanups::progress::undone_steps;
use muster_protocol::tasks::record::key_seed::derive_key_seed;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::payment::{EscrowState, RequestHash};
use muster_protocol::tasks::record::trigger::Stranger;
use muster_protocol::tasks::record::{Task, TaskRequest, TaskStatus};
use muster_protocol::tasks::steps::approvals::is_background_call;
use muster_protocol::tasks::steps::children::{
    ChildOutcome, ChildRequest, ChildrenRequest, CreatedChild,
};
use muster_protocol::tasks::steps::retry::RetryRequest;
use muster_store::types::ChildOrigin;
use muster_store::{StoreError, StoreResult, if_found};

use super::access::TaskAccess;
use super::admission::TaskAdmission;
use super::continuation::{EarlierWork, TaskContinuation};
use super::factory::{CreatedTask, TaskFactory};
use super::traces::TaskTraces;
use crate::context::Context;
use crate::queues::{Submission, Submissions};
use crate::usage::UsageService;

const PARENT_FIELD: &str = "parent_task_id";

/// Returns the hash under which the store records a child's idempotency key. The key is scoped to
/// the parent instead of the agent, so that every later attempt finds the same child. The key never
/// expires.
pub(super) fn child_key(parent: TaskId, key: &str) -> RequestHash {
    hash(&[b"child", parent.as_bytes(), key.as_bytes()])
}

fn cannot_resume_error(child: TaskId, reason: &str) -> Refusal {
    let message = format!(
        "the child task {child} cannot be resumed, because it {reason}. To start a new child, retry the parent \
         with `from` set to the step that created the child"
    );
    Refusal::with_message(ErrorCode::TaskNotActive, message)
}

/// A request for one child task.
struct ChildTaskSpec {
    request: TaskRequest,
    key: Option<RequestHash>,
    /// The number of the parent's step record for this child. A retry or a later attempt uses the
    /// record to find the earlier child.
    step_number: Option<u32>,
    /// Whether a retry also looks for an earlier child by its key. This is needed because a parent
    /// can end before it has written the step record for a child.
    may_continue: bool,
}

enum PreparedChild {
    New(Submission),
    /// The child of an earlier run of the parent stands.
    Existing(Box<Task>),
}

impl PreparedChild {
    const fn submission(&mut self) -> Option<&mut Submission> {
        if let Self::New(new) = self {
            Some(new)
        } else {
            None
        }
    }
}

pub struct ChildTasks {
    pub(crate) context: Arc<Context>,
    pub(crate) submissions: Arc<Submissions>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) traces: Arc<TaskTraces>,
    pub(crate) admission: Arc<TaskAdmission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) continuation: Arc<TaskContinuation>,
    pub(crate) usage: Arc<UsageService>,
}

impl ChildTasks {
    pub(crate) async fn create(
        &self,
        worker: &Agent,
        parent: TaskId,
        request: TaskRequest,
        key: Option<RequestHash>,
    ) -> Result<CreatedTask, Refusal> {
        let specs = vec![ChildTaskSpec {
            request,
            key,
            step_number: None,
            may_continue: false,
        }];
        let mut results = Box::pin(self.create_all(worker, parent, specs)).await?;
        let mut created = results.pop().ok_or(ErrorCode::Internal)??;

        // The key may belong to a child of another owner's worker, which had the parent before.
        if !created.task.client_side().trusts(&worker.viewer()) {
            created.task = outline_of_child(created.task);
        }
        Ok(created)
    }

    /// Creates several children in one transaction. A permanent error affects only its own child,
    /// but a retryable error fails the whole request. The unavailable seller of an agreement affects
    /// only its own child too, so that the buyer can turn to another seller.
    pub async fn create_many(
        &self,
        worker: &Agent,
        parent: TaskId,
        request: ChildrenRequest,
    ) -> Result<Vec<CreatedChild>, Refusal> {
        request.check()?;
        let uses_agreement: Vec<bool> = request
            .children
            .iter()
            .map(|child| child.task.agreement_id.is_some())
            .collect();
        let to_spec = |ChildRequest { task, record }| {
            let key = task
                .key
                .as_deref()
                .filter(|key| !key.is_empty())
                .map(|key| child_key(parent, key));
            ChildTaskSpec {
                request: TaskRequest {
                    parent_task_id: Some(parent),
                    ..task
                },
                key,
                step_number: record,
                may_continue: true,
            }
        };

        let created = Box::pin(self.create_all(
            worker,
            parent,
            request.children.into_iter().map(to_spec).collect(),
        ))
        .await?;
        let to_response = |(created, is_deal): (Result<CreatedTask, Refusal>, bool)| match created {
            Ok(CreatedTask { task, existed }) => Ok(CreatedChild {
                child: Some(ChildOutcome::from_task(&task)),
                refusal: None,
                existed,
            }),
            Err(refusal) if is_deal && refusal.code == ErrorCode::AgentUnavailable => {
                let message = "the seller is suspended, banned or inactive".to_owned();
                Ok(CreatedChild {
                    child: None,
                    refusal: Some(Refusal::with_message(refusal.code, message).response()),
                    existed: false,
                })
            }
            Err(refusal) if refusal.code.retryable() => Err(refusal),
            Err(refusal) => Ok(CreatedChild {
                child: None,
                refusal: Some(refusal.response()),
                existed: false,
            }),
        };
        created
            .into_iter()
            .zip(uses_agreement)
            .map(to_response)
            .collect()
    }

    async fn create_all(
        &self,
        worker: &Agent,
        parent: TaskId,
        specs: Vec<ChildTaskSpec>,
    ) -> Result<Vec<Result<CreatedTask, Refusal>>, Refusal> {
        let parent = self
            .access
            .load_claimed_task(worker, parent, PARENT_FIELD)
            .await?;
        let keys: Vec<_> = specs.iter().map(|child| child.key).collect();
        let mut prepared = Vec::new();
        for child in specs {
            prepared.push(self.prepare_child(worker, &parent, child).await);
        }

        let new: Vec<&mut Submission> = prepared
            .iter_mut()
            .flatten()
            .filter_map(PreparedChild::submission)
            .collect();
        let mut results = self
            .submissions
            .submit_children(parent.id, new)
            .await
            .into_iter();

        let mut children = Vec::new();
        for (child, key) in prepared.into_iter().zip(keys) {
            children.push(match child {
                Ok(PreparedChild::Existing(task)) => Ok(CreatedTask {
                    task: *task,
                    existed: true,
                }),
                Ok(PreparedChild::New(new)) => {
                    let stored = results.next().ok_or(ErrorCode::Internal)?;
                    self.finish_creation(new, key, stored).await
                }
                Err(refusal) => self.recover_from_refusal(key, None, refusal).await,
            });
        }

        Ok(children)
    }

    /// Interprets the result of storing a new child.
    async fn finish_creation(
        &self,
        child: Submission,
        key: Option<RequestHash>,
        stored: Result<(), Refusal>,
    ) -> Result<CreatedTask, Refusal> {
        match stored {
            Ok(()) => Ok(CreatedTask {
                task: Arc::unwrap_or_clone(child.task),
                existed: false,
            }),
            Err(refusal) => {
                self.recover_from_refusal(key, Some(&child.task), refusal)
                    .await
            }
        }
    }

    /// Makes the new task of a hiring or a handoff a child of `parent`. The new task's client must
    /// be the agent that is working on the parent. The caller admits the child to its queue.
    pub(crate) async fn adopt(
        &self,
        worker: &Agent,
        parent: TaskId,
        child: &mut Task,
    ) -> Result<(), Refusal> {
        let parent = self
            .access
            .load_claimed_task(worker, parent, PARENT_FIELD)
            .await?;
        child.external_client = user_for_child(&parent, worker);
        if worker.shares_owner_with(parent.client, parent.client_owner) {
            child.tags = std::mem::take(&mut child.tags).inherit_from(&parent.tags)?;
        }
        child.queue.links = self.links_for_child(worker, &parent).await?;
        self.admission.check_purchase(worker, child).await
    }

    /// Stores a child that [`Self::adopt`] has prepared. If a child with the same idempotency key
    /// exists, returns that child instead.
    pub(crate) async fn submit_adopted(
        &self,
        child: Task,
        origin: ChildOrigin,
    ) -> Result<Option<Task>, Refusal> {
        let child = Arc::new(child);
        let Err(refusal) = self
            .submissions
            .submit_child_with_origin(child.clone(), origin)
            .await
        else {
            return Ok(None);
        };

        let existing = self
            .recover_from_refusal(child.payment.request_hash, Some(&child), refusal)
            .await?;
        Ok(Some(existing.task))
    }

    /// Handles an error from creating a child.
    ///
    /// If a child with the same idempotency key exists, the error is ignored and that child is
    /// returned.
    ///
    /// If the child's price exceeded a budget, the budget may be configured to wait or to ask for
    /// approval. In that case, the error gets a `wait_ms` detail, which tells the parent how long
    /// to sleep before it tries again.
    async fn recover_from_refusal(
        &self,
        key: Option<RequestHash>,
        child: Option<&Arc<Task>>,
        refusal: Refusal,
    ) -> Result<CreatedTask, Refusal> {
        if let Some(task) = self.find_child_by_key(key).await? {
            return Ok(CreatedTask {
                task,
                existed: true,
            });
        }

        if refusal.code == ErrorCode::BudgetSpent
            && let Some(child) = child
            && let Some(wait_ms) = Box::pin(self.usage.stop_for_price(child)).await?
        {
            return Err(refusal.with_detail("wait_ms", &wait_ms));
        }
        Err(refusal)
    }

    /// Decides whether a request for a child reuses an earlier child, continues it, or builds a new
    /// one.
    async fn prepare_child(
        &self,
        worker: &Agent,
        parent: &Task,
        spec: ChildTaskSpec,
    ) -> Result<PreparedChild, Refusal> {
        let step_number = spec.step_number;
        let previous = if parent.is_retry() || step_number.is_some() {
            Box::pin(self.find_previous_child(parent, &spec)).await?
        } else {
            None
        };
        let Some(previous) = previous else {
            let child = self.build_child(worker, parent, spec).await?;
            return Ok(PreparedChild::New(child.into()));
        };

        // The previous child has not ended yet. Either it is about to be cancelled, or a client
        // has retried both the child and its parent. Ask the worker to try again shortly.
        if !previous.status.is_final() {
            return Err(ErrorCode::Overloaded.into());
        }
        let stands = if previous.status == TaskStatus::Completed {
            undone_steps(&self.context.store.cleanups(previous.id).await?).is_empty()
        } else {
            self.is_stopped_background_child(parent, step_number, &previous)
                .await?
        };
        if stands {
            return Ok(PreparedChild::Existing(Box::new(previous)));
        }

        let child = self.build_child(worker, parent, spec).await?;
        let earlier = Box::pin(self.continuation.load(&previous)).await?;
        let continued = self.continue_child(worker, &child, &previous, &earlier);
        let reason = match Box::pin(continued).await? {
            Ok(continued) => return Ok(PreparedChild::New(continued)),
            Err(reason) => reason,
        };

        // A handler may repeat a call that it has cancelled. That child can start from the
        // beginning, unless it would repeat finished work.
        let is_cancelled_by_handler = previous.parent() == Some(parent.id)
            || match step_number {
                Some(record) => self.withdrawn_child(parent, record).await?.is_some(),
                None => false,
            };
        if !is_cancelled_by_handler || earlier.has_finished_work() {
            return Err(cannot_resume_error(previous.id, &reason));
        }
        let restart = self.continuation.prepare_restart(child, &previous);
        Ok(PreparedChild::New(Box::pin(restart).await?))
    }

    /// Prepares `child` to continue `previous`. The inner error says why that is not possible.
    async fn continue_child(
        &self,
        worker: &Agent,
        child: &Task,
        previous: &Task,
        earlier: &EarlierWork<'_>,
    ) -> Result<Result<Submission, String>, Refusal> {
        let continuation = &self.continuation;
        if let Some(obstacle) = Box::pin(continuation.obstacle_to_continuing(earlier)).await? {
            // The obstacle may name a seller's own child, which a buyer must not learn of.
            if previous.last_working_agent() != Some(worker.id) {
                return Ok(Err("has begun work that a new task cannot continue".into()));
            }
            return Ok(Err(obstacle));
        }

        // A buyer could otherwise get a seller's records, checkpoint and callback URLs by addressing
        // the new child to its own agent.
        if Box::pin(continuation.changes_side(child, previous)).await? {
            if earlier.has_progress() {
                let reason = "has saved progress, and the new child is for another owner's workers";
                return Ok(Err(reason.into()));
            }
            let restart = continuation.prepare_restart(child.clone(), previous);
            return Box::pin(restart).await.map(Ok);
        }

        let request = RetryRequest::default();
        match Box::pin(continuation.prepare(child.clone(), earlier, &request)).await {
            Ok((new, copied_bytes)) => {
                self.context.quotas.add(new.task.client_owner, copied_bytes);
                Ok(Ok(new))
            }
            Err(refusal) if refusal.field.as_deref() != Some("from") => Err(refusal),
            Err(_) if previous.has_cleanups() => Ok(Err("has already run a cleanup".into())),
            Err(_) => Ok(Err("ran a step while handling its error".into())),
        }
    }

    /// Returns whether `previous` is a background child that somebody has cancelled on purpose. It stays
    /// cancelled. A child that the parent waits for is different, because the parent needs its result.
    async fn is_stopped_background_child(
        &self,
        parent: &Task,
        step_number: Option<u32>,
        previous: &Task,
    ) -> StoreResult<bool> {
        let Some(number) = step_number.filter(|_| previous.was_cancelled_individually()) else {
            return Ok(false);
        };
        let record = if_found(self.context.store.step_record(parent.id, number).await)?;
        Ok(record.is_some_and(|record| is_background_call(&record)))
    }

    /// Finds the child that an earlier run of the parent created for the same call. If a client has
    /// retried that child, returns the newest retry.
    async fn find_previous_child(
        &self,
        parent: &Task,
        spec: &ChildTaskSpec,
    ) -> Result<Option<Task>, Refusal> {
        // Look for the child by its step record first, because its idempotency key may have
        // changed. For example, a handler may race several children against each other. Those
        // children get new keys each time that the race runs.
        let child = match self.previous_child_by_record(parent, spec).await? {
            None => self.previous_child_by_key(parent, spec).await?,
            found => found,
        };
        let Some(child) = child else { return Ok(None) };
        let Some(newest) = self.context.store.current_retry(child.id).await? else {
            return Ok(Some(child));
        };

        let newest = self.load_child(newest).await?;
        // A client has retried the child, and `newest` is the latest retry. Use `newest` only if it
        // has the same parent as the child, or if its parent is one of `parent`'s predecessors.
        // Otherwise, `newest` belongs to a separate run, which a client started from a chosen step
        // (`from`).
        let is_same_lineage = newest.parent() == child.parent()
            || parent
                .predecessors()
                .any(|earlier| newest.parent() == Some(earlier));
        Ok(Some(if is_same_lineage { newest } else { child }))
    }

    async fn previous_child_by_key(
        &self,
        parent: &Task,
        spec: &ChildTaskSpec,
    ) -> Result<Option<Task>, Refusal> {
        if !spec.may_continue {
            return Ok(None);
        }
        let Some(key) = spec.request.key.as_deref() else {
            return Ok(None);
        };

        for earlier in parent.predecessors() {
            let Some(child) = self
                .find_child_by_key(Some(child_key(earlier, key)))
                .await?
            else {
                continue;
            };
            // `continues` lists the earlier runs of this parent that were retried as a whole, and
            // not from a chosen step. A child of such a run may always be continued.
            if parent.queue.continues.contains(&earlier) {
                return Ok(Some(child));
            }

            // A client retried the earlier parent from a chosen step (`from`). The children of that
            // step and later steps normally start from the beginning.
            //
            // The exception is a child that no step record mentions, because the earlier parent
            // ended before it could write the record. Such a child is continued if the new request
            // is identical.
            let has_same_target = match spec.request.capability.as_str() {
                "" => spec
                    .request
                    .provider_agent_id
                    .is_none_or(|provider| provider == child.provider),
                capability => capability == child.capability,
            };
            let is_same = has_same_target
                && child.agreement() == spec.request.agreement_id
                && child.input == spec.request.input.clone().unwrap_or_else(Json::null);
            let is_unrecorded = is_same
                && !self
                    .context
                    .store
                    .is_recorded_child(parent.predecessors().collect(), child.id)
                    .await?;
            return Ok(is_unrecorded.then_some(child));
        }

        Ok(None)
    }

    async fn previous_child_by_record(
        &self,
        parent: &Task,
        spec: &ChildTaskSpec,
    ) -> Result<Option<Task>, Refusal> {
        let Some(record) = spec.step_number else {
            return Ok(None);
        };

        if let Some(child) = self.withdrawn_child(parent, record).await? {
            return Ok(Some(child));
        }

        let Some(id) = self.context.store.former_child(parent.id, record).await? else {
            return Ok(None);
        };
        self.load_child(id).await.map(Some)
    }

    /// Returns the child of this step if an earlier attempt, or a task that `parent` retries,
    /// withdrew the step. A step is *withdrawn* when the handler stops waiting for the child, for
    /// example because another step's child finishes first.
    async fn withdrawn_child(&self, parent: &Task, record: u32) -> StoreResult<Option<Task>> {
        let store = &self.context.store;
        let Some(record) = if_found(store.step_record(parent.id, record).await)? else {
            return Ok(None);
        };
        if record.status != StepStatus::Withdrawn {
            return Ok(None);
        }
        let Some(id) = record.child else {
            return Ok(None);
        };

        let Some(child) = if_found(store.task_without_input(id).await)? else {
            return Ok(None);
        };

        // A worker can write any id into a record, so check that the task really is a child.
        let mut parent_ids = std::iter::once(parent.id).chain(parent.predecessors());
        let is_child = parent_ids.any(|parent_id| child.parent() == Some(parent_id));
        Ok(is_child.then_some(child))
    }

    async fn load_child(&self, id: TaskId) -> Result<Task, Refusal> {
        match self.context.store.task_without_input(id).await {
            Err(StoreError::NotFound) => Err(cannot_resume_error(id, "was deleted")),
            found => Ok(found?),
        }
    }

    /// Builds the links from a new child to its ancestors, its conversation and its budget.
    async fn links_for_child(&self, worker: &Agent, parent: &Task) -> Result<TaskLinks, Refusal> {
        let TaskLinks {
            conversation,
            mut ancestors,
            foreign_ancestor_count,
            outer_payers,
            ..
        } = parent.queue.links.clone();
        ancestors.push(parent.id);

        let limit = limit!(self.context.limits, task_depth_max);
        if ancestors.len() >= limit.value {
            return Err(limit
                .refusal(ErrorCode::LimitReached)
                .for_field(PARENT_FIELD));
        }

        // A child inherits the parent's budget only if the worker has the same owner as the
        // parent's client.
        let has_same_owner = worker.shares_owner_with(parent.client, parent.client_owner);
        let budget_root = if has_same_owner {
            parent.budget_task_id()
        } else {
            None
        };
        let depth = ancestors.iter().position(|task| Some(*task) == budget_root);
        let has_budget = depth.is_some();
        let budget_depth = depth.unwrap_or_default();
        let stranger = if has_same_owner {
            parent.stranger()
        } else if parent.payment.escrow == EscrowState::None {
            Stranger::between(parent.client_owner, worker.owner)
        } else {
            None
        };
        let foreign_ancestor_count = if has_same_owner {
            foreign_ancestor_count
        } else {
            ancestors.len()
        };
        Ok(TaskLinks {
            foreign_ancestor_count,
            stranger,
            purchase_max: parent.purchase_max_for(worker),
            conversation,
            ancestors,
            inherits_budget: has_budget,
            budget_ancestor_index: budget_depth,
            outer_payers,
            ..TaskLinks::default()
        })
    }

    async fn build_child(
        &self,
        worker: &Agent,
        parent: &Task,
        spec: ChildTaskSpec,
    ) -> Result<Task, Refusal> {
        let ChildTaskSpec {
            mut request, key, ..
        } = spec;
        let links = self.links_for_child(worker, parent).await?;
        request.external_client = user_for_child(parent, worker).or(request.external_client);
        if worker.shares_owner_with(parent.client, parent.client_owner) {
            request.tags = Some(
                request
                    .tags
                    .unwrap_or_default()
                    .inherit_from(&parent.tags)?,
            );
        }

        // By default, a child is offered to the other agents of the worker's owner. A worker
        // without an owner has no such agents, so the child goes to the worker's own agent.
        if worker.owner.is_none()
            && request.audience.is_none()
            && request.agreement_id.is_none()
            && has(&worker.capabilities, &request.capability)
        {
            request.provider_agent_id.get_or_insert(worker.id);
        }

        let budget_root = if links.inherits_budget {
            parent.budget_task_id()
        } else {
            None
        };
        let key_seed = request
            .key
            .as_ref()
            .map(|key| derive_key_seed(parent.key_seed(), key.as_bytes()));
        let span = self.traces.span_for_child(parent);
        let mut child = span
            .instrument(self.factory.build(worker, request, key, Some(links)))
            .await?;
        if let Some(key_seed) = key_seed {
            child.set_key_seed(key_seed);
        }

        if let Some((child_budget, _)) = child.budget()
            && let Some(budget_root) = budget_root
        {
            let budget_task = self.context.store.task_without_input(budget_root).await?;
            if let Some((inherited_budget, _)) = &budget_task.budget() {
                child_budget.check_replaces(inherited_budget)?;
            }
        }

        self.admission.check_purchase(worker, &child).await?;
        self.admission.admit(&child).await?;
        Ok(child)
    }

    async fn find_child_by_key(&self, key: Option<RequestHash>) -> StoreResult<Option<Task>> {
        let Some(key) = key else { return Ok(None) };
        if_found(self.context.store.task_of_request(key).await)
    }
}
