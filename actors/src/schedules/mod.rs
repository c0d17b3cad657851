//! The service for schedules, which start tasks at given times. A schedule has no actor and belongs
//! to no node. The periodic job for deadlines *fires* (runs) the schedules that are due.
//!
//! * `firing` starts the tasks of due schedules.
//! * `names` finds the schedule that a name refers to.
//! * `delegation` lets a worker act for the end user and the conversation of its task.
//!
//! Firing a schedule stores its task and advances the schedule to its next run, in one transaction.
//! That transaction checks that the schedule's version has not changed since it was read. Any node
//! may therefore try to fire a schedule, and exactly one succeeds.
//!
//! Firing is throttled, and alternates between clients. It stops at 90% of an owner's limit on open
//! tasks, so that ordinary requests still succeed.
//!
//! A client *declares* a schedule in order to create or replace it. For a *debounced* schedule,
//! each declaration postpones the run, up to a latest time. Each declaration also changes the
//! version, so frequent declarations could make every attempt to fire the schedule fail. A
//! declaration that arrives after the latest time therefore fires the schedule first.
//!
//! In a conversation, a scheduled turn has an instruction instead of a user's message. Only
//! workers and the backend see the instruction. `task_for_end_user` hides it from end users,
//! and `Turn::from` hides it from protocol endpoints.

pub mod delegation;
mod firing;
mod names;

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ScheduleId, TaskId};
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::limit;
use muster_protocol::schedules::request::ScheduleRequest;
use muster_protocol::schedules::schedule::Schedule;
use muster_protocol::schedules::view::ScheduleView;
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_protocol::tasks::record::tags::Tags;
use muster_store::types::{
    DueCursor, FileParty, FilesToHold, PageRequest, RECORD_BYTES, ResultPage, ScheduleDeclaration,
    ScheduleSelection,
};
use muster_store::{Store, StoreError, StoreResult};
use tokio::sync::Mutex;

use crate::context::Context;
use crate::files::attaching::require_readable;
use crate::queues::{Queues, SeparateBatches};
use crate::tasks::access::TaskAccess;
use crate::tasks::admission::TaskAdmission;
use crate::tasks::factory::TaskFactory;

pub struct Schedules {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) batches: Arc<SeparateBatches>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) admission: Arc<TaskAdmission>,
    pub(crate) factory: Arc<TaskFactory>,
    /// The position at which the last scan for due schedules stopped. The lock also keeps scans
    /// from running concurrently. Two concurrent scans would both see the same free space in an
    /// owner's queues, and could together start too many tasks.
    pub(crate) sweep_cursor: Mutex<Option<DueCursor>>,
}

/// The client and the end user for whom a schedule is declared.
pub struct Declarer<'a> {
    pub client: &'a Agent,
    pub owner: ConversationOwner,
    /// Set if a worker creates the schedule on behalf of its task's client.
    pub declaring_task: Option<DeclaringTask>,
}

/// The task whose worker declares a schedule, and what the schedule's runs inherit from that task.
#[derive(Clone)]
pub struct DeclaringTask {
    id: TaskId,
    tags: Tags,
    purchase_max: Option<Amount>,
}

impl Schedules {
    fn store(&self) -> &Store {
        self.context.store.as_ref()
    }

    pub async fn declare(
        &self,
        Declarer {
            client,
            owner,
            declaring_task,
        }: Declarer<'_>,
        name: String,
        request: ScheduleRequest,
    ) -> Result<ScheduleView, Refusal> {
        let context = &self.context;
        let now = context.environment.now();
        let purchase_max = declaring_task.as_ref().and_then(|task| task.purchase_max);
        let (declaring_task, tags) = declaring_task.map(|task| (task.id, task.tags)).unzip();
        let conversation = request.conversation.clone().flatten();
        let is_from_worker = declaring_task.is_some();
        let placing =
            self.place_declaration(&owner, conversation.as_deref(), &name, is_from_worker);
        let (id, stored) = Box::pin(placing).await?;

        let (mut definition, task) =
            request.into_definition(tags.unwrap_or_default(), now, &context.limits)?;
        definition.purchase_max = purchase_max;
        if let Some(max) = purchase_max {
            task.check_purchase(max)?;
        }

        // The task's queue options and provider are checked now, because a mistake would otherwise
        // show only at the first run.
        QueueRecord::from_request(&task, client.owner, now)
            .map_err(|refusal| refusal.nested_under("task"))?;

        // Accept a provider that is only temporarily unavailable, because it may be back before the
        // first run.
        let provider = self
            .admission
            .load_optional_provider(client, task.provider_agent_id)
            .await;
        if let Err(refusal) = provider
            && refusal.code != ErrorCode::AgentUnavailable
        {
            return Err(refusal.nested_under("task"));
        }

        let schedule = Schedule::new(id, owner, name, definition, now)?;
        let files = FilesToHold {
            files: MentionedFiles::in_documents([&schedule.definition.task]),
            author: Some(FileParty::Agent(client.id).into()),
            is_task_input: false,
        };
        match stored {
            // Return early if the schedule is unchanged, without checking the storage quota.
            // Programs declare their schedules at every start, and must be able to start even if
            // the quota is full.
            Some(stored) if stored.definition == schedule.definition => {
                return Ok(stored.view());
            }
            Some(stored) if stored.is_overdue(now) => Box::pin(self.fire_overdue(id)).await?,
            _ => {}
        }

        // Every run would be refused if the client cannot attach one of the input's files.
        if let Some(input) = &task.input {
            require_readable(context, input, &FileParty::Agent(client.id).into()).await?;
        }

        context
            .quotas
            .admit(
                client.owner,
                RECORD_BYTES + schedule.definition.task.as_bytes().len(),
            )
            .await?;

        let declaration = ScheduleDeclaration {
            schedule,
            declaring_task,
            files,
            per_agent: limit!(context.limits, schedules_per_agent_max),
            per_end_user: limit!(context.limits, schedules_per_end_user_max),
        };
        let declared = self.store().declare_schedule(declaration).await??;
        Ok(declared.view())
    }

    pub async fn get(&self, id: ScheduleId) -> StoreResult<Schedule> {
        Ok(self.store().schedule(id).await?.schedule)
    }

    pub async fn list(
        &self,
        owner: ConversationOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Schedule>> {
        self.store().schedules(owner, page).await
    }

    pub async fn set_paused(&self, id: ScheduleId, is_paused: bool) -> StoreResult<Schedule> {
        self.store()
            .pause_schedule(id, is_paused, self.context.environment.now())
            .await
    }

    /// Deletes a schedule. The tasks that it has already started continue.
    pub async fn delete(&self, id: ScheduleId) -> StoreResult<()> {
        match self
            .store()
            .delete_schedules(ScheduleSelection::One(id), self.context.environment.now())
            .await?
        {
            0 => Err(StoreError::NotFound),
            _ => Ok(()),
        }
    }
}
