//! Schedules. They have no actor and no owner node: the job for deadlines fires those that are due.
//!
//! * `firing`: starts their tasks
//! * `delegation`: what a worker may do for its task's end user and conversation

pub mod delegation;
mod firing;

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ScheduleId, TaskId};
use muster_protocol::limit;
use muster_protocol::tasks::conversations::conversation::ConversationOwner;
use muster_protocol::tasks::queues::terms::QueueRecord;
use muster_protocol::tasks::schedules::request::{ScheduleRequest, in_task};
use muster_protocol::tasks::schedules::schedule::Schedule;
use muster_protocol::tasks::tags::Tags;
use tokio::sync::Mutex;

use super::Tasks;
use crate::ports::store::schedules::{Declaration, DueCursor, ScheduleSelection};
use crate::ports::store::usage::RECORD_BYTES;
use crate::ports::store::{Page, PageRequest, Store, StoreError, StoreResult};

pub struct Schedules {
    tasks: Arc<Tasks>,
    /// Where the last sweep has stopped. A sweep holds it, since two at once would each take all spare room.
    cursor: Mutex<Option<DueCursor>>,
}

/// For whom a schedule is declared.
pub struct Declarer<'a> {
    pub client: &'a Agent,
    pub owner: ConversationOwner,
    /// The task whose worker acts for the client, and the tags that the runs inherit.
    pub by: Option<(TaskId, Tags)>,
}

impl Schedules {
    pub(crate) fn new(tasks: &Arc<Tasks>) -> Self {
        Self { tasks: tasks.clone(), cursor: Mutex::default() }
    }

    fn store(&self) -> &dyn Store {
        self.tasks.context.store.as_ref()
    }

    pub async fn declare(
        &self,
        Declarer { client, owner, by }: Declarer<'_>,
        name: String,
        request: ScheduleRequest,
    ) -> Result<Schedule, Refusal> {
        let context = &self.tasks.context;
        let now = context.environment.now();
        let (by, tags) = by.unzip();
        let definition = request.read(tags.unwrap_or_default(), now, &context.limits)?;
        // A mistake in the terms would otherwise show only at the first run.
        let task = definition.task()?;
        QueueRecord::requested(&task, client.owner, now).map_err(in_task)?;
        match self.tasks.provider_if_named(client, task.provider_agent_id).await {
            Err(refusal) if refusal.code != ErrorCode::AgentUnavailable => return Err(in_task(refusal)),
            _ => {}
        }
        let schedule = Schedule::new(owner, name, definition, now)?;
        // An older node would neither fire it nor erase it.
        context.require_records().await?;
        match self.store().schedule(schedule.id).await {
            // Programs declare their schedules at every start, also when their quota is used up.
            Ok(stored) if stored.schedule.definition == schedule.definition => return Ok(stored.schedule),
            Ok(_) | Err(StoreError::NotFound) => {}
            Err(error) => return Err(error.into()),
        }
        context.quotas.admit(client.owner, RECORD_BYTES + schedule.definition.task.as_bytes().len()).await?;
        let declaration = Declaration {
            schedule,
            by,
            per_agent: limit!(context.limits, schedules_per_agent_max),
            per_end_user: limit!(context.limits, schedules_per_end_user_max),
        };
        self.store().declare_schedule(declaration).await?
    }

    pub async fn get(&self, id: ScheduleId) -> StoreResult<Schedule> {
        Ok(self.store().schedule(id).await?.schedule)
    }

    pub async fn list(&self, owner: ConversationOwner, page: PageRequest) -> StoreResult<Page<Schedule>> {
        self.store().schedules(owner, page).await
    }

    pub async fn set_paused(&self, id: ScheduleId, is_paused: bool) -> StoreResult<Schedule> {
        self.store().pause_schedule(id, is_paused, self.tasks.context.environment.now()).await
    }

    /// The tasks that it has started go on.
    pub async fn delete(&self, id: ScheduleId) -> StoreResult<()> {
        match self.store().delete_schedules(ScheduleSelection::One(id)).await? {
            0 => Err(StoreError::NotFound),
            _ => Ok(()),
        }
    }
}
