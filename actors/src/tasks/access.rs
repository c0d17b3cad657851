//! Determines a caller's role in a task, and what the caller may see. Every protocol endpoint uses
//! these checks. They load the records that the policy in `protocol/src/tasks/access.rs` needs.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::end_user::EndUser;
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::join_rules::ReaderIdentity;
use muster_protocol::limits::Limits;
use muster_protocol::outsiders::end_user::task_for_end_user;
use muster_protocol::outsiders::errors::outcome_for_outsider;
use muster_protocol::outsiders::timeline::{TimelineReader, entry_for};
use muster_protocol::protocol_endpoints::forwarded;
use muster_protocol::protocol_endpoints::result::without_result_beside_text;
use muster_protocol::streams::part::StreamPart;
pub use muster_protocol::tasks::access::TaskRole;
use muster_protocol::tasks::access::{self as policy, Actor, RoleFacts};
use muster_protocol::tasks::lifecycle::history::STEPS_LEFT_BEHIND;
use muster_protocol::tasks::record::questions::Respondent;
use muster_protocol::tasks::record::{
    NOBODY, Side, Task, TaskOutcome, TaskReader, TaskRequest, TaskStatus, TimelineEntry,
};
use muster_protocol::tasks::worker_check::check_provider;
use muster_store::{StoreError, StoreResult, if_found};

use crate::context::Context;
use crate::streams::StreamService;

/// The caller that wants to read or change a task.
#[derive(Clone, Copy)]
pub enum TaskRequester<'a> {
    Account(&'a Principal),
    /// An app's backend that passes on a request from the end user with this name. The backend
    /// sends the response to the end user's browser, so the response may contain only what the end
    /// user may see.
    Forwarded(&'a Principal, &'a str),
    EndUser(&'a EndUser),
}

impl TaskRequester<'_> {
    pub(crate) fn agent(self) -> Option<AgentId> {
        match self {
            Self::Account(principal) | Self::Forwarded(principal, _) => principal.agent,
            Self::EndUser(user) => Some(user.agent.id),
        }
    }

    /// Returns the owner of the conversations that a request refers to. An agent can name one of
    /// its end users in `external_client`. An end user can access only their own conversations.
    pub fn conversation_owner(
        self,
        external_client: Option<String>,
        limits: &Limits,
    ) -> Result<ConversationOwner, Refusal> {
        match self {
            Self::Account(principal) | Self::Forwarded(principal, _) => {
                ConversationOwner::new(principal.acting_agent()?, external_client, limits)
            }
            Self::EndUser(user) if external_client.is_none_or(|name| name == user.identity.sub) => {
                Ok(user.owner())
            }
            Self::EndUser(_) => Err(Refusal::field(
                ErrorCode::Forbidden,
                "external_client",
                "cannot be set by an end user",
            )),
        }
    }

    /// Returns the role in which the caller answers a task's questions. Some questions are only for
    /// the app's staff (`Owner`), and an end user (`Client`) may not answer them.
    #[must_use]
    pub const fn respondent(self) -> Respondent {
        match self {
            Self::Account(_) => Respondent::Owner,
            Self::Forwarded(..) | Self::EndUser(_) => Respondent::Client,
        }
    }

    /// Returns whether the response goes to an end user.
    #[must_use]
    pub const fn is_end_user(self) -> bool {
        !matches!(self, Self::Account(_))
    }

    /// Returns the identity with which the caller reads the stream of one of its own tasks.
    #[must_use]
    pub const fn stream_identity(self) -> ReaderIdentity {
        if self.is_end_user() {
            ReaderIdentity::OUTSIDER
        } else {
            ReaderIdentity::GRANTED
        }
    }

    /// Returns the task outcome that this caller may see. End users get only a generic error.
    #[must_use]
    pub fn visible_outcome(self, ending: TaskOutcome) -> TaskOutcome {
        if self.is_end_user() {
            outcome_for_outsider(ending)
        } else {
            ending
        }
    }

    /// Returns the outcome that a protocol endpoint sends after the task's `parts`. A forwarded page
    /// cannot read the task, so a result beside the text stays with the backend.
    #[must_use]
    pub fn endpoint_outcome(self, parts: &[StreamPart], ending: TaskOutcome) -> TaskOutcome {
        match self {
            Self::Account(_) | Self::EndUser(_) => ending,
            Self::Forwarded(..) => without_result_beside_text(parts, ending),
        }
    }

    /// Returns the task with only the input and the error that this caller may see.
    #[must_use]
    pub fn visible_task(self, task: Task) -> Task {
        match self {
            Self::Account(_) => task,
            Self::Forwarded(..) => forwarded::task_for_end_user(task),
            Self::EndUser(_) => task_for_end_user(task),
        }
    }

    /// Returns whether a chat endpoint shows this task when the caller lists its tasks. Before
    /// calling this, check that the task belongs to the caller's agent.
    #[must_use]
    pub fn is_task_listed(self, task: &Task) -> bool {
        match self {
            Self::Account(_) => task.parent().is_none(),
            Self::Forwarded(_, user) => forwarded::is_chat_of(task, user),
            Self::EndUser(user) => user.owns(task),
        }
    }
}

