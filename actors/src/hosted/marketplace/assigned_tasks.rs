//! Runs the tasks that are addressed to a hosted agent, as opposed to the tasks that it claims from
//! a queue. The open tasks are read from the store, so a task is found even if it was created while
//! no host or node was running.
//!
//! A *host* is a process that runs the agent's code. The *stand-in* is the proxy on this node that
//! acts as a worker for the agent.
//!
//! Terms used here:
//!
//! * A *hosted agent* is a long-lived object with state, such as a chat room. Its code is a
//!   *class*, and each named object of the class is an *instance*.
//! * A *handover* moves an instance to another node after a node has joined or left the cluster.
//! * A `Refusal` is an API error.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::ids::TaskId;
use muster_protocol::hosted::relay::InstanceFailure;
use muster_protocol::tasks::lifecycle::suspects::suspect_limit_after_loss;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};
use muster_protocol::tasks::triggered::restart_error;
use tokio::sync::Notify;

use super::stand_in::{ATTEMPTS_MAX, StandIn, failed_outcome, rejected_outcome};
use super::task_limits::TaskLimits;
use crate::ports::store::{PageRequest, StoreError, StoreResult, TaskFilter};
use crate::runtime;
use crate::runtime::failure_log::FailureLog;

/// How often the store is checked when no event arrives.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long to wait before retrying a task that cannot run because a connected host cannot read
/// step records.
const UNSUITABLE_HOST_DELAY: Duration = Duration::from_secs(2);
/// How many open tasks one scan of the store returns. The oldest tasks are preferred.
const BACKLOG_MAX: usize = 10_000;
const TASKS_PER_READ: usize = 100;

static READ_FAILURES: FailureLog = FailureLog::new("tasks of hosted agents");

/// Returns whether a task was sent to one specific agent and may run now. If not, the agent can get
/// the task only by claiming it from a queue.
fn is_assigned(task: &Task) -> bool {
    // A task that does not use a queue may always run. A queued task may run only if it was created
    // for this specific agent, is not blocked, and is not delayed.
    task.queue.as_ref().is_none_or(|record| {
        record.options.policy.has_named_provider
            && !task.is_blocked()
            && record.available_at <= task.updated_at
    })
}

pub(super) struct AssignedTaskRunner {
    stand_in: Arc<StandIn>,
    task_finished: Notify,
}

impl AssignedTaskRunner {
    pub fn new(stand_in: Arc<StandIn>) -> Arc<Self> {
        Arc::new(Self {
            stand_in,
            task_finished: Notify::new(),
        })
    }

    /// Runs the agent's open tasks, oldest first, until the future is dropped.
    pub async fn run_open_tasks(self: &Arc<Self>) {
        let StandIn {
            services,
            key,
            task_assigned,
            ..
        } = &*self.stand_in;
        let concurrent_max = self.stand_in.concurrent_tasks_max();

        loop {
            let open_tasks = if services.handovers.wait_for_handover(key).await {
                READ_FAILURES.record(self.scan_open_tasks().await)
            } else {
                None
            };
            let pause = if open_tasks.is_some() {
                POLL_INTERVAL
            } else {
                RETRY_DELAY
            };

            for task_id in open_tasks.into_iter().flatten() {
                while services.running_tasks.load(key).claims as usize >= concurrent_max {
                    // Wake up periodically too. The count includes tasks that were claimed from a
                    // queue, and those do not signal `task_finished`.
                    let _ = tokio::time::timeout(RETRY_DELAY, self.task_finished.notified()).await;
                }

                if services.running_tasks.try_insert(task_id, key) {
                    runtime::spawn(self.clone().run_and_clean_up(task_id));
                }
            }

            let _ = tokio::time::timeout(pause, task_assigned.notified()).await;
        }
    }

    async fn run_and_clean_up(self: Arc<Self>, task_id: TaskId) {
        self.run_task(task_id).await;
        self.stand_in.services.running_tasks.remove(task_id);

        // A task may suspend itself, and then be woken before it has been removed from
        // `running_tasks`. The scan for open tasks skips everything in `running_tasks`, so the
        // wake-up would be missed. Check for this case, and trigger another scan.
        let has_woken = self
            .load_open_task(task_id)
            .await
            .is_some_and(|task| task.queue.is_some() && is_assigned(&task));
        if has_woken {
            tokio::time::sleep(RETRY_DELAY).await;
            self.stand_in.task_assigned.notify_one();
        }

        self.task_finished.notify_one();
    }

