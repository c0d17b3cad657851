//! Lets a worker act on behalf of its task's client, without having the client's key. The worker
//! can create schedules, and *post* (add) turns to a conversation. It can do so only for the end
//! user and the conversation of its own task.
//!
//! A `ConversationOwner` is an agent, together with the name of an end user (`external_client`) if
//! the agent acts for one.

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::parse_object;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::schedules::request::ScheduleRequest;
use muster_protocol::schedules::view::ScheduleView;
use muster_protocol::tasks::position::{owner_of, owner_of_client};
use muster_protocol::tasks::record::TaskRequest;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::tasks::record::app_options::AppOptions;
use muster_protocol::tasks::record::budget::Budget;
use muster_protocol::tasks::record::post_chain::PostChain;
use muster_protocol::tasks::record::tags::Tags;
use muster_protocol::tasks::worker_check::check_worker;
use muster_store::if_found;

use super::{Declarer, DeclaringTask, Schedules};

/// The identity on whose behalf a worker may act. The client, end user, conversation and tags all
/// come from the root task, which is the top-level ancestor of the worker's task.
pub struct Delegation {
    pub client: Agent,
    pub owner: ConversationOwner,
    pub conversation: Option<String>,
    task_id: TaskId,
    tags: Tags,
    app_options: Option<Box<AppOptions>>,
    purchase_max: Option<Amount>,
}

impl Delegation {
    fn declarer(&self) -> Declarer<'_> {
        Declarer {
            client: &self.client,
            owner: self.owner.clone(),
            declaring_task: Some(DeclaringTask {
                id: self.task_id,
                tags: self.tags.clone(),
                purchase_max: self.purchase_max,
            }),
        }
    }
}

