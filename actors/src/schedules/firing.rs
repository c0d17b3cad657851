//! Starts the tasks of schedules that are due, and of schedules that a client runs manually. A
//! *firing* is the update of one schedule, together with the task that it starts.
//!
//! A schedule starts its tasks on behalf of the agent that created it (its *client*).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ScheduleId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::Batch;
use muster_protocol::schedules::firing::{RunStart, ScheduleFiring};
use muster_protocol::schedules::request::ScheduleIfBusy;
use muster_protocol::schedules::schedule::{RunOutcome, Schedule, ScheduleRun};
use muster_protocol::tasks::position::owner_of_client;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::payment::RequestHash;
use muster_protocol::tasks::record::task_hold::HoldCause;
use muster_protocol::tasks::record::{Task, TaskRequest};
use muster_store::types::StoredSchedule;
use muster_store::{StoreError, StoreResult, if_found};

use super::Schedules;
use crate::runtime::pacing::Pacer;

/// The maximum number of schedules in one transaction. It is small, because all other writes to
/// SQLite wait for that transaction.
const SCHEDULES_PER_TRANSACTION: usize = 16;
/// The maximum duration of a sweep, which is one scan for due schedules. The periodic job that runs
/// the sweep also handles other deadlines, and those have to wait until the sweep ends.
const SWEEP_MS_MAX: u64 = 1_000;
/// The maximum number of attempts to start a manual run. An attempt fails if another request
/// changes the schedule at the same time.
const MANUAL_RUN_TRIES: usize = 20;
/// When a client updates a schedule that has an overdue run, the server first tries to start that
/// run. This is the maximum number of attempts. It is low, because every attempt fails while the
/// owner's queues are nearly full.
const OVERDUE_RUN_TRIES: usize = 4;
const PAUSE_BETWEEN_TRIES: Duration = Duration::from_millis(25);

/// A cache of the client agents that have been read for one transaction.
type ClientCache = HashMap<AgentId, Agent>;
/// How many more tasks one transaction may start, by owner.
type SpareCapacities = HashMap<[u8; 16], u64>;

/// Returns whether an error is a temporary problem of the server. In that case, the run stays due
/// instead of being recorded as refused.
const fn is_temporary(refusal: &Refusal) -> bool {
    refusal.code.retryable() && !matches!(refusal.code, ErrorCode::AgentUnavailable)
}

#[derive(Clone, Copy)]
enum RunCause {
    Time,
    /// Somebody runs the schedule by hand, with this idempotency key.
    Request(Option<RequestHash>),
}

impl Schedules {
    /// Fires due schedules for about a second.
    ///
    /// Clients are served round-robin. After each transaction, the cursor moves on to the next
    /// client, even if the current client has more schedules that are due at the same time. A later
    /// pass fires those schedules.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        let mut cursor = self.sweep_cursor.lock().await;
        let environment = &self.context.environment;
        let end_ms = environment.monotonic_ms() + SWEEP_MS_MAX;
        let mut pacer = Pacer::new(environment);

        // If the previous sweep stopped partway, this sweep starts in the middle of the list. It
        // then needs a second pass from the start, to see all due schedules.
        let mut needs_another_pass = cursor.is_some();
        while environment.monotonic_ms() < end_ms {
            let after = cursor.take();
            let due_schedules = self
                .store()
                .due_schedules(environment.now(), after, SCHEDULES_PER_TRANSACTION)
                .await?;
            let is_page_full = due_schedules.len() == SCHEDULES_PER_TRANSACTION;
            let next_cursor = if is_page_full {
                due_schedules.last().map(|(position, _)| *position)
            } else {
                None
            };
            *cursor = next_cursor;

            let schedules = due_schedules
                .into_iter()
                .map(|(_, stored)| stored)
                .collect();
            let has_fired = pacer.run(Box::pin(self.fire_due(schedules))).await?;
            needs_another_pass |= has_fired && next_cursor.is_some();
            if next_cursor.is_none() && !std::mem::take(&mut needs_another_pass) {
                break;
            }
        }

