//! Creates the children of tasks.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::capability::has;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::limit;
use muster_protocol::step_records::record::StepStatus;
use muster_protocol::tasks::record::links::Links;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::terms::QueueRecord;
use muster_protocol::tasks::record::{Task, TaskRequest, TaskStatus};
use muster_protocol::tasks::steps::children::{
    ChildOutcome, ChildRequest, ChildrenRequest, CreatedChild,
};
use muster_protocol::tasks::steps::retry::RetryRequest;

use super::access::TaskAccess;
use super::admission::Admission;
use super::continuation::Continuation;
use super::factory::{Created, TaskFactory};
use super::traces::Traces;
use crate::context::Context;
use crate::ports::store::{ChildOrigin, StoreError, StoreResult, if_found};
use crate::queues::{Submission, Submissions};
use crate::usage::Usage;

const FIELD: &str = "parent_task_id";

/// What the store keeps of a child's idempotency key. It is scoped to the parent and not to the
/// agent, so that any later attempt finds the same child, and it does not expire.
pub(super) fn child_key(parent: TaskId, key: &str) -> RequestHash {
    hash(&[b"child", parent.as_bytes(), key.as_bytes()])
}

fn not_continued(child: TaskId, why: &str) -> Refusal {
    let message = format!(
        "the child task {child} cannot be resumed, because it {why}. To start a new child, retry the parent \
         with `from` set to the step that created the child"
    );
    Refusal::saying(ErrorCode::TaskNotActive, message)
}

struct Wanted {
    request: TaskRequest,
    key: Option<RequestHash>,
    /// The record through which a retry or a later try continues an earlier child.
    record: Option<u32>,
    /// Whether a retry looks for an earlier child by its key too, since a parent may end before it
    /// has recorded one.
    may_continue: bool,
}

enum Prepared {
    New(Submission),
    /// The child of the task that was retried.
    Completed(Box<Task>),
}

impl Prepared {
    const fn submission(&self) -> Option<&Submission> {
        if let Self::New(new) = self {
            Some(new)
        } else {
            None
        }
    }
}

pub struct Children {
    pub(crate) context: Arc<Context>,
    pub(crate) submissions: Arc<Submissions>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) traces: Arc<Traces>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) continuation: Arc<Continuation>,
    pub(crate) usage: Arc<Usage>,
}

impl Children {
    pub(crate) async fn create(
        &self,
        worker: &Agent,
        parent: TaskId,
        request: TaskRequest,
        key: Option<RequestHash>,
    ) -> Result<Created, Refusal> {
        let wanted = vec![Wanted {
            request,
            key,
            record: None,
            may_continue: false,
        }];
        Box::pin(self.create_all(worker, parent, wanted))
            .await?
            .pop()
            .ok_or(ErrorCode::Internal)?
    }

    /// Creates children in one batch. Each is refused on its own, unless the refusal may pass.
    pub async fn create_many(
        &self,
        worker: &Agent,
        parent: TaskId,
        request: ChildrenRequest,
    ) -> Result<Vec<CreatedChild>, Refusal> {
        request.check()?;
        let wanted = |ChildRequest { task, record }| {
            let key = task
                .key
                .as_deref()
                .filter(|key| !key.is_empty())
                .map(|key| child_key(parent, key));
            Wanted {
                request: TaskRequest {
                    parent_task_id: Some(parent),
                    ..task
                },
                key,
                record,
                may_continue: true,
            }
        };

        let created = Box::pin(self.create_all(
            worker,
            parent,
            request.children.into_iter().map(wanted).collect(),
        ))
        .await?;
        let shown = |created: Result<Created, Refusal>| match created {
            Ok(Created { task, existed }) => Ok(CreatedChild {
                child: Some(ChildOutcome::of(&task)),
                refusal: None,
                existed,
            }),
            Err(refusal) if refusal.code.retryable() => Err(refusal),
            Err(refusal) => Ok(CreatedChild {
                child: None,
                refusal: Some(refusal.response()),
                existed: false,
            }),
        };
        created.into_iter().map(shown).collect()
    }

    async fn create_all(
        &self,
        worker: &Agent,
        parent: TaskId,
        wanted: Vec<Wanted>,
    ) -> Result<Vec<Result<Created, Refusal>>, Refusal> {
        self.context.upgrades.require(Feature::Waits).await?;
        let parent = self.access.held_task(worker, parent, FIELD).await?;
        let keys: Vec<_> = wanted.iter().map(|child| child.key).collect();
        let mut prepared = Vec::new();
        for child in wanted {
            prepared.push(self.prepare_child(worker, &parent, child).await);
        }

        let new: Vec<&Submission> = prepared
            .iter()
            .flatten()
            .filter_map(Prepared::submission)
            .collect();
        let mut answers = self
            .submissions
            .submit_children(parent.id, &new)
            .await
            .into_iter();

        let mut children = Vec::new();
        for (child, key) in prepared.into_iter().zip(keys) {
            children.push(match child {
                Ok(Prepared::Completed(task)) => Ok(Created {
                    task: *task,
                    existed: true,
                }),
                Ok(Prepared::New(new)) => match answers.next().ok_or(ErrorCode::Internal)? {
                    Ok(()) => Ok(Created {
                        task: Arc::unwrap_or_clone(new.task),
                        existed: false,
                    }),
                    Err(refusal) => self.after_refusal(key, Some(&new.task), refusal).await,
                },
                Err(refusal) => self.after_refusal(key, None, refusal).await,
            });
        }

        Ok(children)
    }

