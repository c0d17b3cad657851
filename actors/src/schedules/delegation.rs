//! Lets a worker act on behalf of its task's client, without having the client's key. The worker
//! can create schedules, and *post* (add) turns to a conversation. It can do so only for the end
//! user and the conversation of its own task.
//!
//! Terms used here:
//!
//! * A *turn* is the task that answers one message of a conversation.
//! * A `ConversationOwner` is an agent, together with the name of an end user (`external_client`)
//!   if the agent acts for one.
//! * A task's *client* is the agent that submitted it.

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::handlers::canonical_name;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::schedules::request::ScheduleRequest;
use muster_protocol::schedules::schedule::{Schedule, schedule_id};
use muster_protocol::schedules::view::ScheduleView;
use muster_protocol::tasks::lifecycle::event::{JobEvent, Signal};
use muster_protocol::tasks::record::TaskRequest;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::tasks::record::post_chain::PostChain;
use muster_protocol::tasks::record::tags::Tags;
use muster_protocol::tasks::record::warnings::TaskWarning;
use muster_protocol::tasks::worker_check::check_worker;

use super::{Declarer, DeclaringTask, Schedules};
use crate::ports::store::if_found;

/// The identity on whose behalf a worker may act. The client, end user, conversation and tags all
/// come from the root task, which is the top-level ancestor of the worker's task.
pub struct Delegation {
    pub client: Agent,
    pub owner: ConversationOwner,
    pub conversation: Option<String>,
    task_id: TaskId,
    tags: Tags,
    has_budget: bool,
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

    /// Validates a worker's request to post a turn, and fills in the end user and the inherited
    /// tags.
    pub fn turn_request(&self, mut request: TurnRequest) -> Result<TurnRequest, Refusal> {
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
            && request.external_client != self.owner.external_client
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
            .clone_from(&self.owner.external_client);
        request.tags = Some(request.tags.unwrap_or_default().inherit_from(&self.tags)?);
        Ok(request)
    }
}

/// Describes the runs that a declaration has removed, if a handler that uses a fixed name for its
/// schedules may not expect that.
fn describe_lost_runs(replaced: &Schedule, declared: &ScheduleView) -> Option<&'static str> {
    replaced.next_time?;
    let earlier = &replaced.definition;

    // An end user's conversations share the names of schedules.
    if earlier.conversation != declared.conversation {
        return Some("a schedule of another conversation, whose remaining runs will not happen");
    }

    // A schedule that keeps its input is only moved, and a debounce is meant to drop earlier inputs.
    let is_debounce = earlier.latest_at.is_some() || declared.latest_at.is_some();
    let has_other_input = input_of(&earlier.task) != input_of(&declared.task);
    if !earlier.timing.repeats() && !is_debounce && has_other_input {
        return Some("a one-time schedule with another input, whose run will not happen");
    }

    // A repeating schedule with a new input is only updated, unless it stops repeating.
    if earlier.timing.repeats() && declared.at.is_some() && has_other_input {
        return Some("a repeating schedule with another input, which will not run again");
    }

    if capability_of(&earlier.task) != capability_of(&declared.task) {
        return Some("a schedule for another capability, whose remaining runs will not happen");
    }
    None
}

fn capability_of(task: &Json) -> Option<String> {
    let request = task.parse::<TaskRequest>().ok()?;
    Some(canonical_name(&request.capability))
}

fn input_of(task: &Json) -> Option<serde_json::Value> {
    task.parse::<TaskRequest>().ok()?.input?.parse().ok()
}

impl Schedules {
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
        let id = schedule_id(&delegation.owner, &name)?;
        let replaced = if_found(self.get(id).await)?;
        let declared = Box::pin(self.declare(delegation.declarer(), name, request)).await?;

        if let Some(replaced) = replaced
            && let Some(lost_runs) = describe_lost_runs(&replaced, &declared)
        {
            let message = format!("The schedule '{}' has replaced {lost_runs}.", declared.name);
            let remedy = "To keep both, give each schedule its own name. To replace a schedule on \
                 purpose, delete it first. For a debounce, pass `latest`.";
            self.warn(delegation, "schedule_replaced", message, remedy)
                .await?;
        }

        let task = declared.task.parse::<TaskRequest>();
        if task.is_ok_and(|task| task.budget.is_none()) {
            self.warn_of_missing_budget(delegation).await?;
        }
        Ok(declared)
    }

    /// Call this when a worker posts or schedules work that has no budget. If the task or an
    /// ancestor has one, its client probably expects the work to be limited too.
    pub async fn warn_of_missing_budget(&self, delegation: &Delegation) -> Result<(), Refusal> {
        if !delegation.has_budget {
            return Ok(());
        }

        let message = "The task has posted or scheduled work without a budget. The budget of the task or of \
             its ancestor does not cover that work.";
        let remedy = "Pass `budget` to task.post and task.schedule.";
        self.warn(delegation, "budget_not_inherited", message.into(), remedy)
            .await
    }

    async fn warn(
        &self,
        delegation: &Delegation,
        code: &'static str,
        message: String,
        remedy: &str,
    ) -> Result<(), Refusal> {
        let now = self.context.environment.now();
        let warning = TaskWarning::from_server(code, message, remedy, now);
        let event = JobEvent::Signal(Signal::Warn(Box::new(warning)));
        let applied = self.queues.calls.apply(delegation.task_id, event).await;
        applied.map(drop)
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
        if let Some(chain) = root.queue.and_then(|record| record.post_chain) {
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

        let is_covered_by_budget = task.budget_task_id().is_some();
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

        let has_budget = is_covered_by_budget || root.budget().is_some();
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
            has_budget,
            purchase_max,
        })
    }
}