    async fn scan_open_tasks(&self) -> StoreResult<BTreeSet<TaskId>> {
        let store = &self.stand_in.services.core.store;
        let agent = Some(self.stand_in.agent);
        let mut task_ids = BTreeSet::new();

        for status in [TaskStatus::Pending, TaskStatus::InProgress] {
            let filter = TaskFilter {
                agent,
                provider: agent,
                status: Some(status),
                ..TaskFilter::default()
            };

            let mut after = None;
            loop {
                let request = PageRequest {
                    limit: TASKS_PER_READ,
                    after,
                };
                let page = store.tasks(filter.clone(), request).await?;

                let assigned = page.items.iter().filter(|task| is_assigned(task));
                task_ids.extend(assigned.map(|task| task.id));
                while task_ids.len() > BACKLOG_MAX {
                    task_ids.pop_last();
                }

                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }

        Ok(task_ids)
    }

    /// Loads a task, retrying while the store is unavailable. Returns `None` if the task has ended
    /// or now belongs to another agent.
    async fn load_open_task(&self, task_id: TaskId) -> Option<Task> {
        loop {
            match self.stand_in.services.core.store.task(task_id).await {
                Ok(task) => {
                    let is_open = !task.status.is_final() && task.provider == self.stand_in.agent;
                    return is_open.then_some(task);
                }
                Err(StoreError::NotFound) => return None,
                Err(error) => READ_FAILURES.record_failure(&error),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether every one of the agent's hosts can run the task. A host that cannot read the
    /// saved results of steps would run finished steps again. The queue normally keeps such a task
    /// away from such a host. This check is needed because a task that was sent directly to the
    /// agent does not pass through a queue.
    async fn can_hosts_run(&self, task: &Task, is_retry: bool) -> bool {
        let filter = self.stand_in.work_filter();
        if !filter.may_continue(task) {
            return false;
        }

        let may_have_unreadable_records = is_retry && filter.records.is_none();
        if !may_have_unreadable_records {
            return true;
        }

        let record_bytes = self.stand_in.services.core.store.step_bytes(task.id).await;
        record_bytes.is_ok_and(|bytes| bytes == 0)
    }

    /// Runs a task until it ends, is cancelled or moves to another node.
    ///
    /// If the host is lost during an attempt, this task may have crashed it. The task is then
    /// called a *suspect*. To find the culprit, each retry runs alongside fewer other suspects.
    /// Once the task is the only suspect, further crashes are blamed on it. The task fails after
    /// `ATTEMPTS_MAX` such crashes.
    async fn run_task(&self, task_id: TaskId) {
        let stand_in = &*self.stand_in;
        let StandIn { services, key, .. } = stand_in;
        let running_tasks = &services.running_tasks;
        let mut task_cancelled = stand_in.task_cancelled.subscribe();
        // Counts the host crashes that no other task could have caused.
        let mut interruptions = 0;
        // Set after an interruption, to limit how many other tasks run alongside the retry.
        let mut suspect_limit = None;

        loop {
            while !running_tasks.try_set_suspect_limit(task_id, key, suspect_limit) {
                tokio::time::sleep(RETRY_DELAY).await;
            }

            let Some(task) = self.load_open_task(task_id).await.filter(is_assigned) else {
                return;
            };
            let is_retry = suspect_limit.is_some() || task.status == TaskStatus::InProgress;
            if !self.can_hosts_run(&task, is_retry).await {
                // A connected host cannot read the task's records. The next scan retries the task.
                return tokio::time::sleep(UNSUITABLE_HOST_DELAY).await;
            }

            // A task that has lost its progress must not repeat its work. The queue makes the same
            // check for the tasks that pass through it.
            if let Some(error) = restart_error(&task) {
                return self.finish(task_id, TaskOutcome::failed(error)).await;
            }

            let until_cancelled = async {
                loop {
                    // A stand-in that has ended is not notified of cancellations, so it must check
                    // the store more often.
                    let pause = if stand_in.ended.is_cancelled() {
                        4 * RETRY_DELAY
                    } else {
                        POLL_INTERVAL
                    };
                    let _ = tokio::time::timeout(pause, task_cancelled.changed()).await;
                    if self.load_open_task(task_id).await.is_none() {
                        return;
                    }
                }
            };
            let attempt = async {
                // A cleanup task runs after another task has ended, and receives that task's
                // outcome.
                let task = services
                    .core
                    .tasks
                    .assignments
                    .add_outcome_for_cleanup(Cow::Borrowed(&task))
                    .await?;
                let now = services.core.environment.now();
                let limits =
                    TaskLimits::read_for_unclaimed(&*services.core.store, &task, now).await?;
                stand_in.run_attempt(&task, limits, is_retry, None).await
            };
            let result = tokio::select! {
                result = Box::pin(attempt) => result,
                () = until_cancelled => return,
            };

            match result {
                Ok(Ok(outcome)) => return self.finish(task_id, outcome).await,
                Ok(Err(InstanceFailure::Moved)) => return,
                Ok(Err(InstanceFailure::NotRun)) if stand_in.ended.is_cancelled() => return,
                Ok(Err(InstanceFailure::NotRun)) => {}
                Err(refusal) if !refusal.code.retryable() => {
                    return self.finish(task_id, rejected_outcome(&refusal)).await;
                }
                // The node could not store a chunk, which is not the task's fault.
                Err(_) => {}
                Ok(Err(_)) => {
                    let other_tasks = running_tasks.load(key).other_suspects(suspect_limit);
                    suspect_limit = Some(suspect_limit_after_loss(other_tasks));
                    if other_tasks == 0 {
                        interruptions += 1;
                    }
                }
            }

            if interruptions == ATTEMPTS_MAX {
                let message = format!(
                    "the agent was interrupted {ATTEMPTS_MAX} times while it worked on this task"
                );
                return self
                    .finish(task_id, failed_outcome("interrupted", &message))
                    .await;
            }

            // The task is a suspect, which means that it may have crashed the host. Keep that mark
            // during the pause. Other tasks that the same crash interrupted are now counting the
            // suspects, and their counts must include this task.
            tokio::time::sleep(RETRY_DELAY).await;
            running_tasks.try_set_suspect_limit(task_id, key, None);
        }
    }

    /// Stores a task's outcome, retrying until the task has ended.
    async fn finish(&self, task_id: TaskId, mut outcome: TaskOutcome) {
        let completion = &self.stand_in.services.core.tasks.completion;
        let agent = Some(self.stand_in.agent);

        while let Err(refusal) = completion
            .finish(task_id, outcome.clone(), agent, agent)
            .await
        {
            if self.load_open_task(task_id).await.is_none() {
                return;
            }
            if !refusal.code.retryable() {
                // The outcome was rejected, usually because the output is too large. Store a
                // failure instead. Otherwise the task would stay open and be run again forever.
                outcome = rejected_outcome(&refusal);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