        Ok(())
    }

    /// Each update of a debounced schedule postpones its run, up to a latest time. This method
    /// starts the run if that time has been reached. Call it before applying an update.
    ///
    /// Normally the periodic sweep starts due runs. But the sweep cannot fire a schedule that is
    /// being updated at the same time, so frequent updates could hold the run back forever.
    pub(super) async fn fire_overdue(&self, id: ScheduleId) -> Result<(), Refusal> {
        for _ in 0..OVERDUE_RUN_TRIES {
            let Some(stored) = if_found(self.store().schedule(id).await)? else {
                break;
            };
            if !stored.schedule.is_overdue(self.context.environment.now())
                || Box::pin(self.fire_due(vec![stored])).await?
            {
                break;
            }
            tokio::time::sleep(PAUSE_BETWEEN_TRIES).await;
        }

        Ok(())
    }

    /// Fires these schedules, and returns whether any was fired. A schedule stays due while its
    /// owner's queues are nearly full.
    async fn fire_due(&self, due: Vec<StoredSchedule>) -> Result<bool, Refusal> {
        let mut clients = ClientCache::new();
        let mut spare_capacities = SpareCapacities::new();
        let mut firings = Vec::new();

        for mut stored in due {
            // Move the schedule on to its next run time. If no run is due after all, store only the
            // updated schedule.
            let Some(due_at) = stored.schedule.advance(self.context.environment.now()) else {
                firings.push(ScheduleFiring {
                    schedule: stored.schedule,
                    start: None,
                });
                continue;
            };

            if self
                .reserve_capacity(&stored.schedule, &mut clients, &mut spare_capacities)
                .await?
            {
                firings.push(
                    self.prepare_firing(stored, due_at, RunCause::Time, &mut clients)
                        .await?,
                );
            }
        }

        if firings.is_empty() {
            return Ok(false);
        }

        match self.store_firings(firings.clone()).await {
            Ok(fired) => Ok(!fired.is_empty()),
            // One rejected task, such as one whose price cannot be paid, fails the entire
            // transaction. The schedules are therefore retried one by one.
            Err(_) => {
                for firing in firings {
                    self.store_one_firing(firing).await?;
                }
                Ok(true)
            }
        }
    }

    async fn cached_client<'a>(
        &self,
        schedule: &Schedule,
        clients: &'a mut ClientCache,
    ) -> StoreResult<&'a Agent> {
        Ok(match clients.entry(schedule.owner.client) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.store().agent(schedule.owner.client).await?),
        })
    }

    /// Reserves capacity for one task in the queues of the schedule's owner. Returns whether there
    /// was spare capacity.
    async fn reserve_capacity(
        &self,
        schedule: &Schedule,
        clients: &mut ClientCache,
        spare_capacities: &mut SpareCapacities,
    ) -> Result<bool, Refusal> {
        let client = match self.cached_client(schedule, clients).await {
            // The client no longer exists. Let the run go ahead, so that it fails later and is
            // recorded as refused.
            Err(StoreError::NotFound) => return Ok(true),
            found => found?,
        };

        let owner = owner_of_client(client.id, client.owner);
        let capacity = match spare_capacities.entry(owner) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.queues.quota.spare_capacity(owner).await?),
        };

        let has_capacity = *capacity > 0;
        *capacity = capacity.saturating_sub(1);
        Ok(has_capacity)
    }

    /// Runs a schedule now, even if it is paused. Its regular run times do not change. If a
    /// request with the same key has already started a task, returns that run instead.
    pub async fn run(
        &self,
        id: ScheduleId,
        key: Option<RequestHash>,
    ) -> Result<ScheduleRun, Refusal> {
        for _ in 0..MANUAL_RUN_TRIES {
            if let Some(task) = self.admission.earlier_task(key).await? {
                return Ok(ScheduleRun {
                    due_at: task.created_at,
                    outcome: RunOutcome::Started,
                    task_id: Some(task.id),
                    reason: None,
                });
            }

            let stored = self.store().schedule(id).await?;
            let firing = self
                .prepare_firing(
                    stored,
                    self.context.environment.now(),
                    RunCause::Request(key),
                    &mut ClientCache::new(),
                )
                .await?;
            if let Some(run) = self
                .store_one_firing(firing)
                .await?
                .and_then(|fired| fired.runs.into_iter().next())
            {
                return Ok(run);
            }

            tokio::time::sleep(PAUSE_BETWEEN_TRIES).await;
        }

        Err(Refusal::with_message(
            ErrorCode::Overloaded,
            "the schedule could not be run because other requests kept changing it. Retry later",
        ))
    }

    /// Builds the firing for one run. If the run is skipped or its task is rejected, the firing
    /// only records that outcome.
    async fn prepare_firing(
        &self,
        StoredSchedule {
            mut schedule,
            open_task,
        }: StoredSchedule,
        due_at: Timestamp,
        cause: RunCause,
        clients: &mut ClientCache,
    ) -> Result<ScheduleFiring, Refusal> {
        let key = match cause {
            RunCause::Time => None,
            RunCause::Request(key) => key,
        };
        let skips_if_busy = schedule.definition.if_busy == ScheduleIfBusy::Skip;
        let run = match open_task {
            Some(task) if skips_if_busy => ScheduleRun::without_task(
                due_at,
                RunOutcome::Skipped,
                format!("the previous task {task} was still open"),
            ),
            _ => match Box::pin(self.build_task(&schedule, key, clients)).await {
                Ok(mut task) => {
                    if matches!(cause, RunCause::Time) {
                        self.guard_against_repeat(&mut task, &schedule, due_at);
                    }
                    return Ok(ScheduleFiring {
                        start: Some(RunStart::new(&schedule, due_at, task, open_task)),
                        schedule,
                    });
                }
                Err(refusal) if is_temporary(&refusal) => return Err(refusal),
                Err(refusal) => ScheduleRun::refused(due_at, &refusal),
            },
        };

        schedule.record_run(run, self.context.environment.now());
        Ok(ScheduleFiring {
            schedule,
            start: None,
        })
    }

    /// A restore makes the runs since the backup due again. Such a run's task is held, and has the
    /// idempotency keys that the lost task had.
    fn guard_against_repeat(&self, task: &mut Task, schedule: &Schedule, due_at: Timestamp) {
        task.set_key_seed(schedule.key_seed_for_run(due_at));
        let last_recovery = self.context.history.last_recovery();
        if last_recovery.is_some_and(|recovered_at| due_at < recovered_at) {
            task.hold_from_start(HoldCause::StoreRestored);
        }
    }

    async fn build_task(
        &self,
        schedule: &Schedule,
        key: Option<RequestHash>,
        clients: &mut ClientCache,
    ) -> Result<Task, Refusal> {
        let client = self.cached_client(schedule, clients).await?;
        if !client.status.may_connect() {
            return Err(Refusal::with_message(
                ErrorCode::Forbidden,
                "the agent that created the schedule is suspended or banned",
            ));
        }

        let external_client = schedule.owner.external_client.clone();
        let request = TaskRequest {
            external_client,
            ..schedule.definition.task_request()?
        };
        let links = TaskLinks {
            purchase_max: schedule.definition.purchase_max,
            ..TaskLinks::default()
        };
        let task = self
            .factory
            .build(client, request, key, Some(links))
            .await?;
        self.admission.admit(&task).await?;
        Ok(task)
    }

    /// Stores the firings in one transaction, and returns the schedules that were fired. A schedule
    /// that has changed since it was read is left out.
    async fn store_firings(&self, firings: Vec<ScheduleFiring>) -> StoreResult<Vec<Schedule>> {
        let batch = Batch {
            firings,
            ..Batch::default()
        };
        let result = Box::pin(self.batches.apply(batch)).await?;
        Ok(result.fired_schedules)
    }

    /// Stores one firing. If the store rejects the task, the run is recorded as refused instead.
    async fn store_one_firing(&self, firing: ScheduleFiring) -> Result<Option<Schedule>, Refusal> {
        let refusal = match self.store_firings(vec![firing.clone()]).await {
            Ok(mut fired) => return Ok(fired.pop()),
            Err(error) => Refusal::from(error),
        };
        if is_temporary(&refusal) {
            return Err(refusal);
        }

        let ScheduleFiring {
            mut schedule,
            start,
        } = firing;
        let Some(start) = start else {
            return Err(refusal);
        };

        // Another task has spent the client's earnings. The run stays due, and its task is then
        // built again without escrow.
        if refusal.code == ErrorCode::InsufficientBalance && start.has_optional_escrow() {
            return Ok(None);
        }

        schedule.record_run(
            ScheduleRun::refused(start.due_at(), &refusal),
            self.context.environment.now(),
        );
        let mut fired = self
            .store_firings(vec![ScheduleFiring {
                schedule,
                start: None,
            }])
            .await?;
        Ok(fired.pop())
    }
}