/// The caller that wants to read a task's step results or logs.
#[derive(Clone, Copy)]
pub enum TaskInspector {
    Operator,
    User(UserId),
    Agent(AgentId),
}

impl TaskInspector {
    #[must_use]
    pub fn from_principal(principal: &Principal) -> Self {
        principal
            .acting_user()
            .map_or(Self::Agent(principal.agent.unwrap_or(NOBODY)), Self::User)
    }
}

/// The sender of a message that starts a conversation turn.
#[derive(Clone, Copy)]
pub enum TurnSender<'a> {
    /// An agent that sends on its own behalf, or on behalf of the request's `external_client`.
    Agent(&'a Agent),
    EndUser(&'a EndUser),
}

impl<'a> TurnSender<'a> {
    pub(crate) fn agent(self) -> &'a Agent {
        match self {
            Self::Agent(agent) => agent,
            Self::EndUser(user) => &user.agent,
        }
    }

    pub(crate) const fn end_user(self) -> Option<&'a EndUser> {
        if let Self::EndUser(user) = self {
            Some(user)
        } else {
            None
        }
    }

    pub(crate) fn task_request(self, request: &TurnRequest) -> Result<TaskRequest, Refusal> {
        match self.end_user() {
            Some(user) => user.task_request(request),
            None => Ok(request.task()),
        }
    }
}

pub struct TaskAccess {
    pub(crate) context: Arc<Context>,
    pub(crate) streams: StreamService,
}

impl TaskAccess {
    /// Returns the caller's roles in the task. The list is empty if the caller has no role.
    pub async fn roles(
        &self,
        requester: TaskRequester<'_>,
        task: &Task,
    ) -> Result<Vec<TaskRole>, Refusal> {
        let principal = match requester {
            TaskRequester::Forwarded(_, user) if !forwarded::is_chat_of(task, user) => {
                return Ok(Vec::new());
            }
            TaskRequester::Account(principal) | TaskRequester::Forwarded(principal, _) => principal,
            TaskRequester::EndUser(user) if user.owns(task) => return Ok(vec![TaskRole::Client]),
            TaskRequester::EndUser(_) => return Ok(Vec::new()),
        };

        // Each fact costs a read, so a fact is loaded only if it can add a role.
        let actor = Actor::from(principal);
        let mut facts = RoleFacts::default();
        let Some(agent) = actor.agent else {
            if task.provider != NOBODY {
                facts.provider_owner = self.context.side_of(task.provider).await?.owner;
            }
            return Ok(policy::roles(actor, task, &facts));
        };

        let store = &self.context.store;
        if let Some(parent) = task.parent().filter(|_| agent != task.client) {
            let parent = if_found(store.task_without_input(parent).await)?;
            facts.parent_provider = parent.map(|parent| parent.provider);
        }
        if facts.parent_provider == Some(agent) {
            facts.caller_owner = self.context.side_of(agent).await?.owner;
        }

        if task.parent().is_some() && policy::roles(actor, task, &facts).is_empty() {
            if task.status == TaskStatus::Completed {
                facts.is_inherited_child = store.is_inherited_child(task.id, agent).await?;
            }
            if facts.is_inherited_child {
                facts.caller_owner = self.context.side_of(agent).await?.owner;
            }
            let root = self.root_with_same_owner(task).await?;
            facts.root_client = root.map(|root| root.client_side());
        }
        Ok(policy::roles(actor, task, &facts))
    }

    /// Loads a task without its input, and returns it with the caller's roles. Fails with
    /// `not_found` if the caller has no role.
    pub async fn load_with_roles(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
    ) -> Result<(Task, Vec<TaskRole>), Refusal> {
        let task = self.context.store.task_without_input(id).await?;
        let roles = self.roles(requester, &task).await?;
        if roles.is_empty() {
            Err(ErrorCode::NotFound.into())
        } else {
            Ok((task, roles))
        }
    }

