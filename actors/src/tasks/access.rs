//! Decides what a caller is to a task. All doors ask here.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_protocol::agents::account::Principal;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::conversations::end_user::{EndUser, general_ending, without_backend_fields};
use muster_protocol::conversations::request::TurnRequest;
use muster_protocol::doors::forwarded;
use muster_protocol::join_rules::ReaderIdentity;
use muster_protocol::tasks::record::questions::Respondent;
use muster_protocol::tasks::record::{
    Ending, NOBODY, Task, TaskRequest, TaskStatus, TimelineEntry,
};
use muster_protocol::tasks::worker_check::check_provider;

use crate::context::Context;
use crate::ports::store::{StoreError, StoreResult};
use crate::streams::Streams;

/// The caller that asks about a task.
#[derive(Clone, Copy)]
pub enum Requester<'a> {
    Account(&'a Principal),
    /// A backend that forwards a request from this end user's page, and passes the response on to
    /// that page.
    Forwarded(&'a Principal, &'a str),
    EndUser(&'a EndUser),
}

impl Requester<'_> {
    pub(crate) fn agent(self) -> Option<AgentId> {
        match self {
            Self::Account(principal) | Self::Forwarded(principal, _) => principal.agent,
            Self::EndUser(user) => Some(user.agent.id),
        }
    }

    #[must_use]
    pub const fn respondent(self) -> Respondent {
        match self {
            Self::Account(_) => Respondent::Owner,
            Self::Forwarded(..) | Self::EndUser(_) => Respondent::Client,
        }
    }

    #[must_use]
    pub fn shown_ending(self, ending: Ending) -> Ending {
        if matches!(self, Self::Account(_)) {
            ending
        } else {
            general_ending(ending)
        }
    }

    /// A task with the input and the error that this caller may see.
    #[must_use]
    pub fn shown_task(self, task: Task) -> Task {
        match self {
            Self::Account(_) => task,
            Self::Forwarded(..) => forwarded::shown_task(task),
            Self::EndUser(_) => without_backend_fields(task),
        }
    }

    /// Whether a chat endpoint lists this task, given that it belongs to the caller's agent.
    #[must_use]
    pub fn lists(self, task: &Task) -> bool {
        match self {
            Self::Account(_) => task.parent().is_none(),
            Self::Forwarded(_, user) => forwarded::is_chat_of(task, user),
            Self::EndUser(user) => user.owns(task),
        }
    }
}

/// The caller's role in a task, directly or as an agent's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Client,
    Provider,
    /// The client of its root, if both clients have one owner. It may read, answer, notify and
    /// cancel the task, and change its budget. Whatever acts in the name of the task's client, and
    /// so may spend its money, stays with that client.
    RootClient,
}

/// Who asks for results or logs.
#[derive(Clone, Copy)]
pub enum Inspector {
    Operator,
    User(UserId),
    Agent(AgentId),
}

impl Inspector {
    #[must_use]
    pub fn of(principal: &Principal) -> Self {
        principal
            .acting_user()
            .map_or(Self::Agent(principal.agent.unwrap_or(NOBODY)), Self::User)
    }
}

/// The agent that holds a task, or held it last.
fn last_worker(task: &Task) -> Option<AgentId> {
    let earlier = || task.queue.as_ref()?.workers.first().copied();
    Some(task.provider)
        .filter(|provider| *provider != NOBODY)
        .or_else(earlier)
}

