//! Starts the tasks of schedules: those that are due, and one by hand.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ScheduleId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::Batch;
use muster_protocol::schedules::firing::{Firing, Start};
use muster_protocol::schedules::request::IfBusy;
use muster_protocol::schedules::schedule::{Outcome, Run, Schedule};
use muster_protocol::tasks::position::owner_of_client;
use muster_protocol::tasks::record::links::Links;
use muster_protocol::tasks::record::{Task, TaskRequest};

use super::Schedules;
use crate::ports::store::schedules::StoredSchedule;
use crate::ports::store::{StoreError, StoreResult, if_found};
use crate::runtime::pacing::Pacer;

/// Schedules in one transaction. The embedded store's other writes wait for it.
const FIRED_AT_ONCE: usize = 16;
/// A sweep shares its job with other deadlines, which wait for its end.
const SWEEP_MS_MAX: u64 = 1_000;
/// A run by hand reads its schedule again if that has changed meanwhile.
const TRIES_BY_HAND: usize = 20;
/// A declaration waits only briefly for an overdue run, which cannot start while its owner's queues
/// are nearly full.
const TRIES_WHEN_OVERDUE: usize = 4;
const PAUSE_BETWEEN_TRIES: Duration = Duration::from_millis(25);

/// The clients that one batch has read.
type Clients = HashMap<AgentId, Agent>;
/// By owner: how many more tasks one batch may start.
type Rooms = HashMap<[u8; 16], u64>;

/// Whether a refusal is the node's own trouble. The time then stays due, and is not shown as
/// refused.
const fn is_passing(refusal: &Refusal) -> bool {
    refusal.code.retryable() && !matches!(refusal.code, ErrorCode::AgentUnavailable)
}

impl Schedules {
    /// Fires due schedules for about a second.
    ///
    /// Each batch passes over the rest of its last client's schedules for that time, so clients
    /// take turns.
    pub async fn sweep(&self) -> Result<(), Refusal> {
        let mut cursor = self.cursor.lock().await;
        let environment = &self.context.environment;
        let end_ms = environment.monotonic_ms() + SWEEP_MS_MAX;
        let mut pacer = Pacer::new(environment);

        // A round that the last sweep has begun has not seen all that is due.
        let mut may_be_more = cursor.is_some();
        while environment.monotonic_ms() < end_ms {
            let after = cursor.take();
            let due = self
                .store()
                .due_schedules(environment.now(), after, FIRED_AT_ONCE)
                .await?;
            let next = due
                .last()
                .map(|(place, _)| *place)
                .filter(|_| due.len() == FIRED_AT_ONCE);
            *cursor = next;

            let schedules = due.into_iter().map(|(_, stored)| stored).collect();
            let has_fired = pacer.run(Box::pin(self.fire_due(schedules))).await?;
            may_be_more |= has_fired && next.is_some();
            if next.is_none() && !std::mem::take(&mut may_be_more) {
                break;
            }
        }

        Ok(())
    }