    /// Loads a task without its input. Fails with `not_found` unless the caller has a role in the
    /// task, or `may_replay` allows the caller to read the task's recorded steps.
    pub(crate) async fn load_for_history(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
    ) -> Result<Task, Refusal> {
        let task = self.context.store.task_without_input(id).await?;
        let may_read = match requester {
            _ if !self.roles(requester, &task).await?.is_empty() => true,
            TaskRequester::Account(Principal {
                agent: Some(agent), ..
            }) => self.may_replay(&task, *agent).await?,
            _ => false,
        };
        if may_read {
            Ok(task)
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    /// Loads a task without its input. The caller must be the client of the task or of its root.
    /// Fails with `forbidden` if the caller is only the provider, and with `not_found` if the
    /// caller has no role.
    pub async fn load_as_client(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
    ) -> Result<Task, Refusal> {
        let (task, roles) = self.load_with_roles(requester, id).await?;
        if roles == [TaskRole::Provider] {
            Err(ErrorCode::Forbidden.into())
        } else {
            Ok(task)
        }
    }

    /// Loads the task's root without its input. A top-level task is its own root.
    pub(crate) async fn root_of(&self, task: Task) -> Result<Task, StoreError> {
        match task.root() {
            Some(root) => self.context.store.task_without_input(root).await,
            None => Ok(task),
        }
    }

    /// Loads the root of a descendant task, if the clients of both tasks have the same owner.
    async fn root_with_same_owner(&self, task: &Task) -> Result<Option<Task>, Refusal> {
        if task.client_owner.is_none() {
            return Ok(None);
        }
        let Some(root) = task.root() else {
            return Ok(None);
        };

        match self.context.store.task_without_input(root).await {
            Err(StoreError::NotFound) => Ok(None),
            root => Ok(Some(root?).filter(|root| root.client_owner == task.client_owner)),
        }
    }

    /// Loads a task if the caller is its client. An end user can also load a descendant of their
    /// own top-level (root) task, but only if `is_allowed(task, root)` returns true.
    pub(crate) async fn load_as_client_or_root_end_user(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        is_allowed: fn(&Task, &Task) -> bool,
    ) -> Result<Task, Refusal> {
        let TaskRequester::EndUser(user) = requester else {
            return self.load_as_client(requester, id).await;
        };

        let task = self.context.store.task_without_input(id).await?;
        let has_access = user.owns(&task)
            || self
                .root_with_same_owner(&task)
                .await?
                .is_some_and(|root| user.owns(&root) && is_allowed(&task, &root));
        if has_access {
            Ok(task)
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    /// Returns the caller's identity as a reader of a task's stream. Fails with `not_found` if the
    /// caller may not read the stream.
    pub async fn authorize_stream_reader(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
    ) -> Result<ReaderIdentity, Refusal> {
        let user = match requester {
            TaskRequester::Account(principal) => {
                return self.streams.authorize(principal, id).await;
            }
            TaskRequester::Forwarded(..) => {
                return self
                    .load_as_client(requester, id)
                    .await
                    .map(|_| ReaderIdentity::OUTSIDER);
            }
            TaskRequester::EndUser(user) => user,
        };

        let task = self.context.store.task_without_input(id).await?;
        let root = self.root_of(task).await?;
        if !user.owns(&root) {
            return Err(ErrorCode::NotFound.into());
        }

        let viewer = user.agent.viewer();
        self.streams
            .authorize_below(id, &viewer, &|ancestor| ancestor.parent.is_none())
            .await?;
        Ok(ReaderIdentity::OUTSIDER)
    }

    /// Returns whether the caller may see the task's step results. A result may contain the
    /// worker's secrets, so the task's client sees it only if the client and the worker have the
    /// same owner.
    pub(crate) async fn may_see_results(
        &self,
        task: &Task,
        inspector: TaskInspector,
    ) -> StoreResult<bool> {
        self.is_trusted_by_worker(inspector, task.last_working_agent())
            .await
    }

    /// Returns whether the caller may see how the task is done, such as the names of its steps.
    pub async fn may_see_work(&self, task: &Task, inspector: TaskInspector) -> StoreResult<bool> {
        let mut worker = task.last_working_agent();
        let mut retried_id = task.queue.retry_of;

        // A retry that nobody has claimed yet has the steps of the task that it retries.
        while let (None, Some(id)) = (worker, retried_id) {
            let Some(retried) = if_found(self.context.store.task_without_input(id).await)? else {
                break;
            };
            worker = retried.last_working_agent();
            retried_id = retried.queue.retry_of;
        }

        let reader = self.reader_for(inspector).await?;
        let worker = self.side_of_worker(worker).await?;
        Ok(policy::may_see_work(reader, task, worker))
    }

    /// Returns a task's timeline, without the details that the caller may not see. The entries'
    /// messages are shown only to the client, so that a provider cannot read what earlier workers
    /// reported. A worker's host name is shown only to the operator, the worker's owner, the worker
    /// itself and that owner's other agents.
    pub async fn timeline_for(
        &self,
        task: &Task,
        roles: &[TaskRole],
        inspector: TaskInspector,
    ) -> StoreResult<Vec<TimelineEntry>> {
        let mut timeline = self.context.store.timeline(task.id).await?;
        let names_steps = |entry: &TimelineEntry| entry.event == STEPS_LEFT_BEHIND;
        if timeline.iter().any(names_steps) && !self.may_see_work(task, inspector).await? {
            timeline.retain(|entry| !names_steps(entry));
        }

        let agents_with_worker_name: BTreeSet<AgentId> = timeline
            .iter()
            .filter_map(|entry| entry.worker_name.as_ref().and(entry.agent_id))
            .collect();

        let mut visible_agents = BTreeSet::new();
        for agent in agents_with_worker_name {
            if self.is_trusted_by_worker(inspector, Some(agent)).await? {
                visible_agents.insert(Some(agent));
            }
        }

        let shown = timeline.into_iter().map(|entry| {
            let reader = TimelineReader {
                is_client: roles.contains(&TaskRole::Client),
                is_on_workers_side: visible_agents.contains(&entry.agent_id),
            };
            entry_for(reader, entry)
        });
        Ok(shown.collect())
    }

    async fn is_trusted_by_worker(
        &self,
        inspector: TaskInspector,
        worker: Option<AgentId>,
    ) -> StoreResult<bool> {
        let reader = self.reader_for(inspector).await?;
        let worker = self.side_of_worker(worker).await?;
        Ok(policy::may_see_secrets(reader, worker))
    }

    pub async fn can_act_for_last_worker(
        &self,
        inspector: TaskInspector,
        task: &Task,
    ) -> StoreResult<bool> {
        match task.last_working_agent() {
            Some(worker) => self.may_read_log_of(inspector, worker).await,
            None => Ok(matches!(inspector, TaskInspector::Operator)),
        }
    }

    /// Returns whether the caller is the worker's agent, that agent's owner, or the operator.
    pub(crate) async fn may_read_log_of(
        &self,
        inspector: TaskInspector,
        worker: AgentId,
    ) -> StoreResult<bool> {
        let reader = self.reader_for(inspector).await?;
        Ok(policy::may_read_log(
            reader,
            self.context.side_of(worker).await?,
        ))
    }

    pub async fn reader_for(&self, inspector: TaskInspector) -> StoreResult<TaskReader> {
        Ok(match inspector {
            TaskInspector::Operator => TaskReader::Operator,
            TaskInspector::User(user) => TaskReader::administrator(Some(user)),
            TaskInspector::Agent(agent) if agent == NOBODY => {
                TaskReader::Account(Viewer::default())
            }
            TaskInspector::Agent(agent) => {
                TaskReader::Account(self.context.side_of(agent).await?.viewer())
            }
        })
    }

    async fn side_of_worker(&self, worker: Option<AgentId>) -> StoreResult<Option<Side>> {
        match worker {
            Some(agent) => self.context.side_of(agent).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns whether the agent may fetch the task's recorded steps in order to *replay* the task,
    /// which means testing new code against those steps. The task must be pending. Its last worker
    /// must have been this agent, or another agent of the same owner.
    pub async fn may_replay(&self, task: &Task, agent: AgentId) -> StoreResult<bool> {
        let last_worker_id = task.queue.recent_workers.first();
        let is_not_reassigned = last_worker_id
            .is_some_and(|last_worker_id| [NOBODY, *last_worker_id].contains(&task.provider));
        Ok(task.status == TaskStatus::Pending
            && is_not_reassigned
            && self
                .may_see_results(task, TaskInspector::Agent(agent))
                .await?)
    }

    /// Loads an open task that the agent is working on. `field` is the request field that contained
    /// the task id, and is named in the error.
    pub(crate) async fn load_claimed_task(
        &self,
        worker: &Agent,
        id: TaskId,
        field: &'static str,
    ) -> Result<Task, Refusal> {
        let field_error =
            |code| Refusal::field(code, field, "must be a task that this agent is working on");
        let task = match self.context.store.task_without_input(id).await {
            Err(StoreError::NotFound) => return Err(field_error(ErrorCode::NotFound)),
            found => found?,
        };
        check_provider(&task, worker.id, field_error).map(|()| task)
    }
}
