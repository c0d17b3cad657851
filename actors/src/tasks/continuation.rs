//! Prepares a new task to continue where an ended task stopped. The new task is a retry, or a child
//! of a retry.
//!
//! The new task inherits the ended task's files, its checkpoint, its step records and its steering
//! messages (corrections that a user sent while the task was running).
//!
//! A request's `from` is the first step that should run again. Without it, the new task inherits
//! all finished steps up to the earliest one that was undone.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::steering::is_steering;
use muster_protocol::step_records::record::{StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::cleanups::CleanupStatus;
use muster_protocol::tasks::cleanups::progress::{
    StoredCleanup, check_only_undos_submitted, repeat_warning, undone_steps,
};
use muster_protocol::tasks::damage::is_placeholder;
use muster_protocol::tasks::record::prerequisite::{CleanupProgress, CleanupWait, Prerequisite};
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::queue_record::{QueueAudience, QueueRecord};
use muster_protocol::tasks::record::{Side, Task, TaskStatus};
use muster_protocol::tasks::steps::retry::RetryRequest;
use muster_store::StoreError;

use super::files::TaskFiles;
use super::notes::TaskNotes;
use crate::context::Context;
use crate::queues::Submission;

/// Returns whether a checkpoint's state is gone. Expiry replaces the state by `null`.
fn is_lost(checkpoint: &Checkpoint) -> bool {
    checkpoint.state.as_str() == "null" || is_placeholder(&checkpoint.state)
}

/// An ended task, with the progress that it has saved.
pub(crate) struct EarlierWork<'a> {
    task: &'a Task,
    /// The step records, without their results.
    records: Vec<StepRecord>,
    cleanups: Vec<StoredCleanup>,
    checkpoint: Option<Checkpoint>,
}

impl EarlierWork<'_> {
    pub(crate) const fn has_progress(&self) -> bool {
        !self.records.is_empty() || self.checkpoint.is_some()
    }

    /// Returns whether a task that starts from the beginning would repeat a step or a child.
    pub(crate) fn has_finished_work(&self) -> bool {
        self.records.iter().any(|record| {
            matches!(record.kind, StepKind::Step | StepKind::Call)
                && record.status == StepStatus::Completed
        })
    }

    /// Checks `from` for a task that is about to be cancelled, which will run its pending undos.
    pub(crate) fn check_retry_after_cancellation(
        &self,
        request: &RetryRequest,
    ) -> Result<(), Refusal> {
        let undone: Vec<u32> = self
            .cleanups
            .iter()
            .filter(|cleanup| cleanup.view.status == CleanupStatus::Pending)
            .filter_map(|cleanup| cleanup.undone_step)
            .collect();
        let plan = request.plan(self.task.id, TaskStatus::Cancelled, &self.records, &undone);
        plan.map(drop)
    }

    /// Returns the completed children whose work a plain retry does again.
    fn repeated_children(&self) -> Vec<TaskId> {
        let undone = undone_steps(&self.cleanups);
        let plan =
            RetryRequest::default().plan(self.task.id, self.task.status, &self.records, &undone);
        let inheritance = plan.ok().flatten();

        let is_repeated = |record: &&StepRecord| {
            let is_dropped = inheritance
                .as_ref()
                .is_none_or(|inherited| inherited.dropped.binary_search(&record.number).is_ok());
            is_dropped || undone.contains(&record.number)
        };
        let repeated_calls = self.records.iter().filter(is_repeated);
        repeated_calls.filter_map(|record| record.child).collect()
    }
}

pub struct TaskContinuation {
    pub(crate) context: Arc<Context>,
    pub(crate) task_files: Arc<TaskFiles>,
    pub(crate) notes: Arc<TaskNotes>,
}