    /// Starts a debounced run that has reached its latest time, before its schedule is declared
    /// again. A sweep alone could starve, because each declaration changes the version that the
    /// sweep has read.
    pub(super) async fn fire_overdue(&self, id: ScheduleId) -> Result<(), Refusal> {
        for _ in 0..TRIES_WHEN_OVERDUE {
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

    /// Returns whether it has fired any. A schedule stays due while its owner's queues are nearly
    /// full.
    async fn fire_due(&self, due: Vec<StoredSchedule>) -> Result<bool, Refusal> {
        let mut clients = Clients::new();
        let mut rooms = Rooms::new();
        let mut firings = Vec::new();
        for mut stored in due {
            match stored.schedule.advance(self.context.environment.now()) {
                Some(_)
                    if !self
                        .take_room(&stored.schedule, &mut clients, &mut rooms)
                        .await? => {}
                Some(due_at) => firings.push(self.prepare(stored, due_at, &mut clients).await?),
                None => firings.push(Firing {
                    schedule: stored.schedule,
                    start: None,
                }),
            }
        }

        if firings.is_empty() {
            return Ok(false);
        }

        match self.apply(firings.clone()).await {
            Ok(fired) => Ok(!fired.is_empty()),
            // One task that the store refuses, as for its price, fails the whole batch.
            Err(_) => {
                for firing in firings {
                    self.apply_one(firing).await?;
                }
                Ok(true)
            }
        }
    }

    async fn client<'a>(
        &self,
        schedule: &Schedule,
        clients: &'a mut Clients,
    ) -> StoreResult<&'a Agent> {
        Ok(match clients.entry(schedule.owner.client) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                unknown.insert(self.store().agent(schedule.owner.client).await?)
            }
        })
    }

    /// Takes a place in the queues of the schedule's owner, if there is one to spare.
    async fn take_room(
        &self,
        schedule: &Schedule,
        clients: &mut Clients,
        rooms: &mut Rooms,
    ) -> Result<bool, Refusal> {
        let client = match self.client(schedule, clients).await {
            // The run is then stored as refused.
            Err(StoreError::NotFound) => return Ok(true),
            found => found?,
        };
        let owner = owner_of_client(client.id, client.owner);
        let room = match rooms.entry(owner) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(self.queues.quota.spare_room(owner).await?),
        };
        let has_room = *room > 0;
        *room = room.saturating_sub(1);
        Ok(has_room)
    }

    /// Runs a schedule now, also if it is paused. Its times stay as they are.
    pub async fn run(&self, id: ScheduleId) -> Result<Run, Refusal> {
        for _ in 0..TRIES_BY_HAND {
            let stored = self.store().schedule(id).await?;
            let firing = self
                .prepare(stored, self.context.environment.now(), &mut Clients::new())
                .await?;
            if let Some(run) = self
                .apply_one(firing)
                .await?
                .and_then(|fired| fired.runs.into_iter().next())
            {
                return Ok(run);
            }

            tokio::time::sleep(PAUSE_BETWEEN_TRIES).await;
        }

        Err(Refusal::saying(
            ErrorCode::Overloaded,
            "the schedule could not be run because other requests kept changing it. Retry later",
        ))
    }

    async fn prepare(
        &self,
        StoredSchedule {
            mut schedule,
            open_task,
        }: StoredSchedule,
        due_at: Timestamp,
        clients: &mut Clients,
    ) -> Result<Firing, Refusal> {
        let if_busy = schedule.definition.if_busy;
        let run = match open_task.filter(|_| if_busy == IfBusy::Skip) {
            Some(task) => Run::without_task(
                due_at,
                Outcome::Skipped,
                format!("the previous task {task} was still open"),
            ),
            None => match Box::pin(self.build(&schedule, clients)).await {
                Ok(task) => {
                    return Ok(Firing {
                        start: Some(Start::new(&schedule, due_at, task, open_task)),
                        schedule,
                    });
                }
                Err(refusal) if is_passing(&refusal) => return Err(refusal),
                Err(refusal) => Run::refused(due_at, &refusal),
            },
        };

        schedule.note(run, self.context.environment.now());
        Ok(Firing {
            schedule,
            start: None,
        })
    }

    async fn build(&self, schedule: &Schedule, clients: &mut Clients) -> Result<Task, Refusal> {
        let client = self.client(schedule, clients).await?;
        if !client.status.may_connect() {
            return Err(Refusal::saying(
                ErrorCode::Forbidden,
                "the agent that created the schedule is suspended or banned",
            ));
        }

        let external_client = schedule.owner.external_client.clone();
        let request = TaskRequest {
            external_client,
            ..schedule.definition.task()?
        };
        let task = self
            .factory
            .build(client, request, None, Some(Links::default()))
            .await?;
        self.admission.admit(&task).await?;
        Ok(task)
    }

    /// Returns the schedules that have not changed since they were read, and so were fired.
    async fn apply(&self, firings: Vec<Firing>) -> StoreResult<Vec<Schedule>> {
        Ok(Box::pin(self.batches.apply(Batch {
            firings,
            ..Batch::default()
        }))
        .await?
        .fired)
    }

    /// If the store refuses the task, the run is stored as refused.
    async fn apply_one(&self, firing: Firing) -> Result<Option<Schedule>, Refusal> {
        let refusal = match self.apply(vec![firing.clone()]).await {
            Ok(mut fired) => return Ok(fired.pop()),
            Err(error) => Refusal::from(error),
        };
        let Firing {
            mut schedule,
            start,
        } = firing;
        let Some(start) = start.filter(|_| !is_passing(&refusal)) else {
            return Err(refusal);
        };

        schedule.note(
            Run::refused(start.due_at(), &refusal),
            self.context.environment.now(),
        );
        Ok(self
            .apply(vec![Firing {
                schedule,
                start: None,
            }])
            .await?
            .pop())
    }
}
