//! The parts of the task lifecycle that are specific to queued tasks.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::Side;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::lifecycle::job::{Assignment, Job};
use muster_protocol::tasks::queues::terms::{DEADLINE_MS_MAX, QueueAudience, QueueRecord};
use muster_protocol::tasks::queues::{NOBODY, position};
use muster_protocol::tasks::task::{Task, TaskStatus};
use muster_protocol::wire::topic::{agent_topic, event};

use super::Tasks;
use super::queues::{Answered, damage};
use crate::runtime::reply::Reply;

pub(super) fn task_of(answered: Answered) -> Result<Task, Refusal> {
    let (job, _) = answered;
    job.task().cloned().ok_or_else(|| ErrorCode::NotFound.into())
}

impl Tasks {
    /// Default terms for a task with a named provider and no deadline; `None` without a default deadline.
    pub(super) fn usual_terms(&self, provider: AgentId, now: Timestamp) -> Option<Box<QueueRecord>> {
        let ms = i64::try_from(self.settings.deadline_default_ms).unwrap_or(i64::MAX).min(DEADLINE_MS_MAX);
        (ms > 0).then(|| QueueRecord::named(provider, now, Some(now.plus_ms(ms))))
    }

    /// Checks and applies the queue terms that the client requested.
    pub(super) async fn set_terms(
        &self,
        task: &mut Task,
        mut asked: Box<QueueRecord>,
    ) -> Result<(), Refusal> {
        if let QueueAudience::Team(team) = asked.terms.audience {
            match self.context.store.team(team).await.map_err(Refusal::from) {
                Ok(team) if team.has(task.client) => {}
                Err(refusal) if refusal.code.retryable() => return Err(refusal),
                _ => return Err(Refusal::field(ErrorCode::NotFound, "audience", "you are in no such team")),
            }
        }
        self.queues.quota.admit(position::owner_of(task)).await?;
        let usual = self
            .usual_terms(task.provider, asked.available_at)
            .and_then(|usual| usual.terms.policy.deadline_at);
        asked.terms.policy.deadline_at = asked.terms.policy.deadline_at.or(usual);
        task.queue = Some(asked);
        Ok(())
    }

    /// A claim as its worker gets it. A large input and the records are loaded only now, so that they do not wait in memory.
    pub async fn assignment(&self, job: &Job) -> Result<Json, Refusal> {
        let Some(task) = job.task() else { return Ok(Json::null()) };
        let whole = self.for_worker(task, job.checkpoint.as_ref()).await?;
        let records = match job.record().and_then(|record| record.recorded) {
            Some(_) => Some(Box::pin(self.context.store.step_records(job.id, 0, false)).await?),
            None => None,
        };
        if records.as_ref().is_some_and(damage::in_records) {
            return Err(self.end_damaged(job.id).await);
        }
        Ok(Json::of(&job.assignment().map(|assignment| Assignment {
            task: whole.view(),
            records,
            ..assignment
        })))
    }

    pub(super) async fn reassign_queued(&self, before: &Task, provider: AgentId) -> Result<Task, Refusal> {
        let task = task_of(
            self.queues.calls.apply(before.id, Event::Reassign { provider, by: before.client }).await?,
        )?;
        if ![NOBODY, provider].contains(&before.provider) {
            self.context.pubsub.publish(
                &agent_topic(before.provider),
                event::TASK_CANCELLED,
                task_payload(&task, Side::Provider),
            );
        }
        Ok(task)
    }

    /// The client accepts a result that is in review: its worker is paid now.
    ///
    /// # Errors
    /// The task is not completed.
    pub async fn accept(&self, task: Task) -> Result<Task, Refusal> {
        match (&task.queue, task.status) {
            (Some(_), _) => task_of(self.queues.calls.apply(task.id, Event::Accept).await?),
            (None, TaskStatus::Completed) => Ok(task),
            (None, status) => Err(Refusal::wrong_status(ErrorCode::TaskNotActive, status.as_str())),
        }
    }

    /// Handles the race in which a pool claimed a task just as its stream ended it.
    pub(super) async fn ended_beside_queue(&self, task: TaskId) {
        self.queues.calls.submit(task, Event::Tick, Reply::NOBODY).await;
        self.queues.hints.may_have_changed([task]);
    }
}