impl TaskContinuation {
    pub(crate) async fn load<'a>(&self, task: &'a Task) -> Result<EarlierWork<'a>, Refusal> {
        let store = &self.context.store;
        // A completed task may have adopted undos without noting that in its record.
        let cleanups = if task.has_cleanups() || task.status == TaskStatus::Completed {
            store.cleanups(task.id).await?
        } else {
            Vec::new()
        };

        Ok(EarlierWork {
            task,
            records: store.step_outlines(task.id).await?,
            cleanups,
            checkpoint: store.worker_checkpoint(task.id).await?,
        })
    }

    /// Prepares `task` to continue the `earlier` work. Returns the submission, and the approximate
    /// number of bytes that storing it will copy.
    pub(crate) async fn prepare(
        &self,
        mut task: Task,
        earlier: &EarlierWork<'_>,
        request: &RetryRequest,
    ) -> Result<(Submission, usize), Refusal> {
        let EarlierWork {
            task: previous,
            records,
            cleanups,
            checkpoint,
        } = earlier;
        Box::pin(self.wait_for_cleanups(&mut task, previous, request)).await?;

        let undone = undone_steps(cleanups);
        let inheritance = request.plan(previous.id, previous.status, records, &undone)?;

        // Any other cleanup may have reversed steps too, so the client must choose the step to
        // restart from. The exception is a retry in which the undos make all work run again.
        let relies_on_earlier_work = inheritance
            .as_ref()
            .is_some_and(|inherited| inherited.relies_on_earlier_work(records));
        if request.from.is_none() && (undone.is_empty() || relies_on_earlier_work) {
            check_only_undos_submitted(cleanups)?;
        }

        if let Some(inherited) = &inheritance {
            let kept_records = records.iter().filter(|step| inherited.reuses(step));
            if let Some(warning) = repeat_warning(cleanups, kept_records, task.created_at) {
                self.context.warn_new_task(&mut task, warning);
            }
        }

        let has_retry_point = request.from.is_some() || !undone.is_empty();
        task.queue
            .continue_from(previous, inheritance.is_some(), has_retry_point);
        task.continue_key_seed(previous, has_retry_point);

        // The store copies the checkpoint unless there is a retry point. A checkpoint describes all
        // the work so far, and cannot be cut back to an earlier step.
        let copied_checkpoint = checkpoint.as_ref().filter(|_| !has_retry_point);
        let checkpoint_bytes = copied_checkpoint.map(|saved| saved.state.as_bytes().len());
        let inherits_progress = inheritance.is_some() || checkpoint_bytes.is_some();
        if inherits_progress && task.queue.options.audience.is_shared() {
            task.queue.progress_owner = Box::pin(self.progress_owner_of(previous)).await?;
        }
        task.deduct_charges_of(previous);

        Box::pin(self.check_retry_chain_length(&task, previous)).await?;

        if inherits_progress {
            Box::pin(self.task_files.inherit_files(&task, previous)).await?;
        }

        let step_bytes = if inheritance.is_some() {
            self.context.store.step_bytes(previous.id).await?
        } else {
            0
        };

        let notes = if task.conversation_if_turn().is_some() {
            self.notes.steering_messages(previous.id).await?
        } else {
            Vec::new()
        };
        let steering = notes.iter().map(|note| note.id).collect();
        Ok((
            Submission {
                task: Arc::new(task),
                inheritance: inheritance.map(Arc::new),
                steering,
                is_requested_retry: false,
            },
            step_bytes + checkpoint_bytes.unwrap_or(0),
        ))
    }

    /// Returns the side that has written the step records or the checkpoint of an ended task.
    async fn progress_owner_of(&self, task: &Task) -> Result<Option<Side>, Refusal> {
        let recorded = task.queue.progress_owner;
        match (recorded, task.last_working_agent()) {
            (None, Some(worker)) => Ok(Some(self.context.side_of(worker).await?)),
            _ => Ok(recorded),
        }
    }

    /// Returns whether `task` is reserved for workers of another side than the one that has worked on
    /// `previous`. A shared queue does not count, because it keeps a task for the side that began it.
    pub(crate) async fn changes_side(&self, task: &Task, previous: &Task) -> Result<bool, Refusal> {
        let audience = task.queue.options.audience;
        if audience == previous.queue.options.audience {
            return Ok(false);
        }
        let Some(earlier_side) = self.progress_owner_of(previous).await? else {
            return Ok(false);
        };

        Ok(match audience {
            QueueAudience::Anybody | QueueAudience::Team(_) => false,
            QueueAudience::Owner(owner) => earlier_side.owner != Some(owner),
            _ => !earlier_side.trusts(&self.context.side_of(task.provider).await?.viewer()),
        })
    }

    /// Prepares `child` to replace the child `previous` without continuing from its step records.
    pub(crate) async fn prepare_restart(
        &self,
        mut child: Task,
        previous: &Task,
    ) -> Result<Submission, Refusal> {
        child.continue_key_seed(previous, true);
        child.deduct_charges_of(previous);
        Box::pin(self.wait_for_cleanups(&mut child, previous, &RetryRequest::default())).await?;
        Ok(child.into())
    }

    /// Returns why the `earlier` work cannot simply be continued, as the end of the sentence
    /// "because it ...". A client can overrule the reason by setting `from`.
    pub(crate) async fn obstacle_to_continuing(
        &self,
        earlier: &EarlierWork<'_>,
    ) -> Result<Option<String>, Refusal> {
        if earlier.checkpoint.as_ref().is_some_and(is_lost) {
            let obstacle = "saved its progress in a checkpoint that has expired or is damaged";
            return Ok(Some(obstacle.to_owned()));
        }

        let store = &self.context.store;
        let previous = earlier.task;
        if !previous.queue.links.has_children && !previous.is_retry() {
            return Ok(None);
        }

        // No step record names a hiring or handoff, so a replay does not continue such a child.
        if let Some(child) = store.unfinished_order(previous.id).await? {
            return Ok(Some(format!(
                "has the unfinished hiring or handoff {child}, which only a retry of that child can resume"
            )));
        }

        // A replay skips a completed child, and so never reaches that child's own children.
        let cancelled = store
            .cancelled_below_completed_child(previous.id, earlier.repeated_children())
            .await?;
        Ok(cancelled.map(|task| {
            format!(
                "has a completed child whose background task {task} was cancelled, and only a retry of that \
                 task can resume it"
            )
        }))
    }

    /// Keeps `task` from starting until the cleanups of the task `previous` have ended. A cleanup
    /// that ran beside `task` could release what `task` has just acquired.
    pub(crate) async fn wait_for_cleanups(
        &self,
        task: &mut Task,
        previous: &Task,
        request: &RetryRequest,
    ) -> Result<(), Refusal> {
        let store = &self.context.store;
        let mut tasks = Vec::new();
        let mut needs_undos = request.from.is_none();
        // A plain retry continues the children, which wait for their own undos. A retry from an
        // earlier step may start new children instead, and so has to wait in their place.
        let may_replace_children = request.from.is_some() || previous.has_cleanups();
        if may_replace_children {
            tasks.push(previous.id);
        }

        // The previous task may be a retry that ended while it was still waiting.
        if let Some(earlier_wait) = previous.prerequisite().and_then(Prerequisite::cleanup_wait) {
            tasks.extend(earlier_wait.tasks.iter().copied());
            needs_undos &= earlier_wait.needs_undos;
        }
        // With `from`, a client can retry a task whose retry has ended and is being cleaned up.
        if request.from.is_some() {
            tasks.extend(store.current_retry(previous.id).await?);
        }

        if tasks.is_empty() {
            return Ok(());
        }
        let progress = store.cleanup_progress(tasks.clone(), needs_undos).await?;
        if progress == CleanupProgress::Ended {
            return Ok(());
        }

        // Keep the list bounded. The oldest tasks come last, and only they can have run any step.
        let excess = tasks.len().saturating_sub(QueueRecord::PREDECESSORS_MAX);
        task.set_prerequisite(Prerequisite::Cleanups(CleanupWait {
            tasks: tasks.split_off(excess),
            needs_undos,
            progress,
        }));
        Ok(())
    }

    /// Checks that a task has not been retried too many times in a row.
    ///
    /// A retry remembers only a limited number of the earlier tasks that led to it. Beyond that
    /// number, the oldest task is forgotten. This is usually harmless. The retry is rejected only
    /// if the oldest task has children, which would run again, or corrections from a user (steering
    /// messages), which would be lost.
    async fn check_retry_chain_length(&self, retry: &Task, previous: &Task) -> Result<(), Refusal> {
        const MAX: usize = QueueRecord::PREDECESSORS_MAX;

        let Some(oldest) = previous.earlier_tasks().nth(MAX - 1) else {
            return Ok(());
        };
        let oldest = match self.context.store.task_without_input(oldest).await {
            Err(StoreError::NotFound) => return Ok(()),
            found => found?,
        };

        let is_chain_full =
            retry.predecessors().count() == MAX && previous.predecessors().count() == MAX;
        let notes = self.notes.list(oldest.id).await?;
        let has_steering = notes.iter().any(|note| is_steering(previous, note));
        let advice = if has_steering {
            "submit it again with its steering messages"
        } else if is_chain_full && oldest.queue.links.has_children {
            "to retry it again, pass `from: 0`. All of its steps and children will then run \
             again"
        } else {
            return Ok(());
        };
        Err(Refusal::with_message(
            ErrorCode::LimitReached,
            format!("the task has been retried {MAX} times; {advice}"),
        ))
    }
}