/// The sender of a turn.
#[derive(Clone, Copy)]
pub enum Sender<'a> {
    /// An agent, which sends for itself or for the request's `external_client`.
    Agent(&'a Agent),
    EndUser(&'a EndUser),
}

impl<'a> Sender<'a> {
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

    pub(crate) fn task(self, request: &TurnRequest) -> Result<TaskRequest, Refusal> {
        self.end_user()
            .map_or_else(|| Ok(request.task()), |user| user.task(request))
    }
}

pub struct TaskAccess {
    pub(crate) context: Arc<Context>,
    pub(crate) streams: Streams,
}

impl TaskAccess {
    /// None for a stranger.
    pub async fn roles(&self, requester: Requester<'_>, task: &Task) -> Result<Vec<Role>, Refusal> {
        let principal = match requester {
            Requester::Forwarded(_, user) if !forwarded::is_chat_of(task, user) => {
                return Ok(Vec::new());
            }
            Requester::Account(principal) | Requester::Forwarded(principal, _) => principal,
            Requester::EndUser(user) => {
                return Ok(user
                    .owns(task)
                    .then_some(Role::Client)
                    .into_iter()
                    .collect());
            }
        };

        let user = principal.acting_user();
        let mut is_client =
            principal.agent == Some(task.client) || user.is_some() && user == task.client_owner;
        if let Some(parent) = task.parent().filter(|_| !is_client) {
            // Another agent of the pool may have taken the parent over.
            is_client = principal.agent
                == Some(
                    self.context
                        .store
                        .task_without_input(parent)
                        .await?
                        .provider,
                );
        }

        let is_provider = match user.filter(|_| task.provider != NOBODY) {
            Some(user) => self.context.store.agent(task.provider).await?.owner == Some(user),
            None => principal.agent == Some(task.provider),
        };
        let is_completed_child = task.parent().is_some() && task.status == TaskStatus::Completed;
        if let Some(agent) = principal
            .agent
            .filter(|_| is_completed_child && !is_client && !is_provider)
        {
            // A parent's retry keeps such a child, and any agent of the pool may hold that retry.
            is_client = self.context.store.is_kept_child(task.id, agent).await?;
        }

        if let Some(agent) = principal.agent.filter(|_| !is_client && !is_provider)
            && self
                .own_root(task)
                .await?
                .is_some_and(|root| root.client == agent)
        {
            return Ok(vec![Role::RootClient]);
        }

        Ok([
            is_client.then_some(Role::Client),
            is_provider.then_some(Role::Provider),
        ]
        .into_iter()
        .flatten()
        .collect())
    }

    /// A task without its input, and the caller's roles in the task. `not_found` if the caller has
    /// no role.
    pub async fn as_party(
        &self,
        requester: Requester<'_>,
        id: TaskId,
    ) -> Result<(Task, Vec<Role>), Refusal> {
        let task = self.context.store.task_without_input(id).await?;
        let roles = self.roles(requester, &task).await?;
        if roles.is_empty() {
            Err(ErrorCode::NotFound.into())
        } else {
            Ok((task, roles))
        }
    }

    /// A task without its input, for its parties and for whoever may replay it. Otherwise
    /// `not_found`.
    pub(crate) async fn with_history_for(
        &self,
        requester: Requester<'_>,
        id: TaskId,
    ) -> Result<Task, Refusal> {
        let task = self.context.store.task_without_input(id).await?;
        let may_read = match requester {
            _ if !self.roles(requester, &task).await?.is_empty() => true,
            Requester::Account(Principal {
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

    /// Like [`Self::as_party`], but `forbidden` for the task's provider.
    pub async fn as_client(&self, requester: Requester<'_>, id: TaskId) -> Result<Task, Refusal> {
        let (task, roles) = self.as_party(requester, id).await?;
        if roles == [Role::Provider] {
            Err(ErrorCode::Forbidden.into())
        } else {
            Ok(task)
        }
    }

    /// A descendant's root without its input, or else the task itself.
    pub(crate) async fn root_of(&self, task: Task) -> Result<Task, StoreError> {
        match task.root() {
            Some(root) => self.context.store.task_without_input(root).await,
            None => Ok(task),
        }
    }

    /// A descendant's root, if the clients of both have the same owner.
    async fn own_root(&self, task: &Task) -> Result<Option<Task>, Refusal> {
        let Some(root) = task.root().filter(|_| task.client_owner.is_some()) else {
            return Ok(None);
        };
        match self.context.store.task_without_input(root).await {
            Err(StoreError::NotFound) => Ok(None),
            root => Ok(Some(root?).filter(|root| root.client_owner == task.client_owner)),
        }
    }

    /// Like [`Self::as_client`], but also for the end user of the task's root, if `admits` the task
    /// and that root.
    pub(crate) async fn as_client_or_roots_user(
        &self,
        requester: Requester<'_>,
        id: TaskId,
        admits: fn(&Task, &Task) -> bool,
    ) -> Result<Task, Refusal> {
        let Requester::EndUser(user) = requester else {
            return self.as_client(requester, id).await;
        };

        let task = self.context.store.task_without_input(id).await?;
        let is_theirs = user.owns(&task)
            || self
                .own_root(&task)
                .await?
                .is_some_and(|root| user.owns(&root) && admits(&task, &root));
        if is_theirs {
            Ok(task)
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    /// The caller's identity as a reader of a task's stream. `not_found` if the caller may not read
    /// the stream.
    pub async fn as_reader(
        &self,
        requester: Requester<'_>,
        id: TaskId,
    ) -> Result<ReaderIdentity, Refusal> {
        let user = match requester {
            Requester::Account(principal) => return self.streams.authorize(principal, id).await,
            Requester::Forwarded(..) => {
                return self
                    .as_client(requester, id)
                    .await
                    .map(|_| ReaderIdentity::GRANTED);
            }
            Requester::EndUser(user) => user,
        };

        let root = self
            .root_of(self.context.store.task_without_input(id).await?)
            .await?;
        if user.owns(&root) {
            Ok(ReaderIdentity::GRANTED)
        } else {
            Err(ErrorCode::NotFound.into())
        }
    }

    /// A result may hold the worker's secrets, so the task's client sees it only if both have one
    /// owner.
    pub(crate) async fn may_see_results(
        &self,
        task: &Task,
        inspector: Inspector,
    ) -> StoreResult<bool> {
        self.is_on_side_of(inspector, last_worker(task).unwrap_or(NOBODY))
            .await
    }

    /// A task's timeline. A provider does not see what the workers before it have said, and nobody
    /// sees the host names of another owner's workers.
    pub async fn timeline_for(
        &self,
        id: TaskId,
        roles: &[Role],
        inspector: Inspector,
    ) -> StoreResult<Vec<TimelineEntry>> {
        let mut timeline = self.context.store.timeline(id).await?;
        let named: BTreeSet<AgentId> = timeline
            .iter()
            .filter_map(|entry| entry.worker_name.as_ref().and(entry.agent_id))
            .collect();
        let mut own = BTreeSet::new();
        for agent in named {
            if self.is_on_side_of(inspector, agent).await? {
                own.insert(Some(agent));
            }
        }

        for entry in &mut timeline {
            entry.message.take_if(|_| !roles.contains(&Role::Client));
            entry
                .worker_name
                .take_if(|_| !own.contains(&entry.agent_id));
        }

        Ok(timeline)
    }

    async fn is_on_side_of(&self, inspector: Inspector, worker: AgentId) -> StoreResult<bool> {
        let is_of_owner = match inspector {
            Inspector::Agent(agent) => {
                let owner = self.owner_of(agent).await?;
                owner.is_some() && owner == self.owner_of(worker).await?
            }
            Inspector::Operator | Inspector::User(_) => false,
        };
        Ok(is_of_owner || self.speaks_for(inspector, worker).await?)
    }

    pub async fn speaks_for_last_worker(
        &self,
        inspector: Inspector,
        task: &Task,
    ) -> StoreResult<bool> {
        self.speaks_for(inspector, last_worker(task).unwrap_or(NOBODY))
            .await
    }

    pub(crate) async fn speaks_for(
        &self,
        inspector: Inspector,
        worker: AgentId,
    ) -> StoreResult<bool> {
        Ok(match inspector {
            Inspector::Operator => true,
            Inspector::User(user) => self.owner_of(worker).await? == Some(user),
            Inspector::Agent(agent) => agent == worker && agent != NOBODY,
        })
    }

    async fn owner_of(&self, agent: AgentId) -> StoreResult<Option<UserId>> {
        match self.context.store.agent(agent).await {
            Err(StoreError::NotFound) => Ok(None),
            found => Ok(found?.owner),
        }
    }

    /// Whether the task waits to be continued, and this agent or another of its owner has held it
    /// last.
    pub async fn may_replay(&self, task: &Task, agent: AgentId) -> StoreResult<bool> {
        let last = task
            .queue
            .as_ref()
            .and_then(|record| record.workers.first());
        let is_left_by_last = last.is_some_and(|last| [NOBODY, *last].contains(&task.provider));
        Ok(task.status == TaskStatus::Pending
            && is_left_by_last
            && self.may_see_results(task, Inspector::Agent(agent)).await?)
    }

    /// An open task that the agent works on. A refusal names `field`.
    pub(crate) async fn held_task(
        &self,
        worker: &Agent,
        id: TaskId,
        field: &'static str,
    ) -> Result<Task, Refusal> {
        let refused =
            |code| Refusal::field(code, field, "must be a task that this agent is working on");
        let task = match self.context.store.task_without_input(id).await {
            Err(StoreError::NotFound) => return Err(refused(ErrorCode::NotFound)),
            found => found?,
        };
        check_provider(&task, worker.id, refused).map(|()| task)
    }
}