impl Schedules {
    /// Validates a worker's request to post a turn, and fills in the end user and the inherited
    /// tags, options and budget.
    pub async fn turn_request(
        &self,
        delegation: &Delegation,
        mut request: TurnRequest,
    ) -> Result<TurnRequest, Refusal> {
        if request.instruction.is_none() {
            let message = "is missing. To add a conversation turn from a worker, put the text in \
                `instruction` instead of `message`";
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "instruction",
                message,
            ));
        }

        if request.external_client.is_some()
            && request.external_client != delegation.owner.external_client
        {
            return Err(Refusal::field(
                ErrorCode::Forbidden,
                "external_client",
                "is not the end user of the running task. A worker cannot act for another end user. Omit \
                 `external_client`",
            ));
        }

        request
            .external_client
            .clone_from(&delegation.owner.external_client);
        request.tags = Some(
            request
                .tags
                .unwrap_or_default()
                .inherit_from(&delegation.tags)?,
        );
        request.app_options.clone_from(&delegation.app_options);

        if request.budget.is_none()
            && let Some(budget) = Box::pin(self.budget_to_inherit(delegation)).await?
        {
            let mut task = request.task();
            budget.pass_on_to(&mut task);
            request.budget = task.budget;
            request.if_spent = task.if_spent;
            request.user_budget_max = task.user_budget_max;
        }
        Ok(request)
    }

    /// Declares a schedule for the end user of a worker's task. Its runs take place in the task's
    /// conversation, unless the request says otherwise.
    pub async fn declare_for(
        &self,
        delegation: &Delegation,
        name: String,
        mut request: ScheduleRequest,
    ) -> Result<ScheduleView, Refusal> {
        request
            .conversation
            .get_or_insert_with(|| delegation.conversation.clone());
        if let Some(task) = &mut request.task {
            if let Some(options) = &delegation.app_options
                && let Some(task_with_options) = options.added_to_json(task)
            {
                *task = task_with_options;
            }

            let lacks_budget =
                parse_object::<TaskRequest>(task.as_str()).is_ok_and(|task| task.budget.is_none());
            if lacks_budget
                && let Some(budget) = Box::pin(self.budget_to_inherit(delegation)).await?
                && let Some(limited_task) = budget.added_to_json(task)
            {
                *task = limited_task;
            }
        }

        Box::pin(self.declare(delegation.declarer(), name, request)).await
    }

    /// Returns the budget for the work that a worker posts or schedules without one. Budgets that
    /// other owners have set are ignored, because the new work is not theirs.
    async fn budget_to_inherit(&self, delegation: &Delegation) -> Result<Option<Budget>, Refusal> {
        let owner = owner_of_client(delegation.client.id, delegation.client.owner);
        let mut budgets = Vec::new();
        let mut next_id = Some(delegation.task_id);
        while let Some(id) = next_id {
            let Some(task) = if_found(self.context.store.task_without_input(id).await)? else {
                break;
            };
            if owner_of(&task) == owner {
                budgets.extend(task.original_budget());
            }
            next_id = task.parent();
        }

        let may_pay = delegation.purchase_max.is_none();
        Ok(Budget::combined(&budgets, may_pay))
    }

    /// Deletes a schedule for the end user of a worker's task. `name` may also be a schedule's id.
    pub async fn delete_for(&self, delegation: &Delegation, name: &str) -> Result<(), Refusal> {
        let owner = &delegation.owner;
        let id = match &delegation.conversation {
            Some(conversation) => {
                self.resolve_in_conversation(owner, conversation, name)
                    .await?
            }
            None => self.resolve(owner, name).await?,
        };
        Ok(self.delete(id).await?)
    }

    /// A posted turn can itself post a turn, and so on. Such a series is called a post chain. Its
    /// turns share the budget of the task that posted the first one.
    ///
    /// Returns the chain for a turn that the task `task_id` posts, or `None` if no budget applies.
    pub async fn post_chain(&self, task_id: TaskId) -> Result<Option<PostChain>, Refusal> {
        let store = &self.context.store;
        let task = store.task_without_input(task_id).await?;
        let budget_root = task.budget_task_id();

        let root = self.access.root_of(task).await?;
        if let Some(chain) = root.queue.post_chain {
            let used = if chain.needs_usage_check() {
                store.usage_of_tagged_trees(chain.tag_id()).await?
            } else {
                MeterAmounts::default()
            };
            return chain.extended(&used).map(Some);
        }

        let Some(origin_id) = budget_root else {
            return Ok(None);
        };

        let task = store.task_without_input(origin_id).await?;
        Ok(task
            .budget()
            .map(|(budget, waits)| PostChain::new(origin_id, budget.total(waits))))
    }

    /// Returns the identity on whose behalf a worker may act. Fails unless the worker is running
    /// this task, and has the same owner as the client of the root task.
    pub async fn delegation(&self, worker: &Agent, task_id: TaskId) -> Result<Delegation, Refusal> {
        let task = self.context.store.task_without_input(task_id).await?;
        check_worker(&task, worker.id, None)?;

        let purchase_max = task.purchase_max();
        let root = self.access.root_of(task).await?;
        let client = self.store().agent(root.client).await?;
        if !worker.shares_owner_with(client.id, client.owner) {
            let message = "this task cannot create schedules or conversation turns, because another owner's agent \
             submitted its root task";
            return Err(Refusal::with_message(ErrorCode::Forbidden, message));
        }

        let conversation = match root.conversation_if_turn() {
            Some(conversation_id) => {
                let deleted = || {
                    Refusal::with_message(
                        ErrorCode::TaskNotActive,
                        "the task's conversation was deleted",
                    )
                };
                let conversation = self
                    .store()
                    .conversation(conversation_id)
                    .await?
                    .ok_or_else(deleted)?;
                Some(conversation.name)
            }
            None => None,
        };

        let owner = ConversationOwner {
            client: client.id,
            external_client: root.external_client,
        };
        Ok(Delegation {
            client,
            owner,
            conversation,
            task_id,
            tags: root.tags,
            app_options: root.queue.app_options,
            purchase_max,
        })
    }
}