    /// Makes the new task of a hiring or a handoff a child of `parent`, on which its client must be
    /// working.
    pub(crate) async fn adopt(
        &self,
        worker: &Agent,
        parent: TaskId,
        child: &mut Task,
    ) -> Result<(), Refusal> {
        self.context.upgrades.require(Feature::Waits).await?;
        let parent = self.access.held_task(worker, parent, FIELD).await?;
        child.external_client.clone_from(&parent.external_client);
        if worker.shares_owner_with(parent.client, parent.client_owner) {
            child.tags = std::mem::take(&mut child.tags).inheriting(&parent.tags)?;
        }
        let mut record = QueueRecord::named(child.provider, child.created_at, None);
        record.links = self.links_below(worker, &parent)?;
        self.factory.set_terms(child, record).await
    }

    /// Stores a task from [`Self::adopt`]. Returns the earlier child instead if its key is known.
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

        Ok(Some(
            self.after_refusal(child.payment.request, Some(&child), refusal)
                .await?
                .task,
        ))
    }

    /// A known key gives its child, whatever else the request was refused for. Otherwise, if a
    /// budget that waits or asks has refused the child, this stops the parent for it, and adds
    /// `wait_ms` to the refusal.
    async fn after_refusal(
        &self,
        key: Option<RequestHash>,
        child: Option<&Arc<Task>>,
        refusal: Refusal,
    ) -> Result<Created, Refusal> {
        if let Some(task) = self.child_of_key(key).await? {
            return Ok(Created {
                task,
                existed: true,
            });
        }

        if let Some(child) = child.filter(|_| refusal.code == ErrorCode::BudgetSpent)
            && let Some(wait_ms) = Box::pin(self.usage.stop_for_price(child)).await?
        {
            return Err(refusal.with("wait_ms", &wait_ms));
        }
        Err(refusal)
    }

    async fn prepare_child(
        &self,
        worker: &Agent,
        parent: &Task,
        wanted: Wanted,
    ) -> Result<Prepared, Refusal> {
        let may_have_former = parent.is_retry() || wanted.record.is_some();
        let former = if may_have_former {
            Box::pin(self.former_child(parent, &wanted)).await?
        } else {
            None
        };
        match former {
            None => Ok(Prepared::New(
                self.build_child(worker, parent, wanted).await?.into(),
            )),
            Some(former) if former.status == TaskStatus::Completed => {
                Ok(Prepared::Completed(Box::new(former)))
            }
            // It is marked as cancelled and ends in a moment, or a client has retried it at the
            // same time as its parent.
            Some(former) if !former.status.is_final() => Err(ErrorCode::Overloaded.into()),
            Some(former) => {
                let mut child = self.build_child(worker, parent, wanted).await?;
                let continued = Box::pin(self.continuation.prepare(
                    child.clone(),
                    &former,
                    &RetryRequest::default(),
                ))
                .await;
                let (new, copied_bytes) = match continued {
                    Err(refusal) if refusal.field.as_deref() == Some("from") => {
                        if former.parent() != Some(parent.id) {
                            return Err(not_continued(
                                former.id,
                                if former.has_cleanups() {
                                    "has already run a cleanup"
                                } else {
                                    "ran a step while handling its error"
                                },
                            ));
                        }

                        // The child may have undone its steps, and nobody can give `from` to an
                        // automatic try.
                        child.deduct_charges_of(&former);
                        (child.into(), 0)
                    }
                    continued => continued?,
                };
                self.context.quotas.add(new.task.client_owner, copied_bytes);
                Ok(Prepared::New(new))
            }
        }
    }

    /// The child that a call continues, or the newest retry that a client has made of that child.
    async fn former_child(&self, parent: &Task, wanted: &Wanted) -> Result<Option<Task>, Refusal> {
        // The record comes first, because a call has another key in each try of its race.
        let child = match self.former_child_by_record(parent, wanted).await? {
            None => self.former_child_by_key(parent, wanted).await?,
            found => found,
        };
        let Some(child) = child else { return Ok(None) };
        let Some(newest) = self.context.store.current_retry(child.id).await? else {
            return Ok(Some(child));
        };

        let newest = self.stored_child(newest).await?;
        // A retry under another parent belongs to a second line of work, which a client has asked
        // for with `from`.
        let is_own = newest.parent() == child.parent()
            || parent
                .predecessors()
                .any(|earlier| newest.parent() == Some(earlier));
        Ok(Some(if is_own { newest } else { child }))
    }

    async fn former_child_by_key(
        &self,
        parent: &Task,
        wanted: &Wanted,
    ) -> Result<Option<Task>, Refusal> {
        let key = wanted
            .request
            .key
            .as_deref()
            .filter(|_| wanted.may_continue);
        let Some((key, record)) = key.zip(parent.queue.as_ref()) else {
            return Ok(None);
        };

        for earlier in parent.predecessors() {
            let Some(child) = self.child_of_key(Some(child_key(earlier, key))).await? else {
                continue;
            };
            if record.continues.contains(&earlier) {
                return Ok(Some(child));
            }

            // With `from`, the records decide which children start anew. A child that no record
            // names was cut short.
            let has_same_target = match wanted.request.capability.as_str() {
                "" => wanted
                    .request
                    .provider_agent_id
                    .is_none_or(|provider| provider == child.provider),
                capability => capability == child.capability,
            };
            let is_same = has_same_target
                && child.agreement() == wanted.request.agreement_id
                && child.input == wanted.request.input.clone().unwrap_or_else(Json::null);
            let was_cut_short = is_same
                && !self
                    .context
                    .store
                    .is_recorded_child(parent.predecessors().collect(), child.id)
                    .await?;
            return Ok(Some(child).filter(|_| was_cut_short));
        }

        Ok(None)
    }

    async fn former_child_by_record(
        &self,
        parent: &Task,
        wanted: &Wanted,
    ) -> Result<Option<Task>, Refusal> {
        let Some(record) = wanted.record else {
            return Ok(None);
        };

        match self.withdrawn_child(parent.id, record).await {
            Ok(None) | Err(StoreError::NotFound) => {}
            found => return Ok(found?),
        }

        let Some(id) = self.context.store.former_child(parent.id, record).await? else {
            return Ok(None);
        };
        self.stored_child(id).await.map(Some)
    }

    /// The child that lost a race in an earlier try of this task.
    async fn withdrawn_child(&self, parent: TaskId, record: u32) -> StoreResult<Option<Task>> {
        let record = self.context.store.step_record(parent, record).await?;
        let Some(id) = record
            .child
            .filter(|_| record.status == StepStatus::Withdrawn)
        else {
            return Ok(None);
        };
        let child = self.context.store.task_without_input(id).await?;
        // A worker may write any id into a record.
        Ok(Some(child).filter(|child| child.parent() == Some(parent)))
    }

    async fn stored_child(&self, id: TaskId) -> Result<Task, Refusal> {
        match self.context.store.task_without_input(id).await {
            Err(StoreError::NotFound) => Err(not_continued(id, "was deleted")),
            found => Ok(found?),
        }
    }

    fn links_below(&self, worker: &Agent, parent: &Task) -> Result<Links, Refusal> {
        let Links {
            conversation,
            mut ancestors,
            ..
        } = parent
            .queue
            .as_ref()
            .map(|record| record.links.clone())
            .unwrap_or_default();
        ancestors.push(parent.id);

        let limit = limit!(self.context.limits, task_depth_max);
        if ancestors.len() >= limit.value {
            return Err(limit.refusal(ErrorCode::LimitReached).named(FIELD));
        }

        let budget_root = parent
            .budget_root()
            .filter(|_| worker.shares_owner_with(parent.client, parent.client_owner));
        let depth = ancestors.iter().position(|task| Some(*task) == budget_root);
        let has_budget = depth.is_some();
        let budget_depth = depth.unwrap_or_default();
        Ok(Links {
            conversation,
            ancestors,
            has_budget,
            budget_depth,
            ..Links::default()
        })
    }

    async fn build_child(
        &self,
        worker: &Agent,
        parent: &Task,
        wanted: Wanted,
    ) -> Result<Task, Refusal> {
        let Wanted {
            mut request, key, ..
        } = wanted;
        let links = self.links_below(worker, parent)?;
        request.external_client = parent.external_client.clone().or(request.external_client);
        if worker.shares_owner_with(parent.client, parent.client_owner) {
            request.tags = Some(request.tags.unwrap_or_default().inheriting(&parent.tags)?);
        }

        // An agent without an owner has no audience but its own pool.
        if worker.owner.is_none()
            && request.audience.is_none()
            && request.agreement_id.is_none()
            && has(&worker.capabilities, &request.capability)
        {
            request.provider_agent_id.get_or_insert(worker.id);
        }

        let budget_root = parent.budget_root().filter(|_| links.has_budget);
        let span = self.traces.for_child(parent);
        let child = span
            .instrument(self.factory.build(worker, request, key, Some(links)))
            .await?;
        if let Some(((own, _), above)) = child.budget().zip(budget_root) {
            let above = self.context.store.task_without_input(above).await?;
            above
                .budget()
                .iter()
                .try_for_each(|(above, _)| own.check_replaces(above))?;
        }

        self.admission.admit(&child).await?;
        Ok(child)
    }

    async fn child_of_key(&self, key: Option<RequestHash>) -> StoreResult<Option<Task>> {
        let Some(key) = key else { return Ok(None) };
        if_found(self.context.store.task_of_request(key).await)
    }
}
